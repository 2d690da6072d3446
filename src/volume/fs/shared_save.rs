//! Lets a program save a replicated file by renaming a local temporary file, such as an ignored
//! `doc.tmp`, to the replicated name.
//!
//! A local file with such a name has an inode number from the table's counter. The kernel therefore
//! sends its writes through the node, and the inode can enter the table with its open handles. One
//! journal entry creates the file and renames it, so no commit has the temporary name.
//!
//! Invariant: the inode leaves the local tree and enters the table under the locks of both. A request
//! that was routed to the local tree before then fails with `Stale`, and is routed again.
//! Threads: any number of FUSE workers.

use cellfs_base::clock;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::record::change::RecordChange;
use cellfs_programs::saves::names::is_unfinished_name;
use rustix::fs::RenameFlags;

use super::create::{add_inode, new_entry};
use super::errno::busy;
use super::local_files::to_inode_stat;
use super::local_index::IndexSave;
use super::patches::{initial_fields, set_fields, write_bytes};
use super::{FolderName, FsResult, RenameMode, VolumeFs, acl, stale_entry};
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, InodeContent, InodeNumber};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable, null_oid};
use crate::local::{AdoptedInode, LeavingFile, LocalName, LocalParent, LocalStat};

/// The file is copied again if a write has changed it meanwhile.
const COPY_ATTEMPTS_MAX: usize = 8;

/// Returns whether a rename can make the local file at a name replicated.
fn may_become_shared(name: &LocalName) -> bool {
    matches!(name.parent, LocalParent::Replicated(_)) && is_unfinished_name(name.name.as_bytes())
}

impl VolumeFs {
    /// Returns an inode number for a local file that may become replicated.
    pub(super) fn number_for_sharing(&self, name: &LocalName) -> Option<InodeNumber> {
        may_become_shared(name).then(|| self.volume.lock().fresh_ino())
    }

    /// Renames the local file `source`, which is at `from`, to a replicated name.
    pub(super) fn save_as_shared(
        &self,
        source: &LocalName,
        from: FolderName<'_>,
        to: FolderName<'_>,
        flags: RenameFlags,
    ) -> FsResult<()> {
        if flags == RenameFlags::EXCHANGE || !may_become_shared(source) {
            return Err(VolumeError::CrossesLocalBorder);
        }
        let mode = if flags == RenameFlags::NOREPLACE {
            RenameMode::NoReplace
        } else {
            RenameMode::Replace
        };

        let local = &self.volume.local;
        for _ in 0..COPY_ATTEMPTS_MAX {
            let file = local.begin_leaving(source)?;
            let len_max = self.volume.large.file_bytes_max();
            if file.metadata.len() > len_max {
                return Err(VolumeError::TooLarge(len_max));
            }
            if !self.try_save(&file, [from, to], mode)? {
                continue;
            }

            // After a power loss, durable content must be at one of the two names.
            if file.may_be_durable {
                self.fsync_dir()?;
            }
            if let Err(error) = local.remove(source, false) {
                tracing::warn!(%error, "cannot remove a local file that has become replicated");
            }
            self.announce_local_change(from, &[]);
            return Ok(());
        }
        Err(busy())
    }

    /// Returns `false`, without a change, if a program has changed the file meanwhile.
    fn try_save(
        &self,
        file: &LeavingFile,
        [from, to]: [FolderName<'_>; 2],
        mode: RenameMode,
    ) -> FsResult<bool> {
        let enter = |content: &InodeContent, index: Option<&IndexSave>| {
            let enter = || self.enter_table(file, content, index, [from, to], mode);
            self.volume.limits.with_room(enter)
        };
        let Some(mut index) = self.read_index_save(file, [from, to])? else {
            return enter(&self.volume.local_rules.copy_local_file(file)?, None);
        };

        let is_saved = mode == RenameMode::Replace
            && self.replace_unchanged_index(file, &index, to)?
            || enter(&self.take_shared_form(&mut index)?, Some(&index))?;
        if is_saved {
            self.finish_index_save(index);
        }
        Ok(is_saved)
    }

    /// Moves the inode into the table, at the new name. Returns `false`, without a change, if
    /// `content` is outdated.
    fn enter_table(
        &self,
        file: &LeavingFile,
        content: &InodeContent,
        index: Option<&IndexSave>,
        [from, to]: [FolderName<'_>; 2],
        mode: RenameMode,
    ) -> FsResult<bool> {
        let ino = file.ino;
        let seen = self.target_at_request(to)?;
        let is_lock = self.is_command_lock(from)?;
        let mut table = self.lock_names(&[to])?;
        if is_lock {
            self.require_unchanged_under_lock(&mut table, from)?;
        }
        self.refresh_root(&mut table, from.dir)?;
        let hidden = table.inode(from.dir)?.children.get(from.name).copied();
        let now = clock::now_ns();
        let renamed = self.volume.local.hand_over(file, |handles| {
            let patches = self.add_leaving_inode(&mut table, file, content, from, handles)?;
            let rename = |table: &mut InodeTable| {
                let op = self.find_operands(table, [from, to], ino, mode, &seen)?;
                self.check_rename(table, &op, mode)?;
                self.volume.limits.charge(ino, || content.len())?;
                self.perform_rename(table, &op, seen, patches, now)
            };
            rename(&mut table).inspect_err(|_| discard_inode(&mut table, ino))
        })?;
        let Some(notices) = renamed else {
            return Ok(false);
        };

        restore_child(&mut table, from, hidden)?;
        if let Some(index) = index {
            table.inode_mut(ino)?.index_form = index.to_form();
        }
        let is_ordered = table.inode(ino)?.lease.is_some();
        self.names_changed(table, [from, to], notices, now, false);
        // The kernel may cache nothing of an ordered directory.
        if is_ordered {
            let stale = [stale_entry(to), CacheInvalidation::Content { ino }];
            self.volume.mounts.invalidate(None, &stale);
        }
        Ok(true)
    }

    /// Adds the inode to the table as a new file at `at`. Returns the patches that create the file.
    fn add_leaving_inode(
        &self,
        table: &mut InodeTable,
        file: &LeavingFile,
        content: &InodeContent,
        at: FolderName<'_>,
        handles: AdoptedInode,
    ) -> FsResult<Vec<JournalPatch>> {
        let ino = file.ino;
        let stat = to_inode_stat(&LocalStat {
            ino,
            metadata: file.metadata.clone(),
            nlink: 1,
        });
        let id = table.allocate_file_id();
        let dir = table.inode(at.dir)?;
        let mut attr = stat.attr;
        (attr.uid, attr.gid) = self.owner.stored_owner(stat.uid, stat.gid, dir);
        let mut shown = new_entry(dir, at.name, id, stat.kind, attr);
        // A local file has no ACL, so the directory's default applies now.
        shown.xattrs = acl::inherit(&dir.shown.xattrs, stat.kind, attr.mode, 0).xattrs;

        let mut patches = vec![JournalPatch::Meta(RecordChange::Create {
            id,
            parent: dir.id(),
            name: at.name.clone(),
            kind: stat.kind,
            blob: null_oid(),
        })];
        if let InodeContent::Memory(bytes) = content {
            patches.push(write_bytes(id, 0, bytes, attr.mtime));
        }
        let overlay = content.overlay().map(|overlay| overlay.number);
        patches.extend(overlay.map(|file| JournalPatch::Overlay { id, file }));
        patches.extend(set_fields(id, initial_fields(attr, &shown.xattrs)));

        let lease = dir.lease;
        add_inode(table, ino, shown, attr, &[], handles.writers > 0);
        let inode = table.inode_mut(ino)?;
        inode.data = content.clone();
        inode.place = Some((at.dir, at.name.clone()));
        inode.lease = lease;
        inode.lookups = handles.lookups;
        inode.opens = handles.opens;
        inode.writers = handles.writers;
        if file.may_be_durable {
            table.uncommitted.note_sync(ino);
        }
        Ok(patches)
    }
}

/// Removes an inode that the local tree has.
pub(super) fn discard_inode(table: &mut InodeTable, ino: InodeNumber) {
    if let Some(inode) = table.inodes.remove(&ino) {
        table.by_id.remove(&inode.id());
    }
    table.uncommitted.discard_inode(ino);
}

/// Undoes what the rename did to the old name, where the local file may have hidden another entry.
fn restore_child(
    table: &mut InodeTable,
    at: FolderName<'_>,
    before: Option<ChildEntry>,
) -> FsResult<()> {
    let children = &mut table.inode_mut(at.dir)?.children;
    match before {
        Some(entry) => children.insert(at.name.clone(), entry),
        None => children.remove(at.name),
    };
    Ok(())
}
