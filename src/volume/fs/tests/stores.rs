//! Stores that several nodes change: which meetings make an entry, and what settling one does.

mod random;

use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordStore;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::RecordChange;
use cellfs_past::VolumeHistory;
use cellfs_past::conflicts::PathConflict;
use cellfs_past::stores::StoreChoice;
use cellfs_programs::OvertakenGroup;
use cellfs_programs::stores::finder::StoreFinder;
use cellfs_programs::stores::note::StoreIdentity;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use super::*;
use crate::ChangeRequest;
use crate::committing::latest_rules::adopt_latest_rules;
use crate::fs::history_tip;

/// Nodes of a cell that has the latest rules.
struct StoreTestCell {
    nodes: Vec<VolumeFs>,
    _dir: tempfile::TempDir,
}

impl StoreTestCell {
    /// Starts nodes that all have `files`, in the form that [`change`] takes.
    fn new(count: u8, files: &[&str]) -> Self {
        Self::opened_by(volume, count, files)
    }

    fn opened_by(open: fn(&Path, u8) -> Arc<Volume>, count: u8, files: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let nodes = (1..=count).map(|n| fs(&open(&dir.path().join(n.to_string()), n)));
        let nodes = nodes.collect();
        let cell = Self { nodes, _dir: dir };
        change(&cell.nodes[0], files);
        cell.meet();
        cell
    }

    fn meet(&self) {
        // The second round spreads the corrections of the first.
        for _ in 0..3 {
            for from in &self.nodes {
                for to in &self.nodes {
                    pull(from.volume(), to.volume());
                }
            }
        }
    }

    /// Returns the conflicts, which all nodes must list alike.
    fn listed(&self) -> Vec<String> {
        let first = describe_conflicts(&self.nodes[0]);
        for node in &self.nodes[1..] {
            assert_eq!(describe_conflicts(node), first);
        }
        first
    }
}

impl Drop for StoreTestCell {
    fn drop(&mut self) {
        for node in &self.nodes {
            node.volume().stop().unwrap();
        }
    }
}

fn remove_all(f: &VolumeFs, path: &str) {
    let (dir, name) = split(path);
    let ino = walk(f, path);
    if f.getattr(ino).unwrap().kind != FileKind::Dir {
        return f.unlink(walk(f, dir), name.as_bytes()).unwrap();
    }
    for entry in f.list(ino).unwrap() {
        remove_all(f, &format!("{path}/{}", entry.name));
    }
    f.rmdir(walk(f, dir), name.as_bytes()).unwrap();
}

/// Commits steps of the forms `PATH=TEXT`, `PATH>NEW` for a move, and `PATH` for a removal.
fn change(f: &VolumeFs, steps: &[&str]) {
    for step in steps {
        if let Some((path, text)) = step.split_once('=') {
            let names = split(path).0.split('/').filter(|name| !name.is_empty());
            names.fold(ROOT_INO, |dir, name| {
                match f.lookup(dir, name.as_bytes()).unwrap() {
                    Some(found) => found.ino,
                    None => f.mkdir(dir, name.as_bytes(), 0o755, ME).unwrap().ino,
                }
            });
            put(f, path, text);
        } else if let Some((from, to)) = step.split_once('>') {
            let [from, to] = [from, to]
                .map(split)
                .map(|(dir, name)| RawFolderName::new(walk(f, dir), name.as_bytes()));
            f.rename(from, to, RenameMode::Replace).unwrap();
        } else {
            remove_all(f, step);
        }
    }
    f.volume().flush_all().unwrap();
}

fn history_of(f: &VolumeFs) -> VolumeHistory {
    VolumeHistory::new(f.volume().repo.clone())
}

fn list_conflicts(f: &VolumeFs) -> Vec<PathConflict> {
    let now = history_tip(&f.volume().view());
    history_of(f).conflicts(&now).unwrap().to_vec()
}

/// Describes the conflict of a file by its path, and that of a store as `PATH: FORMAT NODE...`.
fn describe_conflicts(f: &VolumeFs) -> Vec<String> {
    let describe = |conflict: PathConflict| {
        let Some(store) = conflict.store else {
            return conflict.path.to_string();
        };
        let mut names = Vec::from_iter(conflict.copies.into_iter().map(|side| side.name));
        names.sort();
        format!("{}: {} {}", conflict.path, store.format, names.join(" "))
    };
    list_conflicts(f).into_iter().map(describe).collect()
}

/// Settles the first unsettled store with the side at `position`, or else with the mixture.
fn settle(f: &VolumeFs, position: Option<usize>) {
    let history = history_of(f);
    let made = f.volume().apply_changes(move |view, stage, mint| {
        let now = history_tip(view);
        let store = history.offer_copies(&now, &history.unsettled_stores(&now)?[0])?;
        let choice = StoreChoice {
            place: &store.identity.place().unwrap(),
            side: position.map(|position| &store.sides[position]),
            local_paths: &[],
            is_readable: &|_| true,
        };
        history
            .settle_store(&now, choice, stage, mint)
            .map(|plan| ChangeRequest {
                changes: plan.changes,
                message: "settle".to_owned(),
                output: (),
            })
    });
    made.unwrap().unwrap();
}

fn take(f: &VolumeFs, node: &str) {
    let sides = list_conflicts(f).remove(0).copies;
    settle(
        f,
        Some(sides.iter().position(|side| side.name == node).unwrap()),
    );
}

/// Lists the files as `PATH=TEXT`.
fn files_of(f: &VolumeFs) -> Vec<String> {
    let files = tree_contents(f)
        .into_iter()
        .filter(|(_, file)| file.0 != FileKind::Dir);
    files
        .map(|(path, file)| format!("{}={}", &path[1..], String::from_utf8_lossy(&file.3)))
        .collect()
}

const LEVELDB: [&str; 3] = ["db/CURRENT=MANIFEST-1", "db/MANIFEST-1=base", "db/LOG=base"];
const VAULT: [&str; 3] = [".gitattributes=v store", "v/a=base", "v/b=base"];

#[test]
fn only_changes_of_one_stores_data_on_both_sides_make_an_entry() {
    type Steps<'a> = &'a [&'a str];
    let hg = ["w/.hg/requires=", "w/.hg/store/a.i=", "w/text=1\n2\n3\n"];
    let postgres = [
        "pg/PG_VERSION=15",
        "pg/global/pg_control=",
        "pg/pg_hba.conf=",
    ];
    let svn = [
        "r/format=5",
        "r/db/fs-type=fsfs",
        "r/db/uuid=",
        "r/conf/authz=",
    ];
    let borg = ["r/config=[repository]", "r/data/0/0=", "r/hints.1="];
    let git = |config| ["g/HEAD=ref: refs/heads/main", "g/objects/info/x=", config];
    let unknown =
        git("g/config=[core]\nrepositoryformatversion = 1\n[extensions]\nfuture = true\n");
    let known = git("g/config=[core]\nrepositoryformatversion = 0\n");
    let sha256 =
        git("g/config=[core]\nrepositoryformatversion = 1\n[extensions]\nobjectformat = sha256\n");
    let nested = [".gitattributes=v store", "v/db/CURRENT=MANIFEST-1"];
    let exempt = [".gitattributes=db -store", LEVELDB[0]];
    #[rustfmt::skip]
    let cases: [(Steps<'_>, Steps<'_>, Steps<'_>, Steps<'_>); 33] = [
        (&LEVELDB, &["db/000003.log=a"], &["db/000004.ldb=b"], &["db: leveldb n1 n2"]),
        (&LEVELDB, &["db/CURRENT=MANIFEST-2"], &["db/CURRENT=MANIFEST-3"], &["db: leveldb n1 n2"]),
        (&LEVELDB, &["db/000003.log=same"], &["db/000003.log=same"], &[]),
        (&LEVELDB, &["db/000003.log=a", "db/LOG=a"], &["db/LOG=b", "db/LOCK="], &[]),
        (&LEVELDB, &["db/000003.log=a", "db/notes=a"], &["db/notes=b", "db/2027-01.log=b"], &["db/notes"]),
        (&LEVELDB, &["db/MANIFEST-1=a"], &["db/MANIFEST-1=base"], &[]),
        (&LEVELDB, &["db/MANIFEST-1=a"], &["db>moved"], &[]),
        (&LEVELDB, &["db/MANIFEST-1=a"], &["db/000003.log=b", "db>moved"], &["moved: leveldb n1 n2"]),
        (&LEVELDB, &["db/MANIFEST-1=a"], &["db"], &["db: leveldb n1 n2"]),
        (&LEVELDB, &["db/MANIFEST-1=a"], &["db/CURRENT", "db/MANIFEST-1"], &["db: leveldb n1 n2"]),
        (&LEVELDB, &["other=a"], &["db"], &[]),
        (&["x="], &["db/CURRENT=MANIFEST-1"], &["db/CURRENT=MANIFEST-2"], &["db: leveldb n1 n2"]),
        (&["CURRENT=MANIFEST-1"], &["000003.log=a"], &["000004.log=b"], &[": leveldb n1 n2"]),
        (&["db/CURRENT=my plans"], &["db/000003.log=a"], &["db/000004.log=b"], &[]),
        (&["m/data.mdb=", "m/lock.mdb="], &["m/data.mdb=a"], &["m/data.mdb=b"], &["m: lmdb n1 n2"]),
        (&["m.mdb=", "m.mdb-lock="], &["m.mdb=a", "m.mdb-lock=a"], &["m.mdb-lock=b"], &[]),
        (&["d=base"], &["d=a"], &["d.wal=b"], &["d: duckdb n1 n2"]),
        (&hg, &["w/.hg/store/a.i=a"], &["w/.hg/store/b.i=b"], &["w/.hg: mercurial n1 n2"]),
        (&hg, &["w/.hg/store/a.i=a", "w/text=one\n2\n3\n"], &["w/.hg/cache/tags=b", "w/text=1\n2\nthree\n"], &[]),
        (&postgres, &["pg/base/1/2=a"], &["pg/pg_wal/1=b"], &["pg: postgresql n1 n2"]),
        (&postgres, &["pg/base/1/2=a"], &["pg/pg_hba.conf=b", "pg/global/pg_internal.init=b"], &[]),
        (&svn, &["r/db/revs/0/1=a"], &["r/db/current=b"], &["r: subversion n1 n2"]),
        (&borg, &["r/data/0/1=a"], &["r/index.2=b"], &["r: borg n1 n2"]),
        (&unknown, &["g/refs/heads/a=a"], &["g/refs/heads/b=b"], &["g: git n1 n2"]),
        (&known, &["g/description=a"], &["g/info/exclude=b"], &[]),
        (&["x="], &known, &sha256, &["g: git n1 n2"]),
        (&["v/gocryptfs.diriv=top"], &["v/d/gocryptfs.diriv=a", "v/d/a="], &["v/d/gocryptfs.diriv=b", "v/d/b="], &["v/d: gocryptfs n1 n2"]),
        (&["v/gocryptfs.diriv=top"], &["v/a=a", "v/c/gocryptfs.diriv=a"], &["v/b=b", "v/d/gocryptfs.diriv=b"], &[]),
        (&nested, &["v/db/000003.log=a"], &["v/db/000004.log=b"], &["v: declared-directory n1 n2"]),
        (&exempt, &["db/000003.log=a"], &["db/000004.log=b"], &[]),
        (&["v/.gitattributes=* store"], &["v/a=a"], &["v/sub/b=b"], &["v: declared-directory n1 n2"]),
        (&[".gitattributes=p/* store", "p/1/x=", "p/2/x="], &["p/1/a=a"], &["p/2/b=b"], &[]),
        (&[".gitattributes=*.kv store", "x.kv="], &["x.kv=a"], &["x.kv.log=b"], &["x.kv: declared-file n1 n2"]),
    ];
    for (base, first, second, expected) in cases {
        eprintln!("{base:?}, then {first:?} and {second:?}");
        let cell = StoreTestCell::new(2, base);
        change(&cell.nodes[0], first);
        change(&cell.nodes[1], second);
        let mut wanted = files_of(&cell.nodes[0]);
        cell.meet();
        assert_eq!(cell.listed(), expected);

        // The first commit on the meeting has the note.
        change(&cell.nodes[1], &["unrelated="]);
        cell.meet();
        assert_eq!(cell.listed(), expected);
        if expected.iter().any(|conflict| conflict.contains(':')) {
            take(&cell.nodes[1], "n1");
            change(&cell.nodes[1], &["unrelated"]);
            cell.meet();
            if expected[0].starts_with("moved") {
                wanted = wanted
                    .iter()
                    .map(|file| file.replace("db/", "moved/"))
                    .collect();
            }
            assert_eq!(
                (cell.listed(), files_of(&cell.nodes[0])),
                (Vec::new(), wanted)
            );
        }
    }
}

#[test]
fn a_side_whose_last_commit_only_removes_a_directory_has_its_name() {
    let cell = StoreTestCell::new(2, &LEVELDB);
    let [a, b] = &cell.nodes[..] else { panic!() };
    change(a, &["db/MANIFEST-1=a"]);
    change(b, &["db/CURRENT", "db/MANIFEST-1", "db/LOG"]);
    let content = b.volume().view().commit;
    change(b, &["db"]);
    assert_eq!(b.volume().view().commit, content);
    cell.meet();
    assert_eq!(cell.listed(), ["db: leveldb n1 n2"]);
}

fn is_refused(f: &VolumeFs, path: &str) -> bool {
    f.require_unmixed(walk(f, path)).is_err()
}

#[test]
fn only_the_data_of_an_unsettled_store_is_refused_wherever_the_store_moves() {
    let others = [
        "db/notes=",
        "db/wal/000002.log=",
        "other/CURRENT=MANIFEST-1",
    ];
    let cell = StoreTestCell::new(2, &[LEVELDB, others].concat());
    let [a, b] = &cell.nodes[..] else { panic!() };
    let check = |node: &VolumeFs, top: &str, is_mixed: bool| {
        for data in ["CURRENT", "wal/000002.log"] {
            assert_eq!(is_refused(node, &format!("{top}/{data}")), is_mixed);
        }
        for other in [
            &format!("{top}/LOG"),
            &format!("{top}/notes"),
            "other/CURRENT",
        ] {
            assert!(!is_refused(node, other), "{other}");
        }
    };
    change(a, &["db/000003.log=a"]);
    change(b, &["db/000004.log=b"]);
    check(a, "db", false);
    cell.meet();
    check(a, "db", true);

    let [from, to] = ["db", "moved"].map(|name| RawFolderName::new(ROOT_INO, name.as_bytes()));
    a.rename(from, to, RenameMode::Replace).unwrap();
    check(a, "moved", true);
    change(a, &[]);
    cell.meet();
    check(a, "moved", true);
    check(b, "moved", true);

    settle(b, None);
    cell.meet();
    check(a, "moved", false);
    check(b, "moved", false);
}

#[test]
fn an_unsettled_file_is_refused_with_its_log() {
    let cell = StoreTestCell::new(2, &["d=base", "beside="]);
    let [a, b] = &cell.nodes[..] else { panic!() };
    change(a, &["d=a"]);
    change(b, &["d.wal=b"]);
    cell.meet();
    let paths = ["d", "d.wal", "beside"];
    assert_eq!(paths.map(|path| is_refused(a, path)), [true, true, false]);
    take(a, "n2");
    assert_eq!(paths.map(|path| is_refused(a, path)), [false; 3]);
}

#[test]
fn a_conflict_copy_from_before_a_file_became_a_store_is_a_side() {
    let mut taken = Vec::new();
    for position in 0..3 {
        let cell = StoreTestCell::new(3, &["d=\0"]);
        let [a, b, c] = &cell.nodes[..] else { panic!() };
        change(a, &["d=\0a"]);
        change(b, &["d=\0b"]);
        change(c, &["d.wal=c"]);
        pull(b.volume(), a.volume());
        change(a, &["unrelated="]);
        assert_eq!(describe_conflicts(a), ["d"]);
        change(a, &["unrelated"]);
        pull(a.volume(), b.volume());
        cell.meet();
        assert_eq!(cell.listed(), ["d: duckdb n1 n2 n3"]);

        let author = list_conflicts(c)[0].copies[position].name.clone();
        settle(c, Some(position));
        cell.meet();
        assert_eq!(cell.listed(), [""; 0]);
        taken.push(format!("{author}: {}", files_of(a).join(" ")));
    }
    taken.sort();
    assert_eq!(taken, ["n1: d=\0a", "n2: d=\0b", "n3: d=\0 d.wal=c"]);
}

/// Returns three nodes, of which the first two have changed the vault and have not met.
fn changed_apart() -> StoreTestCell {
    let cell = StoreTestCell::new(3, &VAULT);
    change(&cell.nodes[0], &["v/a=first"]);
    change(&cell.nodes[1], &["v/b=second"]);
    cell
}

#[test]
fn a_side_is_the_last_commit_that_has_not_seen_the_other_change() {
    let cell = changed_apart();
    let [a, b, c] = &cell.nodes[..] else { panic!() };
    pull(b.volume(), a.volume());
    change(a, &["v/a=on the mixture"]);
    change(b, &["v/b=later"]);
    change(c, &["v/c=third"]);
    cell.meet();
    assert_eq!(cell.listed(), ["v: declared-directory n1 n2 n3"]);
    assert!(list_conflicts(c)[0].store.as_ref().unwrap().changed);
    take(c, "n2");
    cell.meet();
    assert_eq!(files_of(a)[1..], ["v/a=base", "v/b=later"]);
    assert_eq!(cell.listed(), [""; 0]);
}

#[test]
fn a_note_that_arrives_after_the_settlement_does_not_bring_the_entry_back() {
    for position in [None, Some(0), Some(1)] {
        let cell = changed_apart();
        let [a, b, _] = &cell.nodes[..] else { panic!() };
        pull(b.volume(), a.volume());
        change(b, &["unrelated=1"]);
        pull(a.volume(), b.volume());
        change(b, &["unrelated=2"]);
        settle(a, position);
        let settled = files_of(a);
        change(b, &["unrelated"]);
        cell.meet();
        assert_eq!((cell.listed(), files_of(b)), (Vec::new(), settled));
    }
}

#[test]
fn a_change_that_the_settlement_has_not_seen_makes_a_new_conflict() {
    for has_met in [false, true] {
        let cell = changed_apart();
        let [a, b, _] = &cell.nodes[..] else { panic!() };
        pull(b.volume(), a.volume());
        if has_met {
            pull(a.volume(), b.volume());
        }
        take(a, "n1");
        change(b, &["v/c=unseen"]);
        let expected = files_of(b);
        cell.meet();
        assert_eq!(cell.listed(), ["v: declared-directory n1 n2"]);
        take(a, "n2");
        assert_eq!(files_of(a), expected);
    }
}

#[test]
fn settlements_at_the_same_time_conflict_only_if_they_differ() {
    for (choice, conflicts) in [("n1", 0), ("n2", 1)] {
        for first_choice_has_name in [false, true] {
            let cell = StoreTestCell::new(2, &["x.duckdb=\0"]);
            let [a, b] = &cell.nodes[..] else { panic!() };
            let mut writes = [(a, "x.duckdb=\0first"), (b, "x.duckdb=\0second")];
            writes.rotate_left(usize::from(first_choice_has_name));
            writes.iter().for_each(|(node, step)| change(node, &[step]));
            cell.meet();
            take(a, "n1");
            take(b, choice);
            cell.meet();
            assert_eq!(cell.listed().len(), conflicts, "{choice}");
        }
    }
}

#[test]
fn a_choice_that_changes_no_file_still_conflicts_with_another() {
    let cell = changed_apart();
    let [a, b, c] = &cell.nodes[..] else { panic!() };
    cell.meet();
    settle(a, None);
    take(b, "n2");
    change(c, &["unrelated="]);
    pull(c.volume(), a.volume());
    change(a, &["further="]);
    cell.meet();
    assert_eq!(cell.listed(), ["v: declared-directory n1 n2"]);
    take(c, "n1");
    cell.meet();
    assert_eq!(cell.listed(), [""; 0]);
    assert_eq!(files_of(b)[3..], ["v/a=first", "v/b=second"]);
}

#[test]
fn a_database_that_is_renamed_away_from_a_new_log_is_listed() {
    for (ending, format) in [(".wal", "duckdb"), ("-wal", "sqlite")] {
        let cell = StoreTestCell::new(2, &["old=\0database"]);
        let [a, b] = &cell.nodes[..] else { panic!() };
        change(a, &["old>new"]);
        change(b, &[&format!("old{ending}=\0rows")]);
        cell.meet();
        assert_eq!(cell.listed(), [format!("new: {format} n1 n2")]);
        take(a, "n2");
        cell.meet();
        assert_eq!(cell.listed(), [""; 0]);
        assert_eq!(get(b, &format!("new{ending}")), "\0rows");
    }
}

#[test]
fn settling_a_store_leaves_its_hard_links_elsewhere_alone() {
    for is_original_inside in [false, true] {
        let cell = changed_apart();
        let [a, _, _] = &cell.nodes[..] else { panic!() };
        cell.meet();
        if is_original_inside {
            a.link(walk(a, "v/b"), ROOT_INO, b"backup").unwrap();
        } else {
            change(a, &["v/b>backup"]);
            a.link(walk(a, "backup"), walk(a, "v"), b"b").unwrap();
        }
        take(a, "n1");
        assert_eq!(files_of(a)[1..], ["backup=second", "v/a=first", "v/b=base"]);
    }
}

#[test]
fn accepting_the_mixture_removes_its_conflict_copies() {
    let cell = changed_apart();
    change(&cell.nodes[1], &["v/a=later"]);
    cell.meet();
    settle(&cell.nodes[2], None);
    cell.meet();
    assert_eq!(files_of(&cell.nodes[0])[1..], ["v/a=later", "v/b=second"]);
    assert_eq!(cell.listed(), [""; 0]);
}

#[test]
fn taking_a_side_that_has_removed_the_store_removes_its_directory() {
    let cell = StoreTestCell::new(2, &VAULT);
    change(&cell.nodes[0], &["v"]);
    change(&cell.nodes[1], &["v/a=second"]);
    cell.meet();
    take(&cell.nodes[1], "n1");
    assert!(cell.nodes[1].lookup(ROOT_INO, b"v").unwrap().is_none());
}

#[test]
fn writes_that_are_not_committed_yet_belong_to_their_side() {
    let cell = StoreTestCell::new(2, &VAULT);
    let [a, b] = &cell.nodes[..] else { panic!() };
    change(b, &["v/b=second"]);
    let ino = walk(a, "v/a");
    a.open(ino, true, true).unwrap();
    a.write(ino, 0, b"open").unwrap();
    pull(b.volume(), a.volume());
    a.release(ino, true);
    change(a, &[]);
    cell.meet();
    assert_eq!(cell.listed(), ["v: declared-directory n1 n2"]);
    take(b, "n1");
    assert_eq!(files_of(b)[1..], ["v/a=open", "v/b=base"]);
}

#[test]
fn an_open_store_that_another_node_changes_conflicts_only_if_its_program_writes_on() {
    for writes_on in [false, true] {
        let cell = StoreTestCell::new(2, &VAULT);
        let [a, b] = &cell.nodes[..] else { panic!() };
        let ino = walk(a, "v/a");
        a.open(ino, true, false).unwrap();
        change(b, &["v/b=second"]);
        cell.meet();
        change(a, &["unrelated="]);
        assert_eq!(describe_conflicts(a), [""; 0]);
        if !writes_on {
            a.release(ino, true);
        }
        change(a, &["v/a=first", "v/c=first"]);
        cell.meet();
        assert_eq!(cell.listed().len(), usize::from(writes_on));
        if writes_on {
            a.release(ino, true);
            change(a, &["unrelated=more"]);
            take(b, "n1");
            cell.meet();
            assert_eq!(files_of(a)[2..], ["v/a=base", "v/b=base"]);
            assert_eq!(cell.listed(), [""; 0]);
        }
    }
}

#[test]
fn a_log_that_a_program_writes_for_an_overtaken_file_is_a_conflict() {
    // Each row has the file, and the steps between the program's opening it and the next commit.
    let rows = [
        ("d.duckdb", "merge log close", true),
        ("d.duckdb", "log merge close", true),
        ("d.duckdb", "merge close log", false),
        ("d", "merge log close", true),
        ("d", "merge log", true),
        ("d", "log merge close", true),
        ("d", "log close merge", true),
        ("d", "merge close log", false),
        ("d", "merge restart close", false),
    ];
    for (name, steps, is_listed) in rows {
        let cell = StoreTestCell::new(2, &[&format!("{name}=base")]);
        let [a, b] = &cell.nodes[..] else { panic!() };
        change(b, &[&format!("{name}=second")]);
        let ino = walk(a, name);
        a.open(ino, true, false).unwrap();
        let mut log = None;
        for step in steps.split(' ') {
            match step {
                "merge" => pull(b.volume(), a.volume()),
                "close" => a.release(ino, true),
                "restart" => drop(a.volume().freeze().unwrap()),
                _ => {
                    let name = format!("{name}.wal");
                    let file = a.create(ROOT_INO, name.as_bytes(), 0o644, ME).unwrap();
                    a.write(file.ino, 0, b"log").unwrap();
                    log = Some(file.ino);
                }
            }
        }
        log.into_iter().for_each(|log| a.release(log, true));
        change(a, &[]);
        cell.meet();
        let expected = is_listed.then(|| format!("{name}: duckdb n1 n2"));
        assert_eq!(cell.listed(), expected.as_slice(), "{name}: {steps}");
    }
}

#[test]
fn a_command_that_changes_an_open_store_counts_like_another_node() {
    let cell = StoreTestCell::new(1, &VAULT);
    let node = &cell.nodes[0];
    let ino = walk(node, "v/a");
    node.open(ino, true, false).unwrap();
    let other = walk(node, "v/b");
    let removed = node.volume().lock().inode(other).unwrap().id();
    let made = node.volume().apply_changes(move |view, _, _| {
        let cache = TrieCache::default();
        let record = view
            .state
            .record(RecordStore::new(&*view.stage, &cache), removed);
        record.map(|record| ChangeRequest {
            changes: Vec::from_iter(record.as_ref().map(RecordChange::drop_all)),
            message: "remove".to_owned(),
            output: (),
        })
    });
    made.unwrap().unwrap();
    assert_eq!(cell.listed(), [""; 0]);
    node.write(ino, 0, b"late").unwrap();
    node.release(ino, true);
    change(node, &[]);
    assert_eq!(cell.listed(), ["v: declared-directory n1 n1"]);
}

#[test]
fn an_overtaken_state_that_a_cut_has_removed_is_an_incomplete_side() {
    let cell = StoreTestCell::new(1, &VAULT);
    let node = &cell.nodes[0];
    let ino = walk(node, "v/a");
    node.open(ino, true, false).unwrap();
    let volume = node.volume();
    let view = volume.view();
    let at = IntentContext {
        src: volume.source(&view),
        state: &view.state,
    };
    let member = VolumePath::new(b"v/a").unwrap();
    let place = StoreFinder::new(at).store_of(&member).unwrap().unwrap();
    let overtaken = OvertakenGroup {
        identity: StoreIdentity::of(at, &place).unwrap(),
        heads: vec![id_of(ObjectKind::Commit, b"a commit that is gone")],
        lacks_log: false,
    };
    volume
        .lock()
        .open_writers
        .note_overtaken(overtaken, [ino].into());
    node.write(ino, 0, b"late").unwrap();
    node.release(ino, true);
    change(node, &[]);

    let conflict = list_conflicts(node).remove(0);
    assert_eq!(conflict.copies.len(), 2);
    assert_eq!(
        conflict.store.unwrap().incomplete,
        [conflict.copies[1].path.clone()]
    );
}

#[test]
fn a_meeting_under_earlier_rules_makes_no_entry() {
    let cell = StoreTestCell::opened_by(volume_with_earlier_rules, 2, &VAULT);
    let [a, b] = &cell.nodes[..] else { panic!() };
    change(a, &["v/a=first", "v/both=first"]);
    change(b, &["v/b=second", "v/both=second"]);
    cell.meet();
    assert_eq!(cell.listed(), ["v/both"]);
    for node in [a, b] {
        adopt_latest_rules(node.volume());
        assert_eq!(node.volume().view().rules(), Some(MergeRules::LATEST));
    }
    cell.meet();
    assert_eq!(cell.listed(), ["v/both"]);

    change(a, &["v/a=after"]);
    change(b, &["v/b=after"]);
    cell.meet();
    assert_eq!(cell.listed(), ["v: declared-directory n1 n2"]);
}

#[test]
fn diverged_nodes_take_the_latest_rules_alone_and_so_does_a_newcomer_before_its_first_commit() {
    let cell = StoreTestCell::opened_by(volume_with_earlier_rules, 3, &VAULT);
    for (number, node) in cell.nodes.iter().enumerate() {
        change(node, &[&format!("file{number}=unsent")]);
    }
    let dir = tempfile::tempdir().unwrap();
    let newcomer = volume(dir.path(), 9);
    adopt_latest_rules(&newcomer);
    pull(cell.nodes[0].volume(), &newcomer);
    put(&fs(&newcomer), "new", "text");
    newcomer.flush_all().unwrap();
    assert_eq!(newcomer.view().rules(), Some(MergeRules::LATEST));

    for node in &cell.nodes {
        let before = node.volume().view();
        adopt_latest_rules(node.volume());
        let after = node.volume().view();
        assert_eq!((after.tree, after.commit), (before.tree, before.commit));
    }
    cell.meet();
    assert!(cell.listed().is_empty());
    let trees = Vec::from_iter(cell.nodes.iter().map(|node| node.volume().view().tree));
    assert_eq!(trees, [trees[0]; 3]);
}
