//! Examples for the choice of the merge rules (rule 16), and for the time of merged content (rule 17).

use cellfs_base::format::MergeRules;

use crate::merge::intent;
use crate::record::change::{MetadataUpdate, RecordChange};
use crate::record::model::FileKind;
use crate::test_kit::MergeTestWorld;

const SECOND: i64 = 1_000_000_000;

/// Only version 3 merges changes of this text, because of its comment.
fn json(a: u8, b: u8, c: u8) -> String {
    format!("// options\n{{\n\"a\": {a},\n\"b\": {b},\n\"c\": {c}\n}}\n")
}

fn start(has_new_rules: bool) -> (MergeTestWorld, usize) {
    let mut w = MergeTestWorld::default();
    w.switches = has_new_rules.then_some(MergeRules::LATEST);
    let file = format!("+/f={}", json(0, 0, 0));
    let base = w.act(0, &[], 1, &["+/.gitattributes=* merge=json", &file]);
    (w, base)
}

/// Writes the file, and sets its time in the same commit, as a mount does.
fn edit(w: &mut MergeTestWorld, node: u64, parent: usize, text: &str, mtime: i64) -> usize {
    let time = 10 + w.heads.len() as u64;
    let acts = [format!("=/f={text}"), format!("!/f:mtime={mtime}")];
    w.act(node, &[parent], time, &[&acts[0], &acts[1]])
}

fn mtime(w: &MergeTestWorld, heads: &[usize], path: &str) -> i64 {
    w.tree(&w.state(heads))[path].mtime
}

#[test]
fn an_open_conflict_outlasts_the_switch() {
    let (mut w, base) = start(false);
    let a = edit(&mut w, 1, base, &json(1, 0, 0), 0);
    let b = edit(&mut w, 2, base, &json(0, 2, 0), 0);
    let open = w.disk(&[a, b]);
    assert_eq!(open.len(), 3);

    let concurrent = w.switch(3, &[a], 20);
    assert_eq!(w.disk(&[concurrent, b]), open);
    // A changed attribute makes every file with several versions merge again.
    let later = w.act(3, &[concurrent, b], 21, &["=/.gitattributes=f merge=json"]);
    assert_eq!(w.disk(&[later]).len(), 3);
}

#[test]
fn a_merge_of_version_3_outlasts_the_switch_to_version_4() {
    let mut w = MergeTestWorld::default();
    w.switches = Some(MergeRules::V3);
    let base = w.act(0, &[], 1, &["+/f={\n\n\"old\": 2\n}\n"]);
    let [added, removed] = ["{\n\"new\": 1,\n\n\"old\": 2\n}\n", "{\n\n}\n"];
    let a = edit(&mut w, 1, base, added, 0);
    let b = edit(&mut w, 2, base, removed, 0);
    let with_last_comma = "{\n\"new\": 1,\n\n}\n";
    assert_eq!(w.disk(&[a, b])["/f"], with_last_comma);
    let switched = w.switch(3, &[a], 20);
    assert_eq!(w.disk(&[switched, b])["/f"], with_last_comma);

    // One version under the new rules suffices, whether it is the later or the earlier one.
    let switch = w.switch(4, &[base], 2);
    let later = edit(&mut w, 4, switch, removed, 0);
    assert_eq!(w.disk(&[a, later]).len(), 2);
    let latest = edit(&mut w, 5, base, added, 0);
    assert_eq!(w.disk(&[later, latest]).len(), 2);
}

#[test]
fn one_version_after_the_switch_selects_the_new_rules() {
    let (mut w, base) = start(false);
    let switch = w.switch(1, &[base], 2);
    let after = edit(&mut w, 1, switch, &json(1, 0, 0), 0);
    let concurrent = edit(&mut w, 2, base, &json(0, 2, 0), 0);
    assert_eq!(w.disk(&[after, concurrent])["/f"], json(1, 2, 0));
}

#[test]
fn merged_content_is_later_than_an_input_whose_time_has_lost() {
    let (mut w, base) = start(true);
    let a = edit(&mut w, 1, base, &json(1, 0, 0), 100 * SECOND);
    let a = w.act(1, &[a], 12, &[&format!("!/f:mtime={}", 900 * SECOND + 5)]);
    let b = edit(&mut w, 2, base, &json(0, 2, 0), 200 * SECOND);
    assert_eq!(mtime(&w, &[a, b], "/f") / SECOND, 902);
}

#[test]
fn each_merge_of_a_file_has_another_time() {
    let (mut w, base) = start(true);
    let a = edit(&mut w, 1, base, &json(1, 0, 0), 100 * SECOND);
    let again = edit(&mut w, 1, a, &json(4, 0, 0), 101 * SECOND);
    let c = edit(&mut w, 3, base, &json(0, 0, 3), 102 * SECOND);
    let b = edit(&mut w, 2, base, &json(0, 2, 0), 200 * SECOND);
    let first = mtime(&w, &[a, b], "/f");
    assert_ne!(mtime(&w, &[again, b], "/f"), first);
    assert!(mtime(&w, &[a, b, c], "/f") / SECOND > first / SECOND);
}

#[test]
fn later_commits_keep_the_time_of_a_merge() {
    for (acts, path) in [
        (&[][..], "/f"),
        (&["!/f:mode=600"], "/f"),
        (&["/f>/g"], "/g"),
        (&["/f~~/g"], "/g"),
        (&["=/.gitattributes=f merge=json"], "/f"),
    ] {
        let (mut w, base) = start(true);
        let a = edit(&mut w, 1, base, &json(1, 0, 0), 900 * SECOND);
        let b = edit(&mut w, 2, base, &json(0, 2, 0), 200 * SECOND);
        let merged = mtime(&w, &[a, b], "/f");
        let later = w.act(1, &[a, b], 30, acts);
        let other = w.act(2, &[a, b], 31, &["!/f:user.x=y"]);
        assert_eq!(mtime(&w, &[later], path), merged, "{acts:?}");
        assert_eq!(mtime(&w, &[later, other], path), merged, "{acts:?}");
    }
}

#[test]
fn a_time_that_a_program_sets_after_the_merge_stays() {
    let (mut w, base) = start(true);
    let a = edit(&mut w, 1, base, &json(1, 0, 0), 100 * SECOND);
    let b = edit(&mut w, 2, base, &json(0, 2, 0), 200 * SECOND);
    let touched = w.act(1, &[a, b], 30, &["!/f:mtime=7"]);
    let other = w.act(2, &[a, b], 31, &["!/f:mode=600"]);
    let moved = w.act(2, &[touched, other], 32, &["/f>/g"]);
    assert_eq!(mtime(&w, &[touched], "/f"), 7);
    assert_eq!(mtime(&w, &[touched, other], "/f"), 7);
    assert_eq!(mtime(&w, &[moved], "/g"), 7);
}

#[test]
fn a_write_that_its_own_commit_merges_gets_a_later_time() {
    let (mut w, base) = start(true);
    let seen = w.tree(&w.state(&[base]))["/f"].clone();
    let remote = edit(&mut w, 1, base, &json(1, 0, 0), 100 * SECOND);
    let id = seen.id();
    let content = (FileKind::File, w.blob(&json(0, 2, 0)));
    let field = MetadataUpdate::SetMtime(200 * SECOND);
    let changes = [
        intent::write_versions(id, &seen.versions, content),
        RecordChange::Field { id, field },
    ];
    let own = w.commit(2, &[remote], 30, "write over an old version", &changes);
    assert_eq!(w.disk(&[own])["/f"], json(1, 2, 0));
    assert_eq!(mtime(&w, &[own], "/f") / SECOND, 202);
}
