//! Wraps the chunk store's disk mutations, so tests can check ordering, inject failures and
//! simulate power loss.
//!
//! Invariant: [`crate::chunk::store`] writes, renames and removes files only through this module.
//! Threads: any.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

#[cfg(test)]
use super::tests::tape::{self, ChunkDiskOp};
use cellfs_base::durable;
use cellfs_base::io_error::ignore_not_found;

/// Creates or truncates a file.
pub(super) fn create(path: &Path) -> io::Result<File> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::Create(path.to_owned()))?;
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(true);
    options.open(path)
}

/// Creates a file without a name, on the file system of `dir`.
pub(super) fn create_nameless(dir: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_TMPFILE);
    options.open(dir)
}

/// Gives a name to a file from [`create_nameless`].
pub(super) fn link(file: &File, path: &Path) -> io::Result<()> {
    // Linking the descriptor itself needs a capability.
    let from = format!("/proc/self/fd/{}", file.as_raw_fd());
    #[cfg(test)]
    {
        tape::note(ChunkDiskOp::Create(path.to_owned()))?;
        tape::note(ChunkDiskOp::Write(path.to_owned(), 0, fs::read(&from)?))?;
    }
    rustix::fs::linkat(CWD, from, CWD, path, AtFlags::SYMLINK_FOLLOW).map_err(Into::into)
}

/// Gives a second name to a file whose content is durable.
pub(super) fn hard_link(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(test)]
    {
        tape::note(ChunkDiskOp::Create(to.to_owned()))?;
        tape::note(ChunkDiskOp::Write(to.to_owned(), 0, fs::read(from)?))?;
        tape::note(ChunkDiskOp::Sync(to.to_owned()))?;
    }
    fs::hard_link(from, to)
}

/// Opens an existing file for reading and writing.
pub(super) fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Reads the bytes of a chunk, without verification.
pub(super) fn read(path: &Path, at: u64, len: u32) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes)
}

pub(super) fn write(path: &Path, file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    #[cfg(test)]
    if let Err(e) = tape::note(ChunkDiskOp::Write(path.to_owned(), at, bytes.to_vec())) {
        // Simulate the partial write of a full disk.
        file.write_all_at(&bytes[..bytes.len() / 2], at)?;
        return Err(e);
    }
    let _only_for_tests = path;
    file.write_all_at(bytes, at)
}

/// Zeroes a range, punching a hole where supported.
pub(super) fn write_zeros(path: &Path, file: &File, at: u64, len: u32) -> io::Result<()> {
    use rustix::fs::FallocateFlags as Flags;
    #[cfg(test)]
    tape::note(ChunkDiskOp::Write(
        path.to_owned(),
        at,
        vec![0; len as usize],
    ))?;
    let flags = Flags::PUNCH_HOLE | Flags::KEEP_SIZE;
    match rustix::fs::fallocate(file, flags, at, len.into()) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            let _only_for_tests = path;
            file.write_all_at(&vec![0; len as usize], at)
        }
        done => done.map_err(Into::into),
    }
}

/// Sets the mtime to record a use of the file. Not needed for correctness.
pub(super) fn touch(path: &Path) -> io::Result<()> {
    let at = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps {
        last_access: at(UTIME_OMIT),
        last_modification: at(UTIME_NOW),
    };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::empty()).map_err(Into::into)
}

pub(super) fn set_len(path: &Path, file: &File, len: u64) -> io::Result<()> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::Length(path.to_owned(), len))?;
    let _only_for_tests = path;
    file.set_len(len)
}

pub(super) fn sync(path: &Path, file: &File) -> io::Result<()> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::Sync(path.to_owned()))?;
    let _only_for_tests = path;
    file.sync_data()
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::SyncDir(path.to_owned()))?;
    durable::sync_dir(path)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::Rename(from.to_owned(), to.to_owned()))?;
    fs::rename(from, to)
}

/// Moves a file that the store in `dir` cannot use to where a salvage finds it.
pub(super) fn move_to_lost(dir: &Path, path: &Path) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default();
    rename(path, &dir.join("lost").join(name))
}

/// Removes a file if present.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(ChunkDiskOp::Remove(path.to_owned()))?;
    ignore_not_found(fs::remove_file(path))
}
