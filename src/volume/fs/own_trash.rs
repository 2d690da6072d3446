//! Shows the trash of the node's own user under that user's id, which can differ on each machine.
//!
//! The volume stores that trash under root's name for it and without a fixed owner, which is how root's node makes it.
//! Records and merges know only the stored name; see [`TrashNames`].
//!
//! Invariant: an entry that really has the shown name keeps it, and a trash with a fixed owner keeps its own name.
//! Threads: any, without the lock of the inode table.

use std::sync::Arc;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::model::FileKind;
use cellfs_programs::trash::{TrashNames, find_trash_depth};

use super::{CallerCredentials, FolderName, FsResult, ReaddirEntry, VolumeFs};
use crate::Volume;
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::inodes::inode_table::InodeTable;

/// Translates between the names of the own trash in one mount.
#[derive(Clone, Copy, Debug)]
pub struct OwnTrash<'a>(pub(super) &'a VolumeFs);

/// Returns the path in the volume for a path from the top of one of this node's folders.
///
/// # Errors
/// Fails on an object store error.
pub fn to_stored_path(volume: &Arc<Volume>, path: &VolumePath) -> FsResult<VolumePath> {
    let mut names = path.names();
    let Some(depth) = find_trash_depth(&names) else {
        return Ok(path.clone());
    };
    let owner = CallerCredentials {
        uid: rustix::process::geteuid().as_raw(),
        ..CallerCredentials::default()
    };
    let fs = VolumeFs::new(volume.clone(), 0, owner).into_read_only();

    let above = (depth > 0).then(|| fs.lookup(ROOT_INO, names[0].as_bytes()));
    let dir = match above.transpose()? {
        Some(Some(stat)) => stat.ino,
        Some(None) => return Ok(path.clone()),
        None => ROOT_INO,
    };
    let stored = fs.own_trash().to_stored(dir, names[depth].as_bytes());
    if depth > 0 {
        fs.forget(dir, 1);
    }
    if let Some(stored) = stored? {
        names[depth] = stored;
    }
    Ok(VolumePath::from_names(&names))
}

impl OwnTrash<'_> {
    /// Returns the names that the own trash would have in a directory, if it can be there and they differ.
    fn names_in(self, dir: InodeNumber) -> Option<TrashNames> {
        let uid = self.0.owner.uid;
        if uid == 0 || dir == ROOT_INO {
            return TrashNames::new(b"", uid);
        }
        let table = self.0.volume.lock();
        let (parent, name) = table.inodes.get(&dir)?.place.as_ref()?;
        TrashNames::new(name.as_bytes(), uid).filter(|_| *parent == ROOT_INO)
    }

    /// Returns whether a name can be one of the two. It spares all other names the lock.
    fn may_concern(self, dir: InodeNumber, name: &[u8]) -> bool {
        TrashNames::may_include(name, dir == ROOT_INO, self.0.owner.uid)
    }

    /// Returns whether one of the names is a local path, or would become one.
    fn is_local(self, dir: InodeNumber, names: &TrashNames) -> FsResult<bool> {
        for name in [&names.stored, &names.shown] {
            let at = FolderName::new(dir, name);
            let rules = &self.0.volume.local_rules;
            let is_ignored = rules.ignores(dir, name, EntryClass::Directory);
            if is_ignored.unwrap_or(true) || self.0.local_name(at)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the kind and the fixed owner of an entry.
    fn describe(
        self,
        table: &mut InodeTable,
        at: FolderName<'_>,
    ) -> FsResult<Option<(FileKind, Option<u32>)>> {
        let Some(ino) = table.child(self.0.volume.cx(), at.dir, at.name)? else {
            return Ok(None);
        };
        let inode = table.inode(ino)?;
        let facts = (inode.kind, inode.attr.uid);
        table.drop_if_idle(ino);
        Ok(Some(facts))
    }

    /// Returns the names of the own trash in a directory, if the folder shows it under another name than the stored one.
    fn find_shown(self, dir: InodeNumber) -> FsResult<Option<TrashNames>> {
        let Some(names) = self.names_in(dir) else {
            return Ok(None);
        };
        let mut table = self.0.volume.lock();
        if table.inode(dir)?.kind != FileKind::Dir {
            return Ok(None);
        }
        let stored = self.describe(&mut table, FolderName::new(dir, &names.stored))?;
        let rival = self.describe(&mut table, FolderName::new(dir, &names.shown))?;
        drop(table);

        let is_own = stored == Some((FileKind::Dir, None)) && rival.is_none();
        Ok((is_own && !self.is_local(dir, &names)?).then_some(names))
    }

    /// Returns the stored name for a name in the folder, or `None` for the stored name of a trash that shows under another.
    pub(super) fn to_stored(self, dir: InodeNumber, name: &[u8]) -> FsResult<Option<EntryName>> {
        let name = EntryName::new(name)?;
        if !self.may_concern(dir, name.as_bytes()) {
            return Ok(Some(name));
        }
        Ok(match self.find_shown(dir)? {
            Some(trash) if name == trash.shown => Some(trash.stored),
            Some(_) => None,
            None => Some(name),
        })
    }

    /// Like [`Self::to_stored`], for a name that is to change.
    pub(super) fn require_stored(self, dir: InodeNumber, name: &[u8]) -> FsResult<EntryName> {
        self.to_stored(dir, name)?.ok_or(VolumeError::Exists)
    }

    /// Returns the name under which a new directory is stored.
    pub(super) fn name_new_directory(
        self,
        dir: InodeNumber,
        name: &[u8],
        caller: CallerCredentials,
    ) -> FsResult<EntryName> {
        let name = self.require_stored(dir, name)?;
        let is_candidate = caller.uid == self.0.owner.uid && self.may_concern(dir, name.as_bytes());
        let names = is_candidate.then(|| self.names_in(dir)).flatten();
        let Some(names) = names.filter(|names| names.shown == name) else {
            return Ok(name);
        };
        if self.is_local(dir, &names)? {
            return Ok(name);
        }

        let mut table = self.0.volume.lock();
        let mut is_taken = false;
        for name in [&names.stored, &names.shown] {
            is_taken |= self
                .describe(&mut table, FolderName::new(dir, name))?
                .is_some();
        }
        if is_taken || self.is_known_by_id(&mut table)? {
            return Ok(name);
        }
        Ok(names.stored)
    }

    /// Returns whether the top of the folder, or an entry there, has the node's user as its fixed owner. That user then
    /// also works on a node that root runs, and needs the trash under her own id there.
    fn is_known_by_id(self, table: &mut InodeTable) -> FsResult<bool> {
        self.0.refresh_root(table, ROOT_INO)?;
        let mut owners = vec![table.inode(ROOT_INO)?.attr.uid];
        for entry in table.list(self.0.volume.cx(), ROOT_INO)? {
            owners.push(match entry.ino {
                Some(ino) => table.inode(ino)?.attr.uid,
                None => entry.shown.and_then(|shown| shown.uid),
            });
        }
        Ok(owners.contains(&Some(self.0.owner.uid)))
    }

    /// Returns whether a program gives the stored name to a directory of its own, which must not turn into the own trash.
    pub(super) fn is_stored_name(self, dir: InodeNumber, name: &[u8]) -> bool {
        self.may_concern(dir, name)
            && self
                .names_in(dir)
                .is_some_and(|names| names.stored.as_bytes() == name)
    }

    /// Gives the own trash its name in a listing.
    pub(super) fn rename_in(self, dir: InodeNumber, entries: &mut [ReaddirEntry]) -> FsResult<()> {
        let Some(trash) = self.find_shown(dir)? else {
            return Ok(());
        };
        if let Some(entry) = entries.iter_mut().find(|entry| entry.name == trash.stored) {
            *entry = ReaddirEntry::new(entry.ino, trash.shown, entry.kind);
            entries.sort_unstable_by_key(|entry| entry.cookie);
        }
        Ok(())
    }

    /// Returns the name under which the folder shows a stored name.
    #[must_use]
    pub fn to_shown(self, dir: InodeNumber, name: EntryName) -> EntryName {
        if !self.may_concern(dir, name.as_bytes()) {
            return name;
        }
        match self.find_shown(dir) {
            Ok(Some(trash)) => trash.shown,
            _ => name,
        }
    }

    /// Returns the other name of the own trash, which a change of `name` can make appear or disappear.
    #[must_use]
    pub fn find_other_name(self, dir: InodeNumber, name: &EntryName) -> Option<EntryName> {
        if !self.may_concern(dir, name.as_bytes()) {
            return None;
        }
        let TrashNames { stored, shown } = self.names_in(dir)?;
        Some(if *name == stored { shown } else { stored })
    }
}
