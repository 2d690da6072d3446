//! Makes the data file of one version's container the container of the next version, without a copy.
//!
//! A chunk that both versions have at the same offset stays where it is. The other chunks of the old version move into
//! packs first, so that version stays readable by id.
//!
//! Invariant: one rename switches from the old container to the new one, and each is right about its present chunks
//! whenever it has the data file. Threads: any that may block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::MutexGuard;

use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::sync::write_lock;

use super::container::{self, ChunkContainer, InitialPresence, data_path, loan_path, sidecar_path};
use super::{ChunkError, ChunkLocation, ChunkStore, ChunkTable, disk, io_error};
use crate::chunk::manifest::PositionedChunk;
use crate::chunk::{ChunkId, ChunkRef, ChunkedFile, Sha256};

/// So many successions are remembered, for the downloads that were running.
const REMEMBERED_MAX: usize = 256;

/// How the present chunks of a container relate to another version.
#[derive(Default)]
struct ChunkOverlap {
    /// The chunks that stay in place, with their indexes in the other version.
    kept: Vec<(PositionedChunk, u32)>,
    displaced: Vec<PositionedChunk>,
}

impl ChunkOverlap {
    fn between(old: &ChunkContainer, new: &ChunkContainer) -> Self {
        let mut overlap = Self::default();
        for place in old.places().filter(|place| old.has(place.index)) {
            match new.find_index(&place.chunk, place.at) {
                Some(index) => overlap.kept.push((place, index)),
                None => overlap.displaced.push(place),
            }
        }
        overlap
    }
}

impl ChunkTable {
    /// Puts `new` in the place of the container in `old_slot`, whose displaced chunks have moved.
    fn replace_container(&mut self, old_slot: u32, new: ChunkContainer, overlap: &ChunkOverlap) {
        if let Some(old) = self.containers.remove(&old_slot) {
            self.slots.remove(&old.sha256);
            if self.successions.len() == REMEMBERED_MAX {
                self.successions.pop_front();
            }
            self.successions.push_back((old.sha256, new.sha256));
        }
        let slot = self.add_container(new);
        for (place, index) in &overlap.kept {
            let old = ChunkLocation::Container {
                slot: old_slot,
                index: place.index,
            };
            if self.is_at(&place.chunk.id, old) {
                let index = *index;
                self.set_location(
                    place.chunk.id,
                    Some(ChunkLocation::Container { slot, index }),
                );
            }
        }
        let displaced = overlap.displaced.iter().map(|place| {
            let location = ChunkLocation::Container {
                slot: old_slot,
                index: place.index,
            };
            (place.chunk.id, location)
        });
        self.drop_copies(displaced);
        self.prefer_container(slot);
    }

    /// Returns the container that now has the data file of a file without a container.
    fn find_successor(&self, sha256: &Sha256) -> Option<&ChunkContainer> {
        let mut owner = *sha256;
        for (old, new) in &self.successions {
            if *old == owner {
                owner = *new;
            }
        }
        let (_, container) = self.container_of(&owner)?;
        self.container_of(sha256).is_none().then_some(container)
    }
}

impl ChunkStore {
    /// Durably makes the container of `old` a container for another version, whose other chunks are then to be filled.
    ///
    /// Returns false if the versions have too little in common, or if the container has a reader, a writer or a further
    /// hard link.
    ///
    /// # Errors
    /// Fails on I/O errors, without losing chunks.
    pub fn take_over_container(
        &self,
        old: &Sha256,
        sha256: Sha256,
        chunks: &[ChunkRef],
    ) -> Result<bool, ChunkError> {
        if self.table().container_of(old).is_none() {
            return Ok(false);
        }
        let new = ChunkContainer::new(sha256, chunks);
        if !container::is_valid_chunk_list(chunks, new.len) {
            return Err(ChunkError::ManifestMismatch(sha256));
        }
        let guard = self.lock_maintenance();
        let Some((slot, file)) = self.reserve_container(old, &new)? else {
            return Ok(false);
        };
        let _timer = OperationTimer::start(OperationLabel::Volume("patch"));
        let len = new.len;
        // The chunks that were being filled are present after this.
        drop(write_lock(&self.filling));
        let displaced = self.succeed(&guard, slot, new).inspect_err(|_| {
            let mut table = self.table();
            table
                .containers
                .entry(slot)
                .and_modify(|c| c.is_lent = false);
        })?;

        // A purge of the old version must not leave its bytes behind.
        let path = data_path(&self.dir, &sha256);
        let erase = || {
            disk::set_len(&path, &file, len)?;
            for place in displaced.iter().filter(|place| place.at < len) {
                let count = u32::try_from(place.end().min(len) - place.at).unwrap_or(0);
                disk::write_zeros(&path, &file, place.at, count)?;
            }
            disk::sync(&path, &file)?;
            disk::touch(&sidecar_path(&self.dir, &sha256))
        };
        let erased = self.remove_predecessor(old).and_then(|()| erase());
        let mut table = self.table();
        if let Some((slot, _)) = table.container_of(&sha256).filter(|_| erased.is_ok()) {
            table
                .containers
                .entry(slot)
                .and_modify(|c| c.is_lent = false);
            table.prefer_container(slot);
        }
        erased.map_err(io_error("patch a container"))?;
        Ok(true)
    }

    /// Keeps readers and downloads away from a container, if `new` may take it over. Returns its slot and data file.
    fn reserve_container(
        &self,
        old: &Sha256,
        new: &ChunkContainer,
    ) -> Result<Option<(u32, File)>, ChunkError> {
        let io = io_error("patch a container");
        let mut table = self.table();
        let found = table.container_of(old);
        let Some((slot, container)) = found.filter(|(_, c)| !c.is_lent && !c.evicting) else {
            return Ok(None);
        };
        let overlap = ChunkOverlap::between(container, new);
        let is_related = if container.is_complete() {
            overlap.displaced.len() < overlap.kept.len()
        } else {
            let shared = container.places();
            let shared = shared.filter(|place| new.find_index(&place.chunk, place.at).is_some());
            2 * shared.count() > container.chunks.len()
        };
        if !is_related || table.container_of(&new.sha256).is_some() {
            return Ok(None);
        }
        let file = disk::open(&data_path(&self.dir, old)).map_err(&io)?;
        // Readers take their shared locks under the table's lock.
        if file.metadata().map_err(&io)?.nlink() != 1 || file.try_lock().is_err() {
            return Ok(None);
        }
        file.unlock().map_err(&io)?;
        table
            .containers
            .entry(slot)
            .and_modify(|c| c.is_lent = true);
        Ok(Some((slot, file)))
    }

    /// Durably makes the file at `path` the lent container of its beginning, which is `chunked`.
    ///
    /// That part must be synced, and is not verified. If the file is lent already, the earlier version gives way, and
    /// must not have been overwritten without a release. Returns false if the content has a container already, or if the
    /// file has a further hard link.
    ///
    /// # Errors
    /// Fails on I/O errors, without losing chunks. The earlier container may have given way.
    pub fn lend_growing_file(
        &self,
        path: &Path,
        chunked: &ChunkedFile,
    ) -> Result<bool, ChunkError> {
        let io = io_error("store a growing file");
        let mut new = ChunkContainer::new(chunked.sha256, &chunked.chunks);
        for index in 0..new.total() {
            new.set(index, true);
        }
        let guard = self.lock_maintenance();
        let metadata = fs::metadata(path).map_err(&io)?;
        let old = self.find_loan(&metadata);
        if metadata.len() < new.len
            || metadata.nlink() != 1 + u64::from(old.is_some())
            || self.table().container_of(&new.sha256).is_some()
        {
            return Ok(false);
        }

        let _timer = OperationTimer::start(OperationLabel::Volume("grow"));
        disk::create(&loan_path(&self.dir, &new.sha256)).map_err(&io)?;
        let old = old.and_then(|old| Some((old, self.table().container_of(&old)?.0)));
        let done = match old {
            Some((old, slot)) => self
                .succeed(&guard, slot, new)
                .and_then(|_| self.remove_predecessor(&old).map_err(&io)),
            None => self.link_first_version(path, new).map_err(&io),
        };
        if done.is_err() && self.table().container_of(&chunked.sha256).is_none() {
            let _cleanup = self.remove_files(&chunked.sha256);
        }
        done.map(|()| true)
    }

    fn link_first_version(&self, path: &Path, mut new: ChunkContainer) -> io::Result<()> {
        self.publish_successor(&mut new)?;
        disk::hard_link(path, &data_path(&self.dir, &new.sha256))?;
        disk::sync_dir(&self.dir.join("containers"))?;
        let mut table = self.table();
        let slot = table.add_container(new);
        table.prefer_container(slot);
        Ok(())
    }

    /// Writes the sidecar of a container that is about to get its data file, and counts as lent.
    fn publish_successor(&self, new: &mut ChunkContainer) -> io::Result<()> {
        new.is_lent = true;
        // Left behind by an eviction that failed to delete the file.
        disk::remove(&data_path(&self.dir, &new.sha256))?;
        new.write_sidecar(&self.dir, InitialPresence::SetChunks)?;
        new.publish_sidecar(&self.dir)
    }

    /// Gives the data file of the lent container in `slot` to `new`. Returns the displaced chunks. An error leaves the
    /// old container in place.
    fn succeed(
        &self,
        guard: &MutexGuard<'_, ()>,
        slot: u32,
        mut new: ChunkContainer,
    ) -> Result<Vec<PositionedChunk>, ChunkError> {
        let io = io_error("give a container to a new version");
        // A failed sync takes chunks away.
        self.flush_locked(guard)?;
        let table = self.table();
        let old = table.containers.get(&slot);
        let old = old.ok_or(ChunkError::NoSuchContainer(new.sha256, 0))?;
        let old_path = data_path(&self.dir, &old.sha256);
        let overlap = ChunkOverlap::between(old, &new);
        let is_read_here = |place: &&PositionedChunk| {
            let index = place.index;
            table.is_at(&place.chunk.id, ChunkLocation::Container { slot, index })
        };
        let moving = overlap.displaced.iter().filter(is_read_here);
        let moving: Vec<ChunkId> = moving.map(|place| place.chunk.id).collect();
        new.was_written = old.was_written;
        drop(table);
        self.move_to_packs(guard, &moving, &mut |_| true)?;
        self.flush_locked(guard)?;

        for (_, index) in &overlap.kept {
            new.set(*index, true);
        }
        self.publish_successor(&mut new).map_err(&io)?;
        // A reader that misses the old name must find the new location.
        let mut table = self.table();
        disk::rename(&old_path, &data_path(&self.dir, &new.sha256)).map_err(&io)?;
        table.replace_container(slot, new, &overlap);
        Ok(overlap.displaced)
    }

    /// Makes a succession durable, and deletes the old container's other files.
    fn remove_predecessor(&self, old: &Sha256) -> io::Result<()> {
        disk::sync_dir(&self.dir.join("containers"))?;
        disk::remove(&loan_path(&self.dir, old))?;
        disk::remove(&sidecar_path(&self.dir, old))
    }

    /// Returns whether another version has recently taken over the container of a file. Waits for a running succession.
    #[must_use]
    pub fn has_successor(&self, sha256: &Sha256) -> bool {
        let _guard = self.lock_maintenance();
        self.table().find_successor(sha256).is_some()
    }

    /// Stores a chunk that a file has at the offset `at`: in the container of the file's successor if that has the chunk
    /// there, or else in a pack.
    ///
    /// # Errors
    /// See [`Self::put`].
    pub fn fill_successor(
        &self,
        sha256: &Sha256,
        chunk: &ChunkRef,
        at: u64,
        bytes: &[u8],
    ) -> Result<(), ChunkError> {
        let table = self.table();
        let successor = table.find_successor(sha256);
        let place = successor.and_then(|new| Some((new.sha256, new.find_index(chunk, at)?)));
        drop(table);
        match place.map(|(sha256, index)| self.fill(&sha256, index, bytes)) {
            None | Some(Err(ChunkError::NoSuchContainer(..))) => {
                self.put(&chunk.id, bytes).map(drop)
            }
            Some(filled) => filled,
        }
    }
}
