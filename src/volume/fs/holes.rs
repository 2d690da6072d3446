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

use cellfs_model::record::model::FileKind;
use rustix::fs::SeekFrom;

use super::FsResult;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::shared_table::SharedInodeTable;

/// The target of an `lseek` call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTarget {
    /// The next data region.
    Data,
    /// The next hole. The end of the file counts as a hole.
    Hole,
}

impl SeekTarget {
    pub(super) fn starting_at(self, at: u64) -> SeekFrom {
        match self {
            Self::Data => SeekFrom::Data(at),
            Self::Hole => SeekFrom::Hole(at),
        }
    }
}

impl SharedInodeTable {
    /// Implements [`super::VolumeFs::seek`] for the inode table.
    pub(super) fn seek(&self, ino: InodeNumber, target: SeekTarget, at: u64) -> FsResult<u64> {
        let table = self.lock();
        let i = table.inode(ino)?;
        if i.kind == FileKind::Dir {
            return Err(VolumeError::IsDir);
        }

        let overlay = match i.readable_content() {
            InodeContent::Overlay(s) if i.writers == 0 || i.passthrough.is_some() => {
                Some(s.clone())
            }
            _ => None,
        };
        let end = i.readable_content().len();
        drop(table);
        if let Some(s) = overlay {
            // Moving the shared offset is safe, because reads and writes are positional.
            return match rustix::fs::seek(s.file()?, target.starting_at(at)) {
                Err(rustix::io::Errno::NXIO) => Err(VolumeError::PastEnd),
                other => Ok(other.map_err(std::io::Error::from)?),
            };
        }
        seek_without_holes(target, at, end)
    }
}

/// Seeks in a file of `end` bytes that has no holes.
pub(super) fn seek_without_holes(target: SeekTarget, at: u64, end: u64) -> FsResult<u64> {
    match target {
        _ if at >= end => Err(VolumeError::PastEnd),
        SeekTarget::Data => Ok(at),
        SeekTarget::Hole => Ok(end),
    }
}

/// Returns the allocated size in 512-byte blocks: the real allocation of an overlay file, or else
/// the rounded-up length.
///
/// A non-empty file never reports 0 blocks. Programs would treat the file as a single hole and miss
/// writes through a mapping.
pub(super) fn blocks(data: &InodeContent) -> u64 {
    let reported = match data {
        InodeContent::Overlay(s) => s.metadata().ok().map(|m| m.blocks()),
        _ => None,
    };
    let least = u64::from(!data.is_empty());
    reported.map_or_else(|| blocks_of(data.len()), |n| n.max(least))
}

/// Returns the number of 512-byte blocks needed for `len` bytes.
pub(super) fn blocks_of(len: u64) -> u64 {
    len.div_ceil(512)
}
