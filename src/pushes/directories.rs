//! Decides what follows a directory that a push renames as a whole.
//!
//! The directory is *moved* if that reveals nothing. It then keeps its id, so its empty directories,
//! its local paths and the concurrent work of other nodes follow. Otherwise it is *split*: the push
//! makes a new directory, and [`super::split_directories`] carries over what may follow.
//!
//! Invariant: a file that clones lack gets a new path only if `.gitignore` names that path, and if
//! every token for that path covers the old one. Threads: the volume's.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_commits::VolumeResult;
use cellfs_commits::chain::PreparedCommit;
use cellfs_commits::view::View;
use cellfs_export::{CloneFilter, IgnoredNames};
use cellfs_model::merge::directory_renames::{
    DirectoryRename, SortedRenames, find_directory_renames, sort_renames,
};
use cellfs_model::merge::git_import::lookup_git_path;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::merge::{escape, visible};
use cellfs_model::record::git_commit;
use cellfs_model::record::model::FileKind;

use super::ReceiverSession;
use super::import::BranchUpdate;
use super::split_directories::{SplitDirectories, SplitDirectory};

/// Tells a volume which of its paths the links and tokens are confined to. Must not block.
pub trait TokenPaths: std::fmt::Debug + Send + Sync {
    /// Returns the paths of the tokens that are valid now.
    fn token_paths(&self) -> Vec<VolumePath>;
}

/// What becomes of the directories that a push renames.
#[derive(Default)]
pub(super) struct DirectoryPlan {
    pub(super) moves: Vec<DirectoryRename>,
    pub(super) splits: SplitDirectories,
}

/// A renamed directory that the folder still has.
struct RenamedDirectory<'a> {
    rename: &'a DirectoryRename,
    id: FileId,
    /// The two paths in the folder, which may have renamed directories since the pusher's state.
    old_path: VolumePath,
    new_path: VolumePath,
}

impl ReceiverSession<'_> {
    /// Finds the directories that an update renames, and decides about each.
    pub(super) fn plan_directories(
        &self,
        update: &BranchUpdate,
        view: &View,
        stamp: Stamp,
    ) -> VolumeResult<DirectoryPlan> {
        let scratch = Arc::new(view.new_stage());
        scratch.absorb(&update.base.stage);
        let exported = self.export.exported_tree(&*scratch, &update.base)?;
        let pushed = git_commit::read(&*scratch, &update.commit)?.tree;
        let renames = find_directory_renames(&*scratch, exported, pushed)?;
        if renames.is_empty() {
            return Ok(DirectoryPlan::default());
        }
        let sort = |renames: &[DirectoryRename]| {
            if update.ahead.commits.is_empty() {
                return sort_renames(&*scratch, update.base.tree, renames);
            }
            // The records that are still to come say which directories their author has moved.
            Ok(SortedRenames {
                moves: Vec::new(),
                impossible: renames.to_vec(),
            })
        };

        // Only the result shows which rules apply at the new paths: rule files move too, and both the
        // push and the folder may have changed them.
        let all = sort(&renames)?;
        let changes = self.file_changes(update, view, &scratch, &all.moves)?;
        let mut trial = PreparedCommit::checkpoint(view, stamp, 0);
        let context = self.store.commit_context();
        trial.apply(&context, view, &scratch, &changes.changes)?;
        let result = View {
            state: trial.state,
            tree: trial.tree,
            stage: scratch.clone(),
            ..view.clone()
        };

        let src = self.store.source_of(&*scratch);
        let states = [&update.base.state, &view.state, &result.state];
        let [base, before, after] = states.map(|state| IntentContext { src, state });
        let mut directories = Vec::new();
        for rename in &renames {
            let is_moved = all.impossible.binary_search(rename).is_err();
            directories.extend(locate(rename, [base, before, after], is_moved)?);
        }
        let paths = directories.iter();
        let paths = paths.map(|dir| (dir.old_path.clone(), dir.new_path.clone()));
        let mut survey = HiddenFileSurvey {
            folder: before,
            token_paths: self.tokens.map(TokenPaths::token_paths).unwrap_or_default(),
            old_filters: FilterCache::new(self.export.clone_filter(view, &[])?),
            new_filters: FilterCache::new(CloneFilter::of_rules(result.clone())?),
            renamed: directories.iter().map(|dir| dir.id).collect(),
            new_paths: HashMap::from_iter(paths),
            doubtful: HashSet::new(),
            staying: BTreeSet::new(),
        };
        let mut empty_directories = Vec::new();
        for dir in &directories {
            empty_directories.push(survey.examine(dir)?);
        }

        let HiddenFileSurvey {
            staying, doubtful, ..
        } = survey;
        let held = directories.iter();
        let held = held.filter(|dir| staying.contains(&dir.id) || doubtful.contains(&dir.id));
        let held = BTreeSet::from_iter(held.map(|dir| dir.rename));
        let free = renames.iter().filter(|rename| !held.contains(rename));
        let sorted = sort(&Vec::from_iter(free.cloned()))?;
        let mut splits = Vec::new();
        for (dir, empty_directories) in directories.into_iter().zip(empty_directories) {
            if held.contains(dir.rename) || sorted.impossible.binary_search(dir.rename).is_ok() {
                splits.push(SplitDirectory {
                    id: dir.id,
                    new_path: dir.new_path,
                    empty_directories,
                });
            }
        }
        Ok(DirectoryPlan {
            moves: sorted.moves,
            splits: SplitDirectories { splits, staying },
        })
    }
}

/// Finds a renamed directory in the pusher's state, and in the folder before and after the push.
fn locate<'a>(
    rename: &'a DirectoryRename,
    [base, before, after]: [IntentContext<'_>; 3],
    is_moved: bool,
) -> VolumeResult<Option<RenamedDirectory<'a>>> {
    let found = lookup_git_path(base, &rename.from)?;
    let Some(id) = found.and_then(|entry| entry.dirs.first().copied()) else {
        return Ok(None);
    };
    let Some(old_path) = before.path_of(id)? else {
        return Ok(None);
    };
    let new_path = match after.path_of(id)? {
        Some(path) if is_moved => path,
        _ => {
            let names = rename.to.split(|byte| *byte == b'/').map(escape::unescape);
            // The import refuses a name that is not valid.
            VolumePath::new(&Vec::from_iter(names).join(&b'/')).unwrap_or_default()
        }
    };
    Ok(Some(RenamedDirectory {
        rename,
        id,
        old_path,
        new_path,
    }))
}

/// The filters of directories, so that the renames in one wide directory read it once.
struct FilterCache {
    root: CloneFilter,
    by_path: HashMap<VolumePath, CloneFilter>,
}

impl FilterCache {
    fn new(root: CloneFilter) -> Self {
        let by_path = HashMap::new();
        Self { root, by_path }
    }

    fn at(&mut self, path: &VolumePath) -> VolumeResult<CloneFilter> {
        let mut filter = self.root.clone();
        let mut reached = VolumePath::default();
        for name in path.names() {
            reached = reached.join(&name);
            filter = match self.by_path.entry(reached.clone()) {
                Entry::Occupied(known) => known.get().clone(),
                Entry::Vacant(slot) => slot.insert(filter.enter(name.as_bytes())?).clone(),
            };
        }
        Ok(filter)
    }
}

/// Finds the files that must keep their paths.
struct HiddenFileSurvey<'a> {
    folder: IntentContext<'a>,
    token_paths: Vec<VolumePath>,
    old_filters: FilterCache,
    new_filters: FilterCache,
    /// Each of these directories has an examination of its own.
    renamed: HashSet<FileId>,
    /// Their new paths, by the old ones.
    new_paths: HashMap<VolumePath, VolumePath>,
    /// The directories that may get a file which is ignored only at the old path.
    doubtful: HashSet<FileId>,
    /// The files that must keep their paths, and the directories that have or may get such a file.
    staying: BTreeSet<FileId>,
}

impl HiddenFileSurvey<'_> {
    /// Examines the files below a directory. Returns the empty directories there.
    fn examine(&mut self, dir: &RenamedDirectory<'_>) -> VolumeResult<Vec<FileId>> {
        self.guard_unknown_files(dir)?;

        let IntentContext { src, state } = self.folder;
        let ids = visible::unified_dir_ids(src, state, dir.id)?;
        let mut pending = vec![(ids, dir.old_path.clone(), dir.new_path.clone())];
        let mut empty_directories = Vec::new();
        while let Some((ids, old_dir, new_dir)) = pending.pop() {
            let entries = self.folder.list(&ids)?;
            if entries.is_empty() {
                empty_directories.extend(ids);
                continue;
            }
            let old_filter = self.old_filters.at(&old_dir)?;
            let new_filter = self.new_filters.at(&new_dir)?;
            for entry in entries {
                let old_path = old_dir.join(&entry.name);
                let new_path = new_dir.join(&entry.name);
                if entry.kind == FileKind::Dir {
                    if !entry.dirs.iter().any(|id| self.renamed.contains(id)) {
                        pending.push((entry.dirs, old_path, new_path));
                    }
                    continue;
                }
                let is_directory = false;
                let is_hidden =
                    |filter: &CloneFilter| filter.hides(entry.name.as_bytes(), is_directory);
                let mut tokens = self.token_paths.iter();
                let is_further = |token: &VolumePath| {
                    new_path.starts_with(token) && !old_path.starts_with(token)
                };
                if is_hidden(&old_filter) && (!is_hidden(&new_filter) || tokens.any(is_further)) {
                    self.keep(&entry)?;
                }
            }
        }
        Ok(empty_directories)
    }

    /// Keeps a directory if its move could reveal an ignored file that is still on another node.
    fn guard_unknown_files(&mut self, dir: &RenamedDirectory<'_>) -> VolumeResult<()> {
        let RenamedDirectory {
            old_path, new_path, ..
        } = dir;
        let mut old_names = old_path.names();
        let mut new_names = new_path.names();
        let keeps_name = old_names.pop() == new_names.pop();
        let parents_new_path = self.new_paths.get(&VolumePath::from_names(&old_names));
        let follows_parent =
            keeps_name && parents_new_path == Some(&VolumePath::from_names(&new_names));
        let reaches_further_token = self.token_paths.iter().any(|token| {
            let overlaps = new_path.starts_with(token) || token.starts_with(new_path);
            overlaps && !old_path.starts_with(token)
        });

        // The samples of the parent have covered its subdirectories.
        let parent = self.folder.state.name_entry(self.folder.src, dir.id)?;
        let is_parent_doubtful = parent.is_some_and(|place| self.doubtful.contains(&place.parent));
        if follows_parent && !is_parent_doubtful && !reaches_further_token {
            return Ok(());
        }
        let new_filter = self.new_filters.at(new_path)?;
        let names = self.old_filters.at(old_path)?.compare_rules(&new_filter);
        if names == IgnoredNames::Released {
            self.doubtful.insert(dir.id);
        }
        if names != IgnoredNames::None && reaches_further_token {
            self.keep_with_ancestors(dir.id)?;
        }
        Ok(())
    }

    fn keep(&mut self, file: &VisibleEntry) -> VolumeResult<()> {
        self.staying.insert(file.id());
        for parent in &file.parents {
            self.keep_with_ancestors(*parent)?;
        }
        Ok(())
    }

    fn keep_with_ancestors(&mut self, mut dir: FileId) -> VolumeResult<()> {
        let IntentContext { src, state } = self.folder;
        while !self.staying.contains(&dir)
            && let Some(place) = state.name_entry(src, dir)?
        {
            self.staying.insert(dir);
            self.staying
                .extend(visible::unified_dir_ids(src, state, dir)?);
            dir = place.parent;
        }
        Ok(())
    }
}
