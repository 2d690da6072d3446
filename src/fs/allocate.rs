//! `fallocate`: preallocation, hole punching and zeroing.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::{FsResult, VolumeFs, data};
use crate::base::clock;
use crate::storage::journal::JournalPatch;
use crate::volume::error::VolumeError;
use crate::volume::inode::{InodeContent, InodeNumber};
use crate::volume::inode_table::CacheInvalidation;

/// Zeros written under the table's lock at a time, where the disk cannot punch holes.
const ZERO_STEP_BYTES: u64 = 1 << 20;

/// The `fallocate` operation to apply to a byte range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllocateMode {
    /// Reserves disk space, and extends the file to the end of the range.
    Grow,
    /// Preallocation with `FALLOC_FL_KEEP_SIZE`, which has no effect.
    Keep,
    /// Punches a hole, without changing the size.
    Punch,
    /// Zeroes the range, extending the file if needed.
    Zero,
    /// Zeroes the range, without changing the size.
    ZeroKeep,
}

impl VolumeFs {
    /// Applies an `fallocate` operation to a byte range.
    ///
    /// # Errors
    /// Fails with `Invalid` for an empty range, `TooLarge`, `ReadOnly`, `IsDir`, or a journal or
    /// I/O error.
    pub fn allocate(
        &self,
        ino: InodeNumber,
        mode: AllocateMode,
        at: u64,
        len: u64,
    ) -> FsResult<()> {
        self.check_inode_writable(ino)?;
        self.with_rerouting(ino, || match self.is_local(ino) {
            true => self.local_allocate(ino, mode, at, len),
            false => self.table_allocate(ino, mode, at, len),
        })
    }

    fn table_allocate(
        &self,
        ino: InodeNumber,
        mode: AllocateMode,
        at: u64,
        len: u64,
    ) -> FsResult<()> {
        if len == 0 {
            return Err(VolumeError::Invalid("an empty range"));
        }
        let end = at.saturating_add(len);
        let grows = matches!(mode, AllocateMode::Grow | AllocateMode::Zero);
        let max = self.volume.file_bytes_max();
        if grows && end > max {
            return Err(VolumeError::TooLarge(max));
        }
        let zeroes = !matches!(mode, AllocateMode::Grow | AllocateMode::Keep);
        // Reserving comes first, so that a full disk leaves the content unchanged.
        if mode != AllocateMode::Punch {
            self.reserve(ino, at, end, mode)?;
        }
        let mut next = at;
        while zeroes && next < end {
            next = self.zero_range(ino, next, end, mode)?;
        }
        self.volume.wake();
        self.invalidate_other_mounts(vec![CacheInvalidation::Content { ino }]);
        Ok(())
    }

    /// Reserves disk space from `at` to `end`, and extends the file if `what` asks for that.
    fn reserve(&self, ino: InodeNumber, at: u64, end: u64, mode: AllocateMode) -> FsResult<()> {
        let (mut table, prepared) = self.lock_for_write(ino, end)?;
        let inode = table.inode(ino)?;
        let (len, overlay) = (inode.data.len(), prepared.overlay_file(inode));
        let allocated = match &overlay {
            Some(file) => file.metadata()?.blocks() * 512,
            None => len,
        };
        // A failing `fallocate` fills the disk first, which would fail the writes of other
        // programs.
        let disk = self.statfs()?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if disk.f_blocks > 0 && (end - at).saturating_sub(allocated) > free {
            return Err(io::Error::from(Errno::NOSPC).into());
        }
        if let Some(file) = &overlay {
            let writer = file.writer()?;
            match fallocate(&writer, FallocateFlags::KEEP_SIZE, at, end - at) {
                Ok(()) => file.note_reservation(end),
                Err(Errno::OPNOTSUPP)
                    if matches!(mode, AllocateMode::Zero | AllocateMode::ZeroKeep) => {}
                Err(Errno::OPNOTSUPP) => return Err(VolumeError::Unsupported("reserving space")),
                Err(errno) => {
                    // Frees a partial allocation, unless a program may be extending the file.
                    if !inode.is_write_passthrough() {
                        writer.set_len(len)?;
                    }
                    return Err(io::Error::from(errno).into());
                }
            }
        }
        if len < end && matches!(mode, AllocateMode::Grow | AllocateMode::Zero) {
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
        mode: AllocateMode,
    ) -> FsResult<u64> {
        let (mut table, prepared) = self.lock_for_write(ino, 0)?;
        let mut end = table.inode(ino)?.data.len().min(range_end);
        if at >= end {
            return Ok(range_end);
        }
        self.begin_write(&mut table, ino, 0, prepared)?;
        let i = table.inode(ino)?;
        let (id, removed) = (i.id(), i.removed);
        match i.data.clone() {
            InodeContent::Memory(_) => {
                let len = usize::try_from(end - at).map_err(|_| VolumeError::Invalid("range"))?;
                let zeros = vec![0; len];
                if !removed {
                    let (data, mtime) = (zeros.clone(), clock::now_ns());
                    let patch = JournalPatch::Bytes {
                        id,
                        at,
                        data,
                        mtime,
                    };
                    self.volume.log(&mut table, vec![patch])?;
                }
                data::overwrite(&mut table, ino, at, &zeros)?;
            }
            InodeContent::Overlay(s) => end = zero_range(&*s.writer()?, at, end, mode)?,
            InodeContent::None | InodeContent::Blob { .. } | InodeContent::Preview(_) => {
                return Err(VolumeError::IsDir);
            }
        }
        self.mark_written(&mut table, ino)?;
        Ok(end)
    }
}

/// Zeroes a range, or only its start if the zeros have to be written. Returns how far it got.
fn zero_range(file: &File, at: u64, end: u64, what: AllocateMode) -> io::Result<u64> {
    let mode = match what {
        AllocateMode::Punch => FallocateFlags::PUNCH_HOLE,
        _ => FallocateFlags::ZERO_RANGE,
    };
    match fallocate(file, mode | FallocateFlags::KEEP_SIZE, at, end - at) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        result => return Ok(result.map(|()| end)?),
    }
    let start = match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => end,
        found => found.unwrap_or(at).min(end),
    };
    let len = (end - start).min(ZERO_STEP_BYTES);
    file.write_all_at(
        &vec![0; usize::try_from(len).map_err(io::Error::other)?],
        start,
    )?;
    Ok(start + len)
}
