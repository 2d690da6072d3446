//! Finds all content that a path has had: in records, in git commits, and in exported form.
//!
//! A file brings along the versions from before its arrival at the path, as in `cellfs log`. Versions that a file got
//! after leaving the path are not selected.

use std::collections::{BTreeMap, HashMap, HashSet};

use cellfs_base::commit_time::CommitTimes;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_export::is_wholly_generated;
use cellfs_model::merge::trash::original_id;
use cellfs_model::merge_drivers::attributes;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit::{has_seen, join_seen};
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::git_tree::GITLINK;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::tree_difference::walk_difference;
use cellfs_model::record::{RecordResult, RecordStore, commit, git_commit, git_tree, trie};
use cellfs_programs::{is_shared_memory, sidecar_names};
use cellfs_storage::chunk::pointer::parse_pointer;
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use super::kept::{NODES_BYTES_MAX, contents_of, walk_records};
use super::purge::{content_hash, pointer_id};
use super::{HistoryRemover, git_blob};

/// Where and when one piece of content was first seen.
#[derive(Clone, Debug)]
pub(super) struct FoundContent {
    pub(super) path: VolumePath,
    pub(super) time_ms: u64,
}

/// Content by its blob in git trees.
#[derive(Debug, Default)]
pub(super) struct FoundContents(pub(super) BTreeMap<Oid, FoundContent>);

impl FoundContents {
    pub(super) fn add(&mut self, id: Oid, path: VolumePath, time_ms: u64) {
        let known = self.0.entry(id).or_insert(FoundContent { path, time_ms });
        // git has only whole seconds. The rounding must not make a version older than the record says.
        if time_ms / 1000 < known.time_ms / 1000 {
            known.time_ms = time_ms;
        }
    }
}

/// Returns the paths at which SQLite would keep rows of the database at `path`.
pub fn logs_of(path: &VolumePath) -> Vec<VolumePath> {
    let mut names = path.names();
    let database = names.pop();
    let dir = VolumePath::from_names(&names);
    let sidecars = database.iter().flat_map(sidecar_names);
    let logs = sidecars.filter(|name| !is_shared_memory(name));
    logs.map(|name| dir.join(&name)).collect()
}

/// Follows the records through a history.
struct RecordSearch<'a> {
    src: RecordStore<'a>,
    target: &'a VolumePath,
    times: &'a CommitTimes,
    /// Versions with these dots are not selected.
    known: Vec<(cellfs_base::id::BranchId, u64)>,
    /// The versions of each file that the file has not yet had at the target.
    elsewhere: HashMap<FileId, Vec<(u64, FileKind, Oid)>>,
    /// The id that each item of the trash had before. An id that no file ever had does no harm.
    originals: HashMap<FileId, FileId>,
    /// The files that have been at the target.
    files: HashSet<FileId>,
    found: FoundContents,
}

impl RecordSearch<'_> {
    fn compare(&mut self, before: Oid, state: &RecordState) -> RecordResult<()> {
        let src = self.src;
        let mut places = Vec::new();
        src.visit_changed([before, state.ids], |id, old, record| {
            let Some(record) = record else { return Ok(()) };
            let is_new = |stamp: &Stamp| !has_seen(&self.known, stamp.dot());
            let latest = record
                .all_versions()
                .map(|version| version.stamp)
                .filter(is_new)
                .max();
            for (kind, blob) in contents_of(record) {
                let own = record.all_versions().find(|version| version.blob == blob);
                // Merged text has no stamp, and counts as old as the latest input.
                if let Some(stamp) = own.map(|version| version.stamp).or(latest).filter(is_new) {
                    let version = (self.times.time_of(stamp).ms, kind, blob);
                    self.elsewhere.entry(id).or_default().push(version);
                }
            }
            // An item of the trash has another id than the file that it was.
            let first = record.all_versions().next().filter(|_| old.is_none());
            let original = first.and_then(|version| original_id(id, version.stamp.branch));
            self.originals
                .extend(original.map(|original| (id, original)));

            // The children of a new directory have changed records of their own.
            if record.kind() != Some(FileKind::Dir)
                || old.is_some_and(|old| old.name_entry() != record.name_entry())
            {
                places.extend(state.name_entries(src, record)?);
            }
            Ok(())
        })?;
        let mut dirs = HashMap::new();
        let mut stack = Vec::new();
        for place in places {
            if let std::collections::hash_map::Entry::Vacant(slot) = dirs.entry(place.parent) {
                slot.insert(state.directory_path(src, place.parent)?);
            }
            stack.push((place.id, dirs[&place.parent].join(&place.name)));
        }
        while let Some((id, path)) = stack.pop() {
            // A moved directory above the target can bring files to the target, too.
            if !path.starts_with(self.target) && !self.target.starts_with(&path) {
                continue;
            }
            match state.record(src, id)?.and_then(|record| record.kind()) {
                Some(FileKind::Dir) => {
                    let children = state.children(src, id)?.into_iter();
                    stack.extend(children.map(|(name, id)| (id, path.join(&name))));
                }
                Some(kind) if path.starts_with(self.target) => {
                    self.select(kind.link_target().unwrap_or(id), &path)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn select(&mut self, file: FileId, path: &VolumePath) -> RecordResult<()> {
        self.files.insert(file);
        for (time_ms, kind, blob) in self.elsewhere.remove(&file).unwrap_or_default() {
            let id = git_blob(self.src.objs, kind, blob)?;
            self.found.add(id, path.clone(), time_ms);
        }
        match self.originals.remove(&file) {
            Some(original) => self.select(original, path),
            None => Ok(()),
        }
    }
}

/// Adds the blobs at or below `target` in a tree, skipping the subtrees in `visited`.
pub(super) fn add_blobs_at(
    objs: &dyn ObjectStore,
    tree: Oid,
    time_ms: u64,
    target: &VolumePath,
    visited: &mut HashSet<Oid>,
    found: &mut FoundContents,
) -> RecordResult<()> {
    let names = target.names();
    let top = git_tree::find_path(objs, tree, names.iter().map(EntryName::as_bytes))?;
    let mut stack = Vec::from_iter(top.map(|(mode, id)| (mode, id, target.clone())));
    while let Some((mode, id, path)) = stack.pop() {
        if mode != git_tree::TREE && mode != GITLINK {
            if !is_generated_attributes(objs, &path, &id) {
                found.add(id, path, time_ms);
            }
        } else if mode != GITLINK && visited.insert(id) {
            for entry in git_tree::read(objs, &id)? {
                let below = EntryName::new(entry.name).map(|name| path.join(&name));
                stack.push((entry.mode, entry.id, below.unwrap_or_else(|_| path.clone())));
            }
        }
    }
    Ok(())
}

/// Returns whether a blob is a `.gitattributes` that the export has made. Such a file has only names, which a purge
/// keeps. The export makes the same blob for a later file of the same name, and every node must be able to get it.
fn is_generated_attributes(objs: &dyn ObjectStore, path: &VolumePath, blob: &Oid) -> bool {
    let names = path.names();
    names.last().map(EntryName::as_bytes) == Some(attributes::FILE_NAME.as_bytes())
        && objs
            .get(blob, ObjectKind::Blob)
            .is_ok_and(|bytes| is_wholly_generated(&bytes))
}

/// The part of a history that a purge examines: the commits that the `informed` heads do not have.
pub(super) struct PurgeSearch<'a> {
    remover: &'a HistoryRemover,
    pub(super) view: &'a View,
    informed: &'a [HeadInfo],
    /// The commits with files, oldest first, each with its tree and time.
    commits: Vec<(Oid, Oid, u64)>,
}

impl<'a> PurgeSearch<'a> {
    pub(super) fn new(
        remover: &'a HistoryRemover,
        view: &'a View,
        informed: &'a [HeadInfo],
    ) -> VolumeResult<Self> {
        let objs = &*view.stage;
        let mut tips = view.head_ids();
        // Afterwards the export knows the other form of every commit.
        remover.export.head_commits(view)?;
        for value in view.state.ref_values(remover.store.source(view))? {
            tips.extend(peeled_commit(objs, value)?);
        }
        tips.extend(remover.local_history().roots());
        let hidden: Vec<Oid> = informed.iter().map(|head| head.id).collect();
        let cache = GraphCache::default();
        let mut commits = Vec::new();
        // A conflict copy that no commit has yet exists only in the tree of the view.
        tips.extend(view.commit);
        for id in cache.over(objs).range(&tips, &hidden)?.into_iter().rev() {
            let commit = git_commit::read(objs, &id)?;
            if !commit.is_internal() {
                commits.push((id, commit.tree, remover.store.content_time_ms(&commit)));
            }
        }
        Ok(Self {
            remover,
            view,
            informed,
            commits,
        })
    }

    /// Lists the examined commits with files.
    pub(super) fn commit_ids(&self) -> impl Iterator<Item = Oid> {
        self.commits.iter().map(|(id, ..)| *id)
    }

    /// Finds the content that `target` has had. The rows of a SQLite database are in its logs too.
    pub(super) fn versions_of(
        &self,
        removals: &HistoryRemovals,
        target: &VolumePath,
    ) -> VolumeResult<FoundContents> {
        // Every file of SQLite contains zeros, even if encrypted.
        let is_binary = |id: &Oid| {
            let bytes = self.view.stage.get(id, ObjectKind::Blob);
            bytes.is_ok_and(|bytes| bytes.contains(&0) || parse_pointer(&bytes).is_some())
        };
        let mut found = self.versions_at(removals, target)?;
        let mut own = found
            .0
            .iter()
            .filter(|(_, content)| content.path == *target);
        if own.any(|(id, _)| is_binary(id)) {
            for log in logs_of(target) {
                let versions = self.versions_at(removals, &log)?.0.into_iter();
                for (id, content) in versions.filter(|(id, at)| at.path == log && is_binary(id)) {
                    found.add(id, content.path, content.time_ms);
                }
            }
        }
        Ok(found)
    }

    fn versions_at(
        &self,
        removals: &HistoryRemovals,
        target: &VolumePath,
    ) -> VolumeResult<FoundContents> {
        let mut found = self.search_records(removals, target)?.0;
        let mut visited = HashSet::new();
        // Pushed commits and other branches have no records.
        let objs = &*self.view.stage;
        for (_, tree, time_ms) in &self.commits {
            add_blobs_at(objs, *tree, *time_ms, target, &mut visited, &mut found)?;
        }
        Ok(found)
    }

    /// Finds the content that records had at or below `target`, and the files that have been there.
    pub(super) fn search_records(
        &self,
        removals: &HistoryRemovals,
        target: &VolumePath,
    ) -> VolumeResult<(FoundContents, HashSet<FileId>)> {
        let objs = &*self.view.stage;
        let cache = TrieCache::new(NODES_BYTES_MAX);
        let mut search = RecordSearch {
            src: RecordStore::new(objs, &cache),
            target,
            times: self.remover.store.commit_times(),
            known: join_seen(self.informed.iter().map(|head| head.seen.as_slice())),
            elsewhere: HashMap::new(),
            originals: HashMap::new(),
            files: HashSet::new(),
            found: FoundContents::default(),
        };
        let mut tips = self.view.head_ids();
        tips.extend(self.remover.local_history().roots());
        tips.extend(
            removals
                .snapshots()
                .iter()
                .flat_map(|snapshot| &snapshot.commits),
        );
        let records = walk_records(objs, tips, |record| {
            has_seen(&search.known, record.stamp.dot())
        })?
        .passed;
        let empty = trie::empty::<Record>(search.src)?;
        for record in &records {
            let parent = record.frontier.first().map(|id| commit::state_of(objs, id));
            let before = parent.transpose()?.map_or(empty, |parent| parent.ids);
            search.compare(before, &record.state)?;
        }

        // The view can have merged text that no commit has.
        if let Some(head) = self.view.heads.first() {
            search.compare(head.state.ids, &self.view.state)?;
        }
        Ok((search.found, search.files))
    }

    /// Returns the git-lfs pointers to `originals`, and the blobs to which `originals` point, each with its original.
    pub(super) fn twins_of(&self, originals: &HashSet<Oid>) -> VolumeResult<BTreeMap<Oid, Oid>> {
        let objs = &*self.view.stage;
        let mut twins = BTreeMap::new();
        let mut large_lengths = HashSet::new();
        // An erased original may have been a pointer to content of any length.
        let mut has_erased = false;
        for id in originals {
            if !objs.has(id)? {
                has_erased = true;
                continue;
            }
            let (sha256, len) = content_hash(objs, id)?;
            let pointer = pointer_id(sha256, len);
            if pointer == *id {
                large_lengths.insert(len);
            } else if objs.has(&pointer)? {
                twins.insert(pointer, *id);
            }
        }
        if large_lengths.is_empty() && !has_erased {
            return Ok(twins);
        }

        for blob in self.list_blobs()? {
            let len = self.remover.repo.size(&blob).ok();
            let may_match = has_erased || len.is_none_or(|len| large_lengths.contains(&len));
            if may_match && !originals.contains(&blob) && objs.has(&blob)? {
                let (sha256, len) = content_hash(objs, &blob)?;
                let pointer = pointer_id(sha256, len);
                twins.extend(originals.get(&pointer).map(|pointer| (blob, *pointer)));
            }
        }
        Ok(twins)
    }

    /// Lists the blobs of the examined commits, without the present files of the informed heads.
    fn list_blobs(&self) -> RecordResult<Vec<Oid>> {
        let objs = &*self.view.stage;
        let mut visited = HashSet::new();
        let mut list_unvisited = |mut trees: Vec<Oid>| -> RecordResult<Vec<Oid>> {
            let mut blobs = Vec::new();
            trees.retain(|tree| visited.insert(*tree));
            while let Some(tree) = trees.pop() {
                for entry in git_tree::read(objs, &tree)? {
                    if entry.mode != GITLINK && visited.insert(entry.id) {
                        let list = if entry.is_tree() {
                            &mut trees
                        } else {
                            &mut blobs
                        };
                        list.push(entry.id);
                    }
                }
            }
            Ok(blobs)
        };
        for content in self.informed.iter().filter_map(|head| head.content) {
            list_unvisited(vec![git_commit::read(objs, &content)?.tree])?;
        }
        list_unvisited(self.commits.iter().map(|(_, tree, _)| *tree).collect())
    }

    /// Returns the blobs that stand for the same content as `originals`, each with its original. Such blobs are the
    /// [twins](Self::twins_of), and the forms that clones have in place of an original, such as text with other line
    /// endings.
    pub(super) fn other_forms(&self, originals: &HashSet<Oid>) -> VolumeResult<BTreeMap<Oid, Oid>> {
        let objs = &*self.view.stage;
        let mut forms = self.twins_of(originals)?;
        let mut visited = HashSet::new();
        for (id, tree, _) in &self.commits {
            let Some((exported, _)) = self
                .remover
                .export
                .known(*id)?
                .filter(|(exported, _)| exported != id)
            else {
                continue;
            };
            let roots = [*tree, git_commit::read(objs, &exported)?.tree].map(Some);
            let enters = |trees: [Option<Oid>; 2]| !trees.contains(&None) && visited.insert(trees);
            for entry in walk_difference(objs, roots, enters) {
                if let [Some(own), Some(other)] = entry?.files
                    && own.id != other.id
                    && originals.contains(&own.id)
                {
                    forms.insert(other.id, own.id);
                }
            }
        }
        // Every empty file has this blob, and the blob reveals nothing.
        forms.remove(&id_of(ObjectKind::Blob, b""));
        forms.retain(|id, _| objs.has(id).unwrap_or(false));
        Ok(forms)
    }
}
