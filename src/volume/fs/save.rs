//! Recognizes editor saves: renaming a temporary file over the original, or renaming or removing
//! the original and then creating a new file under the same name, or renaming a temporary file to it.
//!
//! A saved file keeps the original id, so concurrent remote edits merge as with an in-place write.
//! The new inode takes over the id, and later writes through the inode go to the original file. A
//! backup becomes a separate file. The result does not depend on commits between the steps.
//!
//! The commit of a save is an [`intent::delete`] of the temporary file and an [`intent::write_over`]
//! of the original. The merge laws and the simulator save with the same functions.

use std::collections::BTreeMap;
use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_base::clock;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_model::merge::intent;
use cellfs_model::merge::similarity::is_text;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::change::{MetadataUpdate as Field, PENDING_DOT, RecordChange};
use cellfs_model::record::model::FileKind;

use super::owners::changed_id;
use super::patches::{initial_fields, pending_version, replace_content, set_fields};
use super::{FolderName, FsResult, VolumeFs};
use crate::Volume;
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::committing::prehash::PREHASH_BYTES_MIN;
use crate::inodes::inode::{InodeAttr, InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{InodeTable, null_oid};
use crate::inodes::overlay_file::OverlayFile;
use crate::inodes::save_names::{is_temporary_name, is_unfinished_name};
use crate::inodes::vacated::{FormerFile, VacatedName};
use crate::journal::JournalPatch;

/// Maximum age of a file that counts as an editor's temporary file.
pub(super) const TEMP_FILE_AGE_MS_MAX: u64 = 60_000;

/// A removed file above this length is not merged, so continuing its identity gains nothing.
const MERGEABLE_BYTES_MAX: u64 = 1 << 20;
/// Words that editors and tools add to the name of a backup.
const BACKUP_WORDS: [&str; 9] = [
    "bak", "backup", "old", "orig", "original", "save", "swp", "temp", "tmp",
];

/// Returns whether `to` is `name` with the mark of a backup. The same name in another directory, a
/// rotated log and a name with a date are all the document's new name.
pub(super) fn is_backup_name(name: &[u8], to: &[u8]) -> bool {
    // Syncthing puts its mark before the extension.
    let stem = name.rsplit_once_str(".").map_or(name, |(stem, _)| stem);
    if to
        .strip_prefix(stem)
        .is_some_and(|rest| rest.starts_with(b".sync-conflict-"))
    {
        return true;
    }

    let Some(start) = to.find(name) else {
        return false;
    };
    let (prefix, rest) = to.split_at(start);
    let suffix = rest.strip_prefix(name).unwrap_or(rest);
    let is_backup_word = |word: &[u8]| {
        BACKUP_WORDS
            .iter()
            .any(|w| word.eq_ignore_ascii_case(w.as_bytes()))
    };
    let mut words = suffix.split(|byte| !byte.is_ascii_alphabetic());
    matches!(prefix.first(), Some(b'.' | b'#' | b'~'))
        || suffix.contains(&b'~')
        || words.any(is_backup_word)
}

/// Returns whether a rename only gives a name a number or a date, or changes them, as the rotation of a log does.
pub(super) fn is_rotated_name(name: &[u8], to: &[u8]) -> bool {
    let is_separator = |letter| matches!(letter, '.' | '-' | '_');
    let is_of_suffix = |letter: char| letter.is_ascii_digit() || is_separator(letter);
    let stem = name.trim_end_with(is_of_suffix);
    let has_suffix = match to.strip_prefix(stem) {
        Some([first, .., last]) => is_separator(char::from(*first)) && last.is_ascii_digit(),
        _ => false,
    };
    // A temporary file often has the final name and a process id.
    has_suffix && to.trim_end_with(is_of_suffix) == stem && !name.starts_with(to)
}

/// Returns whether `to` may be a backup of `name`. Office programs draw a temporary name, and Blender appends a digit.
/// Such a name counts only if a temporary file that existed already takes the place of the document.
pub(super) fn may_be_backup_name(name: &[u8], to: &[u8]) -> bool {
    is_backup_name(name, to)
        || is_temporary_name(to)
        || matches!(to.strip_prefix(name), Some([b'0'..=b'9']))
}

pub(super) fn is_plain(i: &VolumeInode) -> bool {
    intent::is_plain_file(&i.shown) && !i.has_other_names() && !i.removed
}

/// A file whose rename may be the last step of a save. The same rules hold for mounts and for other clients.
pub(super) struct SaveCandidate<'a> {
    pub(super) name: &'a [u8],
    /// Whether the file was created within [`TEMP_FILE_AGE_MS_MAX`].
    pub(super) is_young: bool,
}

impl<'a> SaveCandidate<'a> {
    pub(super) fn of(inode: &'a VolumeInode) -> Self {
        let age_ms = clock::now_ms().saturating_sub(inode.created_ms);
        Self {
            name: inode.shown.name.as_bytes(),
            is_young: inode.created_ms > 0 && age_ms <= TEMP_FILE_AGE_MS_MAX,
        }
    }

    /// Returns whether the file is named as the next version of the file `name`. An old file must have the
    /// name as a part of its own, not only the same letters.
    fn is_named_after(&self, name: &EntryName) -> bool {
        let own = self.name;
        let name = name.as_bytes();
        let is_delimited = |start: usize| {
            let before = own[..start].last();
            let mut neighbours = before.into_iter().chain(own.get(start + name.len()));
            own != name && !neighbours.any(u8::is_ascii_alphanumeric)
        };
        own.find_iter(name)
            .any(|start| self.is_young || is_delimited(start))
    }

    /// Returns whether renaming the file to `name` saves the file that was just removed there, or moved to `backup`.
    /// `existed` says whether the candidate existed at that moment.
    pub(super) fn saves_after(
        &self,
        name: &EntryName,
        backup: Option<&EntryName>,
        existed: bool,
    ) -> bool {
        let was_prepared = existed && self.is_named_after(name);
        match backup {
            None => was_prepared,
            Some(to) if is_backup_name(name.as_bytes(), to.as_bytes()) => {
                was_prepared || self.is_young
            }
            Some(_) => existed && self.is_young && is_unfinished_name(self.name),
        }
    }

    /// Returns whether renaming the file over the file `name` saves that one.
    pub(super) fn saves_over(&self, name: &EntryName) -> bool {
        // A new document that replaces its earlier backup is about to be saved itself.
        let becomes_backup = name.as_bytes().starts_with(self.name)
            && may_be_backup_name(self.name, name.as_bytes());
        let is_temporary =
            self.is_young || self.is_named_after(name) && is_temporary_name(self.name);
        is_temporary && !becomes_backup && !is_rotated_name(self.name, name.as_bytes())
    }
}

/// Returns whether renaming `new` over `old` is an editor save.
pub(super) fn is_editor_save(table: &InodeTable, new: InodeNumber, old: InodeNumber) -> bool {
    let (Some(n), Some(o)) = (table.inodes.get(&new), table.inodes.get(&old)) else {
        return false;
    };
    // An uncommitted new file cannot have remote edits, so the id is not worth keeping.
    let known = !o.is_new && o.shown.versions.iter().all(|v| v.content != PENDING_DOT);
    let large = matches!(n.data, InodeContent::Blob { len, chunked, .. } if chunked || len > SMALL_FILE_BYTES_MAX);
    // In an ordered directory nothing is merged, and other nodes must see a new file.
    o.lease.is_none()
        && is_plain(n)
        && is_plain(o)
        && SaveCandidate::of(n).saves_over(&o.shown.name)
        && known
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

impl VolumeFs {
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
                let bytes = self.volume.read(&n.data, 0, u32::MAX)?;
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
                Some(head) if self.volume.is_stored(&head)? => {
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
    /// The file.
    pub(super) id: FileId,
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
        let mut patches = self.patches.clone();
        patches.push(JournalPatch::Open {
            id: self.id,
            base: self.shown.versions.iter().map(|v| v.content).collect(),
            kind: FileKind::File,
            blob: null_oid(),
        });
        let ended = Field::diff_xattrs(&self.shown.xattrs, &BTreeMap::new());
        patches.extend(set_fields(self.id, ended));
        patches
    }
}

/// What comes to a vacated name.
#[derive(Clone, Copy, Debug)]
pub(super) enum NameSuccessor {
    Created,
    Renamed(InodeNumber),
}

/// Remembers that a file is vacating a name, by an unlink or a rename to `to`.
pub(super) fn note_vacated_name(
    volume: &Volume,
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
    let has_version = !i.is_new && i.shown.versions.iter().all(|v| v.content != PENDING_DOT);
    let known = has_version && (is_committed || to.is_none());
    let is_backup = to.is_none_or(|to| may_be_backup_name(at.name.as_bytes(), to.name.as_bytes()));
    let key = (at.dir, at.name.clone());
    if known && is_backup && is_plain(i) {
        let record = table.view.state.record(volume.source(&table.view), i.id());
        let record = record.ok().flatten();
        // While the file's commit runs, the view still has the version that the commit replaces.
        let own = [&i.shown.versions[..], &i.previous_versions[..]].concat();
        let vacated = VacatedName {
            file: FormerFile::new(&i.shown, record.as_ref(), &own),
            moved: to.map(|to| (to.dir, to.name.clone())),
            len: i.data.len(),
            attr: i.attr,
            last_ino: table.next_ino,
        };
        table.vacated.put(key, vacated);
    } else {
        table.vacated.pop(&key);
    }
}

impl VolumeFs {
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

    /// Returns the file to continue if the name was vacated recently, as happens when an editor
    /// saves. The time alone decides nothing: see [`is_backup_name`], [`Self::is_mergeable`] and
    /// [`cellfs_model::merge::separate`].
    pub(super) fn find_resumable_file(
        &self,
        table: &mut InodeTable,
        dir: InodeNumber,
        name: &EntryName,
        successor: NameSuccessor,
    ) -> FsResult<Option<ResumedFile>> {
        let Some(vacated) = table.vacated.pop(&(dir, name.clone())) else {
            return Ok(None);
        };
        let id = vacated.file.shown.id();
        if !vacated.file.is_resumable() {
            return Ok(None);
        }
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
            let stored = !i.shown.blob.is_null() && self.volume.is_stored(&i.shown.blob)?;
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
            let shown = i.shown.clone();
            let attr = i.attr;
            let copy = table.allocate_file_id();
            patches.push(JournalPatch::Meta(RecordChange::Create {
                id: copy,
                parent: shown.parents.first().copied().unwrap_or(FileId::ROOT),
                name: shown.name.clone(),
                kind: shown.kind,
                blob: shown.blob,
            }));
            patches.extend(set_fields(copy, initial_fields(attr, &shown.xattrs)));
            backup = Some((ino, copy));
        }
        let changes = vacated
            .file
            .plan_return(table.inode(dir)?.id(), name, &at_backup);
        patches.extend(changes.into_iter().map(JournalPatch::Meta));
        Ok(Some(ResumedFile {
            id,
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
        let old = &vacated.file.shown;
        let backup = vacated.moved.as_ref().map(|(_, to)| to);
        Ok(match (successor, backup) {
            (NameSuccessor::Created, Some(to)) => {
                is_backup_name(old.name.as_bytes(), to.as_bytes())
            }
            (NameSuccessor::Created, None) => self.is_mergeable(vacated),
            (NameSuccessor::Renamed(ino), _) => {
                let new = table.inode(ino)?;
                let existed = ino <= vacated.last_ino;
                // A backup that returns to its name is the file itself.
                is_plain(new)
                    && new.id() != old.id()
                    && SaveCandidate::of(new).saves_after(&old.name, backup, existed)
            }
        })
    }

    /// Returns whether `successor` saves a replicated file that has just become a backup. That is an edit, so the file
    /// stays replicated even if its name is ignored by now.
    pub(super) fn follows_shared_backup(
        &self,
        at: FolderName<'_>,
        successor: NameSuccessor,
    ) -> FsResult<bool> {
        let mut table = self.volume.lock();
        let Some(vacated) = table.vacated.peek(&(at.dir, at.name.clone())) else {
            return Ok(false);
        };
        let Some((dir, name)) = vacated.moved.clone() else {
            return Ok(false);
        };
        if !vacated.file.is_resumable() || !self.completes_save(&table, vacated, successor)? {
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
            && self.volume.read(&data, 0, u32::MAX).ok().is_none_or(|bytes| is_text(&bytes))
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

/// Gives a new inode the resumed file's identity, and splits off the backup.
pub(super) fn resume(table: &mut InodeTable, ino: InodeNumber, r: ResumedFile) -> FsResult<()> {
    if let Some((aside, id)) = r.backup {
        split_off_file(table, aside, id)?;
    }
    let i = table.inode_mut(ino)?;
    let name = i.shown.name.clone();
    let parents = i.shown.parents.clone();
    i.shown = VisibleEntry {
        name,
        parents,
        xattrs: BTreeMap::new(),
        ..r.shown
    };
    for v in &mut i.shown.versions {
        v.location = PENDING_DOT;
    }
    i.is_new = false;
    table.by_id.insert(r.id, ino);
    Ok(())
}

/// Like [`resume`], for an inode that a rename has brought to the name.
pub(super) fn resume_by_rename(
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
