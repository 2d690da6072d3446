//! Plans a purge, and makes the changes of its commit.
//!
//! The commit removes the files that have purged content. The commit also acts as a forced push of the history that
//! clones see, written anew without the purged content. Record commits are signed and stay unchanged, so after the
//! prune they have missing blobs.

mod chunks;
mod frozen;
mod late;
mod listed_files;
mod merged_text;
pub(super) mod places;
mod targets;
pub(super) mod uncommitted;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::stamp::Dot;
use cellfs_commits::VolumeResult;
use cellfs_commits::chain::PreparedCommit;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::visible;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::ref_markers::{PUSHED, PUSHED_STATE, REPLACED, note_replaced};
use cellfs_model::record::removal::findings::UnlistedVersion;
use cellfs_model::record::removal::{HistoryRemovals, PurgeOrder, PurgeScope};
use cellfs_model::record::state::{RecordState, link_list, read_list};
use cellfs_model::record::{RecordResult, RecordStore, git_tree};
use cellfs_storage::chunk::{Sha256, pointer};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore, id_of};

use self::places::{PlacedBlob, added_by};
use super::adopt::RemovalCommit;
use super::kept::contents_of;
use super::rewrite::HistoryFilter;
use super::select::{FoundContents, PurgeSearch, add_blobs_at, logs_of};
use super::unfinished::RemovalWriter;
use super::{HistoryRemover, git_blob};

/// What a user asks to purge.
#[derive(Clone, Debug)]
pub enum PurgeSelection {
    /// All versions of a path. With a time, only the earlier versions that are no longer current.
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
    /// Whether the folder has the content now.
    pub is_current: bool,
}

/// The effects that a purge would have.
#[derive(Clone, Debug, Default)]
pub struct PurgePlan {
    /// The content to remove, oldest first.
    pub versions: Vec<PurgedVersion>,
    /// Files of the folder outside the selection that have selected content. With a time, the content of such files is
    /// left out of the plan. Otherwise the purge would remove the files.
    pub shared_with: BTreeSet<VolumePath>,
    /// The paths outside the selection whose history loses content, each with a branch or tag that
    /// has the content there now.
    pub other_paths: BTreeMap<VolumePath, Option<String>>,
    /// The number of commits that get new ids.
    pub rewritten_commits: u64,
    /// The branches and tags that get new values.
    pub rewritten_refs: Vec<String>,
    order: PurgeOrder,
}

impl PurgePlan {
    /// Lists the SHA-256 of all content to remove, in every form.
    pub fn hashes(&self) -> impl Iterator<Item = Sha256> {
        self.order.large.iter().map(|(sha256, _)| Sha256(*sha256))
    }
}

/// A purge that has yet to be applied to some heads of a view.
#[derive(Debug, Default)]
pub(super) struct ActivePurge {
    blobs: HashSet<Oid>,
    /// The heads that have seen the purge. Purged content in such a head was written again on purpose.
    informed: Vec<HeadInfo>,
    /// The places in commits, and the files of the view, that keep one of `blobs`.
    spared: HashSet<PlacedBlob>,
    spared_files: HashSet<(FileId, Oid)>,
    /// The folder must not change, although `blobs` may be the inputs of merged text.
    keeps_merged_text: bool,
}

impl ActivePurge {
    /// Returns a purge that no head has seen, and that spares nothing.
    pub(super) fn of(order: &PurgeOrder) -> Self {
        Self {
            blobs: order.blobs.iter().copied().collect(),
            keeps_merged_text: order
                .scope
                .as_ref()
                .is_some_and(|scope| scope.before_ms.is_some()),
            ..Self::default()
        }
    }
}

/// Returns the SHA-256 and the length of the content that a blob is, or points to.
pub(super) fn content_hash(objs: &dyn ObjectStore, blob: &Oid) -> RecordResult<(Sha256, u64)> {
    let data = objs.get(blob, ObjectKind::Blob)?;
    Ok(pointer::parse_pointer(&data).unwrap_or_else(|| {
        let mut hasher = Sha256Hasher::default();
        hasher.update(data.as_slice());
        (Sha256(hasher.finish()), data.len() as u64)
    }))
}

/// Returns the id of the git-lfs pointer to content.
pub(super) fn pointer_id(sha256: Sha256, len: u64) -> Oid {
    id_of(ObjectKind::Blob, &pointer::text(&sha256, len))
}

/// Returns whether one of `heads` has `blob` in a file.
fn has_content(
    src: RecordStore<'_>,
    heads: &[HeadInfo],
    file: FileId,
    blob: Oid,
) -> RecordResult<bool> {
    for head in heads {
        for (kind, id) in head.state.record(src, file)?.iter().flat_map(contents_of) {
            if git_blob(src.objs, kind, id)? == blob {
                return Ok(true);
            }
        }
    }
    Ok(false)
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

/// Returns the records of a state that have any of `blobs`, each with the matching blobs.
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
        content: record
            .content
            .iter()
            .map(|version| version.stamp.dot())
            .collect(),
        location: record
            .location
            .iter()
            .map(|location| location.stamp.dot())
            .collect(),
    };
    let mut content = Vec::new();
    for version in &record.content {
        let is_doomed = doomed.contains(&git_blob(src.objs, version.kind, version.blob)?);
        content.extend(is_doomed.then(|| version.stamp.dot()));
    }

    // The other side of a conflict has no purged content, and keeps the file.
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

impl HistoryRemover {
    /// Lists what a purge would remove from the view.
    pub fn plan_purge(&self, selection: &PurgeSelection) -> VolumeResult<PurgePlan> {
        let view = self.store.view();
        let removals = self.removals()?;
        let mut plan = self.select_content(&view, &removals, selection)?;
        // The rewrite runs only to count the effects, and the new objects are thrown away.
        let scratch = view.new_stage();
        let objs = removals.cut_store(&scratch);
        let purges = [ActivePurge::of(&plan.order)];
        let rewritten =
            self.rewrite_history(&view, &objs, &purges, &Vec::from_iter(view.heads.iter()))?;
        plan.rewritten_commits = rewritten.commits;
        plan.rewritten_refs = rewritten.ref_names;
        Ok(plan)
    }

    /// Commits a plan. Returns `false` if the selection has other content by now.
    pub fn commit_purge(
        &self,
        writer: &mut dyn RemovalWriter,
        selection: &PurgeSelection,
        plan: &PurgePlan,
    ) -> VolumeResult<bool> {
        writer.commit_all()?;
        let view = self.store.view();
        let removals = self.removals()?;
        // A purge cannot be undone, so the purge removes only the content that the user has confirmed.
        let now = self.select_content(&view, &removals, selection)?;
        if now.order != plan.order
            || now.shared_with != plan.shared_with
            || now.other_paths != plan.other_paths
        {
            return Ok(false);
        }

        let work = RemovalCommit {
            order: Some(now.order),
            ..RemovalCommit::default()
        };
        self.commit_removal(writer, &view, &removals, work)?;
        Ok(true)
    }

    /// Commits findings about versions which stay after a purge, such as that a user has accepted them.
    pub fn commit_findings(
        &self,
        writer: &mut dyn RemovalWriter,
        versions: BTreeSet<UnlistedVersion>,
    ) -> VolumeResult<()> {
        writer.commit_all()?;
        let work = RemovalCommit {
            versions,
            ..RemovalCommit::default()
        };
        self.commit_removal(writer, &self.store.view(), &*self.removals()?, work)
    }

    fn select_content(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        selection: &PurgeSelection,
    ) -> VolumeResult<PurgePlan> {
        let search = PurgeSearch::new(self, view, &[])?;
        let objs = &*view.stage;
        let mut found = FoundContents::default();
        let mut plan = PurgePlan::default();
        let (target, before_ms) = match selection {
            PurgeSelection::Versions(path, before_ms) => {
                found = search.versions_of(removals, path)?;
                plan.order.scope = Some(PurgeScope {
                    path: path.as_bytes().to_vec(),
                    before_ms: *before_ms,
                });
                (path, *before_ms)
            }
            PurgeSelection::Version(path, time_ms, kind, blob) => {
                let id = git_blob(objs, *kind, *blob)?;
                found.add(id, path.clone(), *time_ms);
                for twin in search.twins_of(&[id].into())?.into_keys() {
                    found.add(twin, path.clone(), *time_ms);
                }
                (path, None)
            }
        };
        plan.order.label = target.as_bytes().to_vec();
        self.narrow(view, &mut found, target, before_ms)?;
        let mut wanted: HashSet<Oid> = found.0.keys().copied().collect();
        let mut forms = search.other_forms(&wanted)?;
        wanted.extend(forms.keys());
        let is_whole = matches!(selection, PurgeSelection::Versions(_, None));
        let src = self.store.source(view);
        let logs = logs_of(target);
        let is_selected = |path: &VolumePath| path.starts_with(target) || logs.contains(path);
        let mut current = HashSet::new();
        for (record, mut blobs) in records_with(src, &view.state, &|id| wanted.contains(id))? {
            if before_ms.is_some() {
                blobs = &blobs - &merged_text::list_hidden_inputs(objs, &record)?;
            }
            current.extend(blobs.iter().copied());
            blobs.retain(|id| is_whole || found.0.contains_key(id));
            if blobs.is_empty() {
                continue;
            }
            for [shown, stored] in self.paths_of(view, &record, &blobs)? {
                if before_ms.is_some() || !is_selected(&shown) && !is_selected(&stored) {
                    plan.shared_with.insert(shown);
                }
            }
        }

        // A purge of old versions must not change the folder, so content that is still in use
        // stays.
        if before_ms.is_some() && !current.is_empty() {
            found.0.retain(|id, _| !current.contains(id));
            // A converted file has its current content as an earlier blob too.
            for (form, original) in forms.iter().filter(|(form, _)| current.contains(*form)) {
                if content_hash(objs, form)? == content_hash(objs, original)? {
                    found.0.remove(original);
                }
            }
            forms = search.other_forms(&found.0.keys().copied().collect())?;
        }
        forms.retain(|id, _| is_whole || !current.contains(id));
        for (id, content) in &found.0 {
            let (sha256, bytes) = content_hash(objs, id)?;
            plan.order.add(*id, sha256.0);
            plan.versions.push(PurgedVersion {
                path: content.path.clone(),
                time_ms: content.time_ms,
                blob: *id,
                bytes,
                is_current: current.contains(id),
            });
        }

        // Another form of a version is purged with the version, and is not listed a second time.
        plan.versions
            .retain(|version| version.is_current || !forms.contains_key(&version.blob));
        plan.versions.sort_by_key(|version| version.time_ms);
        for id in forms.keys().filter(|id| !found.0.contains_key(*id)) {
            plan.order.add(*id, content_hash(objs, id)?.0.0);
        }
        plan.other_paths = self.find_other_paths(&search, &plan.order, target)?;
        Ok(plan)
    }

    /// Returns [`PurgePlan::other_paths`].
    fn find_other_paths(
        &self,
        search: &PurgeSearch<'_>,
        order: &PurgeOrder,
        target: &VolumePath,
    ) -> VolumeResult<BTreeMap<VolumePath, Option<String>>> {
        let view = search.view;
        let wanted = order.blobs.iter().copied().collect();
        let mut places = added_by(&self.trace_blobs(view, search.commit_ids(), &wanted)?);
        places.retain(|(path, _)| !path.starts_with(target));
        let mut paths = BTreeMap::new();
        if !places.is_empty() {
            let mut in_refs = self.places_in_refs(view, &wanted)?;
            for place in places {
                let name = in_refs.remove(&place);
                let slot: &mut Option<String> = paths.entry(place.0).or_default();
                *slot = slot.take().or(name);
            }
        }
        Ok(paths)
    }

    /// Leaves out the content that is empty, already erased, or too new for `before_ms`.
    fn narrow(
        &self,
        view: &View,
        found: &mut FoundContents,
        target: &VolumePath,
        before_ms: Option<u64>,
    ) -> VolumeResult<()> {
        let objs = &*view.stage;
        let mut spared = FoundContents::default();
        // With a time, the content that clones have now stays, even if the folder has another form of the content.
        for content in view.contents().filter(|_| before_ms.is_some()) {
            let tree = git_commit::read(objs, &self.export.commit_in(&view.heads, content)?)?.tree;
            let mut exported = FoundContents::default();
            add_blobs_at(objs, tree, 0, target, &mut HashSet::new(), &mut exported)?;
            // The records decide about content that the folder or a head has in the same form. A head
            // that has yet to see an edit still has the earlier version.
            for tree in [view.tree, git_commit::read(objs, &content)?.tree] {
                add_blobs_at(objs, tree, 0, target, &mut HashSet::new(), &mut spared)?;
            }
            found
                .0
                .retain(|id, _| !exported.0.contains_key(id) || spared.0.contains_key(id));
        }

        found.0.retain(|id, version| {
            !id.is_empty_blob()
                && before_ms.is_none_or(|ms| version.time_ms < ms)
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
        let src = self.store.source(view);
        let mut paths = Vec::new();
        for place in view.state.name_entries(src, record)? {
            let dir = view.state.directory_path(src, place.parent)?;
            let ids = visible::unified_dir_ids(src, &view.state, place.parent)?;
            for entry in visible::entries_for_name(src, &view.state, &ids, &place.name)? {
                let has_content =
                    entry.merged || blobs.contains(&git_blob(src.objs, entry.kind, entry.blob)?);
                if has_content && entry.versions.iter().any(|version| version.id == record.id) {
                    paths.push([dir.join(&entry.name), dir.join(&place.name)]);
                }
            }
        }
        Ok(paths)
    }

    /// Removes from `next` the versions with purged content that is neither spared nor in an
    /// informed head.
    pub(super) fn remove_purged_versions(
        &self,
        view: &View,
        stage: &MemoryStore,
        purges: &[ActivePurge],
        next: &mut PreparedCommit,
    ) -> VolumeResult<()> {
        let src = self.store.source_of(stage);
        let is_purged = |id: &Oid| purges.iter().any(|purge| purge.blobs.contains(id));
        let mut changes = Vec::new();
        for (record, blobs) in records_with(src, &view.state, &is_purged)? {
            let inputs = merged_text::list_hidden_inputs(src.objs, &record)?;
            let mut doomed = HashSet::new();
            let mut has_doomed_input = false;
            for purge in purges {
                for &id in purge.blobs.intersection(&blobs) {
                    let stays = purge.spared_files.contains(&(record.id, id))
                        || has_content(src, &purge.informed, record.id, id)?;
                    if stays {
                        continue;
                    }
                    if purge.keeps_merged_text && inputs.contains(&id) {
                        has_doomed_input = true;
                    } else {
                        doomed.insert(id);
                    }
                }
            }

            if !doomed.is_empty() {
                doomed.extend(blobs.intersection(&inputs).filter(|_| has_doomed_input));
                changes.extend(drop_versions(src, &view.state, &record, &doomed)?);
            } else if has_doomed_input {
                changes.extend(merged_text::replace_inputs(&record));
            }
        }
        next.apply(&self.store.commit_context(), view, stage, &changes)
    }

    /// Rewrites the branches and tags, and the default branch of the heads in `lineage`.
    pub(super) fn rewrite_history(
        &self,
        view: &View,
        objs: &dyn ObjectStore,
        purges: &[ActivePurge],
        lineage: &[&HeadInfo],
    ) -> VolumeResult<RewrittenHistory> {
        // Refs to which the same purges apply share a filter, so common history is rewritten once.
        let mut filters: HashMap<Vec<usize>, HistoryFilter<'_>> = HashMap::new();
        // A purge applies to the history that the commit `dot` brought, unless an informed head has the commit.
        let mut rewrite = |id: Oid, dot: Dot| {
            let applies = |at: &usize| !purges[*at].informed.iter().any(|head| head.has_seen(dot));
            match filters.entry((0..purges.len()).filter(applies).collect()) {
                Entry::Vacant(slot) if slot.key().is_empty() => Ok(Some(id)),
                Entry::Vacant(slot) => {
                    let all: Vec<_> = slot.key().iter().map(|at| &purges[*at]).collect();
                    let blobs = all.iter().flat_map(|purge| &purge.blobs).copied().collect();
                    // A place is spared only if every purge that lists the blob spares the place.
                    let is_spared = |place: &&PlacedBlob| {
                        let mut listing = all.iter().filter(|purge| purge.blobs.contains(&place.1));
                        listing.all(|purge| purge.spared.contains(*place))
                    };
                    let spared = all.iter().flat_map(|purge| &purge.spared).filter(is_spared);
                    let filter = HistoryFilter::new(objs, blobs).sparing(spared.cloned());
                    slot.insert(filter).rewrite(id)
                }
                Entry::Occupied(slot) => slot.into_mut().rewrite(id),
            }
        };
        let table = self.store.ref_table(view)?;
        let mut out = RewrittenHistory::default();
        let mut tips = Vec::new();
        let mut is_changed = false;
        let mut updates = BTreeMap::new();
        for head in lineage {
            let Some(content) = head.content else {
                continue;
            };
            let old = self.export.commit_in(&view.heads, content)?;
            let new = rewrite(old, head.stamp.dot())?;
            is_changed |= new != Some(old);
            tips.extend(new);
        }
        for (name, entry) in &table.visible {
            let new = rewrite(entry.to, entry.stamp.dot())?;
            updates.extend((new != Some(entry.to)).then(|| (name.clone(), new)));
        }
        out.commits = filters
            .values()
            .map(|filter| filter.rewritten_commits)
            .sum();
        out.ref_names = updates.keys().cloned().collect();
        let cache = GraphCache::default();
        let graph = cache.over(objs);
        out.ref_changes = table.plan_updates(graph, updates)?;
        if is_changed {
            // These markers make other nodes and clones treat the rewrite as a forced push.
            let pushed = join_tips(objs, graph.independent(&tips)?)?;
            let replaced = note_replaced(graph, &table.stored, view.commit, pushed)?;
            let mut mark = |name, to| out.ref_changes.push(table.stored.replace_all(name, to));
            mark(PUSHED, Some(pushed));
            mark(PUSHED_STATE, None);
            mark(REPLACED, Some(replaced));
            out.ref_names.insert(0, table.default.clone());
            out.pushed = Some(pushed);
        }
        Ok(out)
    }
}

/// Returns one commit that contains all `tips`, with the files of the latest. The commit of the
/// purge follows, and has the merged files.
fn join_tips(objs: &dyn ObjectStore, tips: Vec<Oid>) -> RecordResult<Oid> {
    if let [only] = tips[..] {
        return Ok(only);
    }
    let commits = tips.iter().map(|id| git_commit::read(objs, id));
    let commits = commits.collect::<RecordResult<Vec<_>>>()?;
    let (tree, seconds) = match commits.iter().max_by_key(|commit| commit.seconds()) {
        Some(latest) => (latest.tree, latest.seconds()),
        None => (git_tree::put(objs, Vec::new())?, 0),
    };
    GitCommit::by_cellfs(tree, tips, seconds, b"Merge\n").put(objs)
}
