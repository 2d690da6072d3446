//! Flushes the chunk store, and creates, fills and adopts containers.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, MutexGuard};

use cellfs_base::descriptors::cache_capacity;
use cellfs_base::sync::read_lock;

use super::container::{self, ChunkContainer, InitialPresence};
use super::pack::ChunkIndexRecord;
use super::verified::ContainerChecks;
use super::{
    ChunkError, ChunkLocation, ChunkStore, ChunkTable, OPEN_FILES_MAX, disk, io_error, pack,
};
use crate::chunk::{ChunkId, ChunkRef, ChunkedFile, Sha256};

/// The place of a chunk in a container.
pub(super) struct ContainerPlace {
    /// The container's slot in the table.
    pub(super) slot: u32,
    pub(super) chunk: ChunkRef,
    /// The chunk's offset in the file.
    pub(super) at: u64,
    pub(super) is_present: bool,
}

/// The result of [`ChunkStore::adopt`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdoptOutcome {
    /// The file became a container.
    Container,
    /// The content was already stored, so the file was deleted.
    AlreadyStored,
}

/// A snapshot of a pack's unflushed state.
struct PendingPackFlush {
    n: u32,
    file: Option<Arc<File>>,
    end: u64,
    index_len: u64,
    records: Vec<u8>,
    count: usize,
}

/// A snapshot of a container's unflushed state.
struct PendingContainerFlush {
    slot: u32,
    sha256: Sha256,
    file: Option<Arc<File>>,
    sidecar_len: u64,
    marks: Vec<u8>,
    count: usize,
}

/// Durably appends to an index or sidecar. A retry writes at the same offset, and records left by a
/// failed attempt are still accurate.
fn append(path: &Path, bytes: &[u8], at: u64) -> io::Result<()> {
    let file = disk::open(path)?;
    disk::write(path, &file, bytes, at)?;
    disk::sync(path, &file)
}

impl ChunkStore {
    /// Makes stored chunks durable: first the data, then the indexes and sidecars.
    ///
    /// # Errors
    /// Fails on I/O errors. Chunks affected by a failed fsync are dropped from the store, because a
    /// repeated fsync can report false success.
    pub fn flush(&self) -> Result<(), ChunkError> {
        let guard = self.lock_maintenance();
        self.flush_locked(&guard)
    }

    pub(super) fn flush_locked(&self, _guard: &MutexGuard<'_, ()>) -> Result<(), ChunkError> {
        let io = io_error("make chunks durable");
        let t = self.table();
        let packs = pending_pack_flushes(&t);
        let containers = pending_container_flushes(&t);
        let needs_dir_sync = t.packs.values().any(|p| p.needs_dir_sync);
        drop(t);
        if needs_dir_sync {
            disk::sync_dir(&self.dir.join("packs")).map_err(&io)?;
            let mut t = self.table();
            for w in &packs {
                t.packs.entry(w.n).and_modify(|p| p.needs_dir_sync = false);
            }
        }

        // Flush the remaining files after a failure, and report the first error.
        let mut result = Ok(());
        for w in packs {
            let flushed = self.flush_pack(&w);
            result = result.and(flushed);
        }
        for w in containers {
            let flushed = self.flush_container(&w);
            result = result.and(flushed);
        }
        result.map_err(io)
    }

    fn flush_pack(&self, w: &PendingPackFlush) -> io::Result<()> {
        if let Some(file) = &w.file
            && let Err(e) = disk::sync(&pack::pack_path(&self.dir, w.n), file)
        {
            self.roll_back_pack(w.n);
            return Err(e);
        }
        append(&pack::index_path(&self.dir, w.n), &w.records, w.index_len)?;
        let mut t = self.table();
        if let Some(p) = t.packs.get_mut(&w.n) {
            p.durable = w.end;
            p.index_len = w.index_len + w.records.len() as u64;
            p.pending.drain(..w.count);
            if p.pending.is_empty() {
                p.file = None;
            }
        }
        Ok(())
    }

    /// Drops the unsynced chunks of a pack and stops appending to the pack.
    fn roll_back_pack(&self, n: u32) {
        let mut t = self.table();
        t.active = t.active.filter(|a| *a != n);
        let Some(p) = t.packs.get_mut(&n) else { return };
        p.end = p.durable;
        let durable = p.durable;
        let file = p.file.take();
        let is_durable = |r: &ChunkIndexRecord| u64::from(r.at) < durable;
        let (kept, lost): (Vec<_>, Vec<_>) = p.pending.drain(..).partition(is_durable);
        p.pending = kept;
        t.drop_copies(lost.iter().map(|r| (r.id, r.location(n))));
        if let Some(file) = file {
            // If truncation fails, the next open verifies the leftover frames.
            let _best = disk::set_len(&pack::pack_path(&self.dir, n), &file, durable);
        }
    }

    fn flush_container(&self, w: &PendingContainerFlush) -> io::Result<()> {
        if let Some(file) = &w.file
            && let Err(e) = disk::sync(&container::data_path(&self.dir, &w.sha256), file)
        {
            self.roll_back_container(w.slot);
            return Err(e);
        }
        let sidecar = container::sidecar_path(&self.dir, &w.sha256);
        append(&sidecar, &w.marks, w.sidecar_len)?;
        let mut t = self.table();
        if let Some(c) = t.containers.get_mut(&w.slot) {
            c.sidecar_len = w.sidecar_len + w.marks.len() as u64;
            c.pending.drain(..w.count);
            if c.pending.is_empty() {
                c.file = None;
            }
            // A write waits for the release of its chunks, which makes none present.
            if !c.is_lent || w.file.is_some() {
                t.prefer_container(w.slot);
            }
        }
        Ok(())
    }

    /// Marks the unsynced chunks of a container as absent.
    fn roll_back_container(&self, slot: u32) {
        let mut t = self.table();
        let Some(c) = t.containers.get_mut(&slot) else {
            return;
        };
        c.sync_failures += 1;
        c.file = None;
        let (filled, kept): (Vec<_>, Vec<_>) = c.pending.drain(..).partition(|(_, there)| *there);
        c.pending = kept;
        let mut lost = Vec::new();
        for (index, _) in filled {
            c.set(index, false);
            let location = ChunkLocation::Container { slot, index };
            lost.extend(
                c.chunks
                    .get(index as usize)
                    .map(|(chunk, _)| (chunk.id, location)),
            );
        }
        t.drop_copies(lost);
    }

    /// Durably creates an empty container, unless a container exists for `sha256`.
    ///
    /// Returns `false` if the existing container is lent or has a different chunk list. The caller
    /// must then store the chunks in packs.
    ///
    /// # Errors
    /// Fails on I/O errors or if the chunk list is invalid.
    pub fn create_container(
        &self,
        sha256: Sha256,
        chunks: &[ChunkRef],
    ) -> Result<bool, ChunkError> {
        self.create_container_from(sha256, chunks, None)
    }

    /// Like [`Self::create_container`], but `begun` becomes the data file. It is a file from
    /// [`Self::create_nameless_file`] without writers, and has the chunks with the given indexes.
    /// Those are not verified, and need a flush like filled chunks.
    ///
    /// # Errors
    /// See [`Self::create_container`].
    pub fn create_container_from(
        &self,
        sha256: Sha256,
        chunks: &[ChunkRef],
        begun: Option<(File, &[u32])>,
    ) -> Result<bool, ChunkError> {
        let _guard = self.lock_maintenance();
        if let Some((_, c)) = self.table().container_of(&sha256) {
            return Ok(!c.is_lent && c.has_chunk_list(chunks));
        }
        let mut c = ChunkContainer::new(sha256, chunks);
        if !container::is_valid_chunk_list(chunks, c.len) {
            return Err(ChunkError::ManifestMismatch(sha256));
        }

        let data = container::data_path(&self.dir, &sha256);
        // Unlink instead of truncating: a leftover file may be hard-linked to a file still being
        // written.
        let done = disk::remove(&data).and_then(|()| {
            c.write_sidecar(&self.dir, InitialPresence::SetChunks)?;
            c.publish_sidecar(&self.dir)?;
            if let Some((file, _)) = &begun {
                // The marks follow a sync, which also covers the length.
                disk::link(file, &data)?;
                disk::set_len(&data, file, c.len)?;
            } else {
                let file = disk::create(&data)?;
                disk::set_len(&data, &file, c.len)?;
                disk::sync(&data, &file)?;
            }
            disk::sync_dir(&self.dir.join("containers"))
        });
        if let Err(e) = done {
            let sidecar = container::sidecar_path(&self.dir, &sha256);
            let _cleanup = (disk::remove(&data), disk::remove(&sidecar));
            return Err(io_error("create a container")(e));
        }

        let (file, present) = begun.unzip();
        c.file = file.map(Arc::new);
        let mut t = self.table();
        let slot = t.add_container(c);
        for index in present.into_iter().flatten() {
            if let Some(chunk) = chunks.get(*index as usize) {
                t.mark_filled(slot, *index, chunk.id);
            }
        }
        Ok(true)
    }

    /// Creates a file that disappears with its descriptor, unless it becomes a container.
    ///
    /// # Errors
    /// Fails on I/O errors, or if the file system has no such files.
    pub fn create_nameless_file(&self) -> io::Result<File> {
        disk::create_nameless(&self.dir.join("containers"))
    }

    /// Writes a chunk into a container. The chunk is readable immediately, but survives a restart
    /// only after [`ChunkStore::flush`]. Zero chunks stay holes.
    ///
    /// # Errors
    /// Fails on I/O errors, an unknown container or index, or a hash mismatch.
    pub fn fill(&self, sha256: &Sha256, index: u32, bytes: &[u8]) -> Result<(), ChunkError> {
        let ContainerPlace {
            slot,
            chunk,
            at,
            is_present,
        } = self.locate_in_container(sha256, index)?;
        // Verify even if present: the caller may have a different chunk list for the same SHA-256.
        if bytes.len() != chunk.len as usize || ChunkId::of(bytes) != chunk.id {
            return Err(ChunkError::Mismatch(chunk.id));
        }
        if is_present {
            return Ok(());
        }
        self.fill_verified(sha256, slot, index, &chunk, at, bytes)
    }

    /// Fills a container chunk from a copy elsewhere in the store. Returns `false` if the store has
    /// no copy.
    ///
    /// # Errors
    /// Fails on I/O errors, an unknown container or index, or a damaged copy.
    pub fn fill_from_store(&self, sha256: &Sha256, index: u32) -> Result<bool, ChunkError> {
        let ContainerPlace {
            slot,
            chunk,
            at,
            is_present,
        } = self.locate_in_container(sha256, index)?;
        if is_present {
            return Ok(true);
        }
        let Some(bytes) = self.read(&chunk.id)? else {
            return Ok(false);
        };
        if bytes.len() != chunk.len as usize {
            return Err(ChunkError::Mismatch(chunk.id));
        }
        self.fill_verified(sha256, slot, index, &chunk, at, &bytes)?;
        Ok(true)
    }

    /// Returns the place of the chunk with an index in a file's container.
    pub(super) fn locate_in_container(
        &self,
        sha256: &Sha256,
        index: u32,
    ) -> Result<ContainerPlace, ChunkError> {
        let absent = || ChunkError::NoSuchContainer(*sha256, index);
        let t = self.table();
        let found = t.container_of(sha256).filter(|(_, c)| !c.evicting);
        let (slot, c) = found.ok_or_else(absent)?;
        let (chunk, at) = c.chunks.get(index as usize).copied().ok_or_else(absent)?;
        Ok(ContainerPlace {
            slot,
            chunk,
            at,
            is_present: c.has(index),
        })
    }

    /// Writes verified bytes into a container.
    fn fill_verified(
        &self,
        sha256: &Sha256,
        slot: u32,
        index: u32,
        chunk: &ChunkRef,
        at: u64,
        bytes: &[u8],
    ) -> Result<(), ChunkError> {
        let absent = || ChunkError::NoSuchContainer(*sha256, index);
        let data = container::data_path(&self.dir, sha256);
        let needs_flush = {
            let t = self.table();
            let is_closed = t.containers.get(&slot).is_none_or(|c| c.file.is_none());
            is_closed && t.open_files() >= cache_capacity(OPEN_FILES_MAX)
        };
        if needs_flush {
            self.flush()?;
        }
        let _filling = read_lock(&self.filling);
        let (file, faults) = {
            let mut t = self.table();
            let c = t.containers.get_mut(&slot);
            let c = c.filter(|c| !c.evicting && !c.is_lent).ok_or_else(absent)?;
            let file = match &c.file {
                Some(file) => file.clone(),
                None => Arc::new(disk::open(&data).map_err(io_error("open a container"))?),
            };
            c.file = Some(file.clone());
            (file, c.sync_failures)
        };
        // Write without the table lock, then check for a concurrent eviction or sync failure.
        let done = if bytes.iter().all(|b| *b == 0) {
            disk::write_zeros(&data, &file, at, chunk.len)
        } else {
            disk::write(&data, &file, bytes, at)
        };
        let mut t = self.table();
        let c = t.containers.get_mut(&slot).filter(|c| !c.evicting);
        let c = c.ok_or_else(absent)?;
        if let Err(e) = done {
            if c.pending.is_empty() {
                c.file = None;
            }
            return Err(io_error("fill a container")(e));
        }
        if c.sync_failures != faults {
            let e = io::Error::other("a concurrent sync failed");
            return Err(io_error("fill a container")(e));
        }

        // A concurrent flush may have dropped the descriptor. The next flush must sync the file
        // again.
        c.file = Some(file);
        t.mark_filled(slot, index, chunk.id);
        Ok(())
    }

    /// Returns whether the file is stored as a complete container or, unless `as_container`, as
    /// chunks.
    fn is_stored(&self, chunked: &ChunkedFile, as_container: bool) -> bool {
        // A container filled from a peer's manifest may hold different content under the same
        // SHA-256.
        let is_complete = self
            .table()
            .container_of(&chunked.sha256)
            .is_some_and(|(_, c)| c.is_complete() && c.has_chunk_list(&chunked.chunks));
        is_complete || (!as_container && self.missing_chunks(&chunked.chunks, 1).is_empty())
    }

    /// Durably moves the file at `path` into the store as a container, without copying.
    ///
    /// The file must be on the same file system, have no writers, and match `chunked`; the content
    /// is not verified. The file is deleted instead if the content is already stored as a container
    /// or, unless `as_container`, as chunks; damaged chunks are first repaired from the file. The
    /// source directory is not synced. The maintenance lock is held for the rename, but not for the
    /// data sync.
    ///
    /// # Errors
    /// Fails on I/O errors or a length mismatch. The file stays at `path`, unless a sync fails
    /// after the file replaced a partial container. The container then holds the whole content.
    pub fn adopt(
        &self,
        path: &Path,
        chunked: &ChunkedFile,
        as_container: bool,
    ) -> Result<AdoptOutcome, ChunkError> {
        let io = io_error("move a file into the chunk store");
        let file = File::open(path).map_err(&io)?;
        let len = file.metadata().map_err(&io)?.len();
        if len != chunked.len || !container::is_valid_chunk_list(&chunked.chunks, len) {
            return Err(ChunkError::ManifestMismatch(chunked.sha256));
        }
        if self.is_stored(chunked, as_container) {
            self.mend_from(&file, chunked)?;
            let guard = self.lock_maintenance();
            self.flush_locked(&guard)?;
            // The content may have been evicted before the lock was acquired.
            if self.is_stored(chunked, as_container) {
                disk::remove(path).map_err(&io)?;
                return Ok(AdoptOutcome::AlreadyStored);
            }
        }
        disk::sync(path, &file).map_err(&io)?;
        let guard = self.lock_maintenance();
        let found = self
            .table()
            .container_of(&chunked.sha256)
            .map(|(slot, c)| (slot, c.has_chunk_list(&chunked.chunks)));
        if let Some((slot, true)) = found {
            self.complete_container(path, slot, &chunked.sha256)
                .map_err(&io)?;
        } else {
            self.install_container(&guard, path, chunked, found.is_some())?;
        }
        self.flush_locked(&guard)?;
        Ok(AdoptOutcome::Container)
    }

    /// Replaces the data file of a partial container with the complete file. Existing marks stay
    /// valid.
    fn complete_container(&self, path: &Path, slot: u32, sha256: &Sha256) -> io::Result<()> {
        disk::rename(path, &container::data_path(&self.dir, sha256))?;
        disk::sync_dir(&self.dir.join("containers"))?;
        if self.is_lent(sha256) {
            // A rename between two names of one file leaves both.
            disk::remove(path)?;
            disk::remove(&container::loan_path(&self.dir, sha256))?;
        }

        let mut t = self.table();
        t.containers.entry(slot).and_modify(|c| {
            c.is_lent = false;
            c.checks = ContainerChecks::default();
        });
        let Some(c) = t.containers.get(&slot) else {
            return Ok(());
        };
        let all = (0u32..).zip(&c.chunks);
        let missing = all.filter(|(n, _)| !c.has(*n));
        let missing: Vec<_> = missing.map(|(n, (p, _))| (n, p.id)).collect();
        for (index, id) in missing {
            // The copies in packs stay until the marks are durable.
            t.mark_filled(slot, index, id);
        }
        Ok(())
    }

    /// Installs a file as a new container. Evicts any container built from a peer's different chunk
    /// list for the same SHA-256. The evicted chunks may still be referenced and move into packs.
    fn install_container(
        &self,
        guard: &MutexGuard<'_, ()>,
        path: &Path,
        chunked: &ChunkedFile,
        replaces_existing: bool,
    ) -> Result<(), ChunkError> {
        let io = io_error("move a file into the chunk store");
        let sha256 = chunked.sha256;
        let mut c = ChunkContainer::new(sha256, &chunked.chunks);
        let data = container::data_path(&self.dir, &sha256);
        let sidecar = container::sidecar_path(&self.dir, &sha256);
        // Write the sidecar first, so a full disk fails before any destructive step.
        c.write_sidecar(&self.dir, InitialPresence::AllChunks)
            .map_err(&io)?;
        if replaces_existing {
            match self.evict_locked(guard, &sha256, None, &mut |_| true) {
                Ok(gone) if gone.lost.is_empty() => {}
                Ok(gone) => {
                    let chunks = gone.lost.len();
                    tracing::error!(%sha256, chunks, "the replaced container had damaged chunks");
                }
                Err(e) => {
                    let _cleanup = disk::remove(&sidecar.with_extension("new"));
                    return Err(e);
                }
            }
        }

        // Left behind by an eviction that failed to delete the file.
        if data.exists() {
            self.remove_files(&sha256).map_err(&io)?;
        }
        c.publish_sidecar(&self.dir).map_err(&io)?;
        if let Err(e) = disk::rename(path, &data) {
            let _cleanup = disk::remove(&sidecar);
            return Err(io(e));
        }
        if let Err(e) = disk::sync_dir(&self.dir.join("containers")) {
            let _cleanup = (disk::rename(&data, path), disk::remove(&sidecar));
            return Err(io(e));
        }
        let mut t = self.table();
        let slot = t.add_container(c);
        t.prefer_container(slot);
        Ok(())
    }
}

fn pending_pack_flushes(t: &ChunkTable) -> Vec<PendingPackFlush> {
    let is_due = |p: &pack::ChunkPack| !p.pending.is_empty() || p.needs_dir_sync;
    let due = t.packs.iter().filter(|(_, p)| is_due(p));
    due.map(|(n, p)| PendingPackFlush {
        n: *n,
        file: p.file.clone(),
        end: p.end,
        index_len: p.index_len,
        records: pack::encode_records(&p.pending),
        count: p.pending.len(),
    })
    .collect()
}

fn pending_container_flushes(t: &ChunkTable) -> Vec<PendingContainerFlush> {
    let due = t.containers.iter().filter(|(_, c)| !c.pending.is_empty());
    due.map(|(slot, c)| PendingContainerFlush {
        slot: *slot,
        sha256: c.sha256,
        file: c.file.clone(),
        sidecar_len: c.sidecar_len,
        marks: container::encode_marks(&container::coalesce_marks(c.pending.clone())),
        count: c.pending.len(),
    })
    .collect()
}
