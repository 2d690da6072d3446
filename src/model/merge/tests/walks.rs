//! Tests the walks through the directories of a state.

use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;

use crate::merge::intent::IntentContext;
use crate::test_kit::{MergeTestWorld, name};

#[test]
fn a_walk_unites_directories_and_stays_out_of_refused_ones() {
    let mut w = MergeTestWorld::default();
    let base = w.act(0, &[], 1, &["+/a=A"]);
    let mut heads = Vec::new();
    for (node, file) in [(1, "+/d/x=X"), (2, "+/d/y=Y")] {
        let with_directory = w.act(node, &[base], 2, &["^/d"]);
        heads.push(w.act(node, &[with_directory], 3, &[file]));
    }
    let state = &w.state(&heads);
    let src = w.src();
    let at = IntentContext { src, state };

    let list_paths = |refused: &str| {
        let tops = at.list(&[FileId::ROOT]).unwrap();
        let walk = at.walk(VolumePath::ROOT, tops, |dir| dir.name != name(refused));
        Vec::from_iter(walk.map(|found| found.unwrap().0.to_string()))
    };
    assert_eq!(list_paths("other"), ["d", "d/y", "d/x", "a"]);
    assert_eq!(list_paths("d"), ["d", "a"]);

    let ids = at.directory_ids(&[name("d")]).unwrap();
    assert_eq!(ids.len(), 2);
    assert_eq!(at.directory_ids(&[]).unwrap(), [FileId::ROOT]);
    assert!(at.directory_ids(&[name("a")]).unwrap().is_empty());
    assert_eq!(state.directory_path(src, ids[1]).unwrap().to_string(), "d");
}
