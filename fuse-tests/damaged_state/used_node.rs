//! Builds a node that has used every feature with a state file, and lists what that node shows.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use harness::git::{command, git, try_git};
use harness::mirrors::{serve_git, server_repository};
use harness::observers::{BackgroundProcess, fetch_route, url_token_header};
use harness::{
    RunningNode, SOON, TestCluster, TestNodeBuilder, free_port, wait_converged, wait_until,
};
use testkit::noise;

const FILES: [&str; 3] = ["note", "film", "dir/deep"];
/// The content of a file that a thief has purged.
pub(super) const SPARED_TEXT: &str = "the thesis that a thief wants gone";
/// The content of a version that the other members have cut off.
const FIRST_NOTE: &str = "the first note";

/// What a node shows, by name. `None` stands for a failure.
pub(super) type NodeFacts = BTreeMap<String, Option<Vec<u8>>>;

/// What the making of the node has left.
pub(super) struct UsedNode {
    object: String,
    /// The commit with [`FIRST_NOTE`].
    first_commit: String,
    /// The state directory of a former member with `--content-dir`.
    pub(super) second_disk_state: PathBuf,
    /// The state directory of a former member with dated backups.
    pub(super) backup_state: PathBuf,
    /// The latest of those backups.
    pub(super) backup: PathBuf,
    _mirror_server: BackgroundProcess,
}

/// Searches the node's objects through a repository of the test, because git refuses one with damaged settings.
pub(super) fn stores(node: &RunningNode, text: &str) -> bool {
    let top = node.state().parent().expect("the directory of the test");
    git(top, &["init", "-q", "--bare", "reader.git"]);
    let list = ["cat-file", "--batch-all-objects", "--batch"];
    let output = command(&top.join("reader.git"), &list)
        .env("GIT_OBJECT_DIRECTORY", node.repo("cell").join("objects"))
        .output();
    String::from_utf8_lossy(&output.expect("git runs").stdout).contains(text)
}

fn path_of(node: &RunningNode, name: &str) -> String {
    node.at(name).display().to_string()
}

fn commit(node: &RunningNode, name: &str, text: &str) {
    node.write(name, text);
    node.wait_committed();
}

fn wait_for_state_file(node: &RunningNode, name: &str) {
    let exists = || node.state().join(name).exists();
    wait_until(SOON, exists, || format!("no {name}: {}", node.log()));
}

fn call_lfs_locks(node: &RunningNode, flags: &[&str]) -> (u16, String) {
    let token = url_token_header(node, &["--write"]);
    let json = "Content-Type: application/vnd.git-lfs+json";
    let flags = [&["-H", &token, "-H", json], flags].concat();
    fetch_route(node, "/cell.git/info/lfs/locks", &flags)
}

/// Uses the features that need no other node, and returns the id of an object.
fn use_own_features(lab: &TestCluster, node: &RunningNode) -> String {
    fs::create_dir(node.at("dir")).expect("created");
    node.write(FILES[1], noise(1, 5 << 20));
    node.write(FILES[2], noise(2, 200 << 10));
    node.write("secret", noise(3, 5 << 20));
    node.write("thesis", SPARED_TEXT);
    node.write(".cellfsignore", "scratch\n");
    node.write("scratch", "only on this node");
    node.cli(&["sync"]);
    node.cli(&["volume", "purge", &path_of(node, "secret"), "--yes"]);
    let mut object = String::new();
    for number in 0..3 {
        let file = lab.path("object");
        fs::write(&file, noise(number, 1000)).expect("written");
        object = node.cli(&["object", "add", &file.display().to_string()]);
    }
    node.cli(&["node", "tags", "--set", "archive,berlin"]);
    node.cli(&["gossip", "kv", "set", "owner", "somebody with a long name"]);
    node.cli(&["token", "create", "app"]);
    node.cli(&["copies", "pin", &path_of(node, FILES[1])]);
    node.cli(&["config", "set", "keep=all"]);
    let older = lab.mount_point("older");
    fs::write(older.join("adopted"), "an older file").expect("written");
    let older = older.display().to_string();
    node.cli(&["mount", "--adopt", &older, "--volume", "cell"]);
    node.cli(&["umount", &older]);
    let lock = [
        "-d",
        r#"{"path": "a film with a long name, which fills the file of the locks"}"#,
    ];
    assert_eq!(call_lfs_locks(node, &lock).0, 201);
    object
}

/// Lets a peer cut the history while the node is away, under a policy that has ended before the node returns.
fn cut_too_early(stopped: TestNodeBuilder, peer: &RunningNode) -> RunningNode {
    commit(peer, FILES[0], "the third note");
    commit(peer, FILES[0], "the last note");
    peer.prune_history("1s");
    let is_cut = || {
        peer.cli(&["node", "gc"]);
        !stores(peer, "the third note")
    };
    wait_until(SOON, is_cut, || peer.log());
    peer.prune_history("30d");

    let node = stopped.start();
    node.wait_for(FILES[0], "the last note");
    wait_for_state_file(&node, "volumes/cell/git/cellfs-local-history");
    node
}

/// Forgets a thief, whose later purge a member brings that has not heard of that. Returns the node and that member.
fn receive_void_purge(
    node: RunningNode,
    thief: RunningNode,
    member: RunningNode,
) -> [RunningNode; 2] {
    wait_converged(&[&node, &thief, &member], "cell", SOON);
    let name = thief.name().to_owned();
    let away = [thief.stop(), member.stop()];
    node.cli(&["node", "forget", &name, "--stolen", "--yes"]);
    let stopped = node.stop();

    let [thief, member] = away.map(TestNodeBuilder::start);
    // The command reports that one member has not confirmed.
    thief.try_cli(&["volume", "purge", &path_of(&thief, "thesis"), "--yes"]);
    member.wait_gone("thesis");
    wait_converged(&[&thief, &member], "cell", SOON);
    thief.stop();
    let node = stopped.start();
    wait_for_state_file(&node, "volumes/cell/void-purges");
    [node, member]
}

/// Lets a node with backups catch up, and returns a new backup.
fn make_backup(vault: &RunningNode, node: &RunningNode) -> PathBuf {
    wait_converged(&[node, vault], "cell", SOON);
    wait_for_state_file(vault, "volumes/cell/void-purges");
    vault.cli(&["node", "gc"]);
    vault.cli(&["node", "backups", "--now"]);
    let entries = fs::read_dir(vault.state().join("backups")).expect("listed");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.is_dir()).max().expect("a backup")
}

impl UsedNode {
    /// Returns the node as the last member of its cell, so that no other node makes up for its damage.
    pub(super) fn start(lab: &TestCluster) -> (Self, RunningNode) {
        let node = lab.node("n1").args(["--keep", "all"]).start();
        let disk = lab.dir("disk").display().to_string();
        let thief = lab.node("n2").join(&node.invite(1)).start();
        let member = lab.node("n3").args(["--content-dir", &disk]);
        let member = member.join(&node.invite(1)).start();
        let ticket = node.cli(&["invite", "--role", "reader"]);
        let vault = lab.node("n4").serve().args(["--backups", "30d"]);
        let vault = vault.join(ticket.trim()).start();

        let object = use_own_features(lab, &node);
        commit(&node, FILES[0], FIRST_NOTE);
        let log = node.cli(&["log", "--json", &path_of(&node, FILES[0])]);
        let log: serde_json::Value = serde_json::from_str(&log).expect("JSON");
        let first_commit = log["log"][0]["id"].as_str().expect("an id").to_owned();
        commit(&node, FILES[0], "the second note");
        wait_converged(&[&node, &thief, &member, &vault], "cell", SOON);
        let vault = vault.stop();

        let node = cut_too_early(node.stop(), &thief);
        let [node, member] = receive_void_purge(node, thief, member);
        let vault = vault.start();
        let backup = make_backup(&vault, &node);
        let second_disk_state = member.state().to_owned();
        let backup_state = vault.state().to_owned();
        for other in [vault, member] {
            let name = other.name().to_owned();
            other.stop();
            node.cli(&["node", "forget", &name, "--yes"]);
        }

        node.cli(&["order", &path_of(&node, "ledger")]);
        commit(&node, "ledger/entry", "an ordered write");
        // A voter distrusts a restored log, and each trial would wait for it. The log stays on the disk.
        node.cli(&["order", &path_of(&node, "ledger"), "--off"]);
        server_repository(lab, "main");
        let port = free_port();
        let mirror_server = serve_git(lab, &mut Command::new("env"), "127.0.0.1", port);
        let url = format!("git://127.0.0.1:{port}/a.git");
        node.cli(&["mirror", "add", &url, "--push"]);
        let mirrors = node.state().join("mirrors");
        let has_both_files = || fs::read_dir(&mirrors).is_ok_and(|files| files.count() == 2);
        wait_until(SOON, has_both_files, || node.cli(&["mirror", "list"]));

        let used = Self {
            object,
            first_commit,
            second_disk_state,
            backup_state,
            backup,
            _mirror_server: mirror_server,
        };
        (used, node)
    }

    /// Reads a version from the history that only this node keeps.
    pub(super) fn read_first_note(&self, node: &RunningNode) -> Option<Vec<u8>> {
        let path = format!(".cellfs/at/{}/{}", self.first_commit, FILES[0]);
        let bytes = fs::read(node.at(path)).ok();
        bytes.filter(|bytes| bytes == FIRST_NOTE.as_bytes())
    }

    /// Returns all that the node shows of its content and its settings. The names of the facts that only a deletion
    /// can change begin with "stored".
    pub(super) fn list_facts(&self, node: &RunningNode) -> NodeFacts {
        let mut facts = BTreeMap::new();
        for name in FILES {
            facts.insert(name.to_owned(), fs::read(node.at(name)).ok());
        }
        facts.insert("first note".to_owned(), self.read_first_note(node));
        for text in [FIRST_NOTE, SPARED_TEXT] {
            facts.insert(format!("stored: {text}"), stores(node, text).then(Vec::new));
        }

        let fetched = node.state().with_extension("object");
        let _ = fs::remove_file(&fetched);
        node.try_cli(&[
            "object",
            "get",
            self.object.trim(),
            &fetched.display().to_string(),
        ]);
        facts.insert("object".to_owned(), fs::read(fetched).ok());
        let commands: [&[&str]; 6] = [
            &["log", "--json"],
            &["object", "list"],
            &["node", "tags"],
            &["gossip", "kv", "get", "owner"],
            &["token", "list"],
            &["volume", "url", "--write"],
        ];
        for words in commands {
            let output = node.try_cli(words);
            facts.insert(
                words.join(" "),
                output.status.success().then_some(output.stdout),
            );
        }
        let (_, locks) = call_lfs_locks(node, &[]);
        facts.insert("git-lfs locks".to_owned(), Some(locks.into_bytes()));
        let refs = try_git(node.state(), &["ls-remote", &node.url("cell")]);
        facts.insert(
            "refs".to_owned(),
            refs.status.success().then_some(refs.stdout),
        );
        facts.insert("id".to_owned(), Some(node.status().node.into_bytes()));
        facts
    }
}
