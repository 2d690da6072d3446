//! Applies today's permissions to what a user reads below `.cellfs`. The kernel applies those of the past.
//!
//! An entry of the past counts as the file that it has become, wherever that file is now. An entry that is gone has no
//! permissions any more, and may have been closed just before its deletion, so only its owner gets it.
//!
//! Invariant: today is the inode table, so a `chmod` holds before it is committed. Threads: any, without the table's lock.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::FileKind;
use cellfs_past::conflicts::PathConflict;
use cellfs_past::snapshot::SnapshotEntry;

use super::acl::{self, PosixAcl};
use super::{CallerCredentials, FsResult, VolumeFs};
use crate::Volume;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeNumber, ROOT_INO, VolumeInode};
use crate::inodes::inode_table::InodeTable;

/// What a reader needs of an entry, as permission bits. Each also needs the way to the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PastAccess {
    /// Seeing the name, the attributes, and the target of a symbolic link.
    See = 0,
    Search = 1,
    Read = 4,
    List = 5,
}

/// A user other than root who reads below `.cellfs`.
#[derive(Clone, Debug)]
pub struct PastReader {
    /// The user id.
    pub uid: u32,
    /// The groups that the user is known to be in.
    pub groups: Vec<u32>,
    /// Whether the user is known to be in no other group.
    pub has_all_groups: bool,
}

impl PastReader {
    /// Returns whether the user is in a group, if that is known.
    pub(super) fn is_in(&self, group: u32) -> Option<bool> {
        let is_member = self.groups.contains(&group);
        (is_member || self.has_all_groups).then_some(is_member)
    }
}

impl VolumeFs {
    /// Returns the same mount for a request of `reader`.
    #[must_use]
    pub fn for_reader(&self, reader: PastReader) -> Self {
        Self {
            reader: Some(Arc::new(reader)),
            ..self.clone()
        }
    }

    pub(super) fn past_guard(&self) -> PastGuard<'_> {
        PastGuard {
            volume: &self.volume,
            owner: self.owner,
            reader: self.reader.as_deref(),
        }
    }
}

/// Judges the requests of one reader.
#[derive(Clone, Copy)]
pub(super) struct PastGuard<'a> {
    volume: &'a Volume,
    owner: CallerCredentials,
    /// `None` for root, and for the node itself.
    reader: Option<&'a PastReader>,
}

/// What the walk to a path of today has met.
enum PresentPath {
    Absent,
    /// A directory above the path is closed to the reader.
    Closed,
    Found(InodeNumber),
}

impl PastGuard<'_> {
    /// Returns whether the reader gets an entry that was at `path`.
    pub(super) fn permits(
        self,
        entry: &SnapshotEntry,
        path: &VolumePath,
        access: PastAccess,
    ) -> FsResult<bool> {
        let Some(reader) = self.reader else {
            return Ok(true);
        };
        let mut table = self.volume.lock();
        let paths = match entry.id {
            Some(id) => self.list_present_paths(&table, id)?,
            // The tree of a commit that only git has knows no files, only paths.
            None => vec![path.names()],
        };

        let mut is_gone = true;
        for names in paths {
            let verdict = self.judge_path(&mut table, reader, &names, |inode| {
                is_same_file(entry, inode).then(|| self.allows(reader, inode, access))
            })?;
            match verdict {
                Some(true) => return Ok(true),
                Some(false) => is_gone = false,
                None => {}
            }
        }
        Ok(is_gone && entry.uid.unwrap_or(self.owner.uid) == reader.uid)
    }

    /// Fails unless [`Self::permits`] holds.
    pub(super) fn require(
        self,
        entry: &SnapshotEntry,
        path: &VolumePath,
        access: PastAccess,
    ) -> FsResult<()> {
        let is_permitted = self.permits(entry, path, access)?;
        is_permitted.then_some(()).ok_or(VolumeError::Denied)
    }

    /// Returns whether the reader could find the names of a conflict in the folder.
    pub(super) fn permits_conflict(self, conflict: &PathConflict) -> FsResult<bool> {
        let Some(reader) = self.reader else {
            return Ok(true);
        };
        let mut table = self.volume.lock();
        let mut may_list = |names: &[EntryName]| {
            self.judge_path(&mut table, reader, names, |inode| {
                Some(inode.kind != FileKind::Dir || self.allows(reader, inode, PastAccess::List))
            })
        };

        let names = conflict.path.names();
        if may_list(&names[..names.len().saturating_sub(1)])? != Some(true) {
            return Ok(false);
        }
        // These conflicts also tell what is inside their directory.
        let is_nested = conflict.store.is_some() || conflict.repository.is_some();
        Ok(!is_nested || may_list(&names)? != Some(false))
    }

    /// Returns the verdict of `judge` on the inode at a path, false if the way is closed, and `None` if nothing is there.
    fn judge_path(
        self,
        table: &mut InodeTable,
        reader: &PastReader,
        names: &[EntryName],
        judge: impl FnOnce(&VolumeInode) -> Option<bool>,
    ) -> FsResult<Option<bool>> {
        let mut last = ROOT_INO;
        let verdict = self
            .walk(table, reader, names, &mut last)
            .and_then(|found| match found {
                PresentPath::Absent => Ok(None),
                PresentPath::Closed => Ok(Some(false)),
                PresentPath::Found(ino) => table.inode(ino).map(judge),
            });
        table.drop_if_idle(last);
        verdict
    }

    /// Walks from the root as the kernel would. `last` gets the deepest inode that the walk has loaded.
    fn walk(
        self,
        table: &mut InodeTable,
        reader: &PastReader,
        names: &[EntryName],
        last: &mut InodeNumber,
    ) -> FsResult<PresentPath> {
        table.load_root(self.volume.cx())?;
        for name in names {
            let dir = table.inode(*last)?;
            if dir.kind != FileKind::Dir {
                return Ok(PresentPath::Absent);
            }
            if !self.allows(reader, dir, PastAccess::Search) {
                return Ok(PresentPath::Closed);
            }
            match table.child(self.volume.cx(), *last, name)? {
                Some(ino) => *last = ino,
                None => return Ok(PresentPath::Absent),
            }
        }
        Ok(PresentPath::Found(*last))
    }

    /// Lists the paths at which a file may be: those of its inode, and those that the last commit gives it.
    fn list_present_paths(self, table: &InodeTable, id: FileId) -> FsResult<Vec<Vec<EntryName>>> {
        if id == FileId::ROOT {
            return Ok(vec![Vec::new()]);
        }
        let mut paths = Vec::new();
        for (dir, name) in find_inode(table, id)
            .into_iter()
            .flat_map(VolumeInode::places)
        {
            let mut path = table.inodes.path_of(dir);
            path.push(name.clone());
            paths.push(path);
        }

        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        if let Some(record) = state.record(src, id)? {
            for place in state.name_entries(src, &record)? {
                let mut path = find_directory_path(table, src, place.parent)?;
                path.push(place.name);
                paths.push(path);
            }
        }
        paths.dedup();
        Ok(paths)
    }

    fn allows(self, reader: &PastReader, inode: &VolumeInode, access: PastAccess) -> bool {
        let wanted = access as u32;
        let mode = inode.attr.mode;
        if inode.attr.uid.unwrap_or(self.owner.uid) == reader.uid {
            return mode >> 6 & wanted == wanted;
        }
        // Linux ignores an ACL whose mask is empty.
        let stored = inode.shown.xattrs.get(acl::ACCESS);
        let stored = stored.filter(|_| mode & 0o070 != 0);
        let list = stored.and_then(|bytes| PosixAcl::parse(bytes));
        let group = inode.attr.gid.unwrap_or(self.owner.gid);
        list.unwrap_or_else(PosixAcl::minimal)
            .with_bits(mode)
            .allows_other_user(reader, group, wanted)
    }
}

fn find_inode(table: &InodeTable, id: FileId) -> Option<&VolumeInode> {
    let inode = table.inodes.get(table.by_id.get(&id)?)?;
    (!inode.removed).then_some(inode)
}

/// Returns the path of a directory, with the renames that no commit has yet.
fn find_directory_path(
    table: &InodeTable,
    src: RecordStore<'_>,
    mut dir: FileId,
) -> FsResult<Vec<EntryName>> {
    let mut below = Vec::new();
    let mut visited = HashSet::new();
    while find_inode(table, dir).is_none()
        && visited.insert(dir)
        && let Some(place) = table.view.state.name_entry(src, dir)?
    {
        below.push(place.name);
        dir = place.parent;
    }
    let known = find_inode(table, dir).map(|inode| table.inodes.path_of(inode.ino));
    let mut path = known.unwrap_or_default();
    path.extend(below.into_iter().rev());
    Ok(path)
}

fn is_same_file(entry: &SnapshotEntry, inode: &VolumeInode) -> bool {
    let shown = &inode.shown;
    let has_id = |id| {
        inode.id() == id
            || shown.dirs.contains(&id)
            || shown.versions.iter().any(|version| version.id == id)
    };
    entry.kind.posix_kind() == inode.kind.posix_kind() && entry.id.is_none_or(has_id)
}
