//! The interface to git object storage, with in-memory implementations.

mod removal;

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::{Arc, RwLock};

pub use gix_object::Kind as ObjectKind;
pub use removal::{CutStore, RedactedStore, RemovedObjects};

use cellfs_base::id::Oid;
use cellfs_base::sync::{read_lock, write_lock};

/// The kind and content of a git object, without the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GitObject {
    /// Blob, tree, commit or tag.
    pub kind: ObjectKind,
    /// The object content.
    pub data: Arc<Vec<u8>>,
}

impl GitObject {
    /// Wraps the content of an object.
    #[must_use]
    pub fn new(kind: ObjectKind, data: Vec<u8>) -> Self {
        let data = Arc::new(data);
        Self { kind, data }
    }
}

/// Why objects could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// A referenced object is not in the store.
    #[error("object {0} is missing")]
    Missing(Oid),
    /// The object is a blob that `cellfs volume purge` has erased.
    #[error("the content was purged (blob {0})")]
    Purged(Oid),
    /// The object is malformed or of the wrong kind.
    #[error("object {id} is not {expected}: {why}")]
    Malformed {
        /// The object.
        id: Oid,
        /// The expected kind or format.
        expected: &'static str,
        /// Description of the defect.
        why: String,
    },
    /// The store failed.
    #[error("the object store failed while {at}: {why}")]
    Store {
        /// The failed operation.
        at: &'static str,
        /// The underlying error message.
        why: String,
    },
}

impl ObjectError {
    pub(crate) fn malformed(id: &Oid, expected: &'static str, why: impl ToString) -> Self {
        let id = *id;
        let why = why.to_string();
        Self::Malformed { id, expected, why }
    }

    pub(crate) fn store(at: &'static str, why: impl ToString) -> Self {
        let why = why.to_string();
        Self::Store { at, why }
    }
}

/// A content-addressed store of git objects.
///
/// `put` is idempotent: storing the same bytes again returns the same id.
pub trait ObjectStore: Send + Sync {
    /// Returns the object, if present.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError>;

    /// Stores an object and returns the id.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError>;

    /// Like [`Self::put`], for a new version of the object `earlier`.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    fn put_version(
        &self,
        kind: ObjectKind,
        data: Vec<u8>,
        _earlier: &Oid,
    ) -> Result<Oid, ObjectError> {
        self.put(kind, data)
    }

    /// Returns whether the object is present.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(self.find(id)?.is_some())
    }

    /// Returns whether the history is cut between a commit and one of its parents. Readers of
    /// commits leave such a parent out.
    fn hides_parent(&self, _child: &Oid, _parent: &Oid) -> bool {
        false
    }

    /// Returns `false` only if the object is known to be a blob.
    fn may_be_non_blob(&self, _id: &Oid) -> bool {
        true
    }

    /// Reports that the store lacks an object which a reader has relied on. Does not block.
    fn report_missing(&self) {}

    /// Returns the content of an object of the given kind.
    ///
    /// # Errors
    /// Fails if the object is missing or of a different kind.
    fn get(&self, id: &Oid, kind: ObjectKind) -> Result<Arc<Vec<u8>>, ObjectError> {
        let Some(o) = self.find(id)? else {
            self.report_missing();
            return Err(ObjectError::Missing(*id));
        };
        if o.kind == kind {
            return Ok(o.data);
        }
        let expected = match kind {
            ObjectKind::Blob => "a blob",
            ObjectKind::Tree => "a tree",
            ObjectKind::Commit => "a commit",
            ObjectKind::Tag => "a tag",
        };
        let why = format!("it is a {}", o.kind);
        Err(ObjectError::malformed(id, expected, why))
    }
}

impl std::fmt::Debug for dyn ObjectStore + '_ {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObjectStore").finish_non_exhaustive()
    }
}

/// Computes the id of an object.
#[must_use]
pub fn id_of(kind: ObjectKind, data: &[u8]) -> Oid {
    // Hashing fails only on a detected SHA-1 collision attack. Such content gets the null id,
    // unused by valid objects.
    gix_object::compute_hash(gix_hash::Kind::Sha1, kind, data)
        .unwrap_or_else(|_| Oid::null(gix_hash::Kind::Sha1))
}

/// Parses the mode of a tree entry as git does: `100664` and `0100644` both mean `100644`.
fn canonical_mode(text: &[u8]) -> Option<u32> {
    let digit =
        |mode: u32, b: &u8| matches!(b, b'0'..=b'7').then(|| (mode << 3) | u32::from(b - b'0'));
    let mode = text
        .iter()
        .try_fold(0, digit)
        .filter(|_| !text.is_empty())?;
    Some(match mode & 0o170_000 {
        0o100_000 if mode & 0o100 != 0 => 0o100_755,
        0o100_000 => 0o100_644,
        kind @ (0o040_000 | 0o120_000) => kind,
        _ => 0o160_000,
    })
}

/// Returns the mode with which a tree entry begins, and what follows its space.
#[inline]
#[must_use]
pub fn split_mode(entry: &[u8]) -> Option<(u32, &[u8])> {
    if let Some(rest) = entry.strip_prefix(b"100644 ") {
        return Some((0o100_644, rest));
    }
    let (mode, rest) = entry.split_at(entry.iter().position(|b| *b == b' ')?);
    Some((canonical_mode(mode)?, &rest[1..]))
}

/// Compares the names of tree entries in git's order, as if directory names ended in `/`.
#[inline]
#[must_use]
pub fn tree_order(a: &[u8], a_is_tree: bool, b: &[u8], b_is_tree: bool) -> Ordering {
    let common = a.len().min(b.len());
    let end = |name: &[u8], is_tree: bool| match name.get(common) {
        Some(byte) => Some(*byte),
        None => is_tree.then_some(b'/'),
    };
    a.get(..common)
        .cmp(&b.get(..common))
        .then_with(|| end(a, a_is_tree).cmp(&end(b, b_is_tree)))
        .then_with(|| a.len().cmp(&b.len()))
}

/// An in-memory object store, used for staging new objects and in tests. Lookups fall back to an
/// optional base store.
#[derive(Default)]
pub struct MemoryStore {
    map: RwLock<HashMap<Oid, GitObject>>,
    /// For each staged version of an object, the latest earlier version that is not staged.
    stored_versions: RwLock<HashMap<Oid, Oid>>,
    base: Option<Arc<dyn ObjectStore>>,
}

cellfs_base::opaque_debug!(MemoryStore);

impl MemoryStore {
    /// Creates an empty staging store. Reads fall through to `base`; writes stay in memory.
    #[must_use]
    pub fn over(base: Arc<dyn ObjectStore>) -> Self {
        Self {
            map: RwLock::default(),
            stored_versions: RwLock::default(),
            base: Some(base),
        }
    }

    /// Returns the object if staged in memory, ignoring the base store.
    #[must_use]
    pub fn staged(&self, id: &Oid) -> Option<GitObject> {
        read_lock(&self.map).get(id).cloned()
    }

    /// Returns the version of the base store from which a staged object was made.
    #[must_use]
    pub fn stored_version(&self, id: &Oid) -> Option<Oid> {
        read_lock(&self.stored_versions).get(id).copied()
    }

    /// Stages an object under a precomputed id, ignoring the base store.
    pub fn insert(&self, id: Oid, o: GitObject) {
        write_lock(&self.map).entry(id).or_insert(o);
    }

    /// Keeps all objects that another stage has in memory.
    pub fn absorb(&self, other: &Self) {
        let objects = read_lock(&other.map).clone();
        for (id, object) in objects {
            self.insert(id, object);
        }
    }

    /// Returns the ids of the staged objects.
    #[must_use]
    pub fn staged_ids(&self) -> Vec<Oid> {
        read_lock(&self.map).keys().copied().collect()
    }

    /// Returns the number of staged objects.
    #[must_use]
    pub fn count(&self) -> usize {
        read_lock(&self.map).len()
    }

    /// Returns the staged objects.
    #[must_use]
    pub fn into_objects(self) -> Vec<(Oid, GitObject)> {
        let map = self.map.into_inner();
        let map = map.unwrap_or_else(std::sync::PoisonError::into_inner);
        map.into_iter().collect()
    }
}

impl ObjectStore for MemoryStore {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if let Some(o) = self.staged(id) {
            return Ok(Some(o));
        }
        self.base.as_ref().map_or(Ok(None), |b| b.find(id))
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        let id = id_of(kind, &data);
        let known = match &self.base {
            Some(b) => b.has(&id)?,
            None => false,
        };
        if !known {
            self.insert(id, GitObject::new(kind, data));
        }
        Ok(id)
    }

    fn put_version(
        &self,
        kind: ObjectKind,
        data: Vec<u8>,
        earlier: &Oid,
    ) -> Result<Oid, ObjectError> {
        let id = self.put(kind, data)?;
        let stored = self.stored_version(earlier).unwrap_or(*earlier);
        if self.staged(&id).is_some() {
            write_lock(&self.stored_versions).insert(id, stored);
        }
        Ok(id)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        if self.staged(id).is_some() {
            return Ok(true);
        }
        self.base.as_ref().map_or(Ok(false), |b| b.has(id))
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.base
            .as_ref()
            .is_some_and(|base| base.hides_parent(child, parent))
    }

    fn report_missing(&self) {
        if let Some(base) = &self.base {
            base.report_missing();
        }
    }
}

/// Reads from two stores in order.
#[derive(Debug)]
pub struct LayeredStore {
    first: Arc<dyn ObjectStore>,
    second: Arc<dyn ObjectStore>,
}

impl LayeredStore {
    /// Creates a store reading from `first`, then `second`. Writes go to `second`.
    #[must_use]
    pub fn new(first: Arc<dyn ObjectStore>, second: Arc<dyn ObjectStore>) -> Self {
        Self { first, second }
    }
}

impl ObjectStore for LayeredStore {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        match self.first.find(id)? {
            Some(o) => Ok(Some(o)),
            None => self.second.find(id),
        }
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.second.put(kind, data)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(self.first.has(id)? || self.second.has(id)?)
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.second.hides_parent(child, parent)
    }

    fn report_missing(&self) {
        self.second.report_missing();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staging_reads_through_and_stores_only_new_objects() {
        let base = Arc::new(MemoryStore::default());
        let a = base.put(ObjectKind::Blob, b"a".to_vec()).expect("memory");
        let stage = MemoryStore::over(base);
        assert_eq!(
            stage.put(ObjectKind::Blob, b"a".to_vec()).expect("memory"),
            a
        );
        assert_eq!(stage.staged(&a), None);
        let b = stage.put(ObjectKind::Blob, b"b".to_vec()).expect("memory");
        assert!(stage.has(&a).expect("memory") && stage.has(&b).expect("memory"));
        assert_eq!(b.to_string(), "63d8dbd40c23542e740659a7168a0ce3138ea748");
        assert_eq!(stage.into_objects().len(), 1);
    }
}
