//! SFTP uploads that break off, resume, or meet a limit, and the comparison with OpenSSH's server.

use std::fs;
use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, run, wait_until};

use super::{REFUSE_PROGRAMS, SshClient, with_server};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fuse-tests/ssh");
/// `soon` waits for a condition, and `shown` reads a file of the folder.
const PYTHON_PRELUDE: &str = r#"
import json, os, subprocess, time
from sftp_client import *
def soon(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)
def shown(name):
    path = os.environ["FOLDER"] + "/" + name
    return open(path, "rb").read() if os.path.exists(path) else None
def cellfs(*words):
    return subprocess.run([os.environ["CELLFS"], *words], check=True, stdout=subprocess.PIPE, text=True).stdout
def uploads():
    listed = json.loads(cellfs("status", "--json")).get("uploads", [])
    return [(upload["path"], upload["bytes"], upload["open"]) for upload in listed]
one = Session()
"#;

pub(super) fn run_python(client: &SshClient, node: &RunningNode, script: &str) {
    let start = format!("PYTHONPATH='{SCRIPTS}' python3 -B - <<'END'");
    client.run(node, &format!("{start}{PYTHON_PRELUDE}{script}\nEND"));
}

#[needs::fuse]
#[needs::files("/usr/lib/openssh/sftp-server")]
#[needs::programs("ssh")]
#[test]
fn seeded_requests_get_the_answers_of_openssh() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let count = testkit::sized("CELLFS_TEST_SFTP_SEQUENCES", 3, 8);
    let first = testkit::rounds("CELLFS_TEST_SFTP_SEED", 1);
    // A script has a time limit.
    for start in (0..count).step_by(50) {
        let script = format!(
            "ssh -F ~/config -o ControlPath=~/master -MNf node >/dev/null 2>&1
             trap 'ssh -F ~/config -o ControlPath=~/master -O exit node' EXIT
             python3 -B '{SCRIPTS}/differential.py' {} {}",
            first + start,
            (count - start).min(50)
        );
        println!("{}", client.run(&node, &script));
    }
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_broken_upload_resumes_after_a_kill_and_reaches_the_folder_whole() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    node.write("old", "the old version");
    node.write("log", "first\n");
    let script = r#"
two = Session()
for name in ("old", "new"):
    assert one.write(one.open("/cell/" + name, WRITE | CREATE | TRUNCATE), 0, b"x" * 200_000) == OK
    assert two.size("/cell/" + name) == 200_000
assert two.open("/cell/new", WRITE | CREATE | EXCLUSIVE) == FAILURE
assert uploads() == [("new", 200_000, True), ("old", 200_000, True)]

for name, expected in (("log", b"first\nline\n"), ("new-log", b"line\n")):
    assert one.write(one.open("/cell/" + name, WRITE | CREATE | APPEND), 0, b"line\n") == OK
    soon(lambda: shown(name) == expected)
assert (shown("old"), shown("new")) == (b"the old version", None)
assert two.write(two.open("/cell/log", WRITE | APPEND), 0, b"last\n") == OK
os.kill(json.loads(cellfs("status", "--json"))["pid"], 9)"#;
    run_python(&client, &node, script);

    let node = node.kill().start();
    node.wait_for("log", "first\nline\nlast\n");
    let script = r#"
assert uploads() == [("new", 200_000, False), ("old", 200_000, False)]
assert "is unfinished" in cellfs("status") and shown("old") == b"the old version"
for name in ("old", "new"):
    handle = one.open("/cell/" + name, WRITE | CREATE)
    assert one.write(handle, one.size("/cell/" + name), b"end") == OK and one.close(handle) == OK
    assert shown(name) == b"x" * 200_000 + b"end"
assert uploads() == [] and os.listxattr(os.environ["FOLDER"] + "/old") == []
assert os.listdir(os.environ["CELLFS_STATE"] + "/volumes/cell/uploads") == []"#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_node_without_the_bytes_refuses_to_resume_or_lists_a_conflict() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let first = client.node(&lab, "n1").start();
    let [second, absent] =
        ["n2", "n3"].map(|name| client.node(&lab, name).join(&first.invite(1)).start());
    first.write("file", "old");
    first.write("mixed", "old");
    absent.wait_for("mixed", "old");
    absent.cli(&["node", "pause"]);
    let script = r#"
for name in ("file", "mixed"):
    assert one.write(one.open("/cell/" + name, WRITE | TRUNCATE), 0, b"new and") == OK
one.disconnect()"#;
    run_python(&client, &first, script);

    let script = r#"
soon(lambda: all(shown(name) and os.listxattr(os.environ["FOLDER"] + "/" + name) for name in ("file", "mixed")))
assert one.open("/cell/file", WRITE | APPEND) == FAILURE
handle = one.open("/cell/file", WRITE | CREATE)
assert one.write(handle, 3, b" and longer") == FAILURE and one.close(handle) == FAILURE
assert shown("file") == b"old"
handle = one.open("/cell/file", WRITE | CREATE)
assert one.write(handle, 0, b"from the start") == OK and one.close(handle) == OK
assert one.close(one.open("/cell/file", WRITE | APPEND)) == OK"#;
    run_python(&client, &second, script);
    first.wait_for("file", "from the start");
    run_python(
        &client,
        &first,
        "assert one.fetch('/cell/file') == b'from the start'",
    );

    let script = r#"
handle = one.open("/cell/mixed", WRITE | CREATE)
assert one.write(handle, 3, b" and longer") == OK and one.close(handle) == OK"#;
    run_python(&client, &absent, script);
    assert_eq!(absent.cli(&["conflicts"]), "");
    absent.cli(&["node", "resume"]);
    for node in [&first, &absent] {
        let listed = || node.cli(&["conflicts"]);
        wait_until(SOON, || listed().contains("mixed"), listed);
    }
    absent.write("mixed", "saved again by its owner");
    assert_eq!(absent.cli(&["conflicts"]), "");
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_later_upload_on_another_node_ends_an_unfinished_one() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let first = client.node(&lab, "n1").start();
    let second = client.node(&lab, "n2").join(&first.invite(1)).start();
    first.write("file", "old");
    second.wait_for("file", "old");
    let break_off = r#"
def read_mark():
    path = os.environ["FOLDER"] + "/file"
    return [os.getxattr(path, name) for name in os.listxattr(path)]
before = read_mark()
assert one.write(one.open("/cell/file", WRITE | TRUNCATE), 0, b"broken") == OK
one.disconnect()
soon(lambda: read_mark() != before)
"#;
    run_python(&client, &first, break_off);
    first.cli(&["sync", "--level", "all"]);
    let stopped = first.kill();
    run_python(&client, &second, break_off);

    let first = stopped.start();
    second.cli(&["sync", "--level", "all"]);
    let script = r#"assert one.size("/cell/file") == 3 and one.open("/cell/file", WRITE | APPEND) == FAILURE"#;
    run_python(&client, &first, script);
    let status = first.cli(&["status"]);
    assert!(
        status.contains("unfinished SFTP upload of file"),
        "{status}"
    );
    let script = r#"
handle = one.open("/cell/file", WRITE | APPEND)
assert one.write(handle, 0, b" no more") == OK and one.close(handle) == OK"#;
    run_python(&client, &second, script);
    first.wait_for("file", "broken no more");
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_file_never_vanishes_while_another_connection_closes_it() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
from concurrent.futures import ThreadPoolExecutor
two = Session()
with ThreadPoolExecutor() as pool:
    for number in range(300):
        path = f"/cell/{number}"
        handle = one.open(path, WRITE | CREATE)
        assert one.write(handle, 0, b"text") == OK
        closing = pool.submit(one.close, handle)
        while not closing.done():
            assert two.size(path) == 4, path
        assert closing.result() == OK"#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn uploads_count_for_the_quota_and_obey_purges_and_the_approval() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client
        .node(&lab, "n1")
        .args(["--before-accept", REFUSE_PROGRAMS])
        .start();
    node.write("secret", "hunter2");
    node.cli(&["volume", "quota", "400KiB", "--volume", "cell"]);
    let script = r#"
first, second = (one.open("/cell/" + name, WRITE | CREATE) for name in ("first", "second"))
assert one.write(first, 0, b"x" * 250_000) == OK
block, _, blocks, free = one.ask("statvfs", string("/cell"))[:4]
assert block * blocks == 400 << 10 and 150_000 < block * free < 160_000
assert one.write(second, 0, b"x" * 250_000) == FAILURE and one.close(second) == FAILURE
assert one.close(first) == OK and len(shown("first")) == 250_000 and one.size("/cell/second") is None

again = one.open("/cell/first", WRITE | TRUNCATE)
assert one.write(again, 0, b"y" * 250_000) == OK and one.write(again, 250_000, b"y" * 250_000) == FAILURE
assert one.open("/cell/first", WRITE | APPEND) == FAILURE and shown("first") == b"x" * 250_000

log = one.open("/cell/log.exe", WRITE | CREATE | APPEND)
assert one.write(log, 0, b"program") == OK
assert one.write(one.open("/cell/secret", WRITE | TRUNCATE), 0, b"hunter3") == OK
one.disconnect()
two = Session()
soon(lambda: two.size("/cell/log.exe") is None)
assert shown("log.exe") is None
cellfs("volume", "purge", os.environ["FOLDER"] + "/secret", "--yes")
assert os.listdir(os.environ["CELLFS_STATE"] + "/volumes/cell/uploads") == [] and two.size("/cell/secret") is None

# The purge has not listed an upload under a new name, which stays and holds the purge.
os.mkdir(os.environ["FOLDER"] + "/scans")
with open(os.environ["FOLDER"] + "/scans/passport", "w") as passport:
    passport.write("passport")
thesis = two.open("/cell/scans/thesis", WRITE | CREATE | TRUNCATE)
assert two.write(thesis, 0, b"thesis") == OK
cellfs("volume", "purge", os.environ["FOLDER"] + "/scans", "--yes")
assert two.close(thesis) == OK and shown("scans/thesis") == b"thesis" and shown("scans/passport") is None"#;
    run_python(&client, &node, script);
    let is_held = || node.cli(&["volume", "purge"]).contains("held");
    assert!(is_held());
    node.cli(&[
        "volume",
        "purge",
        "scans/thesis",
        "--volume",
        "cell",
        "--yes",
    ]);
    assert!(!is_held());
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn an_upload_that_fails_on_a_full_disk_cannot_be_resumed_on_the_old_version() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let disk = lab.mount_point("n1.state");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=64m", "none"])
        .arg(&disk));
    let node = client.node(&lab, "n1").start();
    node.write("file", "old");
    let script = r#"
cellfs("sync")
handle = one.open("/cell/file", WRITE | TRUNCATE)
subprocess.run(["dd", "if=/dev/zero", "bs=4K", "of=" + os.environ["CELLFS_STATE"] + "/filler"])
assert one.write(handle, 0, b"new and longer") == FAILURE and one.close(handle) == FAILURE
os.kill(json.loads(cellfs("status", "--json"))["pid"], 9)"#;
    run_python(&client, &node, script);

    let stopped = node.kill();
    fs::remove_file(disk.join("filler")).unwrap();
    let node = stopped.start();
    let script = r#"
assert one.open("/cell/file", WRITE | APPEND) == FAILURE and shown("file") == b"old"
soon(lambda: os.listxattr(os.environ["FOLDER"] + "/file"))
soon(lambda: os.listdir(os.environ["CELLFS_STATE"] + "/volumes/cell/uploads") == [])"#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn uploads_follow_their_directories_in_the_folder() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
os.chdir(os.environ["FOLDER"])
os.makedirs("in/deep")
os.mkdir("doomed")
two = Session()
running = one.open("/cell/in/deep/running", WRITE | CREATE)
assert one.write(running, 0, b"whole") == OK
for path in ("in/broken", "doomed/broken"):
    assert two.write(two.open("/cell/" + path, WRITE | CREATE), 0, b"half") == OK
two.disconnect()
soon(lambda: sum(is_open for _, _, is_open in uploads()) == 1)

os.rename("in", "done")
os.rmdir("doomed")
assert one.close(running) == OK and shown("done/deep/running") == b"whole"
assert one.size("/cell/doomed") is None and one.size("/cell/done/broken") == 4
assert uploads() == [("done/broken", 4, False)] and not os.path.exists("in")"#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_reader_follows_appends_but_no_other_change() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    node.write("log", "one\n");
    let script = r#"
def save(mode, data):
    with open(os.environ["FOLDER"] + "/log", mode) as file:
        file.write(data)
handle = one.open("/cell/log", READ)
assert one.read(handle, 4, 100) == END_OF_FILE
save("ab", b"two\n")
assert one.read(handle, 0, 100) == b"one\ntwo\n"
save("ab", b"three\n")
assert one.fetch("/cell/log") == b"one\ntwo\nthree\n" and one.ask("fstat", string(handle))[1] == 14
save("wb", b"another and longer text")
assert one.read(handle, 14, 100) == END_OF_FILE and one.read(handle, 0, 4) == b"one\n"

handle = one.open("/cell/log", READ)
assert one.ask("rename", string("/cell/log"), string("/cell/moved")) == OK
assert one.write(one.open("/cell/moved", WRITE), 0, b"A") == OK and one.read(handle, 0, 2) == b"An""#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn another_token_sees_no_upload_and_cannot_take_its_name() {
    let lab = TestCluster::new();
    let owner = SshClient::new(&lab, "owner", "ed25519");
    let guest = SshClient::new(&lab, "guest", "ed25519");
    let node = owner.node(&lab, "n1").start();
    node.cli(&["token", "create", "guest", "--rights", "write"]);
    node.cli(&["ssh", "add-key", "guest", &guest.public_key()]);
    guest.run(&node, "true");
    let script = r#"
guest = Session(["ssh", "-F", "../guest/config", "-s", "node", "sftp"])
lock = one.open("/cell/lock", WRITE | CREATE | EXCLUSIVE)
assert one.write(lock, 0, b"mine") == OK and guest.list("/cell") == []
assert guest.open("/cell/lock", WRITE | CREATE | EXCLUSIVE) == FAILURE
assert one.close(lock) == OK and guest.fetch("/cell/lock") == b"mine""#;
    run_python(&owner, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh", "lftp")]
#[test]
fn lftp_replaces_a_file_over_a_connection_that_keeps_breaking() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let megabytes = testkit::rounds("CELLFS_TEST_RESUME_MB", 8);
    // The upload needs at least four connections.
    let seconds = (megabytes / 20).max(2);
    let rate = megabytes * 1_000_000 / (4 * seconds);
    let script = format!(
        r#"
    head -c 1000000 /dev/urandom >"$FOLDER/film"; sync "$FOLDER/film"; head -c {megabytes}000000 /dev/urandom >film
    printf '#!/bin/sh\necho >>~/connections; exec timeout -s KILL {seconds} ssh -F ~/config "$@"\n' >connect; chmod +x connect
    lftp -c "set sftp:connect-program $HOME/connect; set net:limit-rate {rate}; set net:reconnect-interval-base 1
        set net:reconnect-interval-multiplier 1; open -u git, sftp://node; put film -o /cell/film"
    cmp film "$FOLDER/film"; [ "$(wc -l <connections)" -ge 3 ]"#
    );
    client.run(&node, &script);
}

#[needs::fuse]
#[needs::programs("ssh", "rclone")]
#[test]
fn nodes_share_a_host_key_and_serve_clients_without_curve_25519() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ecdsa");
    let host = SshClient::new(&lab, "host", "ed25519");
    let host_key = host.home.join("key").display().to_string();
    let flags = [
        "--ssh-host-key",
        &host_key,
        "--ssh-key-file",
        &client.public_key(),
    ];
    let first = with_server(lab.node("n1")).args(flags).start();
    let second = with_server(lab.node("n2")).args(flags).start();
    for words in [&["ssh", "host-key"][..], &["ssh", "fingerprint", "--ecdsa"]] {
        assert_eq!(first.cli(words), second.cli(words));
    }
    let script = r#"
    batch 'ls /cell'; key=$(cut -d ' ' -f 2 ../host/key.pub); grep -qF "$key" known_hosts
    # The library of rclone prefers ECDSA, whatever key it knows.
    sed "s/^node/[127.0.0.1]:$PORT/" known_hosts >known_by_address
    rclone --retries 1 lsd ":sftp,host=127.0.0.1,port=$PORT,user=git,key_file=$HOME/key,known_hosts_file=$HOME/known_by_address:"
    echo "node $("$CELLFS" ssh host-key --ecdsa)" >known_hosts
    printf '%s\n' 'HostKeyAlgorithms ecdsa-sha2-nistp256' 'KexAlgorithms ecdh-sha2-nistp256' >>config
    batch 'ls /cell'"#;
    client.run(&second, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn neither_a_link_nor_a_rename_leads_to_a_path_that_is_too_long() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
name = "n" * 250
deep = "a"
assert one.ask("mkdir", string("/cell/a"), attributes()) == OK
for _ in range(16):
    deep += "/" + name
    assert one.ask("mkdir", string("/cell/" + deep), attributes()) == OK
assert one.ask("symlink", string(deep), string("/cell/short")) == OK
beyond = "/cell/short/" + name
assert one.open(beyond, WRITE | CREATE) == MALFORMED
assert one.ask("mkdir", string(beyond), attributes()) == MALFORMED
assert one.ask("symlink", string("target"), string(beyond)) == MALFORMED
for request in ("rename", "posix-rename"):
    assert one.ask(request, string("/cell/a"), string("/cell/" + name)) == FAILURE
assert one.ask("rename", string("/cell/a"), string("/cell/longer")) == OK
"#;
    run_python(&client, &node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn an_upload_is_refused_before_the_disk_is_full_and_frees_its_room() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let disk = lab.mount_point("n1.state");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=16m", "none"])
        .arg(&disk));
    let node = client.node(&lab, "n1").start();
    let script = r#"
import shutil
free = lambda: shutil.disk_usage(os.environ["CELLFS_STATE"]).free
soon(lambda: os.path.exists(os.environ["CELLFS_STATE"] + "/reserve"))
handle = one.open("/cell/file", WRITE | CREATE)
at = 0
while one.write(handle, at, os.urandom(32768)) == OK:
    at += 32768
    assert free() > 256 << 10
assert at > 10 << 20 and one.close(handle) == FAILURE
soon(lambda: free() > 10 << 20)"#;
    run_python(&client, &node, script);
}
