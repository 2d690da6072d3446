//! Finds the level that the attribute `level` gives a path, and the paths of a push or of an edit that have one.
//!
//! The rules of the folder apply to every branch. Invariant: nothing here waits for the worker.
//! Threads: any that may block.

use std::collections::{BTreeMap, BTreeSet};

use bstr::ByteSlice;
use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::Oid;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_commits::view::View;
use cellfs_model::merge_drivers::attributes::{self, GitAttributesFile};
use cellfs_model::record::git_tree::TreeEntry;
use cellfs_model::record::ref_markers::PUSHED;
use cellfs_model::record::{git_commit, git_tree};
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::{LayeredStore, ObjectStore};

use super::attribute_files::AttributeFileFinder;
use super::paths::ViewPathResolver;
use crate::{RequestedRefUpdate, Volume, VolumeResult};

const ATTRIBUTE: &str = "level";
/// The most bytes of paths that are compared for the other branches and the tags of one push. No folder shows
/// those, so nothing else limits the paths to which their trees expand.
const REF_PATH_BYTES_MAX: usize = 32 << 20;

/// Returns whether some `.gitattributes` files may give a path a level.
pub(crate) fn has_level_rule(files: &[GitAttributesFile]) -> bool {
    files.iter().any(|file| file.bytes.contains_str("level="))
}

/// Returns the level that some `.gitattributes` files give a path. An invalid level counts as none.
pub(crate) fn level_in(files: &[GitAttributesFile], path: &[u8]) -> Option<ConsistencyLevel> {
    if !has_level_rule(files) {
        return None;
    }
    let text = attributes::value(files, path, ATTRIBUTE)?;
    ConsistencyLevel::parse_for_folder(&text).ok()
}

/// What a write has left at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrittenContent {
    /// The entry that the folder has there, or its absence.
    InFolder,
    /// A blob of another branch, or of a tag.
    InRef(Oid),
    /// Nothing, in another branch or a tag.
    RemovedFromRef,
}

/// A write to a path whose level waits for other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteWithLevel {
    /// The path.
    pub path: VolumePath,
    /// The level of the path.
    pub level: ConsistencyLevel,
    /// What is at the path now.
    pub content: WrittenContent,
}

/// What a change by path has done at one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EditedPath {
    /// The entry was written, and nothing below it.
    Written(VolumePath),
    /// The entry was deleted or moved away, with all below it.
    Removed(VolumePath),
    /// The entry was moved or copied here, with all below it.
    Arrived(VolumePath),
}

/// Looks up the levels of many paths in one view.
struct ViewLevels<'a> {
    view: &'a View,
    files: AttributeFileFinder,
}

impl<'a> ViewLevels<'a> {
    fn new(view: &'a View) -> Self {
        let files = AttributeFileFinder::new(|_| true);
        Self { view, files }
    }

    /// Returns the level of a path, if that level waits.
    fn find(&mut self, path: &[u8]) -> VolumeResult<Option<ConsistencyLevel>> {
        let files = self.files.list(self.view, path)?;
        Ok(level_in(&files, path).filter(|level| level.waits()))
    }

    /// Adds a write to a path of the folder, if the path has a level.
    fn add_write(&mut self, path: &[u8], writes: &mut Vec<WriteWithLevel>) -> VolumeResult<()> {
        if let Some(level) = self.find(path)? {
            writes.push(WriteWithLevel {
                path: VolumePath::new(path)?,
                level,
                content: WrittenContent::InFolder,
            });
        }
        Ok(())
    }

    /// Like [`Self::add_write`], and also for each file below the path.
    fn add_subtree(
        &mut self,
        path: &VolumePath,
        writes: &mut Vec<WriteWithLevel>,
    ) -> VolumeResult<()> {
        self.add_write(path.as_bytes(), writes)?;
        let view = self.view;
        let objects = &*view.stage;
        let mut tree = view.tree;
        for name in path.names() {
            match git_tree::find(objects, &tree, name.as_bytes())? {
                Some(entry) if entry.is_tree() => tree = entry.id,
                Some(_) => return Ok(()),
                // A repeated deletion finds no files. It waits for a pattern that covers all entries of the directory.
                None => {
                    let level = self.find(&[path.as_bytes(), b"/*"].concat())?;
                    writes.extend(level.map(|level| WriteWithLevel {
                        path: path.clone(),
                        level,
                        content: WrittenContent::InFolder,
                    }));
                    return Ok(());
                }
            }
        }

        let mut budget = usize::MAX;
        visit_differences(objects, None, tree, &mut budget, |below, _| {
            self.add_write(&[path.as_bytes(), below].join(&b'/'), writes)
        })
    }
}

/// Visits each path at which two trees have different files, with its blob in `new`. Each compared path takes its
/// length from `budget`, and the walk ends when that is used up.
fn visit_differences(
    objects: &dyn ObjectStore,
    old: Option<Oid>,
    new: Oid,
    budget: &mut usize,
    mut visit: impl FnMut(&[u8], Option<Oid>) -> VolumeResult<()>,
) -> VolumeResult<()> {
    let mut unvisited = vec![(Vec::new(), [old, Some(new)])];
    while let Some((dir, trees)) = unvisited.pop().filter(|_| *budget > 0) {
        if trees[0] == trees[1] {
            continue;
        }
        let mut pairs: BTreeMap<Vec<u8>, [Option<TreeEntry>; 2]> = BTreeMap::new();
        for (side, tree) in trees.iter().enumerate() {
            let Some(tree) = tree else { continue };
            for entry in git_tree::read(objects, tree)? {
                let pair = pairs.entry(entry.name.clone()).or_default();
                pair[side] = Some(entry);
            }
        }

        for (name, pair) in pairs {
            let mut path = [&dir[..], &name].concat();
            *budget = budget.saturating_sub(path.len());
            if *budget == 0 || pair[0] == pair[1] || path.len() > PATH_BYTES_MAX {
                continue;
            }
            let entries = pair.each_ref().map(Option::as_ref);
            let [old_file, new_file] = entries.map(|entry| entry.filter(|entry| !entry.is_tree()));
            if old_file != new_file {
                let blob = new_file.filter(|entry| entry.mode != git_tree::GITLINK);
                visit(&path, blob.map(|entry| entry.id))?;
            }
            if entries.into_iter().flatten().any(TreeEntry::is_tree) {
                path.push(b'/');
                let subtrees = entries.map(|entry| Some(entry.filter(|entry| entry.is_tree())?.id));
                unvisited.push((path, subtrees));
            }
        }
    }
    Ok(())
}

/// Returns the level of a path in a view, if that level waits for other nodes.
///
/// # Errors
/// Fails if a `.gitattributes` file cannot be read.
pub fn level_at(view: &View, path: &VolumePath) -> VolumeResult<Option<ConsistencyLevel>> {
    ViewLevels::new(view).find(path.as_bytes())
}

/// Lists the paths with a level that some changes by path have written or removed between two views. A change that
/// has altered nothing counts too, because it may repeat one that has missed its level.
///
/// # Errors
/// Fails if a view cannot be read.
pub fn list_edited_levels(
    volume: &Volume,
    before: &View,
    after: &View,
    edits: &[EditedPath],
) -> VolumeResult<Vec<WriteWithLevel>> {
    let mut old_levels = ViewLevels::new(before);
    let mut levels = ViewLevels::new(after);
    let mut paths = ViewPathResolver::new(&volume.store, after);
    let mut writes = Vec::new();
    for edit in edits {
        match edit {
            EditedPath::Removed(path) => old_levels.add_subtree(path, &mut writes)?,
            EditedPath::Arrived(path) => levels.add_subtree(path, &mut writes)?,
            EditedPath::Written(path) => {
                levels.add_write(path.as_bytes(), &mut writes)?;
                for hard_link in paths.other_names(path.as_bytes())? {
                    levels.add_write(&hard_link, &mut writes)?;
                }
            }
        }
    }
    Ok(writes)
}

/// Lists the files with a level that differ between two views.
///
/// # Errors
/// Fails if a view cannot be read.
pub fn list_changed_levels(
    volume: &Volume,
    before: &View,
    after: &View,
) -> VolumeResult<Vec<WriteWithLevel>> {
    list_levels_in_folder(volume, before, after, None)
}

/// Lists the files with a level that the accepted `updates` of a push have written or removed. The push
/// happened between the views `before` and `after`.
///
/// # Errors
/// Fails if the history cannot be read.
pub fn list_pushed_levels(
    volume: &Volume,
    before: &View,
    after: &View,
    updates: &[RequestedRefUpdate],
) -> VolumeResult<Vec<WriteWithLevel>> {
    let table = volume.store.ref_table(after)?;
    let mut writes = Vec::new();
    let mut levels = ViewLevels::new(after);
    let mut budget = REF_PATH_BYTES_MAX;
    for update in updates {
        if update.name == table.default {
            let pushes = table.stored.values(PUSHED).iter();
            let mut own = pushes.filter(|push| Some(push.to) == update.new);
            let dot = own.next().map(|push| push.stamp.dot());
            writes.extend(list_levels_in_folder(volume, before, after, dot)?);
        } else if budget > 0 {
            writes.extend(list_levels_in_ref(
                volume,
                update,
                &mut levels,
                &mut budget,
            )?);
        }
    }
    Ok(writes)
}

/// Lists the files with a level that the push with the commit `dot` has changed in the folder.
fn list_levels_in_folder(
    volume: &Volume,
    before: &View,
    after: &View,
    dot: Option<Dot>,
) -> VolumeResult<Vec<WriteWithLevel>> {
    let objects = LayeredStore::new(before.stage.clone(), after.stage.clone());
    let mut old_levels = ViewLevels::new(before);
    let mut levels = ViewLevels::new(after);
    let mut writes = Vec::new();
    let mut budget = usize::MAX;
    visit_differences(
        &objects,
        Some(before.tree),
        after.tree,
        &mut budget,
        |path, blob| {
            let mut level = levels.find(path)?;
            // A directory that is removed takes its `.gitattributes` along.
            if level.is_none() && blob.is_none() {
                level = old_levels.find(path)?;
            }
            let Some(level) = level else {
                return Ok(());
            };
            let path = VolumePath::new(path)?;
            if !is_written_beside_push(volume, before, after, dot, &path)? {
                let content = WrittenContent::InFolder;
                writes.push(WriteWithLevel {
                    path,
                    level,
                    content,
                });
            }
            Ok(())
        },
    )?;
    Ok(writes)
}

/// Returns whether only other writers have changed the content at a path while the push `dot` ran.
fn is_written_beside_push(
    volume: &Volume,
    before: &View,
    after: &View,
    dot: Option<Dot>,
    path: &VolumePath,
) -> VolumeResult<bool> {
    let Some(dot) = dot else {
        return Ok(false);
    };
    let mut writers = Vec::new();
    for id in ViewPathResolver::new(&volume.store, after).ids_at(path)? {
        if let Some(record) = after.state.record(volume.store.source(after), id)? {
            writers.extend(record.all_versions().map(|version| version.stamp.dot()));
        }
    }
    writers.retain(|writer| !before.contains(&[*writer]));
    Ok(!writers.is_empty() && !writers.contains(&dot))
}

/// Lists the files with a level that an update of another branch, or of a tag, changes.
fn list_levels_in_ref(
    volume: &Volume,
    update: &RequestedRefUpdate,
    levels: &mut ViewLevels<'_>,
    budget: &mut usize,
) -> VolumeResult<Vec<WriteWithLevel>> {
    let repo = &*volume.store.repo;
    let peel = |id: Option<Oid>| id.map_or(Ok(None), |id| closure::peeled_commit(repo, id));
    let Some(new) = peel(update.new)? else {
        return Ok(Vec::new());
    };
    let view = levels.view;
    let mut list_since = |base: Option<Oid>| -> VolumeResult<Vec<WriteWithLevel>> {
        let base = base.map(|base| git_commit::read(repo, &base)).transpose()?;
        let tree = git_commit::read(repo, &new)?.tree;
        let mut writes = Vec::new();
        visit_differences(
            repo,
            base.map(|base| base.tree),
            tree,
            budget,
            |path, blob| {
                if let Some(level) = levels.find(path)?
                    && let Ok(path) = VolumePath::new(path)
                {
                    let content =
                        blob.map_or(WrittenContent::RemovedFromRef, WrittenContent::InRef);
                    writes.push(WriteWithLevel {
                        path,
                        level,
                        content,
                    });
                }
                Ok(())
            },
        )?;
        Ok(writes)
    };
    if let Some(old) = peel(update.old)? {
        return list_since(Some(old));
    }

    // A new ref changes what differs from its fork point. The search for that commit can take long, and most
    // volumes have no level, so the default branch stands in for the fork point at first.
    let shown = volume.store.shown_commit(view)?;
    if list_since(shown)?.is_empty() {
        return Ok(Vec::new());
    }
    let graph = volume.store.graph(repo);
    let own = BTreeSet::from_iter(graph.range(&[new], shown.as_slice())?);
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let mut forks = Vec::new();
    for commit in &own {
        let parents = graph.node(*commit)?.parents;
        forks.extend(parents.iter().filter(|parent| !own.contains(*parent)));
    }
    list_since(graph.independent(&forks)?.first().copied())
}
