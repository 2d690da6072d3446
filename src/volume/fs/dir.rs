//! Listing directories.

use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;

use super::FsResult;
use crate::inodes::inode::{InodeNumber, SubdirCount};
use crate::inodes::inode_table::{LookupContext, stable_ino};
use crate::inodes::shared_table::SharedInodeTable;

/// Cookies below this are for `.` and `..`.
const FIRST_COOKIE: u64 = 16;

/// An entry of a directory listing.
#[derive(Debug, Clone)]
pub struct ReaddirEntry {
    /// The offset for resuming after the entry. A hash of the name, so the cookie stays valid when
    /// the directory changes.
    pub cookie: u64,
    /// The inode's number.
    pub ino: InodeNumber,
    /// The name.
    pub name: EntryName,
    /// The file type.
    pub kind: FileKind,
}

impl ReaddirEntry {
    pub(super) fn new(ino: InodeNumber, name: EntryName, kind: FileKind) -> Self {
        let hash = blake3::hash(name.as_bytes());
        let first = hash.as_bytes().first_chunk().copied().unwrap_or_default();
        // Clear the top bit, since offsets are signed.
        let cookie = (u64::from_le_bytes(first) >> 1).max(FIRST_COOKIE);
        Self {
            cookie,
            ino,
            name,
            kind,
        }
    }
}

impl SharedInodeTable {
    /// Implements [`super::VolumeFs::list`] for the inode table.
    pub(super) fn list(
        &self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
    ) -> FsResult<Vec<ReaddirEntry>> {
        let mut table = self.lock();
        let names = table.list(cx, dir)?;
        let dirs = names.iter().filter(|l| l.kind == FileKind::Dir).count();
        table.inode_mut(dir)?.subdirs = SubdirCount::Count(u32::try_from(dirs).unwrap_or(u32::MAX));
        drop(table);
        let mut entries = Vec::from_iter(names.into_iter().map(|l| {
            let ino = l.ino.or_else(|| l.shown.as_ref().map(stable_ino));
            ReaddirEntry::new(ino.unwrap_or_default(), l.name, l.kind.posix_kind())
        }));
        entries.sort_unstable_by_key(|e| e.cookie);
        Ok(entries)
    }

    /// Implements [`super::VolumeFs::parent`] for the inode table.
    pub(super) fn parent(&self, dir: InodeNumber) -> FsResult<InodeNumber> {
        let table = self.lock();
        Ok(table.inode(dir)?.place.as_ref().map_or(dir, |(p, _)| *p))
    }
}
