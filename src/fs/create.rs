//! Creating files, directories, symbolic links and special files.

use std::collections::BTreeMap;
use std::time::Instant;

use super::local_save::WaitReason;
use super::{CallerCredentials, FsResult, InodeStat, VolumeFs, acl, save};
use crate::base::clock;
use crate::base::id::FileId;
use crate::base::limit::SYMLINK_BYTES_MAX;
use crate::base::name::EntryName;
use crate::model::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use crate::model::record::change::{MetadataUpdate as Field, PENDING_DOT, RecordChange};
use crate::model::record::model::FileKind;
use crate::storage::journal::JournalPatch;
use crate::volume::error::VolumeError;
use crate::volume::inode::{
    ChildEntry, DirtyState, InodeAttr, InodeContent, InodeNumber, PageCacheState, SubdirCount,
    VolumeInode,
};
use crate::volume::inode_table::{CacheInvalidation, InodeTable, memory, null_oid};

/// The set-group-id bit.
const SET_GROUP: u32 = 0o2000;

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
        self.create_entry(dir, name, FileKind::Dir, mode, caller, Vec::new(), false)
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
        self.create_entry(
            dir,
            name,
            FileKind::Symlink,
            0o777,
            caller,
            target.to_vec(),
            false,
        )
    }

    /// Creates a FIFO, a socket or a device node.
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
        match kind {
            FileKind::Fifo
            | FileKind::Socket
            | FileKind::CharDevice(_)
            | FileKind::BlockDevice(_) => {
                self.create_entry(dir, name, kind, mode, caller, Vec::new(), false)
            }
            _ => Err(VolumeError::Invalid(
                "mknod requires a FIFO, socket or device type",
            )),
        }
    }

    /// Creates a regular file. With `open`, also opens the file for writing.
    ///
    /// # Errors
    /// See [`VolumeFs::mkdir`].
    pub fn create(
        &self,
        dir: InodeNumber,
        name: &[u8],
        mode: u32,
        caller: CallerCredentials,
        open: bool,
    ) -> FsResult<InodeStat> {
        self.create_entry(dir, name, FileKind::File, mode, caller, Vec::new(), open)
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "one place that creates all kinds"
    )]
    fn create_entry(
        &self,
        dir: InodeNumber,
        name: &[u8],
        kind: FileKind,
        mode: u32,
        caller: CallerCredentials,
        bytes: Vec<u8>,
        open: bool,
    ) -> FsResult<InodeStat> {
        let name = EntryName::new(name)?;
        self.check_name_writable(dir, &name)?;
        if let Some(stat) = self.local_create((dir, &name), (kind, mode, &bytes), caller, open)? {
            return Ok(stat);
        }
        let wait = match kind {
            FileKind::File => self.wait_reason((dir, &name))?,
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
        let acl::InitialPermissions { mut mode, xattrs } = acl::inherit(
            &parent_inode.shown.xattrs,
            kind,
            mode & 0o7777,
            caller.umask,
        );
        let uid = (caller.uid != self.owner.uid).then_some(caller.uid);
        let mut gid = (caller.gid != self.owner.gid).then_some(caller.gid);
        // New entries in a setgid directory inherit the directory's group.
        if parent_inode.attr.mode & SET_GROUP != 0 {
            gid = parent_inode.attr.gid;
            mode |= if kind == FileKind::Dir { SET_GROUP } else { 0 };
        }
        // An editor may be recreating a file just renamed or removed. If so, keep the file's id.
        let mut resumed = None;
        if kind == FileKind::File {
            resumed = self.find_resumable_file(&mut table, dir, &name)?;
        }
        let id = resumed.as_ref().map_or(id, |r| r.id);
        let field = |id, field| JournalPatch::Meta(RecordChange::Field { id, field });
        let mut patches = match &resumed {
            Some(r) => r.patches.clone(),
            None => vec![JournalPatch::Meta(RecordChange::Create {
                id,
                parent,
                name: name.clone(),
                kind,
                blob: null_oid(),
            })],
        };
        patches.push(field(id, Field::SetMode(mode)));
        patches.push(field(id, Field::SetMtime(now)));
        patches.extend(uid.map(|u| field(id, Field::SetUid(u))));
        patches.extend(gid.map(|g| field(id, Field::SetGid(g))));
        let inherited = Field::diff_xattrs(&BTreeMap::new(), &xattrs);
        patches.extend(inherited.into_iter().map(|f| field(id, f)));
        if !bytes.is_empty() {
            let data = bytes.clone();
            patches.push(JournalPatch::Bytes {
                id,
                at: 0,
                data,
                mtime: now,
            });
        }
        patches.push(field(parent, Field::SetMtime(now)));
        let entry = self.volume.log(&mut table, patches)?;
        let attr = InodeAttr {
            mode,
            uid,
            gid,
            mtime: now,
            ctime: now,
            atime: now,
        };
        let parents = table.inode(dir)?.shown.dirs.clone();
        let ino = add_inode(
            &mut table,
            id,
            kind,
            attr,
            name.clone(),
            bytes,
            open,
            parents,
        );
        // After a backup, the file is the next version of a replicated document.
        let continues_document = resumed.as_ref().is_some_and(save::ResumedFile::has_backup);
        if let Some(reason) = wait.filter(|_| !continues_document) {
            (table.waiting).begin(ino, reason == WaitReason::ForLocalName, Instant::now());
            if !open {
                table.waiting.note_close(ino, Instant::now());
            }
        }
        if let Some(r) = resumed {
            save::resume(&mut table, ino, r)?;
        }
        let i = table.inode_mut(ino)?;
        i.shown.xattrs = xattrs;
        i.place = Some((dir, name.clone()));
        i.lookups = 1;
        table.set_child(dir, name.clone(), ChildEntry::Bound { ino, since: entry });
        table.touch_dir(dir, now);
        if kind == FileKind::Dir {
            table.inode_mut(dir)?.subdirs.adjust(1);
        }
        let stat = self.stat_of(table.inode(ino)?);
        let notice = self.name_notice(&table, (dir, &name), None, Some(ino));
        drop(table);
        self.volume.wake();
        self.invalidate_other_mounts(
            notice
                .into_iter()
                .chain([CacheInvalidation::Entry { dir, name }])
                .collect(),
        );
        Ok(stat)
    }
}

#[expect(clippy::too_many_arguments, reason = "the parts of one inode")]
fn add_inode(
    table: &mut InodeTable,
    id: FileId,
    kind: FileKind,
    attr: InodeAttr,
    name: EntryName,
    bytes: Vec<u8>,
    open: bool,
    parents: Vec<FileId>,
) -> InodeNumber {
    let is_dir = kind == FileKind::Dir;
    let shown = VisibleEntry {
        name,
        role: EntryRole::Main,
        dirs: if is_dir { vec![id] } else { Vec::new() },
        kind,
        blob: null_oid(),
        mode: attr.mode,
        mtime: attr.mtime,
        uid: attr.uid,
        gid: attr.gid,
        parents,
        versions: vec![VersionRef {
            id,
            content: PENDING_DOT,
            location: PENDING_DOT,
            is_latest: true,
        }],
        merged: false,
        link_records: Vec::new(),
        links: 0,
        xattrs: BTreeMap::new(),
    };
    let ino = table.fresh_ino();
    let dirty = kind.has_bytes().then(|| DirtyState {
        flushed: !open,
        ..DirtyState::new(table.last_taken_entry).after_write()
    });
    let inode = VolumeInode {
        kind,
        attr,
        subdirs: SubdirCount::Count(0),
        data: if kind.has_bytes() {
            memory(bytes)
        } else {
            InodeContent::None
        },
        pages: PageCacheState::Current,
        dirty,
        is_new: true,

        created_ms: clock::now_ms(),
        opens: u32::from(open),
        writers: u32::from(open),
        ..VolumeInode::new(ino, shown)
    };
    table.inodes.insert(ino, inode);
    table.by_id.insert(id, ino);
    table.touched.insert(ino);
    if kind.has_bytes() {
        table.dirty.insert(ino);
    }
    ino
}
