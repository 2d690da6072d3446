//! Gives a backup the chunks of a store, by hard links.
//!
//! Invariant: only packs are linked. A pack only grows, whereas a container is changed in place. Packs also let all
//! versions of a file share their chunks, where each version would need a container of its own. Threads: any that may block.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;

use cellfs_base::durable;

use super::{ChunkError, ChunkStore, io_error, pack};
use crate::chunk::PACKED_BYTES_MAX;

impl ChunkStore {
    /// Makes downloads of every size stay in packs.
    pub fn use_only_packs(&self) {
        self.uses_only_packs.store(true, Ordering::Relaxed);
    }

    /// Returns whether a download of this length gets no container.
    #[must_use]
    pub fn stays_packed(&self, len: u64) -> bool {
        len <= PACKED_BYTES_MAX || self.uses_only_packs.load(Ordering::Relaxed)
    }

    /// Makes `to` a store with all chunks of this one. `copy` copies a file that may change later.
    ///
    /// # Errors
    /// Fails on I/O errors, without losing chunks.
    pub fn link_into(
        &self,
        to: &Path,
        copy: &dyn Fn(&Path, &Path) -> std::io::Result<()>,
    ) -> Result<(), ChunkError> {
        let guard = self.lock_maintenance();
        let containers = Vec::from_iter(self.table().slots.keys().copied());
        for sha256 in containers {
            self.evict_locked(&guard, &sha256, None, &mut |_| true)?;
        }
        self.flush_locked(&guard)?;

        let packs = Vec::from_iter(self.table().packs.keys().copied());
        let link = || {
            durable::create_dirs(&to.join("packs"))?;
            for number in packs {
                copy(
                    &pack::index_path(&self.dir, number),
                    &pack::index_path(to, number),
                )?;
                fs::hard_link(
                    pack::pack_path(&self.dir, number),
                    pack::pack_path(to, number),
                )?;
            }
            durable::sync_dir(&to.join("packs"))
        };
        link().map_err(io_error("link the packs into a backup"))
    }
}
