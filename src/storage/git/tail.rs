//! Holds the objects of small commits in memory between the journal write and the pack write.
//!
//! A pack costs two files, two renames and two rounds of fsync (several milliseconds), while a
//! journal entry costs a single fsync. Small commits therefore go to the journal and are packed in
//! batches.
//!
//! Invariant: an object is held from before the first reference until the object's pack is durable.
//! The repository provides the locking.

use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use cellfs_base::id::Oid;

use super::objects::GitObject;

/// Journaled objects not yet written to a pack.
#[derive(Debug, Default)]
pub(super) struct HeldObjects {
    objects: HashMap<Oid, GitObject>,
    batches: VecDeque<HeldBatch>,
    bytes: usize,
}

#[derive(Debug)]
struct HeldBatch {
    /// Number of the journal entry containing the objects.
    entry: u64,
    since: Instant,
    ids: Vec<Oid>,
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
}

impl HeldObjects {
    pub(super) fn find(&self, id: &Oid) -> Option<&GitObject> {
        self.objects.get(id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Oid> {
        self.objects.keys()
    }

    pub(super) fn add(&mut self, entry: u64, objects: Vec<(Oid, GitObject)>) {
        let ids = objects.iter().map(|(id, _)| *id).collect();
        for (id, o) in objects {
            let len = o.data.len();
            if self.objects.insert(id, o).is_none() {
                self.bytes += len;
            }
        }
        self.batches.push_back(HeldBatch {
            entry,
            since: Instant::now(),
            ids,
        });
    }

    pub(super) fn backlog(&self) -> Option<HeldBacklog> {
        let first = self.batches.front()?;
        Some(HeldBacklog {
            entry: first.entry,
            since: first.since,
            bytes: self.bytes,
        })
    }

    /// Returns the batch count, for [`Self::mark_packed`], and the held objects.
    pub(super) fn snapshot(&self) -> (usize, Vec<(Oid, GitObject)>) {
        let objects = self.objects.iter().map(|(id, o)| (*id, o.clone()));
        (self.batches.len(), objects.collect())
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
            if let Some(object) = self.objects.remove(id) {
                self.bytes -= object.data.len();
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
