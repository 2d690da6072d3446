//! Recognizes git's lock files. They stay on the node that made them, so a lock of a node that is
//! cut off or has crashed never blocks git elsewhere.
//!
//! A lock that a commit has all the same is hidden on the other nodes. In an ordered
//! directory a lock must exclude other nodes, and is replicated. Threads: any.

use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::visible;
use cellfs_model::record::change::PENDING_DOT;
use cellfs_model::record::model::FileKind;
use cellfs_programs::{
    OvertakenLock, has_locks_below, is_control_directory, is_lock_name, name_under_lock,
};
use cellfs_storage::git::objects::{ObjectKind, id_of};

use super::errno::busy;
use super::{FolderName, FsResult, VolumeFs};
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::inode_table::InodeTable;
use crate::local::is_local_inode;

impl VolumeFs {
    /// Returns whether a new file at a name would be a lock of git.
    pub(super) fn is_command_lock(&self, at: FolderName<'_>) -> FsResult<bool> {
        Ok(self.find_directory_of_lock(at)?.is_some())
    }

    /// Returns the git directory in which a new file at a name would be a lock.
    fn find_directory_of_lock(&self, at: FolderName<'_>) -> FsResult<Option<InodeNumber>> {
        if !is_lock_name(at.name.as_bytes()) || is_local_inode(at.dir) || self.is_ordered(at.dir) {
            return Ok(None);
        }

        let Some((control_dir, below)) = self.find_control_directory(at.dir)? else {
            return Ok(None);
        };
        let takes_locks = below.is_none_or(|name| has_locks_below(name.as_bytes()));
        Ok(takes_locks.then_some(control_dir))
    }

    /// Returns the innermost git directory at or above `dir`, with its entry that leads to `dir`.
    fn find_control_directory(
        &self,
        mut dir: InodeNumber,
    ) -> FsResult<Option<(InodeNumber, Option<EntryName>)>> {
        let mut below = None;
        loop {
            let place = self.volume.lock().inode(dir)?.place.clone();
            let kind_of =
                |name: &str| self.replicated_kind(FolderName::new(dir, &EntryName::new(name)?));
            if is_control_directory(place.as_ref().map(|(_, name)| name), kind_of)? {
                return Ok(Some((dir, below)));
            }
            let Some((parent, name)) = place else {
                return Ok(None);
            };
            dir = parent;
            below = Some(name);
        }
    }

    /// Commits the files for which a call waits. A file that git replaces under a lock takes its whole git directory along,
    /// because it may name objects and reftables that wait for the end of the command.
    pub(super) fn commit_for_call(&self, inos: Vec<InodeNumber>) -> FsResult<()> {
        let table = self.volume.lock();
        let places = inos
            .iter()
            .filter_map(|ino| table.inodes.get(ino)?.place.as_ref());
        let dirs = Vec::from_iter(
            places
                .map(|(dir, _)| *dir)
                .filter(|dir| self.has_command_locks(*dir)),
        );
        drop(table);

        let mut paths = Vec::new();
        for dir in dirs {
            if let Some((control_dir, _)) = self.find_control_directory(dir)? {
                paths.push(VolumePath::from_names(
                    &self.volume.lock().inodes.path_of(control_dir),
                ));
            }
        }
        if !paths.is_empty() {
            self.volume
                .commit(CommitPurpose::Call, DemandScope::Paths(paths))?;
        }
        self.volume
            .commit(CommitPurpose::Call, DemandScope::Inodes(inos))
    }

    /// Returns whether the replicated entry at a name is a lock of git that another node has written.
    pub(super) fn is_foreign_lock(&self, dir: InodeNumber, name: &[u8]) -> FsResult<bool> {
        if !is_lock_name(name) || is_local_inode(dir) {
            return Ok(false);
        }
        let name = EntryName::new(name)?;
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), dir, &name)? else {
            return Ok(false);
        };
        let inode = table.inode(ino)?;
        let is_file = inode.kind == FileKind::File;
        let dot = inode.shown.versions.first().map(|version| version.content);
        let dot = dot.filter(|dot| *dot != PENDING_DOT && !table.is_branch_of_mounts(dot.branch));
        let view = table.view.clone();
        table.drop_if_idle(ino);
        drop(table);

        let Some(dot) = dot.filter(|_| is_file) else {
            return Ok(false);
        };
        if !self.is_command_lock(FolderName::new(dir, &name))? {
            return Ok(false);
        }
        let author = self.volume.store.head_of(&view, dot).map(|head| head.node);
        Ok(author != Some(self.volume.node()))
    }

    /// Deletes the hidden locks of the directory at `at` if it has no other entries, so that it can go.
    pub(super) fn remove_foreign_locks(&self, at: FolderName<'_>) -> FsResult<()> {
        let Some(dir) = self.resolve(at)? else {
            return Ok(());
        };
        let entries = self.volume.table.list(self.volume.cx(), dir)?;
        for entry in &entries {
            if !self.is_foreign_lock(dir, entry.name.as_bytes())? {
                return Ok(());
            }
        }
        for entry in &entries {
            self.table_remove(FolderName::new(dir, &entry.name), EntryClass::NonDirectory)?;
        }
        Ok(())
    }

    /// Runs `create`, which makes the local file at a name. A lock of git first waits for a merge.
    pub(super) fn create_through_gate<T>(
        &self,
        at: FolderName<'_>,
        create: impl FnOnce() -> FsResult<T>,
    ) -> FsResult<T> {
        let Some(control_dir) = self.find_directory_of_lock(at)? else {
            return create();
        };
        let gate = &self.volume.command_gate;
        let is_new_lock = gate.take_lock(at.dir, at.name);
        let content = self.content_under_lock(&mut self.volume.lock(), at);
        let created = content.and_then(|content| {
            create().inspect(|_| gate.confirm_lock(at.dir, at.name, control_dir, content))
        });
        if created.is_err() && is_new_lock {
            gate.cancel_lock(at.dir, at.name);
        }
        created
    }

    /// Returns the id of what the folder shows in the file that the lock at `at` is to replace. A commit leaves it as it is.
    fn content_under_lock(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
    ) -> FsResult<Option<Oid>> {
        let Some(name) = name_under_lock(at.name) else {
            return Ok(None);
        };
        let Some(ino) = table.child(self.volume.cx(), at.dir, &name)? else {
            return Ok(None);
        };
        let inode = table.inode(ino)?;
        Ok(Some(match &inode.data {
            InodeContent::Memory(bytes) => id_of(ObjectKind::Blob, bytes),
            _ => inode.shown.blob,
        }))
    }

    /// Fails if a merge has changed the file under the lock at `at`. The lock would replace a ref that git has not read.
    pub(super) fn require_unchanged_under_lock(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
    ) -> FsResult<()> {
        let overtaken = self.volume.command_gate.find_overtaken(at.dir, at.name);
        let seen = match (
            overtaken,
            self.volume.inherited_view.get(),
            name_under_lock(at.name),
        ) {
            (Some(OvertakenLock::Known(content)), ..) => content,
            (Some(OvertakenLock::Inherited), Some(view), Some(name)) => {
                let dirs = &table.inode(at.dir)?.shown.dirs;
                let entry = visible::lookup(self.volume.source(view), &view.state, dirs, &name)?;
                entry.map(|entry| entry.blob)
            }
            _ => return Ok(()),
        };
        if self.content_under_lock(table, at)? != seen {
            return Err(busy());
        }
        Ok(())
    }

    /// Returns whether git takes locks in a directory. The kernel must not cache the names there,
    /// because git would then read an old index under its lock.
    #[must_use]
    pub fn has_command_locks(&self, dir: InodeNumber) -> bool {
        self.volume.command_gate.has_seen_lock_in(dir)
    }

    /// Notes which thread has created a file. If the file is a lock of git, commits wait for that thread.
    pub fn note_creator(&self, dir: InodeNumber, name: &[u8], thread: u32) {
        let gate = &self.volume.command_gate;
        if gate.has_seen_lock_in(dir)
            && let Ok(name) = EntryName::new(name)
        {
            gate.note_creator(dir, name, thread);
        }
    }
}
