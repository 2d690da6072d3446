//! The bytes that this node shows for git's index, in place of the stored ones; see `crate::local_index`.
//!
//! Invariant: the bytes of an inode are decided before its first open, so the kernel's pages are never outdated.
//! Threads: any, under the lock of the inode table.

use super::inode::{InodeContent, VolumeInode};

/// Which bytes a reader of an inode gets.
#[derive(Debug, Default)]
pub enum IndexForm {
    /// The content of the inode. This holds for every file that is not an index.
    #[default]
    Stored,
    /// The file has the name of an index, and no program has opened it yet.
    Undecided,
    /// An index with the `stat` data of this node.
    Local(Box<LocalIndex>),
}

/// An index that is in no journal and no commit.
#[derive(Debug, Clone)]
pub struct LocalIndex {
    pub(crate) content: InodeContent,
    /// The modification time that git gave these bytes, if git wrote them. A later one would hide edits from git.
    pub(crate) mtime: Option<i64>,
}

impl VolumeInode {
    pub(crate) fn local_index(&self) -> Option<&LocalIndex> {
        match &self.index_form {
            IndexForm::Local(index) => Some(index),
            IndexForm::Stored | IndexForm::Undecided => None,
        }
    }

    /// Returns the content that programs read.
    pub(crate) fn readable_content(&self) -> &InodeContent {
        self.local_index()
            .map_or(&self.data, |index| &index.content)
    }

    /// Returns the modification time that programs see.
    pub(crate) fn readable_mtime(&self) -> i64 {
        let local = self.local_index().and_then(|index| index.mtime);
        local.unwrap_or(self.attr.mtime)
    }

    /// Sets the modification time at the request of a program.
    pub(crate) fn set_mtime(&mut self, mtime: i64) {
        self.attr.mtime = mtime;
        if let IndexForm::Local(index) = &mut self.index_form {
            index.mtime = None;
        }
    }
}
