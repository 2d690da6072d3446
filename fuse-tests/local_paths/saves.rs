//! Programs save a local file through temporary files, which must not reach another node.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;

use harness::git::{self, git, try_git};
use harness::shell::sh;
use harness::{RunningNode, TestCluster};

use super::{paths, settle, wait_for_paths, wait_for_warning};

fn prepare(node: &RunningNode) {
    node.write(".cellfsignore", ".env\n");
    node.write(".env", "SECRET 0\n");
    node.cli(&["sync"]);
}

/// Checks that no git object of a node has the secret, and that the node stores no large file.
fn assert_no_secret(node: &RunningNode) {
    node.cli(&["sync"]);
    node.cli(&["node", "gc"]);
    let repo = node.repo("cell");
    let objects = try_git(&repo, &["cat-file", "--batch-all-objects", "--batch"]);
    assert!(objects.status.success() && !objects.stdout.is_empty());
    let objects = String::from_utf8_lossy(&objects.stdout);
    assert!(!objects.contains("SECRET") && !objects.contains("git-lfs"));
    git::fsck(&repo);
}

/// Each line saves `.env` in another way.
const SAVES: &str = r#"
chmod 640 .env; chown 1:2 .env
sed -i s/0/1/ .env
sed -i.bak s/1/2/ .env
perl -pi -e s/2/3/ .env
vim -u NONE -N -es --cmd 'set backup backupskip= backupcopy=no swapfile undofile' -c s/3/4/ -c w -c preserve -c q .env
sed s/4/5/ .env >"$OLDPWD/source"; chmod 640 "$OLDPWD/source"; chown 1:2 "$OLDPWD/source"; rsync -aI "$OLDPWD/source" .env
stat -c '%a %u %g %h' .env; cat .env .env.bak .env~
mkdir first; echo SECRET >first/.env.tmp; sleep 0.2; mv first/.env.tmp first/.env
"#;

#[needs::fuse]
#[needs::programs("perl", "vim")]
#[test]
fn editors_save_a_local_file_and_send_nothing() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    prepare(&nodes[0]);
    let script = format!("cd {}; {SAVES}", nodes[0].dir().display());
    let output = sh(&lab.dir("outside"), &script);
    assert_eq!(output.trim(), "640 1 2 1\nSECRET 5\nSECRET 1\nSECRET 3");
    assert_eq!(nodes[0].read("first/.env"), "SECRET\n");
    settle(&nodes);
    wait_for_paths(nodes[1].dir(), ".cellfsignore first");
    nodes.iter().for_each(assert_no_secret);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_temporary_file_stays_open_across_the_rename_and_a_restart() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    prepare(&node);
    // In memory, in an overlay file, and reopened for passthrough.
    for (lines, reopens) in [(1, false), (800_000, false), (100_000, true)] {
        let text = "SECRET\n".repeat(lines);
        let mut file = File::create_new(node.at("next")).expect("created");
        file.write_all(text.as_bytes()).expect("written");
        if reopens {
            drop(file);
            let opened = File::options().append(true).open(node.at("next"));
            file = opened.expect("opened");
        }
        file.sync_all().expect("synced");
        // Another file's commit runs meanwhile.
        node.write(".cellfsignore", format!(".env\n# {lines}\n"));
        let ino = file.metadata().expect("known").ino();
        fs::rename(node.at("next"), node.at(".env")).expect("renamed");
        file.write_all(b"after\n").expect("written");
        assert!(node.read(".env") == format!("{text}after\n"));
        let stat = fs::metadata(node.at(".env")).expect("present");
        assert_eq!((stat.ino(), stat.nlink()), (ino, 1));
        node.cli(&["node", "restart"]);
        file.write_all(b"restarted\n").expect("written");
        drop(file);
        assert!(node.read(".env") == format!("{text}after\nrestarted\n"));
    }
    sh(
        node.dir(),
        "echo SECRET last >next; sync next; mv next .env",
    );
    node = node.kill().start();
    assert_eq!(node.read(".env"), "SECRET last\n");
    assert_eq!(paths(node.dir()), ".cellfsignore .env");
    assert_no_secret(&node);
}

#[needs::fuse]
#[test]
fn a_kill_before_the_rename_sends_documents_but_no_temporary_file() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    prepare(&node);
    node.write("notes.tmp", "shared\n");
    node.write("sedAb3xYz", "SECRET 1\n");
    let node = node.kill().start();
    assert_eq!(
        node.read("notes.tmp") + &node.read("sedAb3xYz"),
        "shared\nSECRET 1\n"
    );
    assert_eq!(node.cli(&["volume", "ignore"]), ".env\nsedAb3xYz");
    wait_for_warning(&node, "sedAb3xYz");
    assert_no_secret(&node);
}

#[needs::fuse]
#[test]
fn other_new_files_are_shared_and_a_slow_save_works() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    prepare(a);
    a.write("slow", "replicated\n");
    b.wait_for("slow", "replicated\n");
    fs::rename(a.at("slow"), a.at(".env")).expect("renamed");
    b.wait_gone("slow");
    assert_eq!(a.read(".env"), "replicated\n");
    assert!(!b.at(".env").exists());

    // The next file of that name waits like the first, and `sync` ends the wait of its path only.
    a.write("slow", "SECRET 1\n");
    a.write("synced", "at once\n");
    a.cli(&["sync", "--level", "1", "--volume", "cell", "synced"]);
    let view = a.cell().view.expect("a commit");
    fs::rename(a.at("slow"), a.at(".env")).expect("renamed");
    assert_eq!(
        git(&a.repo("cell"), &["show", &format!("{view}:synced")]),
        "at once"
    );
    assert_no_secret(a);
}

#[needs::fuse]
#[test]
fn the_first_save_through_a_generated_name_sends_nothing() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].write(".cellfsignore", ".env\n");
    // Other commits pass while the temporary file waits.
    sh(
        nodes[0].dir(),
        "mkdir app; t=$(mktemp -p app); echo SECRET >$t; sleep 2; echo 1 >other; mv $t app/.env
         t=$(mktemp -p .); echo shared >$t; mv $t document",
    );
    nodes[1].wait_for("document", "shared\n");
    assert_eq!(nodes[0].read("app/.env"), "SECRET\n");
    settle(&nodes);
    wait_for_paths(nodes[1].dir(), ".cellfsignore app document other");
    nodes.iter().for_each(assert_no_secret);
}

#[needs::fuse]
#[test]
fn a_save_through_an_ignored_name_is_an_edit() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    a.write(".cellfsignore", "*.tmp\n*@\n");
    a.write("doc", "1\n2\n3\n4\n5\n");
    a.cli(&["sync"]);
    b.cli(&["node", "pause"]);
    b.write("doc", "1\n2\n3\n4\nfive\n");
    a.write("doc@", "one\n2\n3\n4\n5\n");
    fs::rename(a.at("doc@"), a.at("doc")).expect("saved");
    b.cli(&["node", "resume"]);
    b.wait_for("doc", "one\n2\n3\n4\nfive\n");

    // A refused rename leaves the local file as it was.
    sh(
        a.dir(),
        "mkdir dir; touch dir/full; echo kept >dir.tmp; ln -s doc link.tmp",
    );
    fs::rename(a.at("dir.tmp"), a.at("dir")).expect_err("a directory");
    assert_eq!(a.read("dir.tmp"), "kept\n");
    fs::rename(a.at("link.tmp"), a.at("link")).expect("saved");
    for round in 0..200 {
        a.write("doc.tmp", format!("{round}"));
        fs::rename(a.at("doc.tmp"), a.at("doc")).expect("saved");
        assert_eq!(a.read("doc"), format!("{round}"));
    }
    b.wait_for("link", "199");
    wait_for_paths(b.dir(), ".cellfsignore dir dir/full doc link");
    assert_eq!(a.cli(&["volume", "ignore"]), "dir.tmp");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn an_ignored_temporary_file_stays_open_across_its_rename() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    node.write(".cellfsignore", "*.tmp\n");
    // In memory, in an overlay file, and as a large file.
    for lines in [1, 100_000, 1_000_000] {
        let text = "text\n".repeat(lines);
        let mut file = File::create_new(node.at("doc.tmp")).expect("created");
        file.write_all(text.as_bytes()).expect("written");
        file.sync_all().expect("synced");
        node.cli(&["node", "restart"]);
        let ino = file.metadata().expect("known").ino();
        fs::rename(node.at("doc.tmp"), node.at("doc")).expect("renamed");
        file.write_all(b"after\n").expect("written");
        let stat = fs::metadata(node.at("doc")).expect("present");
        assert_eq!((stat.ino(), stat.nlink()), (ino, 1));
        drop(file);
        node = node.kill().start();
        assert!(node.read("doc") == format!("{text}after\n"));
        assert_eq!(paths(node.dir()), ".cellfsignore doc");
        assert_eq!(
            node.cli(&["volume", "ignore"])
                .lines()
                .filter(|line| line.contains("doc"))
                .count(),
            0
        );
    }

    // A file that an earlier run has left behind is reused.
    node.write("doc.tmp", "old");
    node = node.kill().start();
    node.write("doc.tmp", "new");
    fs::rename(node.at("doc.tmp"), node.at("doc")).expect("renamed");
    assert_eq!(node.read("doc"), "new");
}

#[needs::fuse]
#[test]
fn a_local_file_that_has_lost_its_rule_stays_local_through_saves() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    a.write(".cellfsignore", "/old/*\n");
    sh(
        a.dir(),
        "mkdir old; cd old; echo SECRET | tee a b c d e f; echo public >g",
    );
    settle(&nodes);
    fs::rename(b.at("old"), b.at("new")).expect("renamed");
    a.wait_for("new/g", "public\n");
    sh(
        &a.at("new"),
        "mv a a~; echo SECRET >a; rm a~
         rm b; echo SECRET >.b.swp; echo SECRET >b
         echo SECRET >c.tmp; rm c; mv c.tmp c
         cp d d___jb_tmp___; mv d d___jb_old___; mv d___jb_tmp___ d; rm d___jb_old___
         mv e e~; mv e~ e
         sed -i.bak s/x/y/ f
         mv g shared",
    );
    settle(&nodes);
    assert_eq!(paths(&a.at("new")), ".b.swp a b c d e f f.bak shared");
    wait_for_paths(b.dir(), ".cellfsignore new new/shared");
    nodes.iter().for_each(assert_no_secret);
}

#[needs::fuse]
#[test]
fn sync_sits_out_a_save_unless_it_names_the_temporary_file() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    prepare(&node);
    let begin_save = |text: &str| {
        let name = sh(node.dir(), "mktemp tmp.XXXXXXXXXX").trim().to_owned();
        let mut file = File::create(node.at(&name)).expect("opened");
        file.write_all(text.as_bytes()).expect("written");
        (name, file)
    };
    let (secret, _secret_file) = begin_save("SECRET 1");
    let (public, _public_file) = begin_save("public");
    node.cli(&["sync", "--timeout=1s", "--volume", "cell", &public]);
    let view = node.cell().view.expect("a commit");
    assert_eq!(
        git(&node.repo("cell"), &["show", &format!("{view}:{public}")]),
        "public"
    );

    std::thread::scope(|scope| {
        let patient = scope.spawn(|| node.cli(&["sync"]));
        let hasty = node.try_cli(&["sync", "--timeout=1s"]);
        let said = String::from_utf8_lossy(&hasty.stderr);
        assert!(!hasty.status.success() && said.contains(&secret), "{said}");
        assert!(!patient.is_finished());
        fs::rename(node.at(&secret), node.at(".env")).expect("saved");
    });
    assert_no_secret(&node);
}

#[needs::fuse]
#[test]
fn a_local_log_can_be_rotated_and_stays_local() {
    let lab = TestCluster::new();
    let node = lab.node("n1").start();
    node.write(".cellfsignore", "*.log\n");
    node.write("app.log", "SECRET\n");
    fs::rename(node.at("app.log"), node.at("app.log.1")).unwrap();
    fs::rename(node.at("app.log.1"), node.at("app.log.2")).unwrap();
    assert_eq!(node.read("app.log.2"), "SECRET\n");
    assert_no_secret(&node);
}

#[needs::fuse]
#[test]
fn a_file_that_is_ignored_later_stays_replicated_through_saves() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].write("app.cfg", "0\n");
    nodes[0].write(".cellfsignore", "*.cfg\n");
    nodes[0].cli(&["sync"]);
    sh(nodes[0].dir(), "sed -i.bak s/0/1/ app.cfg");
    nodes[1].wait_for("app.cfg", "1\n");
    sh(nodes[0].dir(), "mv app.cfg app.cfg~; echo 2 >app.cfg");
    nodes[1].wait_for("app.cfg", "2\n");
}

#[needs::fuse]
#[test]
fn the_level_of_a_directory_covers_a_large_file_from_a_local_name() {
    let lab = TestCluster::new();
    let [node, other] = lab.cell(2).try_into().expect("two nodes");
    node.write(".cellfsignore", "*.tmp\n");
    node.write(".gitattributes", "* level=all\n");
    let content = testkit::fresh_noise(6 << 20);
    node.write("film.tmp", &content);
    fs::rename(node.at("film.tmp"), node.at("film")).unwrap();
    File::open(node.dir()).unwrap().sync_all().unwrap();
    let _stopped = node.kill();
    assert!(fs::read(other.at("film")).unwrap() == content);
}

#[needs::fuse]
#[test]
fn a_file_is_local_after_the_backup_of_its_shared_predecessor_has_gone() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    sh(nodes[0].dir(), "mkdir a b; echo public | tee a/.env b/.env");
    settle(&nodes);
    prepare(&nodes[0]);
    sh(
        nodes[0].dir(),
        "mv a/.env a/.env.bak; rm a/.env.bak; echo SECRET >a/.env
         mv b/.env b/.env.old; mv b/.env.old b/example; echo SECRET >b/.env",
    );
    settle(&nodes);
    wait_for_paths(nodes[1].dir(), ".cellfsignore a b b/example");
    nodes.iter().for_each(assert_no_secret);
}

#[needs::fuse]
#[test]
fn the_level_of_a_directory_covers_a_large_file_that_is_linked_into_it() {
    let lab = TestCluster::new();
    let [node, other] = lab.cell(2).try_into().expect("two nodes");
    node.write(".gitattributes", "new/** level=all\n");
    sh(node.dir(), "mkdir new spool");
    node.cli(&["sync"]);
    let content = testkit::fresh_noise(12 << 20);
    node.write("spool/mail", &content);
    fs::hard_link(node.at("spool/mail"), node.at("new/mail")).unwrap();
    fs::remove_file(node.at("spool/mail")).unwrap();
    File::open(node.at("new")).unwrap().sync_all().unwrap();
    let _stopped = node.kill();
    assert!(fs::read(other.at("new/mail")).unwrap() == content);
}
