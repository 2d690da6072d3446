//! Decides by path what clones leave out, for clients that read single files with a read token.
//!
//! A path is hidden if any of the given commits hides the path. A commit hides a file that its
//! export lacks, and a name outside the commit that its `.gitignore` rules match. Callers run on
//! threads that may block: the first call exports the history, as the first clone does.

use std::collections::BTreeSet;
use std::rc::Rc;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::escape::unescape;
use cellfs_model::record::git_commit;
use cellfs_storage::git::objects::ObjectStore;

use super::HistoryExport;
use super::index::{ExportStatus, ExportedCommit};
use super::listing::{self, TreeListing};
use super::rules::DirectoryRules;

/// One directory of one commit.
struct FilteredDirectory {
    content: TreeListing,
    /// `None` for a commit that was served before the export existed. Only its rules apply.
    exported: Option<TreeListing>,
    rules: DirectoryRules,
}

impl FilteredDirectory {
    fn read(
        objects: &dyn ObjectStore,
        content: Option<Oid>,
        exported: Option<Option<Oid>>,
        mut rules: DirectoryRules,
    ) -> VolumeResult<Self> {
        let read = |tree| -> VolumeResult<TreeListing> {
            let entries = listing::read(objects, tree)?.into_iter();
            Ok(entries
                .map(|(name, entry)| (unescape(&name), entry))
                .collect())
        };
        let content = read(content)?;
        rules.load(objects, &content)?;
        Ok(Self {
            content,
            exported: exported.map(read).transpose()?,
            rules,
        })
    }

    fn hides(&self, name: &[u8], is_directory: bool) -> bool {
        // The last commit may be from before the cell's switch, and clones then still have its trashes.
        if self.rules.hides_as_trash(name, is_directory) {
            return true;
        }
        let has = |entries: &TreeListing, name: &[u8]| {
            let entry = entries.get(name);
            entry.is_some_and(|entry| entry.is_tree() == is_directory)
        };
        let is_named =
            || self.rules.ignores(name, is_directory) || self.rules.withholds(name, is_directory);
        let Some(exported) = &self.exported else {
            return is_named();
        };
        // A conflict copy may be newer than the commit, and is as secret as its original.
        let is_withheld = |name: &[u8]| has(&self.content, name) && !has(exported, name);
        let original = listing::original_name(name);
        let is_withheld = is_withheld(name) || original.is_some_and(|name| is_withheld(&name));
        !has(exported, name) && (is_withheld && !is_directory || is_named())
    }
}

/// Tells which entries of one directory clones leave out.
#[derive(Clone)]
pub struct CloneFilter {
    view: View,
    commits: Rc<[FilteredDirectory]>,
    /// One of the commits keeps files that no pattern names out of clones.
    is_withholding: bool,
}

cellfs_base::opaque_debug!(CloneFilter);

/// What becomes of the names that are ignored in one directory, if they move to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredNames {
    /// No name is ignored.
    None,
    /// All ignored names stay ignored.
    StayIgnored,
    /// Some name is no longer ignored.
    Released,
}

impl CloneFilter {
    /// Returns a filter for the root of a view that has no commit yet. Only the view's rules apply.
    pub fn of_rules(view: View) -> VolumeResult<Self> {
        let rules = DirectoryRules::default();
        let root = FilteredDirectory::read(&*view.stage, Some(view.tree), None, rules)?;
        let commits = Rc::new([root]);
        Ok(Self {
            view,
            commits,
            is_withholding: false,
        })
    }

    /// Compares the rules of the directory with those of `target`, on a sample for each pattern.
    pub fn compare_rules(&self, target: &Self) -> IgnoredNames {
        let ignores = |filter: &Self, path: &[Vec<u8>]| {
            let mut commits = filter.commits.iter();
            commits.any(|commit| commit.rules.hides_file_at(path))
        };
        let both = self.commits.iter().chain(target.commits.iter());
        let samples = BTreeSet::from_iter(both.flat_map(|commit| commit.rules.sample_paths()));
        let mut ignored = samples.iter().filter(|path| ignores(self, path)).peekable();
        if ignored.peek().is_none() {
            IgnoredNames::None
        } else if ignored.all(|path| ignores(target, path)) {
            IgnoredNames::StayIgnored
        } else {
            IgnoredNames::Released
        }
    }

    /// Returns whether clones leave out an entry of the directory.
    #[must_use]
    pub fn hides(&self, name: &[u8], is_directory: bool) -> bool {
        self.commits
            .iter()
            .any(|commit| commit.hides(name, is_directory))
    }

    /// Returns whether a pattern names a file of the directory. A hidden file has none while its `.gitignore` is missing.
    #[must_use]
    pub fn names_file(&self, name: &[u8]) -> bool {
        let mut commits = self.commits.iter();
        commits.any(|commit| commit.rules.hides_file_at(&[name.to_vec()]))
    }

    /// Returns whether hidden files may have lost their patterns. Otherwise only a purge hides a file that no pattern names.
    #[must_use]
    pub fn is_withholding(&self) -> bool {
        self.is_withholding
    }

    /// Returns whether the directory itself has a `.gitignore`.
    #[must_use]
    pub fn has_ignore_file(&self) -> bool {
        let mut commits = self.commits.iter();
        commits.any(|commit| commit.content.contains_key(listing::IGNORE_FILE))
    }

    /// Returns the filter of a subdirectory.
    ///
    /// # Errors
    /// Fails if a tree cannot be read.
    pub fn enter(&self, name: &[u8]) -> VolumeResult<Self> {
        let enter = |dir: &FilteredDirectory| {
            FilteredDirectory::read(
                &*self.view.stage,
                listing::subtree(&dir.content, name),
                dir.exported
                    .as_ref()
                    .map(|listing| listing::subtree(listing, name)),
                dir.rules.enter(name),
            )
        };
        Ok(Self {
            view: self.view.clone(),
            commits: self.commits.iter().map(enter).collect::<Result<_, _>>()?,
            is_withholding: self.is_withholding,
        })
    }

    /// Returns the filter of the directory at a path below this directory.
    ///
    /// # Errors
    /// Fails if a tree cannot be read.
    pub fn at(&self, path: &VolumePath) -> VolumeResult<Self> {
        path.names()
            .iter()
            .try_fold(self.clone(), |dir, name| dir.enter(name.as_bytes()))
    }

    /// Returns whether clones leave out a path below the directory.
    ///
    /// # Errors
    /// Fails if a tree cannot be read.
    pub fn hides_path(&self, path: &VolumePath, is_directory: bool) -> VolumeResult<bool> {
        let mut names = path.names();
        let Some(last) = names.pop() else {
            return Ok(false);
        };
        let parent = self.at(&VolumePath::from_names(&names))?;
        Ok(parent.hides(last.as_bytes(), is_directory))
    }
}

impl HistoryExport {
    /// Returns the filter for the root of the view, which also hides what the content commits
    /// `past` hide.
    ///
    /// # Errors
    /// Fails if the history cannot be read or exported.
    pub fn clone_filter(&self, view: &View, past: &[Oid]) -> VolumeResult<CloneFilter> {
        let ids = Vec::from_iter(view.contents().chain(past.iter().copied()));
        self.past_filter(view, &ids)
    }

    /// Returns the filter of the content commits `ids` alone, which lie in the history of the view.
    ///
    /// # Errors
    /// Fails if the history cannot be read or exported.
    pub fn past_filter(&self, view: &View, ids: &[Oid]) -> VolumeResult<CloneFilter> {
        let ids = BTreeSet::from_iter(ids.iter().copied());
        let tree_of = |id| git_commit::read(&*view.stage, &id).map(|commit| Some(commit.tree));
        let mut commits = Vec::new();
        let mut is_withholding = false;
        for id in ids {
            let exported = match self.export_of(view, id)? {
                Some(exported) if exported.status != ExportStatus::Legacy => {
                    is_withholding |= exported.status == ExportStatus::Withholding;
                    Some(tree_of(exported.id)?)
                }
                _ => None,
            };
            let content = tree_of(id)?;
            let rules = DirectoryRules::default();
            let root = FilteredDirectory::read(&*view.stage, content, exported, rules)?;
            commits.push(root);
        }

        let view = view.clone();
        Ok(CloneFilter {
            view,
            commits: commits.into(),
            is_withholding,
        })
    }

    /// Returns whether files whose `.gitignore` pattern was removed wait for a refresh commit that may be made.
    pub fn is_withholding(&self) -> VolumeResult<bool> {
        let view = self.store.view();
        for id in view.contents() {
            if self.export_of(&view, id)?.map(|exported| exported.status)
                == Some(ExportStatus::Withholding)
            {
                return Ok(self.find_orphans(&view, view.contents(), 1)?.is_empty());
            }
        }
        Ok(false)
    }

    /// Returns `None` if the commit or its export waits for disk space.
    pub(super) fn export_of(&self, view: &View, id: Oid) -> VolumeResult<Option<ExportedCommit>> {
        if !self.repo.has(&id)? {
            return Ok(None);
        }
        match self.with_exporter(|exporter| self.export_history(exporter, &view.heads, id)) {
            Err(error) if error.is_full() => Ok(None),
            exported => exported.map(Some),
        }
    }
}
