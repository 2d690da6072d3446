//! Collects the entries that a plan wants at paths, and turns them into changes of the merged state.
//!
//! Invariants: a path that has its entry already gets no change. A version that the state has is
//! kept by dropping its rivals, so nodes that commit the same plan add no new conflict. Conflict
//! copies that a side already showed stay. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::components;
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::merge::visible::{self, EntryRole, VersionRef, VisibleEntry};
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, NO_BLOB, TypedBlob};
use cellfs_storage::git::objects::{ObjectKind, id_of};

use super::sides::StateRoots;

/// What a plan wants at a path.
enum WantedEntry {
    /// No file, and no directory unless it has entries left.
    Nothing,
    /// The entry of a side. A file that has the content already keeps its metadata.
    Entry(Box<VisibleEntry>),
    /// The file of a side, also with its mode.
    CheckedOut(Box<VisibleEntry>),
    /// A file that neither side has.
    Generated {
        bytes: Vec<u8>,
        mtime: i64,
        /// The file gets those of these permissions that its directory has.
        mode: u32,
    },
}

/// The wanted entries, by their paths from the root of the volume. A later wish replaces an earlier one.
#[derive(Default)]
pub(super) struct TreePatch {
    wanted: BTreeMap<Vec<u8>, WantedEntry>,
    /// The contents that stay as conflict copies where a wish replaces them.
    copies: BTreeSet<TypedBlob>,
}

impl TreePatch {
    pub(super) fn set_entry(&mut self, path: Vec<u8>, entry: Option<VisibleEntry>) {
        let entry = entry.map(Box::new);
        self.wanted
            .insert(path, entry.map_or(WantedEntry::Nothing, WantedEntry::Entry));
    }

    /// Like [`Self::set_entry`], and also gives an unchanged file the entry's mode.
    pub(super) fn check_out(&mut self, path: Vec<u8>, entry: Option<VisibleEntry>) {
        let wanted = entry.map(|entry| WantedEntry::CheckedOut(Box::new(entry)));
        self.wanted
            .insert(path, wanted.unwrap_or(WantedEntry::Nothing));
    }

    pub(super) fn set_bytes(&mut self, path: Vec<u8>, bytes: Vec<u8>, mtime: i64) {
        self.set_file(path, bytes, mtime, false);
    }

    /// Like [`Self::set_bytes`], for a file that may be a program.
    pub(super) fn set_file(
        &mut self,
        path: Vec<u8>,
        bytes: Vec<u8>,
        mtime: i64,
        is_executable: bool,
    ) {
        let mode = if is_executable { 0o777 } else { 0o666 };
        let wanted = WantedEntry::Generated { bytes, mtime, mode };
        self.wanted.insert(path, wanted);
    }

    /// Like [`Self::set_bytes`], with the time and the mode of an earlier version of the file.
    pub(super) fn set_version(&mut self, path: Vec<u8>, bytes: Vec<u8>, earlier: &VisibleEntry) {
        let wanted = WantedEntry::Generated {
            bytes,
            mtime: earlier.mtime,
            mode: earlier.mode,
        };
        self.wanted.insert(path, wanted);
    }

    /// Keeps a side's file as a conflict copy beside the wanted one.
    pub(super) fn keep_as_copy(&mut self, entry: &VisibleEntry) {
        self.copies.insert(entry.content());
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.wanted.extend(other.wanted);
        self.copies.extend(other.copies);
    }

    /// Drops the wishes for files with some contents. Their paths stay as they were joined.
    pub(super) fn leave_out(&mut self, is_unwanted: &dyn Fn(TypedBlob) -> bool) {
        self.wanted.retain(|_, wanted| {
            if let WantedEntry::Generated { bytes, .. } = wanted {
                return !is_unwanted((FileKind::File, id_of(ObjectKind::Blob, bytes)));
            }
            let file = wanted.entry().filter(|entry| entry.kind.has_bytes());
            !file.is_some_and(|file| is_unwanted(file.content()))
        });
    }

    pub(super) fn into_changes(
        self,
        roots: &StateRoots<'_>,
        mint_id: &dyn Fn() -> FileId,
    ) -> RecordResult<Vec<RecordChange>> {
        let mut top = PatchNode::default();
        for (path, wanted) in self.wanted {
            top.insert(&path, wanted);
        }
        let mut writer = PatchWriter {
            at: roots.merged.at,
            sides: roots.sides.each_ref().map(|side| side.at),
            copies: self.copies,
            mint_id,
            changes: Vec::new(),
        };
        let root = PatchedDirectory {
            dirs: vec![FileId::ROOT],
            mode: visible::default_mode(FileKind::Dir),
            owners: Vec::new(),
        };
        writer.patch_directory(&root, &top)?;
        Ok(writer.changes)
    }
}

/// The wishes for one name, and for the names below it.
#[derive(Default)]
struct PatchNode {
    wanted: Option<WantedEntry>,
    children: BTreeMap<EntryName, Self>,
    /// The name must be a directory.
    needs_directory: bool,
}

impl PatchNode {
    fn insert(&mut self, path: &[u8], wanted: WantedEntry) {
        // Paths from refs and indexes are not trusted to be valid.
        let names: Result<Vec<_>, _> = components(path).map(EntryName::new).collect();
        let Ok(names) = names else {
            return;
        };
        let is_present = !matches!(wanted, WantedEntry::Nothing);
        let mut node = self;
        for name in names {
            node.needs_directory |= is_present;
            node = node.children.entry(name).or_default();
        }
        node.needs_directory |= wanted
            .entry()
            .is_some_and(|entry| entry.kind == FileKind::Dir);
        node.wanted = Some(wanted);
    }
}

impl WantedEntry {
    fn entry(&self) -> Option<&VisibleEntry> {
        match self {
            Self::Entry(entry) | Self::CheckedOut(entry) => Some(entry),
            Self::Nothing | Self::Generated { .. } => None,
        }
    }
}

/// A directory, with what new entries take from it.
struct PatchedDirectory {
    dirs: Vec<FileId>,
    mode: u32,
    owners: Vec<MetadataUpdate>,
}

impl PatchedDirectory {
    fn of(entry: &VisibleEntry) -> Self {
        let uid = entry.uid.map(MetadataUpdate::SetUid);
        let gid = entry.gid.map(MetadataUpdate::SetGid);
        Self {
            dirs: entry.dirs.clone(),
            mode: entry.mode,
            owners: uid.into_iter().chain(gid).collect(),
        }
    }
}

/// The file that a name is to have.
struct WantedFile {
    content: TypedBlob,
    mode: u32,
    mtime: i64,
    /// The metadata that only a new file gets.
    attributes: Vec<MetadataUpdate>,
    is_mode_binding: bool,
}

struct PatchWriter<'a> {
    at: IntentContext<'a>,
    sides: [IntentContext<'a>; 2],
    copies: BTreeSet<TypedBlob>,
    mint_id: &'a dyn Fn() -> FileId,
    changes: Vec<RecordChange>,
}

impl PatchWriter<'_> {
    /// Patches the names of a directory. Returns those that have no entry afterwards.
    fn patch_directory(
        &mut self,
        dir: &PatchedDirectory,
        node: &PatchNode,
    ) -> RecordResult<BTreeSet<EntryName>> {
        let mut vacated = BTreeSet::new();
        for (name, child) in &node.children {
            if self.patch_name(dir, name, child)? {
                vacated.insert(name.clone());
            }
        }
        Ok(vacated)
    }

    /// Returns whether the name has no entry afterwards.
    fn patch_name(
        &mut self,
        parent: &PatchedDirectory,
        name: &EntryName,
        node: &PatchNode,
    ) -> RecordResult<bool> {
        let dirs = &parent.dirs;
        let target = EntryTarget { dirs, name };
        let mut files = visible::entries_for_name(self.at.src, self.at.state, dirs, name)?;
        let position = files.iter().position(|entry| entry.kind == FileKind::Dir);
        let existing = position.map(|position| files.remove(position));

        if node.needs_directory {
            if node.wanted.is_some() {
                self.patch_file(target, files, None)?;
            }
            let dir = match existing {
                Some(entry) => PatchedDirectory::of(&entry),
                None => self.create_directory(parent, target, node),
            };
            self.patch_directory(&dir, node)?;
            return Ok(false);
        }

        if let Some(entry) = existing {
            let vacated = self.patch_directory(&PatchedDirectory::of(&entry), node)?;
            if node.wanted.is_none() || !self.remove_if_emptied(&entry, &vacated)? {
                return Ok(false);
            }
        }
        let Some(wanted) = &node.wanted else {
            return Ok(false);
        };
        let wanted = self.describe(parent, wanted)?;
        let has_copies = self.patch_file(target, files, wanted.as_ref())?;
        Ok(wanted.is_none() && !has_copies)
    }

    fn create_directory(
        &mut self,
        parent: &PatchedDirectory,
        target: EntryTarget<'_>,
        node: &PatchNode,
    ) -> PatchedDirectory {
        let id = (self.mint_id)();
        let model = node.wanted.as_ref().and_then(WantedEntry::entry);
        let mut dir = match model.filter(|entry| entry.kind == FileKind::Dir) {
            Some(entry) => PatchedDirectory::of(entry),
            None => PatchedDirectory {
                dirs: Vec::new(),
                mode: parent.mode,
                owners: parent.owners.clone(),
            },
        };
        dir.dirs = vec![id];
        self.changes
            .extend(intent::create(target, id, (FileKind::Dir, NO_BLOB)));
        self.set_fields(id, [MetadataUpdate::SetMode(dir.mode)]);
        self.set_fields(id, dir.owners.clone());
        dir
    }

    fn remove_if_emptied(
        &mut self,
        dir: &VisibleEntry,
        vacated: &BTreeSet<EntryName>,
    ) -> RecordResult<bool> {
        let mut records = Vec::new();
        for id in &dir.dirs {
            let children = self.at.state.children(self.at.src, *id)?;
            if children.iter().any(|(name, _)| !vacated.contains(name)) {
                return Ok(false);
            }
            records.extend(self.at.record(*id)?);
        }
        self.changes
            .extend(records.iter().map(RecordChange::drop_all));
        Ok(true)
    }

    fn describe(
        &self,
        parent: &PatchedDirectory,
        wanted: &WantedEntry,
    ) -> RecordResult<Option<WantedFile>> {
        Ok(match wanted {
            WantedEntry::Nothing => None,
            WantedEntry::Entry(entry) | WantedEntry::CheckedOut(entry) => Some(WantedFile {
                content: entry.content(),
                mode: entry.mode,
                mtime: entry.mtime,
                attributes: intent::attributes_of(entry),
                is_mode_binding: matches!(wanted, WantedEntry::CheckedOut(_)),
            }),
            WantedEntry::Generated { bytes, mtime, mode } => {
                let blob = self.at.src.objs.put(ObjectKind::Blob, bytes.clone())?;
                Some(WantedFile {
                    content: (FileKind::File, blob),
                    mode: parent.mode & mode,
                    mtime: *mtime,
                    attributes: parent.owners.clone(),
                    is_mode_binding: false,
                })
            }
        })
    }

    /// Leaves only the wanted file of `entries`, and the older conflict copies. Returns whether
    /// there are such copies.
    fn patch_file(
        &mut self,
        target: EntryTarget<'_>,
        entries: Vec<VisibleEntry>,
        wanted: Option<&WantedFile>,
    ) -> RecordResult<bool> {
        let (old_copies, rivals) = self.split_old_copies(target, entries, wanted)?;
        let is_right = match (rivals.as_slice(), wanted) {
            ([], None) => old_copies.iter().all(|copy| copy.role != EntryRole::Main),
            ([only], Some(wanted)) => {
                let has_mode = only.mode == wanted.mode || !wanted.is_mode_binding;
                only.content() == wanted.content && has_mode && !self.is_marked(only)?
            }
            _ => false,
        };
        let is_outranked = old_copies.iter().any(|copy| copy.role == EntryRole::Main);
        if is_right && !is_outranked {
            return Ok(!old_copies.is_empty());
        }

        for version in old_copies.iter().flat_map(|copy| &copy.versions) {
            self.changes.push(RecordChange::MarkCopy {
                id: version.id,
                content: version.content,
                location: version.location,
            });
        }
        self.replace_rivals(target, rivals, wanted)?;
        Ok(!old_copies.is_empty())
    }

    /// Separates the entries that a side showed as conflict copies, or that the plan keeps as such,
    /// from the others. The sides may differ in which version has the name, and a plan looks only at
    /// that version.
    fn split_old_copies(
        &self,
        target: EntryTarget<'_>,
        entries: Vec<VisibleEntry>,
        wanted: Option<&WantedFile>,
    ) -> RecordResult<(Vec<VisibleEntry>, Vec<VisibleEntry>)> {
        let mut copies = self.copies.clone();
        for side in self.sides {
            let shown = visible::entries_for_name(side.src, side.state, target.dirs, target.name)?;
            let shown_copies = shown.iter().filter(|entry| entry.role != EntryRole::Main);
            copies.extend(shown_copies.map(VisibleEntry::content));
        }

        let mut old_copies = Vec::new();
        let mut rivals = Vec::new();
        for entry in entries {
            // The join may have merged the text of a copy with a newer version.
            let mut has_copy = copies.contains(&entry.content());
            for version in &entry.versions {
                let content = self.unmarked_content(version)?;
                has_copy |= content.is_some_and(|content| copies.contains(&content));
            }
            if has_copy && wanted.is_none_or(|wanted| wanted.content != entry.content()) {
                old_copies.push(entry);
            } else {
                rivals.push(entry);
            }
        }
        Ok((old_copies, rivals))
    }

    /// Returns whether an entry would stay a conflict copy even without a rival.
    fn is_marked(&self, entry: &VisibleEntry) -> RecordResult<bool> {
        if entry.role == EntryRole::Main {
            return Ok(false);
        }
        for version in &entry.versions {
            if self.unmarked_content(version)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the content that a version had before any merge, unless it is marked as a copy.
    fn unmarked_content(&self, wanted: &VersionRef) -> RecordResult<Option<TypedBlob>> {
        let record = self.at.record(wanted.id)?;
        let mut versions = record.iter().flat_map(|record| record.visible_versions());
        let version = versions.find(|version| version.stamp.dot() == wanted.content);
        let version = version.filter(|version| !version.copy_at.contains(&wanted.location));
        Ok(version.map(|version| (version.kind, version.blob)))
    }

    fn replace_rivals(
        &mut self,
        target: EntryTarget<'_>,
        rivals: Vec<VisibleEntry>,
        wanted: Option<&WantedFile>,
    ) -> RecordResult<()> {
        let mut kept = BTreeSet::new();
        let mut dropped: Vec<VersionRef> = Vec::new();
        for mut entry in rivals {
            // Other names share the versions of a hard link, so only this name may go.
            if entry.has_other_names() {
                let of = entry.name.clone();
                entry.role = EntryRole::Copy { of };
                self.changes.extend(intent::delete(self.at, &entry)?);
                continue;
            }
            for version in entry.versions {
                let content = self.unmarked_content(&version)?;
                if wanted.is_some_and(|wanted| content == Some(wanted.content)) {
                    kept.insert(version.id);
                } else {
                    dropped.push(version);
                }
            }
        }

        if let Some(wanted) = wanted {
            if kept.is_empty() {
                let id = self.write_file(target, &mut dropped, wanted);
                let mode = MetadataUpdate::SetMode(wanted.mode);
                self.set_fields(id, [mode, MetadataUpdate::SetMtime(wanted.mtime)]);
            }
            for id in kept {
                self.restore_fields(id, wanted)?;
            }
        }
        self.drop_versions(&dropped)
    }

    /// Gives a file that keeps its version the mode and the time that it had with that version.
    fn restore_fields(&mut self, id: FileId, wanted: &WantedFile) -> RecordResult<()> {
        let fields = self.at.record(id)?.unwrap_or_default().fields;
        if fields.mode.map(|mode| mode.value) != Some(wanted.mode) {
            self.set_fields(id, [MetadataUpdate::SetMode(wanted.mode)]);
        }
        if fields.mtime.map(|mtime| mtime.value) != Some(wanted.mtime) {
            self.set_fields(id, [MetadataUpdate::SetMtime(wanted.mtime)]);
        }
        Ok(())
    }

    /// Writes the content over the first file of `rivals`, whose versions then leave the list.
    /// Creates a file if there is none.
    fn write_file(
        &mut self,
        target: EntryTarget<'_>,
        rivals: &mut Vec<VersionRef>,
        wanted: &WantedFile,
    ) -> FileId {
        if let Some(id) = rivals.first().map(|version| version.id) {
            self.changes
                .push(intent::write_versions(id, rivals, wanted.content));
            rivals.retain(|version| version.id != id);
            return id;
        }
        let id = (self.mint_id)();
        self.changes
            .extend(intent::create(target, id, wanted.content));
        self.set_fields(id, wanted.attributes.clone());
        id
    }

    fn drop_versions(&mut self, versions: &[VersionRef]) -> RecordResult<()> {
        for id in intent::files_of(versions) {
            let Some(record) = self.at.record(id)? else {
                continue;
            };
            let own = versions.iter().filter(|version| version.id == id);
            let dots = Vec::from_iter(own.map(|version| version.content));
            self.changes
                .push(if dots.len() >= record.visible_versions().len() {
                    RecordChange::drop_all(&record)
                } else {
                    RecordChange::drop_versions(id, dots)
                });
        }
        Ok(())
    }

    fn set_fields(&mut self, id: FileId, fields: impl IntoIterator<Item = MetadataUpdate>) {
        let set = |field| RecordChange::Field { id, field };
        self.changes.extend(fields.into_iter().map(set));
    }
}
