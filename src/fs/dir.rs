//! Listing directories.

use super::{Fs, Result, Stat};
use crate::base::name::EntryName;
use crate::record::model::Kind;
use crate::volume::inode::{Ino, Subdirs};
use crate::volume::live::stable_ino;

/// Cookies below this are for `.` and `..`.
pub const FIRST_COOKIE: u64 = 16;

/// An entry of a directory listing.
#[derive(Debug, Clone)]
pub struct DirEntry {
    /// The offset for resuming after the entry. A hash of the name, so the cookie stays valid when
    /// the directory changes.
    pub cookie: u64,
    /// The inode's number.
    pub ino: Ino,
    /// The name.
    pub name: EntryName,
    /// The file type.
    pub kind: Kind,
}

pub(super) fn cookie(name: &EntryName) -> u64 {
    let hash = blake3::hash(name.as_bytes());
    let (first, _) = hash
        .as_bytes()
        .split_first_chunk()
        .unwrap_or((&[0; 8], &[]));
    // Clear the top bit, since offsets are signed.
    (u64::from_le_bytes(*first) >> 1).max(FIRST_COOKIE)
}

impl Fs {
    /// Implements [`Fs::list`] for the inode table.
    pub(super) fn table_list(&self, dir: Ino) -> Result<Vec<DirEntry>> {
        let mut live = self.volume.lock();
        let names = live.list(self.volume.cx(), dir)?;
        let dirs = names.iter().filter(|l| l.kind == Kind::Dir).count();
        live.inode_mut(dir)?.subdirs = Subdirs::Count(u32::try_from(dirs).unwrap_or(u32::MAX));
        drop(live);
        let mut entries: Vec<DirEntry> = names
            .into_iter()
            .map(|l| DirEntry {
                cookie: cookie(&l.name),
                ino: l
                    .ino
                    .or_else(|| l.shown.as_ref().map(stable_ino))
                    .unwrap_or_default(),
                name: l.name,
                kind: l.kind.plain(),
            })
            .collect();
        entries.sort_unstable_by_key(|e| e.cookie);
        Ok(entries)
    }

    /// Implements [`Fs::parent`] for the inode table.
    pub(super) fn table_parent(&self, dir: Ino) -> Result<Ino> {
        let live = self.volume.lock();
        Ok(live.inode(dir)?.place.as_ref().map_or(dir, |(p, _)| *p))
    }

    /// Looks up an entry of a listing. Returns `None` if the entry has been removed since.
    ///
    /// # Errors
    /// See [`VolumeFs::lookup`].
    pub fn lookup_entry(&self, dir: Ino, e: &DirEntry) -> Result<Option<Stat>> {
        self.lookup(dir, e.name.as_bytes())
    }
}
