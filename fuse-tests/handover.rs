//! `leave`, `drain`, `forget`, `sync`, `restore` and the health check overlook no kind of content.

mod second_copies;
mod whole_versions;

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Output};

use harness::copies::LONG;
use harness::git::{self, git};
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};
use testkit::fresh_noise;

const LEN: usize = 40_000;

fn messages(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs a command that must exit with 1, and returns its messages.
fn refusal(node: &RunningNode, args: &[&str]) -> String {
    let output = node.try_cli(args);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
    messages(&output)
}

fn assert_names(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
}

/// Commits the writes, and returns the commit.
fn commit(node: &RunningNode) -> String {
    node.cli(&["sync", "--level", "1", "--volume", "cell"]);
    let log = node.cli(&["log", "-n", "1", "--json", "--volume", "cell"]);
    let log: serde_json::Value = serde_json::from_str(&log).expect("JSON");
    log["log"][0]["id"].as_str().expect("a commit").to_owned()
}

fn start_first(lab: &TestCluster, name: &str) -> RunningNode {
    let node = lab.first(name);
    node.write(".gitattributes", "*.bin large=1K\n");
    commit(&node);
    node
}

fn join(lab: &TestCluster, via: &RunningNode, name: &str, keep: &str) -> RunningNode {
    let node = lab.node(name).join(&via.invite(1)).args(["--keep", keep]);
    let node = node.start();
    wait_converged(&[via, &node], "cell", LONG);
    node
}

/// One piece of each kind of content, as only the first node of a cell has it.
struct MixedContent {
    /// The paths in the folder or its history, with their content.
    paths: Vec<(String, Vec<u8>)>,
    /// The ids of an object and of the git-lfs file of a branch, with their content.
    ids: Vec<(String, Vec<u8>)>,
}

impl MixedContent {
    fn write(lab: &TestCluster, node: &RunningNode) -> Self {
        let [old, current, object, pushed] = [(); 4].map(|()| fresh_noise(LEN));
        node.write("deleted.bin", &old);
        let old_path = format!(".cellfs/at/{}/deleted.bin", commit(node));
        fs::remove_file(node.at("deleted.bin")).expect("removed");
        node.write("current.bin", &current);
        node.write("twin.bin", &current);
        commit(node);
        fs::write(lab.path("object"), &object).expect("written");
        let object_id = node.cli(&["object", "add", lab.path("object").to_str().expect("UTF-8")]);
        let work = git::init(lab.path("work"));
        git(&work, &["lfs", "install", "--local"]);
        git(&work, &["lfs", "track", "*.raw"]);
        fs::write(work.join("side.raw"), &pushed).expect("written");
        git::commit_all(&work, "side");
        let pushed_id = git(&work, &["lfs", "ls-files", "--long"])[..64].to_owned();
        git(&work, &["push", &node.url("cell"), "HEAD:refs/heads/side"]);
        Self {
            paths: vec![(old_path, old), ("current.bin".to_owned(), current)],
            ids: vec![(object_id.trim().to_owned(), object), (pushed_id, pushed)],
        }
    }

    fn assert_ids_on(&self, node: &RunningNode) {
        for (id, bytes) in &self.ids {
            assert!(
                node.try_cli(&["object", "get", id, "-"]).stdout == *bytes,
                "{id}"
            );
        }
    }

    fn assert_on(&self, node: &RunningNode) {
        for (path, bytes) in &self.paths {
            assert!(fs::read(node.at(path)).expect(path) == *bytes, "{path}");
        }
        self.assert_ids_on(node);
    }

    fn assert_named_in(&self, text: &str) {
        let ids = [self.ids[0].0.as_str(), &self.ids[1].0];
        assert_names(
            text,
            &[
                "file current.bin",
                "file twin.bin",
                "old version deleted.bin",
                ids[0],
                ids[1],
            ],
        );
    }
}

#[slow]
#[needs::fuse]
#[test]
fn every_kind_of_content_moves_on_with_drain_and_leave() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let content = MixedContent::write(&lab, &a);
    let b = join(&lab, &a, "b", "share");
    b.cli(&["node", "drain", "a"]);
    assert_names(&a.cli(&["status"]), &["cellfs node drain a --cancel"]);
    let a = a.stop();
    let c = join(&lab, &b, "c", "share");
    b.cli(&["node", "leave"]);
    content.assert_on(&c);
    assert_names(&refusal(&c, &["node", "drain", "a"]), &["a is unreachable"]);
    drop(a);
}

#[slow]
#[needs::fuse]
#[test]
fn commands_that_give_content_up_name_all_of_it() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let content = MixedContent::write(&lab, &a);
    let b = join(&lab, &a, "b", "none");
    assert_names(
        &refusal(&a, &["node", "leave"]),
        &[": file ", "too few nodes", "--force"],
    );
    content.assert_on(&a);
    content.assert_named_in(&messages(&a.try_cli(&["node", "leave", "--force"])));
    let health = b.try_cli(&["status", "--check"]);
    assert_eq!(health.status.code(), Some(7), "{health:?}");
    assert_names(
        &refusal(&b, &["node", "forget", "a"]),
        &[": file ", "--yes"],
    );
    let forgotten = b.try_cli(&["node", "forget", "a", "--yes"]);
    assert!(forgotten.status.success(), "{forgotten:?}");
    content.assert_named_in(&messages(&forgotten));
}

#[needs::fuse]
#[test]
fn a_forced_departure_names_a_file_that_is_set_aside_and_still_open() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let _b = join(&lab, &a, "b", "all");
    let aside = a.state().join("volumes/cell/aside");
    let stopped = a.stop();
    // The node does not examine a file while a program writes it.
    fs::create_dir(&aside).expect("created");
    let _writer = fs::File::create(aside.join("1-1")).expect("created");
    let a = stopped.start();

    let said = messages(&a.try_cli(&["node", "leave", "--force"]));
    let expected = format!("the files that were set aside in {}", aside.display());
    assert!(said.contains(&expected), "{said}");
}

#[needs::fuse]
#[test]
fn cached_copy_is_kept_once_it_is_the_last() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "none");
    let bytes = fresh_noise(LEN);
    a.write("film.bin", &bytes);
    commit(&a);
    wait_converged(&[&a, &b], "cell", LONG);
    assert!(fs::read(b.at("film.bin")).expect("read") == bytes);
    assert!(!messages(&a.try_cli(&["node", "leave", "--force"])).contains("film.bin"));
    let places = || b.cli(&["info", "film.bin", "--volume", "cell", "--json"]);
    wait_until(
        LONG,
        || places().replace(' ', "").contains("\"keeps\":true"),
        places,
    );
}

#[slow]
#[needs::fuse]
#[test]
fn last_copy_is_kept_although_the_node_stopped_before_it_looked() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "none");
    let bytes = fresh_noise(LEN);
    a.write("film.bin", &bytes);
    commit(&a);
    wait_converged(&[&a, &b], "cell", LONG);
    assert!(fs::read(b.at("film.bin")).expect("read") == bytes);
    let places = |node: &RunningNode| node.cli(&["info", "film.bin", "--volume", "cell", "--json"]);
    let is_kept = |node: &RunningNode| places(node).replace(' ', "").contains("\"keeps\":true");
    let states = b.state().join("volumes/cell/away");
    let searched = b.state().join("departed-members");
    let stopped = b.stop();
    let cached_only = fs::read(&states).expect("read");
    let b = stopped.start();
    a.write("note", "the link is back");
    b.wait_for("note", "the link is back");
    a.cli(&["node", "leave", "--force"]);
    wait_until(LONG, || searched.exists(), || b.log());
    // Puts back the files of a node that knows of the departure, and has done nothing about it.
    let stopped = b.stop();
    fs::write(&states, cached_only).expect("written");
    fs::remove_file(&searched).expect("removed");
    let b = stopped.start();
    wait_until(LONG, || is_kept(&b), || places(&b));
}

#[slow]
#[needs::fuse]
#[test]
fn two_nodes_that_leave_at_once_do_not_rely_on_each_other() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    let c = join(&lab, &a, "c", "none");
    let bytes = fresh_noise(LEN);
    a.write("film.bin", &bytes);
    a.cli(&["sync"]);
    let outputs = std::thread::scope(|scope| {
        let leaves = [a.state(), b.state()]
            .map(|state| scope.spawn(move || harness::cellfs(state, &["node", "leave"])));
        leaves.map(|leave| leave.join().expect("ended"))
    });
    assert!(
        outputs.iter().any(|output| !output.status.success()),
        "{outputs:?}"
    );
    assert!(fs::read(c.at("film.bin")).expect("read") == bytes);
}

/// Overwrites the stored bytes of a large file, as a failing disk would.
fn damage(dir: &Path, bytes: &[u8]) -> bool {
    let mut is_damaged = false;
    for entry in fs::read_dir(dir).expect("listed") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            is_damaged |= damage(&path, bytes);
        } else if let Ok(stored) = fs::read(&path)
            && let Some(at) = stored.windows(32).position(|window| *window == bytes[..32])
        {
            let file = fs::OpenOptions::new()
                .write(true)
                .open(path)
                .expect("opened");
            file.write_all_at(b"rot", at as u64 + 100).expect("written");
            is_damaged = true;
        }
    }
    is_damaged
}

fn damage_largest_pack(packs: &Path) {
    let packs = fs::read_dir(packs)
        .expect("listed")
        .map(|entry| entry.expect("an entry").path());
    let largest = packs.max_by_key(|path| path.metadata().expect("there").len());
    let pack = fs::OpenOptions::new()
        .write(true)
        .open(largest.expect("a pack"));
    pack.expect("opened")
        .write_all_at(b"rotten", 100_000)
        .expect("written");
}

#[slow]
#[needs::fuse]
#[test]
fn a_damaged_copy_is_repaired_before_the_good_one_leaves() {
    for cancels_drain in [false, true] {
        let lab = TestCluster::new();
        let a = start_first(&lab, "a");
        let b = join(&lab, &a, "b", "share");
        let bytes = fresh_noise(LEN);
        a.write("film.bin", &bytes);
        a.cli(&["sync"]);
        // This makes `b` read its copy, and trust it for hours.
        b.cli(&["node", "drain", "a"]);
        if cancels_drain {
            b.cli(&["node", "drain", "a", "--cancel"]);
        }
        assert!(damage(&b.state().join("volumes/cell/chunks"), &bytes));
        a.cli(&["node", "leave"]);
        assert!(fs::read(b.at("film.bin")).expect("read") == bytes);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn content_that_is_stored_again_replaces_a_damaged_copy() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    // The first file is hashed ahead of its commit, and the last stays in a git pack.
    let sizes = [33 << 20, LEN, LEN, 200_000];
    let [ahead, large, object, small] = sizes.map(fresh_noise);
    let files = [
        ("ahead.bin", &ahead),
        ("large.bin", &large),
        ("small", &small),
    ];
    fs::write(lab.path("object"), &object).expect("written");
    let store_all = |node: &RunningNode, prefix: &str| {
        for (name, bytes) in files {
            node.write(&format!("{prefix}{name}"), bytes);
        }
        commit(node);
        node.cli(&["object", "add", lab.path("object").to_str().expect("UTF-8")])
    };
    store_all(&a, "first-");
    let volume = a.state().join("volumes/cell");
    let a = a.stop().start().stop();
    for bytes in [&ahead, &large, &object] {
        assert!(damage(&volume.join("chunks"), bytes));
    }
    damage_largest_pack(&volume.join("git/objects/pack"));
    let a = a.start();
    let id = store_all(&a, "second-");
    let a = a.stop().start();
    for (name, bytes) in files {
        let read = fs::read(a.at(format!("second-{name}")));
        assert!(read.expect(name) == *bytes, "{name}");
    }
    assert!(a.try_cli(&["object", "get", id.trim(), "-"]).stdout == object);
}

#[needs::fuse]
#[test]
fn restore_takes_back_the_writes_to_an_open_file() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("notes", "good");
    let good = commit(&a);
    let file = fs::OpenOptions::new().write(true).open(a.at("notes"));
    let file = file.expect("opened");
    file.write_all_at(b"garbage", 0).expect("written");
    a.cli(&["restore", "notes", "--volume", "cell", "--at", &good]);
    drop(file);
    commit(&a);
    assert_eq!(a.read("notes"), "good");
}

#[needs::fuse]
#[test]
fn restore_from_a_git_commit_leaves_what_git_does_not_know() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    fs::create_dir_all(a.at("d/empty/below")).expect("created");
    a.write(".gitignore", ".env\n");
    a.write("d/.env", "key");
    a.write("d/film.bin", fresh_noise(LEN));
    a.write("d/private", "one");
    fs::set_permissions(a.at("d/private"), fs::Permissions::from_mode(0o600)).expect("changed");
    commit(&a);
    let work = lab.path("work");
    git(
        &lab.dir("clones"),
        &["clone", &a.url("cell"), work.to_str().expect("UTF-8")],
    );
    fs::write(work.join("d/private"), "pushed").expect("written");
    git::commit_all(&work, "pushed");
    git(&work, &["push", "origin", "HEAD:refs/heads/side"]);
    a.write("d/added", "later");
    a.cli(&["restore", "d", "--volume", "cell", "--at", "side"]);
    let names = fs::read_dir(a.at("d")).expect("listed").flatten();
    let mut names: Vec<_> = names.map(|entry| entry.file_name()).collect();
    names.sort_unstable();
    assert_eq!(names, [".env", "empty", "film.bin", "private"]);
    let mode = fs::metadata(a.at("d/private")).expect("there").mode();
    assert_eq!(
        (a.read("d/private").as_str(), mode & 0o777),
        ("pushed", 0o600)
    );
}

#[needs::fuse]
#[test]
fn health_is_red_while_a_git_lfs_file_of_a_branch_is_out_of_reach() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "pinned");
    let work = git::init(lab.path("work"));
    git(&work, &["lfs", "install", "--local"]);
    git(&work, &["lfs", "track", "*.raw"]);
    let push_version = |branch: &str, flags: &[&str]| {
        fs::write(work.join("side.raw"), fresh_noise(LEN)).expect("written");
        git::commit_all(&work, "side");
        let url = a.url("cell");
        let target = format!("HEAD:refs/heads/{branch}");
        git(&work, &[&["push"], flags, &[&url, &target]].concat());
        git(&work, &["lfs", "ls-files", "--long"])[..64].to_owned()
    };
    let old = push_version("side", &[]);
    let current = push_version("side", &[]);
    // Without the hook, git-lfs uploads nothing.
    push_version("pointer-only", &["--no-verify"]);
    let wait_for_exit_code = |code: i32| {
        let check = || b.try_cli(&["status", "--check"]);
        let has_code = || check().status.code() == Some(code);
        wait_until(LONG, has_code, || format!("{:?}", check()));
        String::from_utf8_lossy(&check().stdout).into_owned()
    };
    wait_converged(&[&a, &b], "cell", LONG);
    wait_for_exit_code(0);
    git(&work, &["push", &a.url("cell"), ":refs/heads/pointer-only"]);
    wait_converged(&[&a, &b], "cell", LONG);

    let a = a.stop();
    let health = wait_for_exit_code(7);
    assert_names(&health, &["git-lfs file", &current]);
    assert!(
        !health.contains(&old) && !health.contains("more;"),
        "{health}"
    );
    let _a = a.start();
    wait_for_exit_code(0);
}

#[needs::fuse]
#[test]
fn a_damaged_pack_is_repaired_before_the_good_one_leaves() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    let bytes = fresh_noise(200_000);
    a.write("small", &bytes);
    a.cli(&["sync"]);
    let packs = b.repo("cell").join("objects/pack");
    let b = b.stop();
    damage_largest_pack(&packs);
    let b = b.start();
    a.cli(&["node", "leave"]);
    assert!(fs::read(b.at("small")).expect("read") == bytes);
}

#[needs::fuse]
#[test]
fn a_node_that_leaves_acknowledges_no_write_that_stays_behind() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    a.write("log.bin", fresh_noise(LEN));
    let file = fs::OpenOptions::new().write(true).open(a.at("log.bin"));
    let file = file.expect("opened");
    let writer = std::thread::spawn(move || {
        let mut len = LEN as u64;
        while file
            .write_all_at(b"line\n", len)
            .and_then(|()| file.sync_all())
            .is_ok()
        {
            len += 5;
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        len
    });
    a.cli(&["node", "leave"]);
    let acknowledged = writer.join().expect("ended");
    let len = || fs::read(b.at("log.bin")).map_or(0, |bytes| bytes.len() as u64);
    wait_until(
        SOON,
        || len() >= acknowledged,
        || format!("{} of {acknowledged}", len()),
    );
}

#[slow]
#[needs::fuse]
#[test]
fn a_volume_that_the_asked_node_lacks_counts() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    b.cli(&["volume", "create", "media", "--nodes", "b"]);
    let path = lab.path("object");
    let bytes = fresh_noise(LEN);
    fs::write(&path, &bytes).expect("written");
    let id = b.cli(&[
        "object",
        "add",
        "--volume",
        "media",
        path.to_str().expect("UTF-8"),
    ]);
    assert_names(&refusal(&a, &["node", "drain", "b"]), &["volume media"]);
    let b = b.stop();
    let health = || String::from_utf8_lossy(&a.try_cli(&["status", "--check"]).stdout).into_owned();
    wait_until(
        LONG,
        || health().contains("media is only on unreachable"),
        health,
    );
    let move_to_a = ["volume", "create", "media", "--nodes", "a"];
    assert_names(&refusal(&a, &move_to_a), &["only on unreachable nodes: b"]);
    let b = b.start();
    wait_until(SOON, || a.try_cli(&move_to_a).status.success(), health);
    a.cli(&["node", "drain", "b"]);
    drop(b.stop());
    assert!(
        a.try_cli(&["object", "get", "--volume", "media", id.trim(), "-"])
            .stdout
            == bytes
    );
}

#[needs::fuse]
#[test]
fn an_added_object_spreads_even_in_a_volume_without_commits() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.cli(&["volume", "create", "store"]);
    fs::write(lab.path("object"), fresh_noise(LEN)).expect("written");
    let id = a.cli(&[
        "object",
        "add",
        "--volume",
        "store",
        lab.path("object").to_str().expect("UTF-8"),
    ]);
    let stat = || b.try_cli(&["object", "stat", "--volume", "store", "--json", id.trim()]);
    let has_arrived =
        || String::from_utf8_lossy(&stat().stdout).contains(&format!("\"length_here\": {LEN}"));
    wait_until(LONG, has_arrived, || format!("{:?}", stat()));
}

#[needs::fuse]
#[test]
fn sync_covers_objects_and_branches_and_refuses_what_stays_here() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    let content = MixedContent::write(&lab, &a);
    a.write(".cellfsignore", "*.local\n");
    a.write("notes.local", "mine");
    let sync = |path| ["sync", "--volume", "cell", path];
    assert_names(&refusal(&a, &sync("notes.local")), &["is local"]);
    assert_names(&refusal(&a, &sync("typo")), &["never was"]);
    assert_names(&a.cli(&sync("deleted.bin")), &["durable on 2 of 2"]);
    a.cli(&["sync"]);
    drop(a.stop());
    content.assert_ids_on(&b);
    // The branch has only a pointer, which must not take the place of the content.
    b.cli(&["restore", "--volume", "cell", "side.raw", "--at", "side"]);
    assert!(fs::read(b.at("side.raw")).expect("read") == content.ids[1].1);
}

#[needs::fuse]
#[test]
fn restore_brings_back_what_it_can_and_spoils_nothing() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    fs::create_dir(a.at("p")).expect("created");
    a.write("p/text", "one");
    a.write("p/key", "hunter2");
    a.write("p/env", "shared");
    a.write("p/film.bin", fresh_noise(LEN));
    a.write("p/moved.bin", fresh_noise(LEN));
    let old = commit(&a);
    let film = fresh_noise(LEN);
    let moved = fresh_noise(LEN);
    a.write("p/film.bin", &film);
    a.write("p/moved.bin", &moved);
    fs::rename(a.at("p/moved.bin"), a.at("p/renamed.bin")).expect("renamed");
    fs::remove_file(a.at("p/text")).expect("removed");
    fs::remove_file(a.at("p/env")).expect("removed");
    a.write(".cellfsignore", "env\n");
    a.write("p/env", "mine");
    a.cli(&["volume", "purge", "--volume", "cell", "p/key", "--yes"]);
    a.keep_only("1s");
    let has_expired = || {
        a.cli(&["node", "gc"]);
        // The two files may be replaced in different commits, and then expire at different times.
        let is_gone = |name| fs::read(a.at(format!(".cellfs/at/{old}/p/{name}"))).is_err();
        is_gone("film.bin") && is_gone("moved.bin")
    };
    wait_until(LONG, has_expired, || a.cli(&["volume", "retention"]));
    a.cli(&["volume", "retention", "--keep-all"]);

    let restore = |path| ["restore", "--volume", "cell", path, "--at", &old];
    assert_names(
        &refusal(&a, &restore("p/film.bin")),
        &["cannot restore", "expired"],
    );
    assert_names(&refusal(&a, &restore("p/env")), &["a local entry"]);
    let said = refusal(&a, &restore("p"));
    assert_names(&said, &["p/env: a local entry"]);
    assert_names(
        &said,
        &[
            "p/key: that version was purged",
            "p/film.bin",
            "p/moved.bin",
        ],
    );
    assert!(a.has("p/text", "one") && !a.at("p/key").exists());
    assert!(fs::read(a.at("p/film.bin")).expect("read") == film);
    assert!(fs::read(a.at("p/moved.bin")).expect("read") == moved);
    fs::rename(a.at("p"), a.at("q")).expect("renamed");
    a.write("p", "a file now");
    assert_names(&refusal(&a, &restore("p/text")), &["/p another name"]);
}

#[needs::fuse]
#[test]
fn ids_of_the_log_still_restore_the_whole_folder_after_a_purge() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let film = fresh_noise(LEN);
    for (path, text) in [
        (".gitignore", "hidden"),
        ("hidden", "kept"),
        ("key", "hunter2"),
    ] {
        a.write(path, text);
        commit(&a);
    }
    fs::remove_file(a.at("key")).expect("removed");
    commit(&a);
    a.write("film.bin", &film);
    commit(&a);
    fs::remove_file(a.at("film.bin")).expect("removed");
    a.write("later", "");
    commit(&a);
    a.cli(&["volume", "purge", "--volume", "cell", "key", "--yes"]);
    let log = a.cli(&["log"]);
    let line = log
        .lines()
        .rfind(|line| line.ends_with(" film.bin"))
        .expect("listed");
    a.cli(&["restore", "--volume", "cell", ".", "--at", &line[..10]]);
    assert!(a.has("hidden", "kept") && a.has(".gitattributes", "*.bin large=1K\n"));
    assert!(fs::read(a.at("film.bin")).expect("read") == film);
}

#[needs::fuse]
#[test]
fn commands_refuse_a_relative_path_that_exists_outside_the_folder() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("notes", "one");
    let old = commit(&a);
    a.write("notes", "two");
    let outside = lab.dir("outside");
    fs::write(outside.join("notes"), "another file").expect("written");
    let run = |args: &[&str]| {
        let mut command = Command::new(harness::program());
        let command = command.args(args).arg("--state").arg(a.state());
        command.current_dir(&outside).output().expect("run")
    };
    let commands: [&[&str]; 7] = [
        &["restore", ".", "--at", &old],
        &["restore", "notes", "--at", &old],
        &["volume", "purge", "notes", "--yes"],
        &["resolve", "notes", "--take", "main"],
        &["copies", "pin", "notes"],
        &["copies", "unpin", "notes"],
        &["copies", "drop", "notes"],
    ];
    for args in commands {
        assert_names(
            &messages(&run(args)),
            &["is in no mounted folder", "--volume"],
        );
    }
    assert!(a.has("notes", "two"));
    assert!(
        run(&["restore", "notes", "--at", &old, "--volume", "cell"])
            .status
            .success()
    );
    a.wait_for("notes", "one");
}

#[slow]
#[needs::fuse]
#[test]
fn snapshots_move_to_a_node_that_joined_after_the_cut() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let bytes = fresh_noise(LEN);
    let later = |days: u32| format!("+{days}d");
    a.write("film.bin", &bytes);
    commit(&a);
    let a = a.stop().clock_ahead(&later(3)).start();
    fs::remove_file(a.at("film.bin")).expect("removed");
    commit(&a);
    let a = a.stop().clock_ahead(&later(9)).start();
    a.write("text", "now");
    a.cli(&[
        "volume",
        "retention",
        "--yes",
        "--keep-monthly",
        "0",
        "--keep-within",
        "1d",
        "--keep-daily",
        "30",
        "--history",
    ]);
    let is_cut = || {
        a.cli(&["node", "gc"]);
        a.repo("cell").join("shallow").exists()
    };
    wait_until(LONG, is_cut, || a.cli(&["volume", "retention"]));
    a.cli(&["copies", "1"]);
    let b = lab
        .node("b")
        .join(&a.invite(1))
        .clock_ahead(&later(9))
        .start();
    wait_converged(&[&a, &b], "cell", LONG);
    a.cli(&["node", "leave"]);
    assert!(fs::read(b.at(".cellfs/at/8d/film.bin")).expect("read") == bytes);
    assert_names(&b.cli(&["volume", "retention"]), &["--keep-daily"]);
}

#[needs::fuse]
#[test]
fn a_node_that_joins_again_does_not_drain() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    a.cli(&["copies", "1"]);
    a.cli(&["node", "drain", "n2"]);
    b.cli(&["node", "leave"]);
    let b = b.kill().join(&a.invite(1)).start();
    let layout = b.cli(&["copies", "layout"]);
    assert!(!layout.contains("draining"), "{layout}");
}

#[needs::fuse]
#[test]
fn a_node_that_was_forgotten_while_it_was_off_turns_red() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let b = b.stop();
    a.cli(&["node", "forget", "n2", "--yes"]);
    let b = b.start();
    let check = || b.try_cli(&["status", "--check"]);
    wait_until(
        SOON,
        || check().status.code() == Some(7),
        || messages(&check()),
    );
    for args in [&["token", "create", "t"][..], &["invite"]] {
        let output = b.try_cli(args);
        assert_eq!(output.status.code(), Some(5), "{}", messages(&output));
    }
}
