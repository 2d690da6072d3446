//! Reads the content of inodes, wherever it is, and manages the overlay files.
//!
//! Invariants: an overlay file is deleted only after the last reference is dropped and the journal is synced. An
//! overlay file still referenced at shutdown stays for the next start. Threads: any.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cellfs_base::descriptors::open_with_eviction;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::sync::lock;
use cellfs_commits::journal::Journal;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::PACKED_BYTES_MAX;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::LargeFiles;
use crate::inodes::blobs::{BlobCache, copy_range, read_at};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::OverlayFile;
use crate::{PartHandles, VolumeResult};

/// Moves the bytes of files between overlay files, the blob caches and the large files.
#[derive(Debug)]
pub struct FileContents {
    pub(crate) handles: PartHandles,
    pub(crate) large: Arc<LargeFiles>,
    journal: Arc<Journal>,
    blobs: Arc<BlobCache>,
    pub(crate) overlay_dir: PathBuf,
    pub(crate) overlay_counter: AtomicU64,
    /// The overlay files of the current run that exist on disk.
    overlays: Mutex<BTreeMap<u64, Weak<OverlayFile>>>,
    /// Overlay files of an earlier run that surviving programs may still write to. No inode refers
    /// to an orphan.
    pub(crate) orphans: Mutex<Vec<(PathBuf, File)>>,
}

impl FileContents {
    pub(crate) fn new(
        handles: PartHandles,
        large: Arc<LargeFiles>,
        journal: Arc<Journal>,
        blobs: Arc<BlobCache>,
    ) -> Self {
        Self {
            overlay_dir: large.content_dir().join("overlay"),
            handles,
            large,
            journal,
            blobs,
            overlay_counter: AtomicU64::new(1),
            overlays: Mutex::default(),
            orphans: Mutex::default(),
        }
    }

    /// Reads up to `len` bytes at offset `at`.
    ///
    /// # Errors
    /// Fails on an object store or I/O error.
    pub fn read(&self, data: &InodeContent, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        let size = data.len();
        let want = u64::from(len).min(size.saturating_sub(at));
        match data {
            InodeContent::None => Ok(Vec::new()),
            InodeContent::Memory(v) => Ok(copy_range(v, at, len)),
            InodeContent::Overlay(s) => read_at(&*s.file()?, at, want),
            InodeContent::Blob { id, chunked, .. } if *chunked => {
                self.large.read_large(id, at, len)
            }
            InodeContent::Blob { id, .. } => self.blobs.read(id, size, at, len),
        }
    }

    pub(super) fn next_overlay_number(&self) -> u64 {
        self.overlay_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Turns a blob's cache file into an overlay file, owned by a single inode.
    pub(crate) fn move_cache_to_overlay(&self, id: &Oid) -> VolumeResult<Arc<OverlayFile>> {
        let number = self.next_overlay_number();
        if !self.blobs.move_out(id, &self.overlay_path(number))? {
            let bytes = self.large.repo.get(id, ObjectKind::Blob)?;
            let overlay = OverlayFile::create(&self.overlay_dir, number)?;
            (&*overlay.writer()?).write_all(&bytes)?;
            return Ok(self.adopt_overlay(overlay));
        }
        Ok(self.adopt_overlay(OverlayFile::open(&self.overlay_dir, number)?))
    }

    fn adopt_overlay(&self, overlay: OverlayFile) -> Arc<OverlayFile> {
        let overlay = Arc::new(overlay);
        self.register_overlay(&overlay);
        overlay
    }

    /// Registers an overlay file for deletion after the last reference is dropped.
    pub(crate) fn register_overlay(&self, overlay: &Arc<OverlayFile>) {
        let weak = Arc::downgrade(overlay);
        self.overlays().insert(overlay.number, weak);
    }

    /// Copies `data` into a new overlay file, without syncing.
    pub(crate) fn copy_to_overlay(&self, data: &InodeContent) -> VolumeResult<Arc<OverlayFile>> {
        let number = self.next_overlay_number();
        let overlay = self.adopt_overlay(OverlayFile::create(&self.overlay_dir, number)?);
        let to = overlay.writer()?;
        if let Some(head) = data.manifest() {
            self.large.copy_for_writer(&head, &to)?;
            let known = KnownChunks::new(&self.large.list_chunks(&head)?);
            overlay.record.start_from(head, known);
            to.set_len(data.len())?;
            overlay.set_derived();
            return Ok(overlay);
        }

        let mut at = 0;
        loop {
            let bytes = self.read(data, at, 1 << 20)?;
            if bytes.is_empty() {
                break;
            }
            (&*to).write_all(&bytes)?;
            at += bytes.len() as u64;
        }
        Ok(overlay)
    }

    fn overlay_path(&self, number: u64) -> PathBuf {
        self.overlay_dir.join(number.to_string())
    }

    fn overlays(&self) -> MutexGuard<'_, BTreeMap<u64, Weak<OverlayFile>>> {
        lock(&self.overlays)
    }

    /// Syncs an overlay file and the overlay directory.
    pub(crate) fn sync_overlay(&self, s: &OverlayFile) -> VolumeResult<()> {
        // Open the directory first: a failed open can be retried, but a failed fsync poisons the
        // journal.
        let file = s.file()?;
        let dir = open_with_eviction(|| File::open(&self.overlay_dir))?;
        if let Err(e) = file.sync_data().and_then(|()| dir.sync_all()) {
            self.journal
                .poison(&format!("an fsync of an overlay file failed: {e}"));
            return Err(e.into());
        }
        Ok(())
    }

    /// Deletes unreferenced overlay files. Syncs the journal first, so the entries that supersede
    /// the files are durable.
    pub(crate) fn sweep_overlays(&self) {
        let left: Vec<u64> = {
            let all = self.overlays();
            let dead = all.iter().filter(|(_, s)| s.strong_count() == 0);
            dead.map(|(n, _)| *n).collect()
        };
        if left.is_empty() {
            return;
        }
        if let Err(e) = self.journal.sync(self.journal.last()) {
            tracing::warn!(error = %e, "cannot sync the journal; keeping unused overlay files");
            return;
        }
        for number in left {
            self.overlays().remove(&number);
            if let Err(e) = if_present(fs::remove_file(self.overlay_path(number))) {
                tracing::warn!(error = %e, number, "cannot delete an overlay file");
            }
        }
        self.large.restore_returned_containers();
    }

    /// Returns whether a file is closed and fully committed.
    pub(super) fn is_clean(table: &InodeTable, ino: InodeNumber) -> bool {
        let is_clean = |i: &VolumeInode| {
            let idle = i.opens == 0 && i.passthrough.is_none();
            !table.is_dirty(i.ino) && !i.is_new && idle && !i.removed && !i.shown.blob.is_null()
        };
        table.inodes.get(&ino).is_some_and(is_clean) && !table.uncommitted.is_committing(ino)
    }

    /// Releases the overlay file of a closed, fully committed file.
    pub(crate) fn release_if_clean(&self, table: &mut InodeTable, ino: InodeNumber) {
        if !Self::is_clean(table, ino) {
            return;
        }
        let Some(i) = table.inodes.get_mut(&ino) else {
            return;
        };
        let Some(s) = i.data.overlay().filter(|s| !s.has_reservation()).cloned() else {
            return;
        };
        let id = i.shown.blob;
        let len = s.len();
        let chunked = i.shown.kind == FileKind::Large;
        if chunked && len <= PACKED_BYTES_MAX {
            self.large.forget_superseded(ino);
        } else if chunked && !s.is_frozen() {
            self.large.queue_container_candidate(ino, &s);
            return;
        }
        if chunked && self.large.manifest_head(&id).is_ok() {
            i.data = InodeContent::Blob { id, len, chunked };
            return;
        }
        if !self.large.repo.has(&id).unwrap_or(false) {
            // The blob is a merge result and exists only in the view's stage.
            if let Some(o) = table.view.stage.staged(&id) {
                i.data = InodeContent::Memory(o.data);
            }
            return;
        }
        i.data = InodeContent::Blob { id, len, chunked };
        let unregister = || drop(self.overlays().remove(&s.number));
        if let Err(e) = self.blobs.take_overlay(&s, id, unregister) {
            tracing::warn!(error = %e, "cannot move an overlay file to the cache");
        }
    }
}
