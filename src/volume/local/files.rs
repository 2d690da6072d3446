//! Opens and closes local files.
//!
//! All handles of an inode share one descriptor for reading and one for writing. The descriptors
//! open on demand, so a restart needs to pass none. Threads: any.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::io_error::if_present;
use cellfs_base::sync::lock;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{LocalInodeTable, LocalParent, LocalTree, local_error};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;

/// Opens a file for a handle from before a restart. Its mode may forbid that by now, as for a pack that git writes.
fn open_despite_mode(path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let mode = Mode::from_raw_mode(rustix::fs::lstat(path)?.st_mode);
    rustix::fs::chmod(path, mode | Mode::RUSR | Mode::WUSR)?;
    let opened = rustix::fs::open(path, flags, Mode::empty());
    rustix::fs::chmod(path, mode)?;
    opened
}

impl LocalTree {
    /// Counts an open handle, and returns the descriptor for the handle.
    ///
    /// # Errors
    /// Fails for an inode without a name, or on an I/O error.
    pub fn open_handle(&self, ino: InodeNumber, write: bool) -> VolumeResult<Arc<File>> {
        let mut table = lock(&self.table);
        let file = self.descriptor(&mut table, ino, write)?;
        let inode = table.inode_mut(ino)?;
        inode.opens += 1;
        inode.readers += u32::from(!write);
        *inode.descriptor_mut(write) = Some(file.clone());
        Ok(file)
    }

    /// Returns a descriptor for reading a regular file.
    ///
    /// # Errors
    /// See [`Self::open_handle`].
    pub fn readable_file(&self, ino: InodeNumber) -> VolumeResult<Arc<File>> {
        let write = false;
        self.descriptor(&mut lock(&self.table), ino, write)
    }

    /// Returns a descriptor for writing a regular file.
    ///
    /// # Errors
    /// See [`Self::open_handle`].
    pub fn writable_file(&self, ino: InodeNumber) -> VolumeResult<Arc<File>> {
        let write = true;
        self.descriptor(&mut lock(&self.table), ino, write)
    }

    pub(super) fn descriptor(
        &self,
        table: &mut LocalInodeTable,
        ino: InodeNumber,
        write: bool,
    ) -> VolumeResult<Arc<File>> {
        if let Some(file) = table.inode_mut(ino)?.descriptor_mut(write) {
            return Ok(file.clone());
        }
        // Without `WRONLY`, the access mode is `RDONLY`.
        let mut flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
        flags.set(OFlags::WRONLY, write);
        let path = self.inode_path(table, ino)?;
        let inode = table.inode_mut(ino)?;
        let opened = match rustix::fs::open(&path, flags, Mode::empty()) {
            Err(Errno::ACCESS) if inode.opens > 0 => open_despite_mode(&path, flags),
            opened => opened,
        };
        let file = Arc::new(File::from(opened.map_err(local_error)?));
        if inode.opens > 0 {
            *inode.descriptor_mut(write) = Some(file.clone());
        }
        Ok(file)
    }

    /// Ends a handle. The last handle of a file without names deletes the file. Returns whether the
    /// tree has the inode.
    pub fn release_handle(&self, ino: InodeNumber, write: bool) -> bool {
        let mut table = lock(&self.table);
        let Some(inode) = table.inodes.get_mut(&ino) else {
            return false;
        };
        inode.opens = inode.opens.saturating_sub(1);
        inode.readers = inode.readers.saturating_sub(u32::from(!write));
        if inode.opens > 0 {
            return true;
        }
        inode.may_have_passthrough = false;

        // Closing can free a large file, which must not happen under the lock.
        let descriptors = (inode.reader.take(), inode.writer.take());
        if std::mem::take(&mut inode.is_parked) {
            let path = self.parked_path(ino);
            let stored_ino = inode.stored_ino;
            let unlinked = fs::symlink_metadata(&path)
                .and_then(|metadata| fs::remove_file(&path).map(|()| metadata.nlink()));
            match unlinked {
                Ok(1) => drop(table.by_stored_ino.remove(&stored_ino)),
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot delete a file");
                }
            }
        }
        table.remove_if_unused(ino);
        drop(table);
        drop(descriptors);
        true
    }

    /// Returns the name of a file that a program may have open for writing.
    pub(crate) fn find_written_file(&self) -> Option<String> {
        let table = lock(&self.table);
        let inodes = table.inodes.values();
        let mut written = inodes.filter(|inode| inode.opens > inode.readers);
        let known = written.find_map(|inode| inode.names.first())?;
        Some(String::from_utf8_lossy(known.name.as_bytes()).into_owned())
    }

    /// Makes an open file durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn sync_file(&self, ino: InodeNumber) -> VolumeResult<()> {
        let writer = lock(&self.table).inode_mut(ino)?.writer.clone();
        let file = writer.map_or_else(|| self.readable_file(ino), Ok)?;
        file.sync_all().map_err(local_error)?;
        let mut table = lock(&self.table);
        let inode = table.inode_mut(ino)?;
        inode.is_unsynced = false;
        inode.changes += 1;
        Ok(())
    }

    /// Makes the local entries of a directory durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn sync_dir(&self, dir: LocalParent) -> VolumeResult<()> {
        let opened = {
            let table = lock(&self.table);
            let path = match self.parent_path(&table, dir) {
                // The directory has been removed.
                Err(VolumeError::NotFound) => return Ok(()),
                path => path?,
            };
            [path, self.root.clone()].map(File::open)
        };
        for dir in opened {
            let synced = if_present(dir.and_then(|dir| dir.sync_all()));
            synced.map_err(local_error)?;
        }
        Ok(())
    }
}
