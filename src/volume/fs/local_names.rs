//! Decides whether a name is local or replicated, and changes local names.
//!
//! A name is local if its directory is local, if a local entry has the name already, or if the name
//! is new and a `.cellfsignore` matches or a local file has just left it.
//! The companion files of a save follow their document,
//! the logs of SQLite, LevelDB and DuckDB follow their database, and git's [lock files](super::command_locks) are always local.
//! Only a save ([`super::local_save`], [`super::shared_save`]) moves an entry to the other side. Any
//! other operation that would need that fails with `EXDEV`, as between two disks.
//!
//! Invariant: a local entry hides a replicated entry of the same name. Threads: any.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirEntryExt;

use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::names::{companion_originals, is_backup_name, is_rotated_name};
use cellfs_programs::{LogOwner, database_name, is_log_directory, owner_of_log};
use rustix::fs::RenameFlags;

use super::create::NewFolderEntry;
use super::local_files::{kind_of, to_inode_stat};
use super::trash::TrashCrossing;
use super::{
    CallerCredentials, FolderName, FsResult, InodeStat, ReaddirEntry, VolumeFs, acl, save,
    stale_entry,
};
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::CacheInvalidation;
use crate::local::{
    LocalName, LocalParent, NewLocalEntry, is_local_inode, local_error, local_inode_number,
};

impl VolumeFs {
    /// Returns the stored directories that hold the local entries of a directory.
    pub(super) fn local_parents(&self, dir: InodeNumber) -> Vec<LocalParent> {
        let local = &self.volume.local;
        if is_local_inode(dir) {
            return vec![LocalParent::Local(dir)];
        }
        if local.is_empty() {
            return Vec::new();
        }
        let table = self.volume.lock();
        let inode = table.inodes.get(&dir);
        inode.map_or_else(Vec::new, |inode| local.parents_among(&inode.shown.dirs))
    }

    /// Returns the local form of a name in a local directory, or of an existing local entry.
    pub(super) fn local_name(&self, at: FolderName<'_>) -> FsResult<Option<LocalName>> {
        let FolderName { dir, name } = at;
        for parent in self.local_parents(dir) {
            let name = name.clone();
            let name = LocalName { parent, name };
            if is_local_inode(dir) || self.volume.local.peek(&name)?.is_some() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Like [`Self::local_name`], and also returns a name at which a new entry is local.
    pub(super) fn ignored_name(
        &self,
        at: FolderName<'_>,
        class: EntryClass,
    ) -> FsResult<Option<LocalName>> {
        let FolderName { dir, name } = at;
        if let Some(name) = self.local_name(at)? {
            return Ok(Some(name));
        }
        let is_local_file =
            !class.is_dir() && (self.is_command_lock(at)? || self.is_vacated_local_name(at)?);
        if !is_local_file && !self.volume.local_rules.ignores(dir, name, class)? {
            return Ok(None);
        }
        self.new_local_name(at).map(Some)
    }

    /// Returns whether a name is free, and a local file that no rule names has just left it.
    pub(super) fn is_vacated_local_name(&self, at: FolderName<'_>) -> FsResult<bool> {
        let local = &self.volume.local;
        if !local.vacated_names().sweep() {
            return Ok(false);
        }
        let name = self.new_local_name(at)?;
        let is_vacated = local.vacated_names().find(&name).is_some();
        Ok(is_vacated && self.replicated_kind(at)?.is_none())
    }

    /// Keeps the name that a local file has left local for the rest of a save, unless a rule does so. A file loses
    /// its rule when anybody edits the rules or renames a directory.
    fn note_vacated_local_name(&self, at: FolderName<'_>) {
        let is_decided = || -> FsResult<bool> {
            Ok(is_local_inode(at.dir)
                || self.is_command_lock(at)?
                || self
                    .volume
                    .local_rules
                    .ignores(at.dir, at.name, EntryClass::NonDirectory)?
                || self.replicated_kind(at)?.is_some())
        };
        if !is_decided().unwrap_or(false)
            && let Ok(name) = self.new_local_name(at)
        {
            self.volume.local.vacated_names().note(name, Some(()));
        }
    }

    /// Returns the local form of a name in a replicated directory.
    fn new_local_name(&self, at: FolderName<'_>) -> FsResult<LocalName> {
        let FolderName { dir, name } = at;
        let table = self.volume.lock();
        let inode = table.inode(dir).ok().filter(|inode| !inode.removed);
        let parent = LocalParent::Replicated(inode.ok_or(VolumeError::NotFound)?.id());
        let name = name.clone();
        Ok(LocalName { parent, name })
    }

    /// Returns the kind of the replicated entry at a name, even if a local entry hides that entry.
    pub(super) fn replicated_kind(&self, at: FolderName<'_>) -> FsResult<Option<FileKind>> {
        let FolderName { dir, name } = at;
        if is_local_inode(dir) {
            return Ok(None);
        }
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), dir, name)? else {
            return Ok(None);
        };
        let kind = table.inode(ino)?.kind;
        table.drop_if_idle(ino);
        Ok(Some(kind))
    }

    /// Tells the mounts that a local name has changed.
    pub(super) fn announce_local_change(&self, at: FolderName<'_>, inodes: &[Option<InodeNumber>]) {
        let mut stale = vec![CacheInvalidation::Content { ino: at.dir }];
        stale.extend(
            inodes
                .iter()
                .flatten()
                .map(|&ino| CacheInvalidation::Attr { ino }),
        );
        stale.push(stale_entry(at));
        self.volume.mounts.invalidate(Some(self.mount), &stale);
    }

    /// Makes this mount look again at a name that a local entry has left.
    fn reveal_hidden_entry(&self, at: FolderName<'_>) {
        if self.replicated_kind(at).is_ok_and(|kind| kind.is_some()) {
            let stale = [stale_entry(at), CacheInvalidation::Content { ino: at.dir }];
            self.volume.mounts.invalidate(None, &stale);
        }
    }

    /// Looks up a name among the local entries of a directory.
    pub(super) fn local_lookup(
        &self,
        dir: InodeNumber,
        name: &[u8],
    ) -> FsResult<Option<InodeStat>> {
        for parent in self.local_parents(dir) {
            let name = EntryName::new(name)?;
            let name = LocalName { parent, name };
            let number = self.number_for_sharing(&name);
            if let Some(stat) = self.volume.local.lookup(&name, number)? {
                return Ok(Some(to_inode_stat(&stat)));
            }
        }
        Ok(None)
    }

    /// Puts the local entries of a directory into its listing.
    pub(super) fn add_local_entries(
        &self,
        dir: InodeNumber,
        entries: &mut Vec<ReaddirEntry>,
    ) -> FsResult<()> {
        let mut all = Vec::new();
        for parent in self.local_parents(dir) {
            for entry in self.volume.local.read_dir(parent)?.into_iter().flatten() {
                let entry = entry.map_err(local_error)?;
                let name = EntryName::new(entry.file_name().as_bytes())?;
                let kind = kind_of(entry.file_type().map_err(local_error)?, 0);
                let ino = local_inode_number(entry.ino());
                all.push(ReaddirEntry::new(ino, name, kind));
            }
        }
        if !all.is_empty() {
            // The sort is stable, so of two equal names the local one stays.
            all.append(entries);
            all.sort_by_key(|entry| entry.cookie);
            all.dedup_by(|later, earlier| later.name == earlier.name);
            *entries = all;
        }
        Ok(())
    }

    /// Returns whether a new file would be the journal or log of a replicated database. Other nodes
    /// need that file, whatever the patterns say.
    fn is_log_of_shared_database(&self, at: FolderName<'_>) -> FsResult<bool> {
        let Some(name) = database_name(at.name) else {
            return Ok(false);
        };
        let database = FolderName::new(at.dir, &name);
        if self.local_name(at)?.is_some() || self.replicated_kind(database)?.is_none() {
            return Ok(false);
        }
        // SQLite locks a database before it creates a file beside it.
        let is_in_use = self.volume.lock().database_at(at.dir, &name).is_some();
        Ok(is_in_use || self.is_ordered(at.dir))
    }

    /// Like [`Self::is_log_of_shared_database`], for the log of a store.
    fn is_log_of_shared_group(&self, at: FolderName<'_>) -> FsResult<bool> {
        let (name, must_be_open) = match owner_of_log(at.name.as_bytes()) {
            Some(LogOwner::Marker(name)) => (name, false),
            Some(LogOwner::OpenFile(name)) => (name, true),
            None => return Ok(false),
        };
        let Ok(name) = EntryName::new(name) else {
            return Ok(false);
        };
        if self.local_name(at)?.is_some() {
            return Ok(false);
        }
        if self.is_shared_file(FolderName::new(at.dir, &name), must_be_open)? {
            return Ok(true);
        }

        let table = self.volume.lock();
        let place = table.inodes.get(&at.dir).and_then(|dir| dir.place.clone());
        drop(table);
        match place {
            Some((above, dir_name)) if !must_be_open && is_log_directory(dir_name.as_bytes()) => {
                self.is_shared_file(FolderName::new(above, &name), must_be_open)
            }
            _ => Ok(false),
        }
    }

    /// Returns whether a name shows a replicated file. With `must_be_open`, a program must have it open for writing.
    fn is_shared_file(&self, at: FolderName<'_>, must_be_open: bool) -> FsResult<bool> {
        if self.local_name(at)?.is_some() {
            return Ok(false);
        }
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), at.dir, at.name)? else {
            return Ok(false);
        };
        let inode = table.inode(ino)?;
        let is_owner = inode.kind == FileKind::File && (!must_be_open || inode.writers > 0);
        table.drop_if_idle(ino);
        Ok(is_owner)
    }

    /// Creates an entry if its name is local. Returns `None` for a name to replicate.
    pub(super) fn local_create(
        &self,
        at: FolderName<'_>,
        new: NewFolderEntry<'_>,
        caller: CallerCredentials,
    ) -> FsResult<Option<InodeStat>> {
        let NewFolderEntry {
            kind,
            mode,
            target,
            open,
        } = new;
        let is_dir = kind == FileKind::Dir;
        if self.is_log_of_shared_database(at)? || !is_dir && self.is_log_of_shared_group(at)? {
            return Ok(None);
        }

        let database = database_name(at.name);
        let originals = companion_originals(at.name.as_bytes());
        let originals = originals.chain(database.as_ref().map(EntryName::as_bytes));
        let name = match self.ignored_name(at, EntryClass::from_is_dir(is_dir))? {
            Some(name) => name,
            None if !is_dir && self.is_any_local(at.dir, originals)? => self.new_local_name(at)?,
            None => return Ok(None),
        };
        if kind == FileKind::File
            && self
                .save_judge()
                .follows_shared_backup(at, save::NameSuccessor::Created)?
            && self.local_name(at)?.is_none()
        {
            return Ok(None);
        }
        if self.replicated_kind(at)?.is_some()
            && !self.is_foreign_lock(at.dir, at.name.as_bytes())?
        {
            return Err(VolumeError::Exists);
        }

        // A local entry has no ACL, so both the umask and the directory's default ACL narrow its mode.
        let mode = mode & 0o7777 & !caller.umask;
        let mut new = NewLocalEntry {
            kind,
            mode: acl::inherit(&self.all_xattrs(at.dir)?, kind, mode, 0).mode,
            owner: (caller.uid, caller.gid),
            target,
            open,
        };
        let parent = self.getattr(at.dir)?;
        if parent.attr.mode & libc::S_ISGID != 0 {
            new.owner.1 = parent.gid;
            new.mode |= if is_dir { libc::S_ISGID } else { 0 };
        }
        let number = self.number_for_sharing(&name);
        let create = || self.volume.local.create(&name, &new, number);
        let stat = self.create_through_gate(at, create)?;
        self.announce_local_change(at, &[]);
        Ok(Some(to_inode_stat(&stat)))
    }

    /// Adds a hard link if the file is local. Returns `None` for a link between replicated names.
    pub(super) fn local_link(
        &self,
        ino: InodeNumber,
        at: FolderName<'_>,
    ) -> FsResult<Option<InodeStat>> {
        if !self.is_local(ino) {
            return match self.local_name(at)? {
                Some(_) => Err(VolumeError::CrossesLocalBorder),
                None => Ok(None),
            };
        }
        let name = self.ignored_name(at, EntryClass::NonDirectory)?;
        let name = name.ok_or(VolumeError::CrossesLocalBorder)?;
        if self.replicated_kind(at)?.is_some() {
            return Err(VolumeError::Exists);
        }
        let stat = self.volume.local.link(ino, &name)?;
        self.announce_local_change(at, &[Some(ino)]);
        Ok(Some(to_inode_stat(&stat)))
    }

    /// Removes an entry if it is local. Returns `false` if the name is replicated.
    pub(super) fn local_remove(&self, at: FolderName<'_>, is_dir: bool) -> FsResult<bool> {
        let Some(name) = self.local_name(at)? else {
            self.check_no_local_entries(at)?;
            return Ok(false);
        };
        let removed = self.volume.local.remove(&name, is_dir)?;
        if !is_dir {
            self.note_vacated_local_name(at);
        }
        self.volume.command_gate.release_lock(at.dir, at.name);
        self.announce_local_change(at, &[removed]);
        self.reveal_hidden_entry(at);
        Ok(true)
    }

    /// Fails if the name is a replicated directory with local entries.
    fn check_no_local_entries(&self, at: FolderName<'_>) -> FsResult<()> {
        if self.volume.local.is_empty() {
            return Ok(());
        }
        let ino = self.resolve(at)?;
        for parent in ino.map(|ino| self.local_parents(ino)).unwrap_or_default() {
            let listing = self.volume.local.read_dir(parent)?;
            if listing.is_some_and(|mut entries| entries.next().is_some()) {
                return Err(VolumeError::NotEmpty);
            }
        }
        Ok(())
    }

    /// Renames an entry if it is local. Returns `false` for a rename between replicated names.
    pub(super) fn local_rename(
        &self,
        from: FolderName<'_>,
        to: FolderName<'_>,
        flags: RenameFlags,
    ) -> FsResult<bool> {
        let Some(source) = self.local_name(from)? else {
            if flags != RenameFlags::EXCHANGE && self.save_as_local(from, to, flags)? {
                return Ok(true);
            }
            // Any other entry stays replicated under an ignored name. cargo, for example, makes
            // `target` by renaming a temporary directory, and cannot handle `EXDEV`.
            if self.local_name(to)?.is_some() {
                return Err(VolumeError::CrossesLocalBorder);
            }
            if flags.is_empty() && from != to {
                self.check_no_local_entries(to)?;
            }
            return Ok(false);
        };
        let local = &self.volume.local;
        let is_dir = local.peek(&source)?.ok_or(VolumeError::NotFound)?.is_dir();
        let old = from.name.as_bytes();
        let new = to.name.as_bytes();
        let is_backup = !is_dir
            && from.dir == to.dir
            && (is_backup_name(old, new) || is_rotated_name(old, new));
        let is_trashed = || self.trash_crossing(from.dir, to.dir) == Some(TrashCrossing::Entering);
        let target = match self.ignored_name(to, EntryClass::from_is_dir(is_dir))? {
            Some(target) => target,
            None if is_backup || is_trashed() => self.new_local_name(to)?,
            None => {
                self.save_as_shared(&source, from, to, flags)?;
                self.volume.command_gate.release_lock(from.dir, from.name);
                self.reveal_hidden_entry(from);
                return Ok(true);
            }
        };
        let replaced = match self.replicated_kind(to)? {
            Some(_) if local.peek(&target)?.is_some() => None,
            Some(_) if flags == RenameFlags::NOREPLACE => return Err(VolumeError::Exists),
            Some(kind) if is_dir || kind == FileKind::Dir || !flags.is_empty() => {
                return Err(VolumeError::CrossesLocalBorder);
            }
            replaced => replaced,
        };
        let inodes = local.rename(&source, &target, flags)?;
        if !is_dir {
            self.note_vacated_local_name(from);
        }
        self.volume.command_gate.release_lock(from.dir, from.name);
        // The local entry hides the replicated file already, so the rename is complete either way.
        if replaced.is_some()
            && let Err(error) = self.table_remove(to, EntryClass::NonDirectory)
        {
            tracing::warn!(%error, "cannot remove a file that a local file has replaced");
        }
        self.announce_local_change(from, &inodes);
        self.announce_local_change(to, &[]);
        self.reveal_hidden_entry(from);
        Ok(true)
    }
}
