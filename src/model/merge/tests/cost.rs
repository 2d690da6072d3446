//! Checks that cost is proportional to the change, measured in object reads and writes.

use std::sync::atomic::{AtomicUsize, Ordering};

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore};

use crate::merge::diff::diff;
use crate::merge::join::{MergeHead, join};
use crate::merge::project::project;
use crate::merge::visible::{list, lookup};
use crate::record::cache::TrieCache;
use crate::record::change::{MetadataUpdate, RecordChange, apply};
use crate::record::draft::DotResolver;
use crate::record::model::FileKind;
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore};
use crate::test_kit::name;

/// Resolves no dots, which is enough for the first state of a volume.
struct EmptyDotResolver;

impl DotResolver for EmptyDotResolver {
    fn record_commit(&self, _: Dot) -> RecordResult<Option<Oid>> {
        Ok(None)
    }
}

/// An object store counting reads and writes.
#[derive(Default)]
struct CountingObjectStore {
    inner: MemoryStore,
    reads: AtomicUsize,
    writes: AtomicUsize,
}

impl CountingObjectStore {
    fn take(&self) -> (usize, usize) {
        let reads = self.reads.swap(0, Ordering::Relaxed);
        (reads, self.writes.swap(0, Ordering::Relaxed))
    }
}

impl ObjectStore for CountingObjectStore {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.inner.find(id)
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.inner.put(kind, data)
    }
}

fn file(n: u64) -> FileId {
    FileId { branch: 5, n }
}

fn stamp(branch: u64, seq: u64) -> Stamp {
    Stamp {
        hlc: Hlc(seq << 20),
        branch: BranchId(branch),
        seq,
    }
}

/// Returns changes creating `dirs` directories with `each` files per directory.
fn create_changes(objs: &dyn ObjectStore, dirs: u64, each: u64) -> Vec<RecordChange> {
    let blob = objs.put(ObjectKind::Blob, b"x".to_vec()).expect("memory");
    let null = Oid::null(gix_hash::Kind::Sha1);
    let mut out = Vec::new();
    for d in 0..dirs {
        let dir = file(d * (each + 1));
        let born = |id, parent, at: String, kind, blob| RecordChange::Create {
            id,
            parent,
            name: name(&at),
            kind,
            blob,
        };
        out.push(born(
            dir,
            FileId::ROOT,
            format!("dir{d}"),
            FileKind::Dir,
            null,
        ));
        for f in 1..=each {
            let id = file(d * (each + 1) + f);
            out.push(born(id, dir, format!("file{f}"), FileKind::File, blob));
            out.push(RecordChange::Field {
                id,
                field: MetadataUpdate::SetMtime(1),
            });
        }
    }
    out
}

fn head(state: RecordState, at: Stamp, seen: &[(u64, u64)]) -> MergeHead {
    let mut commit = [0; 20];
    commit[0] = u8::try_from(at.branch.0).expect("small");
    MergeHead {
        commit: Oid::from(commit),
        stamp: at,
        state,
        seen: seen.iter().map(|(b, s)| (BranchId(*b), *s)).collect(),
        unrecorded: Vec::new(),
    }
}

struct PanickingDotResolver;

impl DotResolver for PanickingDotResolver {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        panic!("nothing is missing that {dot:?} could tell")
    }
}

#[test]
fn small_changes_in_a_large_state_touch_few_nodes() {
    let objs = CountingObjectStore::default();
    let cache = TrieCache::default();
    let src = RecordStore::new(&objs, &cache);
    let changes = create_changes(&objs, 909, 10);
    let empty = RecordState::empty(src).expect("memory");
    let base = apply(src, &EmptyDotResolver, &empty, stamp(1, 1), &changes).expect("applies");
    objs.take();
    let tree = project(src, None, &base).expect("projects");
    let blob = objs.put(ObjectKind::Blob, b"y".to_vec()).expect("memory");
    let write = |n: u64, at: Stamp| {
        let change = RecordChange::Write {
            id: file(n),
            base: vec![stamp(1, 1).dot()],
            kind: FileKind::File,
            blob,
        };
        apply(src, &PanickingDotResolver, &base, at, &[change]).expect("applies")
    };
    objs.take();
    let cold = TrieCache::default();
    let a = write(1, stamp(2, 2));
    let (_, writes) = objs.take();
    assert!(writes <= 12, "one write made {writes} objects");
    let b = write(5_000, stamp(3, 3));
    let heads = [
        head(a, stamp(2, 2), &[(1, 1), (2, 2)]),
        head(b, stamp(3, 3), &[(1, 1), (3, 3)]),
    ];
    objs.take();
    let src = RecordStore::new(&objs, &cold);
    let joined = join(src, &PanickingDotResolver, &heads).expect("joins");
    let (reads, writes) = objs.take();
    assert!(reads <= 40 && writes <= 12, "{reads} {writes}");
    objs.take();
    let next = project(src, Some((&base, tree)), &joined).expect("projects");
    let (reads, writes) = objs.take();
    assert!(reads <= 60 && writes <= 4, "{reads} {writes}");
    assert_ne!(tree, next);
    objs.take();
    let changed = diff(src, &base, &joined, &|_| true).expect("reads");
    assert_eq!(changed.names.len(), 2);
    let dir = [file(0)];
    objs.take();
    let src = RecordStore::new(&objs, &cache);
    let found = lookup(src, &joined, &dir, &name("file3")).expect("reads");
    assert_eq!(found.map(|s| s.id()), Some(file(3)));
    assert_eq!(list(src, &joined, &dir).expect("reads").len(), 10);
    let (reads, _) = objs.take();
    assert!(reads <= 12, "{reads}");
}
