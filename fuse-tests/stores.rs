//! The stores of real programs: one conflict for each, whose sides are whole.

mod hints;
mod other_ways;
mod programs;
mod sequences;
mod servers;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Stdio;

use cellfs_cell::volumes::reports::{PathConflict, PathConflictVersion};
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};
use testkit::noise;

use self::programs::{DUCKDB, LEVELDB, LMDB, run_script};

fn list_conflicts(node: &RunningNode) -> Vec<PathConflict> {
    let mut listed: serde_json::Value =
        serde_json::from_str(&node.cli(&["conflicts", "--json"])).expect("JSON");
    serde_json::from_value(listed["conflicts"].take()).expect("the documented shape")
}

/// Returns the directory around the store, as a side has it.
fn side_directory(node: &RunningNode, side: &PathConflictVersion) -> PathBuf {
    let store = node.at(side.path.to_string());
    store.parent().expect("a directory").to_owned()
}

fn converge(nodes: &[&RunningNode]) {
    nodes.iter().for_each(|node| node.wait_committed());
    wait_converged(nodes, "cell", SOON);
}

/// Does some work while `b` is paused, and lets the nodes meet.
fn work_apart(a: &RunningNode, b: &RunningNode, work: impl FnOnce()) {
    converge(&[a, b]);
    b.cli(&["sync"]);
    b.cli(&["node", "pause"]);
    work();
    a.wait_committed();
    b.wait_committed();
    b.cli(&["node", "resume"]);
    converge(&[a, b]);
}

fn keys(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn resolve(node: &RunningNode, path: &str, take: &str) -> Result<String, String> {
    let output = node.try_cli(&["resolve", "--volume", "cell", path, "--take", take]);
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() {
        Ok(messages)
    } else {
        Err(messages)
    }
}

fn start_with_leveldb(lab: &TestCluster) -> [RunningNode; 2] {
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    fs::create_dir(a.at("work")).expect("created");
    run_script(LEVELDB.create, &a.at("work"), &[]);
    LEVELDB.put(&a.at("work"), "first");
    converge(&[&a, &b]);
    [a, b]
}

#[needs::fuse]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn a_database_that_a_laptop_only_opens_is_one_conflict_until_a_person_settles_it() {
    let lab = TestCluster::new();
    let [a, b] = start_with_leveldb(&lab);
    a.write(".cellfsignore", "*.local\n");
    a.write("work/db/notes.txt", "1\n2\n3\n");
    a.write("work/db/settings.local", "local");
    work_apart(&a, &b, || {
        LEVELDB.put(&a.at("work"), "second");
        LEVELDB.put(&a.at("work"), "third");
        a.write("work/db/notes.txt", "one\n2\n3\n");
        run_script(LEVELDB.read, &b.at("work"), &[]);
        b.write("work/db/notes.txt", "1\n2\nthree\n");
    });
    for node in [&a, &b] {
        let [conflict] = &list_conflicts(node)[..] else {
            panic!("{:?}", list_conflicts(node));
        };
        let authors = BTreeSet::from_iter(conflict.copies.iter().map(|side| side.name.clone()));
        assert_eq!(authors, keys(&[a.name(), b.name()]));
        assert!(!conflict.store.as_ref().expect("a store").changed);
        let warnings = node.status().warnings.join("\n");
        assert!(
            warnings.contains("cannot open it") && warnings.contains("cellfs order"),
            "{warnings}"
        );
    }

    let merges = crate::conflicts::json(&a, &["volume", "merges"]).to_string();
    assert!(
        merges.contains("restore work/db --at") && !merges.contains("restore work/db/CURRENT"),
        "{merges}"
    );
    let exported = a.try_cli(&[
        "volume",
        "export",
        lab.path("export").to_str().expect("text"),
    ]);
    assert!(
        String::from_utf8_lossy(&exported.stderr).contains("is a mixture"),
        "{exported:?}"
    );

    let refused = programs::try_script(LEVELDB.read, &b.at("work"), &[]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("resource busy"),
        "{refused:?}"
    );
    assert_eq!(b.read("work/db/notes.txt"), "one\n2\nthree\n");
    b.write("work/db/000999.log", "");
    converge(&[&a, &b]);
    let open = File::open(a.at("work/db/LOCK")).expect("opened");
    let refusal = resolve(&a, "work/db", a.name()).expect_err("the store is open");
    assert!(
        refusal.contains("a program has work/db/LOCK open"),
        "{refusal}"
    );
    drop(open);
    let refusal = resolve(&a, "work/db", "nobody").expect_err("no such side");
    assert!(
        refusal.contains(b.name()) && refusal.contains(".cellfs/at/"),
        "{refusal}"
    );

    let notes = resolve(&a, "work/db", a.name()).expect("settled");
    assert!(notes.contains("had changed since its sides met"), "{notes}");
    let previous = notes
        .split_whitespace()
        .find(|word| word.contains(".cellfs/at/"));
    assert!(
        a.at(previous.expect("a path").trim_matches('\''))
            .join("000999.log")
            .exists()
    );
    converge(&[&a, &b]);
    assert_eq!(a.read("work/db/settings.local"), "local");
    for node in [&a, &b] {
        assert_eq!(
            LEVELDB.verify(&node.at("work")),
            keys(&["first", "second", "third"])
        );
        assert_eq!(node.read("work/db/notes.txt"), "one\n2\nthree\n");
        assert_eq!(list_conflicts(node), []);
        assert!(!node.status().warnings.join("\n").contains("cannot open it"));
    }
}

#[needs::fuse]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn a_program_that_writes_on_after_another_node_has_used_its_store_causes_a_conflict() {
    write_on_after_another_node(|_| ());
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn a_restart_does_not_hide_that_a_store_has_changed_under_its_program() {
    write_on_after_another_node(|node| drop(node.cli(&["node", "restart"])));
}

fn write_on_after_another_node(meanwhile: fn(&RunningNode)) {
    let lab = TestCluster::new();
    let [a, b] = start_with_leveldb(&lab);
    let script = r#"/usr/bin/python3 -u -c 'import plyvel, sys
db = plyvel.DB("db")
for line in sys.stdin:
    db.put(line.strip().encode(), b"value", sync=True)
    print("done")'"#;
    let mut command = programs::command(script, &a.at("work"), &lab.dir("home"));
    let mut program = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    let mut answers = BufReader::new(program.stdout.take().expect("a pipe")).lines();
    let mut put = |key: &str| {
        writeln!(program.stdin.as_ref().expect("a pipe"), "{key}").expect("sent");
        answers.next().expect("an answer").expect("read");
        a.cli(&["sync"]);
        converge(&[&a, &b]);
    };

    put("before");
    LEVELDB.put(&b.at("work"), "elsewhere");
    converge(&[&a, &b]);
    assert_eq!(list_conflicts(&a), []);
    meanwhile(&a);
    put("after");
    assert!(program.wait().expect("ended").success());

    converge(&[&a, &b]);
    let [conflict] = &list_conflicts(&b)[..] else {
        panic!("{:?}", list_conflicts(&b));
    };
    assert!(conflict.store.as_ref().expect("a store").changed);
    let states = conflict
        .copies
        .iter()
        .map(|side| LEVELDB.verify(&side_directory(&b, side)));
    let expected = [
        keys(&["first", "before"]),
        keys(&["first", "before", "elsewhere"]),
    ];
    assert_eq!(Vec::from_iter(states), expected);
}

#[needs::fuse]
#[needs::programs("mdb_load")]
#[test]
fn readers_on_two_nodes_and_writers_in_an_ordered_directory_cause_no_conflict() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    fs::create_dir(a.at("work")).expect("created");
    run_script(LMDB.create, &a.at("work"), &[]);
    LMDB.put(&a.at("work"), "key-1");
    work_apart(&a, &b, || {
        LMDB.put(&a.at("work"), "key-2");
        run_script(LMDB.read, &b.at("work"), &[]);
    });
    assert_eq!(list_conflicts(&b), []);
    assert_eq!(LMDB.verify(&b.at("work")), keys(&["key-1", "key-2"]));

    a.write(".gitattributes", "turns store\n");
    fs::create_dir(a.at("turns")).expect("created");
    a.write("turns/a", "");
    a.cli(&["order", a.at("turns").to_str().expect("text")]);
    converge(&[&a, &b]);
    let mut open = File::options()
        .append(true)
        .open(a.at("turns/a"))
        .expect("opened");
    b.write("turns/b", "b");
    a.wait_for("turns/b", "b");
    open.write_all(b"a").expect("written");
    drop(open);
    b.wait_for("turns/a", "a");
    converge(&[&a, &b]);
    assert_eq!(list_conflicts(&b), []);
}

#[needs::fuse]
#[test]
fn the_sides_outlast_cuts_and_expiry_but_not_a_purge() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.write(".gitattributes", "vault store\nvault/* large=16kb\n");
    fs::create_dir(a.at("vault")).expect("created");
    a.write("vault/index", "empty");
    let contents = [1, 2].map(|seed| noise(seed, 100_000));
    work_apart(&a, &b, || {
        for (node, content) in [&a, &b].into_iter().zip(&contents) {
            node.write(&format!("vault/{}", node.name()), content);
            node.write("vault/index", node.name());
        }
    });
    a.cli(&["sync"]);
    b.cli(&["sync"]);
    fs::remove_dir_all(a.at("vault")).expect("removed");
    a.write("old", "an expired version");
    a.wait_committed();
    a.write("old", "the current version");
    a.prune_history("1s");
    converge(&[&a, &b]);
    for node in [&a, &b] {
        let is_cut = || {
            node.cli(&["node", "gc"]);
            !crate::retention::history::stores(node, "an expired version")
        };
        wait_until(SOON, is_cut, || node.cli(&["volume", "retention"]));
    }

    let c = lab.node("c").join(&a.invite(1)).start();
    converge(&[&a, &b, &c]);
    let conflict = list_conflicts(&c).remove(0);
    assert_eq!(conflict.main, None);
    for (node, content) in [&a, &b].into_iter().zip(&contents) {
        let side = conflict.copies.iter().find(|side| side.name == node.name());
        let side = c.at(side.expect("a side").path.to_string());
        assert_eq!(
            fs::read_to_string(side.join("index")).expect("read"),
            node.name()
        );
        assert!(fs::read(side.join(node.name())).expect("read") == *content);
    }

    let purged = format!("vault/{}", b.name());
    a.cli(&["volume", "purge", "--volume", "cell", &purged, "--yes"]);
    converge(&[&a, &b, &c]);
    let conflict = list_conflicts(&c).remove(0);
    let of_b = conflict.copies.iter().find(|side| side.name == b.name());
    assert_eq!(
        conflict.store.expect("a store").incomplete,
        [of_b.expect("a side").path.clone()]
    );
    let refusal = resolve(&c, "vault", b.name()).expect_err("incomplete");
    assert!(
        refusal.contains(&purged) && refusal.contains("purged"),
        "{refusal}"
    );
    resolve(&c, "vault", a.name()).expect("settled");
    b.wait_for("vault/index", a.name());
    assert!(fs::read(b.at("vault").join(a.name())).expect("read") == contents[0]);
}

#[needs::fuse]
#[test]
fn a_side_is_not_taken_while_no_connected_node_has_its_content() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab
        .node("b")
        .join(&a.invite(1))
        .args(["--keep", "none"])
        .start();
    a.write(".gitattributes", "vault/** store large=16kb\n");
    fs::create_dir(a.at("vault")).expect("created");
    work_apart(&a, &b, || {
        a.write("vault/large", noise(1, 100_000));
        b.write("vault/small", "small");
    });
    let a = a.stop();
    let refusal = resolve(&b, "vault", "a").expect_err("the content is away");
    assert!(
        refusal.contains("vault/large") && refusal.contains("no connected node"),
        "{refusal}"
    );
    assert!(b.at("vault/small").exists());

    let a = a.start();
    wait_until(SOON, || resolve(&b, "vault", "a").is_ok(), || b.log());
    a.wait_gone("vault/small");
}

#[needs::fuse]
#[needs::programs("duckdb")]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn logs_follow_their_store_against_the_rules_for_local_paths_and_through_a_restore() {
    let lab = TestCluster::new();
    let [a, b] = start_with_leveldb(&lab);
    a.write(".cellfsignore", "*.log\n*.wal\n*.sst\n");
    LEVELDB.put(&a.at("work"), "second");
    run_script(DUCKDB.create, &a.at("work"), &[]);
    DUCKDB.put(&a.at("work"), "key-2");
    converge(&[&a, &b]);
    let log: serde_json::Value =
        serde_json::from_str(&a.cli(&["log", "--json", "--volume", "cell"])).expect("JSON");
    let earlier = log["log"][0]["id"].as_str().expect("a commit");
    DUCKDB.put(&a.at("work"), "key-3");
    converge(&[&a, &b]);
    assert_eq!(LEVELDB.verify(&b.at("work")), keys(&["first", "second"]));
    assert_eq!(DUCKDB.verify(&b.at("work")), keys(&["key-2", "key-3"]));
    a.cli(&[
        "restore",
        "--volume",
        "cell",
        "work/app.db",
        "--at",
        earlier,
    ]);
    assert_eq!(DUCKDB.verify(&a.at("work")), keys(&["key-2"]));

    let is_warned = || {
        a.status()
            .warnings
            .iter()
            .any(|warning| warning.contains("only a part of"))
    };
    assert!(!is_warned());
    a.write("work/db/000099.sst", "table");
    assert!(is_warned());
}

#[needs::fuse]
#[test]
fn a_store_is_not_replaced_under_a_lock_or_without_the_data_behind_a_link() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    harness::shell::sh(
        a.dir(),
        "mkdir -p pg/global pg/pg_tblspc; touch pg/PG_VERSION pg/global/pg_control",
    );
    work_apart(&a, &b, || {
        a.write("pg/global/pg_control", "a");
        b.write("pg/global/pg_control", "b");
        std::os::unix::fs::symlink("../../space", b.at("pg/pg_tblspc/1")).expect("linked");
    });
    let refusal = resolve(&a, "pg", b.name()).expect_err("the side has a link");
    assert!(
        refusal.contains("pg/pg_tblspc/1 is a symbolic link"),
        "{refusal}"
    );
    a.write("pg/postmaster.pid", "1");
    let refusal = resolve(&a, "pg", a.name()).expect_err("the store is locked");
    assert!(refusal.contains("pg/postmaster.pid"), "{refusal}");
    fs::remove_file(a.at("pg/postmaster.pid")).expect("removed");
    resolve(&a, "pg", a.name()).expect("settled");
    b.wait_for("pg/global/pg_control", "a");
}

#[needs::fuse]
#[test]
fn a_side_is_not_taken_while_a_local_file_is_in_its_way() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.write(".gitattributes", "vault store\n");
    a.write(".cellfsignore", "*.local\n");
    fs::create_dir(a.at("vault")).expect("created");
    work_apart(&a, &b, || {
        fs::create_dir(a.at("vault/index")).expect("created");
        a.write("vault/index/notes.local", "local");
        b.write("vault/index", "file");
    });
    let refusal = resolve(&a, "vault", b.name()).expect_err("the directory must stay");
    assert!(refusal.contains("vault/index/notes.local"), "{refusal}");
    fs::remove_file(a.at("vault/index/notes.local")).expect("removed");
    resolve(&a, "vault", b.name()).expect("settled");
    assert_eq!(a.read("vault/index"), "file");
}

#[needs::fuse]
#[test]
fn an_unsettled_store_can_be_listed_moved_and_removed_but_not_opened() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    harness::shell::sh(a.dir(), "mkdir db; echo -n MANIFEST-1 >db/CURRENT");
    work_apart(&a, &b, || {
        a.write("db/000003.log", "a");
        b.write("db/000004.log", "b");
    });
    let assert_refused = |path: PathBuf| {
        for write in [false, true] {
            let opened = File::options().read(true).write(write).open(&path);
            assert_eq!(
                opened.expect_err("refused").kind(),
                std::io::ErrorKind::ResourceBusy
            );
        }
    };
    assert_refused(a.at("db/CURRENT"));
    assert_eq!(a.read(".cellfs/at/main/db/000004.log"), "b");
    let b = b.stop().start();
    assert_refused(b.at("db/CURRENT"));

    fs::rename(a.at("db"), a.at("moved")).expect("moved");
    assert_refused(a.at("moved/CURRENT"));
    assert_eq!(fs::read_dir(a.at("moved")).expect("listed").count(), 3);
    fs::remove_dir_all(a.at("moved")).expect("removed");
    converge(&[&a, &b]);
    let path = list_conflicts(&a).remove(0).path.to_string();
    resolve(&a, &path, b.name()).expect("settled");
    assert_eq!(a.read(&format!("{path}/000004.log")), "b");
}

#[needs::fuse]
#[test]
fn a_log_that_follows_a_conflict_stays_only_with_its_own_version() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!() };
    a.write("first", "");
    work_apart(a, b, || {
        for (node, name) in [(a, "kept"), (a, "replaced"), (b, "kept"), (b, "replaced")] {
            node.write(name, format!("\0{}", node.name()));
        }
    });
    for (name, conflict) in ["kept", "replaced"].into_iter().zip(list_conflicts(a)) {
        let log = format!("{name}.wal");
        a.write(&log, "rows");
        converge(&[a, b]);
        let main = conflict.main.as_ref().expect("a version");
        let chosen = if name == "kept" {
            main
        } else {
            &conflict.copies[0]
        };
        resolve(a, name, &chosen.name).expect("resolved");
        assert_eq!(a.at(&log).exists(), name == "kept");
    }
    assert_eq!(list_conflicts(a), []);
}
