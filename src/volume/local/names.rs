//! Creates, removes and renames local entries.
//!
//! Invariant: the table changes only after the stored tree has changed. Threads: any.

use std::collections::HashMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::sync::Arc;

use cellfs_base::durable;
use cellfs_base::id::FileId;
use cellfs_base::io_error::if_present;
use cellfs_base::name::EntryName;
use cellfs_base::sync::{lock, write_lock};
use cellfs_model::record::model::FileKind;
use rustix::fs::{CWD, FileType, Mode, OFlags, RenameFlags};

use super::{
    LocalInode, LocalInodeTable, LocalName, LocalParent, LocalStat, LocalTree, StagedFile,
    UNLINKED_DIR, local_error,
};
use crate::VolumeResult;
use crate::inodes::inode::InodeNumber;

/// What to create.
#[derive(Clone, Copy, Debug)]
pub struct NewLocalEntry<'a> {
    /// The type.
    pub kind: FileKind,
    /// The permission bits, after the umask.
    pub mode: u32,
    /// The owner and the group.
    pub owner: (u32, u32),
    /// The target of a symbolic link.
    pub target: &'a [u8],
    /// Whether a regular file counts as open afterwards.
    pub open: bool,
}

/// The kernel's references to an inode that moves between the inode table and the local tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdoptedInode {
    pub(crate) ino: InodeNumber,
    pub(crate) lookups: u64,
    pub(crate) opens: u32,
    pub(crate) writers: u32,
}

impl NewLocalEntry<'_> {
    /// Creates the entry, and returns a regular file open.
    fn create_at(&self, path: &Path) -> io::Result<Option<File>> {
        // Set-id bits must wait until the entry has its owner.
        let mode = Mode::from_raw_mode(self.mode & 0o777);
        // The kernel's 32-bit device numbers are valid in the C library's encoding too.
        let special = |kind, device: u32| rustix::fs::mknodat(CWD, path, kind, mode, device.into());
        match self.kind {
            FileKind::Dir => rustix::fs::mkdir(path, mode)?,
            FileKind::Symlink => rustix::fs::symlink(self.target, path)?,
            FileKind::Fifo => special(FileType::Fifo, 0)?,
            FileKind::Socket => special(FileType::Socket, 0)?,
            FileKind::CharDevice(device) => special(FileType::CharacterDevice, device)?,
            FileKind::BlockDevice(device) => special(FileType::BlockDevice, device)?,
            _ => {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
                return Ok(Some(rustix::fs::open(path, flags, mode)?.into()));
            }
        }
        Ok(None)
    }

    /// Replaces the node's own owner and umask with those of the caller.
    fn set_permissions(&self, path: &Path) -> io::Result<Metadata> {
        let created = fs::symlink_metadata(path)?;
        let has_owner = (created.uid(), created.gid()) == self.owner;
        let has_mode = self.kind == FileKind::Symlink || created.mode() & 0o7777 == self.mode;
        if has_owner && has_mode {
            return Ok(created);
        }
        if !has_owner {
            lchown(path, Some(self.owner.0), Some(self.owner.1))?;
        }
        if !has_mode {
            fs::set_permissions(path, Permissions::from_mode(self.mode))?;
        }
        fs::symlink_metadata(path)
    }
}

fn remove_entry(path: &Path, is_dir: bool) -> io::Result<()> {
    if is_dir {
        fs::remove_dir(path)
    } else {
        fs::remove_file(path)
    }
}

impl LocalTree {
    /// Runs a change that adds an entry to `parent`. Creates the stored form of a replicated parent
    /// for the change.
    fn add_entry<T>(
        &self,
        parent: LocalParent,
        change: impl FnOnce() -> VolumeResult<T>,
    ) -> VolumeResult<T> {
        if let LocalParent::Replicated(id) = parent {
            let path = self.root.join(id.to_string());
            if !path.exists() {
                durable::create_dirs_with_mode(&self.root, 0o700).map_err(local_error)?;
                fs::create_dir(path).map_err(local_error)?;
            }
            write_lock(&self.parents).insert(id);
        }
        change().inspect_err(|_| self.remove_if_empty(parent))
    }

    /// Removes the stored form of a replicated directory that has no local entries left.
    fn remove_if_empty(&self, parent: LocalParent) {
        if let LocalParent::Replicated(id) = parent
            && if_present(fs::remove_dir(self.root.join(id.to_string()))).is_ok()
        {
            write_lock(&self.parents).remove(&id);
        }
    }

    /// Forgets the removed directories whose last local entries a person has given up.
    pub fn forget_empty_directories(&self) {
        // An entry is added under this lock, after its directory was made.
        let _table = lock(&self.table);
        for id in self.parents() {
            self.remove_if_empty(LocalParent::Replicated(id));
        }
    }

    /// Creates an entry, and counts a kernel reference. See [`Self::lookup`] for `number`.
    ///
    /// # Errors
    /// Fails with `Exists`, or on an I/O error.
    pub fn create(
        &self,
        name: &LocalName,
        new: &NewLocalEntry<'_>,
        number: Option<InodeNumber>,
    ) -> VolumeResult<LocalStat> {
        let mut table = lock(&self.table);
        let path = self.name_path(&table, name)?;
        let (file, metadata) = self.add_entry(name.parent, || {
            let file = new.create_at(&path).map_err(local_error)?;
            let metadata = new.set_permissions(&path).inspect_err(|_| {
                let _first_error_counts = remove_entry(&path, new.kind == FileKind::Dir);
            });
            Ok((file, metadata.map_err(local_error)?))
        })?;
        // A user may have deleted the earlier file of this number from the state directory.
        table.by_stored_ino.remove(&metadata.ino());
        let stat = table.add_lookup(name, metadata, number);
        let inode = table.inode_mut(stat.ino)?;
        inode.is_unsynced = true;
        if new.open {
            inode.opens += 1;
            inode.writer = file.map(Arc::new);
            inode.reader.clone_from(&inode.writer);
        }
        Ok(stat)
    }

    /// Gives an inode another name, and counts a kernel reference.
    ///
    /// # Errors
    /// Fails with `Exists`, or on an I/O error.
    pub fn link(&self, ino: InodeNumber, name: &LocalName) -> VolumeResult<LocalStat> {
        let mut table = lock(&self.table);
        let from = self.inode_path(&table, ino)?;
        let to = self.name_path(&table, name)?;
        let link = || fs::hard_link(from, &to).and_then(|()| fs::symlink_metadata(&to));
        let metadata = self.add_entry(name.parent, || link().map_err(local_error))?;
        Ok(table.add_lookup(name, metadata, None))
    }

    /// Removes a name. Returns the inode, if the kernel knows one.
    ///
    /// # Errors
    /// Fails like `unlink`, or like `rmdir` with `is_dir`.
    pub fn remove(&self, name: &LocalName, is_dir: bool) -> VolumeResult<Option<InodeNumber>> {
        let mut table = lock(&self.table);
        let path = self.name_path(&table, name)?;
        let metadata = fs::symlink_metadata(&path).map_err(local_error)?;
        self.park_if_open(&mut table, &path, &metadata);
        remove_entry(&path, is_dir).map_err(local_error)?;
        self.remove_if_empty(name.parent);
        Ok(table.remove_name(name, metadata))
    }

    /// Renames an entry. Returns the moved and the replaced inode, as far as the kernel knows them.
    ///
    /// # Errors
    /// Fails like `renameat2`.
    pub fn rename(
        &self,
        from: &LocalName,
        to: &LocalName,
        flags: RenameFlags,
    ) -> VolumeResult<[Option<InodeNumber>; 2]> {
        let mut table = lock(&self.table);
        let old = self.name_path(&table, from)?;
        let new = self.name_path(&table, to)?;
        let moved = fs::symlink_metadata(&old).map_err(local_error)?;
        let target = if_present(fs::symlink_metadata(&new)).map_err(local_error)?;
        if let Some(target) = target.as_ref().filter(|_| flags.is_empty()) {
            if target.ino() == moved.ino() {
                return Ok([None, None]);
            }
            self.park_if_open(&mut table, &new, target);
        }

        let rename = || rustix::fs::renameat_with(CWD, &old, CWD, &new, flags);
        self.add_entry(to.parent, || rename().map_err(local_error))?;
        self.remove_if_empty(from.parent);
        let target = target.and_then(|target| {
            if flags == RenameFlags::EXCHANGE {
                table.move_name(&target, to, from)
            } else {
                table.remove_name(to, target)
            }
        });
        Ok([table.move_name(&moved, from, to), target])
    }

    /// Moves the local entries of replicated directories that have got new ids.
    ///
    /// # Errors
    /// Fails on an I/O error, or if two directories that become one have the same name in them.
    pub(crate) fn follow_directories(&self, new_ids: &HashMap<FileId, FileId>) -> VolumeResult<()> {
        for old in self.parents() {
            let Some(new) = new_ids.get(&old) else {
                continue;
            };
            let [old, new] = [old, *new].map(LocalParent::Replicated);
            let entries = Vec::from_iter(self.read_dir(old)?.into_iter().flatten());
            for entry in entries {
                let name = EntryName::new(entry.map_err(local_error)?.file_name().as_bytes())?;
                let [from, to] = [old, new].map(|parent| LocalName {
                    parent,
                    name: name.clone(),
                });
                self.rename(&from, &to, RenameFlags::NOREPLACE)?;
            }
        }
        Ok(())
    }

    /// Gives a staged file a name. `adopt` runs after the rename and before any lookup of the name,
    /// and returns the inode that the file continues. Returns the replaced inode, if the kernel
    /// knows one.
    ///
    /// # Errors
    /// Fails like `renameat2`, or if `adopt` fails.
    pub(crate) fn install(
        &self,
        staged: &StagedFile,
        name: &LocalName,
        flags: RenameFlags,
        adopt: impl FnOnce() -> VolumeResult<Option<AdoptedInode>>,
    ) -> VolumeResult<Option<InodeNumber>> {
        let mut table = lock(&self.table);
        let path = self.name_path(&table, name)?;
        let stored_ino = staged.file.metadata().map_err(local_error)?.ino();
        let target = if_present(fs::symlink_metadata(&path)).map_err(local_error)?;
        if let Some(target) = target.as_ref().filter(|_| flags.is_empty()) {
            self.park_if_open(&mut table, &path, target);
        }

        let rename = || rustix::fs::renameat_with(CWD, &staged.path, CWD, &path, flags);
        self.add_entry(name.parent, || rename().map_err(local_error))?;
        let replaced = target.and_then(|target| table.remove_name(name, target));
        table.by_stored_ino.remove(&stored_ino);
        if let Some(adopted) = adopt()? {
            // The mode may forbid opening the file again for a handle that exists already.
            let descriptor = (adopted.opens > 0).then(|| staged.file.clone());
            let inode = LocalInode {
                stored_ino,
                names: vec![name.clone()],
                lookups: adopted.lookups,
                opens: adopted.opens,
                readers: adopted.opens.saturating_sub(adopted.writers),
                may_have_passthrough: adopted.opens > 0 && staged.is_shared(),
                reader: descriptor.clone(),
                writer: descriptor,
                ..LocalInode::default()
            };
            table.inodes.insert(adopted.ino, inode);
            table.by_stored_ino.insert(stored_ino, adopted.ino);
            write_lock(&self.adopted).insert(adopted.ino);
            table.remove_if_unused(adopted.ino);
        }
        Ok(replaced)
    }

    /// Gives an open file a path that outlasts the removal of its name.
    fn park_if_open(&self, table: &mut LocalInodeTable, path: &Path, metadata: &Metadata) {
        let Some(&ino) = table.by_stored_ino.get(&metadata.ino()) else {
            return;
        };
        if let Some(inode) = table.inodes.get_mut(&ino)
            && inode.opens > 0
            && !inode.is_parked
        {
            // A removal must work on a full disk. The open descriptor then has to do.
            let linked = fs::create_dir_all(self.root.join(UNLINKED_DIR))
                .and_then(|()| fs::hard_link(path, self.parked_path(ino)));
            inode.is_parked = linked.is_ok();
        }
    }
}

impl LocalInodeTable {
    /// `metadata` is from before the removal, and before the file was parked.
    fn remove_name(&mut self, name: &LocalName, metadata: Metadata) -> Option<InodeNumber> {
        let ino = *self.by_stored_ino.get(&metadata.ino())?;
        let inode = self.inodes.get_mut(&ino)?;
        inode.names.retain(|other| other != name);
        if metadata.is_dir() || metadata.nlink() == 1 && !inode.is_parked {
            self.by_stored_ino.remove(&metadata.ino());
        }
        inode.last_metadata = Some(Box::new(metadata));
        Some(ino)
    }

    fn move_name(
        &mut self,
        metadata: &Metadata,
        from: &LocalName,
        to: &LocalName,
    ) -> Option<InodeNumber> {
        let ino = *self.by_stored_ino.get(&metadata.ino())?;
        let names = &mut self.inodes.get_mut(&ino)?.names;
        names.retain(|name| name != from && name != to);
        names.push(to.clone());
        Some(ino)
    }
}
