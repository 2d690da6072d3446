//! Frees the room of removed chunks in place, where a disk has no room for the compaction of their pack.
//!
//! Invariants: a hole replaces only the bytes of a chunk whose removal is durable. The frame's header stays, so a scan
//! of the pack still finds the later frames. A pack that a backup shares stays as it is. Threads: any that may block.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::MutexGuard;

use super::pack::{self, FRAME_HEADER_BYTES, HEAD_BYTES};
use super::{ChunkError, ChunkStore, disk, io_error};

impl ChunkStore {
    /// Turns the removed chunks of all packs into holes.
    pub(super) fn punch_removed_chunks(
        &self,
        guard: &MutexGuard<'_, ()>,
    ) -> Result<(), ChunkError> {
        let mut due = Vec::new();
        for (number, pack) in &self.table().packs {
            if pack.dead_bytes() > pack.dead_bytes_at_punch {
                due.push((*number, pack.dead_bytes()));
            }
        }
        if due.is_empty() {
            return Ok(());
        }

        self.flush_locked(guard)?;
        for (number, dead_bytes) in due {
            self.punch_pack(number)
                .map_err(io_error("free the room of removed chunks"))?;
            if let Some(pack) = self.table().packs.get_mut(&number) {
                pack.dead_bytes_at_punch = dead_bytes;
            }
        }
        Ok(())
    }

    fn punch_pack(&self, number: u32) -> io::Result<()> {
        let path = pack::pack_path(&self.dir, number);
        let file = disk::open(&path)?;
        if file.metadata()?.nlink() > 1 {
            return Ok(());
        }

        let packs_index_len = self.table().packs.get(&number).map(|pack| pack.index_len);
        let records = pack::read_index(&self.dir, number, packs_index_len.unwrap_or(0));
        let latest = BTreeMap::from_iter(records.into_iter().map(|record| (record.at, record)));
        for record in latest.values().filter(|record| record.removed) {
            let mut header = [0; HEAD_BYTES];
            file.read_exact_at(&mut header, record.at.into())?;
            let is_that_frame = pack::decode_frame_header(&header) == Some((record.id, record.len));
            if is_that_frame && !self.table().is_at(&record.id, record.location(number)) {
                let start = u64::from(record.at) + FRAME_HEADER_BYTES;
                disk::write_zeros(&path, &file, start, record.len)?;
            }
        }
        // Some file systems reuse the blocks only after a sync.
        disk::sync(&path, &file)
    }
}
