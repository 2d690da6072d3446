//! Holds the objects of small commits in memory between the journal write and the pack write.
//!
//! A pack costs two files, two renames and two rounds of fsync (several milliseconds), while a
//! journal entry costs a single fsync. Small commits therefore go to the journal and are packed in
//! batches.
//!
//! Invariant: an object is held from before the first reference until the object's pack is durable.
//! The repository provides the locking.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Instant;

use cellfs_base::id::Oid;

use super::batch::{BatchedObject, ObjectBatch};

/// A pack must contain the bases of its deltas, so each pack has a whole version of a tree. From this size, that costs more
/// than the rest of the pack.
const WIDE_TREE_BYTES_MIN: usize = 64 << 10;

/// Journaled objects not yet written to a pack.
#[derive(Debug, Default)]
pub(super) struct HeldObjects {
    objects: HashMap<Oid, BatchedObject>,
    batches: VecDeque<HeldBatch>,
    bytes: usize,
}

#[derive(Debug)]
struct HeldBatch {
    /// Number of the journal entry containing the objects.
    entry: u64,
    since: Instant,
    ids: Vec<Oid>,
    has_wide_delta: bool,
}

/// Age and size of the objects waiting for a pack.
#[derive(Debug, Clone, Copy)]
pub struct HeldBacklog {
    /// The oldest journal entry still needed.
    pub entry: u64,
    /// Time when the oldest batch was added.
    pub since: Instant,
    /// Total uncompressed size of the objects.
    pub bytes: usize,
    /// When the latest delta of a wide tree was added.
    pub wide_delta_at: Option<Instant>,
}

impl HeldObjects {
    pub(super) fn find(&self, id: &Oid) -> Option<&BatchedObject> {
        self.objects.get(id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Oid> {
        self.objects.keys()
    }

    pub(super) fn add(&mut self, entry: u64, batch: ObjectBatch) {
        let ids = batch.0.iter().map(|each| each.id).collect();
        let mut has_wide_delta = false;
        for each in batch.0 {
            let len = each.object.data.len();
            has_wide_delta |= each.is_delta() && len >= WIDE_TREE_BYTES_MIN;
            if self.objects.insert(each.id, each).is_none() {
                self.bytes += len;
            }
        }
        self.batches.push_back(HeldBatch {
            entry,
            since: Instant::now(),
            ids,
            has_wide_delta,
        });
    }

    pub(super) fn backlog(&self) -> Option<HeldBacklog> {
        let first = self.batches.front()?;
        let wide = self.batches.iter().rfind(|batch| batch.has_wide_delta);
        Some(HeldBacklog {
            entry: first.entry,
            since: first.since,
            bytes: self.bytes,
            wide_delta_at: wide.map(|batch| batch.since),
        })
    }

    /// Returns the batch count, for [`Self::mark_packed`], and the held objects in the order of their arrival.
    pub(super) fn snapshot(&self) -> (usize, ObjectBatch) {
        let mut seen = HashSet::new();
        let ids = self.batches.iter().flat_map(|batch| &batch.ids);
        let objects = ids
            .filter(|id| seen.insert(*id))
            .filter_map(|id| self.objects.get(id));
        (self.batches.len(), ObjectBatch(objects.cloned().collect()))
    }

    /// Releases the oldest `batches` batches once a durable pack contains the objects.
    pub(super) fn mark_packed(&mut self, batches: usize) {
        let packed = Vec::from_iter(self.batches.drain(..batches.min(self.batches.len())));
        for batch in packed {
            self.forget(&batch.ids);
        }
    }

    /// Releases objects that a durable pack has.
    pub(super) fn forget(&mut self, ids: &[Oid]) {
        for id in ids {
            if let Some(each) = self.objects.remove(id) {
                self.bytes -= each.object.data.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::Oid;

    use super::super::objects::{GitObject, ObjectKind, ObjectStore, id_of};
    use super::super::repack::count_packs;
    use super::super::repo::BareRepo;

    fn blob(n: u8) -> (Oid, GitObject) {
        let data = vec![n; 100];
        let o = GitObject {
            kind: ObjectKind::Blob,
            data: data.clone().into(),
        };
        (id_of(ObjectKind::Blob, &data), o)
    }

    #[test]
    fn held_objects_are_readable_and_flush_into_one_pack() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        for n in 0..20 {
            repo.hold(vec![blob(n), blob(n + 1)], || Ok::<_, ()>(u64::from(n) + 7))
                .unwrap();
        }

        let w = repo.held_backlog().unwrap();
        assert_eq!((w.entry, w.bytes), (7, 2100));
        assert_eq!(count_packs(repo.path()).unwrap(), 0);
        for n in 0..=20 {
            assert_eq!(repo.size(&blob(n).0).unwrap(), 100);
            assert!(repo.has(&blob(n).0).unwrap());
            assert_eq!(repo.find(&blob(n).0).unwrap().unwrap(), blob(n).1);
        }
        repo.flush_held().unwrap();
        assert!(repo.held_backlog().is_none());
        assert_eq!(count_packs(repo.path()).unwrap(), 1);
        let fresh = BareRepo::open(repo.path()).unwrap();
        for n in 0..=20 {
            for r in [&repo, &fresh] {
                assert_eq!(r.find(&blob(n).0).unwrap().unwrap(), blob(n).1);
            }
        }
    }

    #[test]
    fn failed_log_holds_nothing_and_failed_flush_keeps_objects() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        assert_eq!(repo.hold(vec![blob(1)], || Err("full")), Err("full"));
        assert!(!repo.has(&blob(1).0).unwrap() && repo.held_backlog().is_none());
        repo.hold(vec![blob(2)], || Ok::<_, ()>(1)).unwrap();
        std::fs::remove_dir_all(repo.pack_dir()).unwrap();
        repo.flush_held().unwrap_err();
        assert_eq!(repo.held_backlog().unwrap().entry, 1);
        assert!(repo.has(&blob(2).0).unwrap());
        std::fs::create_dir(repo.pack_dir()).unwrap();
        repo.flush_held().unwrap();
        assert!(repo.has(&blob(2).0).unwrap() && repo.held_backlog().is_none());
    }
}
