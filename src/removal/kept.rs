//! Works out which commits and blobs a cut keeps, and derives the content of the cut's note.
//!
//! Invariant: a node that has only the closure of the note and of the heads, up to the absent
//! commits, can merge, export and browse every kept state.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::ref_name::{self, BRANCHES, TAGS};
use cellfs_base::stamp::Stamp;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_export::ExportStatus;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit::{self, RecordCommit, RecordHeader};
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::ref_markers::{CUT, DEFAULT, PUSHED, PUSHED_STATE};
use cellfs_model::record::refs::{self, VolumeRefs};
use cellfs_model::record::removal::{
    AbsentParent, CutPoint, ExportSeed, HistoryCut, HistoryRemovals, stand_in,
};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, git_commit, trie};
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, RemovedObjects};
use gix_glob::wildmatch;

use super::HistoryRemover;
use super::live::{LiveObjects, PurgedBlobs};

/// Cache size for trie nodes during a walk over all states.
pub(super) const NODES_BYTES_MAX: usize = 8 << 20;

/// A record commit without its version vector, which can be long.
#[derive(Debug)]
pub(super) struct RecordOutline {
    pub(super) id: Oid,
    pub(super) stamp: Stamp,
    pub(super) content: Option<Oid>,
    pub(super) state: RecordState,
    pub(super) frontier: Vec<Oid>,
    tips: Vec<Oid>,
    lacks_parents: bool,
}

/// What a commit holds apart from the notes of cuts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StateWithoutCuts {
    ids: Oid,
    content: Option<Oid>,
    refs: VolumeRefs,
}

impl RecordOutline {
    /// Returns a key that is equal for commits that differ only in the notes of cuts.
    pub(super) fn without_cuts(&self, src: RecordStore<'_>) -> RecordResult<StateWithoutCuts> {
        let mut refs = self.state.refs(src)?;
        refs.0.remove(CUT);
        Ok(StateWithoutCuts {
            ids: self.state.ids,
            content: self.content,
            refs,
        })
    }
}

impl From<RecordCommit> for RecordOutline {
    fn from(commit: RecordCommit) -> Self {
        Self {
            lacks_parents: commit.lacks_parents(),
            id: commit.id,
            stamp: commit.head.stamp,
            content: commit.head.content,
            state: commit.state,
            frontier: commit.frontier,
            tips: commit.tips,
        }
    }
}

/// The commits that a walk back through the history has met.
pub(super) struct RecordWalk {
    /// In ascending stamp order.
    pub(super) passed: Vec<RecordOutline>,
    /// The commits at which the walk stopped.
    pub(super) ends: Vec<RecordOutline>,
}

/// Walks back from `tips` to the commits for which `ends` holds.
pub(super) fn walk_records(
    objs: &dyn ObjectStore,
    tips: Vec<Oid>,
    ends: impl Fn(&RecordHeader) -> bool,
) -> RecordResult<RecordWalk> {
    let mut inside = Vec::new();
    let mut outside = Vec::new();
    let mut walk = Ancestry::new(objs, tips, AncestryOrder::DepthFirst);
    while let Some(record) = walk.try_next()? {
        if ends(&record.head) {
            walk.skip_parents();
            outside.push(record.into());
        } else {
            inside.push(record.into());
        }
    }

    // Stamps respect causality, so this order has parents before their children.
    inside.sort_by_key(|record: &RecordOutline| record.stamp);
    Ok(RecordWalk {
        passed: inside,
        ends: outside,
    })
}

/// Walks the records of a view back to a cut.
pub(super) fn records_since(view: &View, points: &[CutPoint]) -> RecordResult<RecordWalk> {
    let mut tips = view.head_ids();
    tips.extend(points.iter().map(|point| point.commit));
    let is_cut = |record: &RecordHeader| stand_in(points, record.stamp.dot()).is_some();
    walk_records(&*view.stage, tips, is_cut)
}

/// A cut, with the objects that the cut's note must keep reachable.
#[derive(Debug, Clone)]
pub struct KeptHistory {
    /// The cut.
    pub cut: HistoryCut,
    /// Blobs that only records name. The commits that kept the blobs reachable are cut off.
    pub(super) blobs: BTreeSet<Oid>,
    /// The manifests of the large files among `blobs`.
    pub(super) trees: BTreeSet<Oid>,
    /// The edges to the commits that stay only for the sake of other branches and tags.
    pub(super) ref_edges: Vec<(Oid, Oid)>,
}

impl KeptHistory {
    /// Returns the commits that the note has as parents.
    pub(super) fn anchors(&self) -> BTreeSet<Oid> {
        let cut = &self.cut;
        let snapshots = cut
            .snapshots
            .iter()
            .flat_map(|snapshot| &snapshot.commits)
            .copied();
        let exports = cut.exports.iter().map(|seed| seed.exported);
        let points = cut.points.iter().map(|point| point.commit);
        points.chain(snapshots).chain(exports).collect()
    }

    /// Returns the objects that are removed once the note is committed.
    pub(super) fn removed_objects(&self, removals: &HistoryRemovals) -> RemovedObjects {
        RemovedObjects {
            edges: self.cut.edges().collect(),
            blobs: removals.objects.blobs.clone(),
        }
    }
}

/// The starting points of the kept commits.
#[derive(Default)]
struct KeptRoots {
    /// Kept without their ancestors.
    single: HashSet<Oid>,
    /// Kept with their ancestors, up to `expired`.
    recent: HashSet<Oid>,
    expired: Vec<Oid>,
    /// Kept with all their ancestors.
    complete: HashSet<Oid>,
    /// The states of pushers, which name blobs like the states of records.
    states: Vec<RecordState>,
}

fn is_named(patterns: &[String], name: &str) -> bool {
    let short = [BRANCHES, TAGS]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix));
    let matches = |pattern: &str, name: &str| {
        wildmatch(pattern.into(), name.into(), wildmatch::Mode::empty())
    };
    patterns
        .iter()
        .any(|pattern| matches(pattern, name) || short.is_some_and(|short| matches(pattern, short)))
}

impl KeptRoots {
    /// Adds the values of a blob of refs. `is_point` says that a cut point has this blob.
    fn add_refs(
        &mut self,
        objs: &dyn ObjectStore,
        blob: Oid,
        patterns: &[String],
        is_point: bool,
    ) -> RecordResult<()> {
        for (name, values) in refs::get(objs, &blob)?.0 {
            for value in &values {
                // An annotated tag replicates only while it is a current value.
                if !objs.has(&value.to)? {
                    continue;
                }
                let Some(id) = peeled_commit(objs, value.to)? else {
                    continue;
                };
                // The next push is compared with the pusher's state. The comparison needs the state's files, but not
                // the state's history.
                if name == PUSHED_STATE {
                    let pusher = commit::decode(objs, &id)?;
                    self.recent.extend(pusher.head.content);
                    self.states.push(pusher.state);
                    self.single.insert(id);
                } else if name == PUSHED
                    || !ref_name::is_internal(&name) && is_named(patterns, &name)
                {
                    self.recent.insert(id);
                    if is_point {
                        self.expired.extend(git_commit::read(objs, &id)?.parents);
                    }
                } else if !ref_name::is_internal(&name) || name == DEFAULT && values.len() > 1 {
                    // If a branch lost the race to be the default, the note of the branch holds the branch.
                    self.complete.insert(id);
                } else {
                    self.single.insert(id);
                }
            }
        }
        Ok(())
    }
}

impl HistoryRemover {
    /// Completes `cut`, which has only the points, the snapshots and the patterns so far.
    pub(super) fn find_kept_history(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        mut cut: HistoryCut,
    ) -> VolumeResult<KeptHistory> {
        let objs = &removals.cut_store(&*view.stage);
        let RecordWalk {
            passed: records,
            ends: old_parents,
        } = records_since(view, &cut.points)?;
        let mut snapshots = Vec::new();
        for id in cut.snapshots.iter().flat_map(|snapshot| &snapshot.commits) {
            snapshots.push(RecordOutline::from(commit::decode(objs, id)?));
        }
        let mut roots = self.find_roots(view, objs, &cut, [&records, &snapshots, &old_parents])?;
        let cache = GraphCache::default();
        let graph = cache.over(objs);
        let tips = Vec::from_iter(roots.recent.iter().copied());
        let recent: HashSet<Oid> = HashSet::from_iter(graph.range(&tips, &roots.expired)?);
        let mut kept = &roots.single | &roots.recent;
        kept.extend(&recent);

        let old: HashSet<Oid> = old_parents.iter().map(|parent| parent.id).collect();
        // The export of these commits has no earlier commit to start from.
        let is_oldest = |head: &&RecordOutline| {
            head.lacks_parents || head.frontier.iter().any(|id| old.contains(id))
        };
        let oldest = records.iter().filter(is_oldest).chain(&snapshots);
        let oldest: HashSet<Oid> = oldest.filter_map(|head| head.content).collect();
        let contents = recent.iter().chain(&roots.recent).chain(&oldest);
        let contents = contents.copied().collect();
        cut.exports = self.find_export_seeds(view, contents, &oldest, &recent)?;
        kept.extend(cut.exports.iter().map(|seed| seed.exported));

        // Branches and tags that no pattern names keep their whole history.
        let complete = graph.range(&Vec::from_iter(roots.complete.drain()), &[])?;
        let for_refs: HashSet<Oid> = complete.into_iter().filter(|id| kept.insert(*id)).collect();
        let mut absent = BTreeSet::new();
        let mut ref_edges = Vec::new();
        for &child in &kept {
            for parent in git_commit::read_exact(objs, &child)?.parents {
                // An edge stays cut, because some node may have pruned behind the edge.
                if !kept.contains(&parent) || objs.hides_parent(&child, &parent) {
                    absent.insert(AbsentParent { child, parent });
                } else if for_refs.contains(&parent) {
                    ref_edges.push((child, parent));
                }
            }
        }
        cut.absent = absent.into_iter().collect();
        cut.examined = view.seen();
        let mut history = KeptHistory {
            cut,
            blobs: BTreeSet::new(),
            trees: BTreeSet::new(),
            ref_edges,
        };
        roots
            .states
            .extend(snapshots.iter().chain(&records).map(|head| head.state));
        self.add_named_blobs(view, removals, &roots.states, &mut history)?;
        Ok(history)
    }

    fn find_roots(
        &self,
        view: &View,
        objs: &dyn ObjectStore,
        cut: &HistoryCut,
        [records, snapshots, old_parents]: [&[RecordOutline]; 3],
    ) -> VolumeResult<KeptRoots> {
        let mut roots = KeptRoots::default();
        let mut ref_blobs = BTreeMap::new();
        // Nodes merge with the content commit, and clones have the exported form.
        let both_forms = |record: &RecordOutline| match record.content {
            Some(id) => VolumeResult::Ok(vec![id, self.export.commit_in(&view.heads, id)?]),
            None => Ok(Vec::new()),
        };
        for record in records {
            let is_point = cut.points.iter().any(|point| point.commit == record.id);
            roots.single.extend(record.tips.iter().chain([&record.id]));
            *ref_blobs.entry(record.state.refs).or_insert(false) |= is_point;
            for id in both_forms(record)? {
                roots.recent.insert(id);
                if is_point {
                    roots.expired.extend(git_commit::read(objs, &id)?.parents);
                }
            }
        }
        for record in snapshots {
            roots.single.insert(record.id);
            roots.single.extend(both_forms(record)?);
        }
        for content in old_parents.iter().filter_map(|parent| parent.content) {
            let exported = self.export.known(content)?.map(|(exported, _)| exported);
            roots.expired.extend([content].into_iter().chain(exported));
        }
        for (blob, is_point) in ref_blobs {
            roots.add_refs(objs, blob, &cut.ref_patterns, is_point)?;
        }
        Ok(roots)
    }

    /// Lists the exported forms that a node could not compute from the kept commits.
    fn find_export_seeds(
        &self,
        view: &View,
        contents: BTreeSet<Oid>,
        oldest: &HashSet<Oid>,
        recent: &HashSet<Oid>,
    ) -> VolumeResult<Vec<ExportSeed>> {
        let mut seeds = Vec::new();
        for content in contents {
            let known = self.export.known(content)?;
            // A pushed commit is exported unchanged, so any node can compute the exported form.
            let Some((exported, status)) =
                known.filter(|(_, status)| *status != ExportStatus::Pushed)
            else {
                continue;
            };
            let parents = git_commit::read_exact(&*view.stage, &content)?.parents;
            let mut is_needed = oldest.contains(&content);
            for parent in &parents {
                // The export walks through legacy commits, and compares the ancestries of a merge.
                let reaches_back = self.export.known(*parent)?.is_some_and(|(id, its_status)| {
                    its_status == ExportStatus::Legacy && status != its_status
                        || parents.len() > 1 && !recent.contains(&id)
                });
                is_needed |= reaches_back || !recent.contains(parent);
            }
            if is_needed {
                seeds.push(ExportSeed {
                    content,
                    exported,
                    status: status as u8,
                });
            }
        }
        Ok(seeds)
    }

    /// Adds the blobs that `states` name and that no kept commit reaches.
    fn add_named_blobs(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        states: &[RecordState],
        history: &mut KeptHistory,
    ) -> VolumeResult<()> {
        let objs = &*view.stage;
        let removed = Arc::new(history.removed_objects(removals));
        let mut live = LiveObjects::new(self.repo.clone(), removed);
        let heads = view.heads.iter().map(|head| head.id);
        live.add(objs, heads.chain(history.anchors()), PurgedBlobs::Skip)?;
        visit_contents(objs, states.iter().copied(), |(kind, blob)| {
            // A note must not keep purged content alive, nor name a blob that is gone.
            let is_purged = removals.objects.blobs.contains(&blob);
            if live.contains(&blob) || is_purged || !objs.has(&blob)? {
                return Ok(());
            }
            if history.blobs.insert(blob) && kind == FileKind::Large {
                let head = manifest::parse_head(&objs.get(&blob, ObjectKind::Blob)?);
                history.trees.extend(head.ok().map(|head| head.top));
            }
            Ok(())
        })?;
        Ok(())
    }
}

/// Visits the content that `states` name. Reads only the differences between consecutive states.
pub(super) fn visit_contents(
    objs: &dyn ObjectStore,
    states: impl Iterator<Item = RecordState>,
    mut visit: impl FnMut((FileKind, Oid)) -> RecordResult<()>,
) -> RecordResult<()> {
    // A separate cache, so that the walk does not evict the records of the folder.
    let cache = TrieCache::new(NODES_BYTES_MAX);
    let src = RecordStore::new(objs, &cache);
    let mut before = trie::empty::<Record>(src)?;
    for state in states {
        src.visit_changed([before, state.ids], |_, _, record| {
            record
                .into_iter()
                .flat_map(contents_of)
                .try_for_each(&mut visit)
        })?;
        before = state.ids;
    }
    Ok(())
}

/// Lists the content of all versions of a record, and of their merged text.
pub(super) fn contents_of(record: &Record) -> impl Iterator<Item = (FileKind, Oid)> {
    let versions = record
        .all_versions()
        .map(|version| (version.kind, version.blob));
    let text = record
        .derived
        .text
        .iter()
        .map(|text| (FileKind::File, text.blob));
    versions.chain(text).filter(|(kind, _)| kind.has_bytes())
}
