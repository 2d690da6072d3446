//! `fallocate`: preallocation, hole punching and zeroing.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::{Fs, Result, data};
use crate::base::clock;
use crate::journal::Patch;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Data, Ino};
use crate::volume::live::Stale;

/// Zeros written under the table's lock at a time, where the disk cannot punch holes.
const ZERO_STEP_BYTES: u64 = 1 << 20;

/// The `fallocate` operation to apply to a byte range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocate {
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

impl Fs {
    /// Applies an `fallocate` operation to a byte range.
    ///
    /// # Errors
    /// Fails with `Invalid` for an empty range, `TooLarge`, `ReadOnly`, `IsDir`, or a journal or
    /// I/O error.
    pub fn allocate(&self, ino: Ino, what: Allocate, at: u64, len: u64) -> Result<()> {
        self.may_change(ino)?;
        if len == 0 {
            return Err(VolumeError::Invalid("an empty range"));
        }
        let end = at.saturating_add(len);
        let grows = matches!(what, Allocate::Grow | Allocate::Zero);
        let max = self.volume.file_bytes_max();
        if grows && end > max {
            return Err(VolumeError::TooLarge(max));
        }
        let zeroes = !matches!(what, Allocate::Grow | Allocate::Keep);
        // Reserving comes first, so that a full disk leaves the content unchanged.
        if what != Allocate::Punch {
            self.reserve(ino, at, end, what)?;
        }
        let mut next = at;
        while zeroes && next < end {
            next = self.clear(ino, next, end, what)?;
        }
        self.volume.wake();
        self.tell_others(vec![Stale::Content { ino }]);
        Ok(())
    }

    /// Reserves disk space from `at` to `end`, and extends the file if `what` asks for that.
    fn reserve(&self, ino: Ino, at: u64, end: u64, what: Allocate) -> Result<()> {
        let (mut live, moved) = self.lock_for(ino, end)?;
        let inode = live.inode(ino)?;
        let (len, overlay) = (inode.data.len(), moved.overlay_file(inode));
        let allocated = match &overlay {
            Some(file) => file.metadata()?.blocks() * 512,
            None => len,
        };
        // A failing `fallocate` fills the disk first, which would fail the writes of other programs.
        let disk = self.statfs()?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if disk.f_blocks > 0 && (end - at).saturating_sub(allocated) > free {
            return Err(io::Error::from(Errno::NOSPC).into());
        }
        if let Some(file) = &overlay {
            let writer = file.writer()?;
            match fallocate(&writer, FallocateFlags::KEEP_SIZE, at, end - at) {
                Ok(()) => file.note_reservation(end),
                Err(Errno::OPNOTSUPP) if matches!(what, Allocate::Zero | Allocate::ZeroKeep) => {}
                Err(Errno::OPNOTSUPP) => return Err(VolumeError::Unsupported("reserving space")),
                Err(errno) => {
                    // Frees a partial allocation, unless a program may be extending the file.
                    if !inode.is_shared() {
                        writer.set_len(len)?;
                    }
                    return Err(io::Error::from(errno).into());
                }
            }
        }
        if len < end && matches!(what, Allocate::Grow | Allocate::Zero) {
            self.resize(&mut live, ino, end, moved)?;
        } else if overlay.is_some() && !inode.data.is_spilled() {
            self.begin(&mut live, ino, end, moved)?;
            self.wrote(&mut live, ino)?;
        }
        Ok(())
    }

    /// Zeroes existing bytes from `at` towards `range_end`. Returns the offset to continue from.
    fn clear(&self, ino: Ino, at: u64, range_end: u64, what: Allocate) -> Result<u64> {
        let (mut live, moved) = self.lock_for(ino, 0)?;
        let mut end = live.inode(ino)?.data.len().min(range_end);
        if at >= end {
            return Ok(range_end);
        }
        self.begin(&mut live, ino, 0, moved)?;
        let i = live.inode(ino)?;
        let (id, removed) = (i.id(), i.removed);
        match i.data.clone() {
            Data::Memory(_) => {
                let len = usize::try_from(end - at).map_err(|_| VolumeError::Invalid("range"))?;
                let zeros = vec![0; len];
                if !removed {
                    let (data, mtime) = (zeros.clone(), clock::now_ns());
                    let patch = Patch::Bytes {
                        id,
                        at,
                        data,
                        mtime,
                    };
                    self.volume.log(&mut live, vec![patch])?;
                }
                data::overwrite(&mut live, ino, at, &zeros)?;
            }
            Data::Spilled(s) => end = zero_range(&*s.writer()?, at, end, what)?,
            Data::None | Data::Blob { .. } => return Err(VolumeError::IsDir),
        }
        self.wrote(&mut live, ino)?;
        Ok(end)
    }
}

/// Zeroes a range, or only its start if the zeros have to be written. Returns how far it got.
fn zero_range(file: &File, at: u64, end: u64, what: Allocate) -> io::Result<u64> {
    let mode = match what {
        Allocate::Punch => FallocateFlags::PUNCH_HOLE,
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
