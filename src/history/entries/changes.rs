//! What an entry has done to each file, without the changes of the other authors who wrote between its commits.
//!
//! Threads: any that may block.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::merge::diff;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::{FileKind, TypedBlob, XattrName};
use cellfs_storage::git::objects::LayeredStore;
use cellfs_volume::{Volume, VolumeResult};

use super::reports::{FileChangeKind, FileChangeReport};
use super::stop_if_abandoned;

/// Follows one name of a file through moves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NamedFileKey {
    /// The record that has the name, which for a hard link is not the file.
    pub(crate) id: FileId,
    /// The name of a conflict copy, which can share its record with other versions.
    pub(crate) copy: Option<EntryName>,
}

impl NamedFileKey {
    pub(crate) fn of(entry: &VisibleEntry) -> Self {
        let link = entry.link_records.first();
        Self {
            id: link.map_or_else(|| entry.id(), |link| link.id),
            copy: (entry.role != EntryRole::Main).then(|| entry.name.clone()),
        }
    }
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NameInDirectory {
    pub(crate) dir: FileId,
    pub(crate) name: EntryName,
}

/// The attributes that an undo takes back. The time is none of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UndoableAttributes {
    pub(crate) mode: u32,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) xattrs: BTreeMap<XattrName, Vec<u8>>,
}

/// A file or directory in one state of the volume.
#[derive(Clone, Debug)]
pub(crate) struct FileAppearance {
    /// The record that has the name.
    pub(crate) record: FileId,
    /// The record that has the content.
    pub(crate) file: FileId,
    pub(crate) place: NameInDirectory,
    pub(crate) path: VolumePath,
    pub(crate) content: TypedBlob,
    /// The bytes of a merged text, which may be in no pack.
    pub(crate) staged: Option<Arc<Vec<u8>>>,
    pub(crate) attributes: UndoableAttributes,
    pub(crate) mtime: i64,
    pub(crate) has_other_names: bool,
}

impl FileAppearance {
    pub(crate) fn is_dir(&self) -> bool {
        self.content.0 == FileKind::Dir
    }

    pub(crate) fn looks_like(&self, other: &Self) -> bool {
        self.place == other.place
            && self.content == other.content
            && self.attributes == other.attributes
    }
}

/// Returns whether two states of a file, in which the file may be absent, differ at most in their times.
pub(crate) fn look_alike(a: Option<&FileAppearance>, b: Option<&FileAppearance>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => a.looks_like(b),
        _ => a.is_none() && b.is_none(),
    }
}

/// Reads entries of one view, and remembers the paths of its directories.
pub(crate) struct AppearanceReader<'a> {
    pub(crate) at: IntentContext<'a>,
    pub(crate) view: &'a View,
    paths: HashMap<FileId, VolumePath>,
}

impl<'a> AppearanceReader<'a> {
    pub(crate) fn new(volume: &'a Volume, view: &'a View) -> Self {
        let at = IntentContext {
            src: RecordStore::new(&*view.stage, volume.cache()),
            state: &view.state,
        };
        let paths = HashMap::new();
        Self { at, view, paths }
    }

    pub(crate) fn read(&mut self, entry: &VisibleEntry) -> VolumeResult<FileAppearance> {
        let dir = entry.parents.first().copied().unwrap_or(FileId::ROOT);
        if !self.paths.contains_key(&dir) {
            let path = self.at.path_of(dir)?.unwrap_or_default();
            self.paths.insert(dir, path);
        }
        Ok(FileAppearance {
            record: NamedFileKey::of(entry).id,
            file: entry.id(),
            place: NameInDirectory {
                dir,
                name: entry.name.clone(),
            },
            path: self.paths[&dir].join(&entry.name),
            content: entry.content(),
            staged: self.view.stage.staged(&entry.blob).map(|blob| blob.data),
            attributes: UndoableAttributes {
                mode: entry.mode & 0o7777,
                uid: entry.uid,
                gid: entry.gid,
                xattrs: entry.xattrs.clone(),
            },
            mtime: entry.mtime,
            has_other_names: entry.has_other_names(),
        })
    }
}

/// A file before and after some changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileTransition {
    pub(crate) before: Option<FileAppearance>,
    pub(crate) after: Option<FileAppearance>,
}

impl FileTransition {
    pub(crate) fn is_change(&self) -> bool {
        !look_alike(self.before.as_ref(), self.after.as_ref())
    }

    pub(crate) fn sides(&mut self) -> [&mut Option<FileAppearance>; 2] {
        [&mut self.before, &mut self.after]
    }
}

/// Lists the files that differ between two views, if only in their times.
pub(crate) fn compare_views(
    volume: &Volume,
    old: &View,
    new: &View,
) -> VolumeResult<BTreeMap<NamedFileKey, FileTransition>> {
    let both = LayeredStore::new(old.stage.clone(), new.stage.clone());
    let src = RecordStore::new(&both, volume.cache());
    let [mut old_reader, mut new_reader] =
        [old, new].map(|view| AppearanceReader::new(volume, view));

    let mut files = BTreeMap::<_, FileTransition>::new();
    for name in diff::diff(src, &old.state, &new.state, &|_| true)?.names {
        stop_if_abandoned()?;
        if let Some(entry) = &name.before {
            let transition = files.entry(NamedFileKey::of(entry)).or_default();
            transition.before = Some(old_reader.read(entry)?);
        }
        if let Some(entry) = &name.after {
            let transition = files.entry(NamedFileKey::of(entry)).or_default();
            transition.after = Some(new_reader.read(entry)?);
        }
    }
    Ok(files)
}

/// Like [`compare_views`], for the views of a commit's parents and of the commit.
///
/// If a purge has removed the inputs of a merged text, the parents' view has a conflict that the commit never saw.
pub(super) fn compare_with_parents(
    volume: &Volume,
    old: &View,
    new: &View,
) -> VolumeResult<BTreeMap<NamedFileKey, FileTransition>> {
    let mut files = compare_views(volume, old, new)?;
    if old.heads.len() < 2 {
        return Ok(files);
    }
    for transition in files.values_mut() {
        let Some(before) = &mut transition.before else {
            continue;
        };
        let read = |view: &View| view.state.record(volume.source(view), before.file);
        let is_merged_again = read(old)?.zip(read(new)?).is_some_and(|(was, is)| {
            was.content == is.content && was.derived.text.is_none() && is.derived.text.is_some()
        });
        match &transition.after {
            _ if !is_merged_again => {}
            Some(after) => {
                before.content = after.content;
                before.staged.clone_from(&after.staged);
            }
            None => transition.before = None,
        }
    }
    Ok(files)
}

/// The transitions of each file in an entry, oldest first. A file has several if another author has changed it between them.
#[derive(Clone, Debug, Default)]
pub(crate) struct EntryTransitions(pub(crate) BTreeMap<NamedFileKey, Vec<FileTransition>>);

impl EntryTransitions {
    /// Adds what the next commit has done to a file.
    pub(super) fn add(&mut self, key: NamedFileKey, next: FileTransition) {
        let transitions = self.0.entry(key).or_default();
        match transitions.last_mut() {
            Some(last) if look_alike(last.after.as_ref(), next.before.as_ref()) => {
                last.after = next.after;
            }
            _ => transitions.push(next),
        }
    }

    /// Forgets what has come and gone, and takes a new file in the place of a deleted one for an edit.
    pub(crate) fn simplify(&mut self) {
        self.forget_unchanged();
        let mut deleted = HashMap::new();
        let mut created = Vec::new();
        for (key, transitions) in &self.0 {
            let [only] = transitions.as_slice() else {
                continue;
            };
            // A write would reach the other names of a file too.
            match (&only.before, &only.after) {
                (Some(old), None) if !old.has_other_names => {
                    deleted.insert((old.place.clone(), old.is_dir()), key.clone());
                }
                (None, Some(new)) if !new.has_other_names => {
                    created.push(((new.place.clone(), new.is_dir()), key.clone()));
                }
                _ => {}
            }
        }

        for (place, key) in created {
            let old = deleted.remove(&place).and_then(|old| self.0.remove(&old));
            if let (Some(mut old), Some(new)) = (old, self.0.get_mut(&key)) {
                new[0].before = old[0].before.take();
            }
        }
        self.forget_unchanged();
    }

    fn forget_unchanged(&mut self) {
        self.0.retain(|_, transitions| {
            transitions.retain(FileTransition::is_change);
            !transitions.is_empty()
        });
    }

    pub(super) fn describe(&self) -> Vec<FileChangeReport> {
        let mut changes = Vec::new();
        for transitions in self.0.values() {
            let before = transitions.first().and_then(|first| first.before.as_ref());
            let after = transitions.last().and_then(|last| last.after.as_ref());
            changes.extend(describe_transition(before, after));
        }
        tidy_changes(&mut changes);
        changes
    }
}

/// Returns the changes that lead from one state of a file to another.
pub(crate) fn describe_transition(
    before: Option<&FileAppearance>,
    after: Option<&FileAppearance>,
) -> Vec<FileChangeReport> {
    let report = |change, file: &FileAppearance| FileChangeReport {
        path: file.path.clone(),
        change,
        from: None,
        former_path: None,
        directory: file.is_dir(),
    };
    let (Some(old), Some(new)) = (before, after) else {
        let deleted = before.map(|old| report(FileChangeKind::Deleted, old));
        let created = after.map(|new| report(FileChangeKind::Created, new));
        return deleted.into_iter().chain(created).collect();
    };

    let mut changes = Vec::new();
    if old.place != new.place && old.path != new.path {
        changes.push(FileChangeReport {
            from: Some(old.path.clone()),
            ..report(FileChangeKind::Renamed, new)
        });
    }
    if old.content != new.content {
        changes.push(FileChangeReport {
            former_path: (old.path != new.path).then(|| old.path.clone()),
            ..report(FileChangeKind::Edited, new)
        });
    } else if old.attributes != new.attributes {
        changes.push(report(FileChangeKind::Attributes, new));
    }
    changes
}

/// Sorts changes by their paths, and leaves out the new and deleted directories that only hold listed files.
/// Git's own files come last, so that they crowd no document out of a short list.
pub(crate) fn tidy_changes(changes: &mut Vec<FileChangeReport>) {
    changes.sort_by_cached_key(|change| (change.path.names(), change.change));
    let is_implied = |position: usize| {
        let change = &changes[position];
        let is_below = |next: &FileChangeReport| {
            next.path != change.path && next.path.starts_with(&change.path)
        };
        change.directory
            && matches!(
                change.change,
                FileChangeKind::Created | FileChangeKind::Deleted
            )
            && changes.get(position + 1).is_some_and(is_below)
    };
    let mut verdicts = Vec::from_iter((0..changes.len()).map(is_implied)).into_iter();
    changes.retain(|_| verdicts.next() == Some(false));
    changes.sort_by_cached_key(FileChangeReport::is_git_internal);
}
