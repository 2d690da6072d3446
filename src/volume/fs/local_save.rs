//! Lets a program save a local file by renaming a replicated temporary file to the local name.
//!
//! A new file that may be such a file waits before its commit ([`crate::inodes::waiting`]). The
//! rename moves the content into the local tree and deletes the replicated file, so a file that
//! still waits reaches no commit. The inode keeps its number and its open handles.
//!
//! Invariant: the inode leaves the table and enters the local tree under the table's lock. A request
//! that was routed to the table before then fails with `Stale`, and is routed again.
//! Threads: any number of FUSE workers.

use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::names::{is_backup_name, is_temporary_name, temporary_originals};
use rustix::fs::RenameFlags;

use super::errno::busy;
use super::shared_save::discard_inode;
use super::{FolderName, FsResult, VolumeFs, save, stale_entry};
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{InodeAttr, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, FIRST_FRESH};
use crate::inodes::waiting::WaitReason;
use crate::local::{AdoptedInode, LocalName, StagedFile, local_error};

/// Up to this age, a file of any name counts as temporary.
const MOMENT_MS: u64 = 1_000;
/// Content is staged again if a commit or a write has moved the content meanwhile.
const STAGING_ATTEMPTS_MAX: usize = 8;
/// Other nodes need these files before the files that they govern, so they never wait.
pub(super) const RULE_FILES: [&[u8]; 3] = [b".cellfsignore", b".gitignore", b".gitattributes"];

/// Returns whether a new file has the mode that `mkstemp` gives.
pub(super) fn is_private_mode(mode: u32) -> bool {
    mode & 0o777 == 0o600
}

/// Returns whether an inode can move to the local tree. Only a number from the counter is safe to
/// keep: the table would derive any other number again if the file came back from another node.
fn can_become_local(inode: &VolumeInode) -> bool {
    save::is_plain(inode) && inode.ino >= FIRST_FRESH && inode.local_index().is_none()
}

impl VolumeFs {
    /// Returns why a new replicated file at a name has to wait before its commit, if it has to.
    pub(super) fn wait_reason(
        &self,
        at: FolderName<'_>,
        mode: u32,
    ) -> FsResult<Option<WaitReason>> {
        let FolderName { dir, name } = at;
        // The local files of a git directory are locks, and git's other files must not lag behind.
        if RULE_FILES.contains(&name.as_bytes()) || self.has_command_locks(dir) {
            return Ok(None);
        }
        if self.is_any_local(dir, temporary_originals(name.as_bytes()))? {
            return Ok(Some(WaitReason::ForLocalName));
        }
        for parent in self.local_parents(dir) {
            if self.volume.local.has_file_in(parent)? {
                return Ok(Some(WaitReason::BesideLocalFile));
            }
        }
        let looks_temporary = is_private_mode(mode) || is_temporary_name(name.as_bytes());
        let may_become_local = looks_temporary && self.volume.local_rules.has_ignore_rules(dir);
        Ok(may_become_local.then_some(WaitReason::LooksTemporary))
    }

    /// Returns whether one of the names is a local file, or would be created as one.
    pub(super) fn is_any_local<'a>(
        &self,
        dir: InodeNumber,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> FsResult<bool> {
        for name in names.filter_map(|name| EntryName::new(name).ok()) {
            let at = FolderName::new(dir, &name);
            let is_local = match self.local_name(at)? {
                Some(local) => self
                    .volume
                    .local
                    .peek(&local)?
                    .is_some_and(|metadata| !metadata.is_dir()),
                None if self.is_vacated_local_name(at)? => true,
                // Unreadable rules have refused the new name already, unless it serves their repair.
                None => {
                    self.volume
                        .local_rules
                        .ignores(dir, &name, EntryClass::NonDirectory)
                        .unwrap_or(false)
                        && self.replicated_kind(at)?.is_none()
                }
            };
            if is_local {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Performs a rename that makes a replicated file local. Returns `false` for any other rename.
    pub(super) fn save_as_local(
        &self,
        from: FolderName<'_>,
        to: FolderName<'_>,
        flags: RenameFlags,
    ) -> FsResult<bool> {
        let Some((ino, target)) = self.find_local_save(from, to)? else {
            return Ok(false);
        };
        self.volume.lock().waiting.pause(ino);
        let moved = self.move_to_local_tree(ino, from, &target, flags);
        self.volume.lock().waiting.resume(ino, Instant::now());
        self.volume.work.wake();
        self.announce_local_change(from, &[Some(ino)]);
        self.announce_local_change(to, &[]);
        if moved.is_err() {
            // The names may have changed although the kernel hears of a failure.
            let stale = [stale_entry(from), stale_entry(to)];
            self.volume.mounts.invalidate(None, &stale);
        }
        moved.map(|()| true)
    }

    /// Returns the moved inode and its local name, if a rename is the save of a local file.
    fn find_local_save(
        &self,
        from: FolderName<'_>,
        to: FolderName<'_>,
    ) -> FsResult<Option<(InodeNumber, LocalName)>> {
        if self.replicated_kind(from)? != Some(FileKind::File) {
            return Ok(None);
        }
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), from.dir, from.name)? else {
            return Ok(None);
        };
        let inode = table.inode(ino)?;
        if !can_become_local(inode) {
            return Ok(None);
        }

        let old = from.name.as_bytes();
        let new = to.name.as_bytes();
        let age_ms = clock::now_ms().saturating_sub(inode.created_ms);
        let is_waiting = table.waiting.contains(ino);
        let is_temporary =
            is_waiting || save::candidate_of(inode).is_young && is_temporary_name(old);
        let is_recent = age_ms <= MOMENT_MS && inode.created_ms > table.waiting.last_flush_ms;
        drop(table);
        let successor = save::NameSuccessor::Renamed(ino);
        let target = match self.local_name(to)? {
            // The backup of a replicated document must not take the document's identity away.
            Some(_) if !is_waiting && new.starts_with(old) && is_backup_name(old, new) => None,
            Some(name) if is_temporary || self.volume.local.peek(&name)?.is_some() => Some(name),
            None if self.save_judge().follows_shared_backup(to, successor)? => None,
            None if (is_temporary || is_recent) && self.replicated_kind(to)?.is_none() => {
                self.ignored_name(to, EntryClass::NonDirectory)?
            }
            _ => None,
        };
        Ok(target.map(|target| (ino, target)))
    }

    fn move_to_local_tree(
        &self,
        ino: InodeNumber,
        from: FolderName<'_>,
        target: &LocalName,
        flags: RenameFlags,
    ) -> FsResult<()> {
        for _ in 0..STAGING_ATTEMPTS_MAX {
            let content = self.volume.lock().inode(ino)?.data.clone();
            let staged = self.volume.local_rules.stage_local_file(content)?;
            if !self.switch_sides(ino, &staged, from, target, flags)? {
                continue;
            }
            staged.sync()?;
            self.volume.local.sync_dir(target.parent)?;
            // Without the deletion, recovery would commit the temporary file.
            self.fsync_dir()?;
            staged.unlink_source()?;
            drop(staged);
            self.volume.contents.sweep_overlays();
            return Ok(());
        }
        Err(busy())
    }

    /// Gives the staged file its name, and deletes the replicated file. Returns `false`, without a
    /// change, if the staged content is outdated.
    fn switch_sides(
        &self,
        ino: InodeNumber,
        staged: &StagedFile,
        at: FolderName<'_>,
        target: &LocalName,
        flags: RenameFlags,
    ) -> FsResult<bool> {
        let mut table = self.lock_for_name_change(|_| Ok(vec![ino]))?;
        if self.resolve_as_primary(&mut table, at)? != Some(ino) {
            return Err(VolumeError::Stale);
        }

        // A running commit reads the overlay file, and must not get later writes to the local file.
        if staged.is_shared() && table.uncommitted.is_committing_content(ino) {
            drop(table);
            self.volume
                .commit(CommitPurpose::Call, DemandScope::Nothing)?;
            return Ok(false);
        }

        let inode = table.inode(ino)?;
        if !staged.catch_up(&inode.data).map_err(local_error)? {
            return Ok(false);
        }
        // The kernel cannot move a passthrough handle to another file.
        let is_tied = inode.passthrough.is_some() && inode.opens > 0 && !staged.is_shared();
        if is_tied || !can_become_local(inode) {
            return Err(VolumeError::CrossesLocalBorder);
        }
        self.volume.limits.check_move(&table, inode)?;
        let stat = self.stat_of(inode);
        let attr = InodeAttr {
            uid: Some(stat.uid),
            gid: Some(stat.gid),
            ..stat.attr
        };
        staged.set_attributes(&attr).map_err(local_error)?;
        let adopted = AdoptedInode {
            ino,
            lookups: inode.lookups,
            opens: inode.opens,
            writers: inode.writers,
        };
        let replaced = self.volume.local.install(staged, target, flags, || {
            self.remove_name(&mut table, ino, at)?;
            Ok(Some(adopted))
        })?;
        // The next temporary file of this name is a new file.
        table.vacated.take(&at.key());
        discard_inode(&mut table, ino);
        table.waiting.end(ino);
        drop(table);
        if let Some(ino) = replaced {
            self.invalidate_other_mounts(vec![CacheInvalidation::Attr { ino }]);
        }
        Ok(true)
    }
}
