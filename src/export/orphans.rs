//! Finds the *orphans*: the hidden files whose `.gitignore` is missing. Nobody has asked to publish them.
//!
//! A refresh commit releases every file that no pattern names, so the node makes none while there is an orphan.
//! Invariant: nothing here changes the exported form of a commit. Threads: any that may block.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::escape::unescape;
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::git::objects::{ObjectStore, RedactedStore};

use super::commits::{CommitExporter, ExportSource, is_folder_commit};
use super::former_rules::{
    DirectoryWithRules, FilesByDirectory, FormerIgnoreFile, diff_rule_files, list_unnamed_files,
};
use super::index::{ExportIndex, ExportStatus};
use super::listing::{DirectoryPath, IGNORE_FILE};
use super::trash_moves::{TrashedItems, diff_trashes};
use super::{HistoryExport, INDEX_FILE};

/// The results for this many commits are kept, so that the next search ends at one of them.
const KEPT_SEARCHES_MAX: usize = 8;
/// A report looks this many commits back for one that is exported.
const REPORT_BACKLOG_MAX: usize = 64;

/// A file that stays out of clones because its `.gitignore` is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrphanedFile {
    /// The hidden file.
    pub path: VolumePath,
    /// Where the `.gitignore` was.
    pub ignore_file: VolumePath,
}

/// Hidden files of one directory that lost their patterns in the same commit.
#[derive(Debug)]
struct UnnamedFiles {
    directory: DirectoryPath,
    names: Vec<Vec<u8>>,
    former: Vec<FormerIgnoreFile>,
}

/// The latest results of [`trace_unnamed_files`], by content commit.
#[derive(Debug, Default)]
pub(super) struct OrphanSearches(VecDeque<(Oid, Arc<[UnnamedFiles]>)>);

impl OrphanSearches {
    fn get(&self, content: Oid) -> Option<Arc<[UnnamedFiles]>> {
        let (_, files) = self.0.iter().find(|(id, _)| *id == content)?;
        Some(files.clone())
    }

    fn insert(&mut self, content: Oid, files: Arc<[UnnamedFiles]>) {
        self.0.push_front((content, files));
        self.0.truncate(KEPT_SEARCHES_MAX);
    }
}

/// A search through the history for the commits in which some files lost their patterns.
struct FormerRuleSearch<'a> {
    objects: &'a dyn ObjectStore,
    pending: FilesByDirectory,
    /// The pending files that have come out of a trash, each with its blob, and whose way there is not found yet.
    put_back: BTreeMap<DirectoryPath, BTreeMap<Vec<u8>, Oid>>,
    found: Vec<UnnamedFiles>,
}

impl FormerRuleSearch<'_> {
    /// Takes over the result for an earlier commit.
    fn reuse(&mut self, earlier: &[UnnamedFiles]) {
        for files in earlier {
            let Some(pending) = self.pending.get_mut(&files.directory) else {
                continue;
            };
            let names = Vec::from_iter(files.names.iter().filter_map(|name| pending.take(name)));
            if !names.is_empty() {
                self.found.push(UnnamedFiles {
                    directory: files.directory.clone(),
                    names,
                    former: files.former.clone(),
                });
            }
        }
        self.pending.retain(|_, names| !names.is_empty());
    }

    /// Finds the files that lost their patterns between two trees.
    fn compare(&mut self, old: Oid, new: Oid) -> RecordResult<()> {
        let arrived = diff_rule_files(self.objects, new, old)?;
        if arrived.is_empty() && diff_rule_files(self.objects, old, new)?.is_empty() {
            return Ok(());
        }
        for (directory, pending) in &mut self.pending {
            let before = DirectoryWithRules::read(self.objects, old, directory)?;
            let names = Vec::from_iter(
                pending
                    .iter()
                    .filter(|name| before.would_hide(name))
                    .cloned(),
            );
            if !names.is_empty() {
                let after = DirectoryWithRules::read(self.objects, new, directory)?;
                pending.retain(|name| names.binary_search(name).is_err());
                self.found.push(UnnamedFiles {
                    directory: directory.clone(),
                    names,
                    former: before.list_ignore_files(self.objects, &after, &arrived)?,
                });
            }
        }
        self.pending.retain(|_, names| !names.is_empty());
        Ok(())
    }

    /// Notes the files that come out of a trash between two trees.
    fn note_put_back(&mut self, old: Oid, new: Oid) -> RecordResult<()> {
        let moved = diff_trashes(self.objects, old, new)?;
        let mut items = TrashedItems::default();
        items.add(self.objects, old)?;
        if moved.is_empty() && items.is_empty() {
            return Ok(());
        }
        for (directory, pending) in &self.pending {
            let before = DirectoryWithRules::read(self.objects, old, directory)?;
            let after = DirectoryWithRules::read(self.objects, new, directory)?;
            let put_back = self.put_back.entry(directory.clone()).or_default();
            let arrived = pending.iter().filter(|name| before.find(name).is_none());
            for (name, blob) in arrived.filter_map(|name| Some((name, after.find(name)?))) {
                let path = [directory.as_slice(), std::slice::from_ref(name)].concat();
                if moved.contains(&blob)
                    || items.has_original(self.objects, &path.join(&b'/'), blob)?
                {
                    put_back.insert(name.clone(), blob);
                }
            }
        }
        self.put_back.retain(|_, names| !names.is_empty());
        Ok(())
    }

    /// Judges the files that were put back, if they went to a trash between two trees. `exported` is the form of `old`
    /// that clones have, unless a purge has removed it.
    fn judge_put_back(&mut self, [old, new]: [Oid; 2], exported: Option<Oid>) -> RecordResult<()> {
        if diff_trashes(self.objects, new, old)?.is_empty() {
            return Ok(());
        }
        let arrived = diff_rule_files(self.objects, new, old)?;
        for (directory, put_back) in &mut self.put_back {
            let Some(pending) = self.pending.get_mut(directory) else {
                continue;
            };
            let read = |tree| DirectoryWithRules::read(self.objects, tree, directory);
            let [before, after] = [read(old)?, read(new)?];
            let shown = exported.map(read).transpose()?;
            let was_public =
                |name: &[u8]| shown.as_ref().is_some_and(|dir| dir.find(name).is_some());
            let has_left = |name: &Vec<u8>, blob: &mut Oid| {
                before.find(name) == Some(*blob) && after.find(name).is_none()
            };
            let mut public = Vec::new();
            let mut named = Vec::new();
            for (name, _) in put_back.extract_if(.., has_left) {
                // A file that had lost its pattern before stays pending.
                if was_public(&name) {
                    public.extend(pending.take(&name));
                } else if before.has_named_file(&name) {
                    named.extend(pending.take(&name));
                }
            }
            let former = before.list_ignore_files(self.objects, &after, &arrived)?;
            for (names, former) in [(public, Vec::new()), (named, former)] {
                let directory = directory.clone();
                self.found
                    .extend((!names.is_empty()).then_some(UnnamedFiles {
                        directory,
                        names,
                        former,
                    }));
            }
        }
        self.pending.retain(|_, names| !names.is_empty());
        Ok(())
    }

    /// Releases the files that no rule has ever named, such as one that was moved out of a trash to a new path. The whole
    /// history must have been read.
    fn release_unnamed(&mut self) {
        for (directory, names) in std::mem::take(&mut self.pending) {
            self.found.push(UnnamedFiles {
                directory,
                names: Vec::from_iter(names),
                former: Vec::new(),
            });
        }
    }

    /// Ends the search at the oldest tree that the history has.
    fn finish(mut self, oldest: Oid) -> RecordResult<Arc<[UnnamedFiles]>> {
        for (directory, names) in self.pending {
            let assumed =
                DirectoryWithRules::read(self.objects, oldest, &directory)?.assume_ignore_file();
            self.found.push(UnnamedFiles {
                directory,
                names: Vec::from_iter(names),
                former: vec![assumed],
            });
        }
        Ok(self.found.into())
    }
}

/// Lists the files that a refresh of a commit would release, with their former `.gitignore` files.
fn trace_unnamed_files(
    exporter: &mut CommitExporter,
    from: ExportSource<'_>,
    content: Oid,
    exported: Oid,
) -> RecordResult<Arc<[UnnamedFiles]>> {
    if let Some(files) = exporter.orphan_searches.get(content) {
        return Ok(files);
    }
    let objects = from.src.objs;
    let tree_of = |id| git_commit::read(objects, &id).map(|commit| commit.tree);
    let mut oldest = tree_of(content)?;
    let mut search = FormerRuleSearch {
        objects,
        pending: list_unnamed_files(objects, oldest, tree_of(exported)?)?,
        put_back: BTreeMap::new(),
        found: Vec::new(),
    };

    let mut queue = VecDeque::from([(content, oldest)]);
    let mut visited = HashSet::new();
    let mut is_whole = true;
    while !search.pending.is_empty()
        && let Some((id, tree)) = queue.pop_front()
    {
        oldest = tree;
        if let Some(earlier) = exporter.orphan_searches.get(id) {
            search.reuse(&earlier);
        }
        // A cut ends the history. The files that are still pending then count as orphans.
        let Ok(input) = exporter.read(from, id) else {
            is_whole = false;
            continue;
        };
        is_whole &= !is_cut_off(objects, id)?;
        for parent in input.predecessors {
            if git_commit::read(objects, &parent).is_ok_and(|commit| !is_folder_commit(&commit)) {
                continue;
            }
            let known = exporter.index.get(&parent);
            let shown = known.and_then(|known| tree_of(known.id).ok());
            let mut compare = || -> RecordResult<Oid> {
                let old = tree_of(parent)?;
                search.note_put_back(old, tree)?;
                if !search.put_back.is_empty() {
                    search.judge_put_back([old, tree], shown)?;
                }
                search.compare(old, tree)?;
                Ok(old)
            };
            match compare() {
                Ok(old) if visited.insert(parent) => queue.push_back((parent, old)),
                Ok(_) => {}
                Err(_) => is_whole = false,
            }
        }
    }

    if is_whole {
        search.release_unnamed();
    }
    let files = search.finish(oldest)?;
    exporter.orphan_searches.insert(content, files.clone());
    exporter.release_memory();
    Ok(files)
}

/// Whether a cut has removed a parent of a commit.
fn is_cut_off(objects: &dyn ObjectStore, id: Oid) -> RecordResult<bool> {
    let parents = git_commit::read_exact(objects, &id)?.parents;
    Ok(parents
        .iter()
        .any(|parent| objects.hides_parent(&id, parent)))
}

fn to_volume_path(directory: &[Vec<u8>], name: &[u8]) -> VolumeResult<VolumePath> {
    let names = directory.iter().map(Vec::as_slice).chain([name]);
    Ok(VolumePath::new(
        &Vec::from_iter(names.map(unescape)).join(&b'/'),
    )?)
}

impl HistoryExport {
    /// Lists up to `limit` files that stay out of clones because their `.gitignore` is missing.
    ///
    /// # Errors
    /// Fails if the history cannot be read or exported.
    pub fn list_orphans(&self, limit: usize) -> VolumeResult<Vec<OrphanedFile>> {
        let view = self.store.view();
        if !self.had_orphans.load(Ordering::Relaxed) && !self.suspects_orphans(&view) {
            return Ok(Vec::new());
        }
        self.find_orphans(&view, view.contents(), limit)
    }

    /// Whether the commits that are exported so far give a reason to search. A report must neither export a long
    /// backlog nor wait for such an export.
    fn suspects_orphans(&self, view: &View) -> bool {
        let path = self.store.dir.join(INDEX_FILE);
        let Some(mut slot) = self.exporter.try_lock().ok().filter(|_| path.exists()) else {
            return false;
        };
        let exporter =
            slot.get_or_insert_with(|| CommitExporter::new(ExportIndex::load(path, &*self.repo)));
        let objects: &dyn ObjectStore = &*view.stage;
        let mut queue = VecDeque::from_iter(view.contents());
        for _ in 0..REPORT_BACKLOG_MAX {
            let Some(id) = queue.pop_front() else { break };
            // A cut may have removed the commit.
            let Ok(commit) = git_commit::read(objects, &id) else {
                continue;
            };
            match exporter.index.get(&id) {
                None => queue.extend(commit.parents),
                Some(known) if known.status == ExportStatus::Withholding => return true,
                Some(_) => {
                    let lost = diff_rule_files(objects, commit.tree, view.tree);
                    if lost.is_ok_and(|lost| !lost.is_empty()) {
                        return true;
                    }
                }
            }
        }
        false
    }

    /// Lists up to `limit` files that the commits hide, and whose `.gitignore` the view lacks.
    pub(super) fn find_orphans(
        &self,
        view: &View,
        contents: impl IntoIterator<Item = Oid>,
        limit: usize,
    ) -> VolumeResult<Vec<OrphanedFile>> {
        let objects = RedactedStore(view.stage.clone());
        let mut traces = Vec::new();
        for content in contents {
            if let Some(exported) = self.export_of(view, content)?
                && exported.status == ExportStatus::Withholding
            {
                let from = self.export_source(&objects, &view.heads);
                traces.push(self.with_exporter(|exporter| {
                    Ok(trace_unnamed_files(exporter, from, content, exported.id)?)
                })?);
            }
        }

        let mut orphans = Vec::new();
        'search: for files in traces.iter().flat_map(|trace| trace.iter()) {
            let now = DirectoryWithRules::read(&objects, view.tree, &files.directory)?;
            let Some(missing) = files.former.iter().rfind(|former| now.lacks(**former)) else {
                continue;
            };
            for name in files.names.iter().filter(|name| now.has_unnamed_file(name)) {
                let orphan = OrphanedFile {
                    path: to_volume_path(&files.directory, name)?,
                    ignore_file: to_volume_path(&files.directory[..missing.depth], IGNORE_FILE)?,
                };
                if !orphans.contains(&orphan) {
                    orphans.push(orphan);
                }
                if orphans.len() >= limit {
                    break 'search;
                }
            }
        }
        self.had_orphans
            .store(!orphans.is_empty(), Ordering::Relaxed);
        Ok(orphans)
    }
}
