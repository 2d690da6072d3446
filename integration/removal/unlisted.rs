//! What a purge does to other paths, and to the work of a node that was away.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::clock::now_ms;
use cellfs_base::path::VolumePath;
use cellfs_model::record::removal::findings::UnlistedFate;
use cellfs_removal::LocalHistoryPlan;
use cellfs_removal::{PurgePlan, PurgeSelection};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};
use cellfs_volume::fs::{RawFolderName, RenameMode};
use cellfs_volume::inodes::inode::ROOT_INO;
use harness::git;

use crate::local_cell::{
    FileTexts, LocalCell, ROOT_USER, missing_objects, open_for_writing, visible_refs,
};

const SECRET: &str = "hunter2\n";

fn texts(files: &[(&str, &str)]) -> FileTexts {
    let own = |(path, text): &(&str, &str)| ((*path).to_owned(), (*text).to_owned());
    files.iter().map(own).collect()
}

/// Two nodes that both have the files `key` and `readme`.
fn cell_with_key() -> LocalCell {
    let cell = LocalCell::new(2);
    cell.write(0, "readme", Some("readme\n"));
    cell.write(0, "key", Some(SECRET));
    cell.spread(0);
    cell
}

fn purge(cell: &LocalCell, node: usize, path: &str, before_ms: Option<u64>) -> PurgePlan {
    let path = VolumePath::new(path.as_bytes()).expect("a path");
    let volume = &cell.nodes[node];
    let selection = PurgeSelection::Versions(path, before_ms);
    let plan = volume.plan_purge(&selection).expect("planned");
    assert!(
        volume
            .commit_purge(selection, plan.clone())
            .expect("purged")
    );
    prune(cell);
    plan
}

fn prune(cell: &LocalCell) {
    for volume in &cell.nodes {
        if volume.needs_prune().expect("checked") {
            let removals = volume.remover.removals().expect("removals");
            assert!(
                volume
                    .prune(removals, Arc::new(Vec::new), &LocalHistoryPlan::default())
                    .expect("pruned")
            );
        }
    }
}

/// Lets node 1 return. Node 0 fetches before node 1 has pruned.
fn reunite(cell: &LocalCell) {
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        cell.fetch(from, to).expect("fetched");
    }
    prune(cell);
    assert_eq!(cell.folder_files(0), cell.folder_files(1));
    cell.nodes
        .iter()
        .for_each(|volume| git::fsck(volume.repo.path()));
}

fn rename(cell: &LocalCell, node: usize, from: &str, to: &str) {
    let from = RawFolderName::new(ROOT_INO, from.as_bytes());
    let to = RawFolderName::new(ROOT_INO, to.as_bytes());
    let renamed = cell.folder(node).rename(from, to, RenameMode::Replace);
    renamed.expect("renamed");
    cell.nodes[node].flush_all().expect("committed");
}

fn push_branch(cell: &LocalCell, node: usize, files: &[(&str, &str)]) {
    let base = cell.pull(node, None);
    let new = cell.commit(base, cell.tree(&texts(files)));
    let update = cell.update(node, "refs/heads/side", Some(new));
    assert_eq!(cell.send(node, vec![update], false), [Ok(())]);
}

fn branch_files(cell: &LocalCell, node: usize) -> FileTexts {
    cell.read_default(node);
    let repo = &cell.nodes[node].repo;
    let tip = visible_refs(repo)["refs/heads/side"];
    for (id, object) in missing_objects(&**repo, vec![tip], |_| false) {
        cell.objects.insert(id, object);
    }
    cell.commit_files(Some(tip))
}

/// Counts the nodes that have a text.
fn copies(cell: &LocalCell, text: &str) -> usize {
    let id = id_of(ObjectKind::Blob, text.as_bytes());
    let nodes = cell.nodes.iter();
    nodes
        .filter(|node| node.repo.has(&id).expect("readable"))
        .count()
}

/// Returns the paths that node 0 names as kept, and those that it names as removed.
fn named(cell: &LocalCell) -> [String; 2] {
    let removals = cell.nodes[0].remover.removals().expect("removals");
    let kept: Vec<_> = removals.kept_versions().collect();
    [kept, removals.unlisted(UnlistedFate::Removed).collect()].map(|all| {
        let paths = all
            .iter()
            .map(|kept| String::from_utf8_lossy(&kept.version.path));
        Vec::from_iter(BTreeSet::from_iter(paths)).join(" ")
    })
}

#[test]
fn plan_lists_other_paths_in_branches_and_in_the_history() {
    let cell = cell_with_key();
    cell.write(0, "d/deleted", Some(SECRET));
    cell.write(0, "d/deleted", None);
    push_branch(&cell, 0, &[("vendor/key", SECRET), ("readme", "readme\n")]);
    let listed = purge(&cell, 0, "key", None).other_paths;
    let listed = listed.iter().map(|(path, name)| format!("{path} {name:?}"));
    assert_eq!(
        Vec::from_iter(listed),
        ["d/deleted None", "vendor/key Some(\"refs/heads/side\")"]
    );
}

#[test]
fn whole_path_loses_the_versions_of_a_returning_node_and_lists_them() {
    let cell = cell_with_key();
    cell.write(1, "key", Some("edited\n"));
    cell.write(1, "key.tmp", Some("saved\n"));
    rename(&cell, 1, "key.tmp", "key");
    purge(&cell, 0, "key", None);
    cell.write(0, "key", Some("replacement\n"));
    reunite(&cell);
    let expected = [("key", "replacement\n"), ("readme", "readme\n")];
    assert_eq!(cell.folder_files(0), texts(&expected));
    assert_eq!(
        [SECRET, "edited\n", "saved\n"].map(|text| copies(&cell, text)),
        [0; 3]
    );
    assert_eq!(named(&cell), ["", "key key.tmp"]);
}

#[test]
fn other_paths_keep_content_that_a_returning_node_also_put_at_the_purged_path() {
    let cell = cell_with_key();
    cell.write(0, "notes", Some("known\n"));
    cell.write(0, "notes", None);
    cell.write(1, "draft", Some("earlier\n"));
    cell.write(1, "key", Some("earlier\n"));
    cell.write(1, "draft", Some("current\n"));
    for text in ["known\n", "current\n"] {
        cell.write(1, "key", Some(text));
    }
    purge(&cell, 0, "key", None);
    reunite(&cell);
    let expected = [("draft", "current\n"), ("readme", "readme\n")];
    assert_eq!(cell.folder_files(0), texts(&expected));
    assert_eq!(
        ["known\n", "earlier\n", SECRET].map(|text| copies(&cell, text)),
        [2, 2, 0]
    );
    assert_eq!(named(&cell), ["draft notes", "key"]);
}

#[test]
fn copies_of_purged_content_on_a_returning_node_stay_until_the_next_purge() {
    for way in ["copy", "move", "branch"] {
        let mut cell = cell_with_key();
        let old = cell.pull(0, None);
        match way {
            "copy" => cell.write(1, "mine", Some(SECRET)),
            "move" => rename(&cell, 1, "key", "mine"),
            _ => push_branch(&cell, 1, &[("key", SECRET), ("mine", SECRET)]),
        }
        purge(&cell, 0, "key", None);
        reunite(&cell);
        cell.restart();
        prune(&cell);
        let mut files = cell.folder_files(0);
        assert_eq!(cell.commit_files(cell.read_default(0)), files);
        files.remove("readme");
        if way == "branch" {
            files.extend(branch_files(&cell, 0));
        }
        assert_eq!(files, texts(&[("mine", SECRET)]), "{way}");
        assert_eq!(named(&cell), ["mine", ""], "{way}");

        let update = cell.update(0, "refs/tags/old", old);
        let refusal = cell.send(0, vec![update], false).remove(0);
        assert!(refusal.is_err_and(|why| why.contains("purged")), "{way}");

        purge(&cell, 0, "mine", None);
        reunite(&cell);
        assert_eq!(
            (copies(&cell, SECRET), named(&cell)),
            (0, ["", ""].map(String::from)),
            "{way}"
        );
    }
}

#[test]
fn copy_survives_when_each_node_has_a_purge_that_the_other_lacks() {
    let cell = cell_with_key();
    cell.write(0, "mine", Some(SECRET));
    purge(&cell, 0, "readme", None);
    purge(&cell, 1, "key", None);
    reunite(&cell);
    assert_eq!(cell.folder_files(1), texts(&[("mine", SECRET)]));
    assert_eq!(named(&cell), ["mine", ""]);
}

#[test]
fn later_versions_of_a_returning_node_outlast_a_purge_of_earlier_versions() {
    let cell = cell_with_key();
    let edits = ["hunter2\nfirst edit\n", "hunter2\nsecond edit\n"];
    edits
        .iter()
        .for_each(|text| cell.write(1, "key", Some(text)));
    cell.write(0, "key", Some("clean\n"));
    purge(&cell, 0, "key", Some(now_ms() + 60_000));
    reunite(&cell);
    assert!(cell.folder_files(0).values().any(|text| text == edits[1]));
    assert_eq!(
        [SECRET, edits[0], edits[1]].map(|text| copies(&cell, text)),
        [0, 2, 2]
    );
    let removals = cell.nodes[0].remover.removals().expect("removals");
    assert_eq!(
        BTreeSet::from_iter(removals.kept_versions().map(|kept| kept.version.blob)),
        edits
            .map(|text| id_of(ObjectKind::Blob, text.as_bytes()))
            .into()
    );
}

/// Lets each of the two nodes learn of the purge of the other.
fn exchange_purges(cell: &LocalCell) {
    reunite(cell);
    reunite(cell);
}

#[test]
fn path_that_is_written_after_its_purge_keeps_content_that_another_purge_takes_from_a_copy() {
    for is_current in [true, false] {
        let cell = cell_with_key();
        purge(&cell, 0, "key", None);
        cell.write(0, "key", Some("replacement\n"));
        cell.write(0, "readme", Some("replacement\n"));
        let last = if is_current {
            "replacement\n"
        } else {
            "last\n"
        };
        cell.write(0, "key", Some(last));
        purge(&cell, 1, "readme", None);
        exchange_purges(&cell);
        assert_eq!(cell.folder_files(1), texts(&[("key", last)]));
        assert_eq!(copies(&cell, "replacement\n"), 2);
        assert_eq!(named(&cell), ["key", "readme"]);
    }
}

#[test]
fn content_goes_when_each_node_wrote_it_to_the_path_that_the_other_purges() {
    let cell = cell_with_key();
    cell.write(0, "readme", Some("twin\n"));
    cell.write(1, "key", Some("twin\n"));
    purge(&cell, 0, "key", None);
    purge(&cell, 1, "readme", None);
    exchange_purges(&cell);
    assert_eq!(cell.folder_files(1), texts(&[]));
    assert_eq!(named(&cell), ["", "key readme"]);
    assert_eq!(copies(&cell, "twin\n"), 0);
}

#[test]
fn new_documents_in_a_purged_directory_stay_until_the_next_purge() {
    let mut cell = cell_with_key();
    for (path, text) in [("d/passport", "passport\n"), ("d/scan", "first scan\n")] {
        cell.write(0, path, Some(text));
    }
    cell.write(0, "d/scan", None);
    cell.spread(0);
    purge(&cell, 0, "d", None);
    cell.write(1, "d/passport", Some("passport, edited\n"));
    cell.write(1, "d/thesis", Some("draft\n"));
    cell.write(1, "d/thesis", Some("thesis\n"));
    // The purge has listed an earlier file of this name.
    cell.write(1, "d/scan", Some("second scan\n"));
    reunite(&cell);
    cell.restart();
    prune(&cell);

    let mut files = cell.folder_files(0);
    assert_eq!(cell.commit_files(cell.read_default(0)), files);
    files.retain(|path, _| path.starts_with("d/"));
    let expected = [("d/scan", "second scan\n"), ("d/thesis", "thesis\n")];
    assert_eq!(files, texts(&expected));
    let counts = ["passport, edited\n", "first scan\n", "draft\n"].map(|text| copies(&cell, text));
    assert_eq!(counts, [0, 0, 2]);
    assert_eq!(named(&cell), ["d/scan d/thesis", "d/passport"]);

    purge(&cell, 0, "d/thesis", None);
    reunite(&cell);
    assert_eq!(
        ["draft\n", "thesis\n"].map(|text| copies(&cell, text)),
        [0; 2]
    );
    assert_eq!(named(&cell)[0], "d/scan");
}

#[test]
fn new_document_keeps_content_that_a_second_purge_takes_from_a_listed_file() {
    let cell = cell_with_key();
    cell.write(0, "d/passport", Some("passport\n"));
    cell.spread(0);
    purge(&cell, 0, "d", None);
    purge(&cell, 0, "readme", None);
    cell.write(1, "d/new", Some("new\n"));
    cell.write(1, "readme", Some("new\n"));
    reunite(&cell);
    assert_eq!(
        cell.folder_files(0),
        texts(&[("d/new", "new\n"), ("key", SECRET)])
    );
    assert_eq!(named(&cell), ["d/new", "readme"]);
}

#[test]
fn new_document_goes_if_a_concurrent_purge_has_listed_it() {
    let cell = LocalCell::new(3);
    cell.write(0, "d/passport", Some("passport\n"));
    cell.spread(0);
    cell.write(1, "d/new", Some(SECRET));
    cell.fetch(1, 2).expect("fetched");
    purge(&cell, 2, "d", None);
    purge(&cell, 0, "d", None);
    reunite(&cell);
    assert_eq!(named(&cell), ["d/new", ""]);

    for (from, to) in [(2, 1), (1, 2), (1, 0)] {
        cell.fetch(from, to).expect("fetched");
    }
    prune(&cell);
    assert_eq!(copies(&cell, SECRET), 0);
    assert_eq!(named(&cell), ["", ""]);
}

#[test]
fn only_the_logs_of_a_listed_database_go_with_it() {
    let cell = cell_with_key();
    cell.write(0, "d/travel", Some("plans\n"));
    cell.write(0, "d/db", Some("SQLite format 3\0"));
    cell.spread(0);
    purge(&cell, 0, "d", None);
    let diaries = [("d/db-journal", "notes\n"), ("d/travel-journal", "diary\n")];
    for (path, text) in diaries {
        cell.write(1, path, Some(text));
    }
    cell.write(1, "d/db-wal", Some("rows\0"));
    reunite(&cell);
    let mut files = cell.folder_files(0);
    files.retain(|path, _| path.starts_with("d/"));
    assert_eq!(files, texts(&diaries));
    assert_eq!(copies(&cell, "rows\0"), 0);
    assert_eq!(named(&cell), ["d/db-journal d/travel-journal", "d/db-wal"]);
}

#[test]
fn file_that_is_created_again_within_one_commit_stays_unless_it_resembles_the_listed_one() {
    for (text, stays) in [("unrelated\n", true), ("port=2\nhunter2\n", false)] {
        let cell = cell_with_key();
        purge(&cell, 0, "key", None);
        let folder = cell.folder(1);
        // The worker would otherwise often commit the removal alone, which makes any content a new document.
        let recreation = cell.nodes[1].while_quiescent(move || {
            folder.unlink(ROOT_INO, b"key").expect("removed");
            let file = folder.create(ROOT_INO, b"key", 0o644, ROOT_USER);
            let ino = file.expect("created").ino;
            folder.write(ino, 0, text.as_bytes()).expect("written");
            folder.release(ino, true);
        });
        recreation.expect("a worker");
        cell.nodes[1].flush_all().expect("committed");
        reunite(&cell);
        let current = cell.folder_files(0).remove("key");
        assert_eq!(current.as_deref(), stays.then_some(text));
        assert_eq!(copies(&cell, text), if stays { 2 } else { 0 });
        assert_eq!(copies(&cell, SECRET), 0);
        assert_eq!(named(&cell), if stays { ["key", ""] } else { ["", "key"] });
    }
}

#[test]
fn document_that_is_moved_over_a_listed_file_stays() {
    for (names, holder) in [
        (&["essay", "key"][..], "key"),
        (&["essay", "key.tmp", "key"], "essay"),
    ] {
        let cell = cell_with_key();
        purge(&cell, 0, "key", None);
        cell.write(1, "essay", Some("essay\n"));
        for pair in names.windows(2) {
            rename(&cell, 1, pair[0], pair[1]);
        }
        reunite(&cell);
        assert_eq!(cell.folder_files(0).contains_key("key"), holder == "key");
        assert_eq!([SECRET, "essay\n"].map(|text| copies(&cell, text)), [0, 2]);
        assert_eq!(named(&cell)[0], holder);
    }
}

#[test]
fn document_that_is_edited_while_its_directory_takes_the_purged_path_stays() {
    let cell = cell_with_key();
    cell.write(0, "site/config", Some("port=1\n"));
    cell.write(0, "next/config", Some("a thesis\n"));
    cell.spread(0);
    purge(&cell, 0, "site", None);

    // One commit must have all steps.
    let folder = cell.folder(1);
    let exchange = cell.nodes[1].while_quiescent(move || {
        let find = |dir, name: &[u8]| folder.lookup(dir, name).unwrap().expect("an entry").ino;
        let thesis = find(find(ROOT_INO, b"next"), b"config");
        open_for_writing(&folder, thesis, false);
        folder.write(thesis, 9, b"more work\n").expect("written");
        folder.release(thesis, true);

        let site = find(ROOT_INO, b"site");
        folder.unlink(site, b"config").expect("removed");
        folder.rmdir(ROOT_INO, b"site").expect("removed");
        let [from, to] = [b"next", b"site"].map(|name| RawFolderName::new(ROOT_INO, name));
        let renamed = folder.rename(from, to, RenameMode::Replace);
        renamed.expect("renamed");
    });
    exchange.expect("a worker");
    cell.nodes[1].flush_all().expect("committed");
    reunite(&cell);

    let current = cell.folder_files(0).remove("site/config");
    assert_eq!(current.as_deref(), Some("a thesis\nmore work\n"));
    assert_eq!(copies(&cell, "port=1\n"), 0);
    assert_eq!(named(&cell)[0], "site/config");
}
