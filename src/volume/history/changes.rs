//! Lists the commits and the paths by which two states of a volume differ, and follows moved directories.
//!
//! Invariant: results depend only on the commits. Threads: any; nothing waits for the worker.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::ref_name;
use cellfs_commits::chain::CommitStorage;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::merge::diff;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_model::record::commit::{self, has_seen, join_seen};
use cellfs_model::record::git_commit;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{LayeredStore, ObjectStore};

use super::paths::{ViewPathResolver, names_from_root, place_in_state};
use crate::{VolumeError, VolumeResult};

/// A comparison stops after this many directories, or this many paths in moved directories.
const COMPARED_MAX: usize = 10_000;

/// A record commit and its parents.
pub type CommitWithParents = (Oid, Vec<Oid>);

/// A commit as users know it.
#[derive(Clone, Debug)]
pub struct VersionInfo {
    /// The id that `cellfs log` shows.
    pub id: Oid,
    /// The node that made the commit.
    pub node: NodeId,
    /// The git author, if the commit changed content.
    pub author: Option<String>,
    /// Seconds since 1970.
    pub time: u64,
}

/// A path with different entries in two states.
#[derive(Clone, Debug)]
pub struct PathDifference {
    /// The path from the root.
    pub path: VolumePath,
    /// `created`, `modified`, `attributes` or `deleted`.
    pub change: &'static str,
    /// `file`, `directory`, `link` or `special`.
    pub kind: &'static str,
    /// The contested path, if the entry is a new conflict copy.
    pub copy_of: Option<VolumePath>,
    /// The file that the path has afterwards, or had before its deletion.
    pub file: FileId,
    /// That file's blob.
    pub blob: Oid,
}

/// The result of comparing two views.
#[derive(Debug)]
pub struct ViewComparison {
    /// The differing paths, sorted.
    pub differences: Vec<PathDifference>,
    /// False if the comparison stopped at its limit.
    pub is_complete: bool,
}

/// The entries of each path in the old and in the new state.
type EntryPairs = BTreeMap<VolumePath, [Option<VisibleEntry>; 2]>;

/// Answers questions about the stored commits and views.
#[derive(Clone, Copy, Debug)]
pub struct HistoryReader<'a>(pub(crate) &'a VolumeStore);

impl HistoryReader<'_> {
    /// Lists the commits that `view` has beyond the heads `known`, parents first. Returns `None`
    /// if there are more than `count_max`, or if a cut hides some.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn commits_since(
        &self,
        view: &View,
        known: &[Oid],
        count_max: usize,
    ) -> VolumeResult<Option<Vec<CommitWithParents>>> {
        let mut vectors = Vec::new();
        for id in known {
            // A volume that was restored from a backup lacks later heads.
            if self.0.repo.has(id)? {
                vectors.push(commit::decode(&*self.0.repo, id)?.head.seen);
            }
        }

        let seen = join_seen(vectors.iter().map(Vec::as_slice));
        let mut stack = view.head_ids();
        let mut visited: HashSet<Oid> = known.iter().copied().collect();
        let mut found = BTreeMap::new();
        while let Some(id) = stack.pop() {
            if !visited.insert(id) {
                continue;
            }
            let commit = commit::decode(&*self.0.repo, &id)?;
            if !has_seen(&seen, commit.head.stamp.dot()) {
                if commit.lacks_parents() {
                    return Ok(None);
                }
                stack.extend(&commit.frontier);
                found.insert((commit.head.stamp, id), commit.frontier);
            }
            if found.len() > count_max {
                return Ok(None);
            }
        }
        // The order of stamps respects causality.
        let ordered = found.into_iter().map(|((_, id), parents)| (id, parents));
        Ok(Some(ordered.collect()))
    }

    /// Makes the heads of a view survive a power loss. Only heads of peers are shown before that.
    ///
    /// # Errors
    /// Fails if the journal cannot be synced.
    pub fn sync_heads(&self, view: &View) -> VolumeResult<()> {
        let own = self.0.author.node;
        if view.heads.iter().any(|head| head.node != own) {
            self.0.sync(self.0.last())?;
        }
        Ok(())
    }

    /// Describes the latest commit that changed anything in a view. `None` for an empty view.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn latest_version(&self, view: &View) -> VolumeResult<Option<VersionInfo>> {
        let Some(latest) = view.heads.iter().max_by_key(|head| head.stamp) else {
            return Ok(None);
        };
        let mut commit = commit::decode(&*self.0.repo, &latest.id)?;
        let content = loop {
            let parents = commit.frontier.iter();
            let parents = parents.map(|id| commit::decode(&*self.0.repo, id));
            let parents: Vec<_> = parents.collect::<Result<_, _>>()?;
            let mut alike = parents.into_iter();
            match alike.find(|parent| parent.head.content == commit.head.content) {
                Some(parent) if parent.state == commit.state => commit = parent,
                Some(_) => break None,
                None => break commit.head.content,
            }
        };
        let author = |id| -> VolumeResult<String> {
            let line = git_commit::read(&*self.0.repo, &id)?.author;
            let name = line.split(|byte| *byte == b'<').next().unwrap_or_default();
            let name = String::from_utf8_lossy(name.trim_ascii());
            Ok(name.chars().take(200).collect())
        };
        Ok(Some(VersionInfo {
            id: content.unwrap_or(commit.id),
            node: commit.head.node,
            author: content.map(author).transpose()?,
            time: self.0.commit_times().time_of(commit.head.stamp).ms / 1000,
        }))
    }

    /// Lists the refs of git clients that differ between two views, without the default branch.
    ///
    /// # Errors
    /// Fails if the refs cannot be read.
    pub fn changed_refs(&self, old: &View, new: &View) -> VolumeResult<BTreeSet<String>> {
        if old.state.refs == new.state.refs {
            return Ok(BTreeSet::new());
        }
        let before = old.state.refs(self.0.source(old))?.0;
        let after = new.state.refs(self.0.source(new))?.0;
        let names = before.keys().chain(after.keys());
        let changed = names.filter(|name| before.get(*name) != after.get(*name));
        let visible = changed.filter(|name| !ref_name::is_internal(name));
        Ok(visible.cloned().collect())
    }

    /// Lists the differing paths at or below `below`.
    /// A move is a deletion and a creation. New conflict copies of `below` are included.
    ///
    /// # Errors
    /// Fails if a state cannot be read.
    pub fn changed_paths(
        &self,
        old: &View,
        new: &View,
        below: &VolumePath,
    ) -> VolumeResult<ViewComparison> {
        let scope = RefCell::new(ComparisonScope {
            resolvers: [old, new].map(|view| ViewPathResolver::new(self.0, view)),
            below,
            verdicts: HashMap::new(),
            accepted: 0,
            is_complete: true,
            failure: None,
        });
        let both = LayeredStore::new(old.stage.clone(), new.stage.clone());
        let src = self.0.source_of(&both);
        let accepts = |dir| scope.borrow_mut().accepts(dir);
        let names = diff::diff(src, &old.state, &new.state, &accepts)?.names;
        let mut scope = scope.into_inner();
        if let Some(error) = scope.failure.take() {
            return Err(error);
        }

        let mut pairs = EntryPairs::new();
        let mut moved = Vec::new();
        for name in names {
            let entries = [name.before, name.after];
            let [before, after] = entries.each_ref().map(|e| e.as_ref().map(VisibleEntry::id));
            for (side, entry) in entries.into_iter().enumerate() {
                if let Some(entry) = entry
                    && let Some(dir) = scope.path_of(side, name.dir)?
                {
                    let path = dir.join(&entry.name);
                    if entry.kind == FileKind::Dir && before != after {
                        moved.push((side, path.clone(), entry.dirs.clone()));
                    }
                    pairs.entry(path).or_default()[side] = Some(entry);
                }
            }
        }
        // The records below a moved directory do not change, but their paths do.
        let mut listed = 0;
        while let Some((side, dir, ids)) = moved.pop() {
            if !is_related(&dir, below) {
                continue;
            }
            if listed > COMPARED_MAX {
                scope.is_complete = false;
                break;
            }
            for entry in visible::list(src, &[old, new][side].state, &ids)? {
                let path = dir.join(&entry.name);
                let slot = &mut pairs.entry(path.clone()).or_default()[side];
                listed += usize::from(slot.is_none());
                if slot.is_none() && entry.kind == FileKind::Dir {
                    moved.push((side, path, entry.dirs.clone()));
                }
                *slot = Some(entry);
            }
        }
        let differences = pairs
            .into_iter()
            .filter_map(|(path, [before, after])| describe_difference(path, before, after));
        let wanted = differences.filter(|difference| {
            difference.path.starts_with(below) || difference.copy_of.as_ref() == Some(below)
        });
        Ok(ViewComparison {
            differences: wanted.collect(),
            is_complete: scope.is_complete,
        })
    }

    /// Returns an id of the directory at a path, for [`Self::follow_directory`].
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn find_directory(&self, path: &VolumePath) -> VolumeResult<Option<FileId>> {
        let view = self.0.view();
        let at = IntentContext {
            src: self.0.source(&view),
            state: &view.state,
        };
        Ok(at.directory_ids(&path.names())?.first().copied())
    }

    /// Returns where the directory is that was at `path`. If it is gone, a later one at that path takes its place.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn follow_directory(
        &self,
        id: FileId,
        path: &VolumePath,
    ) -> VolumeResult<Option<VolumePath>> {
        let view = self.0.view();
        let at = IntentContext {
            src: self.0.source(&view),
            state: &view.state,
        };
        let present = at.directory_ids(&path.names())?;
        if !present.contains(&id)
            && let Some(names) = names_from_root(id, |id| place_in_state(at.src, at.state, id))?
            && at.directory_ids(&names)?.contains(&id)
        {
            return Ok(Some(VolumePath::from_names(&names)));
        }
        Ok((!present.is_empty()).then(|| path.clone()))
    }
}

fn is_related(dir: &VolumePath, below: &VolumePath) -> bool {
    dir.starts_with(below) || below.starts_with(dir)
}

/// Chooses the directories to compare: those on the way to a path and below it, up to a limit.
struct ComparisonScope<'a> {
    resolvers: [ViewPathResolver<'a>; 2],
    below: &'a VolumePath,
    verdicts: HashMap<FileId, bool>,
    accepted: usize,
    is_complete: bool,
    failure: Option<VolumeError>,
}

impl ComparisonScope<'_> {
    fn path_of(&mut self, side: usize, dir: FileId) -> VolumeResult<Option<VolumePath>> {
        let path = self.resolvers[side].path(dir)?;
        Ok(path.and_then(|bytes| VolumePath::new(&bytes).ok()))
    }

    fn accepts(&mut self, dir: FileId) -> bool {
        if let Some(verdict) = self.verdicts.get(&dir) {
            return *verdict;
        }
        if self.accepted >= COMPARED_MAX {
            self.is_complete = false;
            return false;
        }
        let mut verdict = self.below.is_root();
        for side in 0..2 {
            match self.path_of(side, dir) {
                Ok(path) => verdict |= path.is_some_and(|path| is_related(&path, self.below)),
                Err(failure) => self.failure = Some(failure),
            }
        }
        self.accepted += usize::from(verdict);
        self.verdicts.insert(dir, verdict);
        verdict
    }
}

fn describe_difference(
    path: VolumePath,
    before: Option<VisibleEntry>,
    after: Option<VisibleEntry>,
) -> Option<PathDifference> {
    let change = match (&before, &after) {
        (None, _) => "created",
        (_, None) => "deleted",
        (Some(a), Some(b)) if (a.kind, a.blob) != (b.kind, b.blob) => "modified",
        (Some(a), Some(b)) => {
            // A directory's time only repeats that its entries changed.
            let is_touched = a.mtime != b.mtime && b.kind != FileKind::Dir;
            let is_same = (a.mode, a.uid, a.gid, &a.xattrs) == (b.mode, b.uid, b.gid, &b.xattrs);
            (is_touched || !is_same).then_some("attributes")?
        }
    };
    let copy_of = match after.as_ref().map(|entry| &entry.role) {
        Some(EntryRole::Copy { of }) if before.is_none() => {
            let mut names = path.names();
            names.pop();
            Some(VolumePath::from_names(&names).join(of))
        }
        _ => None,
    };
    let entry = after.or(before)?;
    let kind = match entry.kind {
        FileKind::Dir => "directory",
        FileKind::File | FileKind::Large | FileKind::Link(_) => "file",
        FileKind::Symlink => "link",
        _ => "special",
    };
    Some(PathDifference {
        path,
        change,
        kind,
        copy_of,
        file: entry.id(),
        blob: entry.blob,
    })
}
