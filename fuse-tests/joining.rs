//! Nodes that join without a member that can send them everything.

use std::fs;
use std::process::Command;

use harness::edits::files;
use harness::{RunningNode, SOON, TestCluster, free_port, run, wait_until};
use testkit::noise;

/// Returns the body of the answer to a listing of the volume, followed by the status.
fn list_by_http(node: &RunningNode, volume: &str) -> String {
    let url = node.url(volume);
    let (server, _) = url.rsplit_once('/').expect("a URL");
    run(Command::new("curl")
        .args(["-s", "--noproxy", "*", "-w", "%{http_code}"])
        .arg(format!("{server}/v1/files/{volume}/?keys-only")))
}

#[slow]
#[needs::fuse]
#[test]
fn a_lone_node_with_a_secret_serves_until_it_meets_an_older_cell() {
    let lab = TestCluster::new();
    let secret = ["--secret", "a secret that is long enough for a cell"];
    let host = format!("127.0.0.1:{}", free_port());
    let older = lab.node("n1").listen(&host).args(secret).start();
    for number in 0..8 {
        older.write(&format!("file{number}"), noise(number, 500_000));
    }
    older.wait_committed();
    let older = older.stop();

    let slow = ["--download-rate", "10K", "--limit-local"];
    let setup = lab.node("n2").args(secret).args(["--join", &host]);
    let newer = setup.args(slow).start();
    newer.write("own", "text");
    newer.wait_committed();
    assert!(list_by_http(&newer, "cell").contains("own"));

    let _older = older.start();
    wait_until(SOON, || newer.cell().behind > 0, || newer.log());
    let refusal = list_by_http(&newer, "cell");
    assert!(refusal.ends_with("503"), "{refusal}");

    newer.cli(&["node", "rate", "--download", "none"]);
    wait_until(SOON, || !newer.cell().incomplete, || newer.log());
    assert!(list_by_http(&newer, "cell").contains("file7"));
}

#[needs::fuse]
#[test]
fn new_nodes_with_a_secret_serve_although_a_host_never_comes() {
    let lab = TestCluster::new();
    let hosts = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |number: usize| {
        let setup = lab.node(&format!("n{number}")).listen(&hosts[number]);
        let secret = ["--secret", "a secret that is long enough for a cell"];
        setup
            .args(secret)
            .args(["--join", &hosts.join(",")])
            .start()
    };
    let [first, second] = [start(0), start(1)];
    assert!(list_by_http(&first, "cell").ends_with("200"));
    first.write("file", "text");
    second.wait_for("file", "text");
    assert!(list_by_http(&second, "cell").contains("file"));

    // Once the two have written, neither depends on the other.
    let is_received = || !first.state().join("awaited/cell").exists();
    wait_until(SOON, is_received, || first.log());
    second.stop();
    let first = first.kill().start();
    assert!(list_by_http(&first, "cell").contains("file"));
}

#[needs::fuse]
#[test]
fn forget_names_a_volume_that_only_the_forgotten_node_could_have_sent() {
    let lab = TestCluster::new();
    let source = lab.first("n1");
    source.write("photo", noise(1, 3 << 20));
    source.wait_committed();
    let slow = ["--download-rate", "10K", "--limit-local"];
    let joiner = lab.node("n2").join(&source.invite(1));
    let joiner = joiner.args(slow).start();
    source.stop();
    // The restart leaves the node without the gossip that names the missing commits.
    let joiner = joiner.stop().start();
    assert!(joiner.cell().incomplete);

    let forget = joiner.try_cli(&["node", "forget", "n1", "--yes"]);
    let said = String::from_utf8_lossy(&forget.stderr);
    assert!(forget.status.success(), "{said}");
    assert!(said.contains("volume cell: all its files"), "{said}");
}

#[needs::fuse]
#[test]
fn a_stopped_node_without_other_members_exports_its_files() {
    let lab = TestCluster::new();
    let host = format!("127.0.0.1:{}", free_port());
    let secret = ["--secret", "a secret that is long enough for a cell"];
    let node = lab.node("n1").args(secret).args(["--join", &host]).start();
    node.write("own", "text");
    let stopped = node.stop();

    let target = lab.path("export");
    let mut export = Command::new(harness::program());
    export.args(["volume", "export"]).arg(&target);
    run(export.arg("--state").arg(&stopped.state));
    assert_eq!(fs::read(target.join("own")).unwrap(), b"text");
}

#[slow]
#[needs::fuse]
#[test]
fn a_member_that_cannot_open_a_volume_does_not_call_it_empty() {
    let lab = TestCluster::new();
    let [damaged, intact]: [_; 2] = lab.cell(2).try_into().expect("two");
    let folder = lab.path("docs");
    damaged.cli(&["volume", "create", "docs"]);
    damaged.cli(&["mount", folder.to_str().unwrap(), "--volume", "docs"]);
    fs::write(folder.join("letter"), "text").unwrap();
    damaged.cli(&["sync", "--volume", "docs", "--timeout", "90s"]);
    damaged.cli(&["umount", folder.to_str().unwrap()]);
    let intact = intact.stop();

    // The next start moves the latest commit from the journal into a pack.
    let stopped = damaged.stop().start().stop();
    for file in files(&stopped.state.join("volumes/docs/git/objects/pack")) {
        fs::remove_file(file).unwrap();
    }
    let damaged = stopped.start();
    let joiner = lab.node("n3").join(&damaged.invite(1)).start();
    let refusal = list_by_http(&joiner, "docs");
    assert!(refusal.ends_with("503"), "{refusal}");

    let _intact = intact.start();
    let has_letter = || list_by_http(&joiner, "docs").contains("letter");
    wait_until(SOON, has_letter, || joiner.log());
}

#[slow]
#[needs::fuse]
#[test]
fn a_volume_without_a_record_is_awaited_after_its_directory_has_gone() {
    let lab = TestCluster::new();
    let [holder, loser]: [_; 2] = lab.cell(2).try_into().expect("two");
    let folder = lab.path("docs");
    holder.cli(&["mount", folder.to_str().unwrap(), "--volume", "docs"]);
    fs::write(folder.join("letter"), "text").unwrap();
    holder.cli(&["sync", "--volume", "docs", "--timeout", "90s"]);
    holder.cli(&["umount", folder.to_str().unwrap()]);
    let holder = holder.stop();

    let stopped = loser.stop();
    fs::remove_dir_all(stopped.state.join("volumes/docs")).unwrap();
    let loser = stopped.start();
    // A new member knows nothing of the volume, which does not make it empty.
    let _newcomer = lab.node("n3").join(&loser.invite(1)).start();
    let refusal = list_by_http(&loser, "docs");
    assert!(refusal.ends_with("503"), "{refusal}");

    let _holder = holder.start();
    let has_letter = || list_by_http(&loser, "docs").contains("letter");
    wait_until(SOON, has_letter, || loser.log());
}

#[needs::fuse]
#[test]
fn the_backup_of_a_joining_node_does_not_pass_for_a_whole_one() {
    let lab = TestCluster::new();
    let source = lab.first("n1");
    source.write("photo", noise(1, 3 << 20));
    source.wait_committed();
    let slow = ["--download-rate", "10K", "--limit-local"];
    let joiner = lab.node("n2").join(&source.invite(1)).args(slow);
    let joiner = joiner.serve().args(["--backups", "1y"]).start();
    joiner.cli(&["node", "backups", "--now"]);

    let mut backups = files(&joiner.state().join("backups"));
    backups.retain(|path| path.ends_with("volumes.txt"));
    let mut export = Command::new(harness::program());
    export.args(["volume", "export"]).arg(lab.path("export"));
    export.arg("--state").arg(backups[0].parent().unwrap());
    let answer = export.output().unwrap();
    let said = String::from_utf8_lossy(&answer.stderr);
    assert!(!answer.status.success(), "{said}");
    assert!(said.contains("had not received this volume"), "{said}");

    let rescuer = lab.node("n3");
    let backup = backups[0].with_file_name(".");
    run(Command::new("cp").arg("-a").arg(backup).arg(&rescuer.state));
    let status = rescuer.start().cli(&["status", "--json"]);
    assert!(status.contains("volume cell had not arrived"), "{status}");
}

#[slow]
#[needs::fuse]
#[test]
fn a_program_that_waits_for_an_ordered_directory_can_be_killed() {
    let lab = TestCluster::new();
    let source = lab.first("n1");
    source.write("photo", noise(1, 3 << 20));
    source.cli(&["order", source.at("db").to_str().unwrap()]);
    source.wait_committed();
    let slow = ["--download-rate", "10K", "--limit-local"];
    let joiner = lab.node("n2").join(&source.invite(1)).args(slow).start();
    let knows_directory = || joiner.cli(&["order"]).contains("db");
    wait_until(SOON, knows_directory, || joiner.log());

    let mut timeout = Command::new("timeout");
    timeout.args(["--foreground", "--signal=KILL", "2", "mkdir"]);
    let ended = timeout.arg(joiner.at("db")).status().unwrap();
    assert_eq!(ended.code(), Some(137));
    assert!(joiner.cell().incomplete);
}
