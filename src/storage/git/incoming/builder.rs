//! Puts objects that a peer sends one by one into quarantine.
//!
//! Invariant: memory does not grow with the size of the objects, although a short delta can stand for
//! a large tree.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::id::Oid;
use cellfs_base::memory_budget::fetch_bytes;

use super::{
    BUFFERED_BLOB_BYTES_MAX, InMemoryPack, IncomingError, QuarantinedPack, check_count,
    format_error,
};
use crate::git::check;
use crate::git::objects::{GitObject, MemoryStore, ObjectKind, id_of};
use crate::git::pack::{PackWriter, SharedRange};
use crate::git::repo::BareRepo;

/// Returns the memory for trees, commits and tags. Further ones are read from the pack again.
fn structure_bytes_max() -> usize {
    if cfg!(test) {
        4 << 10
    } else {
        fetch_bytes() / 2
    }
}

/// Returns the memory for the latest other objects, which are the likely bases.
fn recent_bytes_max() -> usize {
    if cfg!(test) {
        4 << 10
    } else {
        fetch_bytes() / 4
    }
}

/// A quarantined pack under construction. Dropping it leaves no files behind.
#[derive(Debug)]
pub struct QuarantineBuilder {
    writer: PackWriter,
    ids: BTreeSet<Oid>,
    structure: MemoryStore,
    structure_bytes: usize,
    spilled: BTreeSet<Oid>,
    recent: BytesLru<Oid, Arc<Vec<u8>>>,
}

/// Checks an object that has arrived, and adds its id to those of the earlier ones.
pub(super) fn check_new(object: &GitObject, ids: &mut BTreeSet<Oid>) -> Result<Oid, IncomingError> {
    let id = id_of(object.kind, &object.data);
    if id.is_null() || !ids.insert(id) {
        return Err(format_error("duplicate or colliding object"));
    }
    if object.kind != ObjectKind::Blob || object.data.len() as u64 <= BUFFERED_BLOB_BYTES_MAX {
        check::object(&id, object.kind, &object.data)?;
    }
    Ok(id)
}

impl QuarantineBuilder {
    /// Starts a pack of exactly `count` objects.
    ///
    /// # Errors
    /// Fails on an I/O error or an impossible count.
    pub fn new(repo: &BareRepo, count: u32) -> Result<Self, IncomingError> {
        Ok(Self {
            writer: PackWriter::create(&repo.incoming_dir(), check_count(count)?)?,
            ids: BTreeSet::new(),
            structure: MemoryStore::default(),
            structure_bytes: 0,
            spilled: BTreeSet::new(),
            recent: BytesLru::new(recent_bytes_max()),
        })
    }

    /// Starts a pack of exactly `count` objects, of which the first have arrived.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn resume(repo: &BareRepo, count: u32, first: InMemoryPack) -> Result<Self, IncomingError> {
        let mut builder = Self::new(repo, count)?;
        first.batch.write_to(&mut builder.writer)?;
        builder.ids = first.ids;
        for each in first.batch.0 {
            let is_delta = each.is_delta();
            builder.keep(each.id, each.object, is_delta);
        }
        Ok(builder)
    }

    /// Hashes, checks and adds an object. `delta` has the distance of an earlier object, as for
    /// [`Self::earlier`], and what the two share. `stream` is the object's zlib stream.
    ///
    /// # Errors
    /// Fails on an I/O error, and for a malformed or repeated object.
    pub fn add(
        &mut self,
        object: GitObject,
        delta: Option<(u32, &[SharedRange])>,
        stream: Option<&[u8]>,
    ) -> Result<(), IncomingError> {
        let position = self.ids.len();
        let id = check_new(&object, &mut self.ids)?;
        let GitObject { kind, data } = &object;
        let base = delta.and_then(|(distance, shared)| {
            Some((position.checked_sub(distance as usize)?, shared))
        });
        match (base, stream) {
            (Some((base, shared)), _) => self.writer.add_similar(id, *kind, data, base, shared)?,
            (None, Some(stream)) => self.writer.add_stream(id, &object, stream)?,
            (None, None) => self.writer.add_with_id(id, *kind, data)?,
        }
        self.keep(id, object, delta.is_some());
        Ok(())
    }

    /// Keeps in memory what the verification or a later delta is likely to read.
    fn keep(&mut self, id: Oid, object: GitObject, is_delta: bool) {
        let GitObject { kind, data } = object;
        let len = data.len();
        if kind != ObjectKind::Blob && self.structure_bytes + len <= structure_bytes_max() {
            self.structure_bytes += len;
            self.structure.insert(id, GitObject { kind, data });
            return;
        }
        if kind != ObjectKind::Blob {
            self.spilled.insert(id);
        }

        // A whole object is read back quickly.
        if is_delta {
            self.recent
                .put(id, data, len + size_of::<(Oid, GitObject)>());
        }
    }

    /// Returns the content of an added object. The latest object has the distance 1.
    ///
    /// # Errors
    /// Fails on an I/O error, or if there is no such object.
    pub fn earlier(&mut self, distance: u32) -> Result<Arc<Vec<u8>>, IncomingError> {
        let position = self.ids.len().checked_sub(distance as usize);
        let found = position.and_then(|at| Some((at, self.writer.id_at(at)?)));
        let (position, id) = found.ok_or_else(|| format_error("a delta has no base"))?;
        let kept = self.structure.staged(&id).map(|object| object.data);
        match kept.or_else(|| self.recent.peek(&id).cloned()) {
            Some(data) => Ok(data),
            None => Ok(self.writer.read_back(position)?.data),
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
