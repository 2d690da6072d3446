//! Continues a file when [`cellfs_programs::saves`] recognizes a save through a mount.
//!
//! A saved file keeps the original id, so concurrent remote edits merge as with an in-place write.
//! The new inode takes over the id, and later writes through the inode go to the original file. A
//! backup becomes a separate file. The result does not depend on commits between the steps.
//!
//! The commit of a save is an [`intent::delete`] of the temporary file and an [`intent::write_over`]
//! of the original. The merge laws and the simulator save with the same functions.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::intent;
use cellfs_model::merge::similarity::is_text;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::change::{MetadataUpdate as Field, PENDING_DOT};
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::{SaveCandidate, SaveStart};
use cellfs_storage::git::objects::ObjectStore;

use super::owners::changed_id;
use super::patches::{pending_version, recreation, replace_content, set_fields};
use super::{CallerCredentials, FolderName, FsResult};
use crate::Volume;
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::committing::prehash::PREHASH_BYTES_MIN;
use crate::inodes::inode::{InodeAttr, InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{InodeTable, null_oid};
use crate::inodes::overlay_file::OverlayFile;
use crate::inodes::vacated::{FormerFile, VacatedName};

/// A removed file above this length is not merged, so continuing its identity gains nothing.
const MERGEABLE_BYTES_MAX: u64 = 1 << 20;

/// Decides whether the name changes of one request continue a file, and [its tenure](super::tenures).
#[derive(Clone, Copy)]
pub(super) struct SaveJudge<'a> {
    pub(super) volume: &'a Volume,
    /// The owner of the mount.
    pub(super) owner: &'a CallerCredentials,
    /// The thread that has sent the request, or 0.
    pub(super) thread: u32,
}

pub(super) fn is_plain(i: &VolumeInode) -> bool {
    intent::is_plain_file(&i.shown) && !i.has_other_names() && !i.removed
}

/// An uncommitted new file cannot have remote edits, so its id is not worth keeping.
fn has_version(i: &VolumeInode) -> bool {
    !i.is_new && i.shown.versions.iter().all(|v| v.content != PENDING_DOT)
}

pub(super) fn candidate_of(inode: &VolumeInode) -> SaveCandidate<'_> {
    let age_ms = clock::now_ms().saturating_sub(inode.created_ms);
    SaveCandidate::new(&inode.shown.name, (inode.created_ms > 0).then_some(age_ms))
}

/// Returns whether renaming `new` over `old` saves `old`.
pub(super) fn is_save_over(table: &InodeTable, new: InodeNumber, old: InodeNumber) -> bool {
    let (Some(n), Some(o)) = (table.inodes.get(&new), table.inodes.get(&old)) else {
        return false;
    };
    let large = matches!(n.data, InodeContent::Blob { len, chunked, .. } if chunked || len > SMALL_FILE_BYTES_MAX);
    // In an ordered directory nothing is merged, and other nodes must see a new file.
    o.lease.is_none()
        && is_plain(n)
        && is_plain(o)
        && candidate_of(n).saves_over(&o.shown.name)
        && has_version(o)
        && !(large && table.is_dirty(o.ino))
}

/// Returns the manifest head of a frozen overlay file, if known.
fn head_of(table: &InodeTable, i: &VolumeInode, s: &OverlayFile) -> Option<Oid> {
    let is_clean = !table.is_dirty(i.ino) && !i.is_new && !table.uncommitted.is_committing(i.ino);
    if s.is_frozen() && is_clean && i.shown.kind == FileKind::Large {
        return Some(i.shown.blob);
    }
    s.container_id().map(|(_, head)| head)
}

/// The file that a save continues.
#[derive(Clone, Copy)]
pub(super) struct SavedOverFile<'a> {
    /// The version that the save replaces.
    pub(super) version: &'a VisibleEntry,
    /// The entry with the file's latest attributes.
    pub(super) shown: &'a VisibleEntry,
    pub(super) attr: InodeAttr,
    /// Whether the journal has writes to the old content.
    pub(super) is_dirty: bool,
}

impl SaveJudge<'_> {
    /// Returns the patches that write the content and attributes of `new` to `old`.
    pub(super) fn save_patches(
        &self,
        table: &InodeTable,
        new: InodeNumber,
        old: SavedOverFile<'_>,
    ) -> FsResult<Vec<JournalPatch>> {
        let n = table.inode(new)?;
        let id = old.shown.id();
        let mut patches = Vec::new();
        let mtime = n.attr.mtime;
        let open = |kind, blob| JournalPatch::Open {
            id,
            base: old.version.versions.iter().map(|v| v.content).collect(),
            kind,
            blob,
        };
        // The journal has writes to the old content. Supersede the writes with the actual bytes
        // rather than a blob id.
        let data = match &n.data {
            InodeContent::Blob { .. } if old.is_dirty => {
                let bytes = self.volume.contents.read(&n.data, 0, u32::MAX)?;
                InodeContent::Memory(Arc::new(bytes))
            }
            other => other.clone(),
        };
        match &data {
            InodeContent::None => {}
            InodeContent::Blob { id, chunked, .. } => {
                let kind = if *chunked { FileKind::Large } else { n.kind };
                patches.push(open(kind, *id));
            }
            InodeContent::Overlay(s) => match head_of(table, n, s) {
                // A container may have no path in the overlay directory, so use the manifest.
                Some(head) if self.volume.repo.has(&head)? => {
                    patches.push(open(FileKind::Large, head));
                }
                _ => {
                    patches.push(open(n.kind, null_oid()));
                    patches.push(JournalPatch::Overlay { id, file: s.number });
                }
            },
            InodeContent::Memory(bytes) => {
                patches.push(open(n.kind, null_oid()));
                patches.extend(replace_content(id, bytes, mtime));
            }
        }

        patches.extend(super::patches::note_last_write(id, &n.data));
        let mut fields = vec![Field::SetMode(n.attr.mode), Field::SetMtime(mtime)];
        fields.extend(changed_id(old.attr.uid, n.attr.uid, self.owner.uid).map(Field::SetUid));
        fields.extend(changed_id(old.attr.gid, n.attr.gid, self.owner.gid).map(Field::SetGid));
        fields.extend(Field::diff_xattrs(&old.shown.xattrs, &n.shown.xattrs));
        patches.extend(set_fields(id, fields));
        Ok(patches)
    }
}

/// Gives inode `new` the file id and name of `old`, with `shown` as the base versions.
pub(super) fn take_over(
    table: &mut InodeTable,
    new: InodeNumber,
    old: InodeNumber,
    shown: VisibleEntry,
    now: i64,
) -> FsResult<()> {
    let o = table.inode(old)?;
    let place = o.place.clone();
    let before = o.previous_versions.clone();
    table.mark_removed(old, now);
    continue_file(table, new, shown, now)?;
    let i = table.inode_mut(new)?;
    i.previous_versions = before;
    i.place = place;
    Ok(())
}

/// Makes the content of inode `new` the next version of the file that `shown` describes.
fn continue_file(
    table: &mut InodeTable,
    new: InodeNumber,
    shown: VisibleEntry,
    now: i64,
) -> FsResult<()> {
    let id = shown.id();
    let dirty = table.uncommitted.dirty(new);
    let was_flushed = dirty.is_some_and(|dirty| dirty.is_flushed);
    let i = table.inode_mut(new)?;
    let was = i.id();
    i.previous_versions.clear();
    let xattrs = std::mem::take(&mut i.shown.xattrs);
    i.shown = shown;
    i.shown.xattrs = xattrs;
    i.is_new = false;
    i.attr.ctime = now;
    let is_finished = i.writers == 0 || was_flushed;
    table.note_write(new);
    if is_finished {
        table.uncommitted.note_flush(new);
    }
    table.uncommitted.touch(new);
    table.by_id.remove(&was);
    table.by_id.insert(id, new);
    Ok(())
}

/// A plan to continue a file that recently vacated a name, instead of creating a new file.
#[derive(Debug, Clone)]
pub(super) struct ResumedFile {
    /// The file's last view entry.
    pub(super) shown: VisibleEntry,
    pub(super) attr: InodeAttr,
    /// The backup's inode and new file id, if the original was renamed.
    pub(super) backup: Option<(InodeNumber, FileId)>,
    /// The patches that give the file its name back.
    pub(super) patches: Vec<JournalPatch>,
}

impl ResumedFile {
    /// Returns the patches that make the file an empty one without extended attributes.
    pub(super) fn creation_patches(&self) -> Vec<JournalPatch> {
        let id = self.shown.id();
        let mut patches = self.patches.clone();
        patches.push(JournalPatch::Open {
            id,
            base: self.shown.versions.iter().map(|v| v.content).collect(),
            kind: FileKind::File,
            blob: null_oid(),
        });
        let ended = Field::diff_xattrs(&self.shown.xattrs, &BTreeMap::new());
        patches.extend(set_fields(id, ended));
        patches
    }
}

/// What comes to a vacated name.
#[derive(Clone, Copy, Debug)]
pub(super) enum NameSuccessor {
    Created,
    Renamed(InodeNumber),
}

impl SaveJudge<'_> {
    /// Remembers that a file is vacating a name, by an unlink or a rename to `to`.
    pub(super) fn note_vacated_name(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        at: FolderName<'_>,
        to: Option<FolderName<'_>>,
    ) {
        let Some(i) = table.inodes.get(&ino) else {
            return;
        };
        // A backup needs the stored content. A removed file needs only a version to build on.
        let is_committed = !table.uncommitted.is_touched(ino) && !table.is_dirty(ino);
        let known = has_version(i) && (is_committed || to.is_none());
        let start = SaveStart::of_document(at.name, to.map(|to| to.name));
        let vacated = start.filter(|_| known && is_plain(i)).map(|start| {
            let src = self.volume.source(&table.view);
            let record = table.view.state.record(src, i.id()).ok().flatten();
            // While the file's commit runs, the view still has the version that the commit replaces.
            let own = [&i.shown.versions[..], &i.previous_versions[..]].concat();
            VacatedName {
                file: FormerFile::new(&i.shown, start, record.as_ref(), &own),
                moved: to.map(FolderName::key),
                len: i.data.len(),
                attr: i.attr,
                last_ino: table.next_ino,
            }
        });
        table.vacated.note(at.key(), vacated);
    }

    /// Commits a file that is about to become a backup, because the backup needs the stored content. Otherwise
    /// the second of two quick saves would make another file.
    pub(super) fn commit_before_backup(&self, ino: InodeNumber) -> FsResult<()> {
        let table = self.volume.lock();
        let inode = table.inode(ino)?;
        let writes = &table.uncommitted;
        let is_pending =
            writes.is_dirty(ino) || writes.is_touched(ino) || writes.is_committing(ino);
        let can_be_saved = is_plain(inode) && !inode.is_new && inode.lease.is_none();
        // A rename must not wait until a very large file is hashed.
        if !is_pending || !can_be_saved || inode.data.len() >= PREHASH_BYTES_MIN {
            return Ok(());
        }
        drop(table);
        self.volume
            .commit(CommitPurpose::Call, DemandScope::Inodes(vec![ino]))
    }

    /// Returns the file to continue if the name was vacated recently, and `successor` completes
    /// a save. The time alone decides nothing: see [`SaveStart`], [`Self::is_mergeable`] and
    /// [`cellfs_model::merge::separate`].
    pub(super) fn find_resumable_file(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
        successor: NameSuccessor,
    ) -> FsResult<Option<ResumedFile>> {
        let Some(vacated) = table.vacated.take(&at.key()) else {
            return Ok(None);
        };
        let id = vacated.file.shown.id();
        if !self.completes_save(table, &vacated, successor)? {
            return Ok(None);
        }

        // The old file is still being written, or now has a different name.
        if table.writer_of(id).is_some() || self.has_name_elsewhere(table, &vacated)? {
            return Ok(None);
        }
        let mut at_backup = Vec::new();
        let mut patches = Vec::new();
        let mut backup = None;
        // The backup gets a new id, which frees the original id for the recreated file.
        if let Some((to, to_name)) = &vacated.moved {
            let Some(ino) = table.child(self.volume.cx(), *to, to_name)? else {
                return Ok(None);
            };
            let i = table.inode(ino)?;
            let stored = !i.shown.blob.is_null() && self.volume.repo.has(&i.shown.blob)?;
            // A save over the backup makes a later version, even with the same bytes.
            let content_dots =
                |entry: &VisibleEntry| Vec::from_iter(entry.versions.iter().map(|v| v.content));
            let same = i.id() == id
                && i.shown.blob == vacated.file.shown.blob
                && content_dots(&i.shown) == content_dots(&vacated.file.shown);
            if !is_plain(i) || table.is_dirty(i.ino) || i.writers > 0 || !stored || !same {
                return Ok(None);
            }
            at_backup.extend_from_slice(&i.shown.versions);
            let copy = table.allocate_file_id();
            let i = table.inode(ino)?;
            let parent = i.shown.parents.first().copied().unwrap_or(FileId::ROOT);
            patches.extend(recreation(i, copy, parent, &i.shown.name).map(JournalPatch::Meta));
            backup = Some((ino, copy));
        }
        let parent = table.inode(at.dir)?.id();
        let changes = vacated.file.plan_return(parent, at.name, &at_backup);
        patches.extend(changes.into_iter().map(JournalPatch::Meta));
        Ok(Some(ResumedFile {
            shown: vacated.file.shown,
            attr: vacated.attr,
            backup,
            patches,
        }))
    }

    fn completes_save(
        &self,
        table: &InodeTable,
        vacated: &VacatedName,
        successor: NameSuccessor,
    ) -> FsResult<bool> {
        let file = &vacated.file;
        let NameSuccessor::Renamed(ino) = successor else {
            return Ok(file.start.ends_with_creation(|| self.is_mergeable(vacated)));
        };
        let new = table.inode(ino)?;
        let existed = ino <= vacated.last_ino;
        Ok(is_plain(new) && file.is_saved_by(new.id(), candidate_of(new), existed))
    }

    /// Returns whether `successor` saves a replicated file that has just become a backup. That is an edit, so the file
    /// stays replicated even if its name is ignored by now.
    pub(super) fn follows_shared_backup(
        &self,
        at: FolderName<'_>,
        successor: NameSuccessor,
    ) -> FsResult<bool> {
        let mut table = self.volume.lock();
        let Some(vacated) = table.vacated.find(&at.key()) else {
            return Ok(false);
        };
        let Some((dir, name)) = vacated.moved.clone() else {
            return Ok(false);
        };
        if !self.completes_save(&table, vacated, successor)? {
            return Ok(false);
        }

        // A backup that was removed or renamed since shows that nobody is saving the file.
        let id = vacated.file.shown.id();
        if table.inodes.get(&dir).is_none_or(|dir| dir.removed) {
            return Ok(false);
        }
        match table.child(self.volume.cx(), dir, &name)? {
            Some(backup) => Ok(table.inode(backup)?.id() == id),
            None => Ok(false),
        }
    }

    /// Returns whether a removed file was text. A photo at a removed photo's name is another photo.
    fn is_mergeable(&self, vacated: &VacatedName) -> bool {
        let data = InodeContent::Blob {
            id: vacated.file.shown.blob,
            len: vacated.len,
            chunked: false,
        };
        vacated.file.shown.kind == FileKind::File
            && vacated.len <= MERGEABLE_BYTES_MAX
            // Merged text and the content of a running commit are not in the store yet.
            && self.volume.contents.read(&data, 0, u32::MAX).ok().is_none_or(|bytes| is_text(&bytes))
    }

    /// Returns whether the file was renamed remotely or has hard links. A file created under the
    /// old name is then unrelated.
    fn has_name_elsewhere(&self, table: &InodeTable, vacated: &VacatedName) -> FsResult<bool> {
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        let Some(record) = state.record(src, vacated.file.shown.id())? else {
            return Ok(false);
        };
        let Some(now) = record.name_entry() else {
            return Ok(record.is_visible());
        };
        let was =
            vacated.file.shown.parents.contains(&now.parent) && vacated.file.shown.name == now.name;
        let is_moved = |(dir, name): &(InodeNumber, EntryName)| {
            let dir = table.inodes.get(dir);
            dir.is_some_and(|d| d.shown.dirs.contains(&now.parent)) && *name == now.name
        };
        let known = was || vacated.moved.as_ref().is_some_and(is_moved);
        Ok(!known || record.derived.links > 0)
    }
}

/// Turns an inode into a new, separate file with the current content.
pub(super) fn split_off_file(table: &mut InodeTable, ino: InodeNumber, id: FileId) -> FsResult<()> {
    let i = table.inode_mut(ino)?;
    let was = i.id();
    i.shown.versions = vec![pending_version(id)];
    i.shown.role = EntryRole::Main;
    i.shown.merged = false;
    i.previous_versions.clear();
    i.is_new = true;
    table.uncommitted.touch(ino);
    if table.by_id.get(&was) == Some(&ino) {
        table.by_id.remove(&was);
    }
    table.by_id.insert(id, ino);
    Ok(())
}

/// Gives the inode that has come to the name the resumed file's identity, and splits off the backup.
pub(super) fn resume(
    table: &mut InodeTable,
    ino: InodeNumber,
    resumed: ResumedFile,
    now: i64,
) -> FsResult<()> {
    if let Some((aside, id)) = resumed.backup {
        split_off_file(table, aside, id)?;
    }
    let moved = &table.inode(ino)?.shown;
    let mut shown = VisibleEntry {
        name: moved.name.clone(),
        parents: moved.parents.clone(),
        ..resumed.shown
    };
    for version in &mut shown.versions {
        version.location = PENDING_DOT;
    }
    continue_file(table, ino, shown, now)
}
