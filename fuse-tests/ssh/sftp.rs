//! SFTP with the clients that people use.

use harness::TestCluster;

use super::SshClient;

/// Makes a tree with a large file, a long directory, and names that are awkward.
const TREE: &str = r#"
mkdir -p tree/empty tree/many; head -c 9M /dev/urandom >tree/large; : >tree/nothing
echo spaces >'tree/a b'; echo script >tree/run; chmod 750 tree/run; touch -d 2001-02-03 tree/run
"#;

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn sftp_and_scp_copy_trees_with_their_attributes() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    echo latin >tree/$'caf\xe9'
    batch 'put -rp tree cell/' 'get -rp cell/tree back' 'df cell'
    diff -r tree back
    diff -r tree "$FOLDER/tree"
    kinds=$(stat -c '%a %Y' back/run "$FOLDER/tree/run" tree/run | uniq | wc -l); [ $kinds = 1 ]
    (cd "$FOLDER/tree/many"; touch $(seq 450))
    [ "$(batch '@ls -1 cell/tree/many' | sort -u | wc -l)" = 450 ]
    batch '@ls -l cell/tree' | grep -E '^-rwxr-x--- .* 7 Feb  3  2001 run$'

    # scp overwrites in place, and truncates afterwards. reput continues at the end.
    head -c 5M /dev/urandom >shorter; scp -q -F ~/config shorter node:cell/tree/large; cmp shorter "$FOLDER/tree/large"
    echo more >>shorter; batch 'reput shorter cell/tree/large'; cmp shorter "$FOLDER/tree/large"
    batch 'mkdir new' 'put shorter new/f' 'ln -s f new/link' 'get new/link followed' 'chmod 600 new/f'; cmp followed shorter
    batch 'ln -s tree cell/dir' 'rename cell/dir/run cell/dir/nothing' 'rmdir cell/tree/empty' 'ln -s loop cell/loop'
    [ "$(cat "$FOLDER/tree/nothing")" = script ]; [ ! -e "$FOLDER/tree/empty" ]
    for line in 'put shorter cell/missing/f' 'put shorter top' 'mkdir cell/tree' 'rmdir cell/tree' 'rmdir new/f' 'rm cell/tree' \
        'rename new/f cell/f' 'rename -l cell/tree/large cell/tree/nothing' 'get cell/loop' 'chmod 4755 new/f' 'chown 5 new/f' \
        'put shorter cell/.cellfs' 'rmdir new'; do
        fails '' batch "$line"
    done"#;
    client.run(&node, &format!("{TREE}{script}"));
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_directory_without_a_time_has_that_of_the_token() {
    let lab = TestCluster::new();
    let owner = SshClient::new(&lab, "owner", "ed25519");
    let device = SshClient::new(&lab, "device", "ed25519");
    let node = owner.node(&lab, "n1").start();
    std::fs::create_dir_all(node.at("devices/scanner")).expect("made");
    node.cli(&["volume", "create", "empty"]);
    node.cli(&["token", "create", "device", "--path", "/devices/scanner"]);
    node.cli(&["ssh", "add-key", "device", &device.public_key()]);
    for (client, name) in [(&owner, "empty"), (&device, "devices")] {
        let listing = client.run(&node, "batch '@ls -la /' '@ls -la /cell'");
        assert!(listing.contains(name), "{listing}");
        assert!(!listing.contains(" 1970 "), "{listing}");
    }
}

#[needs::fuse]
#[needs::programs("ssh", "sshfs")]
#[test]
fn an_upload_appears_when_it_is_closed_and_a_broken_one_stays_out_of_the_folder() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    lab.mount_point("sshfs");
    let script = r#"
    echo old >"$FOLDER/kept"
    sshfs -f -F ~/config -o dir_cache=no,attr_timeout=0,sshfs_sync node:/cell ../sshfs & pid=$!
    soon mountpoint -q ../sshfs
    python3 - $pid <<'END'
import os, sys
folder = os.environ["FOLDER"]
files = [open("../sshfs/" + name, "wb", buffering=0) for name in ("whole", "kept", "broken")]
for file in files:
    file.write(b"x" * 300_000)
assert sorted(os.listdir("../sshfs")) == ["broken", "kept", "whole"] and os.path.getsize("../sshfs/kept") == 300_000
assert os.listdir(folder) == ["kept"] and open(folder + "/kept").read() == "old\n"
os.fsync(files[0].fileno())
assert os.path.getsize(folder + "/whole") == 300_000
os.kill(int(sys.argv[1]), 9)
os._exit(0)
END
    soon bash -c '[ "$("$CELLFS" status | grep -c "is unfinished")" = 2 ]'
    [ "$(cat "$FOLDER/kept")" = old ]; [ ! -e "$FOLDER/broken" ]"#;
    client.run(&node, script);
}

#[needs::fuse]
#[needs::programs("ssh", "sshfs")]
#[test]
fn programs_work_in_sshfs() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    lab.mount_point("sshfs");
    let script = r#"
    ln -s run tree/link; sshfs -F ~/config node:/cell ../sshfs >/dev/null 2>&1; cd ../sshfs
    cp -r ~/tree copied; rsync -rpt ~/tree/ synced; diff -r ~/tree copied
    for n in $(seq 20); do echo $n >>log; done
    sed -i s/1/one/ log; truncate -s 3 synced/large; printf x | dd of=copied/large bs=1 seek=5000000 conv=notrunc,fsync
    git init -q repo; cd repo; echo a >a; git add a; git commit -q -m a; git fsck; cd ..
    mkdir empty; mv -T repo empty; [ -e empty/a ]; fails '' mv -T empty copied; [ -e "$FOLDER/empty/a" ]
    rm -r copied/many; df .; cd ~; printf x | dd of=tree/large bs=1 seek=5000000 conv=notrunc
    soon cmp tree/large "$FOLDER/copied/large"
    seq 20 | sed s/1/one/ | cmp - "$FOLDER/log"
    kinds=$(stat -c '%a %Y' tree/run "$FOLDER/synced/run" | uniq | wc -l); [ $kinds = 1 ]
    [ "$(stat -c %s "$FOLDER/synced/large")" = 3 ]
    [ "$(readlink "$FOLDER/copied/link")" = run ]
    umount ../sshfs"#;
    client.run(&node, &format!("{TREE}{script}"));
}

#[needs::fuse]
#[needs::programs("ssh", "sshfs")]
#[test]
fn appends_of_two_clients_and_the_folder_all_stay() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let _points = ["a", "b"].map(|name| lab.mount_point(name));
    let script = r#"
    for m in a b; do sshfs -F ~/config node:/cell ../$m >/dev/null 2>&1; done
    echo first >"$FOLDER/log"; sync "$FOLDER/log"; exec 3>>../a/log
    echo folder >>"$FOLDER/log"; sync "$FOLDER/log"; echo late >&3; exec 3>&-
    soon grep -q late "$FOLDER/log"; [ "$(xargs <"$FOLDER/log")" = 'first folder late' ]
    append() { for n in $(seq 20); do echo $1$n >>../$1/log; done; }
    append a & append b; wait $!
    soon bash -c '[ "$(sort -u "$FOLDER/log" | wc -l)" = 43 ]'
    [ "$(wc -l <"$FOLDER/log")" = 43 ]; umount ../a ../b"#;
    client.run(&node, script);
}

#[needs::fuse]
#[needs::programs("ssh", "rclone", "restic")]
#[test]
fn rclone_and_restic_store_and_verify_backups() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    (cd tree/many; for n in $(seq 30); do echo $n >$n; done)
    remote=":sftp,host=127.0.0.1,port=$PORT,user=git,key_file=$HOME/key:"
    rclone --retries 1 sync --create-empty-src-dirs tree "$remote/cell/r"; diff -r tree "$FOLDER/r"
    rm tree/many/1*; echo changed >tree/run
    rclone --retries 1 sync tree "$remote/cell/r"; rclone check --download tree "$remote/cell/r"; diff -r tree "$FOLDER/r"
    rclone --retries 1 moveto "$remote/cell/r" "$remote/cell/moved"; rclone about "$remote"
    rclone --retries 1 purge "$remote/cell/moved"; left=$(ls "$FOLDER"); [ -z "$left" ]

    export RESTIC_PASSWORD=test RESTIC_REPOSITORY=sftp:node:/backups/restic
    restic() { command restic -q --no-cache -o sftp.command="ssh -F $HOME/config node -s sftp" "$@"; }
    restic init; restic backup tree; rm tree/large; restic backup tree
    restic forget --keep-last 1 --prune; restic check --read-data
    restic restore latest --target restored; diff -r tree restored/tree"#;
    client.run(&node, &format!("{TREE}{script}"));
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh", "sshfs")]
#[test]
fn a_close_loses_neither_its_own_bytes_nor_those_of_others() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client
        .node(&lab, "n1")
        .args(["--before-accept", super::REFUSE_PROGRAMS])
        .start();
    lab.mount_point("sshfs");
    let script = r#"
    sshfs -F ~/config node:/cell ../sshfs >/dev/null 2>&1
    for size in 300K 6M; do
        head -c $size /dev/urandom >tail; echo first >"$FOLDER/$size"; sync "$FOLDER/$size"
        exec 3>>../sshfs/$size
        echo other >>"$FOLDER/$size"; sync "$FOLDER/$size"; cat tail >&3; exec 3>&-
        { echo first; echo other; cat tail; } >expected; soon cmp -s expected "$FOLDER/$size"
    done

    printf 'aaaa\0' >"$FOLDER/data"; sync "$FOLDER/data"; exec 3<>../sshfs/data
    printf 'aabb\0' >"$FOLDER/data"; sync "$FOLDER/data"; printf cc >&3; exec 3>&-
    soon grep -q ccaa "$FOLDER/data"; soon bash -c 'grep -q aabb "$FOLDER"/data.conflict-*'

    echo program >../sshfs/a.exe
    fails '' dd if=expected of=../sshfs/b.exe conv=fsync; umount ../sshfs"#;
    client.run(&node, script);
    assert!(node.log().contains("an SFTP upload is not stored"));
}

#[needs::fuse]
#[needs::programs("ssh", "sshfs")]
#[test]
fn an_exclusive_open_in_an_ordered_directory_takes_the_name_at_once() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    node.cli(&["order", "--volume", "cell", "db"]);
    lab.mount_point("sshfs");
    let script = r#"
    sshfs -f -F ~/config -o dir_cache=no,attr_timeout=0,sshfs_sync node:/cell ../sshfs &
    soon mountpoint -q ../sshfs
    set -o noclobber; exec 3>../sshfs/db/lock
    if (echo second >"$FOLDER/db/lock"); then exit 1; fi
    echo first >&3; exec 3>&-
    soon grep -qx first "$FOLDER/db/lock"
    umount ../sshfs; wait"#;
    client.run(&node, script);
}
