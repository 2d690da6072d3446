#!/usr/bin/env bash
# Tests the packages and the container. Needs Debian, and root or sudo. Installs the tools that are missing.
#
#   packaging/test-packages.sh [--program FILE] [--arm64-program FILE] [--old-program FILE]
#                              [walkthrough|containers|debian|files|arm64|upgrade]...
#
# Without a part, the first four run. Without --program, the script makes a debug build. Each part
# runs in namespaces of its own, with its own Docker daemon or systemd, and without a route out.
#
# The part arm64 runs a cell of this x86-64 machine and an emulated one, and needs micromamba.
# Without --arm64-program, it first runs `packaging/build.sh --arch arm64 --glibc 2.28`.
#
# The part upgrade takes a running cell from the package of --old-program, release 0.4.0, to the new package.
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

program='' arm64_program='' old_program='' parts=()
while [ $# != 0 ]; do
    case $1 in
    --program) program=$(cd "$caller_directory" && realpath -e "${2:?--program needs a file}") && shift || exit 2 ;;
    --arm64-program) arm64_program=$(cd "$caller_directory" && realpath -e "${2:?--arm64-program needs a file}") && shift || exit 2 ;;
    --old-program) old_program=$(cd "$caller_directory" && realpath -e "${2:?--old-program needs a file}") && shift || exit 2 ;;
    walkthrough | containers | debian | files | arm64 | upgrade) parts+=("$1") ;;
    *) help_or_refuse "$1" ;;
    esac
    shift
done
[ ${#parts[@]} != 0 ] || parts=(walkthrough containers debian files)
[[ -n $old_program || " ${parts[*]} " != *" upgrade "* ]] || die 'The part upgrade needs --old-program FILE.'

# shellcheck source=packaging/toolchain.sh
. packaging/toolchain.sh
# shellcheck source=packaging/tests/prepare.sh
. packaging/tests/prepare.sh
require_fuse root
require_sudo 'Starting containers'
check_rust

install_tools "${parts[@]}"
if [ -z "$program" ]; then
    build_tools
    rust
    cargo build --locked --workspace --bin cellfs --example udp_transport
    program=$(target_directory)/debug/cellfs
fi
if [ "$EUID" != 0 ]; then
    run_tests_as_root packaging/test-packages.sh --program "$program" \
        ${arm64_program:+--arm64-program "$arm64_program"} ${old_program:+--old-program "$old_program"} "${parts[@]}"
    exit
fi

# /tmp may be small or nosuid, and the Debian roots need fusermount3.
scratch=$(mktemp -d /var/tmp/cellfs-packages.XXXXXX)
cgroup=''

# Kills what is left of a part. Its mounts and networks go with its namespaces.
remove_cgroup() {
    [ -n "$cgroup" ] || return 0
    echo 1 >"$cgroup/cgroup.kill"
    for _ in {1..300}; do
        grep -q 'populated 1' "$cgroup/cgroup.events" || break
        sleep 0.1
    done
    find "$cgroup" -depth -type d -delete
    cgroup=''
}
trap 'remove_cgroup || true; rm -rf --one-file-system "$scratch"' EXIT

run_part() {
    local status=0
    mkdir "$scratch/$1"
    # A cgroup namespace below this group gives Docker and systemd a root of their own.
    cgroup=$(mktemp -d "$(findmnt -fnt cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/cellfs-test.XXXXXX")
    chmod 755 "$cgroup"
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs"
        exec timeout --verbose --signal=KILL 20m \
            env -i PATH="/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$scratch/docker/sbin:$scratch/docker/bin" \
            LANG=C.UTF-8 HOME=/root \
            unshare --net --mount --pid --cgroup --uts --ipc --fork --kill-child --mount-proc \
            bash "packaging/tests/$1.sh" "$scratch" "$1"
    ) </dev/null &
    # Unlike a command in the foreground, `wait` lets a signal end this script at once.
    wait $! || status=$?
    remove_cgroup
    rm -rf --one-file-system "${scratch:?}/$1"
    return "$status"
}

strip -o "$scratch/cellfs" "$program"

failed=()
for part in "${parts[@]}"; do
    "prepare_$part"
    say "$part"
    start=$SECONDS
    if run_part "$part"; then result=passed; else result=FAILED failed+=("$part"); fi
    say "$part: $result after $((SECONDS - start)) s"
done
[ ${#failed[@]} = 0 ] || die "failed: ${failed[*]}"
