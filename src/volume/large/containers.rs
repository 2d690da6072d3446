//! Converts overlay files into chunk store containers, and back when a write arrives.
//!
//! - A new file without writers becomes a container at commit time. The overlay file is frozen,
//!   hashed and hard-linked into the chunk store. The next write thaws the file: the chunks move
//!   into packs and the container is removed.
//! - A write within a very large file leaves the container, and [borrows](crate::large::in_place) its file.
//! - A modified copy of an earlier version becomes a container only after an idle period. Otherwise
//!   every rewrite would move the whole content. A borrowed file needs no such period.
//! - A container can back passthrough reads, for a single inode at a time, because a writer turns
//!   the container into the inode's overlay file.
//!
//! Invariants: a frozen file is never written. The overlay file named in the journal stays until
//! the content is committed, so after a crash the content is in the overlay or in the store.
//!
//! Threads: any, with no lock held unless noted. The worker and the prehash thread create
//! containers. Lock order: the freeze lock comes before the locks of the chunk store and of
//! [`LargeFiles`].

use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::store::{AdoptOutcome, ChunkError, ContainerEviction};
use cellfs_storage::chunk::{ChunkedFile, PACKED_BYTES_MAX, Sha256, manifest};
use cellfs_storage::git::objects::ObjectStore;

use super::contents::FileContents;
use super::hashing::PassLimits;
use super::in_place::in_place_bytes_min;
use super::{LargeFiles, container_check, read_manifest_node};
use crate::VolumeResult;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::overlay_file::{FreezeState, OverlayFile};

/// Idle time after which a modified copy becomes a container.
const CONTAIN_AFTER: Duration = if cfg!(test) {
    Duration::from_millis(500)
} else {
    Duration::from_secs(60)
};
/// With more candidates than this limit, the oldest is converted immediately.
const CONTAIN_MAX: usize = 8;

impl LargeFiles {
    /// Returns whether content without writers becomes a container at commit time. Only new files
    /// qualify, because a repeatedly rewritten file would be moved on every write. The exception is
    /// a file whose chunks have [found no room](super::chunk_room).
    pub(crate) fn qualifies_as_container(&self, kind: FileKind, data: &InodeContent) -> bool {
        let is_plain = |s: &Arc<OverlayFile>| {
            let is_new = !s.is_derived() && !s.is_watched();
            let is_only_way = s.refused_room().is_some() && !s.has_unseen_writers();
            s.len() > PACKED_BYTES_MAX && (is_new || is_only_way) && !s.has_reservation()
        };
        data.overlay()
            .is_some_and(|s| self.is_large(kind, None, data) && is_plain(s))
    }

    /// Runs `work` while the volume has no descriptor of a container for reading, and opens none.
    pub(crate) fn while_container_is_closed<T>(
        &self,
        sha256: &Sha256,
        work: impl FnOnce() -> T,
    ) -> T {
        let is_first = lock(&self.removing).insert(*sha256);
        self.close_container(sha256);
        let result = work();
        if is_first {
            lock(&self.removing).remove(sha256);
        }
        result
    }

    /// Restores the containers whose overlay files are gone, if the chunk store is open.
    pub(crate) fn restore_returned_containers(&self) {
        let store = lock(&self.chunk_store).clone();
        if let Some(store) = store {
            store.restore_returned_containers();
        }
    }

    /// Forgets the superseded versions of an inode that will not become a container.
    pub(crate) fn forget_superseded(&self, ino: InodeNumber) {
        lock(&self.superseded).remove(&ino);
    }

    /// Queues a committed inode's overlay file for conversion to a container.
    pub(crate) fn queue_container_candidate(&self, ino: InodeNumber, file: &OverlayFile) {
        let is_borrowed = file.loan().is_some() && file.len() >= in_place_bytes_min();
        let delay = if is_borrowed {
            Duration::ZERO
        } else {
            CONTAIN_AFTER
        };
        lock(&self.container_candidates).insert(ino, Instant::now() + delay);
    }

    /// Dequeues the next inode that is due for conversion to a container.
    pub(crate) fn next_container_candidate(&self) -> Option<InodeNumber> {
        let mut waiting = lock(&self.container_candidates);
        let (ino, due_at) = waiting.iter().min_by_key(|(_, due_at)| **due_at)?;
        let ino = *ino;
        let is_due = *due_at <= Instant::now();
        (is_due || waiting.len() > CONTAIN_MAX).then(|| {
            waiting.remove(&ino);
            ino
        })
    }

    /// Returns and clears the flag that packs may duplicate a container's chunks. Duplicates come
    /// from commits made while the file was still being written.
    pub(crate) fn take_duplicates_flag(&self) -> bool {
        self.has_duplicates.swap(false, Ordering::Relaxed)
    }

    /// Removes chunks from packs if a container also holds the chunks.
    pub(crate) fn reclaim_or_warn(&self) {
        if let Err(e) = self.chunks().and_then(|c| Ok(c.reclaim()?)) {
            tracing::warn!(error = %e, "cannot remove duplicate chunks from packs");
        }
    }

    /// Records that the inode's content supersedes the version with manifest `head`.
    pub(crate) fn note_superseded(&self, ino: InodeNumber, head: Oid) {
        let mut superseded = lock(&self.superseded);
        superseded.entry(ino).or_default().push(head);
    }

    /// Dissolves the containers of superseded versions that mostly overlap the inode's current
    /// version.
    fn dissolve_superseded(&self, ino: InodeNumber, now: &Oid) -> VolumeResult<()> {
        let olds = lock(&self.superseded).remove(&ino);
        for old in olds.iter().flatten().filter(|o| *o != now) {
            self.dissolve_if_mostly_shared(old, now)?;
        }
        Ok(())
    }

    /// Dissolves the container of `old` if version `now` shares at least half of the content. The
    /// unshared chunks move into packs.
    ///
    /// # Errors
    /// Fails on a chunk store error.
    pub fn dissolve_if_mostly_shared(&self, old: &Oid, now: &Oid) -> VolumeResult<()> {
        let to = self.manifest_head(old)?;
        let has_container = self
            .chunks()?
            .container_matching(&to.sha256, old)?
            .is_some();
        if has_container && self.bytes_lacking_in(old, now)? <= to.len / 2 {
            self.dissolve_container(&to.sha256)?;
        }
        Ok(())
    }

    /// Returns the bytes of the chunks of `version` that `other` lacks. May count moved chunks.
    ///
    /// # Errors
    /// Fails if a manifest cannot be read.
    pub fn bytes_lacking_in(&self, version: &Oid, other: &Oid) -> VolumeResult<u64> {
        let from = self.manifest_head(other)?;
        let to = self.manifest_head(version)?;
        let mut get = |id: &Oid, kind| read_manifest_node(&*self.repo, id, kind);
        // A diff has whole leaves, so most of its chunks are also in the opposite diff.
        let mut opposite = manifest::diff(&to, &from, &mut get)?;
        let mut known = HashSet::new();
        while let Some(place) = opposite.next(&mut get)? {
            known.insert(place.chunk.id);
        }
        let mut diff = manifest::diff(&from, &to, &mut get)?;
        let mut bytes = 0;
        while let Some(place) = diff.next(&mut get)? {
            if known.insert(place.chunk.id) {
                bytes += u64::from(place.chunk.len);
            }
        }
        Ok(bytes)
    }

    /// Moves a container's unshared chunks into packs and removes the container, unless open for
    /// passthrough. Use this method to free disk space: the chunk store does not track open
    /// containers.
    ///
    /// # Errors
    /// Fails on a chunk store error.
    pub fn dissolve_container(&self, sha256: &Sha256) -> VolumeResult<()> {
        let move_into_packs = || {
            let chunks = self.chunks()?;
            if chunks.container(sha256)?.is_some() {
                self.close_container(sha256);
                chunks.evict(sha256, &mut |_| true)?;
            }
            Ok(())
        };
        self.remove_unless_open(sha256, move_into_packs).map(drop)
    }

    /// Runs `work` while the volume has no descriptor of a container, unless a program has it open for passthrough.
    pub fn unless_container_is_open(&self, sha256: &Sha256, work: &mut dyn FnMut()) {
        let _the_closure_cannot_fail = self.remove_unless_open(sha256, || {
            self.close_container(sha256);
            work();
            Ok(())
        });
    }

    /// Runs `remove` while no program can open a container. Returns false instead if the container
    /// is open or already being removed.
    pub(crate) fn remove_unless_open(
        &self,
        sha256: &Sha256,
        remove: impl FnOnce() -> VolumeResult<()>,
    ) -> VolumeResult<bool> {
        let mut held = lock(&self.claimed);
        held.retain(|_, s| s.strong_count() > 0);
        if held.keys().any(|(of, _)| of == sha256) || !lock(&self.removing).insert(*sha256) {
            return Ok(false);
        }
        drop(held);
        let done = remove();
        lock(&self.removing).remove(sha256);
        done.map(|()| true)
    }
}

impl FileContents {
    /// Durably links a frozen overlay file into the store as a container. Returns false if the file
    /// was thawed since `generation`, when `chunked_file` was computed.
    pub(super) fn make_container(
        &self,
        s: &Arc<OverlayFile>,
        generation: u64,
        chunked_file: &ChunkedFile,
    ) -> VolumeResult<bool> {
        let chunks = self.large.chunks()?;
        self.sync_overlay(s)?;
        let mut freeze_state = s.lock_freeze_state();
        match *freeze_state {
            FreezeState::Frozen if s.prehash_generation() == generation => {}
            FreezeState::Container(..) => return Ok(true),
            _ => return Ok(false),
        }

        let link = s.path().with_extension("link");
        if_present(fs::remove_file(&link))?;
        fs::hard_link(s.path(), &link)?;
        let as_container = true;
        let adopted = chunks
            .adopt(&link, chunked_file, as_container)
            .inspect_err(|_| {
                let _first_error_counts = fs::remove_file(&link);
            })?;
        // If the store already had the content, the overlay file was not linked.
        if adopted == AdoptOutcome::Container {
            let head = manifest::head_id(chunked_file);
            *freeze_state = FreezeState::Container(chunked_file.sha256, head);
            lock(&self.large.claimed).insert((chunked_file.sha256, head), Arc::downgrade(s));
            s.set_loan(None);
        }
        // The chunks that the two versions share are in the new container, and stay there.
        match chunks.end_loans(&*s.file()?) {
            Ok(()) => s.set_loan(None),
            Err(error) => {
                tracing::warn!(%error, "cannot remove the container of the previous version");
            }
        }
        Ok(true)
    }

    /// Makes all of an overlay file writable. If the file is a container or has a loan, first verifies it and
    /// moves the chunks into packs. The caller must not hold the table lock.
    pub(crate) fn thaw_overlay(&self, s: &Arc<OverlayFile>) -> VolumeResult<()> {
        let freeze_state = s.lock_freeze_state();
        if s.loan().is_some() {
            container_check::repair_all(&self.large, s)?;
        }
        // A crash can leave a lent container beside the container that its file has become.
        if self.large.has_chunks() {
            self.large.chunks()?.end_loans(&*s.file()?)?;
        }
        s.set_loan(None);
        if let FreezeState::Container(sha256, head) = *freeze_state {
            let chunks = self.large.chunks()?;
            self.link_container(s, &sha256)?;
            // Without a manifest, the running commit has just hashed the file.
            if self.large.repo.has(&head)? {
                let known = KnownChunks::new(&self.large.list_chunks(&head)?);
                s.record.start_from(head, known);
                container_check::repair_all(&self.large, s)?;
            }
            let evict = || chunks.evict_matching(&sha256, &head, &mut |_| true);
            let moved = self.large.while_container_is_closed(&sha256, evict);
            let moved = match moved {
                // The container was already removed, or replaced by the file that really has the
                // SHA-256.
                Err(ChunkError::NoSuchContainer(..)) => ContainerEviction::default(),
                Err(ChunkError::Full) => {
                    // The container stays, so the chunks that have moved only fill the disk.
                    self.large.reclaim_or_warn();
                    return Err(ChunkError::Full.into());
                }
                moved => moved?,
            };
            if !moved.lost.is_empty() {
                tracing::error!(file = %sha256, pieces = moved.lost.len(), "an older version of a file is damaged");
            }
            lock(&self.large.claimed).remove(&(sha256, head));
        }
        s.thaw(freeze_state);
        Ok(())
    }

    /// Hard-links a claimed container into the overlay directory, unless it has a link there.
    ///
    /// Fails with `ResourceBusy` if the file that really has the SHA-256 has replaced the
    /// container. The old container has no path then, and writes must wait until the readers close.
    pub(crate) fn link_container(&self, s: &Arc<OverlayFile>, sha256: &Sha256) -> VolumeResult<()> {
        if if_present(fs::metadata(s.path()))?.is_some() {
            return Ok(());
        }
        let busy = || io::Error::from(ErrorKind::ResourceBusy);
        let name = format!("chunks/containers/{sha256}.data");
        let container = self.large.content_dir().join(name);
        if_present(fs::hard_link(container, s.path()))?.ok_or_else(busy)?;
        let named = fs::metadata(s.path())?;
        let had = s.metadata()?;
        if (named.dev(), named.ino()) != (had.dev(), had.ino()) {
            fs::remove_file(s.path())?;
            return Err(busy().into());
        }
        self.register_overlay(s);
        Ok(())
    }

    /// Opens a large file's container for passthrough reads of a single inode. Returns `None` if
    /// the container is incomplete or already in use.
    pub(crate) fn claim_container(&self, head: &Oid) -> VolumeResult<Option<Arc<OverlayFile>>> {
        let sha256 = self.large.open_large(head)?.head.sha256;
        let mut held = lock(&self.large.claimed);
        let is_held = held
            .get(&(sha256, *head))
            .is_some_and(|s| s.strong_count() > 0);
        if is_held || lock(&self.large.removing).contains(&sha256) {
            return Ok(None);
        }
        let found = self.large.chunks()?.container_matching(&sha256, head)?;
        let Some(file) = found.filter(|open| open.is_complete).map(|open| open.file) else {
            return Ok(None);
        };
        let number = self.next_overlay_number();
        let s = OverlayFile::container(&self.overlay_dir, number, file, sha256, *head);
        let s = Arc::new(s);
        held.insert((sha256, *head), Arc::downgrade(&s));
        Ok(Some(s))
    }

    /// Converts an inode's overlay file to a container if the inode is still clean. Logs failures.
    pub(crate) fn convert_or_warn(&self, ino: InodeNumber, should_continue: &dyn Fn() -> bool) {
        match self.convert_to_container(ino, should_continue) {
            Err(e) if should_continue() => {
                tracing::warn!(ino, error = %e, "cannot convert a large file to a container; keeping its overlay file");
            }
            _ => {}
        }
    }

    /// Converts the queued files to containers, within `timeout`. Runs at shutdown: the next
    /// process has no overlay files and would have to read the files chunk by chunk.
    pub(crate) fn convert_all_candidates(&self, timeout: Duration) {
        let began = Instant::now();
        let should_continue = || began.elapsed() < timeout;
        let waiting = std::mem::take(&mut *lock(&self.large.container_candidates));
        for ino in waiting.into_keys() {
            if should_continue() {
                self.convert_or_warn(ino, &should_continue);
            }
        }
    }

    fn convert_to_container(
        &self,
        ino: InodeNumber,
        should_continue: &dyn Fn() -> bool,
    ) -> VolumeResult<()> {
        let table = self.handles.table.lock();
        let (s, blob) = if Self::is_clean(&table, ino)
            && let Some(i) = table.inodes.get(&ino)
            && let InodeContent::Overlay(s) = &i.data
            && i.shown.kind == FileKind::Large
            && !s.has_reservation()
            && s.try_freeze()
        {
            (s.clone(), i.shown.blob)
        } else {
            return Ok(());
        };
        drop(table);
        if s.container_id().is_none() {
            let generation = s.prehash_generation();
            let limits = PassLimits::in_background(should_continue);
            let chunked_file = self.large.hash_overlay(&s, limits)?;
            if manifest::head_id(&chunked_file) != blob {
                // The file changed after the commit. The writer has thawed it, and marked the inode dirty by now.
                return Ok(());
            }
            self.make_container(&s, generation, &chunked_file)?;
        }
        drop(s);
        self.release_if_clean(&mut self.handles.table.lock(), ino);
        self.large.dissolve_superseded(ino, &blob)?;
        self.large.chunks()?.reclaim()?;
        Ok(())
    }
}
