//! POSIX file system operations on a volume. The module uses no FUSE types, so tests can run
//! without a mount.
//!
//! Invariant: a modifying operation appends a single journal entry and then updates the inode
//! table, under the table lock and within the same function. The reply comes afterwards. Threads:
//! any number of FUSE workers.

use std::sync::{Arc, MutexGuard};

use cellfs_base::clock;
use cellfs_base::limit::SYMLINK_BYTES_MAX;
use cellfs_base::name::{EntryName, InvalidName};
use cellfs_model::record::change::MetadataUpdate as Field;
use cellfs_model::record::model::FileKind;

use crate::error::VolumeError;
use crate::inodes::inode::{InodeAttr, InodeNumber, ROOT_INO, SubdirCount, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::{MountId, Volume};

mod access_time;
mod acl;
mod allocate;
pub mod by_path;
mod command_locks;
mod copy;
mod create;
mod data;
mod dir;
mod errno;
mod exchange;
mod holes;
mod link;
mod local_files;
mod local_index;
mod local_names;
mod local_save;
mod locks;
mod names;
mod open;
pub mod own_trash;
mod owners;
mod past_access;
mod patches;
mod rename;
mod router;
mod save;
mod shared_save;
mod snapshot_dir;
mod sync_level;
mod tenures;
#[cfg(test)]
mod tests;
mod trash;
mod watching;
mod xattr;

pub use dir::ReaddirEntry;
pub use errno::errno;
pub use holes::SeekTarget;
pub use locks::{LockAttempt, LockProgress};
pub use names::RenameMode;
pub use open::{OpenAccess, OpenMode};
pub use past_access::PastReader;
pub use snapshot_dir::{history_tip, is_snapshot_inode};
pub use xattr::SetXattrMode;

/// Result of an operation.
pub type FsResult<T> = Result<T, VolumeError>;

/// A directory as the kernel knows it, and a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FolderName<'a> {
    dir: InodeNumber,
    name: &'a EntryName,
}

impl<'a> FolderName<'a> {
    fn new(dir: InodeNumber, name: &'a EntryName) -> Self {
        Self { dir, name }
    }

    fn key(self) -> (InodeNumber, EntryName) {
        (self.dir, self.name.clone())
    }
}

/// A directory and a name as the kernel sends them. The name may be invalid.
#[derive(Clone, Copy, Debug)]
pub struct RawFolderName<'a> {
    dir: InodeNumber,
    name: &'a [u8],
}

impl<'a> RawFolderName<'a> {
    /// Refers to `name` in `dir`.
    #[must_use]
    pub fn new(dir: InodeNumber, name: &'a [u8]) -> Self {
        Self { dir, name }
    }
}

/// Credentials of the calling process, which determine the owner and mode of new files.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallerCredentials {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Permission bits to clear, unless a default ACL applies.
    pub umask: u32,
}

/// An inode's attributes as reported to the kernel.
#[derive(Debug, Clone, Copy)]
pub struct InodeStat {
    /// Inode number.
    pub ino: InodeNumber,
    /// Type.
    pub kind: FileKind,
    /// Times and permissions.
    pub attr: InodeAttr,
    /// Size in bytes.
    pub size: u64,
    /// Allocated space, in 512-byte blocks.
    pub blocks: u64,
    /// Number of hard links.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Whether the inode is in an ordered directory, where the kernel must cache nothing.
    pub is_ordered: bool,
}

impl InodeStat {
    /// Returns the attributes of an empty inode with one name. `owner` applies where `attr` has no
    /// owner.
    fn new(ino: InodeNumber, kind: FileKind, attr: InodeAttr, owner: CallerCredentials) -> Self {
        Self {
            ino,
            kind,
            attr,
            size: 0,
            blocks: 0,
            nlink: 1,
            uid: attr.uid.unwrap_or(owner.uid),
            gid: attr.gid.unwrap_or(owner.gid),
            is_ordered: false,
        }
    }

    /// Returns the attributes that stand for a name that does not exist: all are zero.
    #[must_use]
    pub fn absent() -> Self {
        let attr = attr_at(0, None, None, 0);
        let owner = CallerCredentials::default();
        Self {
            nlink: 0,
            ..Self::new(0, FileKind::File, attr, owner)
        }
    }
}

/// Returns the invalidation of a name.
fn stale_entry(at: FolderName<'_>) -> CacheInvalidation {
    let FolderName { dir, name } = at;
    let name = name.clone();
    CacheInvalidation::Entry { dir, name }
}

/// Returns attributes whose three times are equal.
fn attr_at(mode: u32, uid: Option<u32>, gid: Option<u32>, time: i64) -> InodeAttr {
    InodeAttr {
        mode,
        uid,
        gid,
        mtime: time,
        ctime: time,
        atime: time,
    }
}

/// The attributes to change in a `setattr` call.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size in bytes.
    pub size: Option<u64>,
    /// Whether the call names a path, not an open file.
    pub is_by_path: bool,
    /// Access time.
    pub atime: Option<i64>,
    /// Modification time.
    pub mtime: Option<i64>,
}

/// The file system behind a single mount of a volume.
#[derive(Debug, Clone)]
pub struct VolumeFs {
    volume: Arc<Volume>,
    mount: MountId,
    read_only: bool,
    owner: CallerCredentials,
    snapshot_dir: Arc<snapshot_dir::SnapshotDir>,
    /// The thread whose request is served, or 0 if that is unknown.
    thread: u32,
    /// The user whose request below `.cellfs` is served, unless that is root.
    reader: Option<Arc<PastReader>>,
}

impl VolumeFs {
    /// A writable mount of `volume`, whose files without a recorded owner belong to `owner`.
    #[must_use]
    pub fn new(volume: Arc<Volume>, mount: MountId, owner: CallerCredentials) -> Self {
        Self {
            snapshot_dir: Arc::new(snapshot_dir::SnapshotDir::new(volume.clone(), owner)),
            volume,
            mount,
            read_only: false,
            owner,
            thread: 0,
            reader: None,
        }
    }

    /// Makes the mount refuse every change.
    #[must_use]
    pub fn into_read_only(mut self) -> Self {
        self.read_only = true;
        self
    }

    /// Returns the same mount for a request of `thread`. Whether a new file keeps the links of a removed one depends on it.
    #[must_use]
    pub fn for_thread(&self, thread: u32) -> Self {
        Self {
            thread,
            ..self.clone()
        }
    }

    fn save_judge(&self) -> save::SaveJudge<'_> {
        save::SaveJudge {
            volume: &self.volume,
            owner: &self.owner,
            thread: self.thread,
        }
    }

    /// Returns the translator for the name of the trash that belongs to the mount's owner.
    #[must_use]
    pub fn own_trash(&self) -> own_trash::OwnTrash<'_> {
        own_trash::OwnTrash(self)
    }

    /// Returns the mounted volume.
    #[must_use]
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    fn check_writable(&self) -> FsResult<()> {
        if self.read_only {
            return Err(VolumeError::ReadOnly);
        }
        self.volume.write_stops.check_not_sealed()?;
        self.volume.write_stops.check(self.mount)?;
        // Overlay writes bypass the journal, so check explicitly that the journal still works.
        Ok(self.volume.check_writable()?)
    }

    fn stat_of(&self, i: &VolumeInode) -> InodeStat {
        let nlink = match (i.removed, i.kind) {
            (true, _) => 0,
            // Counting subdirectories requires a listing. By convention, 1 means unknown.
            (false, FileKind::Dir) => match i.subdirs {
                SubdirCount::Count(n)
                    if self.volume.local.parents_among(&i.shown.dirs).is_empty() =>
                {
                    n.saturating_add(2)
                }
                _ => 1,
            },
            (false, _) => i.link_count.max(1),
        };
        let holds = &self.volume.size_holds;
        let content = i.readable_content();
        let attr = InodeAttr {
            mtime: i.readable_mtime(),
            ..i.attr
        };
        InodeStat {
            size: holds.reported_size(self.mount, i.ino, content.len()),
            blocks: holes::blocks(content),
            is_ordered: i.lease.is_some(),
            nlink,
            ..InodeStat::new(i.ino, i.kind, attr, self.owner)
        }
    }

    /// Implements [`VolumeFs::getattr`] for the inode table.
    fn table_getattr(&self, ino: InodeNumber) -> FsResult<InodeStat> {
        let mut table = self.volume.lock();
        self.refresh_root(&mut table, ino)?;
        table.detect_writes(ino);
        Ok(self.stat_of(table.inode(ino)?))
    }

    /// Reloads the attributes from the root record if `ino` is the root.
    fn refresh_root(&self, table: &mut InodeTable, ino: InodeNumber) -> FsResult<()> {
        if ino == ROOT_INO {
            table.load_root(self.volume.cx())?;
        }
        Ok(())
    }

    /// Implements [`VolumeFs::lookup`] for the inode table.
    fn table_lookup(&self, dir: InodeNumber, name: &EntryName) -> FsResult<Option<InodeStat>> {
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), dir, name)? else {
            return Ok(None);
        };
        table.detect_writes(ino);
        table.inode_mut(ino)?.lookups += 1;
        table.inodes.note_use(ino);
        if table.exceeds_budget() {
            self.volume.work.wake();
        }
        Ok(Some(self.stat_of(table.inode(ino)?)))
    }

    /// Changes an inode's attributes.
    ///
    /// # Errors
    /// Fails with `ReadOnly`, `IsDir` for the size of a directory, a stale inode, or a journal
    /// error.
    pub fn setattr(&self, ino: InodeNumber, set: SetAttr) -> FsResult<InodeStat> {
        self.check_inode_writable(ino)?;
        self.with_rerouting(ino, || {
            if self.is_local(ino) {
                self.local_setattr(ino, set)
            } else if set.size.is_some() {
                self.volume
                    .limits
                    .with_room(|| self.table_setattr(ino, set))
            } else {
                self.table_setattr(ino, set)
            }
        })
    }

    fn table_setattr(&self, ino: InodeNumber, set: SetAttr) -> FsResult<InodeStat> {
        if set.size.is_some() {
            self.prepare_index_write(ino)?;
        }
        let (mut table, prepared) = match set.size {
            Some(len) if len > 0 => {
                self.lock_for_write(ino, len, &data::ChangedBytes::Range(len..u64::MAX))?
            }
            Some(_) => self.lock_for_truncate(ino)?,
            None => (self.volume.lock(), data::PreparedOverlay::default()),
        };
        table.detect_writes(ino);
        if let Some(len) = set.size {
            // A program that has the file open for writing was checked when it opened the file.
            let inode = table.inode(ino)?;
            if set.is_by_path || inode.writers == 0 {
                self.volume.limits.check_overwrite(inode)?;
            }
            self.resize(&mut table, ino, len, prepared)?;
        }

        let mode = set.mode.map(|mode| mode & 0o7777);
        let mut fields = Vec::from_iter(mode.map(Field::SetMode));
        let (uid, gid) = self.owner.owner_to_store(&table, table.inode(ino)?, set);
        fields.extend(uid.map(Field::SetUid));
        fields.extend(gid.map(Field::SetGid));
        fields.extend(set.mtime.map(Field::SetMtime));
        let inode = table.inode(ino)?;
        if set.mtime.is_some()
            && !inode.removed
            && (table.is_dirty(inode.ino)
                || inode.passthrough.is_some()
                || table.uncommitted.is_committing(ino))
            && let Some(patch) = patches::note_last_write(inode.id(), &inode.data)
        {
            self.volume.log(&mut table, vec![patch])?;
        }
        self.log_fields(&mut table, ino, &fields)?;
        let inode = table.inode_mut(ino)?;
        if let Some(mtime) = set.mtime {
            inode.set_mtime(mtime);
        }
        let a = &mut inode.attr;
        a.mode = mode.unwrap_or(a.mode);
        a.uid = owners::id_after(a.uid, uid);
        a.gid = owners::id_after(a.gid, gid);
        a.atime = set.atime.unwrap_or(a.atime);
        a.ctime = clock::now_ns();
        let stat = self.stat_of(table.inode(ino)?);
        self.finish_change(table, [CacheInvalidation::Content { ino }]);
        Ok(stat)
    }

    /// Ends a change: unlocks the table, wakes the worker, and tells the other mounts.
    fn finish_change(
        &self,
        table: MutexGuard<'_, InodeTable>,
        stale: impl IntoIterator<Item = CacheInvalidation>,
    ) {
        drop(table);
        self.volume.work.wake();
        self.invalidate_other_mounts(stale.into_iter().collect());
    }

    /// Returns whether the table has an inode, and the inode passes `test`.
    fn test_inode(&self, ino: InodeNumber, test: impl FnOnce(&VolumeInode) -> bool) -> bool {
        self.volume.lock().inodes.get(&ino).is_some_and(test)
    }

    /// Invalidates cache entries in the volume's other local mounts.
    fn invalidate_other_mounts(&self, mut stale: Vec<CacheInvalidation>) {
        if self.volume.mounts.count() > 1 {
            self.add_write_notices(&mut stale);
        }
        self.volume.mounts.invalidate(Some(self.mount), &stale);
    }

    /// Returns the statistics of the file system that stores the volume's content, or its quota.
    ///
    /// # Errors
    /// Fails if `statvfs` fails.
    pub fn statfs(&self) -> FsResult<rustix::fs::StatVfs> {
        let mut disk =
            rustix::fs::statvfs(self.volume.content_dir()).map_err(std::io::Error::from)?;
        if let Some(room) = self.volume.limits.measure_room()? {
            let block = disk.f_frsize.max(1);
            disk.f_blocks = room.quota.div_ceil(block);
            disk.f_bfree = room.free.div_ceil(block);
            disk.f_bavail = disk.f_bavail.min(disk.f_bfree);
        }
        Ok(disk)
    }

    /// Implements [`VolumeFs::readlink`] for the inode table.
    fn table_readlink(&self, ino: InodeNumber) -> FsResult<Vec<u8>> {
        let table = self.volume.lock();
        let i = table.inode(ino)?;
        if i.kind != FileKind::Symlink {
            return Err(VolumeError::Invalid("not a symbolic link"));
        }
        let data = i.data.clone();
        drop(table);
        // git accepts a target of any length, but the kernel rejects such a reply.
        if data.len() > SYMLINK_BYTES_MAX as u64 {
            let len = usize::try_from(data.len()).unwrap_or(usize::MAX);
            return Err(InvalidName::TooLong(len).into());
        }
        self.volume.contents.read(&data, 0, u32::MAX)
    }
}
