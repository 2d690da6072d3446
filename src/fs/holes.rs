//! Sparse files: `SEEK_DATA`, `SEEK_HOLE` and block counts.
//!
//! Only overlay files have holes; commits store zeros as data. A file outside the overlay is
//! reported as data throughout, which is always valid.
//!
//! Holes are also hidden while the file is open for writing without passthrough. A write through a
//! mapping stays in the page cache for a while, and the kernel forwards `lseek` without checking
//! the cache. A sparse copy would then miss data that readers can see. Passthrough writes go
//! directly to the overlay file, and do not have the problem.

use std::os::unix::fs::MetadataExt;

use super::{Fs, Result};
use crate::record::model::Kind;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Data, Ino};

/// The target of an `lseek` call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seek {
    /// The next data region.
    Data,
    /// The next hole. The end of the file counts as a hole.
    Hole,
}

impl Fs {
    /// Implements [`Fs::seek`] for the inode table.
    pub(super) fn table_seek(&self, ino: Ino, what: Seek, at: u64) -> Result<u64> {
        let live = self.volume.lock();
        let i = live.inode(ino)?;
        if i.kind == Kind::Dir {
            return Err(VolumeError::IsDir);
        }
        let overlay = match &i.data {
            Data::Spilled(s) if i.writers == 0 || i.direct.is_some() => Some(s.clone()),
            _ => None,
        };
        let end = i.data.len();
        drop(live);
        if let Some(s) = overlay {
            let from = match what {
                Seek::Data => rustix::fs::SeekFrom::Data(at),
                Seek::Hole => rustix::fs::SeekFrom::Hole(at),
            };
            // Moving the shared offset is safe, because reads and writes are positional.
            return match rustix::fs::seek(s.file()?, from) {
                Err(rustix::io::Errno::NXIO) => Err(VolumeError::PastEnd),
                other => Ok(other.map_err(std::io::Error::from)?),
            };
        }
        seek_without_holes(what, at, end)
    }
}

/// Seeks in a file of `end` bytes that has no holes.
pub(super) fn seek_without_holes(what: Seek, at: u64, end: u64) -> Result<u64> {
    match what {
        _ if at >= end => Err(VolumeError::PastEnd),
        Seek::Data => Ok(at),
        Seek::Hole => Ok(end),
    }
}

/// Returns the allocated size in 512-byte blocks: the real allocation of an overlay file, or else
/// the rounded-up length.
///
/// A non-empty file never reports 0 blocks. Programs would treat the file as a single hole and miss
/// writes through a mapping.
pub(super) fn blocks(data: &Data) -> u64 {
    let said = match data {
        Data::Spilled(s) => s.metadata().ok().map(|m| m.blocks()),
        _ => None,
    };
    let least = u64::from(!data.is_empty());
    said.map_or_else(|| blocks_of(data.len()), |n| n.max(least))
}

/// Returns the number of 512-byte blocks needed for `len` bytes.
pub(super) fn blocks_of(len: u64) -> u64 {
    len.div_ceil(512)
}
