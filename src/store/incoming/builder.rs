//! Puts objects that a peer sends one by one into quarantine.
//!
//! Invariant: memory does not grow with the size of the objects, although a short delta can stand for
//! a large tree.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{BUFFERED_BLOB_BYTES_MAX, IncomingError, OBJECTS_MAX, QuarantinedPack, format_error};
use crate::base::id::Oid;
use crate::store::check;
use crate::store::objects::{GitObject, MemoryStore, ObjectKind, id_of};
use crate::store::pack::PackWriter;
use crate::store::repo::BareRepo;

/// Further trees, commits and tags are read from the pack again.
const KEPT_STRUCTURE_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 64 << 20 };

/// A quarantined pack under construction. Dropping it leaves no files behind.
#[derive(Debug)]
pub struct QuarantineBuilder {
    writer: PackWriter,
    ids: BTreeSet<Oid>,
    structure: MemoryStore,
    structure_bytes: usize,
    spilled: BTreeSet<Oid>,
}

impl QuarantineBuilder {
    /// Starts a pack of exactly `count` objects.
    ///
    /// # Errors
    /// Fails on an I/O error or an impossible count.
    pub fn new(repo: &BareRepo, count: u32) -> Result<Self, IncomingError> {
        if count == 0 || count > OBJECTS_MAX {
            return Err(format_error(format!("{count} objects")));
        }
        Ok(Self {
            writer: PackWriter::create(&repo.incoming_dir(), count)?,
            ids: BTreeSet::new(),
            structure: MemoryStore::default(),
            structure_bytes: 0,
            spilled: BTreeSet::new(),
        })
    }

    /// Hashes, checks and adds an object.
    ///
    /// # Errors
    /// Fails on an I/O error, and for a malformed or repeated object.
    pub fn add(&mut self, kind: ObjectKind, data: Vec<u8>) -> Result<(), IncomingError> {
        let id = id_of(kind, &data);
        if id.is_null() || !self.ids.insert(id) {
            return Err(format_error("duplicate or colliding object"));
        }
        if kind != ObjectKind::Blob || data.len() as u64 <= BUFFERED_BLOB_BYTES_MAX {
            check::object(&id, kind, &data)?;
        }
        self.writer.add_with_id(id, kind, &data)?;
        if kind == ObjectKind::Blob {
            return Ok(());
        }
        if self.structure_bytes + data.len() > KEPT_STRUCTURE_BYTES_MAX {
            self.spilled.insert(id);
        } else {
            self.structure_bytes += data.len();
            let data = Arc::new(data);
            self.structure.insert(id, GitObject { kind, data });
        }
        Ok(())
    }

    /// Returns the content of an added object. The latest object has the distance 1.
    ///
    /// # Errors
    /// Fails on an I/O error, or if there is no such object.
    pub fn earlier(&mut self, distance: u32) -> Result<Arc<Vec<u8>>, IncomingError> {
        let position = self.ids.len().checked_sub(distance as usize);
        let found = position.and_then(|at| Some((at, self.writer.id_at(at)?)));
        let (position, id) = found.ok_or_else(|| format_error("a delta has no base"))?;
        match self.structure.staged(&id) {
            Some(object) => Ok(object.data),
            None => Ok(Arc::new(self.writer.read_back(position)?)),
        }
    }

    /// Completes the pack.
    ///
    /// # Errors
    /// Fails on an I/O error, or if objects are missing from the count.
    pub fn finish(self) -> Result<QuarantinedPack, IncomingError> {
        Ok(QuarantinedPack {
            pack: self.writer.close()?,
            ids: self.ids,
            structure: self.structure,
            spilled: self.spilled,
        })
    }
}
