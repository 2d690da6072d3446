//! Quotas and protection for SFTP, pushes and git-lfs.

use harness::TestCluster;

use super::SshClient;

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn sftp_and_pushes_obey_the_quota_and_the_protection() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "client", "ed25519");
    let node = client.node(&lab, "n1").start();
    node.write("file", "kept");
    node.wait_committed();
    let script = r#"
        head -c 3000000 /dev/urandom > big; echo small > small
        git clone -q "$("$CELLFS" volume url --write)" clone
        commit() { git -C clone add -A; git -C clone commit -qm "$1"; }
        push() { git -C clone push -q origin "$@"; }
        undo() { git -C clone fetch -q; git -C clone reset -q --hard origin/main; }

        "$CELLFS" volume quota 2MiB
        fails 'Failure' batch 'put big cell/big'
        cp big clone; commit big
        fails quota push main
        fails quota push main:side
        undo; git -C clone lfs install --local; git -C clone lfs track big; cp big clone; commit lfs
        fails quota push main
        undo; batch '-rm cell/big'; "$CELLFS" volume quota none

        "$CELLFS" volume protect
        batch 'put big cell/big'; cmp big "$FOLDER/big"
        fails 'Permission denied' batch 'put small cell/file'
        fails 'Permission denied' batch 'rm cell/file'
        undo; echo other > clone/file; commit overwrite
        fails protected push main
        undo; rm clone/file; commit delete
        fails protected push main
        undo; cp small clone; commit add; push main main:side
        fails protected push :side
        fails protected push --force main~:side
        cmp small "$FOLDER/small"
    "#;
    client.run(&node, script);
    assert_eq!(node.read("file"), "kept");
}
