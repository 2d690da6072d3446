//! Saves, opens and overwrites git's index, whose bytes differ between nodes; see [`crate::local_index`].
//!
//! Invariant: a program that writes into an index changes the bytes that it has read. Threads: any that may block.

use std::os::unix::fs::MetadataExt;

use cellfs_base::clock;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::change::MetadataUpdate;
use cellfs_programs::{INDEX_NAME, IndexBytes, IndexedCheckout, NEXT_INDEX_NAME, fits_in_memory};

use super::local_files::to_time_ns;
use super::patches::{replace_content, set_fields};
use super::{FolderName, FsResult, VolumeFs, save, stale_entry};
use crate::error::VolumeError;
use crate::inodes::index_form::{IndexForm, LocalIndex};
use crate::inodes::inode::{ChildEntry, InodeAttr, InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable, null_oid};
use crate::local::LeavingFile;
use crate::local_index::SavedIndex;

/// An index that git is renaming into place.
pub(super) struct IndexSave {
    checkout: IndexedCheckout,
    /// What git has written.
    written: InodeContent,
    mtime: i64,
    /// The shared form.
    shared: Vec<u8>,
    /// The inode of the old index, if that has the same shared form.
    unchanged: Option<InodeNumber>,
}

impl IndexSave {
    pub(super) fn to_form(&self) -> IndexForm {
        IndexForm::Local(Box::new(LocalIndex {
            content: self.written.clone(),
            mtime: Some(self.mtime),
        }))
    }
}

/// Returns whether another inode can stand for a file without a commit.
fn can_change_inode(table: &InodeTable, inode: &VolumeInode) -> bool {
    save::is_plain(inode)
        && inode.shown.role == EntryRole::Main
        && inode.writers == 0
        && !inode.is_write_passthrough()
        && !table.is_being_written(inode.ino)
        && table.other_writer(inode.ino).is_none()
}

impl VolumeFs {
    fn find_checkout(&self, dir: InodeNumber) -> FsResult<Option<IndexedCheckout>> {
        // In an ordered directory a remote version keeps its inode, and git's locks are replicated.
        if self.is_ordered(dir) {
            return Ok(None);
        }
        let owner = [self.owner.uid, self.owner.gid];
        self.volume.local_indexes().find_checkout(dir, owner)
    }

    /// Reads the local file of a rename, if git saves an index that has a shared form.
    pub(super) fn read_index_save(
        &self,
        file: &LeavingFile,
        [from, to]: [FolderName<'_>; 2],
    ) -> FsResult<Option<IndexSave>> {
        let is_index = from.name.as_bytes() == NEXT_INDEX_NAME
            && to.name.as_bytes() == INDEX_NAME
            && from.dir == to.dir
            && file.metadata.is_file();
        if !is_index || !fits_in_memory(file.metadata.len()) {
            return Ok(None);
        }
        let Some(checkout) = self.find_checkout(to.dir)? else {
            return Ok(None);
        };
        let Some(index) = IndexBytes::parse(file.read()?) else {
            return Ok(None);
        };
        let Some(shared) = index.to_shared() else {
            return Ok(None);
        };

        let mtime = to_time_ns(file.metadata.mtime(), file.metadata.mtime_nsec());
        let old = self.resolve(to)?;
        let old = old.and_then(|ino| {
            let table = self.volume.lock();
            let inode = table.inodes.get(&ino)?;
            Some((ino, inode.data.clone(), inode.attr.mtime))
        });
        // Other nodes need the later time if it spares them the reading of some files.
        let unchanged = old.filter(|(_, content, old_mtime)| {
            content.len() == shared.len() as u64
                && !index.gains_trust(*old_mtime, mtime)
                && self
                    .volume
                    .contents
                    .read(content, 0, u32::MAX)
                    .is_ok_and(|stored| stored == shared)
        });
        Ok(Some(IndexSave {
            checkout,
            written: self
                .volume
                .local_indexes()
                .hold_index_bytes(index.into_bytes(), mtime)?,
            mtime,
            shared,
            unchanged: unchanged.map(|(ino, ..)| ino),
        }))
    }

    /// Returns the content that the commit of a saved index is to have.
    pub(super) fn take_shared_form(&self, save: &mut IndexSave) -> FsResult<InodeContent> {
        let shared = std::mem::take(&mut save.shared);
        let content = self
            .volume
            .local_indexes()
            .hold_index_bytes(shared, save.mtime)?;
        if let Some(overlay) = content.overlay() {
            self.volume.contents.sync_overlay(overlay)?;
        }
        Ok(content)
    }

    /// Lets the inode of a saved index take the place of the old one, as the same version of the file. Returns `false`,
    /// without a change, if the save needs a commit.
    pub(super) fn replace_unchanged_index(
        &self,
        file: &LeavingFile,
        save: &IndexSave,
        at: FolderName<'_>,
    ) -> FsResult<bool> {
        let Some(old) = save.unchanged else {
            return Ok(false);
        };
        let mut table = self.volume.lock();
        if table.child(self.volume.cx(), at.dir, at.name)? != Some(old) {
            return Ok(false);
        }
        let inode = table.inode(old)?;
        let lock = &file.metadata;
        let owner = self
            .owner
            .stored_owner(lock.uid(), lock.gid(), table.inode(at.dir)?);
        // Fewer permissions wait for the next change, or machines with different umasks would answer each other.
        let has_new_rights = lock.mode() & 0o7777 & !inode.attr.mode != 0
            || owner != (inode.attr.uid, inode.attr.gid);
        if has_new_rights || !can_change_inode(&table, inode) {
            return Ok(false);
        }
        self.volume.limits.check_overwrite(inode)?;

        let now = clock::now_ns();
        let mut new = VolumeInode {
            attr: InodeAttr {
                ctime: now,
                ..inode.attr
            },
            data: table.data_of(self.volume.cx(), &inode.shown)?,
            index_form: save.to_form(),
            place: inode.place.clone(),
            previous_versions: inode.previous_versions.clone(),
            ..VolumeInode::new(file.ino, inode.shown.clone())
        };
        let Some(handles) = self.volume.local.hand_over(file, Ok)? else {
            return Ok(false);
        };
        new.lookups = handles.lookups;
        new.opens = handles.opens;
        new.writers = handles.writers;
        table.by_id.insert(new.id(), file.ino);
        table.inodes.insert(file.ino, new);
        let bound = ChildEntry::Bound {
            ino: file.ino,
            since: 0,
        };
        table
            .inode_mut(at.dir)?
            .children
            .insert(at.name.clone(), bound);
        table.mark_removed(old, now);
        drop(table);

        self.invalidate_other_mounts(vec![stale_entry(at)]);
        Ok(true)
    }

    /// Keeps an index that is in place now, until the versions that it accepts are recorded.
    pub(super) fn finish_index_save(&self, save: IndexSave) {
        self.volume.saved_indexes.insert(SavedIndex {
            checkout: save.checkout,
            content: save.written,
            mtime: save.mtime,
        });
    }

    /// Returns whether opening a file may have to read all of it first, and to wait for other nodes.
    #[must_use]
    pub fn may_fill_index(&self, ino: InodeNumber) -> bool {
        self.test_inode(ino, |inode| {
            matches!(inode.index_form, IndexForm::Undecided)
        })
    }

    /// Decides which bytes an index shows, before a program first reads them.
    pub(super) fn prepare_index_read(&self, ino: InodeNumber) -> FsResult<()> {
        if !self.may_fill_index(ino) {
            return Ok(());
        }
        let filled = match self.fill_index(ino) {
            Err(error @ (VolumeError::Interrupted | VolumeError::ContentMissing { .. })) => {
                return Err(error);
            }
            // git can do without, and a read reports damage.
            filled => filled.unwrap_or_else(|error| {
                tracing::debug!(ino, %error, "cannot fill in git's index");
                None
            }),
        };

        let mut table = self.volume.lock();
        let inode = table.inode_mut(ino)?;
        if matches!(inode.index_form, IndexForm::Undecided) {
            inode.index_form = filled.map_or(IndexForm::Stored, |content| {
                let mtime = None;
                IndexForm::Local(Box::new(LocalIndex { content, mtime }))
            });
        }
        Ok(())
    }

    fn fill_index(&self, ino: InodeNumber) -> FsResult<Option<InodeContent>> {
        let table = self.volume.lock();
        let inode = table.inode(ino)?;
        let stored = inode.data.clone();
        let mtime = inode.attr.mtime;
        let dir = inode.place.as_ref().map(|(dir, _)| *dir);
        drop(table);

        let Some(dir) = dir.filter(|_| fits_in_memory(stored.len())) else {
            return Ok(None);
        };
        let Some(checkout) = self.find_checkout(dir)? else {
            return Ok(None);
        };
        let read = || self.volume.contents.read(&stored, 0, u32::MAX);
        let index = IndexBytes::parse(self.volume.large.retry_with_fetch(read)?);
        // An index that git has not saved here, such as a copied one, keeps its bytes.
        let Some(shared) = index.filter(IndexBytes::is_shared) else {
            return Ok(None);
        };
        let filled = self.volume.local_indexes().fill_index(&checkout, &shared)?;
        filled
            .map(|bytes| self.volume.local_indexes().hold_index_bytes(bytes, mtime))
            .transpose()
    }

    /// Like [`Self::prepare_index_write`], before the file at a name gets another name.
    pub(super) fn prepare_index_move(&self, at: FolderName<'_>) -> FsResult<()> {
        if at.name.as_bytes() != INDEX_NAME {
            return Ok(());
        }
        self.resolve(at)?
            .map_or(Ok(()), |ino| self.prepare_index_write(ino))
    }

    /// Makes the bytes that an index shows its content, before a program changes them or gives them another name.
    pub(super) fn prepare_index_write(&self, ino: InodeNumber) -> FsResult<()> {
        let mut table = self.volume.lock();
        let inode = table.inode_mut(ino)?;
        let Some(local) = inode.local_index().cloned() else {
            inode.index_form = IndexForm::Stored;
            return Ok(());
        };
        self.volume.limits.check_overwrite(inode)?;
        drop(table);

        // A saved index shares its overlay file with `SavedIndexes`, which must not see the writes.
        let bytes = self.volume.contents.read(&local.content, 0, u32::MAX)?;
        let mtime = self.volume.lock().inode(ino)?.readable_mtime();
        let content = self.volume.local_indexes().hold_index_bytes(bytes, mtime)?;
        if let Some(overlay) = content.overlay() {
            self.volume.contents.sync_overlay(overlay)?;
        }

        let mut table = self.lock_as_sole_writer(|_| Ok(vec![ino]))?;
        let inode = table.inode(ino)?;
        if inode.local_index().is_none() {
            return Ok(());
        }
        if !inode.removed {
            let id = inode.id();
            let mut patches = vec![inode.open_patch(null_oid())];
            if let InodeContent::Memory(bytes) = &content {
                patches.extend(replace_content(id, bytes, mtime));
            }
            let overlay = content.overlay().map(|overlay| overlay.number);
            patches.extend(overlay.map(|file| JournalPatch::Overlay { id, file }));
            patches.extend(set_fields(id, [MetadataUpdate::SetMtime(mtime)]));
            self.volume.log(&mut table, patches)?;
            table.uncommitted.touch(ino);
        }
        let inode = table.inode_mut(ino)?;
        inode.data = content;
        inode.attr.mtime = mtime;
        inode.index_form = IndexForm::Stored;
        table.note_write(ino);
        self.finish_change(table, [CacheInvalidation::Attr { ino }]);
        Ok(())
    }
}
