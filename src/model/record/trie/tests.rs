//! Tests canonical form, incremental edits and diffs of the trie.

use std::collections::BTreeMap;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_oneof, proptest};
use proptest::strategy::{Just, Strategy};

use super::{TrieEdit, TrieNode, edit, empty, get, load_root, visit};
use crate::record::cache::TrieCache;
use crate::record::model::Record;
use crate::record::state::{NameEntry, RecordState};
use crate::record::trie::key::TrieKey;
use crate::record::{RecordStore, refs};
use crate::test_kit::differing;

/// An entry id and the corresponding entry of every trie.
fn record(branch: u64, n: u64, mode: u32) -> Record {
    let mut r = Record::new(FileId { branch, n });
    r.fields.mode = Some(crate::record::model::LwwRegister {
        stamp: cellfs_base::stamp::Stamp::default(),
        value: mode,
    });
    r
}

/// Generates consecutive ids, distant ids, and ids differing only in the low bits.
fn ids() -> impl Strategy<Value = (u64, u64)> {
    let branch = prop_oneof![Just(0_u64), Just(7), Just(u64::MAX), any::<u64>()];
    let n = prop_oneof![0_u64..200, Just(u64::MAX), any::<u64>()];
    (branch, n)
}

fn build(src: RecordStore<'_>, edits: Vec<TrieEdit<Record>>) -> Oid {
    let root = empty::<Record>(src).expect("memory");
    edit(src, root, edits).expect("memory")
}

fn all(src: RecordStore<'_>, root: Oid) -> Vec<Record> {
    let mut out = Vec::new();
    let any = TrieKey::of_id(FileId::ROOT);
    visit(src, root, &any, 0, &mut |r: &Record| out.push(r.clone())).expect("memory");
    out
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn root_id_is_independent_of_edit_history(
        steps in vec(vec((ids(), 0_u32..3), 1..120), 1..8),
    ) {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        let mut model: BTreeMap<FileId, Record> = BTreeMap::new();
        let mut root = empty::<Record>(src).expect("memory");
        let mut roots = vec![(root, model.clone())];
        for step in steps {
            let mut edits = Vec::new();
            for ((branch, n), what) in step {
                let r = record(branch, n, what);
                if what == 0 {
                    model.remove(&r.id);
                    edits.push(TrieEdit::Remove(r.id));
                } else {
                    model.insert(r.id, r.clone());
                    edits.push(TrieEdit::Put(r));
                }
            }
            root = edit(src, root, edits).expect("memory");
            roots.push((root, model.clone()));
        }
        let rebuilt = build(src, model.values().rev().cloned().map(TrieEdit::Put).collect());
        assert_eq!(root, rebuilt);
        // Use a fresh cache to read from the stored objects.
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        assert_eq!(all(src, root), model.values().cloned().collect::<Vec<_>>());
        for (a, then) in &roots {
            let rows = differing::<Record>(src, &[*a, root]).expect("memory");
            let mut expected = Vec::new();
            let mut ids: Vec<FileId> = then.keys().chain(model.keys()).copied().collect();
            ids.sort_unstable();
            ids.dedup();
            for id in ids {
                let x = then.get(&id).cloned();
                let y = model.get(&id).cloned();
                if x != y {
                    expected.push((id, vec![x, y]));
                }
            }
            assert_eq!(rows, expected);
        }
        let three: Vec<Oid> = roots.iter().map(|r| r.0).rev().take(3).collect();
        for (id, row) in differing::<Record>(src, &three).expect("memory") {
            for (root, seen) in three.iter().zip(row) {
                assert_eq!(get::<Record>(src, *root, &id).expect("memory"), seen);
            }
        }
    }

    #[test]
    fn removing_everything_leaves_the_empty_trie(
        some in vec(ids(), 1..300),
    ) {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        let puts = some.iter().map(|(b, n)| TrieEdit::Put(record(*b, *n, 1))).collect();
        let root = build(src, puts);
        let gone = some.iter().map(|(branch, n)| {
            TrieEdit::<Record>::Remove(FileId { branch: *branch, n: *n })
        });
        let end = edit(src, root, gone).expect("memory");
        assert_eq!(end, empty::<Record>(src).expect("memory"));
    }
}

fn name(i: usize) -> EntryName {
    EntryName::new(format!("file-{i}")).expect("valid")
}

#[test]
fn name_trie_supports_listing_and_lookup() {
    let objs = MemoryStore::default();
    let cache = TrieCache::default();
    let src = RecordStore::new(&objs, &cache);
    let dir = |n| FileId { branch: 3, n };
    let mut edits = Vec::new();
    for i in 0..1000 {
        edits.push(TrieEdit::Put(NameEntry {
            parent: dir(i as u64 % 3),
            name: name(i),
            id: FileId {
                branch: 4,
                n: i as u64,
            },
        }));
    }

    let names = edit(src, empty::<NameEntry>(src).expect("memory"), edits).expect("memory");
    let state = RecordState {
        names,
        ids: empty::<Record>(src).expect("memory"),
        refs: refs::put(&objs, &refs::VolumeRefs::default()).expect("memory"),
    };
    assert_eq!(state.children(src, dir(1)).expect("memory").len(), 333);
    assert_eq!(state.children(src, dir(9)).expect("memory").len(), 0);
    let found = state.files_at(src, dir(2), &name(500)).expect("memory");
    assert_eq!(found, [FileId { branch: 4, n: 500 }]);
    assert!(
        state
            .files_at(src, dir(1), &name(500))
            .expect("memory")
            .is_empty()
    );
}

#[test]
fn batching_does_not_change_the_result() {
    let objs = MemoryStore::default();
    let cache = TrieCache::default();
    let src = RecordStore::new(&objs, &cache);
    let empty = empty::<Record>(src).expect("memory");
    let count = 40_000;
    let puts = (0..count).map(|n| TrieEdit::Put(record(n % 7, n, 1)));
    let all = edit(src, empty, puts).expect("memory");
    let mut one_by_one = empty;
    for part in 0..8 {
        let puts = (part..count)
            .step_by(8)
            .map(|n| TrieEdit::Put(record(n % 7, n, 1)));
        one_by_one = edit(src, one_by_one, puts).expect("memory");
    }
    assert_eq!(all, one_by_one);
    // The last edit of an id wins regardless of batch boundaries.
    let gone = (0..count).flat_map(|n| {
        let id = FileId { branch: n % 7, n };
        [TrieEdit::Put(record(n % 7, n, 2)), TrieEdit::Remove(id)]
    });
    assert_eq!(edit(src, all, gone).expect("memory"), empty);
}

#[test]
fn many_files_at_one_name_share_one_leaf() {
    let objs = MemoryStore::default();
    let cache = TrieCache::default();
    let src = RecordStore::new(&objs, &cache);
    let at = |n| NameEntry {
        parent: FileId::ROOT,
        name: name(0),
        id: FileId { branch: 1, n },
    };
    let root = empty::<NameEntry>(src).expect("memory");
    let full = edit(src, root, (0..100).map(|n| TrieEdit::Put(at(n)))).expect("memory");
    assert!(
        matches!(load_root::<NameEntry>(src, full), Ok(TrieNode::Leaf(e)) if e.ids().len() == 100)
    );
    let other = NameEntry {
        name: name(1),
        ..at(0)
    };
    let split = edit(src, full, vec![TrieEdit::Put(other.clone())]).expect("memory");
    assert!(matches!(
        load_root::<NameEntry>(src, split),
        Ok(TrieNode::Branch(_))
    ));
    let back = edit(src, split, vec![TrieEdit::<NameEntry>::Remove(other)]).expect("memory");
    assert_eq!(back, full);
}

#[test]
fn corrupt_nodes_never_panic() {
    let objs = MemoryStore::default();
    let cache = TrieCache::default();
    let src = RecordStore::new(&objs, &cache);
    let records: Vec<TrieEdit<Record>> = (0..70)
        .map(|n| TrieEdit::Put(record(1, n * 999, 1)))
        .collect();
    let root = build(src, records);
    let tree = objs.get(&root, ObjectKind::Tree).expect("a branch");
    let leaf = objs.put(ObjectKind::Blob, vec![9, 9, 9]).expect("memory");
    assert!(get::<Record>(src, leaf, &FileId::ROOT).is_err());
    for i in 0..tree.len() {
        let mut bytes = tree.to_vec();
        bytes[i] ^= 0x11;
        let id = objs.put(ObjectKind::Tree, bytes).expect("memory");
        // An error or a missing entry is acceptable; a panic is not.
        let _seen = get::<Record>(src, id, &FileId { branch: 1, n: 999 });
    }
}
