//! `fallocate`: preallocation, hole punching and zeroing.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::data::ChangedBytes;
use super::{FsResult, VolumeFs};
use crate::committing::room;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::inode_table::CacheInvalidation;

/// Zeros written under the table's lock at a time, where the disk cannot punch holes.
const ZERO_STEP_BYTES: u64 = 1 << 20;

impl VolumeFs {
    /// Applies `fallocate` to a byte range. `mode` has no flags other than `KEEP_SIZE` and one of
    /// `PUNCH_HOLE` and `ZERO_RANGE`.
    ///
    /// # Errors
    /// Fails with `Invalid` for an empty range, `TooLarge`, `ReadOnly`, `IsDir`, or a journal or
    /// I/O error.
    pub fn allocate(
        &self,
        ino: InodeNumber,
        mode: FallocateFlags,
        at: u64,
        len: u64,
    ) -> FsResult<()> {
        self.check_inode_writable(ino)?;
        self.with_rerouting(ino, || {
            if self.is_local(ino) {
                self.local_allocate(ino, mode, at, len)
            } else {
                self.volume
                    .limits
                    .with_room(|| self.table_allocate(ino, mode, at, len))
            }
        })
    }

    fn table_allocate(
        &self,
        ino: InodeNumber,
        mode: FallocateFlags,
        at: u64,
        len: u64,
    ) -> FsResult<()> {
        if len == 0 {
            return Err(VolumeError::Invalid("an empty range"));
        }
        let end = at.saturating_add(len);
        let grows = !mode.contains(FallocateFlags::KEEP_SIZE);
        let max = self.volume.large.file_bytes_max();
        if grows && end > max {
            return Err(VolumeError::TooLarge(max));
        }

        let zeroes = mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE);
        // Reserving comes first, so that a full disk leaves the content unchanged.
        if !mode.contains(FallocateFlags::PUNCH_HOLE) {
            self.reserve(ino, at, end, mode)?;
        }

        let mut next = at;
        while zeroes && next < end {
            next = self.zero_range(ino, next, end, mode)?;
        }
        self.volume.work.wake();
        self.invalidate_other_mounts(vec![CacheInvalidation::Content { ino }]);
        Ok(())
    }

    /// Reserves disk space from `at` to `end`, and extends the file if `mode` asks for that.
    fn reserve(&self, ino: InodeNumber, at: u64, end: u64, mode: FallocateFlags) -> FsResult<()> {
        // A failing `fallocate` fills the disk first, which would fail commits and the writes of other programs.
        let data = self.volume.lock().inode(ino)?.data.clone();
        let allocated = match data.overlay() {
            Some(file) => file.metadata()?.blocks() * 512,
            None => data.len(),
        };
        let growth = end.saturating_sub(data.len());
        // The blocks that the file has may lie anywhere, but only a reservation has some beyond its end.
        let reserved = data.overlay().map_or(0, |file| file.reserved_end());
        let beyond = end.saturating_sub(at.max(data.len()).max(reserved));
        drop(data);
        let added = (end - at).saturating_sub(allocated).max(beyond);
        let max = self.volume.large.file_bytes_max();
        if added > 0 && end <= max {
            self.volume.limits.require_room(growth)?;
            room::require_write_room(&self.volume, added, end)?;
        }

        let (mut table, prepared) = self.lock_for_write(ino, end, &ChangedBytes::Appended)?;
        let inode = table.inode(ino)?;
        let len = inode.data.len();
        let overlay = prepared.overlay_file(&inode.data);
        self.volume.limits.require_room(end.saturating_sub(len))?;
        if let Some(file) = &overlay {
            let reserve =
                |data: &File| Ok(fallocate(data, FallocateFlags::KEEP_SIZE, at, end - at));
            match file.change(len..u64::MAX, reserve)? {
                Ok(()) => file.note_reservation(end),
                Err(Errno::OPNOTSUPP) if mode.contains(FallocateFlags::ZERO_RANGE) => {}
                Err(Errno::OPNOTSUPP) => return Err(VolumeError::Unsupported("reserving space")),
                Err(errno) => {
                    // Frees a partial allocation, unless a program may be extending the file.
                    if !inode.is_write_passthrough() {
                        file.change(len..u64::MAX, |data| data.set_len(len))?;
                    }
                    return Err(io::Error::from(errno).into());
                }
            }
        }
        if len < end && !mode.contains(FallocateFlags::KEEP_SIZE) {
            self.resize(&mut table, ino, end, prepared)?;
        } else if overlay.is_some() && !inode.data.is_in_overlay() {
            self.begin_write(&mut table, ino, end, prepared)?;
            self.mark_written(&mut table, ino)?;
        }
        Ok(())
    }

    /// Zeroes existing bytes from `at` towards `range_end`. Returns the offset to continue from.
    fn zero_range(
        &self,
        ino: InodeNumber,
        at: u64,
        range_end: u64,
        mode: FallocateFlags,
    ) -> FsResult<u64> {
        let (mut table, prepared) =
            self.lock_for_write(ino, 0, &ChangedBytes::Range(at..range_end))?;
        let mut end = table.inode(ino)?.data.len().min(range_end);
        if at >= end {
            return Ok(range_end);
        }
        self.begin_write(&mut table, ino, 0, prepared)?;
        if let InodeContent::Overlay(s) = &table.inode(ino)?.data {
            end = s.change(at..end, |file| zero_range(file, at, end, mode))?;
        } else {
            let len = usize::try_from(end - at).map_err(|_| VolumeError::Invalid("range"))?;
            self.write_to_memory(&mut table, ino, at, &vec![0; len])?;
        }
        self.mark_written(&mut table, ino)?;
        Ok(end)
    }
}

/// Zeroes a range, or only its start if the zeros have to be written. Returns how far it got.
fn zero_range(file: &File, at: u64, end: u64, mode: FallocateFlags) -> io::Result<u64> {
    match fallocate(file, mode | FallocateFlags::KEEP_SIZE, at, end - at) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        result => return Ok(result.map(|()| end)?),
    }
    let start = match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => end,
        found => found.unwrap_or(at).min(end),
    };
    let len = (end - start).min(ZERO_STEP_BYTES);
    let zeros = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.write_all_at(&zeros, start)?;
    Ok(start + len)
}
