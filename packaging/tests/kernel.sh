# shellcheck shell=bash disable=SC2154 # test-kernel.sh writes the file of settings.
# Runs the tests inside the machine with Linux 6.1, as its first process, and switches the machine off.
set -euo pipefail
[ $$ = 1 ] || { echo 'Run packaging/test-kernel.sh.' >&2; exit 2; }
trap 'echo o >/proc/sysrq-trigger; sleep 60' EXIT

as_user=(
    kernel::config_and_doctor_advise_the_restart_that_works
    kernel::files_travel_between_folders_and_outlive_a_kill
)
as_root=(
    "${as_user[@]}"
    acl::acl_is_enforced_on_all_nodes
    dead_mount::mount_replaces_dead_mounts
    git::a_refused_push_changes_nothing
    operations::mapped_memory
    ordered::behaviour::locks_and_names_are_exclusive_across_nodes
    ordinary_user::mounts_writes_reads_and_unmounts
    two_nodes::create_edit_rename_delete
    watching::a_watched_directory_reports_remote_changes_and_commits_nothing
)

set_up_machine() {
    ln -s /proc/self/fd /dev/fd
    ln -s fd/0 /dev/stdin
    ln -s fd/1 /dev/stdout
    ln -s fd/2 /dev/stderr
    # Without this link, fusermount3 cannot remove a dead mount.
    ln -sf /proc/self/mounts /etc/mtab
    chmod 666 /dev/fuse
    echo "tester:x:$user:$user::$disk/home:/bin/sh" >>/etc/passwd
    install -d -o "$user" -g "$user" "$disk/home"
    install -d -m 1777 "$disk/tmp"
}

# expect_result PASSED IGNORED COMMAND...: runs a test program, which must report these numbers.
expect_result() {
    "${@:3}" --color never --test-threads 2 | tee "$disk/output"
    if ! grep -q "^test result: ok\. $1 passed; 0 failed; $2 ignored" "$disk/output"; then
        echo "FAILED: $1 tests should have passed, and $2 should have been ignored."
        exit 1
    fi
}

run_set() {
    printf '\n== a test that needs a later kernel\n'
    expect_result 0 1 "$disk/fuse" --exact restart::open_files_survive_restart

    printf '\n== as an ordinary user\n'
    expect_result ${#as_user[@]} 0 setpriv --reuid "$user" --regid "$user" --clear-groups \
        env --chdir="$disk/home" HOME="$disk/home" PATH=/usr/local/bin:/usr/bin:/bin "$disk/fuse" --exact "${as_user[@]}"

    printf '\n== as root\n'
    expect_result ${#as_root[@]} 0 "$disk/fuse" --exact "${as_root[@]}"
}

run_filters() {
    local program status=0
    for program in fuse integration; do
        "$disk/$program" --color never --test-threads 2 "${filters[@]}" | tee -a "$disk/output" || status=1
    done
    if ! grep -q '^test result: .* [1-9][0-9]* passed' "$disk/output"; then
        echo 'FAILED: no test has passed.'
        status=1
    fi
    return "$status"
}

disk=/cellfs-test user=54000
# shellcheck source=/dev/null
. "$disk/settings"
export PATH=$host_path HOME=/root LANG=C.UTF-8 TMPDIR=$disk/tmp
export CELLFS_TEST_TOOLS=$test_tools CELLFS_TEST_PROGRAM=$disk/cellfs CELLFS_TEST_SLOW=1
set_up_machine
uname -sr
[[ $(uname -r) = 6.1.* ]] || exit 1

cd "$repository"
if [ ${#filters[@]} = 0 ]; then run_set; else run_filters; fi
printf '\nAll tests in the virtual machine have passed, after %d s.\n' "$SECONDS"
