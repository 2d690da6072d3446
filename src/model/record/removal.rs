//! The replicated record of a volume's removals: its cuts and its purges.
//!
//! Each cut and each purge is a note: a commit that an internal ref names. The removals are
//! therefore a function of the heads, and a merge gives the same result on every node, whether or
//! not the node has pruned yet. `docs/dev/removal.md` has the design.

pub mod findings;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cellfs_base::commit_time::{CommitTime, CommitTimes};
use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::id::{BranchId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_storage::git::objects::{CutStore, ObjectKind, ObjectStore, RemovedObjects};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::findings::PurgeFindings;
use crate::record::commit::{has_seen, join_seen};
use crate::record::git_commit;
use crate::record::git_commit::GitCommit;
use crate::record::git_tree;
use crate::record::git_tree::{FILE, TREE, TreeEntry};
use crate::record::model::oid_bytes;
use crate::record::ref_markers::{CUT, PURGE_FINDINGS, PURGES};
use crate::record::refs;
use crate::record::refs::RefValue;
use crate::record::{RecordError, RecordResult};

const DATA_ENTRY: &[u8] = b"data";

/// A record commit whose ancestors are gone. Its state stands in for theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPoint {
    /// The commit.
    #[serde(with = "oid_bytes")]
    pub commit: Oid,
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// The commit's version vector.
    pub seen: Vec<(BranchId, u64)>,
}

/// A state before the cut that the policy keeps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeptSnapshot {
    /// The time of the state's latest commit.
    pub from_ms: u64,
    /// The time of the next commit.
    pub until_ms: u64,
    /// The record commits that were heads, latest first.
    #[serde(with = "oid_list")]
    pub commits: Vec<Oid>,
}

impl KeptSnapshot {
    /// Returns the snapshot that keeps one side of an unsettled store. It stands for no period.
    #[must_use]
    pub fn of_store_side(commit: Oid) -> Self {
        Self {
            from_ms: 0,
            until_ms: 0,
            commits: vec![commit],
        }
    }

    /// Returns whether the policy keeps the snapshot, rather than an unsettled store.
    #[must_use]
    pub fn has_period(&self) -> bool {
        self.until_ms > 0
    }
}

/// The exported form of a content commit whose history is too short to compute that form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportSeed {
    /// The content commit.
    #[serde(with = "oid_bytes")]
    pub content: Oid,
    /// The commit that git clients see.
    #[serde(with = "oid_bytes")]
    pub exported: Oid,
    /// The status byte of the export index.
    pub status: u8,
}

/// A parent that a kept commit has lost. Concurrent cuts can disagree about a commit, but an edge
/// that one of them cuts is never one that the other needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AbsentParent {
    /// The kept commit.
    #[serde(with = "oid_bytes")]
    pub child: Oid,
    /// Its parent.
    #[serde(with = "oid_bytes")]
    pub parent: Oid,
}

/// The content of a [`CUT`] note. A note without points only extends `absent`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryCut {
    /// The oldest commits of the continuous history.
    pub points: Vec<CutPoint>,
    /// The older states that stay.
    pub snapshots: Vec<KeptSnapshot>,
    /// The version vector of the commits that the author accounted for.
    pub examined: Vec<(BranchId, u64)>,
    /// Where the kept commits end.
    pub absent: Vec<AbsentParent>,
    /// The exported forms of the oldest content commits.
    pub exports: Vec<ExportSeed>,
    /// Patterns of the branches and tags that are cut like the default branch.
    pub ref_patterns: Vec<String>,
}

impl HistoryCut {
    /// Lists [`Self::absent`] as pairs of child and parent.
    pub fn edges(&self) -> impl Iterator<Item = (Oid, Oid)> {
        self.absent.iter().map(|edge| (edge.child, edge.parent))
    }
}

/// Selects the versions of a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeScope {
    /// The path of a file or directory.
    pub path: Vec<u8>,
    /// Only versions that were written before this time, and are no longer current.
    pub before_ms: Option<u64>,
}

/// The content of a [`PURGES`] note.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeOrder {
    /// The path that the user named, for reports.
    pub label: Vec<u8>,
    /// Applies to commits that the author of the purge did not have.
    pub scope: Option<PurgeScope>,
    /// The blobs to erase. A large file is listed by its git-lfs pointer.
    #[serde(with = "oid_list")]
    pub blobs: Vec<Oid>,
    /// The SHA-256 of each content with its blob. A chunk store can have any content, because small
    /// content can be stored by id. A purge without findings lists only large files.
    pub large: Vec<([u8; 32], [u8; 20])>,
}

impl PurgeOrder {
    /// Adds a blob, with the SHA-256 of the content that the blob is or points to.
    pub fn add(&mut self, blob: Oid, sha256: [u8; 32]) {
        self.blobs.push(blob);
        let bytes = blob.as_slice().try_into().ok();
        self.large.extend(bytes.map(|bytes| (sha256, bytes)));
    }
}

/// The cuts and purges of one or more states.
#[derive(Clone, Debug, Default)]
pub struct HistoryRemovals {
    /// The cut notes, latest first.
    pub cuts: Vec<(RefValue, HistoryCut)>,
    /// The points of all cuts that are no ancestors of other points, latest first.
    pub points: Vec<CutPoint>,
    /// The purge notes, latest first.
    pub purges: Vec<(RefValue, PurgeOrder)>,
    /// The notes of the versions that purges did not list, latest first.
    pub findings: Vec<(RefValue, PurgeFindings)>,
    /// The purged blobs by the SHA-256 of their content.
    pub by_sha256: HashMap<[u8; 32], Vec<Oid>>,
    /// The purges that this node does not carry out, because a forgotten member has made them. A merge ignores this
    /// field, which differs from node to node.
    pub void: BTreeSet<Oid>,
    /// The objects that the notes excuse.
    pub objects: Arc<RemovedObjects>,
}

impl HistoryRemovals {
    /// Reads the notes that any of the given blobs of refs names.
    ///
    /// # Errors
    /// Fails if a note is malformed. A later cut may have removed a note of a past state.
    pub fn read(
        objs: &dyn ObjectStore,
        blobs: impl IntoIterator<Item = Oid>,
    ) -> RecordResult<Self> {
        let mut cuts = BTreeSet::new();
        let mut purges = BTreeSet::new();
        let mut findings = BTreeSet::new();
        for blob in BTreeSet::from_iter(blobs) {
            let refs = refs::get(objs, &blob)?;
            cuts.extend(refs.values(CUT));
            purges.extend(refs.values(PURGES));
            findings.extend(refs.values(PURGE_FINDINGS));
        }
        Ok(Self {
            findings: read_notes(objs, findings)?,
            ..Self::new(read_notes(objs, cuts)?, read_notes(objs, purges)?)
        })
    }

    /// Combines notes, which must be sorted latest first.
    #[must_use]
    pub fn new(cuts: Vec<(RefValue, HistoryCut)>, purges: Vec<(RefValue, PurgeOrder)>) -> Self {
        let objects = RemovedObjects {
            edges: cuts.iter().flat_map(|(_, cut)| cut.edges()).collect(),
            blobs: purges
                .iter()
                .flat_map(|(_, order)| &order.blobs)
                .copied()
                .collect(),
        };
        let mut by_sha256: HashMap<_, Vec<_>> = HashMap::new();
        for (sha256, blob) in purges.iter().flat_map(|(_, order)| &order.large) {
            by_sha256.entry(*sha256).or_default().push(Oid::from(*blob));
        }
        Self {
            by_sha256,
            points: latest_points(
                cuts.iter()
                    .flat_map(|(_, cut)| cut.points.clone())
                    .collect(),
            ),
            objects: Arc::new(objects),
            cuts,
            purges,
            findings: Vec::new(),
            void: BTreeSet::new(),
        }
    }

    /// Returns whether the history is complete.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cuts.is_empty() && self.purges.is_empty()
    }

    /// Returns the time from which every state is kept, if the history is cut.
    #[must_use]
    pub fn complete_from(&self, times: &CommitTimes) -> Option<CommitTime> {
        let all = self.points.iter().map(|point| times.time_of(point.stamp));
        all.max_by_key(|time| time.ms)
    }

    /// Returns the point that stands in for the commit `dot`, if that commit is before the cut.
    #[must_use]
    pub fn stand_in(&self, dot: Dot) -> Option<&CutPoint> {
        stand_in(&self.points, dot)
    }

    /// Returns the kept states before the cut, latest first.
    #[must_use]
    pub fn snapshots(&self) -> Vec<&KeptSnapshot> {
        // Concurrent cuts usually list the same snapshots.
        let all: BTreeSet<_> = self
            .cuts
            .iter()
            .flat_map(|(_, cut)| &cut.snapshots)
            .collect();
        all.into_iter().rev().collect()
    }

    /// Returns the version vector of the commits that the cuts account for.
    #[must_use]
    pub fn examined(&self) -> Vec<(BranchId, u64)> {
        join_seen(self.cuts.iter().map(|(_, cut)| cut.examined.as_slice()))
    }

    /// Returns `objs` with its history ending at the cuts, as after a prune.
    #[must_use]
    pub fn cut_store<'a>(&'a self, objs: &'a dyn ObjectStore) -> CutStore<'a> {
        let removed = &self.objects;
        CutStore { objs, removed }
    }

    /// Returns the cuts that remove commits. A note without points only excuses parents that a push did not bring.
    pub fn cuts_with_points(&self) -> impl Iterator<Item = &(RefValue, HistoryCut)> {
        self.cuts.iter().filter(|(_, cut)| !cut.points.is_empty())
    }

    /// Returns the notes that remove objects.
    pub fn notes(&self) -> impl Iterator<Item = &RefValue> {
        let cuts = self.cuts_with_points().map(|(note, _)| note);
        cuts.chain(self.purges.iter().map(|(note, _)| note))
    }
}

/// Returns the point that has the commit `dot` among its ancestors.
#[must_use]
pub fn stand_in(points: &[CutPoint], dot: Dot) -> Option<&CutPoint> {
    // A version vector includes its own commit, but the point itself stays.
    points
        .iter()
        .find(|point| has_seen(&point.seen, dot) && point.stamp.dot() != dot)
}

/// Drops the points that are ancestors of other points, and sorts the rest latest first.
#[must_use]
pub fn latest_points(mut points: Vec<CutPoint>) -> Vec<CutPoint> {
    points.sort_by_key(|point| std::cmp::Reverse(point.stamp));
    points.dedup();
    let all = points.clone();
    points.retain(|point| stand_in(&all, point.stamp.dot()).is_none());
    points
}

/// Stores a note. The note keeps its `parents` and the tree `kept` reachable.
///
/// # Errors
/// Fails if the store does.
pub fn put_note(
    objs: &dyn ObjectStore,
    value: &impl Serialize,
    parents: BTreeSet<Oid>,
    kept: Option<Oid>,
    time_ms: u64,
) -> RecordResult<Oid> {
    let data = encode_after(vec![format::REMOVALS], value).map_err(RecordError::Encode)?;
    let data = objs.put(ObjectKind::Blob, data)?;
    let mut entries = vec![TreeEntry::new(FILE, DATA_ENTRY, data)];
    entries.extend(kept.map(|tree| TreeEntry::new(TREE, "kept", tree)));
    let seconds = i64::try_from(time_ms / 1000).unwrap_or(i64::MAX);
    let tree = git_tree::put(objs, entries)?;
    // The message is part of the stored format.
    GitCommit::by_cellfs(tree, Vec::from_iter(parents), seconds, b"gap\n").put(objs)
}

/// Reads the notes that `values` name, latest first.
pub fn read_notes<T: DeserializeOwned>(
    objs: &dyn ObjectStore,
    values: BTreeSet<RefValue>,
) -> RecordResult<Vec<(RefValue, T)>> {
    let mut notes = Vec::new();
    for value in values.into_iter().rev() {
        // The refs of a past state can name a note that a later cut has removed.
        if !objs.has(&value.to)? {
            continue;
        }
        let why = "another version of cellfs wrote it (see `cellfs version`)";
        let bad =
            || RecordError::malformed(value.to, "a note of a pruning, a purge or a store", why);
        let tree = git_commit::read(objs, &value.to)?.tree;
        let entry = git_tree::find(objs, &tree, DATA_ENTRY)?.ok_or_else(bad)?;
        let data = objs.get(&entry.id, ObjectKind::Blob)?;
        let body = data.strip_prefix(&[format::REMOVALS]).ok_or_else(bad)?;
        notes.push((value, postcard::from_bytes(body).map_err(|_| bad())?));
    }
    Ok(notes)
}

/// Lists of object ids, each as 20 raw bytes.
pub mod oid_list {
    use cellfs_base::id::Oid;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::record::model::RawOid;

    /// Writes the ids as a sequence.
    pub fn serialize<'a, S: Serializer>(
        ids: impl IntoIterator<Item = &'a Oid>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(ids.into_iter().copied().map(RawOid))
    }

    /// Reads a sequence of ids into a collection.
    pub fn deserialize<'de, D: Deserializer<'de>, C: FromIterator<Oid>>(
        from: D,
    ) -> Result<C, D::Error> {
        let ids = Vec::<RawOid>::deserialize(from)?;
        Ok(ids.into_iter().map(|raw| raw.0).collect())
    }
}
