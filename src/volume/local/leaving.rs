//! Hands a local file over to the inode table, for a rename to a replicated name.
//!
//! The content is copied without a lock. A hard link would be cheaper, but a crash could then leave
//! a local name for a file of the chunk store.
//!
//! Invariant: every change is counted after it has reached the stored file. A change that the copy
//! may lack thus either makes the hand-over fail, or fails itself and is repeated in the table.
//! Threads: any that may block.

use std::fs::{self, File, Metadata};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use cellfs_base::sync::{lock, write_lock};

use super::{AdoptedInode, LocalName, LocalTree, is_local_inode, local_error};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::InodeNumber;

const COPY_STEP_BYTES: u32 = 1 << 20;

#[derive(Debug)]
enum LeavingContent {
    File(Arc<File>),
    LinkTarget(Vec<u8>),
}

/// A local file or symbolic link as it was before its content was copied.
#[derive(Debug)]
pub(crate) struct LeavingFile {
    pub(crate) ino: InodeNumber,
    pub(crate) metadata: Metadata,
    /// A program may rely on the content surviving a power loss.
    pub(crate) may_be_durable: bool,
    content: LeavingContent,
    changes: u64,
}

impl LeavingFile {
    /// Reads the whole content.
    pub(crate) fn read(&self) -> VolumeResult<Vec<u8>> {
        self.read_range(0, self.metadata.len())
    }

    fn read_range(&self, at: u64, len: u64) -> VolumeResult<Vec<u8>> {
        match &self.content {
            LeavingContent::File(file) => read_at(file, at, len),
            LeavingContent::LinkTarget(target) => Ok(target.clone()),
        }
    }

    /// Copies the content into an empty file, leaving holes for zeros.
    pub(crate) fn copy_to(&self, to: &File) -> VolumeResult<()> {
        let len = self.metadata.len();
        to.set_len(len)?;
        for at in (0..len).step_by(COPY_STEP_BYTES as usize) {
            let bytes = self.read_range(at, COPY_STEP_BYTES.into())?;
            if bytes.iter().any(|byte| *byte != 0) {
                to.write_all_at(&bytes, at)?;
            }
        }
        Ok(())
    }
}

impl LocalTree {
    /// Counts a finished change of a file's content or attributes.
    ///
    /// # Errors
    /// Fails with `Stale` if the file has left the tree.
    pub(crate) fn count_change(&self, ino: InodeNumber) -> VolumeResult<()> {
        if !is_local_inode(ino) {
            lock(&self.table).inode_mut(ino)?.changes += 1;
        }
        Ok(())
    }

    /// Opens the file at a name for copying.
    ///
    /// # Errors
    /// Fails with `CrossesLocalBorder` if the inode cannot enter the table, or on an I/O error.
    pub(crate) fn begin_leaving(&self, name: &LocalName) -> VolumeResult<LeavingFile> {
        let mut table = lock(&self.table);
        let path = self.name_path(&table, name)?;
        let metadata = fs::symlink_metadata(&path).map_err(local_error)?;
        let known = table.by_stored_ino.get(&metadata.ino()).copied();
        let ino = known.filter(|ino| !is_local_inode(*ino) && metadata.nlink() == 1);
        let ino = ino.ok_or(VolumeError::CrossesLocalBorder)?;
        let content = if metadata.is_symlink() {
            let target = path.read_link().map_err(local_error)?;
            LeavingContent::LinkTarget(target.into_os_string().into_vec())
        } else {
            let write = false;
            LeavingContent::File(self.descriptor(&mut table, ino, write)?)
        };

        let inode = table.inode_mut(ino)?;
        if inode.may_have_passthrough {
            return Err(VolumeError::CrossesLocalBorder);
        }
        Ok(LeavingFile {
            ino,
            metadata,
            may_be_durable: !inode.is_unsynced,
            content,
            changes: inode.changes,
        })
    }

    /// Gives the inode to `take`, and forgets it if `take` succeeds. The stored file stays. Returns
    /// `None` if the file has changed. The caller holds the lock of the inode table.
    ///
    /// # Errors
    /// Passes on the error of `take`.
    pub(crate) fn hand_over<T>(
        &self,
        file: &LeavingFile,
        take: impl FnOnce(AdoptedInode) -> VolumeResult<T>,
    ) -> VolumeResult<Option<T>> {
        let mut table = lock(&self.table);
        let inode = table.inodes.get(&file.ino);
        let Some(inode) = inode.filter(|inode| inode.changes == file.changes) else {
            return Ok(None);
        };
        let taken = take(AdoptedInode {
            ino: file.ino,
            lookups: inode.lookups,
            opens: inode.opens,
            writers: inode.opens.saturating_sub(inode.readers),
        })?;

        table.inodes.remove(&file.ino);
        table.by_stored_ino.remove(&file.metadata.ino());
        write_lock(&self.adopted).remove(&file.ino);
        Ok(Some(taken))
    }
}
