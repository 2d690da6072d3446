//! Counts the room that a volume's pending writes need for their commit, and admits only writes that leave this room.
//!
//! A commit copies a file that is not large into a pack, and the changed chunks of an edited large file too. A new large
//! file becomes a container, which needs no copy. `src/base/disk_reserve.rs` adds up all volumes.
//!
//! Threads: any that may block and holds no lock. The worker only counts and frees.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;

use cellfs_base::disk_reserve::{DiskBytes, FLOOR_BYTES, HELD_BYTES, RoomUse};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::{clock, disk_space};
use cellfs_commits::writer::CommitWriter;
use cellfs_storage::chunk::PACKED_BYTES_MAX;

use super::plan::{CommitPlan, StayReason};
use super::worker::VolumeWorker;
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::OverlayFile;
use crate::large::chunk_room::measure_content_room;
use crate::large::in_place::grows_in_place;
use crate::{Volume, VolumeResult};

/// The room that a change takes in the journal, the records and the trees.
const CHANGE_BYTES: u64 = 1 << 10;
/// A run of deletions has ended after a pause of this length.
const DELETION_PAUSE_MS: u64 = 1000;
/// A large file's manifest and list of chunks take less than this fraction of its size.
const MANIFEST_DIVISOR: u64 = 1000;

/// Returns the room that the commits of all pending writes will take.
pub(crate) fn count_needed_room(volume: &Volume) -> DiskBytes {
    let table = volume.lock();
    let mut needed = DiskBytes {
        state: table.uncommitted.changes().len() as u64 * CHANGE_BYTES,
        content: 0,
    };
    let uncommitted = table
        .uncommitted
        .dirty_inodes()
        .chain(table.uncommitted.committing_inodes());
    for inode in uncommitted.filter_map(|ino| table.inodes.get(&ino)) {
        needed = needed + count_commit_room(volume, inode);
    }
    drop(table);

    needed.state += volume
        .repo
        .held_backlog()
        .map_or(0, |held| held.bytes as u64);
    needed
}

/// Estimates the room that the commit of a file's content takes.
fn count_commit_room(volume: &Volume, inode: &VolumeInode) -> DiskBytes {
    let in_repository = |state| DiskBytes { state, content: 0 };
    let file = match &inode.data {
        // The objects of a small commit go into the journal first, and into a pack later.
        InodeContent::Memory(bytes) => return in_repository(2 * bytes.len() as u64),
        InodeContent::Overlay(file) => file,
        _ => return DiskBytes::default(),
    };
    let Ok(metadata) = file.metadata() else {
        return DiskBytes::default();
    };
    let len = metadata.len();
    if !is_chunked(volume, len) {
        return in_repository(len);
    }

    // Nothing can refuse a write by passthrough or into a reservation, so such a file takes only the room that is left.
    let takes_leftover =
        file.is_watched() || file.is_reserved_to(1) || file.refused_room().is_some();
    let content = if takes_leftover || needs_no_copy(volume, inode, file) {
        0
    } else {
        let changed = file.record.count_changed_bytes(len) + count_hashed_only(volume, file, len);
        changed.min(metadata.blocks() * 512)
    };
    DiskBytes {
        state: (metadata.blocks() * 512).min(len) / MANIFEST_DIVISOR,
        content,
    }
}

/// Returns whether a file of this length may stay in its overlay file. A commit copies all of a shorter one.
fn is_chunked(volume: &Volume, len: u64) -> bool {
    len > volume.large.threshold().max(PACKED_BYTES_MAX)
}

/// Returns whether a large file becomes a container.
fn needs_no_copy(volume: &Volume, inode: &VolumeInode, file: &OverlayFile) -> bool {
    file.is_frozen()
        || grows_in_place(file)
        || inode.writers == 0 && volume.large.qualifies_as_container(inode.kind, &inode.data)
}

/// Returns the bytes of the chunks that a pass has hashed without storing them. The search looks at every chunk, so it
/// is left out while the disk has room for the whole file.
fn count_hashed_only(volume: &Volume, file: &OverlayFile, len: u64) -> u64 {
    let room = disk_space::measure_usable(volume.content_dir());
    if len.saturating_add(FLOOR_BYTES) < room {
        return 0;
    }
    let Ok(chunks) = volume.chunks() else {
        return 0;
    };
    let known = file.record.known();
    let missing = known
        .unchanged()
        .filter(|place| !chunks.has(&place.chunk.id));
    missing.map(|place| u64::from(place.chunk.len)).sum()
}

/// Returns the room that a file's content may take on each disk when it is committed.
pub(super) fn count_planned_room(volume: &Volume, inode: &VolumeInode) -> DiskBytes {
    let mut needed = count_commit_room(volume, inode);
    if let Some(file) = inode.data.overlay()
        && is_chunked(volume, file.len())
        && !needs_no_copy(volume, inode, file)
        && !volume.large.fits_twice(file)
    {
        // The capture of such a file counts its new chunks.
        needed.content = file.refused_room().unwrap_or(0);
    }
    // Only the commit finds out whether an attribute turns a small overlay file into chunks.
    if inode.data.is_in_overlay() {
        needed.content += needed.state;
    }
    needed
}

/// Returns [`measure_content_room`] for each disk.
pub(super) fn measure_commit_room(volume: &Volume) -> DiskBytes {
    DiskBytes {
        state: measure_content_room(volume.dir()),
        content: measure_content_room(volume.content_dir()),
    }
}

/// Returns whether a file that lacks room is to get what the node holds back. A program that writes by passthrough
/// would only fill that room too.
pub(super) fn may_use_reserve(table: &InodeTable, plan: &CommitPlan) -> bool {
    table.dirty_inodes().any(|inode| {
        let lacks_room = plan.staying.get(&inode.id()).is_some_and(|change| {
            matches!(change.reason, StayReason::NoRoom | StayReason::LaterPart)
        });
        lacks_room
            && !inode
                .data
                .overlay()
                .is_some_and(|file| file.has_unseen_writers())
    })
}

/// Returns whether a file is frozen for a commit that has no room to copy it.
pub(crate) fn must_become_container(volume: &Volume, table: &InodeTable, ino: InodeNumber) -> bool {
    let frozen = table.inodes.overlay_of(ino).filter(|file| file.is_frozen());
    frozen.is_some_and(|file| {
        file.refused_room().is_some()
            || table.uncommitted.is_committing_content(ino) && !volume.large.fits_twice(file)
    })
}

/// Returns the bytes that the first write to a file adds to the next commit, however few it changes.
pub(crate) fn count_rewritten_bytes(volume: &Volume, ino: InodeNumber) -> u64 {
    let table = volume.lock();
    let clean = table.inodes.get(&ino).filter(|_| !table.is_dirty(ino));
    let len = clean.map_or(0, |inode| inode.data.len());
    if is_chunked(volume, len) { 0 } else { len }
}

/// Returns whether a program may write `data` by passthrough. Only a large file can be committed without a copy, so
/// the file must have the room to become one.
pub(crate) fn admits_unseen_writes(volume: &Volume, data: &InodeContent) -> bool {
    let container = data.overlay().filter(|file| file.needs_thaw());
    let bytes = 2 * Thresholds::current().large_file_bytes + container.map_or(0, |file| file.len());
    let reserve = volume.disk_reserve.get();
    reserve.is_none_or(|reserve| reserve.claim(RoomUse::LargeWrite, bytes))
}

/// Claims room on the disk. Before it refuses, it waits for the commit of the earlier writes, which frees their
/// overlay files. Not for the worker.
///
/// # Errors
/// Fails with `ENOSPC` if the bytes would take the room that commits and deletions need.
pub fn claim_disk_room(volume: &Volume, purpose: RoomUse, bytes: u64) -> VolumeResult<()> {
    let claim = || {
        volume
            .disk_reserve
            .get()
            .is_none_or(|reserve| reserve.claim(purpose, bytes))
    };
    if claim() {
        return Ok(());
    }

    volume.work.run(|worker| worker.free_room())?;
    if claim() {
        return Ok(());
    }
    Err(io::Error::from_raw_os_error(libc::ENOSPC).into())
}

/// Takes note that a program deletes a name.
pub(crate) fn note_deletion(volume: &Volume) {
    volume
        .last_deletion_ms
        .store(clock::now_ms(), Ordering::Relaxed);
}

/// Returns whether a program is deleting files on a full disk. Each commit stores their directory anew, so only one
/// commit at the end is sure to fit.
pub(super) fn awaits_further_deletions(volume: &Volume) -> bool {
    let last = volume.last_deletion_ms.load(Ordering::Relaxed);
    clock::now_ms().abs_diff(last) < DELETION_PAUSE_MS
        && disk_space::measure_usable(volume.dir()) < 2 * HELD_BYTES
}

/// Fails unless the disk has room for `len` bytes that end at the offset `end`, and for their commit.
pub(crate) fn require_write_room(volume: &Volume, len: u64, end: u64) -> VolumeResult<()> {
    let Some(reserve) = volume.disk_reserve.get() else {
        return Ok(());
    };
    let (purpose, copies) = if end <= SMALL_FILE_BYTES_MAX {
        (RoomUse::SmallWrite, 3)
    } else if is_chunked(volume, end) {
        (RoomUse::LargeWrite, 1)
    } else {
        (RoomUse::LargeWrite, 2)
    };
    let bytes = copies * len + CHANGE_BYTES;
    let claimed = claim_disk_room(volume, purpose, bytes);
    // The commit of the half-written file frees a little room, which must not end the warning.
    claimed.inspect_err(|_| reserve.note_refused_write(purpose, bytes + PACKED_BYTES_MAX))?;

    // A program that creates and deletes names for ever must not hold up the commit of accepted writes.
    volume.last_deletion_ms.store(0, Ordering::Relaxed);
    Ok(())
}

/// Fails if the copy of a file has taken the room that commits need. The caller then drops the copy. No claim can
/// come before the copy, because a reflink takes no room.
pub(crate) fn require_room_after_copy(volume: &Volume, bytes: u64) -> VolumeResult<()> {
    if let Some(reserve) = volume.disk_reserve.get()
        && bytes > SMALL_FILE_BYTES_MAX
    {
        reserve.forget_measurement();
        claim_disk_room(volume, RoomUse::LargeWrite, 0)?;
    }
    Ok(())
}

/// Frees the room that the node holds back, if that supplies the missing bytes.
pub(crate) fn release_reserve_for(volume: &Volume, missing_bytes: u64) {
    if let Some(reserve) = volume.disk_reserve.get()
        && (1..=HELD_BYTES).contains(&missing_bytes)
    {
        reserve.release();
    }
}

/// Deletes the overlay files and cache files that only make the next use of a committed file faster.
fn release_spare_copies(volume: &Volume) {
    let mut table = volume.lock();
    let inodes = table.inodes.values();
    let in_overlay = inodes.filter(|inode| inode.data.is_in_overlay());
    for ino in Vec::from_iter(in_overlay.map(|inode| inode.ino)) {
        volume.contents.release_if_clean(&mut table, ino);
    }
    drop(table);

    volume.contents.sweep_overlays();
    let cached = HashSet::from_iter(volume.blobs.list_cache_files());
    if let Err(error) = volume.blobs.drop_cached_blobs(&cached) {
        tracing::warn!(%error, "cannot empty the cache of blobs");
    }
}

impl VolumeWorker<'_> {
    /// Deletes the overlay files of the parts that are committed.
    pub(super) fn free_committed_parts(&mut self) {
        let volume = self.volume;
        for (_, ino) in self.committed_overlays.drain(..) {
            volume.contents.release_if_clean(&mut volume.lock(), ino);
        }
        volume.contents.sweep_overlays();
    }

    /// Frees the room of the parts that are committed, and on a full disk also the room that the node holds back.
    /// Returns whether it has freed the latter.
    pub(super) fn make_room_for_part(&mut self) -> bool {
        let volume = self.volume;
        self.free_committed_parts();
        let is_full = disk_space::measure_usable(volume.dir()) < HELD_BYTES;
        let reserve = volume.disk_reserve.get();
        reserve.is_some_and(|reserve| is_full && reserve.release())
    }

    /// Commits the finished writes, and frees the room that they take in the overlay and the journal.
    fn free_room(&mut self) {
        release_spare_copies(self.volume);
        if let Err(error) = self.commit_closed() {
            tracing::debug!(%error, "cannot commit to free room");
        }
        release_spare_copies(self.volume);
        if self.flush_held_or_warn() {
            self.trim_journal_after_flush(true);
        }
    }
}
