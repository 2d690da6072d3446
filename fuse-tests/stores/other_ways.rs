//! Changes of a store that no program makes in a folder: pushes, restores and adoptions.

use std::fs::{self, File};
use std::path::Path;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::programs::{LEVELDB, run_script};
use super::{converge, keys, list_conflicts, resolve, side_directory, start_with_leveldb};

const GIT: &str = "git -c user.name=pusher -c user.email=pusher@example.com";

fn push(clone: &Path) {
    sh(
        clone,
        &format!("git add -A; {GIT} commit -qm work; git push -q"),
    );
}

/// Returns the keys of each side, with the path that chooses the side.
fn read_sides(node: &RunningNode) -> Vec<(Vec<String>, String)> {
    let [conflict] = &list_conflicts(node)[..] else {
        panic!("{:?}", list_conflicts(node));
    };
    let mut sides = Vec::from_iter(conflict.copies.iter().map(|side| {
        let keys = LEVELDB.verify(&side_directory(node, side));
        (Vec::from_iter(keys), side.path.to_string())
    }));
    sides.sort();
    sides
}

#[needs::fuse]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn a_push_from_a_stale_clone_is_a_side_that_outlasts_a_cut() {
    let lab = TestCluster::new();
    let [a, b] = start_with_leveldb(&lab);
    let clone = lab.path("clone");
    let url = a.cli(&["volume", "url", "--write"]);
    sh(
        &lab.path(""),
        &format!("git clone -q '{}' clone", url.trim()),
    );

    // A push that meets only changes of other files is no conflict.
    a.write("other", "text");
    a.wait_committed();
    LEVELDB.put(&clone.join("work"), "one");
    push(&clone);
    assert_eq!(list_conflicts(&a), []);

    LEVELDB.put(&a.at("work"), "folder");
    a.wait_committed();
    for key in ["two", "three"] {
        LEVELDB.put(&clone.join("work"), key);
        push(&clone);
    }
    fs::write(
        clone.join("note"),
        "a further push replaces the state of the pusher",
    )
    .expect("written");
    push(&clone);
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

    let [(in_folder, _), (pushed, path)] = read_sides(&b).try_into().expect("two sides");
    assert_eq!(in_folder, ["first", "folder", "one"]);
    assert_eq!(pushed, ["first", "one", "three", "two"]);
    resolve(&b, "work/db", &path).expect("settled");
    converge(&[&a, &b]);
    assert_eq!(list_conflicts(&a), []);
    assert_eq!(
        LEVELDB.verify(&a.at("work")),
        keys(&["first", "one", "two", "three"])
    );
}

#[needs::fuse]
#[test]
fn a_restore_refuses_a_store_that_is_open_or_locked() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    sh(
        a.dir(),
        "mkdir -p pg/global; touch pg/PG_VERSION; echo -n old | tee pg/global/pg_control >note",
    );
    a.wait_committed();
    let log = crate::conflicts::json(&a, &["log", "--volume", "cell"]);
    let earlier = log["log"][0]["id"].as_str().expect("a commit");
    a.write("pg/global/pg_control", "new");
    a.write("note", "new");
    let restore = |path: &str| {
        a.try_cli(&[
            "restore", "--volume", "cell", path, "--at", earlier, "--yes",
        ])
    };
    let assert_refused = |path: &str, reason: &str| {
        let output = restore(path);
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(reason),
            "{output:?}"
        );
        assert!(!output.status.success());
        assert_eq!(a.read("pg/global/pg_control"), "new");
    };

    let open = File::open(a.at("pg/PG_VERSION")).expect("opened");
    for path in [".", "pg", "pg/global/pg_control"] {
        assert_refused(path, "a program has pg/PG_VERSION open");
    }
    assert!(restore("note").status.success());
    drop(open);
    a.write("pg/postmaster.pid", "1");
    assert_refused("pg", "pg/postmaster.pid");
    fs::remove_file(a.at("pg/postmaster.pid")).expect("removed");
    assert!(restore("pg").status.success());
    assert_eq!(a.read("pg/global/pg_control"), "old");
}

#[needs::fuse]
#[needs::files("/usr/lib/python3/dist-packages/plyvel")]
#[test]
fn an_adoption_completes_a_store_but_does_not_mix_two_states() {
    let lab = TestCluster::new();
    let setup = lab.node("a");
    let create = |dir: &Path, key: &str| {
        fs::create_dir_all(dir).expect("created");
        run_script(LEVELDB.create, dir, &[]);
        LEVELDB.put(dir, key);
    };
    create(&setup.dir.join("rival"), "original");
    create(&lab.path("half"), "original");
    sh(
        &setup.dir,
        &format!(
            "echo -n text >rival/db/notes.txt; cp -a {} .",
            lab.path("half").display()
        ),
    );
    let a = setup.start();
    create(&a.at("rival"), "folder");
    LEVELDB.put(&a.at("rival"), "more");
    // The folder never has the log, because an adoption would not bring a deleted one back.
    sh(&lab.path(""), "rm half/db/*.log; cp -a half a.mnt");

    let output = crate::adoption::try_adopt(&a);
    let messages = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        messages.contains("rival/db: the folder has another state"),
        "{messages}"
    );
    assert_eq!(list_conflicts(&a), []);
    assert_eq!(a.read("rival/db/notes.txt"), "text");
    assert_eq!(LEVELDB.verify(&a.at("rival")), keys(&["folder", "more"]));
    assert_eq!(LEVELDB.verify(&a.at("half")), keys(&["original"]));

    fs::rename(a.at("rival/db"), a.at("kept")).expect("renamed");
    assert!(crate::adoption::try_adopt(&a).status.success());
    assert_eq!(LEVELDB.verify(&a.at("rival")), keys(&["original"]));
}
