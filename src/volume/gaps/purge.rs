//! Plans a purge, and makes the changes of its commit.
//!
//! The commit removes the files that have purged content. It also acts as a forced push of the
//! history that clones see, written anew without that content. Record commits are signed and stay
//! as they are: the prune leaves them with missing blobs.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::adopt::{GapCommit, knows};
use super::git_blob;
use super::kept::contents_of;
use super::rewrite::HistoryFilter;
use super::select::{FoundContent, FoundContents, PurgeSearch, add_blobs_at, path_of};
use crate::base::id::{FileId, Oid};
use crate::base::path::VolumePath;
use crate::base::stamp::Dot;
use crate::chunk::Sha256;
use crate::merge::visible;
use crate::record::change::RecordChange;
use crate::record::commit_graph::{CommitGraph, GraphCache};
use crate::record::gaps::{HistoryGaps, PurgeOrder, PurgeScope};
use crate::record::git_commit::{self, EMAIL, GitCommit, NAME, identity};
use crate::record::model::{FileKind, Record};
use crate::record::ref_markers::{PUSHED, PUSHED_STATE, REPLACED};
use crate::record::state::{RecordState, link_list, read_list};
use crate::record::{RecordResult, RecordStore};
use crate::store::objects::{GappedStore, MemoryStore, ObjectKind, ObjectStore, id_of};
use crate::volume::chain::PreparedCommit;
use crate::volume::export::read_pointer;
use crate::volume::push::import::apply_changes;
use crate::volume::push::lineage::note_replaced;
use crate::volume::view::{HeadInfo, View};
use crate::volume::{Volume, VolumeResult};

/// What a user asks to purge.
#[derive(Clone, Debug)]
pub enum PurgeSelection {
    /// All versions of a path, or with a time only the earlier ones that are no longer current.
    Versions(VolumePath, Option<u64>),
    /// One version of a file: its path, its time, its type and its blob.
    Version(VolumePath, u64, FileKind, Oid),
}

/// One piece of content that a purge removes.
#[derive(Clone, Debug)]
pub struct PurgedVersion {
    /// Where the content was found.
    pub path: VolumePath,
    /// When the content was first written.
    pub time_ms: u64,
    /// The blob that git has for the content.
    pub blob: Oid,
    /// The size of the content.
    pub bytes: u64,
    /// The SHA-256 of a large file.
    pub sha256: Option<Sha256>,
    /// Whether the folder has the content now.
    pub is_current: bool,
}

/// The effects that a purge would have.
#[derive(Clone, Debug, Default)]
pub struct PurgePlan {
    /// The content to remove, oldest first.
    pub versions: Vec<PurgedVersion>,
    /// Files of the folder outside the selection that have selected content. With a time, their
    /// content is left out of the plan. Otherwise the purge would remove the files.
    pub shared_with: BTreeSet<VolumePath>,
    /// The number of commits that get new ids.
    pub rewritten_commits: u64,
    /// The branches and tags that get new values.
    pub rewritten_refs: Vec<String>,
    order: PurgeOrder,
}

/// A purge that has yet to be applied to some heads of a view.
#[derive(Debug)]
pub(super) struct ActivePurge {
    blobs: HashSet<Oid>,
    /// The heads that have seen the purge. Purged content in them was written again on purpose.
    informed: Vec<HeadInfo>,
}

impl ActivePurge {
    /// Lists the purges that some head has not seen, followed by the `new` one.
    pub(super) fn list(view: &View, gaps: &HistoryGaps, new: Option<&PurgeOrder>) -> Vec<Self> {
        let earlier = gaps
            .purges
            .iter()
            .map(|(note, order)| (order, informed_heads(view, note.stamp.dot())));
        let all = earlier
            .filter(|it| it.1.len() < view.heads.len())
            .chain(new.map(|order| (order, Vec::new())));
        all.map(|(order, informed)| Self {
            blobs: order.blobs.iter().copied().collect(),
            informed,
        })
        .collect()
    }
}

fn informed_heads(view: &View, purge: Dot) -> Vec<HeadInfo> {
    view.heads
        .iter()
        .filter(|head| knows(head, purge))
        .cloned()
        .collect()
}

/// The outcome of rewriting the history that clones see.
#[derive(Debug, Default)]
pub(super) struct RewrittenHistory {
    /// The new tip of the default branch, if the branch had purged content.
    pub(super) pushed: Option<Oid>,
    pub(super) ref_changes: Vec<RecordChange>,
    commits: u64,
    ref_names: Vec<String>,
}

/// Returns the records of a state that have any of `blobs`, each with those blobs.
fn records_with(
    src: RecordStore<'_>,
    state: &RecordState,
    blobs: &dyn Fn(&Oid) -> bool,
) -> RecordResult<Vec<(Record, HashSet<Oid>)>> {
    let mut found = Vec::new();
    for record in state.records(src)? {
        let ids = contents_of(&record).map(|(kind, blob)| git_blob(src.objs, kind, blob));
        let mut ids = ids.collect::<RecordResult<HashSet<Oid>>>()?;
        ids.retain(blobs);
        found.extend((!ids.is_empty()).then_some((record, ids)));
    }
    Ok(found)
}

/// Returns the changes that remove the versions with `doomed` content from a record.
fn drop_versions(
    src: RecordStore<'_>,
    state: &RecordState,
    record: &Record,
    doomed: &HashSet<Oid>,
) -> RecordResult<Vec<RecordChange>> {
    let drop_all = |record: &Record| RecordChange::Drop {
        id: record.id,
        content: record.content.iter().map(|it| it.stamp.dot()).collect(),
        location: record.location.iter().map(|it| it.stamp.dot()).collect(),
    };
    let mut content = Vec::new();
    for version in &record.content {
        let is_doomed = doomed.contains(&git_blob(src.objs, version.kind, version.blob)?);
        content.extend(is_doomed.then(|| version.stamp.dot()));
    }
    if !content.is_empty() && content.len() < record.content.len() {
        return Ok(vec![RecordChange::Drop {
            id: record.id,
            content,
            location: Vec::new(),
        }]);
    }
    // A remaining hard link would bring the content back from an old commit.
    let mut changes = Vec::new();
    for link in read_list(src, state, link_list(record.id))? {
        changes.extend(state.record(src, link)?.as_ref().map(drop_all));
    }
    changes.push(drop_all(record));
    Ok(changes)
}

impl Volume {
    /// Lists what a purge would remove.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_purge(&self, selection: &PurgeSelection) -> VolumeResult<PurgePlan> {
        self.flush_all()?;
        let (view, gaps) = (self.view(), self.gaps()?);
        let mut plan = self.select_content(&view, &gaps, selection)?;
        let scratch = MemoryStore::over(view.stage.clone());
        let objs = GappedStore {
            objs: &scratch,
            gaps: &gaps.objects,
        };
        let purges = ActivePurge::list(&view, &gaps, Some(&plan.order));
        let rewritten =
            self.rewrite_history(&view, &objs, &purges, &Vec::from_iter(view.heads.iter()))?;
        (plan.rewritten_commits, plan.rewritten_refs) = (rewritten.commits, rewritten.ref_names);
        Ok(plan)
    }

    /// Commits a plan. Returns `false` if the selection has other content by now.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_purge(&self, selection: PurgeSelection, plan: PurgePlan) -> VolumeResult<bool> {
        let done = self.run_on_worker(move |worker| {
            worker.commit(true)?;
            let volume = worker.volume;
            let (view, gaps) = (volume.view(), volume.gaps()?);
            let now = volume.select_content(&view, &gaps, &selection)?;
            if now.order != plan.order || now.shared_with != plan.shared_with {
                return Ok(false);
            }
            let work = GapCommit {
                order: Some(now.order),
                ..GapCommit::default()
            };
            worker.commit_gaps(&view, &gaps, work).map(|()| true)
        })?;
        self.wait_for_invalidations();
        done
    }

    fn select_content(
        &self,
        view: &View,
        gaps: &HistoryGaps,
        selection: &PurgeSelection,
    ) -> VolumeResult<PurgePlan> {
        let (search, objs) = (PurgeSearch::new(self, view, &[])?, &*view.stage);
        let (mut found, mut plan) = (FoundContents::default(), PurgePlan::default());
        let (target, before_ms) = match selection {
            PurgeSelection::Versions(path, before_ms) => {
                found = search.versions_of(gaps, path)?;
                plan.order.scope = Some(PurgeScope {
                    path: path.as_bytes().to_vec(),
                    before_ms: *before_ms,
                });
                (path, *before_ms)
            }
            PurgeSelection::Version(path, time_ms, kind, blob) => {
                let manifest = (*kind == FileKind::Large).then_some(*blob);
                found.add(
                    git_blob(objs, *kind, *blob)?,
                    FoundContent {
                        path: path.clone(),
                        time_ms: *time_ms,
                        manifest,
                    },
                );
                (path, None)
            }
        };
        plan.order.label = target.as_bytes().to_vec();
        self.narrow(view, &mut found, target, before_ms)?;
        let mut current = HashSet::new();
        for (record, blobs) in records_with(self.source(view), &view.state, &|id| {
            found.0.contains_key(id)
        })? {
            for [shown, stored] in self.paths_of(view, &record, &blobs)? {
                if before_ms.is_some() || !shown.starts_with(target) && !stored.starts_with(target)
                {
                    plan.shared_with.insert(shown);
                }
            }
            current.extend(blobs);
        }
        found
            .0
            .retain(|id, _| before_ms.is_none() || !current.contains(id));
        let forms = search.exported_forms(&found)?;
        plan.versions = self.describe_contents(&found, &current, &mut plan.order)?;
        plan.versions.retain(|it| !forms.contains_key(&it.blob));
        plan.order
            .blobs
            .extend(forms.into_keys().filter(|id| !found.0.contains_key(id)));
        Ok(plan)
    }

    /// Leaves out the content that is empty, already erased, or too new for `before_ms`.
    fn narrow(
        &self,
        view: &View,
        found: &mut FoundContents,
        target: &VolumePath,
        before_ms: Option<u64>,
    ) -> VolumeResult<()> {
        let (objs, mut spared) = (&*view.stage, FoundContents::default());
        for content in view
            .heads
            .iter()
            .filter_map(|head| head.content)
            .filter(|_| before_ms.is_some())
        {
            let tree = git_commit::read(objs, &self.exported_in(&view.heads, content)?)?.tree;
            let mut exported = FoundContents::default();
            add_blobs_at(objs, (tree, 0), target, &mut HashSet::new(), &mut exported)?;
            // The records decide about content that the folder has in the same form.
            add_blobs_at(
                objs,
                (view.tree, 0),
                target,
                &mut HashSet::new(),
                &mut spared,
            )?;
            found
                .0
                .retain(|id, _| !exported.0.contains_key(id) || spared.0.contains_key(id));
        }
        let empty = id_of(ObjectKind::Blob, b"");
        found.0.retain(|id, it| {
            *id != empty
                && before_ms.is_none_or(|ms| it.time_ms < ms)
                && !matches!(objs.has(id), Ok(false))
        });
        Ok(())
    }

    /// Lists the shown and the stored path of each entry of a record that has one of `blobs`.
    fn paths_of(
        &self,
        view: &View,
        record: &Record,
        blobs: &HashSet<Oid>,
    ) -> RecordResult<Vec<[VolumePath; 2]>> {
        let (src, mut paths) = (self.source(view), Vec::new());
        for place in view.state.name_entries(src, record)? {
            let (dir, ids) = (
                path_of(src, &view.state, place.parent)?,
                visible::unified_dir_ids(src, &view.state, place.parent)?,
            );
            for entry in visible::entries_for_name(src, &view.state, &ids, &place.name)? {
                let has_content =
                    entry.merged || blobs.contains(&git_blob(src.objs, entry.kind, entry.blob)?);
                if has_content && entry.versions.iter().any(|it| it.id == record.id) {
                    paths.push([dir.join(&entry.name), dir.join(&place.name)]);
                }
            }
        }
        Ok(paths)
    }

    /// Adds found content to an order, and describes the content.
    fn describe_contents(
        &self,
        found: &FoundContents,
        current: &HashSet<Oid>,
        order: &mut PurgeOrder,
    ) -> VolumeResult<Vec<PurgedVersion>> {
        let mut versions = Vec::new();
        for (id, content) in &found.0 {
            let large = content
                .manifest
                .and_then(|head| self.manifest_head(&head).ok());
            let sha256 = large
                .map(|head| head.sha256)
                .or(read_pointer(&self.repo, id)?);
            order.blobs.push(*id);
            order.large.extend(
                sha256
                    .zip(id.as_slice().try_into().ok())
                    .map(|(sha256, id)| (sha256.0, id)),
            );
            versions.push(PurgedVersion {
                path: content.path.clone(),
                time_ms: content.time_ms,
                blob: *id,
                bytes: large.map_or_else(|| self.repo.size(id).unwrap_or(0), |head| head.len),
                sha256,
                is_current: current.contains(id),
            });
        }
        versions.sort_by_key(|it| it.time_ms);
        Ok(versions)
    }

    /// Returns the purge of the versions that heads wrote at a purged path without knowing it.
    pub(super) fn extend_purges(
        &self,
        view: &View,
        gaps: &HistoryGaps,
    ) -> VolumeResult<Option<PurgeOrder>> {
        let mut extra = PurgeOrder::default();
        for (note, order) in &gaps.purges {
            let informed = informed_heads(view, note.stamp.dot());
            if informed.len() == view.heads.len() {
                continue;
            }
            let (search, mut found) = (
                PurgeSearch::new(self, view, &informed)?,
                FoundContents::default(),
            );
            if let Some(scope) = &order.scope {
                let target = VolumePath::new(&scope.path)?;
                found = search.versions_of(gaps, &target)?;
                self.narrow(view, &mut found, &target, scope.before_ms)?;
                let spared = informed
                    .iter()
                    .map(|head| head.state)
                    .chain(scope.before_ms.map(|_| view.state));
                for state in spared {
                    let current =
                        records_with(self.source(view), &state, &|id| found.0.contains_key(id))?;
                    current
                        .iter()
                        .flat_map(|it| &it.1)
                        .for_each(|id| drop(found.0.remove(id)));
                }
            }
            let count = extra.blobs.len();
            found.0.retain(|id, _| !gaps.objects.blobs.contains(id));
            self.describe_contents(&found, &HashSet::new(), &mut extra)?;
            // Other attributes can give purged content an exported form that the purge lacks.
            let anywhere = FoundContent {
                path: VolumePath::default(),
                time_ms: 0,
                manifest: None,
            };
            order
                .blobs
                .iter()
                .for_each(|id| found.add(*id, anywhere.clone()));
            let empty = id_of(ObjectKind::Blob, b"");
            extra.blobs.extend(
                search
                    .exported_forms(&found)?
                    .into_keys()
                    .filter(|id| *id != empty && !found.0.contains_key(id)),
            );
            if extra.blobs.len() > count {
                extra.label.clone_from(&order.label);
            }
        }
        Ok(Some(extra).filter(|it| !it.blobs.is_empty()))
    }

    /// Removes from `next` the versions with purged content that no informed head has.
    pub(super) fn remove_purged_versions(
        &self,
        view: &View,
        stage: &MemoryStore,
        purges: &[ActivePurge],
        next: &mut PreparedCommit,
    ) -> VolumeResult<()> {
        let src = self.source_of(stage);
        let is_purged = |id: &Oid| purges.iter().any(|it| it.blobs.contains(id));
        let has = |head: &HeadInfo, file: FileId, id: Oid| -> RecordResult<bool> {
            let record = head.state.record(src, file)?;
            let ids = record
                .iter()
                .flat_map(contents_of)
                .map(|(kind, blob)| git_blob(stage, kind, blob));
            Ok(ids.collect::<RecordResult<Vec<_>>>()?.contains(&id))
        };
        let mut changes = Vec::new();
        for (record, blobs) in records_with(src, &view.state, &is_purged)? {
            let mut doomed = HashSet::new();
            for (purge, id) in purges
                .iter()
                .flat_map(|it| it.blobs.intersection(&blobs).map(move |id| (it, *id)))
            {
                let shown = purge.informed.iter().map(|head| has(head, record.id, id));
                doomed.extend(
                    (!shown.collect::<RecordResult<Vec<_>>>()?.contains(&true)).then_some(id),
                );
            }
            if !doomed.is_empty() {
                changes.extend(drop_versions(src, &view.state, &record, &doomed)?);
            }
        }
        apply_changes(self, view, stage, &changes, next)
    }

    /// Rewrites the branches and tags, and the default branch as `lineage` has it.
    pub(super) fn rewrite_history(
        &self,
        view: &View,
        objs: &dyn ObjectStore,
        purges: &[ActivePurge],
        lineage: &[&HeadInfo],
    ) -> VolumeResult<RewrittenHistory> {
        let mut filters: HashMap<Vec<usize>, HistoryFilter<'_>> = HashMap::new();
        // A purge applies to what the commit `dot` brought, unless an informed head has that commit.
        let mut rewrite = |id: Oid, dot: Dot| {
            let applies = |at: &usize| !purges[*at].informed.iter().any(|head| knows(head, dot));
            match filters.entry((0..purges.len()).filter(applies).collect()) {
                Entry::Vacant(slot) if slot.key().is_empty() => Ok(Some(id)),
                Entry::Vacant(slot) => {
                    let blobs = slot
                        .key()
                        .iter()
                        .flat_map(|at| &purges[*at].blobs)
                        .copied()
                        .collect();
                    slot.insert(HistoryFilter::new(objs, blobs)).rewrite(id)
                }
                Entry::Occupied(slot) => slot.into_mut().rewrite(id),
            }
        };
        let (table, mut out) = (self.ref_table(view)?, RewrittenHistory::default());
        let (mut tips, mut is_changed, mut updates) = (Vec::new(), false, BTreeMap::new());
        for (head, content) in lineage
            .iter()
            .filter_map(|head| Some((head, head.content?)))
        {
            let old = self.exported_in(&view.heads, content)?;
            let new = rewrite(old, head.stamp.dot())?;
            is_changed |= new != Some(old);
            tips.extend(new);
        }
        for (name, entry) in &table.visible {
            let new = rewrite(entry.to, entry.stamp.dot())?;
            updates.extend((new != Some(entry.to)).then(|| (name.clone(), new)));
        }
        out.commits = filters.values().map(|it| it.rewritten_commits).sum();
        out.ref_names = updates.keys().cloned().collect();
        let graph = CommitGraph {
            objs,
            cache: &GraphCache::default(),
        };
        out.ref_changes = table.plan_updates(graph, updates)?;
        if is_changed {
            let pushed = join_tips(objs, graph.independent(&tips)?)?;
            let replaced = note_replaced(graph, &table.stored, view.commit, pushed)?;
            let markers = [
                (PUSHED, Some(pushed)),
                (PUSHED_STATE, None),
                (REPLACED, Some(replaced)),
            ];
            out.ref_changes
                .extend(markers.map(|(name, to)| table.stored.replace_all(name, to)));
            out.ref_names.insert(0, table.default.clone());
            out.pushed = Some(pushed);
        }
        Ok(out)
    }
}

/// Returns one commit that contains all `tips`, with the files of the latest. The commit of the
/// purge follows, and has the merged files.
fn join_tips(objs: &dyn ObjectStore, tips: Vec<Oid>) -> RecordResult<Oid> {
    let commits = tips.iter().map(|id| git_commit::read(objs, id));
    let commits = commits.collect::<RecordResult<Vec<_>>>()?;
    match (
        tips.as_slice(),
        commits.iter().max_by_key(|it| it.seconds()),
    ) {
        ([only], _) => Ok(*only),
        (_, latest) => {
            let author = identity(NAME, EMAIL, latest.map_or(0, GitCommit::seconds));
            let tree = latest.map_or_else(
                || crate::record::git_tree::put(objs, Vec::new()),
                |it| Ok(it.tree),
            )?;
            let merge = GitCommit {
                tree,
                parents: tips,
                committer: author.clone(),
                author,
                extra: Vec::new(),
                message: b"Merge\n".to_vec(),
            };
            merge.put(objs)
        }
    }
}
