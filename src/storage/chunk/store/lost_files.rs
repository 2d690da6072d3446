//! Notices the files that have disappeared from an open store.
//!
//! The chunks of a lost pack or data file count as damaged, so they are fetched again. A lost index or sidecar is written
//! anew from memory. Threads: any that may block, without the maintenance lock.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::container::{InitialPresence, data_path, sidecar_path};
use super::pack::{self, ChunkIndexRecord, INDEX_MAGIC};
use super::{ChunkError, ChunkLocation, ChunkStore, ChunkTable, disk, io_error};
use crate::chunk::{ChunkId, Sha256};

fn is_lost(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

impl ChunkTable {
    /// Lists the chunks that reads take from a pack, in the order of their offsets.
    fn list_packed(&self, number: u32) -> Vec<ChunkIndexRecord> {
        let in_pack = |(id, location): (&ChunkId, &ChunkLocation)| match *location {
            ChunkLocation::Pack { pack, at, len } if pack == number => Some(ChunkIndexRecord {
                id: *id,
                at,
                len,
                removed: false,
            }),
            _ => None,
        };
        let mut records = Vec::from_iter(self.chunks.iter().filter_map(in_pack));
        records.sort_unstable_by_key(|record| record.at);
        records
    }
}

impl ChunkStore {
    /// Makes the store agree with the files that exist. Costs two `stat` calls for each pack and container.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn mend_lost_files(&self) -> Result<(), ChunkError> {
        let io = io_error("replace a lost file of the chunk store");
        let guard = self.lock_maintenance();
        // A disk that is unplugged may return with all its files.
        if is_lost(&self.dir) {
            return Ok(());
        }

        let table = self.table();
        let packs = Vec::from_iter(table.packs.keys().copied());
        // The writer of a lent container has its own name for the data.
        let own = table.containers.values().filter(|each| !each.is_lent);
        let containers = Vec::from_iter(own.map(|container| container.sha256));
        drop(table);

        for sha256 in &containers {
            if is_lost(&data_path(&self.dir, sha256)) {
                self.forget_container(sha256).map_err(&io)?;
            } else if is_lost(&sidecar_path(&self.dir, sha256)) {
                self.rewrite_sidecar(sha256).map_err(&io)?;
            }
        }
        for number in packs {
            if is_lost(&pack::pack_path(&self.dir, number)) {
                self.forget_pack(number).map_err(&io)?;
            } else if is_lost(&pack::index_path(&self.dir, number)) {
                self.restart_index(number).map_err(&io)?;
                self.flush_locked(&guard)?;
            }
        }
        Ok(())
    }

    fn forget_container(&self, sha256: &Sha256) -> io::Result<()> {
        tracing::error!(%sha256, "the data file of a container is lost");
        let mut table = self.table();
        if let Some(slot) = table.slots.remove(sha256)
            && let Some(container) = table.containers.remove(&slot)
        {
            self.damage
                .fetch_add(container.count.into(), Ordering::Relaxed);
            let locate = |(index, id)| (id, ChunkLocation::Container { slot, index });
            table.drop_copies(container.present().map(locate));
        }
        drop(table);
        self.remove_files(sha256)
    }

    fn rewrite_sidecar(&self, sha256: &Sha256) -> io::Result<()> {
        tracing::error!(%sha256, "the sidecar of a container is lost; writing it anew");
        // The lock keeps a chunk from becoming present between the sync and its mark.
        let table = &mut *self.table();
        let slot = table.slots.get(sha256);
        let Some(container) = slot.and_then(|slot| table.containers.get_mut(slot)) else {
            return Ok(());
        };
        let data = data_path(&self.dir, sha256);
        disk::sync(&data, &disk::open(&data)?)?;
        container.write_sidecar(&self.dir, InitialPresence::SetChunks)?;
        container.publish_sidecar(&self.dir)
    }

    fn forget_pack(&self, number: u32) -> io::Result<()> {
        tracing::error!(pack = number, "a chunk pack is lost");
        let mut table = self.table();
        let lost = table.list_packed(number);
        self.damage.fetch_add(lost.len() as u64, Ordering::Relaxed);
        table.drop_copies(lost.iter().map(|each| (each.id, each.location(number))));
        table.packs.remove(&number);
        table.active = table.active.filter(|active| *active != number);
        drop(table);
        disk::remove(&pack::index_path(&self.dir, number))
    }

    /// Creates an empty index, to which the next flush adds the records of all chunks of the pack.
    fn restart_index(&self, number: u32) -> io::Result<()> {
        tracing::error!(
            pack = number,
            "the index of a chunk pack is lost; writing it anew"
        );
        let path = pack::index_path(&self.dir, number);
        let mut table = self.table();
        let records = table.list_packed(number);
        let Some(pack) = table.packs.get_mut(&number) else {
            return Ok(());
        };
        let file = disk::create(&path)?;
        disk::write(&path, &file, INDEX_MAGIC, 0)?;
        pack.index_len = INDEX_MAGIC.len() as u64;
        pack.pending = records;
        pack.needs_dir_sync = true;
        Ok(())
    }
}
