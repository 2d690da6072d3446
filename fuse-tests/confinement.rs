//! Tests of a node as containers and services run it: with a log for output, on `noexec`, without git.

use std::process::Command;

use harness::{SOON, TestCluster, git, run, wait_until};

#[test]
fn a_node_in_the_foreground_logs_no_ticket_and_no_token() {
    let lab = TestCluster::new();
    let node = lab.node("n1").serve().start();
    let url = format!("git http://{}/cell.git", node.status().listen);
    assert_eq!(node.startup_lines, [format!("node {}", node.id), url]);
    let tokens = std::fs::read_to_string(node.state().join("tokens")).expect("tokens");
    let log = node.log();
    assert!(
        !log.contains("cellfs1") && !tokens.lines().any(|token| log.contains(token)),
        "{log}"
    );
}

#[needs::fuse]
#[test]
fn a_state_directory_on_a_noexec_mount_takes_pushes() {
    let lab = TestCluster::new();
    let state = lab.mount_point("n1.state");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "noexec,mode=700", "none"])
        .arg(state));
    let node = lab.first("n1");
    let clone = git::init(lab.path("clone"));
    std::fs::write(clone.join("file"), "pushed").expect("written");
    git::commit_all(&clone, "first");
    git::git(&clone, &["push", "-q", &node.url("cell"), "main"]);
    node.wait_for("file", "pushed");
}

#[slow]
#[needs::fuse]
#[test]
fn a_node_without_git_replicates_and_says_what_it_lacks() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let bin = lab.dir("bin");
    let path = format!("PATH={}", bin.display());
    let node = lab
        .node("n2")
        .under(["env", &path])
        .join(&first.invite(1))
        .start();
    node.write("file", "text");
    first.wait_for("file", "text");
    assert!(
        node.status()
            .warnings
            .join("\n")
            .contains("without the git program")
    );
    let listed = || git::try_git(&bin, &["ls-remote", &node.url("cell")]);
    for output in [
        listed(),
        node.try_cli(&["node", "gc"]),
        node.try_cli(&["volume", "purge", "file", "--yes"]),
    ] {
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains("no git program"),
            "{output:?}"
        );
    }
    std::thread::scope(|scope| {
        scope.spawn(|| first.cli(&["volume", "purge", "file", "--yes"]));
        let health = || node.try_cli(&["status", "--check"]);
        let names_git = || String::from_utf8_lossy(&health().stdout).contains("no git program");
        wait_until(SOON, names_git, || node.log());
        std::os::unix::fs::symlink(harness::tool("git"), bin.join("git")).expect("a link");
    });
    let has_recovered = || listed().status.success() && node.status().warnings.is_empty();
    wait_until(SOON, has_recovered, || node.log());
}
