//! Brings the content of a replicated file into the local tree.
//!
//! The content is first staged in `local/unlinked/`, which every start empties. One rename then
//! gives the staged file its name, so a crash leaves either the old or the new local file.
//! Threads: any that may block.

use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use cellfs_base::durable;

use super::{LocalTree, UNLINKED_DIR, local_error};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeAttr, InodeContent};

const COPY_STEP_BYTES: u32 = 1 << 20;

/// Reads a number of bytes of replicated content at an offset.
type StagedContentReader<'a> = &'a dyn Fn(&InodeContent, u64, u32) -> VolumeResult<Vec<u8>>;

/// A file of the local tree that has no name in the folder yet. Dropping deletes such a file.
#[derive(Debug)]
pub(crate) struct StagedFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<File>,
    source: InodeContent,
    /// The prehash generation of a copied overlay file. A thaw changes the generation.
    generation: u64,
    /// The count of writes to an overlay file before it was copied.
    writes: u64,
    /// The file is a hard link to the source's overlay file, and so receives all writes.
    is_shared: bool,
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        let _absent_after_the_rename = fs::remove_file(&self.path);
    }
}

fn to_system_time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 {
        SystemTime::UNIX_EPOCH - distance
    } else {
        SystemTime::UNIX_EPOCH + distance
    }
}

impl StagedFile {
    /// Returns whether passthrough handles of the source already use this file.
    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Takes over the writes since the staging. Returns `false` if the content must be staged again.
    /// The caller holds the lock of the inode table.
    pub(crate) fn catch_up(&self, current: &InodeContent) -> io::Result<bool> {
        use InodeContent::{Blob, Memory, Overlay};
        Ok(match (&self.source, current) {
            (Memory(old), Memory(new)) => {
                if !Arc::ptr_eq(old, new) {
                    self.file.write_all_at(new, 0)?;
                    self.file.set_len(new.len() as u64)?;
                }
                true
            }
            (Blob { id: old, .. }, Blob { id: new, .. }) => old == new,
            (Overlay(_), Overlay(new)) if self.is_shared => {
                !new.needs_thaw() && new.metadata()?.ino() == self.file.metadata()?.ino()
            }
            (Overlay(old), Overlay(new)) => {
                let is_still_frozen =
                    new.is_frozen() && new.prehash_generation() == self.generation;
                Arc::ptr_eq(old, new) && (is_still_frozen || new.write_count() == self.writes)
            }
            _ => false,
        })
    }

    /// Sets the owner, the mode and the times.
    pub(crate) fn set_attributes(&self, attr: &InodeAttr) -> io::Result<()> {
        let times = FileTimes::new()
            .set_accessed(to_system_time(attr.atime))
            .set_modified(to_system_time(attr.mtime));
        self.file.set_times(times)?;
        let stored = self.file.metadata()?;
        let uid = attr.uid.filter(|uid| *uid != stored.uid());
        let gid = attr.gid.filter(|gid| *gid != stored.gid());
        if uid.or(gid).is_some() {
            fchown(&*self.file, uid, gid)?;
        }
        // A change of the owner clears set-id bits, so the mode comes last.
        self.file.set_permissions(Permissions::from_mode(attr.mode))
    }

    /// Removes the name of a shared overlay file, which would count as a second link of the local file. The deletion of the
    /// replicated file must be durable. Another thread may still hold the overlay file, so no sweep can do this in time.
    pub(crate) fn unlink_source(&self) -> io::Result<()> {
        match &self.source {
            InodeContent::Overlay(overlay) if self.is_shared => fs::remove_file(overlay.path()),
            _ => Ok(()),
        }
    }

    /// Makes the content and the attributes durable.
    pub(crate) fn sync(&self) -> VolumeResult<()> {
        self.file.sync_all().map_err(local_error)
    }
}

impl LocalTree {
    /// Stages content durably. A writable overlay file is linked instead of copied.
    ///
    /// # Errors
    /// Fails with `CrossesLocalBorder` if the content is not on this node, or on an I/O error.
    pub(crate) fn stage(
        &self,
        source: InodeContent,
        read: StagedContentReader<'_>,
    ) -> VolumeResult<StagedFile> {
        let dir = self.root.join(UNLINKED_DIR);
        if !dir.exists() {
            durable::create_dirs_with_mode(&dir, 0o700).map_err(local_error)?;
        }
        let number = self.staged.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("staged-{number}"));
        let (generation, writes, is_shared) = match &source {
            InodeContent::Overlay(overlay) => {
                let generation = overlay.prehash_generation();
                let writes = overlay.write_count();
                // A frozen file is, or becomes, a container, which local writes must not change.
                let is_shared = !overlay.needs_thaw()
                    && match fs::hard_link(overlay.path(), &path) {
                        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => false,
                        linked => linked.map(|()| true).map_err(local_error)?,
                    };
                (generation, writes, is_shared)
            }
            _ => (0, 0, false),
        };
        let mut options = File::options();
        options.read(true).write(true).create_new(!is_shared);
        let file = options.mode(0o600).open(&path).map_err(local_error)?;
        let staged = StagedFile {
            path,
            file: Arc::new(file),
            source,
            generation,
            writes,
            is_shared,
        };
        if !is_shared {
            copy_content(&staged.source, read, &staged.file)?;
        }
        staged.sync()?;
        Ok(staged)
    }
}

/// Copies content into an empty file, leaving holes for zeros.
fn copy_content(
    source: &InodeContent,
    read: StagedContentReader<'_>,
    to: &File,
) -> VolumeResult<()> {
    let len = source.len();
    to.set_len(len).map_err(local_error)?;
    for at in (0..len).step_by(COPY_STEP_BYTES as usize) {
        let bytes = match read(source, at, COPY_STEP_BYTES) {
            // A rename must not wait for the network. `mv` copies instead.
            Err(VolumeError::ContentMissing { .. }) => Err(VolumeError::CrossesLocalBorder),
            read => read,
        }?;
        if bytes.iter().any(|byte| *byte != 0) {
            to.write_all_at(&bytes, at).map_err(local_error)?;
        }
    }
    Ok(())
}
