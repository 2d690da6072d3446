//! Tests of `--checkout`, which keeps the volumes as plain files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use cellfs_replication::reports::PeerState;
use harness::{RunningNode, SOON, TestCluster, free_port, git, wait_until};
use testkit::noise;

fn wait_for(path: &Path, bytes: &[u8]) {
    let has_bytes = || fs::read(path).is_ok_and(|read| read == bytes);
    wait_until(SOON, has_bytes, || {
        format!("{} is outdated", path.display())
    });
}

#[needs::fuse]
#[test]
fn a_checkout_follows_the_cell_and_rewrites_only_what_has_changed() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let flags = [
        "--keep".as_ref(),
        "none".as_ref(),
        "--checkout".as_ref(),
        out.as_os_str(),
    ];
    let node = lab
        .node("n2")
        .serve()
        .args(flags)
        .join(&writer.invite(1))
        .start();
    let top = out.join("cell");
    let large = [noise(1, 6 << 20), noise(2, 6 << 20)];
    fs::create_dir(writer.at("dir")).expect("made");
    for (path, bytes) in [
        ("dir/large", &large[0][..]),
        ("edited", &large[0]),
        ("dir/kept", b"kept"),
        ("gone", b"gone"),
    ] {
        writer.write(path, bytes);
        wait_for(&top.join(path), bytes);
    }
    let clone = git::init(lab.path("clone"));
    fs::write(clone.join("pushed"), "pushed").expect("written");
    git::commit_all(&clone, "first");
    git::git(&clone, &["push", "-q", &writer.url("new"), "main"]);
    wait_for(&out.join("new/pushed"), b"pushed");

    // An open file keeps its inode from being used again.
    let before = ["dir/large", "dir/kept", "edited"]
        .map(|name| fs::File::open(top.join(name)).expect("open"));
    let node = node.kill();
    writer.write("edited", &large[1]);
    fs::set_permissions(writer.at("dir/kept"), fs::Permissions::from_mode(0o750)).expect("changed");
    fs::remove_file(writer.at("gone")).expect("removed");
    writer.write("last", "last");
    let node = node.start();
    wait_for(&top.join("edited"), &large[1]);
    wait_for(&top.join("last"), b"last");
    let metadata = before
        .each_ref()
        .map(|file| file.metadata().expect("attributes"));
    assert_eq!(metadata.each_ref().map(MetadataExt::nlink), [1, 1, 0]);
    assert_eq!(
        metadata.each_ref().map(|metadata| metadata.mode() & 0o777),
        [0o444, 0o550, 0o444]
    );
    assert!(!top.join("gone").exists());

    writer.cli(&["volume", "purge", "dir/large", "--yes", "--volume=cell"]);
    wait_until(
        SOON,
        || !top.join("dir/large").exists(),
        || "purged content stays".into(),
    );
    assert_eq!(node.status().warnings, [""; 0]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_full_disk_is_reported_and_leaves_the_old_file() {
    let lab = TestCluster::new();
    let out = lab.mount_point("out");
    let mount = |options: &str| {
        let mut mount = std::process::Command::new("mount");
        harness::run(mount.args(["-t", "tmpfs", "-o", options, "none"]).arg(&out))
    };
    mount("size=2M");
    let node = lab
        .node("n1")
        .args(["--checkout".as_ref(), out.as_os_str()])
        .start();
    node.write("file", "old");
    wait_for(&out.join("cell/file"), b"old");
    let large = noise(1, 5 << 20);
    node.write("file", &large);
    let check =
        || String::from_utf8_lossy(&node.try_cli(&["status", "--check"]).stdout).into_owned();
    wait_until(
        SOON,
        || check().contains("outdated at cell/file: No space"),
        check,
    );
    assert_eq!(fs::read(out.join("cell/file")).expect("read"), b"old");
    mount("remount,size=20M");
    wait_for(&out.join("cell/file"), &large);
    wait_until(
        SOON,
        || node.try_cli(&["status", "--check"]).status.success(),
        check,
    );
}

#[needs::fuse]
#[test]
fn a_log_waits_for_its_database() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let flags = ["--checkout".as_ref(), out.as_os_str()];
    let setup = lab.node("n2").serve().args(flags);
    let node = setup.join(&writer.invite(1)).start();
    let top = out.join("cell");
    // The pause makes the three files arrive as one view.
    let write_version = |number: u8| {
        node.cli(&["node", "pause"]);
        writer.write("db", noise(number.into(), 6 << 20));
        writer.write("db-wal", [number]);
        writer.write(&format!("later{number}"), [number]);
        writer.cli(&["sync", "--level", "1"]);
        node.cli(&["node", "resume"]);
        wait_for(&top.join(format!("later{number}")), &[number]);
    };
    write_version(1);
    wait_for(&top.join("db-wal"), &[1]);

    writer.cli(&["node", "rate", "--upload", "50K", "--limit-local"]);
    write_version(2);
    assert_eq!(fs::read(top.join("db-wal")).expect("read"), [1]);
    writer.cli(&["node", "rate", "--upload", "none"]);
    wait_for(&top.join("db-wal"), &[2]);
    assert!(fs::read(top.join("db")).expect("read") == noise(2, 6 << 20));
}

#[needs::fuse]
#[test]
fn no_file_is_replaced_while_content_arrives_but_a_purge_does_not_wait() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let top = out.join("cell");
    let flags = ["--checkout".as_ref(), out.as_os_str()];
    let setup = lab.node("n2").serve().args(flags);
    let node = setup.join(&writer.invite(1)).start();
    let [old, present, absent] = [1, 2, 3].map(|seed| noise(seed, 2 << 20));
    writer.write(".gitattributes", "*.bin large=1K\n");
    // The threshold applies only to the files of later commits.
    writer.cli(&["sync", "--level", "1"]);
    let first: [(&str, &[u8]); 5] = [
        ("a.bin", &old),
        ("b.bin", &old),
        ("spare.bin", &present),
        ("page", b"old page"),
        ("key", b"old key"),
    ];
    for (path, bytes) in first {
        writer.write(path, bytes);
    }
    for (path, bytes) in first {
        wait_for(&top.join(path), bytes);
    }

    // The pause makes the release arrive as one view. The node has the content of its first two large files.
    node.cli(&["node", "pause"]);
    writer.write("a.bin", &present);
    writer.write("added.bin", &present);
    writer.write("b.bin", &absent);
    writer.write("page", "new page");
    writer.write("key", "new key");
    writer.cli(&["sync", "--level", "1"]);
    writer.cli(&["node", "rate", "--upload", "20K", "--limit-local"]);
    node.cli(&["node", "resume"]);
    wait_for(&top.join("added.bin"), &present);
    writer.cli(&["volume", "purge", "key", "--yes"]);
    wait_until(
        SOON,
        || !top.join("key").exists(),
        || "purged content stays".into(),
    );
    assert_eq!(fs::read(top.join("page")).expect("read"), b"old page");
    assert!(fs::read(top.join("a.bin")).expect("read") == old);

    writer.cli(&["node", "rate", "--upload", "none"]);
    wait_for(&top.join("page"), b"new page");
    // The files get their names in the order of their paths.
    assert!(fs::read(top.join("a.bin")).expect("read") == present);
    assert!(fs::read(top.join("b.bin")).expect("read") == absent);
}

fn read_health(node: &RunningNode) -> String {
    let output = node.try_cli(&["status", "--check", "--json"]).stdout;
    String::from_utf8_lossy(&output).into_owned()
}

fn wait_for_health(node: &RunningNode, text: &str) {
    wait_until(
        SOON,
        || read_health(node).contains(text),
        || read_health(node),
    );
}

/// Commits a release with one large file, the link `current` to it, and the removal of the release before.
fn release(writer: &RunningNode, number: u64) {
    let dir = format!("v{number}");
    fs::create_dir(writer.at(&dir)).expect("made");
    writer.write(&format!("{dir}/app"), noise(number, 6 << 20));
    writer.write(&format!("{dir}/key"), format!("key {number}"));
    symlink(dir, writer.at("next")).expect("a link");
    fs::rename(writer.at("next"), writer.at("current")).expect("renamed");
    let _none_before_the_first = fs::remove_dir_all(writer.at(format!("v{}", number - 1)));
    writer.wait_committed();
}

#[needs::fuse]
#[test]
fn a_link_leads_to_a_whole_release_and_health_tells_what_is_missing() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let top = out.join("cell");
    release(&writer, 1);
    writer.cli(&["node", "rate", "--upload", "50K", "--limit-local"]);
    let flags = ["--checkout".as_ref(), out.as_os_str()];
    let node = lab
        .node("n2")
        .serve()
        .args(flags)
        .join(&writer.invite(1))
        .start();
    wait_for(&top.join("v1/key"), b"key 1");
    assert!(read_health(&node).contains("checkout-incomplete") && !top.join("current").exists());
    writer.cli(&["node", "rate", "--upload", "none"]);
    wait_for_health(&node, "green");
    assert!(fs::read(top.join("current/app")).expect("read") == noise(1, 6 << 20));

    // The node gets the release as one view, and then loses the only source of its large file.
    node.cli(&["node", "pause"]);
    release(&writer, 2);
    writer.cli(&["node", "rate", "--upload", "50K", "--limit-local"]);
    node.cli(&["node", "resume"]);
    wait_for(&top.join("v2/key"), b"key 2");
    wait_for_health(&node, "checkout-behind");
    writer.cli(&["volume", "purge", "v1/key", "--yes"]);
    wait_until(
        SOON,
        || !top.join("v1/key").exists(),
        || "purged content stays".into(),
    );
    let writer = writer.kill();
    let clone = lab.path("clone");
    git::git(&lab.path(""), &["clone", "-q", &node.url("cell"), "clone"]);
    fs::write(clone.join("other"), "other").expect("written");
    git::commit_all(&clone, "Add a file");
    git::git(&clone, &["push", "-q"]);
    wait_for(&top.join("other"), b"other");
    assert!(fs::read(top.join("current/app")).expect("read") == noise(1, 6 << 20));
    assert!(!read_health(&node).contains("checkout-incomplete"));

    let writer = writer.start();
    writer.cli(&["node", "rate", "--upload", "none"]);
    wait_for(&top.join("current/app"), &noise(2, 6 << 20));
    wait_until(
        SOON,
        || !top.join("v1").exists(),
        || "the old release stays".into(),
    );
}

#[needs::fuse]
#[test]
fn a_checkout_follows_its_volumes_and_repairs_what_has_vanished() {
    let lab = TestCluster::new();
    let out = lab.path("out");
    let node = lab
        .node("n1")
        .args(["--checkout".as_ref(), out.as_os_str()])
        .start();
    node.write("file", "text");
    let clone = git::init(lab.path("clone"));
    fs::write(clone.join("page"), "page").expect("written");
    git::commit_all(&clone, "first");
    git::git(&clone, &["push", "-q", &node.url("site"), "main"]);
    node.cli(&["volume", "rename", "site", "blog"]);
    wait_for(&out.join("blog/page"), b"page");
    node.cli(&["volume", "remove", "blog", "--yes"]);
    let count = || fs::read_dir(&out).expect("listed").count();
    wait_until(SOON, || count() == 2, || "the removed volume stays".into());

    fs::remove_dir_all(&out).expect("removed");
    wait_for(&out.join("cell/file"), b"text");
    wait_for_health(&node, "green");
    fs::remove_file(out.join("cell/file")).expect("removed");
    wait_for(&out.join("cell/file"), b"text");
}

#[test]
fn new_nodes_are_not_ready_while_a_host_is_silent() {
    let lab = TestCluster::new();
    let hosts = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |index: usize| {
        let name = format!("n{index}");
        let out = lab.path(&format!("out{index}"));
        let node = lab.node(&name).serve().listen(&hosts[index]);
        let node = node.args([
            "--secret",
            "a secret of three nodes",
            "--join",
            &hosts.join(","),
        ]);
        node.args(["--checkout".as_ref(), out.as_os_str()]).start()
    };
    let nodes = [start(0), start(1)];
    let has_peer = || {
        nodes[0]
            .status()
            .peers
            .iter()
            .any(|peer| peer.state == PeerState::Connected)
    };
    wait_until(SOON, has_peer, || nodes[0].log());
    // The checkout asks every few seconds.
    std::thread::sleep(std::time::Duration::from_secs(6));
    assert!(read_health(&nodes[0]).contains("checkout-incomplete"));

    let last = start(2);
    for node in nodes.iter().chain([&last]) {
        let is_ready = || !read_health(node).contains("checkout-incomplete");
        wait_until(SOON, is_ready, || read_health(node));
    }
}

#[needs::fuse]
#[test]
fn a_node_without_files_or_peers_takes_a_corrected_secret() {
    let lab = TestCluster::new();
    let out = lab.path("out");
    let secret = lab.path("secret");
    let host = format!("127.0.0.1:{}", free_port());
    fs::write(&secret, "a secret with a typing error").expect("written");
    let flags = ["--secret-file".as_ref(), secret.as_os_str()];
    let setup = lab.node("n2").serve().args(flags).args(["--join", &host]);
    let node = setup.args(["--checkout".as_ref(), out.as_os_str()]).start();
    assert!(read_health(&node).contains("checkout-incomplete"));
    let node = node.kill();

    fs::write(&secret, "a secret without that error").expect("written");
    let writer = lab.node("n1").listen(&host).args(flags).start();
    writer.write("file", "text");
    let node = node.start();
    wait_for(&out.join("cell/file"), b"text");
    wait_for_health(&node, "green");
}
