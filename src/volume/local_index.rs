//! Shows each index in the form of this node, and remembers which versions of its files the node's programs have accepted.
//!
//! [`IndexedCheckout`] decides; this module finds the files, and keeps the bytes.
//! Threads: any that may block, but not the worker.

use std::collections::HashMap;
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::path::components;
use cellfs_base::sync::lock;
use cellfs_model::merge::intent::IntentContext;
use cellfs_programs::{AcceptedVersions, IndexBytes, IndexProof, IndexedCheckout, WorkingFile};

use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::inode_table::memory;
use crate::inodes::peek::{PeekedDirectory, PeekedEntry};
use crate::{Volume, VolumeResult};

/// An index as this node's git has written it.
#[derive(Debug)]
pub(crate) struct SavedIndex {
    pub(crate) checkout: IndexedCheckout,
    pub(crate) content: InodeContent,
    pub(crate) mtime: i64,
}

/// The latest index of each checkout, until its accepted versions are recorded. That happens in the background, because
/// git would wait for it, and because the files may not be committed yet.
#[derive(Debug, Default)]
pub(crate) struct SavedIndexes(Mutex<HashMap<FileId, Arc<SavedIndex>>>);

impl SavedIndexes {
    pub(crate) fn insert(&self, index: SavedIndex) {
        lock(&self.0).insert(index.checkout.dir, Arc::new(index));
    }

    fn remove_if_latest(&self, index: &Arc<SavedIndex>) {
        lock(&self.0).retain(|_, latest| !Arc::ptr_eq(latest, index));
    }
}

/// Finds the files of one working tree. The paths of an index are sorted, so each directory is looked up once.
struct SortedPathWalk<'a> {
    volume: &'a Volume,
    top: &'a [u8],
    /// The directories from the root down to the last file. One that does not exist is `None`.
    trail: Vec<(Vec<u8>, Option<PeekedDirectory>)>,
}

impl<'a> SortedPathWalk<'a> {
    fn new(volume: &'a Volume, checkout: &'a IndexedCheckout) -> Self {
        Self {
            volume,
            top: &checkout.top,
            trail: vec![(Vec::new(), Some(PeekedDirectory::root()))],
        }
    }

    fn peek_in_last_directory(&self, name: &[u8]) -> VolumeResult<Option<PeekedEntry>> {
        let (Some((_, Some(dir))), Ok(name)) = (self.trail.last(), EntryName::new(name)) else {
            return Ok(None);
        };
        self.volume.lock().peek(self.volume.cx(), dir, &name)
    }

    fn find(&mut self, path: &[u8]) -> VolumeResult<Option<WorkingFile>> {
        let mut names = components(self.top).chain(path.split(|byte| *byte == b'/'));
        let file_name = names.next_back().unwrap_or_default();

        let mut depth = 1;
        for name in names {
            if self.trail.get(depth).is_none_or(|(known, _)| known != name) {
                self.trail.truncate(depth);
                let dir = match self.peek_in_last_directory(name)? {
                    Some(PeekedEntry::Directory(dir)) => Some(dir),
                    Some(PeekedEntry::File(_)) | None => None,
                };
                self.trail.push((name.to_vec(), dir));
            }
            depth += 1;
        }
        self.trail.truncate(depth);

        Ok(match self.peek_in_last_directory(file_name)? {
            Some(PeekedEntry::File(file)) => Some(WorkingFile {
                ino: file.ino,
                ctime: file.attr.ctime,
                owner: [file.attr.uid, file.attr.gid],
                content: file.content,
            }),
            Some(PeekedEntry::Directory(_)) | None => None,
        })
    }
}

/// Fills and examines the indexes of a volume's working trees.
#[derive(Debug)]
pub struct LocalIndexes<'a> {
    pub(crate) volume: &'a Volume,
}

impl LocalIndexes<'_> {
    /// Describes the checkout in the directory `dir`, if that is one and the volume has its working tree.
    pub(crate) fn find_checkout(
        &self,
        dir: InodeNumber,
        owner: [u32; 2],
    ) -> VolumeResult<Option<IndexedCheckout>> {
        let table = self.volume.lock();
        let id = table.inode(dir)?.id();
        let names = table.inodes.path_of(dir);
        let view = table.view.clone();
        drop(table);

        let path = Vec::from_iter(names.iter().map(EntryName::as_bytes)).join(&b'/');
        let at = IntentContext {
            src: self.volume.source(&view),
            state: &view.state,
        };
        let large = &*self.volume.large;
        Ok(IndexedCheckout::find(at, large, id, &path, owner)?)
    }

    /// Keeps bytes in memory, or in an overlay file if they are many. Does not sync that file.
    pub(crate) fn hold_index_bytes(
        &self,
        bytes: Vec<u8>,
        mtime: i64,
    ) -> VolumeResult<InodeContent> {
        if bytes.len() as u64 <= SMALL_FILE_BYTES_MAX {
            return Ok(memory(bytes));
        }
        let overlay = self.volume.contents.copy_to_overlay(&memory(Vec::new()))?;
        let writer = overlay.writer()?;
        (&*writer).write_all(&bytes)?;
        // Recovery takes the time from the overlay file.
        writer.set_modified(UNIX_EPOCH + Duration::from_nanos(mtime.max(0).unsigned_abs()))?;
        Ok(InodeContent::Overlay(overlay))
    }

    /// See [`IndexedCheckout::fill`].
    pub(crate) fn fill_index(
        &self,
        checkout: &IndexedCheckout,
        shared: &IndexBytes,
    ) -> VolumeResult<Option<Vec<u8>>> {
        let mut walk = SortedPathWalk::new(self.volume, checkout);
        let list_accepted = || self.list_accepted_versions(checkout);
        let now_ns = clock::now_ns();
        checkout.fill(shared, now_ns, |path| walk.find(path), list_accepted)
    }

    fn list_accepted_versions(&self, checkout: &IndexedCheckout) -> VolumeResult<AcceptedVersions> {
        // The record is written before its index is removed, so this order misses neither.
        let saved = lock(&self.volume.saved_indexes.0)
            .get(&checkout.dir)
            .cloned();
        let mut accepted = self.load_accepted_versions(checkout);
        if let Some(saved) = saved {
            accepted.append(&mut self.examine_index(&saved)?.accepted);
        }
        Ok(accepted)
    }

    fn load_accepted_versions(&self, checkout: &IndexedCheckout) -> AcceptedVersions {
        let stored = self.volume.repo.load_derived(&checkout.derived_name());
        stored.unwrap_or_default()
    }

    fn examine_index(&self, saved: &SavedIndex) -> VolumeResult<IndexProof> {
        let bytes = self.volume.contents.read(&saved.content, 0, u32::MAX)?;
        let mut walk = SortedPathWalk::new(self.volume, &saved.checkout);
        saved
            .checkout
            .examine(bytes, saved.mtime, |path| walk.find(path))
    }

    /// Stores which versions git has accepted since the last call. A failure only makes git read the files again.
    pub fn record_accepted_versions(&self) {
        let all = Vec::from_iter(lock(&self.volume.saved_indexes.0).values().cloned());
        for saved in all {
            let is_done = self.record_index(&saved).unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot record which files git has accepted");
                true
            });
            if is_done {
                self.volume.saved_indexes.remove_if_latest(&saved);
            }
        }
    }

    /// Returns `false` if the index will prove more after the next commit.
    fn record_index(&self, saved: &SavedIndex) -> VolumeResult<bool> {
        let prune_count = self.volume.repo.prune_count();
        // A file that stays open has no commit to wait for.
        let has_uncommitted_writes = self.volume.dirty() > 0;
        let proof = self.examine_index(saved)?;
        if proof.accepted != self.load_accepted_versions(&saved.checkout) {
            let name = saved.checkout.derived_name();
            self.volume
                .repo
                .save_derived(&name, prune_count, &proof.accepted)?;
        }
        Ok(!(proof.is_incomplete && has_uncommitted_writes))
    }
}
