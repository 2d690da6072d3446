//! Resolves file paths and `.gitattributes` values, for path-based rules.
//!
//! Invariant: results depend only on the view. Threads: any.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cellfs_base::copy_number::{COPIES_ATTRIBUTE, COPIES_XATTR, CopyNumber};
use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::merge_drivers::attributes;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore};

use super::attribute_files::AttributeFileFinder;
use crate::VolumeResult;
pub(crate) use cellfs_commits::view::manifest_heads;

/// Files nested deeper than this limit are treated as having no path.
const DEPTH_MAX: usize = 4096;

/// Resolves paths and attributes in a view, with a per-directory cache.
#[derive(Debug)]
pub struct ViewPathResolver<'a> {
    store: &'a VolumeStore,
    view: &'a View,
    dirs: HashMap<FileId, Option<Arc<Vec<u8>>>>,
    files: AttributeFileFinder,
}

impl<'a> ViewPathResolver<'a> {
    /// Creates a resolver for `view`.
    #[must_use]
    pub fn new(store: &'a VolumeStore, view: &'a View) -> Self {
        Self {
            store,
            view,
            dirs: HashMap::from([(FileId::ROOT, Some(Arc::default()))]),
            files: AttributeFileFinder::new(|_| true),
        }
    }

    /// Returns a file's path from the root without a leading slash, or `None` if the file has no
    /// name.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn path(&mut self, id: FileId) -> VolumeResult<Option<Arc<Vec<u8>>>> {
        let src = self.store.source(self.view);
        let mut below = Vec::new();
        let mut at = id;
        let mut path = loop {
            if let Some(known) = self.dirs.get(&at) {
                break known.clone();
            }
            let place = place_in_state(src, &self.view.state, at)?;
            let Some((parent, name)) = place.filter(|_| below.len() < DEPTH_MAX) else {
                break None;
            };
            below.push((at, name));
            at = parent;
        };
        while let Some((id, name)) = below.pop() {
            path = path.map(|p| {
                let mut longer = p.as_ref().clone();
                if !longer.is_empty() {
                    longer.push(b'/');
                }
                longer.extend_from_slice(name.as_bytes());
                Arc::new(longer)
            });
            if !below.is_empty() {
                self.dirs.insert(id, path.clone());
            }
        }
        Ok(path)
    }

    /// Returns the paths of all names of a file: that of [`Self::path`], and then those of its hard links.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn all_paths(&mut self, id: FileId) -> VolumeResult<Vec<Arc<Vec<u8>>>> {
        let src = self.store.source(self.view);
        let Some(record) = self.view.state.record(src, id)? else {
            return Ok(Vec::new());
        };
        let mut paths = Vec::new();
        for place in self.view.state.name_entries(src, &record)? {
            paths.extend(self.path(place.id)?);
        }
        Ok(paths)
    }

    /// Returns the other paths of the file at a path, if the file has hard links.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn other_names(&mut self, path: &[u8]) -> VolumeResult<Vec<Arc<Vec<u8>>>> {
        let mut paths = Vec::new();
        for id in self.ids_at(&VolumePath::new(path)?)? {
            let record = self.view.state.record(self.store.source(self.view), id)?;
            let target = record.and_then(|record| record.kind()?.link_target());
            paths.extend(self.all_paths(target.unwrap_or(id))?);
        }
        paths.retain(|other| **other != path);
        Ok(paths)
    }

    /// Returns the path that a file had before its last move, if another file is there now.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn refilled_path(&mut self, id: FileId) -> VolumeResult<Option<Arc<Vec<u8>>>> {
        let src = self.store.source(self.view);
        let record = self.view.state.record(src, id)?;
        let Some((parent, name)) =
            record.and_then(|record| record.visible_location()?.prev.clone())
        else {
            return Ok(None);
        };
        let successors = self.view.state.files_at(src, parent, &name)?;
        successors
            .first()
            .map_or(Ok(None), |successor| self.path(*successor))
    }

    /// Returns the number of copies that a file's extended attribute or path sets, and the time of
    /// the file's latest version in milliseconds. An invalid number counts as none.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn copy_number(
        &mut self,
        id: FileId,
        path: &[u8],
    ) -> VolumeResult<(Option<CopyNumber>, u64)> {
        let Some(record) = self.view.state.record(self.store.source(self.view), id)? else {
            return Ok((None, 0));
        };
        let times = self.store.repo.commit_times();
        let stamps = record.all_versions().map(|version| version.stamp);
        let written_ms = stamps.map(|stamp| times.time_of(stamp).ms).max();
        let number = self.copy_number_at(path, own_copy_number(&record))?;
        Ok((number, written_ms.unwrap_or(0)))
    }

    /// Returns a file's `own` number of copies, or else the number that its path sets.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn copy_number_at(
        &mut self,
        path: &[u8],
        own: Option<CopyNumber>,
    ) -> VolumeResult<Option<CopyNumber>> {
        if own.is_some() {
            return Ok(own);
        }
        let text = self.attribute(path, COPIES_ATTRIBUTE)?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    /// Returns the files and directories at a path. Those that were created concurrently can share one.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn ids_at(&self, path: &VolumePath) -> VolumeResult<Vec<FileId>> {
        let src = self.store.source(self.view);
        let mut ids = vec![FileId::ROOT];
        for name in path.names() {
            for parent in std::mem::take(&mut ids) {
                ids.extend(self.view.state.files_at(src, parent, &name)?);
            }
        }
        Ok(ids)
    }

    /// Returns the large files at or below `path`, sorted by path, each under one of its names. Reads only the
    /// records below `path`.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn large_files_below(&mut self, path: &VolumePath) -> VolumeResult<Vec<LargeFileAtPath>> {
        let mut files = if path.is_root() {
            self.scan_large_files()?
        } else {
            self.walk_large_files(path)?
        };
        files.sort_by(|a, b| (&a.path, a.id).cmp(&(&b.path, b.id)));
        Ok(files)
    }

    /// Reads all records in their stored order, which is faster than a walk of the whole volume.
    fn scan_large_files(&mut self) -> VolumeResult<Vec<LargeFileAtPath>> {
        let mut files = Vec::new();
        self.store
            .visit_changed_records(None, self.view, |_, _, record| {
                files.extend(record.and_then(|record| LargeFileAtPath::new(record, &[])));
            })?;

        let mut named = Vec::new();
        for file in files {
            if let Some(path) = self.all_paths(file.id)?.first() {
                let path = path.as_ref().clone();
                named.push(LargeFileAtPath { path, ..file });
            }
        }
        Ok(named)
    }

    fn walk_large_files(&self, path: &VolumePath) -> VolumeResult<Vec<LargeFileAtPath>> {
        let src = self.store.source(self.view);
        let state = &self.view.state;
        let ids = self.ids_at(path)?;
        let mut unvisited = Vec::from_iter(ids.into_iter().map(|id| (id, path.clone())));
        let mut files = Vec::new();
        let mut listed = BTreeSet::new();
        while let Some((id, path)) = unvisited.pop() {
            let Some(record) = state.record(src, id)? else {
                continue;
            };
            let target = record.kind().and_then(FileKind::link_target);
            let target = target
                .map(|id| state.record(src, id))
                .transpose()?
                .flatten();
            let file = LargeFileAtPath::new(target.as_ref().unwrap_or(&record), path.as_bytes());
            files.extend(file.filter(|file| listed.insert(file.id)));
            if record.kind() == Some(FileKind::Dir) {
                let children = state.children(src, id)?.into_iter();
                unvisited.extend(children.map(|(name, child)| (child, path.join(&name))));
            }
        }
        Ok(files)
    }

    /// Returns the value of a git attribute for a path.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn attribute(&mut self, path: &[u8], name: &str) -> VolumeResult<Option<String>> {
        let files = self.files.list(self.view, path)?;
        Ok(attributes::value(&files, path, name))
    }
}

/// Returns the number of copies in a file's extended attribute.
pub(crate) fn own_copy_number(record: &Record) -> Option<CopyNumber> {
    let value = record.fields.xattrs.get(COPIES_XATTR)?.value.as_ref()?;
    str::from_utf8(value).ok()?.parse().ok()
}

/// A file's directory, and its name there.
pub(crate) type ParentAndName = (FileId, EntryName);

/// Returns where a state has a file.
pub(crate) fn place_in_state(
    src: RecordStore<'_>,
    state: &RecordState,
    id: FileId,
) -> RecordResult<Option<ParentAndName>> {
    let entry = state
        .record(src, id)?
        .and_then(|record| record.name_entry());
    Ok(entry.map(|entry| (entry.parent, entry.name)))
}

/// Pairs the removed and the new directories above moved files. `moves` has the old and the new parent of each file.
pub(crate) fn pair_directories(
    store: &VolumeStore,
    [before, after]: [&View; 2],
    moves: BTreeSet<(FileId, FileId)>,
) -> RecordResult<BTreeMap<FileId, FileId>> {
    let place = |view: &View, id| place_in_state(store.source(view), &view.state, id);
    let mut pairs = BTreeMap::new();
    for (mut from, mut to) in moves {
        while !pairs.contains_key(&from)
            && place(after, from)?.is_none()
            && place(before, to)?.is_none()
            && let (Some(old), Some(new)) = (place(before, from)?, place(after, to)?)
        {
            pairs.insert(from, to);
            (from, to) = (old.0, new.0);
        }
    }
    Ok(pairs)
}

/// Returns the file that a change creates or moves, with its new directory and name.
pub(crate) fn new_place(change: &RecordChange) -> Option<(FileId, (FileId, &EntryName))> {
    match change {
        RecordChange::Create {
            id, parent, name, ..
        }
        | RecordChange::Move {
            id, parent, name, ..
        } => Some((*id, (*parent, name))),
        _ => None,
    }
}

/// Returns the names on the way from the root to a file, or `None` if `place_of` leads to no root.
pub(crate) fn names_from_root(
    mut id: FileId,
    place_of: impl Fn(FileId) -> RecordResult<Option<ParentAndName>>,
) -> RecordResult<Option<Vec<EntryName>>> {
    let mut names = Vec::new();
    while id != FileId::ROOT {
        let Some((parent, name)) = place_of(id)?.filter(|_| names.len() < DEPTH_MAX) else {
            return Ok(None);
        };
        names.push(name);
        id = parent;
    }
    names.reverse();
    Ok(Some(names))
}

/// Like [`ViewPathResolver::path`], for one file in any state of the history.
pub(crate) fn path_in_state(
    src: RecordStore<'_>,
    state: &RecordState,
    id: FileId,
) -> RecordResult<Option<Vec<u8>>> {
    let names = names_from_root(id, |id| place_in_state(src, state, id))?;
    Ok(names.map(|names| VolumePath::from_names(&names).as_bytes().to_vec()))
}

/// A large file at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LargeFileAtPath {
    /// The file.
    pub id: FileId,
    /// The path from the root, without a leading slash.
    pub path: Vec<u8>,
    /// The manifest head of the visible version.
    pub head: Oid,
    /// The manifest heads of every version.
    pub heads: Vec<Oid>,
}

impl LargeFileAtPath {
    /// Returns `None` unless the record shows a large file.
    fn new(record: &Record, path: &[u8]) -> Option<Self> {
        if record.kind() != Some(FileKind::Large) {
            return None;
        }
        let heads = manifest_heads(Some(record));
        Some(Self {
            id: record.id,
            path: path.to_vec(),
            head: *heads.first()?,
            heads,
        })
    }
}

/// Returns whether `path` equals or is inside `above`. An empty `above` is the root.
#[must_use]
pub fn is_below(path: &[u8], above: &[u8]) -> bool {
    above.is_empty()
        || path
            .strip_prefix(above)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

/// Returns the names of the deleted directories that existed only for a file that `changes` remove
/// or move. No change names such a directory, but `after` lacks it.
pub(crate) fn find_vanished_dirs(
    src: RecordStore<'_>,
    before: &RecordState,
    after: &RecordState,
    changes: &[RecordChange],
) -> RecordResult<Vec<(FileId, EntryName)>> {
    let mut dirs = BTreeSet::new();
    for change in changes {
        if let RecordChange::Drop { id, .. }
        | RecordChange::Move { id, .. }
        | RecordChange::Unlink { id, .. } = change
        {
            dirs.extend(before.name_entry(src, *id)?.map(|place| place.parent));
        }
    }

    let mut names = Vec::new();
    while let Some(dir) = dirs.pop_first() {
        if let Some(record) = before.record(src, dir)?
            && !record.is_asserted()
            && let Some(place) = record.name_entry()
            && after.record(src, dir)?.is_none()
        {
            dirs.insert(place.parent);
            names.push((place.parent, place.name));
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::is_below;

    #[test]
    fn is_below_compares_whole_components() {
        for (path, above, is) in [
            ("a/b", "a", true),
            ("a", "a", true),
            ("ab", "a", false),
            ("a", "a/b", false),
            ("a", "", true),
        ] {
            assert_eq!(
                is_below(path.as_bytes(), above.as_bytes()),
                is,
                "{path} {above}"
            );
        }
    }
}
