//! Tells what a lookup would report about a file, without binding an inode to its name.
//!
//! Invariant: the inode number and the change time that are returned never stand for other content than the returned
//! one. They may be outdated. Threads: any, under the lock of the inode table.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::{FileKind, TypedBlob};

use super::change_times::CountedCommits;
use super::inode::{ChildEntry, InodeAttr, InodeNumber, ROOT_INO, VolumeInode, attr_of};
use super::inode_table::{InodeTable, LookupContext, stable_ino};
use crate::VolumeResult;

/// A directory that need not have an inode.
#[derive(Clone, Debug)]
pub(crate) struct PeekedDirectory {
    ino: Option<InodeNumber>,
    ids: Vec<FileId>,
}

impl PeekedDirectory {
    pub(crate) fn root() -> Self {
        Self {
            ino: Some(ROOT_INO),
            ids: vec![FileId::ROOT],
        }
    }
}

/// Anything but a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeekedFile {
    pub(crate) ino: InodeNumber,
    pub(crate) attr: InodeAttr,
    /// `None` while programs may change the content, or no commit has it.
    pub(crate) content: Option<TypedBlob>,
}

#[derive(Clone, Debug)]
pub(crate) enum PeekedEntry {
    Directory(PeekedDirectory),
    File(PeekedFile),
}

impl InodeTable {
    /// Describes the entry at a name.
    pub(crate) fn peek(
        &self,
        cx: LookupContext<'_>,
        dir: &PeekedDirectory,
        name: &EntryName,
    ) -> VolumeResult<Option<PeekedEntry>> {
        let bound = dir.ino.and_then(|ino| self.inodes.get(&ino));
        match bound.and_then(|dir| dir.children.get(name)) {
            Some(ChildEntry::Bound { ino, .. }) => {
                return Ok(self.inodes.get(ino).map(|inode| self.peek_inode(inode)));
            }
            Some(ChildEntry::Absent { .. }) => return Ok(None),
            None => {}
        }

        let src = RecordStore::new(&*self.view.stage, cx.cache);
        let Some(entry) = visible::lookup(src, &self.view.state, &dir.ids, name)? else {
            return Ok(None);
        };
        if entry.kind == FileKind::Dir {
            let ids = entry.dirs;
            return Ok(Some(PeekedEntry::Directory(PeekedDirectory {
                ino: None,
                ids,
            })));
        }

        let mut file = PeekedFile {
            ino: stable_ino(&entry),
            attr: attr_of(&entry),
            content: entry.kind.has_bytes().then_some((entry.kind, entry.blob)),
        };
        let forgotten = self.forgotten.peek(entry.id());
        if let Some(forgotten) = forgotten.filter(|forgotten| forgotten.blob == entry.blob) {
            file.ino = forgotten.ino;
            let foreign_ctime = self.derive_change_time(cx, &entry, CountedCommits::Foreign)?;
            file.attr.ctime = foreign_ctime.max(forgotten.ctime);
        } else {
            file.attr.ctime = self.derive_change_time(cx, &entry, CountedCommits::All)?;
        }
        Ok(Some(PeekedEntry::File(file)))
    }

    fn peek_inode(&self, inode: &VolumeInode) -> PeekedEntry {
        if inode.kind == FileKind::Dir {
            return PeekedEntry::Directory(PeekedDirectory {
                ino: Some(inode.ino),
                ids: inode.shown.dirs.clone(),
            });
        }

        let may_change = inode.writers > 0 || inode.is_write_passthrough();
        // Programs may read other bytes than the stored ones of an index, and of a file in an ordered directory.
        let is_plain =
            inode.kind.has_bytes() && inode.local_index().is_none() && inode.lease.is_none();
        let is_stored = is_plain && !may_change && !self.is_being_written(inode.ino);
        PeekedEntry::File(PeekedFile {
            ino: inode.ino,
            attr: inode.attr,
            content: is_stored.then_some((inode.shown.kind, inode.shown.blob)),
        })
    }
}
