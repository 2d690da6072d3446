//! Recognizes git's lock files. They stay on the node that made them, so a lock of a node that is
//! cut off or has crashed never blocks git elsewhere.
//!
//! In an ordered directory a lock must exclude other nodes, and is replicated. Threads: any.

use cellfs_base::name::EntryName;
use cellfs_model::merge::repository::layout::{has_locks_below, is_lock_name};
use cellfs_model::record::model::FileKind;

use super::{FolderName, FsResult, VolumeFs};
use crate::inodes::inode::InodeNumber;
use crate::local::is_local_inode;

impl VolumeFs {
    /// Returns whether a new file at a name would be a lock of git.
    pub(super) fn is_git_lock(&self, at: FolderName<'_>) -> FsResult<bool> {
        if !is_lock_name(at.name.as_bytes()) || is_local_inode(at.dir) || self.is_ordered(at.dir) {
            return Ok(false);
        }

        let mut dir = at.dir;
        let mut below: Option<EntryName> = None;
        loop {
            let place = self.volume.lock().inode(dir)?.place.clone();
            // `git init` takes its first lock before the directory is complete.
            let is_named_so = place
                .as_ref()
                .is_some_and(|(_, name)| name.as_bytes() == b".git");
            if is_named_so || self.is_git_directory(dir)? {
                return Ok(below.is_none_or(|name| has_locks_below(name.as_bytes())));
            }
            let Some((parent, name)) = place else {
                return Ok(false);
            };
            dir = parent;
            below = Some(name);
        }
    }

    fn is_git_directory(&self, dir: InodeNumber) -> FsResult<bool> {
        let kind_of =
            |name: &str| self.replicated_kind(FolderName::new(dir, &EntryName::new(name)?));
        Ok(kind_of("HEAD")? == Some(FileKind::File) && kind_of("objects")? == Some(FileKind::Dir))
    }

    /// Runs `create`, which makes the local file at a name. A lock of git first waits for a merge.
    pub(super) fn create_through_git_gate<T>(
        &self,
        at: FolderName<'_>,
        create: impl FnOnce() -> FsResult<T>,
    ) -> FsResult<T> {
        let gate = &self.volume.git_gate;
        let is_new_lock = self.is_git_lock(at)? && gate.take_lock(at.dir, at.name);
        let created = create();
        if is_new_lock && created.is_err() {
            gate.release_lock(at.dir, at.name);
        }
        created
    }

    /// Returns whether git takes locks in a directory. The kernel must not cache the names there,
    /// because git would then read an old index under its lock.
    #[must_use]
    pub fn has_git_locks(&self, dir: InodeNumber) -> bool {
        self.volume.git_gate.has_seen_lock_in(dir)
    }

    /// Notes which thread has created a file. If the file is a lock of git, commits wait for that thread.
    pub fn note_creator(&self, dir: InodeNumber, name: &[u8], thread: u32) {
        let gate = &self.volume.git_gate;
        if gate.has_seen_lock_in(dir)
            && let Ok(name) = EntryName::new(name)
        {
            gate.note_creator(dir, name, thread);
        }
    }
}
