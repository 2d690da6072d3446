//! The attribute `level` governs SFTP's `fsync` and pushes.
//!
//! A level of three nodes cannot be reached in a cell of two, so its wait ends as soon as both have answered.

use harness::{RunningNode, TestCluster};

use super::SshClient;
use super::uploads::run_python;

fn start_cell(lab: &TestCluster, client: &SshClient) -> (RunningNode, RunningNode) {
    let first = client.node(lab, "n1").start();
    let second = lab.node("n2").join(&first.invite(1)).start();
    first.write(".gitattributes", "*.all level=all\n*.three level=3\n");
    first.cli(&["sync", "--timeout", "90s"]);
    (first, second)
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn an_sftp_fsync_waits_for_its_level_and_a_miss_keeps_the_write() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let (first, second) = start_cell(&lab, &client);
    let script = r#"
import signal, threading
def fsync(handle):
    return one.ask("fsync", string(handle))
for name, flags in (("upload.three", TRUNCATE), ("log.three", APPEND)):
    handle = one.open("/cell/" + name, WRITE | CREATE | flags)
    assert one.write(handle, 0, b"one") == OK
    assert fsync(handle) == FAILURE
    assert shown(name) == b"one"
    assert fsync(handle) == FAILURE
    assert one.write(handle, 3, b"two") == OK
    assert one.close(handle) == OK
    assert shown(name) == b"onetwo"
assert uploads() == []

plain, awaited = (one.open("/cell/" + name, WRITE | CREATE) for name in ("plain", "a.all"))
answers = []
waiter = threading.Thread(target=lambda: answers.append(fsync(awaited)))
os.kill(SECOND, signal.SIGSTOP)
try:
    assert one.write(plain, 0, b"plain") == OK
    assert fsync(plain) == OK
    assert one.write(awaited, 0, b"paid") == OK
    waiter.start()
    soon(lambda: shown("a.all") == b"paid")
    waiter.join(0.5)
    assert answers == []
finally:
    os.kill(SECOND, signal.SIGCONT)
waiter.join()
assert answers == [OK]
"#;
    run_python(
        &client,
        &first,
        &script.replace("SECOND", &second.pid().to_string()),
    );
    second.wait_for("a.all", "paid");
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_push_waits_for_its_level_and_warns_of_a_miss() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let (first, second) = start_cell(&lab, &client);
    let script = r#"
git clone -q node:cell; cd cell
push() { git add -A; git commit -q --allow-empty -m change; git push -q origin "$1" 2>~/said; }
warns() { push "$1"; grep -F "warning: level=3 is not reached for $2: durable on 2 of 2 nodes" ~/said; }
is_quiet() { push "$1"; if grep level ~/said; then exit 1; fi; }

mkdir dir; echo 1 >a.three; echo 2 >dir/b.three; warns main '/a.three and 1 other file'
[ "$(cat "$FOLDER/a.three")" = 1 ]
git mv dir/b.three dir/b; warns main /dir/b.three

# What the folder has written is no part of a push, on any branch.
echo folder >"$FOLDER/c.three"; git fetch -q
git checkout -q -b side; echo 3 >plain; is_quiet side
echo 4 >d.three; warns side /d.three
warns HEAD:refs/tags/v1 /d.three
git checkout -q main; git pull -q --no-rebase --no-edit; echo 5 >plain; is_quiet main

kill -STOP SECOND; trap 'kill -CONT SECOND' EXIT
echo paid >a.all; is_quiet main & pusher=$!
soon test -e "$FOLDER/a.all"; sleep 0.5; kill -0 $pusher
kill -CONT SECOND; wait $pusher
"#;
    client.run(&first, &script.replace("SECOND", &second.pid().to_string()));
    second.wait_for("a.all", "paid\n");
}
