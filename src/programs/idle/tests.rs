//! Which sides yield because they did no work, and that nodes with different knowledge never drop work.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::{self, IntentContext, TypedBlob};
use cellfs_model::merge::separate::SeparationContext;
use cellfs_model::merge::similarity::WriteMethod;
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::model::FileKind;
use cellfs_model::test_kit::{MergeTestWorld, name};
use testkit::SeededRng;

use crate::idle::YieldPlan;
use crate::sqlite::PairingPlan;

/// Finds the commits of a world from the one with the index `first` on, as a node does whose history is cut.
struct KnownCommits<'a> {
    world: &'a MergeTestWorld,
    first: usize,
    files_created: u64,
}

impl SeparationContext for KnownCommits<'_> {
    fn find_commit(&mut self, dot: Dot) -> RecordResult<Option<RecordCommit>> {
        let mut heads = self.world.heads[self.first..].iter();
        let head = heads.find(|head| head.stamp.dot() == dot);
        head.map(|head| commit::decode(&self.world.objs, &head.commit))
            .transpose()
    }

    fn is_edit(&mut self, _: TypedBlob, _: TypedBlob, _: WriteMethod) -> Option<bool> {
        None
    }

    fn mint_id(&mut self) -> FileId {
        self.files_created += 1;
        FileId {
            branch: self.world.heads.len() as u64,
            n: self.files_created,
        }
    }
}

/// Each commit is later than all commits before it.
fn next_time(world: &MergeTestWorld) -> u64 {
    world.heads.len() as u64 + 1
}

/// Commits one act of [`MergeTestWorld::act`], or with `%path` a save of unchanged content, or with `&path=text` a
/// restore of the file that the first commit has at that path.
fn act(world: &mut MergeTestWorld, node: u64, parents: &[usize], acts: &str) -> usize {
    let time = next_time(world);
    let state = world.state(parents);
    let changes = if let Some(path) = acts.strip_prefix('%') {
        let entry = &world.tree(&state)[path];
        let mut changes = vec![intent::write_versions(
            entry.id(),
            &entry.versions,
            entry.content(),
        )];
        let touch = MetadataUpdate::SetMtime(time.cast_signed());
        changes.extend(intent::set_fields(entry, &[touch]));
        changes
    } else if let Some((path, text)) = acts.strip_prefix('&').and_then(|act| act.split_once('=')) {
        let entry = &world.tree(&world.state(&[0]))[path];
        intent::create(
            entry.target(),
            entry.id(),
            (FileKind::File, world.blob(text)),
        )
    } else {
        return world.act(node, parents, time, &Vec::from_iter(acts.split(' ')));
    };
    world.commit(node, parents, time, acts, &changes)
}

fn plan(world: &MergeTestWorld, heads: &[usize], first: usize) -> Vec<RecordChange> {
    let state = world.state(heads);
    let at = IntentContext {
        src: world.src(),
        state: &state,
    };
    let decode = |head: &usize| commit::decode(&world.objs, &world.heads[*head].commit).unwrap();
    let sides = heads.iter().map(decode).collect();
    let mut plan = YieldPlan::new(
        at,
        KnownCommits {
            world,
            first,
            files_created: 0,
        },
        sides,
        &[],
    );
    for record in state.records(at.src).unwrap() {
        plan.add(&record).unwrap();
    }
    plan.into_changes().unwrap().changes
}

fn settle(world: &mut MergeTestWorld, node: u64, heads: &[usize], first: usize) -> usize {
    let changes = plan(world, heads, first);
    world.commit(node, heads, next_time(world), "yield", &changes)
}

/// Lists `path=content`, with `copy` for the name of a conflict copy.
fn listing(world: &MergeTestWorld, head: usize) -> String {
    let describe = |(path, text): (String, String)| {
        let is_copy = path.contains(".conflict-");
        format!("{}={text}", if is_copy { "copy" } else { &path })
    };
    let lines = BTreeSet::from_iter(world.disk(&[head]).into_iter().map(describe));
    Vec::from_iter(lines).join(" ").replace('\0', "")
}

/// Lets two sides act on `start`, one after the other, and returns what stays.
fn meet(start: &[&str], earlier: &[&str], later: &[&str]) -> String {
    let mut world = MergeTestWorld::default();
    let mut base = act(&mut world, 0, &[], start[0]);
    for acts in &start[1..] {
        base = act(&mut world, 0, &[base], acts);
    }
    let mut heads = Vec::new();
    for (node, side) in [(1, earlier), (2, later)] {
        let step = |head, acts: &&str| act(&mut world, node, &[head], acts);
        heads.push(side.iter().fold(base, step));
    }

    // Both nodes settle the merge, each without knowing that the other does.
    let settled = [1, 2].map(|node| settle(&mut world, node, &heads, 0));
    assert_eq!(plan(&world, &settled, 0), []);
    let both = world.checkpoint(3, &settled, next_time(&world));
    assert_eq!(listing(&world, both), listing(&world, settled[0]));
    listing(&world, both)
}

#[track_caller]
fn assert_outcome(start: &[&str], one: &[&str], other: &[&str], expected: &str) {
    assert_eq!(meet(start, one, other), expected);
    assert_eq!(meet(start, other, one), expected, "in the other order");
}

#[track_caller]
fn assert_both_stay(start: &[&str], one: &[&str], other: &[&str]) {
    for listing in [meet(start, one, other), meet(start, other, one)] {
        assert!(listing.contains("copy="), "{listing}");
    }
}

const OLD: &[&str] = &["+/f=\0old"];
const EDIT: &[&str] = &["=/f=\0new"];

#[test]
fn a_side_without_work_yields_to_an_edit() {
    for idle in [
        &["%/f"][..],
        &["%/f", "%/f"],
        &["-/f", "&/f=\0old"],
        &["-/f", "+/f=\0old", "%/f"],
        &["-/f +/f=\0old"],
        &["-/f", "+/f="],
    ] {
        assert_outcome(OLD, EDIT, idle, "/f=new");
    }
    assert_outcome(OLD, EDIT, &["%/f", "/f>/g"], "/g=new");
    assert_outcome(OLD, &["-/f", "+/f=\0new"], &["%/f"], "/f=new");
    let deleted = ["+/f=\0old", "-/f"];
    let restored = ["&/f=\0old"];
    assert_outcome(&deleted, &["&/f=\0old", "=/f=\0new"], &restored, "/f=new");
}

#[test]
fn a_new_empty_file_yields() {
    assert_outcome(&["^/d"], &["+/f=text"], &["+/f=", "%/f"], "/d=/ /f=text");
    assert_outcome(&["^/d"], &["^/f"], &["+/f="], "/d=/ /f=/");
    assert_outcome(&["^/d"], &["+/f="], &["+/f="], "/d=/ /f=");
    assert_outcome(&["^/d"], &["-/d"], &["+/d/f="], "/d/f= /d=/");
}

#[test]
fn all_that_a_side_did_counts() {
    for work in [
        &["=/f=\0other", "%/f"][..],
        &["=/f="],
        &["-/f +/f="],
        &["=/f=\0other", "=/f=\0old"],
        &["=/f=\0other", "-/f", "&/f=\0old"],
        &["=/f=\0other", "-/f", "&/f=\0other"],
    ] {
        assert_both_stay(OLD, EDIT, work);
    }
    assert_both_stay(&["^/d"], &["+/f=text"], &["+/f=draft", "=/f="]);
    assert_both_stay(OLD, &["+/g=\0new"], &["%/f", "/f>/g"]);
    assert_both_stay(OLD, &["-/f", "+/g=\0new"], &["%/f", "/f>/g"]);
}

#[test]
fn only_an_unchanged_save_yields_to_a_deletion() {
    assert_outcome(OLD, &["-/f"], &["%/f"], "");
    assert_outcome(OLD, &["-/f"], &["-/f", "&/f=\0old", "%/f"], "/f=old");
    assert_outcome(OLD, &["-/f"], &["-/f", "+/f=\0old"], "/f=old");
    assert_outcome(OLD, &["-/f"], &["=/f=\0new", "%/f"], "/f=new");
    assert_outcome(OLD, &["-/f"], &["%/f", "/f>/g"], "/g=old");
    assert_outcome(OLD, &["-/f"], &["%/f", "/f~~/g"], "/g=old");

    let nested = ["^/d", "^/d/e", "+/d/e/f=old"];
    assert_outcome(&nested, &["-/d"], &["%/d/e/f"], "");
    assert_outcome(&nested, &["-/d"], &["%/d/e/f", "+/d/g=x"], "/d/g=x /d=/");
}

#[test]
fn the_time_of_the_yielding_side_goes_too() {
    let mut world = MergeTestWorld::default();
    let base = act(&mut world, 0, &[], OLD[0]);
    let edited = act(&mut world, 1, &[base], "=/f=\0new !/f:mtime=50");
    let touched = act(&mut world, 1, &[edited], "!/f:mtime=77");
    let saved = act(&mut world, 2, &[base], "%/f");
    let settled = settle(&mut world, 1, &[touched, saved], 0);
    assert_eq!(world.tree(&world.state(&[settled]))["/f"].mtime, 77);
}

#[test]
fn a_cut_history_keeps_both_versions() {
    let mut world = MergeTestWorld::default();
    let base = act(&mut world, 0, &[], OLD[0]);
    let hidden = act(&mut world, 1, &[base], "%/f");
    let saved = act(&mut world, 1, &[hidden], "%/f");
    let edited = act(&mut world, 2, &[base], EDIT[0]);
    assert_ne!(plan(&world, &[saved, edited], 0), []);
    assert_eq!(plan(&world, &[saved, edited], hidden + 1), []);
}

#[test]
fn a_writer_with_an_old_version_open_has_not_superseded_what_its_node_saw() {
    let mut world = MergeTestWorld::default();
    let base = act(&mut world, 0, &[], OLD[0]);
    let late_write = world.write(&world.state(&[base]), "/f", "\0late");
    let edited = act(&mut world, 1, &[base], EDIT[0]);
    let saved = act(&mut world, 1, &[edited], "%/f");
    let written = world.commit(2, &[saved], next_time(&world), "late", &late_write);
    assert_eq!(plan(&world, &[written], 0), []);
}

/// Commits a new version of `/db`, together with a new log.
fn write_log(world: &mut MergeTestWorld, node: u64, parent: usize, text: &str) -> usize {
    let state = world.state(&[parent]);
    let database = &world.tree(&state)["/db"];
    let mut changes = world.create(&state, "/db-wal", Some(text));
    let content = database.content();
    changes.push(intent::write_versions(
        database.id(),
        &database.versions,
        content,
    ));
    world.commit(node, &[parent], next_time(world), text, &changes)
}

fn pair(world: &mut MergeTestWorld, node: u64, heads: &[usize], database: &str) -> usize {
    let state = world.state(heads);
    let at = IntentContext {
        src: world.src(),
        state: &state,
    };
    let mut plan = PairingPlan::new(
        at,
        KnownCommits {
            world,
            first: 0,
            files_created: 0,
        },
    );
    plan.add(&[FileId::ROOT], &name(database)).unwrap();
    let changes = plan.into_changes().changes;
    world.commit(node, heads, next_time(world), "pair", &changes)
}

#[test]
fn a_log_comes_back_that_an_older_node_has_moved_beside_a_copy() {
    let mut world = MergeTestWorld::default();
    let base = act(&mut world, 0, &[], "+/db=\0old");
    let written = write_log(&mut world, 1, base, "\0rows");
    let read = write_log(&mut world, 2, base, "");
    let settled = settle(&mut world, 1, &[written, read], 0);
    assert_eq!(listing(&world, settled), "/db-wal=rows /db=old");

    let paired = pair(&mut world, 3, &[written, read], "db");
    let files = world.disk(&[settled, paired]);
    assert!(!files.contains_key("/db-wal"), "{files:?}");
    let copy = files.keys().find(|path| path.contains(".conflict-"));
    let recalled = pair(&mut world, 1, &[settled, paired], &copy.unwrap()[1..]);
    assert_eq!(world.disk(&[recalled])["/db-wal"], "\0rows");
}

#[test]
fn a_rollback_journal_whose_database_is_gone_gets_no_copy() {
    let mut world = MergeTestWorld::default();
    let base = act(&mut world, 0, &[], "+/db=\0old");
    let journal = act(&mut world, 1, &[base], "+/db-journal=pages\0");
    let written = act(&mut world, 2, &[base], "=/db=\0new");
    let paired = pair(&mut world, 2, &[journal, written], "db");
    assert_eq!(listing(&world, paired), "/db=new");
}

/// Three nodes edit, save, merge and settle at random, some with a cut history.
#[test]
fn no_work_is_lost_whatever_each_node_knows() {
    let first_seed = testkit::read_seed("CELLFS_TEST_SEED");
    let mut yields = 0;
    for seed in first_seed..first_seed + 300 {
        let mut rng = SeededRng::new(seed);
        let mut world = MergeTestWorld::default();
        let base = act(&mut world, 0, &[], OLD[0]);
        let mut heads = [vec![base], vec![base], vec![base]];
        // The contents that no edit has replaced.
        let mut expected = BTreeSet::from(["\0old".to_owned()]);
        for step in 0..14 {
            let node: usize = rng.below(3);
            let own = heads[node].clone();
            heads[node] = vec![match rng.below(5_u8) {
                0 => {
                    let text = format!("\0edit{step}");
                    expected.remove(&world.disk(&own)["/f"]);
                    expected.insert(text.clone());
                    act(&mut world, node as u64, &own, &format!("=/f={text}"))
                }
                1 | 2 => act(&mut world, node as u64, &own, "%/f"),
                _ => {
                    let both = [own, rng.one_of(&heads)].concat();
                    let first = rng.below(world.heads.len()) * usize::from(rng.one_in(3));
                    yields += plan(&world, &both, first).len();
                    settle(&mut world, node as u64, &both, first)
                }
            }];
        }

        let settled = settle(&mut world, 0, &heads.concat(), 0);
        let found = BTreeSet::from_iter(world.disk(&[settled]).into_values());
        let story = world.notes.join("\n");
        assert!(found.is_superset(&expected), "{seed}: {found:?}\n{story}");
    }
    assert!(yields > 100, "{yields}");
}
