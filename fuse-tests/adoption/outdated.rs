//! A second machine adopts its copy of files that the cell has, or has had.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, cellfs, free_port, wait_converged};
use testkit::{SeededRng, read_seed};

use super::{adopt, list_conflicts, try_adopt, warnings};
use crate::large::{downloaded_bytes, wait_for_downloads};

const LIST: &str = "find . -mindepth 1 | LC_ALL=C sort | xargs";

/// Starts a node whose folder hides what `script` makes, and has a copy of it in its history.
fn start_with_equal_copy(lab: &TestCluster, script: &str) -> RunningNode {
    let setup = lab.node("n1");
    sh(&setup.dir, script);
    sh(&setup.dir, "find . -exec touch -h -d '1 week ago' {} +");
    sh(&lab.path(""), "cp -a n1.mnt copy");
    let node = setup.start();
    // `cp` goes by inode numbers, and could write a file before the rules that ignore it.
    let in_order_of_names = "tar -C copy --format=posix --sort=name -c . | tar -C n1.mnt -x";
    sh(&lab.path(""), in_order_of_names);
    node.wait_committed();
    node
}

fn assert_reports(report: &str, lines: &[&str]) {
    for line in lines {
        assert!(report.contains(line), "{line}: {report}");
    }
}

fn assert_success(out: &Output) -> String {
    assert!(out.status.success(), "{out:?}");
    String::from_utf8_lossy(&out.stderr).into_owned()
}

#[needs::fuse]
#[test]
fn a_joining_machine_downloads_only_the_large_content_that_it_lacks() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let make = "for f in same moved deleted; do head -c 5M /dev/urandom > $f; done";
    sh(a.dir(), make);
    a.wait_committed();
    let dir = lab.mount_point("second");
    sh(&lab.path(""), "cp -a n1.mnt/. second");
    sh(
        a.dir(),
        "mv moved there; rm deleted; head -c 5M /dev/urandom > new",
    );
    a.wait_committed();

    let state = lab.path("second.state");
    let listen = format!("127.0.0.1:{}", free_port());
    let folder = dir.display().to_string();
    let ticket = a.invite(1);
    let words = ["mount", &folder, "--adopt", "--listen", &listen];
    let out = cellfs(&state, &[&words[..], &["--join", &ticket]].concat());
    lab.adopt(&state);
    let report = assert_success(&out);
    assert_reports(&report, &["supplied 15", "- moved: moved\n", "- deleted: "]);
    assert!(!report.contains("last copy"), "{report}");

    // The other file arrives although nobody reads it.
    a.cli(&["sync"]);
    let sums = sh(a.dir(), "cksum *");
    a.stop();
    assert_eq!(sh(&dir, "cksum *"), sums);

    // The status follows the transfers with a delay.
    let count_downloaded = || {
        let status = harness::ask_status(&state).expect("a status");
        status.transfer.map_or(0, |transfer| transfer.bytes_done)
    };
    let describe = || count_downloaded().to_string();
    harness::wait_until(SOON, || count_downloaded() >= 5 << 20, describe);
    assert!(count_downloaded() < 6 << 20, "{}", describe());
}

#[needs::fuse]
#[test]
fn a_foreground_node_downloads_nothing_that_it_adopts() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.cli(&["volume", "convert", "--media", "--volume", "cell"]);
    let make = "head -c 9M /dev/urandom > film; head -c 300K /dev/urandom > photo.jpg
                echo end | dd of=sparse bs=1M seek=6";
    sh(a.dir(), make);
    a.wait_committed();
    sh(&lab.path(""), "cp n1.mnt/film before-the-edit");
    sh(a.dir(), "echo edit | dd of=film bs=1M seek=4 conv=notrunc");
    a.wait_committed();
    let setup = lab.node("n2").join(&a.invite(1)).args(["--adopt"]);
    sh(
        &lab.path(""),
        "cp n1.mnt/* before-the-edit n2.mnt; echo own > n2.mnt/own",
    );
    let b = setup.start();
    a.wait_for("own", "own\n");
    wait_for_downloads(&b);
    sh(&lab.path(""), "diff -r n1.mnt n2.mnt");
    // A commit can catch a file while it is being written. No original has that version, so its last chunk travels.
    let downloaded = downloaded_bytes(&b);
    assert!(downloaded < 200 << 10, "{downloaded}");
}

#[needs::fuse]
#[test]
fn an_original_is_skipped_only_if_its_path_has_lost_it_since_it_was_written() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    sh(
        a.dir(),
        "mkdir -p inbox/empty; for f in inbox/{1,2} gone report secret rewritten; do echo $f > $f; done
         ln -s report link; head -c 5M /dev/urandom > film",
    );
    a.wait_committed();
    let setup = lab.node("n2").join(&a.invite(1));
    sh(&lab.path(""), "cp -a n1.mnt/. n2.mnt");
    sh(
        a.dir(),
        "mv inbox taxes; rm gone link rewritten; echo final > report",
    );
    a.wait_committed();
    for path in ["secret", "film"] {
        a.cli(&["volume", "purge", "--yes", "--volume", "cell", path]);
    }
    sh(&setup.dir, "touch rewritten; cp -a gone elsewhere");

    let b = setup.start();
    let lines = [
        "- film: purged; this is the last copy\n",
        "- gone: deleted\n",
        "- inbox/, 2 files: moved\n",
        "- link: deleted\n",
        "- report: replaced\n",
        "- secret: purged; this is the last copy\n",
        "Adopted 2 files; 7 skipped as outdated.",
    ];
    assert_reports(&adopt(&b), &lines);
    b.wait_committed();
    wait_converged(&[&a, &b], "cell", SOON);
    let expected = "./elsewhere ./report ./rewritten ./taxes ./taxes/1 ./taxes/2 ./taxes/empty\n";
    assert_eq!(sh(b.dir(), LIST), expected);
    assert_eq!(list_conflicts(&b), [""; 0]);
    assert!(!warnings(&b).contains("not replicated"), "{}", warnings(&b));

    let folder = b.dir().display().to_string();
    let report = assert_success(&b.try_cli(&["mount", &folder, "--move-originals"]));
    assert_reports(&report, &["the last copies:\n- film\n- secret\n"]);
}

#[needs::fuse]
#[test]
fn a_repository_a_store_and_a_database_are_skipped_whole_or_not_at_all() {
    let lab = TestCluster::new();
    let make = r"
        for d in old worked; do
            mkdir -p $d/level; echo MANIFEST-1 > $d/level/CURRENT; echo a > $d/level/000003.log
            printf 'db\0' > $d/db; echo a > $d/db-wal; echo plain > $d/plain
            git init -q --template= $d/r; echo a > $d/r/a; git -C $d/r add a
        done
        cp -a old/level live";
    let node = start_with_equal_copy(&lab, make);
    sh(
        node.dir(),
        "rm -r old worked; echo later >> live/000003.log",
    );
    node.wait_committed();
    let setup = node.stop();
    sh(
        &setup.dir.join("worked"),
        "echo b | tee -a level/000003.log db-wal > r/b; git -C r add b",
    );
    let expected = sh(&setup.dir.join("worked"), LIST).replace(" ./plain", "");

    let node = setup.start();
    adopt(&node);
    assert_eq!(
        sh(node.dir(), "ls; cat live/*.log"),
        "live\nworked\na\nlater\n"
    );
    assert_eq!(sh(&node.at("worked"), LIST), expected);
}

#[needs::fuse]
#[test]
fn the_ignore_file_of_a_moved_directory_returns_with_the_files_that_it_covers() {
    let lab = TestCluster::new();
    let make = "mkdir p; echo .env > p/.cellfsignore; echo key > p/.env; echo code > p/main";
    let node = start_with_equal_copy(&lab, make);
    sh(node.dir(), "mv p q");
    adopt(&node);
    assert_eq!(sh(&node.at("p"), LIST), "./.cellfsignore ./.env\n");
    assert_eq!(node.cli(&["volume", "ignore"]), "p/.env\nq/.env");
}

#[needs::fuse]
#[test]
fn a_replaced_ignore_file_is_skipped_only_if_its_successor_ignores_as_much() {
    let lab = TestCluster::new();
    let make = "for d in less more; do mkdir $d; echo .env > $d/.cellfsignore; done";
    let node = start_with_equal_copy(&lab, make);
    sh(
        node.dir(),
        "echo '*.o' > less/.cellfsignore; echo '*.o' >> more/.cellfsignore",
    );
    node.wait_committed();
    let setup = node.stop();
    sh(&setup.dir, "for d in *; do echo key > $d/.env; done");

    let node = setup.start();
    assert_reports(&adopt(&node), &["- more/.cellfsignore: replaced\n"]);
    let local = node.cli(&["volume", "ignore"]);
    assert_reports(&local, &["less/.env", "more/.env"]);
}

#[needs::fuse]
#[test]
fn an_ignored_original_is_left_out_if_the_folder_would_share_it() {
    let lab = TestCluster::new();
    let node = start_with_equal_copy(&lab, "mkdir sub; echo '*.env' > .cellfsignore");
    sh(
        node.dir(),
        "printf '!a.env\\n!same.env\\n!plain\\n' >> .cellfsignore
         echo '!b.env' > sub/.cellfsignore; echo key > same.env",
    );
    node.wait_committed();
    let setup = node.stop();
    sh(
        &setup.dir,
        "echo key | tee a.env sub/b.env same.env c.env plain",
    );

    let node = setup.start();
    let out = try_adopt(&node);
    assert!(!out.status.success(), "{out:?}");
    let lines = ["a.env: its own", "sub/b.env: its own", "2 entries could"];
    assert_reports(&String::from_utf8_lossy(&out.stderr), &lines);
    assert!(!node.at("a.env").exists() && !node.at("sub/b.env").exists());
    assert!(node.at("plain").exists() && node.at("c.env").exists());
}

#[needs::fuse]
#[test]
fn an_original_never_replaces_or_publishes_a_local_file_that_no_pattern_names() {
    let lab = TestCluster::new();
    let node = lab.node("n1").start();
    sh(
        node.dir(),
        "echo '*.env' > .cellfsignore; echo old | tee a.env same.env dir.env; rm .cellfsignore",
    );
    node.wait_committed();
    let setup = node.stop();
    sh(
        &setup.dir,
        "echo new > a.env; echo old > same.env; mkdir dir.env; echo new > dir.env/key",
    );

    let node = setup.start();
    let out = try_adopt(&node);
    assert!(!out.status.success(), "{out:?}");
    let lines = [
        "a.env: the folder has",
        "dir.env: the folder has",
        "2 entries could",
    ];
    assert_reports(&String::from_utf8_lossy(&out.stderr), &lines);
    assert_eq!(sh(node.dir(), "cat a.env dir.env"), "old\nold\n");
    assert!(!node.cli(&["log"]).contains(".env"));
}

#[needs::fuse]
#[test]
fn an_ignore_file_that_links_to_its_neighbour_is_adopted_and_obeyed() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let make =
        "echo '*.env' > rules; ln -s rules .cellfsignore; echo key > a.env; echo text > plain";
    sh(&setup.dir, make);
    let node = setup.start();
    assert_reports(&adopt(&node), &["Adopted 4 files"]);
    assert_eq!(node.cli(&["volume", "ignore"]), "a.env");

    sh(node.dir(), "printf 'a.env\\n!b.env\\n' > rules");
    node.wait_committed();
    let setup = node.stop();
    sh(&setup.dir, "echo key | tee b.env c.env");
    let node = setup.start();
    let out = try_adopt(&node);
    assert_reports(
        &String::from_utf8_lossy(&out.stderr),
        &["b.env: its own", "c.env: its own"],
    );
    assert!(!node.at("b.env").exists() && !node.at("c.env").exists());
}

#[needs::fuse]
#[test]
fn a_deletion_just_after_an_adoption_can_be_undone() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let make = "echo .env > .cellfsignore; echo key > .env; for n in 1 2 3; do echo $n > z$n; done";
    sh(&setup.dir, make);
    let node = setup.start();
    adopt(&node);
    sh(node.dir(), "rm z1 z2 z3");
    node.wait_committed();

    let entries = node.cli(&["log", "--entries"]);
    let newest = entries.lines().nth(1).and_then(|row| row.split(' ').next());
    node.cli(&["undo", newest.expect("an entry")]);
    assert_eq!(sh(node.dir(), "cat z1 z2 z3"), "1\n2\n3\n");
}

#[needs::fuse]
#[test]
fn a_repository_returns_without_the_purged_files_of_its_working_tree() {
    let lab = TestCluster::new();
    let make = "git init -q --template= r; echo code > r/a; git -C r add a; echo secret > r/key";
    let node = start_with_equal_copy(&lab, make);
    sh(node.dir(), "rm -r r");
    node.wait_committed();
    node.cli(&["volume", "purge", "--yes", "--volume", "cell", "r/key"]);
    let setup = node.stop();
    sh(&setup.dir, "echo more > r/b; git -C r add b");

    let node = setup.start();
    assert_reports(&adopt(&node), &["- r/key: purged; this is the last copy\n"]);
    assert_eq!(sh(&node.at("r"), "ls"), "a\nb\n");
}

#[needs::fuse]
#[test]
fn the_marker_of_syncthing_is_adopted_after_its_neighbours() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(&setup.dir, "mkdir .stfolder docs; touch docs/{1..50}");
    let node = setup.start();
    adopt(&node);
    // The change time is that of the copy.
    let order = "stat -c '%.9Z %n' .stfolder docs/1 | sort -n | cut -d ' ' -f 2";
    assert_eq!(sh(node.dir(), order), "docs/1\n.stfolder\n");
}

#[needs::fuse]
#[test]
fn an_expired_or_unreachable_version_is_named_as_a_last_copy() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let setup = lab.node("n2").join(&a.invite(1)).args(["--keep", "none"]);
    sh(
        &setup.dir,
        "for f in gone moved; do head -c 5M /dev/urandom > $f; done",
    );
    sh(&lab.path(""), "cp n2.mnt/* n1.mnt");
    a.wait_committed();
    sh(a.dir(), "rm gone; mv moved there");
    a.wait_committed();
    sh(a.dir(), "sleep 2");
    a.keep_only("1s");
    a.cli(&["node", "gc"]);
    let b = setup.start();
    wait_converged(&[&a, &b], "cell", SOON);
    a.stop();

    let lines = [
        "- gone: deleted and expired; this is the last copy\n",
        "- moved: moved; no connected node has this version, so this may be the last copy\n",
    ];
    assert_reports(&adopt(&b), &lines);
    assert_eq!(sh(b.dir(), LIST), "./there\n");
}

/// The texts that each path has and has had.
#[derive(Debug, Default)]
struct FolderModel {
    now: BTreeMap<String, u64>,
    ever: BTreeSet<(String, u64)>,
}

const DIRECTORIES: [&str; 3] = ["p", "q", "r"];
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const TEXTS: u64 = 3;

impl FolderModel {
    /// Applies a random change, and returns its script.
    fn take_step(&mut self, rng: &mut SeededRng) -> String {
        let [from_dir, to_dir] = [(); 2].map(|()| rng.one_of(&DIRECTORIES));
        let [from, to] = [from_dir, to_dir].map(|dir| format!("{dir}/{}", rng.one_of(&NAMES)));
        let script = match (rng.below(8_u64), self.now.get(&from).copied()) {
            (0, _) if from_dir != to_dir => {
                self.now.retain(|path, _| !path.starts_with(to_dir));
                let before = std::mem::take(&mut self.now).into_iter();
                let moved = before.map(|(path, text)| (path.replace(from_dir, to_dir), text));
                self.now = moved.collect();
                format!("rm -r {to_dir}; mv {from_dir} {to_dir}; mkdir {from_dir}")
            }
            (1 | 2, Some(_)) => {
                self.now.remove(&from);
                format!("rm {from}")
            }
            (3 | 4, Some(text)) if from != to => {
                self.now.remove(&from);
                self.now.insert(to.clone(), text);
                format!("mv {from} {to}")
            }
            _ => {
                let text = rng.below(TEXTS);
                self.now.insert(from.clone(), text);
                format!("echo {text} > {from}")
            }
        };
        self.ever.extend(self.now.clone());
        script
    }
}

#[needs::fuse]
#[test]
fn after_random_changes_exactly_the_outdated_originals_are_skipped() {
    let mut rng = SeededRng::new(read_seed("CELLFS_TEST_SEED"));
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(&setup.dir, "mkdir p q r");
    let mut originals = Vec::new();
    for dir in DIRECTORIES {
        for name in NAMES {
            let path = format!("{dir}/{name}");
            let text = rng.below(TEXTS);
            let is_later = rng.one_in(4);
            let day = if is_later { "tomorrow" } else { "yesterday" };
            let script = format!("echo {text} > {path}; touch -d {day} {path}");
            sh(&setup.dir, &script);
            originals.push((path, text, is_later));
        }
    }

    let node = setup.start();
    sh(node.dir(), "mkdir p q r");
    let mut model = FolderModel::default();
    for _ in 0..50 {
        sh(node.dir(), &model.take_step(&mut rng));
        node.wait_committed();
    }

    let report = adopt(&node);
    for (path, text, is_later) in originals {
        let mut expected = BTreeSet::from_iter(model.now.get(&path).copied());
        let was_there = model.ever.contains(&(path.clone(), text));
        let is_skipped = was_there && !is_later && !expected.contains(&text);
        expected.extend((!is_skipped).then_some(text));
        let expected = Vec::from_iter(expected.iter().map(u64::to_string));
        let script = format!("find . -path './{path}*' -exec cat {{}} + | sort");
        let found = sh(node.dir(), &script);
        assert_eq!(Vec::from_iter(found.lines()), expected, "{path}: {report}");
        let is_named = report.contains(&format!("- {path}: "));
        assert_eq!(is_named, is_skipped, "{path}: {report}");
    }
}
