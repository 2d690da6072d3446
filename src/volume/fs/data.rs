//! Reading, writing, truncating and syncing regular files.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::ObjectStore;

use super::errno::busy;
use super::patches::{replace_content, write_bytes};
use super::{FsResult, VolumeFs};
use crate::committing::room;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable, null_oid};
use crate::inodes::overlay_file::OverlayFile;
use crate::large::container_check::AbsentChunks;
use crate::large::in_place::in_place_bytes_min;
use crate::large::read_pages::find_passed_section;

/// The bytes of a file that a call may change.
#[derive(Clone, Debug)]
pub(super) enum ChangedBytes {
    Range(Range<u64>),
    /// Only bytes after the end.
    Appended,
}

/// Where the bytes of a write go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WritePlacement {
    AtOffset,
    AtEnd,
}

impl VolumeFs {
    /// Reads up to `len` bytes at offset `at`. The read is short only at end of file.
    ///
    /// # Errors
    /// Fails with `IsDir`, or on a store error.
    pub fn read(&self, ino: InodeNumber, at: u64, len: u32) -> FsResult<Vec<u8>> {
        self.read_content(ino, at, len, AbsentChunks::Fetch)
    }

    pub(super) fn read_content(
        &self,
        ino: InodeNumber,
        at: u64,
        len: u32,
        absent: AbsentChunks,
    ) -> FsResult<Vec<u8>> {
        let table = self.volume.lock();
        let data = match table.inode(ino)? {
            i if i.kind == FileKind::Dir => return Err(VolumeError::IsDir),
            i => i.readable_content().clone(),
        };
        let mask = table.databases.mask_of(ino);
        drop(table);

        let read = || self.volume.contents.read(&data, at, len);
        let mut bytes = match absent {
            AbsentChunks::Fetch => self.volume.large.retry_with_fetch(read)?,
            AbsentChunks::Fail => read()?,
        };
        if let Some(mask) = mask {
            mask.apply(at, &mut bytes);
        }
        Ok(bytes)
    }

    /// Frees the node's cached copy of what lies behind a read whose bytes the kernel caches for the folder.
    ///
    /// # Errors
    /// Fails if the manifest of a large file cannot be read.
    pub fn drop_pages_behind(&self, ino: InodeNumber, read: &Range<u64>) -> FsResult<()> {
        let Some(section) = find_passed_section(read) else {
            return Ok(());
        };
        let content = self.volume.lock().inode(ino)?.data.clone();
        match content {
            InodeContent::Blob {
                id, chunked: true, ..
            } => self.volume.large.drop_section(&id, section),
            _ => Ok(()),
        }
    }

    /// Implements [`VolumeFs::may_need_fetch`] for the inode table.
    pub(super) fn table_may_wait(&self, ino: InodeNumber) -> bool {
        let data = self.volume.lock().inodes.get(&ino).map(|i| i.data.clone());
        data.is_some_and(|d| {
            let is_paused = d.overlay().is_some_and(|file| file.pauses.is_paused());
            is_paused || self.volume.large.may_need_fetch(&d).unwrap_or(false)
        })
    }

    /// Writes at offset `at` and returns the byte count. The write is short only if the disk fails
    /// or is full.
    ///
    /// # Errors
    /// Fails with `ReadOnly`, `IsDir`, or a journal or I/O error, leaving the file unchanged.
    pub fn write(&self, ino: InodeNumber, at: u64, bytes: &[u8]) -> FsResult<u32> {
        self.volume.limits.with_room(|| {
            self.with_rerouting(ino, || {
                self.write_or_append(ino, at, WritePlacement::AtOffset, bytes)
            })
        })
    }

    /// Writes bytes at the end of the file, which this mount's kernel expects at `expected`.
    ///
    /// # Errors
    /// The same as [`VolumeFs::write`].
    pub fn append(&self, ino: InodeNumber, expected: u64, bytes: &[u8]) -> FsResult<u32> {
        self.volume.limits.with_room(|| {
            self.with_rerouting(ino, || {
                self.write_or_append(ino, expected, WritePlacement::AtEnd, bytes)
            })
        })
    }

    fn write_or_append(
        &self,
        ino: InodeNumber,
        offset: u64,
        placement: WritePlacement,
        bytes: &[u8],
    ) -> FsResult<u32> {
        let appends = placement == WritePlacement::AtEnd;
        self.check_writable()?;
        self.require_room(ino, offset, bytes.len() as u64)?;
        if self.is_local(ino) {
            return self.local_write(ino, (!appends).then_some(offset), bytes);
        }

        let mut n = u32::try_from(bytes.len()).map_err(|_| VolumeError::Invalid("write size"))?;
        let mut end = offset.saturating_add(u64::from(n));
        let (mut table, prepared, at) = loop {
            let changed = match placement {
                WritePlacement::AtOffset => ChangedBytes::Range(offset..end),
                WritePlacement::AtEnd => ChangedBytes::Appended,
            };
            let (table, prepared) = self.lock_for_write(ino, end, &changed)?;
            if !appends {
                break (table, prepared, offset);
            }
            // The real end may need an overlay file where the expected end did not.
            let at = table.inode(ino)?.data.len();
            let was_small = end <= SMALL_FILE_BYTES_MAX;
            end = at.saturating_add(u64::from(n));
            if (end <= SMALL_FILE_BYTES_MAX || !was_small)
                && end <= self.volume.large.file_bytes_max()
            {
                break (table, prepared, at);
            }
        };
        self.begin_write(&mut table, ino, end, prepared)?;
        // A clone of the data would make `write_to_memory` copy the whole file.
        let inode = table.inode(ino)?;
        match &inode.data {
            InodeContent::Overlay(s) => {
                n = s.write_at(bytes, at)?;
                if inode.shown.kind == FileKind::Large {
                    let counts = &self.volume.large.write_counts;
                    counts.note_write(inode.id(), at, n.into());
                }
            }
            _ => self.write_to_memory(&mut table, ino, at, bytes)?,
        }
        self.mark_written(&mut table, ino)?;
        table.note_database_write(ino, at);
        drop(table);
        // If the offset was outdated, this mount has cached the bytes in the wrong place.
        if at != offset {
            self.volume
                .mounts
                .invalidate(None, &[CacheInvalidation::Content { ino }]);
        }
        self.invalidate_other_mounts(vec![CacheInvalidation::Content { ino }]);
        Ok(n)
    }

    /// Fails if a write would take the room that commits need. A program can rely on space that it has reserved.
    fn require_room(&self, ino: InodeNumber, offset: u64, len: u64) -> FsResult<()> {
        let end = offset.saturating_add(len);
        let is_reserved = || {
            if self.is_local(ino) {
                let file = self.volume.local.writable_file(ino).ok();
                let metadata = file.and_then(|file| file.metadata().ok());
                return metadata.is_some_and(|metadata| end <= metadata.blocks() * 512);
            }
            let is_in_reservation = |file: &Arc<OverlayFile>| file.is_reserved_to(end);
            self.test_inode(ino, |inode| {
                inode.data.overlay().is_some_and(is_in_reservation)
            })
        };
        let rewritten = room::count_rewritten_bytes(&self.volume, ino);
        match room::require_write_room(&self.volume, len + rewritten, end.max(rewritten)) {
            Err(error) if error.is_full() && is_reserved() => Ok(()),
            checked => checked,
        }
    }

    /// Journals and applies a write to a file whose content is in memory.
    pub(super) fn write_to_memory(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        at: u64,
        bytes: &[u8],
    ) -> FsResult<()> {
        let i = table.inode(ino)?;
        if !matches!(i.data, InodeContent::Memory(_)) {
            return Err(VolumeError::IsDir);
        }
        if !i.removed {
            let patch = write_bytes(i.id(), at, bytes, clock::now_ns());
            self.volume.log(table, vec![patch])?;
        }
        if let InodeContent::Memory(content) = &mut table.inode_mut(ino)?.data {
            let at = usize::try_from(at).map_err(|_| VolumeError::Invalid("offset"))?;
            let content = Arc::make_mut(content);
            let end = at + bytes.len();
            content.resize(content.len().max(end), 0);
            content[at..end].copy_from_slice(bytes);
        }
        Ok(())
    }

    /// Prepares a write up to offset `end`, then returns with the table locked.
    ///
    /// Creates, thaws and syncs the overlay file as needed, outside the lock. Existing durable
    /// content must be synced first, because the journal entry naming the overlay file may survive
    /// a power loss when unsynced data does not. A very large file changes in its container.
    pub(super) fn lock_for_write(
        &self,
        ino: InodeNumber,
        end: u64,
        changed: &ChangedBytes,
    ) -> FsResult<(MutexGuard<'_, InodeTable>, PreparedOverlay)> {
        let max = self.volume.large.file_bytes_max();
        if end > max {
            return Err(VolumeError::TooLarge(max));
        }
        let mut prepared = PreparedOverlay::default();
        let mut may_borrow = true;
        loop {
            let table = self.lock_as_sole_writer(|_| Ok(vec![ino]))?;
            let i = table.inode(ino)?;
            // A handle of a lock file outlasts the rename that makes the file an index.
            if i.local_index().is_some() {
                drop(table);
                self.prepare_index_write(ino)?;
                continue;
            }
            let is_first = needs_open_patch(&table, i);
            let range = match changed {
                ChangedBytes::Range(range) => range.clone(),
                ChangedBytes::Appended => i.data.len()..u64::MAX,
            };
            let is_in_place = || {
                let is_large = i.data.len() >= in_place_bytes_min();
                may_borrow && i.passthrough.is_none() && is_large
            };
            match &i.data {
                InodeContent::Overlay(s) if s.pauses.is_paused() => {
                    let pauses = s.pauses.clone();
                    drop(table);
                    pauses.await_end();
                }
                InodeContent::Overlay(s) if !s.allows_write(&range) => {
                    let s = s.clone();
                    let is_in_place =
                        is_in_place() || s.loan().is_some() && i.passthrough.is_none();
                    drop(table);
                    if !is_in_place || !self.volume.contents.prepare_overwrite(&s, &range)? {
                        self.volume.contents.thaw_overlay(&s)?;
                    }
                }
                InodeContent::Blob { id, chunked, .. }
                    if *chunked && is_in_place() && prepared.copy_of(&i.data).is_none() =>
                {
                    let data = i.data.clone();
                    let head = *id;
                    drop(table);
                    match self.volume.contents.borrow_container(&head, &range)? {
                        Some(file) => prepared.copy = Some((data, file)),
                        None => may_borrow = false,
                    }
                }
                // The overlay file was synced before binding.
                InodeContent::Overlay(_) if i.is_write_passthrough() => {
                    return Ok((table, prepared));
                }
                InodeContent::Overlay(s) if is_first && !prepared.is_synced(s) => {
                    let s = s.clone();
                    drop(table);
                    self.volume.contents.sync_overlay(&s)?;
                    prepared.synced = Some(s);
                }
                InodeContent::Memory(_) | InodeContent::Blob { .. }
                    if needs_overlay(&i.data, end) && prepared.copy_of(&i.data).is_none() =>
                {
                    let data = i.data.clone();
                    let dirty = table.uncommitted.dirty(ino);
                    let must_sync =
                        !(i.removed || i.is_new && dirty.is_some_and(|d| !d.was_synced));
                    drop(table);
                    let copy = self.volume.contents.copy_to_overlay(&data)?;
                    room::require_room_after_copy(&self.volume, data.len())?;
                    if must_sync {
                        self.volume.contents.sync_overlay(&copy)?;
                    }
                    prepared.copy = Some((data, copy));
                }
                _ => return Ok((table, prepared)),
            }
        }
    }

    /// Locks the table for truncating a file to zero, without reading the old content.
    pub(super) fn lock_for_truncate(
        &self,
        ino: InodeNumber,
    ) -> FsResult<(MutexGuard<'_, InodeTable>, PreparedOverlay)> {
        if self.test_inode(ino, |i| i.passthrough.is_some()) {
            return self.lock_for_write(ino, 0, &ChangedBytes::Range(0..u64::MAX));
        }
        let table = self.lock_as_sole_writer(|_| Ok(vec![ino]))?;
        Ok((table, PreparedOverlay::default()))
    }

    /// Locks the table once the selected inodes are the only writers of the respective files. The
    /// journal and a commit hold a single version per file, so competing uncommitted content is
    /// committed first.
    pub(super) fn lock_as_sole_writer(
        &self,
        select_inodes: impl Fn(&mut InodeTable) -> FsResult<Vec<InodeNumber>>,
    ) -> FsResult<MutexGuard<'_, InodeTable>> {
        for attempt in 0..WRITER_RETRIES_MAX {
            let mut table = self.volume.lock();
            let inos = select_inodes(&mut table)?;
            for ino in &inos {
                table.detect_writes(*ino);
            }
            let mut inodes = inos.iter().filter_map(|ino| table.inodes.get(ino));
            let rewritten = inodes.any(|i| table.uncommitted.is_rewritten(i.id()));
            let other = inos.iter().find_map(|i| table.other_writer(*i));
            if other.is_none() && !rewritten {
                return Ok(table);
            }
            if let Some(other) = other {
                table.waiting.end(other);
            }
            drop(table);
            if attempt > 0 {
                // The content may be behind a new file that waits.
                std::thread::sleep(WRITER_RETRY_AFTER);
            }
            self.commit_for_call(inos.into_iter().chain(other).collect())?;
        }
        Err(busy())
    }

    /// Makes an inode's content writable, in memory or in an overlay file, and journals the
    /// starting point.
    pub(super) fn begin_write(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        end: u64,
        prepared: PreparedOverlay,
    ) -> FsResult<()> {
        let i = table.inode(ino)?;
        if i.kind != FileKind::File {
            return Err(VolumeError::IsDir);
        }
        if !i.removed {
            self.volume
                .limits
                .charge(ino, || end.saturating_sub(i.data.len()))?;
        }
        if i.passthrough.is_some() {
            // The binding covers every write to a passthrough file.
            return self.volume.bind_passthrough(table, ino);
        }

        let id = i.id();
        let is_first = needs_open_patch(table, i);
        let mut patches = Vec::new();
        let mut data = None;
        let mut unjournaled = None;
        match &i.data {
            InodeContent::None => {}
            InodeContent::Overlay(s) => {
                unjournaled = s.needs_journal_entry().then(|| s.clone());
                patches.push(JournalPatch::Overlay { id, file: s.number });
            }
            InodeContent::Memory(_) | InodeContent::Blob { .. } if needs_overlay(&i.data, end) => {
                let copy = prepared.copy.map(|(_, s)| s);
                let copy = copy.ok_or(VolumeError::Invalid(
                    "the file's content changed while the write was prepared",
                ))?;
                let file = copy.number;
                patches.push(JournalPatch::Overlay { id, file });
                data = Some(InodeContent::Overlay(copy));
            }
            InodeContent::Blob { .. } => {
                let bytes = self.volume.contents.read(&i.data.clone(), 0, u32::MAX)?;
                data = Some(InodeContent::Memory(Arc::new(bytes)));
            }
            InodeContent::Memory(_) => {}
        }
        if is_first {
            // Journal the full content if recovery cannot start from a stored blob: during a
            // commit, for an unstored merge result, or for chunked content, which patches cannot
            // modify.
            let is_chunked =
                i.shown.kind == FileKind::Large && data.is_none() && !i.data.is_in_overlay();
            let known = !table.uncommitted.is_committing(ino)
                && !is_chunked
                && !i.shown.blob.is_null()
                && self.volume.repo.has(&i.shown.blob)?;
            if let (false, InodeContent::Memory(m)) = (known, data.as_ref().unwrap_or(&i.data))
                && !m.is_empty()
            {
                patches.extend(replace_content(id, m, i.attr.mtime));
            }
            let blob = if known { i.shown.blob } else { null_oid() };
            patches.insert(0, i.open_patch(blob));
        } else if data.is_none() && unjournaled.is_none() {
            // The journal already references the overlay file.
            patches.clear();
        }
        if !i.removed && !patches.is_empty() {
            self.volume.log(table, patches)?;
        }
        if let Some(s) = unjournaled {
            s.mark_journaled();
        }
        if let Some(data) = data {
            table.inode_mut(ino)?.data = data;
        }
        Ok(())
    }

    /// Updates the times and marks the inode dirty after a write.
    pub(super) fn mark_written(&self, table: &mut InodeTable, ino: InodeNumber) -> FsResult<()> {
        let now = clock::now_ns();
        let i = table.inode_mut(ino)?;
        i.attr.mtime = now;
        i.attr.ctime = now;
        if let InodeContent::Overlay(s) = &i.data {
            s.count_write();
        }
        table.note_write(ino);
        Ok(())
    }

    /// Sets the file size. Truncating to 0 does not read the content, and `prepared` may then be
    /// empty.
    pub(super) fn resize(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        len: u64,
        prepared: PreparedOverlay,
    ) -> FsResult<()> {
        if table.inode(ino)?.kind != FileKind::File {
            return Err(VolumeError::IsDir);
        }
        table.note_log_end(ino);
        // A passthrough file keeps the overlay file, and the binding covers the change.
        let passthrough = table.inode(ino)?.passthrough.is_some();
        if len > 0 || passthrough {
            self.begin_write(table, ino, len, prepared)?;
        }

        let i = table.inode(ino)?;
        let is_frozen = matches!(&i.data, InodeContent::Overlay(s) if s.needs_thaw());
        let id = i.id();
        let removed = i.removed;
        let is_first = (needs_open_patch(table, i) || is_frozen && !removed) && !passthrough;
        let is_stored = matches!(i.data, InodeContent::Blob { .. });
        let starts_empty = len == 0 && !passthrough && (is_first || is_frozen || is_stored);
        let mut patches = Vec::new();
        if len == 0 && is_first {
            // Use a single entry for the two patches. If only `Open` fit on the disk, recovery
            // would lose the old content.
            patches.push(i.open_patch(null_oid()));
        }
        if !removed && !passthrough {
            let mtime = clock::now_ns();
            patches.push(JournalPatch::Size { id, len, mtime });
            self.volume.log(table, patches)?;
        }

        let i = table.inode_mut(ino)?;
        if !removed {
            self.volume
                .limits
                .credit(ino, i.data.len().saturating_sub(len));
        }
        if starts_empty {
            i.data = InodeContent::Memory(Arc::default());
        }
        match &mut i.data {
            InodeContent::Memory(m) => {
                let n = usize::try_from(len).map_err(|_| VolumeError::Invalid("size"))?;
                Arc::make_mut(m).resize(n, 0);
            }
            InodeContent::Overlay(s) => {
                if len <= s.len() {
                    s.limit_reservation(len);
                }
                s.change(len..u64::MAX, |file| file.set_len(len))?;
            }
            InodeContent::None | InodeContent::Blob { .. } => {
                return Err(VolumeError::IsDir);
            }
        }
        self.mark_written(table, ino)?;
        // No close follows a `truncate` by path, so mark the file as ready now.
        if table.inode(ino)?.writers == 0 {
            table.uncommitted.note_flush(ino);
        }
        Ok(())
    }

    /// Implements [`VolumeFs::fsync`] for the inode table.
    pub(super) fn table_fsync(&self, ino: InodeNumber) -> FsResult<()> {
        // The writer cannot rename the file before this call returns.
        let is_paused = self.volume.lock().waiting.pause_if_writing(ino);
        let synced = self.sync_content(ino);
        if is_paused {
            self.volume.lock().waiting.resume(ino, Instant::now());
        }
        self.volume.work.wake();
        synced
    }

    fn sync_content(&self, ino: InodeNumber) -> FsResult<()> {
        let (data, last) = {
            let mut table = self.volume.lock();
            table.detect_writes(ino);
            table.uncommitted.note_flush(ino);
            table.uncommitted.note_sync(ino);
            table.databases.note_sync(ino);
            (table.inode(ino)?.data.clone(), self.volume.journal.last())
        };
        if let InodeContent::Overlay(s) = data {
            self.volume.contents.sync_overlay(&s)?;
        }
        Ok(self.volume.journal.sync(last)?)
    }

    /// Makes every earlier directory change durable.
    ///
    /// # Errors
    /// Fails on a journal error.
    pub fn fsync_dir(&self) -> FsResult<()> {
        let last = self.volume.journal.last();
        Ok(self.volume.journal.sync(last)?)
    }
}

/// Maximum number of times a writer yields to a competing writer of the same file.
const WRITER_RETRIES_MAX: usize = 10_000;
const WRITER_RETRY_AFTER: Duration = Duration::from_millis(2);

/// Results of the slow steps done outside the table lock, before a write or a passthrough open.
#[derive(Debug, Default)]
pub(super) struct PreparedOverlay {
    /// The source content and the overlay file copied from the content.
    pub(super) copy: Option<(InodeContent, Arc<OverlayFile>)>,
    /// An overlay file that has been synced.
    pub(super) synced: Option<Arc<OverlayFile>>,
}

impl PreparedOverlay {
    /// Returns the overlay file that the next change of the content goes to, if it goes to one.
    pub(super) fn overlay_file(&self, data: &InodeContent) -> Option<Arc<OverlayFile>> {
        match data {
            InodeContent::Overlay(file) => Some(file.clone()),
            _ => self.copy_of(data).cloned(),
        }
    }

    pub(super) fn is_synced(&self, s: &Arc<OverlayFile>) -> bool {
        self.synced.as_ref().is_some_and(|m| Arc::ptr_eq(m, s))
    }

    /// Returns the prepared copy, unless the content has changed since the copy was made.
    pub(super) fn copy_of(&self, data: &InodeContent) -> Option<&Arc<OverlayFile>> {
        let (source, copy) = self.copy.as_ref()?;
        let is_same = match (source, data) {
            (InodeContent::Memory(a), InodeContent::Memory(b)) => Arc::ptr_eq(a, b),
            (InodeContent::Blob { id: a, .. }, InodeContent::Blob { id: b, .. }) => a == b,
            _ => false,
        };
        is_same.then_some(copy)
    }
}

/// Returns whether the next write is the first since the last commit and needs an `Open` patch. A
/// new file needs the patch only if created with a blob, like an editor's backup.
fn needs_open_patch(table: &InodeTable, i: &VolumeInode) -> bool {
    let is_new = i.is_new && i.shown.blob.is_null();
    !table.is_dirty(i.ino) && !is_new && !i.removed
}

/// Returns whether a write up to offset `end` requires an overlay file.
fn needs_overlay(data: &InodeContent, end: u64) -> bool {
    data.manifest().is_some() || data.len().max(end) > SMALL_FILE_BYTES_MAX
}
