//! Objects that a history lacks on purpose, and views of a store that account for them.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;

use super::{GitObject, ObjectError, ObjectKind, ObjectStore};

/// The objects that other objects may name although no node has to store them.
#[derive(Debug, Default, Clone)]
pub struct RemovedObjects {
    /// The commits, each with a parent, between which the history is cut. Another commit can still
    /// need that parent.
    pub edges: HashSet<(Oid, Oid)>,
    /// Purged content.
    pub blobs: HashSet<Oid>,
}

/// A store whose commits end at the cuts, even if the older commits are still stored.
#[derive(Clone, Copy, Debug)]
pub struct CutStore<'a> {
    /// The store.
    pub objs: &'a dyn ObjectStore,
    /// The cut edges.
    pub removed: &'a RemovedObjects,
}

impl ObjectStore for CutStore<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        self.objs.find(id)
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.objs.put(kind, data)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        self.objs.has(id)
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.removed.edges.contains(&(*child, *parent)) || self.objs.hides_parent(child, parent)
    }
}

/// A store that reads purged blobs as empty. For computations whose result omits those blobs.
#[derive(Debug)]
pub struct RedactedStore(pub Arc<dyn ObjectStore>);

impl ObjectStore for RedactedStore {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        match self.0.find(id) {
            Err(ObjectError::Purged(_)) => Ok(Some(GitObject::new(ObjectKind::Blob, Vec::new()))),
            found => found,
        }
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.0.put(kind, data)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        self.0.has(id)
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.0.hides_parent(child, parent)
    }
}
