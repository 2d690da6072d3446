//! Opening and closing regular files, and choosing between cached and passthrough I/O.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::descriptors;
use cellfs_base::id::FileId;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;
use cellfs_programs::{SIGNATURE_BYTES, is_written_at_random};
use cellfs_storage::git::objects::ObjectStore;

use super::data::PreparedOverlay;
use super::{FsResult, VolumeFs, xattr};
use crate::Volume;
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::committing::room;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber, PageCacheState, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::OverlayFile;
use crate::inodes::unsettled;
use crate::large::hashing::BRIEF_PAUSE;
use crate::large::in_place::in_place_bytes_min;
use crate::receiving::open_databases;

/// Readers use passthrough above this file size. For smaller files the page cache is just as fast.
const PASSTHROUGH_READ_MIN: u64 = 1 << 20;
/// Size limit for prefilling the page cache. A larger file may be read only in part, and prefilling
/// holds the table lock.
const PREFILL_BYTES_MAX: u64 = 64 << 10;
const COMMIT_POLL_INTERVAL: Duration = Duration::from_micros(500);

/// How an open file is read and written.
#[derive(Debug, Clone)]
pub enum OpenMode {
    /// Through the daemon, keeping the page cache.
    Cached,
    /// Through the daemon, after dropping the outdated page cache.
    DropCache,
    /// Through the daemon without caching, because some handles use passthrough.
    Uncached,
    /// Content generated for the given handle. The inode's size does not apply.
    Generated(u64),
    /// Directly on the overlay file.
    Passthrough(Arc<OverlayFile>),
    /// Mappings use the overlay file, but writes go through the node, which has to see them.
    Supervised(Arc<OverlayFile>),
}

/// The access requested when opening a file.
#[derive(Debug, Clone, Copy, Default)]
pub struct OpenAccess {
    /// The handle may write.
    pub write: bool,
    /// The caller is unlikely to truncate the file.
    pub keeps_content: bool,
    /// The mount supports passthrough.
    pub passthrough: bool,
    /// The node has to see each write and each sync of the handle.
    pub is_supervised: bool,
}

impl VolumeFs {
    /// Fails if a file is data of an unsettled store, which no program may open.
    ///
    /// # Errors
    /// Fails with `Unsettled`.
    pub fn require_unmixed(&self, ino: InodeNumber) -> FsResult<()> {
        unsettled::require_unmixed(&self.volume, ino)
    }

    /// Implements [`VolumeFs::open_with_access`] for the inode table.
    pub(super) fn table_open(
        &self,
        ino: InodeNumber,
        mut access: OpenAccess,
    ) -> FsResult<OpenMode> {
        if access.write {
            self.prepare_index_write(ino)?;
        } else {
            self.prepare_index_read(ino)?;
        }

        let mut ready = PreparedOverlay::default();
        let mut is_examined = false;
        let mut has_awaited_container = false;
        let wait_end = Instant::now() + BRIEF_PAUSE;
        loop {
            let mut table = self.volume.lock();
            if access.write
                && !has_awaited_container
                && room::must_become_container(&self.volume, &table, ino)
            {
                drop(table);
                self.await_container(ino)?;
                has_awaited_container = true;
                continue;
            }
            access.passthrough &=
                table.lease_of(ino)?.is_none() && table.inode(ino)?.local_index().is_none();
            if access.write {
                table.waiting.note_writer(ino);
            } else if table
                .inode(ino)?
                .data
                .overlay()
                .is_some_and(|file| file.is_frozen())
            {
                // A file that has just become a container is committed content, which the node verifies.
                self.volume.contents.release_if_clean(&mut table, ino);
            }
            let is_dirty = table.is_dirty(ino);
            let writes = &table.uncommitted;
            let is_being_read =
                writes.is_committing_content(ino) && writes.committing_blob(ino).is_none();
            let i = table.inode_mut(ino)?;
            if i.kind == FileKind::Dir {
                return Err(VolumeError::IsDir);
            }
            // The kernel opens pipes, sockets and devices by itself.
            if !i.kind.has_bytes() {
                return Err(VolumeError::Invalid("cannot open a special file"));
            }
            if access.write {
                self.volume.limits.check_overwrite(i)?;
                open_databases::check_current(&self.volume, i)?;
            }
            let strategy = self.choose_open_strategy(i, is_dirty, access, &ready);
            if !is_examined && i.passthrough.is_none() && !matches!(strategy, OpenStrategy::Cached)
            {
                let data = i.data.clone();
                let id = i.id();
                let name = i.shown.name.clone();
                drop(table);
                is_examined = true;
                let must_be_seen = access.write
                    && (self.is_better_in_place(id, &name, &data)
                        || !room::admits_unseen_writes(&self.volume, &data));
                access.passthrough = !must_be_seen
                    && open_databases::may_pass_through(&self.volume, &data, access.write);
                continue;
            }
            let is_new_session = access.write && i.opens == 0 && !is_dirty;
            if is_new_session && !matches!(strategy, OpenStrategy::Prepare) {
                self.volume.large.write_counts.restart(i.id());
            }
            match strategy {
                OpenStrategy::Cached => {
                    let i = count_open(&mut table, ino, access.write)?;
                    return Ok(match (i.passthrough.is_some(), i.pages) {
                        (true, _) => OpenMode::Uncached,
                        (false, PageCacheState::Old) => OpenMode::DropCache,
                        (false, PageCacheState::None | PageCacheState::Current) => OpenMode::Cached,
                    });
                }
                // The running commit reads the file itself, and would not see this writer.
                OpenStrategy::Passthrough(s)
                    if access.write
                        && !s.is_watched()
                        && is_being_read
                        && Instant::now() < wait_end =>
                {
                    drop(table);
                    std::thread::sleep(COMMIT_POLL_INTERVAL);
                }
                OpenStrategy::Passthrough(s)
                    if access.write
                        && !s.is_watched()
                        && is_being_read
                        && i.passthrough.is_none() =>
                {
                    access.passthrough = false;
                }
                OpenStrategy::Passthrough(s) => {
                    let is_supervised = self.must_see_writes(i, access);
                    let entry = self.open_passthrough(&mut table, ino, access.write, &s)?;
                    drop(table);
                    if let Some(n) = entry
                        && let Err(e) = self.volume.journal.sync(n)
                    {
                        self.release(ino, access.write);
                        return Err(e.into());
                    }
                    return Ok(if is_supervised {
                        OpenMode::Supervised(s)
                    } else {
                        OpenMode::Passthrough(s)
                    });
                }
                OpenStrategy::Prepare => {
                    let data = i.data.clone();
                    // The kernel answers EIO if one inode is opened in two ways.
                    let has_no_fallback = i.passthrough.is_some() && i.opens > 0;
                    drop(table);
                    if !access.write && self.volume.is_remote_log(ino) {
                        access.passthrough = false;
                        continue;
                    }
                    // Fall back to I/O through the daemon, for example on a full disk.
                    if let Err(e) = self.prepare_passthrough(data, access.write, &mut ready) {
                        if has_no_fallback || matches!(e, VolumeError::Interrupted) {
                            return Err(e);
                        }
                        tracing::debug!(ino, error = %e, "opening without passthrough");
                        access.passthrough = false;
                    }
                }
            }
        }
    }

    /// Waits until a file without room for a copy has become a container. A write before that would fail the commit.
    fn await_container(&self, ino: InodeNumber) -> FsResult<()> {
        let scope = DemandScope::Inodes([ino].into());
        match self.volume.commit(CommitPurpose::Call, scope) {
            // A file that stays is in no commit.
            Ok(()) | Err(VolumeError::Uncommitted(_)) => {}
            Err(error) => return Err(error),
        }

        // Only an unbound file can be changed in place, and a file stays bound while the prehash thread reads it.
        let awaits_unbinding = |inode: &VolumeInode| {
            inode.opens == 0
                && inode.is_write_passthrough()
                && inode.data.overlay().is_some_and(|file| file.is_frozen())
        };
        let wait_end = Instant::now() + BRIEF_PAUSE;
        while self.test_inode(ino, awaits_unbinding) && Instant::now() < wait_end {
            self.volume.poll_passthrough_files();
            std::thread::sleep(COMMIT_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Passes a small file's content to `store_in_cache` on the first open, to save a read request.
    /// The callback runs under the table lock, so the content cannot change, and must not wait for
    /// any user of the volume.
    pub fn prefill_page_cache(&self, ino: InodeNumber, store_in_cache: impl FnOnce(&[u8])) {
        let wanted = |i: &VolumeInode| match *i.readable_content() {
            InodeContent::Blob { id, len, chunked } => {
                let is_small = !chunked && (1..=PREFILL_BYTES_MAX).contains(&len);
                // A second handle could have a read in flight, holding the page lock.
                let is_first = i.pages == PageCacheState::None && i.opens == 1;
                (is_small && is_first).then_some(id)
            }
            _ => None,
        };
        let blob = self.volume.lock().inodes.get(&ino).and_then(wanted);
        // Ignore errors here: the actual read reports the error.
        if let Some(id) = blob
            && let Ok(bytes) = self.volume.blobs.read_small_blob(&id)
        {
            let mut table = self.volume.lock();
            if let Ok(i) = table.inode_mut(ino)
                && wanted(i) == Some(id)
            {
                i.pages = PageCacheState::Current;
                store_in_cache(&bytes);
            }
        }
    }

    /// Returns whether a writer is to change a very large file through the node, which needs no copy. Call without the
    /// lock.
    fn is_better_in_place(&self, id: FileId, name: &EntryName, data: &InodeContent) -> bool {
        let large = &self.volume.large;
        let is_stored =
            data.manifest().is_some() || data.overlay().is_some_and(|s| s.is_container());
        if !is_stored || data.len() < in_place_bytes_min() || large.write_counts.had_many_writes(id)
        {
            return false;
        }
        let header = self.volume.contents.read(data, 0, SIGNATURE_BYTES);
        header.is_ok_and(|header| !is_written_at_random(name.as_bytes(), &header))
    }

    /// A write must clear set-id bits and capabilities, and stay within a quota.
    fn must_see_writes(&self, i: &VolumeInode, access: OpenAccess) -> bool {
        let has_quota = || self.volume.limits.current().quota.is_some();
        access.write && (access.is_supervised || xattr::is_privileged(i) || has_quota())
    }

    /// Chooses between cached and passthrough I/O. The choice is fixed while the file is open.
    fn choose_open_strategy(
        &self,
        i: &VolumeInode,
        is_dirty: bool,
        access: OpenAccess,
        ready: &PreparedOverlay,
    ) -> OpenStrategy {
        let is_open = i.opens > 0;

        let passthrough = access.passthrough && !self.must_see_writes(i, access);
        let plain = i.kind == FileKind::File && !(i.removed && i.passthrough.is_none());
        let is_bound = i
            .passthrough
            .as_ref()
            .is_some_and(|binding| binding.writable);
        let use_overlay = |s: &Arc<OverlayFile>| {
            let is_ready = !access.write || !s.needs_thaw() && (is_bound || ready.is_synced(s));
            if is_ready {
                OpenStrategy::Passthrough(s.clone())
            } else {
                OpenStrategy::Prepare
            }
        };
        let use_copy = |copy: Option<&Arc<OverlayFile>>, is_worthwhile: bool| match copy {
            Some(s) => OpenStrategy::Passthrough(s.clone()),
            None if is_worthwhile => OpenStrategy::Prepare,
            None => OpenStrategy::Cached,
        };
        match (&i.data, &i.passthrough) {
            (InodeContent::Overlay(s), Some(_)) if access.passthrough => use_overlay(s),
            (_, Some(_)) => OpenStrategy::Cached,
            _ if is_open || !plain || !passthrough => OpenStrategy::Cached,
            // Passthrough would need all of the file, where this writer may change little or truncate.
            (InodeContent::Overlay(s), None)
                if access.write
                    && !access.keeps_content
                    && s.is_container()
                    && s.len() >= in_place_bytes_min() =>
            {
                OpenStrategy::Cached
            }
            (InodeContent::Overlay(s), None) => use_overlay(s),
            (InodeContent::Blob { id, len, chunked }, None) => {
                let large = if access.write {
                    *len > SMALL_FILE_BYTES_MAX
                } else {
                    *len > PASSTHROUGH_READ_MIN
                };
                // Do not copy the old content for a caller that is about to truncate.
                let is_there = if *chunked {
                    !access.write && descriptors::may_pin()
                } else {
                    self.volume.blobs.has_cache_file(id)
                        && (access.write || self.volume.blobs.is_verified(id))
                };
                let copy = ready.copy_of(&i.data);
                let copy = copy.filter(|s| !(access.write && s.is_frozen()));
                use_copy(copy, large && (access.keeps_content || is_there))
            }
            // The content is a merge result that is not in the store.
            (InodeContent::Memory(m), None) if access.write && !is_dirty && !i.is_new => {
                let large = m.len() as u64 > SMALL_FILE_BYTES_MAX;
                use_copy(ready.copy_of(&i.data), large && access.keeps_content)
            }
            _ => OpenStrategy::Cached,
        }
    }

    /// Creates, thaws or syncs the overlay file for passthrough. Slow, so runs without the table
    /// lock.
    fn prepare_passthrough(
        &self,
        data: InodeContent,
        write: bool,
        ready: &mut PreparedOverlay,
    ) -> FsResult<()> {
        let s = match &data {
            InodeContent::Overlay(s) => {
                if write && s.needs_thaw() {
                    self.volume.contents.thaw_overlay(s)?;
                }
                s.clone()
            }
            InodeContent::Blob { id, chunked, .. } if !chunked => {
                self.volume.contents.move_cache_to_overlay(id)?
            }
            InodeContent::Blob { id, .. } if !write => {
                let why = "passthrough on a container that is unverified, incomplete or in use";
                if !self.volume.large.is_verified(id)? {
                    return Err(VolumeError::Unsupported(why));
                }
                let found = self.volume.contents.claim_container(id)?;
                found.ok_or(VolumeError::Unsupported(why))?
            }
            InodeContent::Blob { .. } | InodeContent::Memory(_) => {
                let copy = self.volume.contents.copy_to_overlay(&data)?;
                room::require_room_after_copy(&self.volume, data.len())?;
                copy
            }
            InodeContent::None => return Ok(()),
        };
        if !matches!(data, InodeContent::Overlay(_)) {
            ready.copy = Some((data, s.clone()));
        }
        if write {
            self.volume.contents.sync_overlay(&s)?;
            ready.synced = Some(s);
        }
        Ok(())
    }

    /// Registers a passthrough handle. For a writer, returns the journal entry to sync before
    /// replying.
    fn open_passthrough(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        write: bool,
        s: &Arc<OverlayFile>,
    ) -> FsResult<Option<u64>> {
        if table.inode(ino)?.passthrough.is_none() {
            Volume::begin_passthrough(table, ino, s.clone())?;
        }
        if write && let Err(e) = self.volume.bind_passthrough(table, ino) {
            if table.inode(ino)?.opens == 0 {
                self.volume.end_read_passthrough(table, ino);
            }
            return Err(e);
        }
        let i = count_open(table, ino, write)?;
        Ok(i.passthrough.as_ref().filter(|_| write).map(|d| d.entry))
    }

    /// Returns whether only the program that created a file has opened it.
    #[must_use]
    pub fn has_had_one_open(&self, ino: InodeNumber) -> bool {
        self.test_inode(ino, |inode| inode.has_had_one_open)
    }

    /// Whether a write needs a copy of a large file first.
    #[must_use]
    pub fn is_chunked(&self, ino: InodeNumber) -> bool {
        self.test_inode(ino, |i| i.data.manifest().is_some())
    }

    /// Whether a program may have the file open for writing through passthrough.
    #[must_use]
    pub fn has_passthrough_writer(&self, ino: InodeNumber) -> bool {
        let table = self.volume.lock();
        self.is_local(ino)
            || table
                .inodes
                .get(&ino)
                .is_some_and(|i| i.is_write_passthrough() && i.writers > 0)
    }

    /// Takes back an open whose overlay file the kernel has refused, so that the next open can use the page cache.
    pub fn cancel_passthrough(&self, ino: InodeNumber, write: bool) {
        self.release(ino, write);
        self.volume.poll_passthrough_files();
    }

    /// Closes a handle after the last descriptor referring to the handle is gone.
    pub fn release(&self, ino: InodeNumber, write: bool) {
        let mut table = self.volume.lock();
        // The kernel reports a close late, often during the rename that makes the file local.
        if self.is_local(ino) {
            drop(table);
            return self.local_release(ino, write);
        }

        let mut ready = false;
        table.detect_writes(ino);
        if let Some(i) = table.inodes.get_mut(&ino) {
            i.opens = i.opens.saturating_sub(1);
            // A file that was local across a restart has all its handles counted as writers.
            i.writers = i.writers.saturating_sub(u32::from(write)).min(i.opens);
            let last = i.opens == 0;
            let has_writers = i.writers > 0;
            // A shell closes a duplicate descriptor before writing, so only the last close means
            // that the writer is done.
            ready = !has_writers && table.uncommitted.note_flush(ino);
            if write {
                table.uncommitted.note_close(ino);
            }
            if ready {
                table.waiting.note_close(ino, Instant::now());
            }
            if !has_writers {
                table.note_last_writer(ino);
                table.uncommitted.note_write_end(ino);
            }
            if last {
                table.databases.note_last_close(ino);
                self.volume.end_read_passthrough(&mut table, ino);
                // Keep the buffer of an earlier view's merge result, which is not on disk.
                let has_stored_buffer = table.inode(ino).is_ok_and(|i| {
                    let has_buffer =
                        !table.is_dirty(i.ino) && matches!(i.data, InodeContent::Memory(_));
                    has_buffer && self.volume.repo.has(&i.shown.blob).unwrap_or(false)
                });
                if has_stored_buffer {
                    table.free_buffer_after_close(ino);
                }
            }
        }
        table.drop_if_idle(ino);
        drop(table);
        if ready {
            self.volume.work.wake();
        }
    }
}

fn count_open(
    table: &mut InodeTable,
    ino: InodeNumber,
    write: bool,
) -> Result<&VolumeInode, VolumeError> {
    if write {
        table.open_writers.note_open(ino);
    }
    table.inodes.note_use(ino);
    let i = table.inode_mut(ino)?;
    i.opens += 1;
    i.has_had_one_open = false;
    i.writers += u32::from(write);
    Ok(i)
}

#[derive(Debug)]
enum OpenStrategy {
    /// Serve I/O through the daemon.
    Cached,
    /// Use passthrough on the overlay file.
    Passthrough(Arc<OverlayFile>),
    /// Create or sync an overlay file, then decide again.
    Prepare,
}
