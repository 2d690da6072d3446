//! Lends the data file of a container to a writer, who then needs no copy of it.
//!
//! The writer has a second hard link to the file. Before it overwrites a range, the chunks in that
//! range are *released*: they move into packs, and the container marks them as absent. The writer may
//! append without a release.
//!
//! Invariants: a chunk that a lent container marks as present has not changed. The store neither
//! writes to a lent container nor calls it complete. A marker file keeps that true after a crash.
//! Threads: any that may block.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;

use cellfs_base::id::Oid;

use super::container::{data_path, loan_path};
use super::{ChunkError, ChunkLocation, ChunkStore, disk, io_error};
use crate::chunk::Sha256;
use crate::chunk::manifest::PositionedChunk;

impl ChunkStore {
    /// Returns whether a writer has, or had, the container of a file.
    #[must_use]
    pub fn is_lent(&self, sha256: &Sha256) -> bool {
        self.table()
            .container_of(sha256)
            .is_some_and(|(_, c)| c.is_lent)
    }

    /// Returns whether `file` is the data file of the lent container of `sha256`, or cannot be examined.
    #[must_use]
    pub fn is_lent_as(&self, sha256: &Sha256, file: &File) -> bool {
        let is_other = |metadata: Metadata| !self.is_data_file(sha256, &metadata);
        self.is_lent(sha256) && !file.metadata().is_ok_and(is_other)
    }

    fn list_lent(&self) -> Vec<Sha256> {
        let t = &mut *self.table();
        t.lent
            .retain(|slot| t.containers.get(slot).is_some_and(|c| c.is_lent));
        let lent = t.lent.iter().filter_map(|slot| t.containers.get(slot));
        lent.map(|c| c.sha256).collect()
    }

    pub(super) fn is_data_file(&self, sha256: &Sha256, file: &Metadata) -> bool {
        let data = fs::metadata(data_path(&self.dir, sha256));
        data.is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == (file.dev(), file.ino()))
    }

    /// Returns the lent container whose data file is `file`.
    pub(super) fn find_loan(&self, file: &Metadata) -> Option<Sha256> {
        let mut lent = self.list_lent().into_iter();
        lent.find(|sha256| self.is_data_file(sha256, file))
    }

    /// Lists the chunks of the container that is lent as `file`, each with whether it is present.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn list_lent_chunks(
        &self,
        file: &File,
    ) -> Result<Vec<(PositionedChunk, bool)>, ChunkError> {
        let metadata = file.metadata().map_err(io_error("examine a loan"))?;
        let sha256 = self.find_loan(&metadata);
        let table = self.table();
        let lent = sha256.and_then(|sha256| table.container_of(&sha256));
        Ok(lent.map_or_else(Vec::new, |(_, container)| {
            let places = container.places();
            places
                .map(|place| (place, container.has(place.index)))
                .collect()
        }))
    }

    /// Lends the container with the manifest `head` to the writer who has it open as `file`.
    ///
    /// Returns false if the container is incomplete, or has a reader or a further hard link.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn lend(&self, sha256: &Sha256, head: &Oid, file: &File) -> Result<bool, ChunkError> {
        let io = io_error("lend a container");
        self.cache_head_id(sha256);
        let _guard = self.lock_maintenance();
        let metadata = file.metadata().map_err(&io)?;
        if metadata.nlink() != 2 || !self.is_data_file(sha256, &metadata) {
            return Ok(false);
        }

        let mut t = self.table();
        let is_fit = t.container_of(sha256).filter(|(_, c)| {
            let is_whole = c.is_complete() && c.pending.is_empty() && c.len == metadata.len();
            is_whole && c.head.as_ref() == Some(head)
        });
        // Readers take their shared locks under the table's lock.
        let Some((slot, _)) = is_fit.filter(|_| file.try_lock().is_ok()) else {
            return Ok(false);
        };
        file.unlock().map_err(&io)?;
        t.containers.entry(slot).and_modify(|c| c.is_lent = true);
        t.lent.insert(slot);
        drop(t);
        let marked = disk::create(&loan_path(&self.dir, sha256))
            .and_then(|_| disk::sync_dir(&self.dir.join("containers")));
        if marked.is_err() {
            self.table()
                .containers
                .entry(slot)
                .and_modify(|c| c.is_lent = false);
        }
        marked.map(|()| true).map_err(io)
    }

    /// Durably releases chunks of the container that was lent as `file`, so that they may change.
    ///
    /// # Errors
    /// Fails on I/O errors. The chunks must not change then.
    pub fn release(&self, sha256: &Sha256, file: &File, indexes: &[u32]) -> Result<(), ChunkError> {
        let io = io_error("release chunks of a container");
        let guard = self.lock_maintenance();
        if !self.is_data_file(sha256, &file.metadata().map_err(&io)?) {
            // The container has been evicted or replaced, so the file is the writer's alone.
            return Ok(());
        }

        let t = self.table();
        let found = t.container_of(sha256).filter(|(_, c)| c.is_lent);
        let (slot, c) = found.ok_or_else(|| io(io::ErrorKind::ResourceBusy.into()))?;
        let locate = |index: &u32| {
            let (chunk, _) = c.chunks.get(*index as usize)?;
            let index = *index;
            Some((chunk.id, ChunkLocation::Container { slot, index }))
        };
        let copies: Vec<_> = indexes.iter().filter_map(locate).collect();
        let in_use = copies.iter().filter(|(id, at)| t.is_at(id, *at));
        let in_use: Vec<_> = in_use.map(|(id, _)| *id).collect();
        drop(t);
        self.move_to_packs(&guard, &in_use, &mut |_| true)?;
        // The other copies must be durable before the marks are.
        self.flush_locked(&guard)?;
        let mut t = self.table();
        for index in indexes {
            t.set_present(slot, *index, false);
        }
        t.drop_copies(copies);
        drop(t);
        self.flush_locked(&guard)
    }

    /// Evicts the lent containers whose data file is `file`, and keeps all their chunks.
    ///
    /// # Errors
    /// See [`Self::evict`].
    pub fn end_loans(&self, file: &File) -> Result<(), ChunkError> {
        if self.list_lent().is_empty() {
            return Ok(());
        }
        let metadata = file.metadata().map_err(io_error("end a loan"))?;
        let guard = self.lock_maintenance();
        for sha256 in self.list_lent() {
            if self.is_data_file(&sha256, &metadata) {
                self.evict_locked(&guard, &sha256, None, &mut |_| true)?;
            }
        }
        Ok(())
    }

    /// Restores the lent containers whose writer has deleted its link. Logs failures.
    ///
    /// That erases what the writer has written, which a purge may have removed everywhere else.
    pub fn restore_returned_containers(&self) {
        let is_returned = |sha256: &Sha256| {
            fs::metadata(data_path(&self.dir, sha256)).is_ok_and(|metadata| metadata.nlink() == 1)
        };
        for sha256 in self.list_lent().into_iter().filter(is_returned) {
            if let Err(error) = self.restore_container(&sha256) {
                tracing::warn!(%sha256, %error, "cannot restore a container");
            }
        }
    }

    fn restore_container(&self, sha256: &Sha256) -> Result<(), ChunkError> {
        let guard = self.lock_maintenance();
        let mut t = self.table();
        let Some((slot, c)) = t.container_of(sha256).filter(|(_, c)| c.is_lent) else {
            return Ok(());
        };
        let len = c.len;
        let absent = (0u32..).zip(&c.chunks).filter(|(index, _)| !c.has(*index));
        let absent: Vec<_> = absent.map(|(index, chunk)| (index, *chunk)).collect();
        // Damaged chunks have no durable marks yet.
        for (index, _) in &absent {
            t.set_present(slot, *index, false);
        }
        drop(t);
        self.flush_locked(&guard)?;
        let erase = || {
            let path = data_path(&self.dir, sha256);
            let file = disk::open(&path)?;
            if file.metadata()?.len() != len {
                disk::set_len(&path, &file, len)?;
            }
            for (_, (chunk, at)) in &absent {
                disk::write_zeros(&path, &file, *at, chunk.len)?;
            }
            disk::sync(&path, &file)?;
            disk::remove(&loan_path(&self.dir, sha256))
        };
        erase().map_err(io_error("erase released chunks"))?;
        self.table()
            .containers
            .entry(slot)
            .and_modify(|c| c.is_lent = false);
        drop(guard);
        for (index, _) in absent {
            self.fill_from_store(sha256, index)?;
        }
        self.flush()
    }
}
