//! Wraps the chunk store's disk mutations, so tests can check ordering, inject failures and
//! simulate power loss.
//!
//! Invariant: [`crate::storage::chunk::store`] writes, renames and removes files only through this module.
//! Threads: any.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use crate::base::durable;

/// Creates or truncates a file.
pub(super) fn create(path: &Path) -> io::Result<File> {
    #[cfg(test)]
    tape::note(tape::ChunkDiskOp::Create(path.to_owned()))?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)
}

/// Opens an existing file for reading and writing.
pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

pub(super) fn write(path: &Path, file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    #[cfg(test)]
    if let Err(e) = tape::note(tape::ChunkDiskOp::Write(
        path.to_owned(),
        at,
        bytes.to_vec(),
    )) {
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
    tape::note(tape::ChunkDiskOp::Write(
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
    tape::note(tape::ChunkDiskOp::Length(path.to_owned(), len))?;
    let _only_for_tests = path;
    file.set_len(len)
}

pub(super) fn sync(path: &Path, file: &File) -> io::Result<()> {
    #[cfg(test)]
    tape::note(tape::ChunkDiskOp::Sync(path.to_owned()))?;
    let _only_for_tests = path;
    file.sync_data()
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(tape::ChunkDiskOp::SyncDir(path.to_owned()))?;
    durable::sync_dir(path)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(tape::ChunkDiskOp::Rename(from.to_owned(), to.to_owned()))?;
    fs::rename(from, to)
}

/// Removes a file if present.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    tape::note(tape::ChunkDiskOp::Remove(path.to_owned()))?;
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tape {
    use std::cell::RefCell;
    use std::path::PathBuf;

    use super::io;

    #[derive(Debug, Clone)]
    pub(crate) enum ChunkDiskOp {
        Create(PathBuf),
        Write(PathBuf, u64, Vec<u8>),
        Length(PathBuf, u64),
        Sync(PathBuf),
        SyncDir(PathBuf),
        Rename(PathBuf, PathBuf),
        Remove(PathBuf),
    }

    #[derive(Default)]
    struct DiskOpTape {
        ops: Vec<ChunkDiskOp>,
        keep: bool,
        /// Number of operations before the injected failure, and the error kind.
        fails: Option<(usize, io::ErrorKind)>,
    }

    thread_local! {
        static TAPE: RefCell<DiskOpTape> = RefCell::default();
    }

    pub(super) fn note(op: ChunkDiskOp) -> io::Result<()> {
        TAPE.with_borrow_mut(|t| {
            if let Some((n, kind)) = &mut t.fails {
                if *n == 0 {
                    let kind = *kind;
                    t.fails = None;
                    return Err(kind.into());
                }
                *n -= 1;
            }
            if t.keep {
                t.ops.push(op);
            }
            Ok(())
        })
    }

    /// Starts recording the current thread's operations.
    pub(crate) fn record() {
        TAPE.with_borrow_mut(|t| t.keep = true);
    }

    /// Returns the number of recorded operations.
    pub(crate) fn len() -> usize {
        TAPE.with_borrow(|t| t.ops.len())
    }

    /// Stops recording and returns the operations.
    pub(crate) fn stop() -> Vec<ChunkDiskOp> {
        TAPE.take().ops
    }

    /// Makes the `n`th operation from now fail. Returns whether an earlier injected failure was
    /// still pending.
    pub(crate) fn fail(n: Option<(usize, io::ErrorKind)>) -> bool {
        TAPE.with_borrow_mut(|t| std::mem::replace(&mut t.fails, n))
            .is_some()
    }
}
