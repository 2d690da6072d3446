//! Creating files, directories, symbolic links and special files.

use std::collections::BTreeMap;
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::limit::SYMLINK_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::names::is_generated_name;
use cellfs_programs::trash::trash_user;

use super::local_save::is_private_mode;
use super::patches::{initial_fields, pending_version, set_fields, write_bytes};
use super::tenures::NameArrival;
use super::{CallerCredentials, FolderName, FsResult, InodeStat, VolumeFs, acl, attr_at, save};
use crate::error::VolumeError;
use crate::inodes::inode::{
    ChildEntry, InodeAttr, InodeContent, InodeNumber, PageCacheState, SubdirCount, VolumeInode,
};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable, memory, null_oid};

/// An entry to create.
#[derive(Clone, Copy)]
pub(super) struct NewFolderEntry<'a> {
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    /// The target of a symbolic link, and otherwise empty.
    pub(super) target: &'a [u8],
    /// Whether to open the new file for writing.
    pub(super) open: bool,
}

impl NewFolderEntry<'_> {
    fn new(kind: FileKind, mode: u32) -> Self {
        Self {
            kind,
            mode,
            target: &[],
            open: false,
        }
    }
}

impl VolumeFs {
    /// Creates a directory.
    ///
    /// # Errors
    /// Fails with `Exists`, `ReadOnly`, or a journal error.
    pub fn mkdir(
        &self,
        dir: InodeNumber,
        name: &[u8],
        mode: u32,
        caller: CallerCredentials,
    ) -> FsResult<InodeStat> {
        self.create_entry(dir, name, NewFolderEntry::new(FileKind::Dir, mode), caller)
    }

    /// Creates a symbolic link.
    ///
    /// # Errors
    /// See [`VolumeFs::mkdir`]. Also fails with `Invalid` for an empty or overlong target.
    pub fn symlink(
        &self,
        dir: InodeNumber,
        name: &[u8],
        target: &[u8],
        caller: CallerCredentials,
    ) -> FsResult<InodeStat> {
        if target.is_empty() || target.len() > SYMLINK_BYTES_MAX {
            return Err(VolumeError::Invalid("length of the link's target"));
        }
        let link = NewFolderEntry {
            target,
            ..NewFolderEntry::new(FileKind::Symlink, 0o777)
        };
        self.create_entry(dir, name, link, caller)
    }

    /// Creates a regular file, a FIFO, a socket or a device node.
    ///
    /// # Errors
    /// See [`VolumeFs::mkdir`]. Also fails with `Invalid` for any different kind.
    pub fn mknod(
        &self,
        dir: InodeNumber,
        name: &[u8],
        kind: FileKind,
        mode: u32,
        caller: CallerCredentials,
    ) -> FsResult<InodeStat> {
        use FileKind::{BlockDevice, CharDevice, Fifo, File, Socket};
        match kind {
            File | Fifo | Socket | CharDevice(_) | BlockDevice(_) => {
                self.create_entry(dir, name, NewFolderEntry::new(kind, mode), caller)
            }
            _ => Err(VolumeError::Invalid("unknown file type for mknod")),
        }
    }

    /// Creates a regular file, and opens the file for writing.
    ///
    /// # Errors
    /// See [`VolumeFs::mkdir`].
    pub fn create(
        &self,
        dir: InodeNumber,
        name: &[u8],
        mode: u32,
        caller: CallerCredentials,
    ) -> FsResult<InodeStat> {
        let file = NewFolderEntry {
            open: true,
            ..NewFolderEntry::new(FileKind::File, mode)
        };
        self.create_entry(dir, name, file, caller)
    }

    /// Creates an entry of any kind.
    fn create_entry(
        &self,
        dir: InodeNumber,
        name: &[u8],
        new: NewFolderEntry<'_>,
        caller: CallerCredentials,
    ) -> FsResult<InodeStat> {
        let NewFolderEntry {
            kind,
            mode,
            target: bytes,
            open,
        } = new;
        let is_other_trash = self.own_trash().is_stored_name(dir, name);
        let name = match kind {
            FileKind::Dir => self.own_trash().name_new_directory(dir, name, caller)?,
            _ => self.own_trash().require_stored(dir, name)?,
        };
        let at = FolderName::new(dir, &name);
        self.check_name_writable(dir, &name)?;
        crate::committing::room::require_write_room(&self.volume, 0, 0)?;
        if let Some(stat) = self.local_create(at, new, caller)? {
            return Ok(stat);
        }

        self.await_ordered_directory(at)?;
        let wait = match kind {
            FileKind::File if !self.is_ordered(dir) => self.wait_reason(at, mode)?,
            _ => None,
        };
        let mut table = self.volume.lock();
        if table.inode(dir)?.removed {
            return Err(VolumeError::NotFound);
        }
        if table.child(self.volume.cx(), dir, &name)?.is_some() {
            return Err(VolumeError::Exists);
        }

        let now = clock::now_ns();
        let parent = table.inode(dir)?.id();
        let id = table.allocate_file_id();
        self.refresh_root(&mut table, dir)?;
        let parent_inode = table.inode(dir)?;
        let inheritable = &parent_inode.shown.xattrs;
        let acl::InitialPermissions { mut mode, xattrs } =
            acl::inherit(inheritable, kind, mode & 0o7777, caller.umask);
        let (mut uid, mut gid) = self
            .owner
            .stored_owner(caller.uid, caller.gid, parent_inode);
        // Programs use a trash only if its user owns it, also where root runs the node.
        let user = trash_user(name.as_bytes(), parent_inode.shown.name.as_bytes());
        if user == Some(caller.uid) && caller.uid != 0 {
            uid = user;
        }
        if is_other_trash && kind == FileKind::Dir {
            uid = Some(caller.uid);
        }
        // New entries in a setgid directory inherit the directory's group.
        if parent_inode.attr.mode & libc::S_ISGID != 0 {
            gid = parent_inode.attr.gid;
            if kind == FileKind::Dir {
                mode |= libc::S_ISGID;
            }
        }

        // A program may be recreating a file just renamed or removed. If so, keep the file's id.
        let mut resumed = None;
        let lease = table.lease_at(dir, &name, kind);
        if kind == FileKind::File && lease.is_none() {
            let judge = self.save_judge();
            resumed = judge.find_resumable_file(&mut table, at, save::NameSuccessor::Created)?;
        }

        let id = resumed.as_ref().map_or(id, |r| r.shown.id());
        let attr = attr_at(mode, uid, gid, now);
        let mut patches = match &resumed {
            Some(r) => r.creation_patches(),
            None => vec![JournalPatch::Meta(RecordChange::Create {
                id,
                parent,
                name: name.clone(),
                kind,
                blob: null_oid(),
            })],
        };
        patches.extend(set_fields(id, initial_fields(attr, &xattrs)));
        let continued = self.save_judge().judge_creation(&table, at);
        let arrival = NameArrival {
            file: id,
            continued: continued.filter(|_| kind == FileKind::File),
        };
        patches.extend(arrival.patch());
        if !bytes.is_empty() {
            patches.push(write_bytes(id, 0, bytes, now));
        }

        let since = self.log_name_change(&mut table, patches, &[dir], now)?;
        arrival.note(&mut table, at);
        let ino = table.fresh_ino();
        let shown = new_entry(table.inode(dir)?, &name, id, kind, attr);
        add_inode(&mut table, ino, shown, attr, bytes, open);
        // After a backup, the file is the next version of a replicated document.
        let continues_document = resumed
            .as_ref()
            .is_some_and(|resumed| resumed.backup.is_some());
        if let Some(reason) = wait.filter(|_| !continues_document) {
            table.waiting.begin(ino, reason, Instant::now());
            if is_private_mode(new.mode) && is_generated_name(name.as_bytes()) {
                table.waiting.prolong(ino, Instant::now());
            }
            if !open {
                table.waiting.note_close(ino, Instant::now());
            }
        }
        if let Some(r) = resumed {
            save::resume(&mut table, ino, r, now)?;
        }

        let i = table.inode_mut(ino)?;
        i.shown.xattrs = xattrs;
        i.place = Some((dir, name.clone()));
        i.lookups = 1;
        i.lease = lease;
        table.set_child(dir, name.clone(), ChildEntry::Bound { ino, since });
        table.touch_dir(dir, now);
        if kind == FileKind::Dir {
            table.inode_mut(dir)?.subdirs.adjust(1);
        }

        let stat = self.stat_of(table.inode(ino)?);
        let notice = self.name_notice(&table, at, None, Some(ino));
        let entry = CacheInvalidation::Entry { dir, name };
        self.finish_change(table, notice.into_iter().chain([entry]));
        Ok(stat)
    }
}

/// Returns the entry of a file or directory that no commit has yet.
pub(super) fn new_entry(
    parent: &VolumeInode,
    name: &EntryName,
    id: FileId,
    kind: FileKind,
    attr: InodeAttr,
) -> VisibleEntry {
    VisibleEntry {
        name: name.clone(),
        role: EntryRole::Main,
        dirs: Vec::from_iter((kind == FileKind::Dir).then_some(id)),
        kind,
        blob: null_oid(),
        mode: attr.mode,
        mtime: attr.mtime,
        uid: attr.uid,
        gid: attr.gid,
        parents: parent.shown.dirs.clone(),
        versions: vec![pending_version(id)],
        merged: false,
        link_records: Vec::new(),
        links: 0,
        xattrs: BTreeMap::new(),
    }
}

/// Adds the inode of a new entry to the table.
pub(super) fn add_inode(
    table: &mut InodeTable,
    ino: InodeNumber,
    shown: VisibleEntry,
    attr: InodeAttr,
    bytes: &[u8],
    open: bool,
) {
    let id = shown.id();
    let kind = shown.kind;
    let inode = VolumeInode {
        kind,
        attr,
        subdirs: SubdirCount::Count(0),
        data: if kind.has_bytes() {
            memory(bytes.to_vec())
        } else {
            InodeContent::None
        },
        pages: PageCacheState::Current,
        is_new: true,
        created_ms: clock::now_ms(),
        opens: u32::from(open),
        has_had_one_open: open,
        writers: u32::from(open),
        ..VolumeInode::new(ino, shown)
    };
    table.inodes.insert(ino, inode);
    table.by_id.insert(id, ino);
    table.uncommitted.touch(ino);
    if open {
        table.open_writers.note_open(ino);
    }
    if kind.has_bytes() {
        table.note_write(ino);
        if !open {
            table.uncommitted.note_flush(ino);
        }
    }
}
