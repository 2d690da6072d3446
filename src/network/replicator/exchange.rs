//! Builds fetch requests and responses, and verifies received objects. The callers own the streams.
//!
//! Invariant: received objects are accepted only if every head matches its signed announcement, and
//! the head's closure is complete between the local and the received objects.

use cellfs_base::id::{BranchId, Oid};
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordError, RecordStore};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::closure::MissingObjects;
use cellfs_storage::git::incoming;
use cellfs_storage::git::incoming::IncomingError;
use cellfs_storage::git::objects::{CutStore, ObjectError, ObjectStore};
use serde::{Deserialize, Serialize};

use crate::replicator::HeadAnnouncement;

/// Why a response is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExchangeError {
    /// The pack is malformed or leaves the closure incomplete.
    #[error("{0}")]
    Incoming(#[from] IncomingError),
    /// A commit, or an object needed to decode the commit, is missing.
    #[error("a head is missing: {0}")]
    Commit(RecordError),
    /// The targets of a head's branches and tags cannot be read.
    #[error("the refs of a head: {0}")]
    Refs(RecordError),
    /// The peer offered a head that was not requested.
    #[error("the peer offered a head that was not requested")]
    Unrequested,
}

/// The result of checking commits against announcements.
#[derive(Debug, Default)]
pub struct VerifiedHeads {
    /// The commits matching the announcements.
    pub valid: Vec<Oid>,
    /// The roots of the required closure: the valid commits and the targets of their branches and
    /// tags. Tags are not reachable through commit parents.
    pub roots: Vec<Oid>,
    /// Announcements contradicted by the commit. The author is at fault, not the serving peer.
    pub refuted: Vec<HeadAnnouncement>,
}

/// Checks the announced commits against the signed author, branch and sequence number.
///
/// # Errors
/// Fails if a commit, or an object needed to decode the commit, is missing.
pub fn verify_heads(
    objs: &dyn ObjectStore,
    cache: &TrieCache,
    heads: &[&HeadAnnouncement],
) -> Result<VerifiedHeads, ExchangeError> {
    let mut out = VerifiedHeads::default();
    for head in heads {
        let signed = (head.node, head.branch, head.seq);
        match commit::decode(objs, &head.id) {
            Ok(c) if (c.head.node, c.head.stamp.branch, c.head.stamp.seq) == signed => {
                let values = c.state.ref_values(RecordStore::new(objs, cache));
                out.roots.extend(values.map_err(ExchangeError::Refs)?);
                out.roots.push(head.id);
                out.valid.push(head.id);
            }
            Err(e @ RecordError::Objects(ObjectError::Missing(_) | ObjectError::Store { .. })) => {
                return Err(ExchangeError::Commit(e));
            }
            _ => out.refuted.push((*head).clone()),
        }
    }
    Ok(out)
}

/// Verifies that a small pack and `held` together complete the closure of `heads`. Returns the
/// pack's objects and the result per head.
///
/// # Errors
/// See [`ExchangeError`].
pub fn verify_pack(
    pack: &[u8],
    held: &dyn ObjectStore,
    cache: &TrieCache,
    heads: &[&HeadAnnouncement],
) -> Result<(ObjectBatch, VerifiedHeads), ExchangeError> {
    let received = incoming::parse(pack)?;
    let checked = verify_heads(&received.layered_over(held), cache, heads)?;
    let objects = received.verified(held, &checked.roots)?;
    Ok((objects, checked))
}

/// The requested heads that a peer offers.
#[derive(Debug)]
pub struct MatchedHeads<'a> {
    /// The announcements of the offered heads.
    pub heads: Vec<&'a HeadAnnouncement>,
    /// Whether this node lacks the commit of any of these heads.
    pub is_missing: bool,
}

/// Returns the announcements of the heads offered by a peer, and whether any offered head is
/// missing locally.
///
/// # Errors
/// Fails if the peer offers an unrequested head.
pub fn match_offered_heads<'a>(
    held: &dyn ObjectStore,
    offered: &[Oid],
    want: &'a [HeadAnnouncement],
) -> Result<MatchedHeads<'a>, ExchangeError> {
    if !offered.iter().all(|i| want.iter().any(|w| w.id == *i)) {
        return Err(ExchangeError::Unrequested);
    }
    let heads = want.iter().filter(|w| offered.contains(&w.id));
    let is_missing = offered.iter().any(|id| !held.has(id).unwrap_or(false));
    Ok(MatchedHeads {
        heads: heads.collect(),
        is_missing,
    })
}

/// Maximum number of branches per request. Omitting branches only makes the response larger.
const SEEN_MAX: usize = 32 << 10;

/// The commits already held by the requester.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaveSet {
    /// The requester's heads.
    pub heads: Vec<[u8; 20]>,
    /// The requester's latest sequence number per branch, sorted by branch. After a partition the
    /// server knows none of the requester's heads, and finds the common history through the
    /// sequence numbers.
    pub seen: Vec<(BranchId, u64)>,
}

impl HaveSet {
    /// Describes a node with the given heads and per-branch sequence numbers.
    #[must_use]
    pub fn new(heads: impl IntoIterator<Item = Oid>, mut seen: Vec<(BranchId, u64)>) -> Self {
        seen.truncate(SEEN_MAX);
        Self {
            heads: heads.into_iter().map(|h| oid_to_bytes(&h)).collect(),
            seen,
        }
    }

    pub(super) fn head_ids(&self) -> Vec<Oid> {
        self.heads.iter().copied().map(Oid::from).collect()
    }

    /// Returns a copy with only the heads, or `None` if `seen` is already empty. The fallback for
    /// when two commits share a dot, or a head overstates its history.
    #[must_use]
    pub fn without_seen(&self) -> Option<Self> {
        (!self.seen.is_empty()).then(|| Self {
            heads: self.heads.clone(),
            seen: Vec::new(),
        })
    }
}

/// Returns the wire form of an object id.
#[must_use]
pub fn oid_to_bytes(id: &Oid) -> [u8; 20] {
    <[u8; 20]>::try_from(id.as_slice()).unwrap_or([0; 20])
}

/// Returns the commits where the history of `want` reaches the commits in `seen`. The requester
/// may have removed the commits before a cut, so those do not count.
pub(super) fn common_ancestors(
    held: &dyn ObjectStore,
    want: &[Oid],
    seen: &[(BranchId, u64)],
    removals: &HistoryRemovals,
) -> Vec<Oid> {
    let held = &CutStore {
        objs: held,
        removed: &removals.objects,
    };
    let mut out = Vec::new();
    if seen.is_empty() {
        return out;
    }

    let mut walk = Ancestry::new(held, want.to_vec(), AncestryOrder::DepthFirst);
    while let Some(read) = walk.next() {
        let Ok(c) = read else { continue };
        // The requester lacks a wanted commit, regardless of the commit's dot.
        if has_seen(seen, c.head.stamp.dot()) && !want.contains(&c.id) {
            let is_before_cut = removals.stand_in(c.head.stamp.dot()).is_some();
            out.extend((!is_before_cut).then_some(c.id));
            walk.skip_parents();
        }
    }
    out
}

/// Returns the ids in `want` that are stored locally.
#[must_use]
pub fn filter_present(held: &dyn ObjectStore, want: &[Oid]) -> Vec<Oid> {
    let here = |id: &&Oid| held.has(id).unwrap_or(false);
    want.iter().filter(here).copied().collect()
}

/// Lists the closure of `want`, without the objects that `have` covers and the blobs for which
/// `is_withheld` returns true. Every wanted commit must be local. The list is close to the minimum even
/// for diverged histories.
///
/// # Errors
/// Fails on errors of the store.
pub fn list_missing(
    held: &dyn ObjectStore,
    cache: &TrieCache,
    want: &[Oid],
    have: &HaveSet,
    is_withheld: &dyn Fn(&Oid) -> bool,
) -> Result<MissingObjects, IncomingError> {
    let removals = read_removals(held, want, have);
    let mut bases = have.head_ids();
    bases.extend(common_ancestors(held, want, &have.seen, &removals));
    let want = with_ref_values(held, cache, want);
    let bases = with_ref_values(held, cache, &bases);
    incoming::list_to_send(held, &want, &bases, &removals.objects, is_withheld)
}

/// Reads the cuts and purges that either side is known to have.
pub(super) fn read_removals(
    held: &dyn ObjectStore,
    want: &[Oid],
    have: &HaveSet,
) -> HistoryRemovals {
    let heads = want.iter().copied().chain(have.head_ids());
    let states = heads.filter_map(|id| commit::state_of(held, &id).ok());
    HistoryRemovals::read(held, states.map(|state| state.refs)).unwrap_or_default()
}

/// Returns commits together with the targets of their branches and tags.
pub(super) fn with_ref_values(held: &dyn ObjectStore, cache: &TrieCache, ids: &[Oid]) -> Vec<Oid> {
    let here = filter_present(held, ids).into_iter();
    let commits = here.filter_map(|id| commit::decode(held, &id).ok());
    let values = commits.filter_map(|c| c.state.ref_values(RecordStore::new(held, cache)).ok());
    ids.iter().copied().chain(values.flatten()).collect()
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::{BranchId, NodeId};
    use cellfs_base::stamp::Stamp;
    use cellfs_model::record::state::RecordState;
    use cellfs_model::record::{git_commit, git_tree};
    use cellfs_storage::git::objects::{MemoryStore, ObjectKind, id_of};
    use cellfs_storage::git::{closure, pack};

    use super::*;

    #[test]
    fn head_must_match_its_announcement() {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let stamp = Stamp {
            branch: BranchId(1),
            seq: 1,
            ..Stamp::default()
        };
        let head = commit::RecordHeader {
            stamp,
            node: NodeId([1; 32]),
            content: None,
            files_created: 0,
            seen: vec![(BranchId(1), 1)],
            unrecorded: Vec::new(),
            frontier: 0,
            rules: cellfs_base::format::MergeRules::LATEST,
        };
        let new = commit::NewRecordCommit {
            head,
            state: RecordState::empty(RecordStore::new(&objs, &cache)).unwrap(),
            frontier: Vec::new(),
            tips: Vec::new(),
        };
        let id = commit::encode(&objs, new).unwrap();
        let good = HeadAnnouncement {
            volume: "cell".parse().unwrap(),
            node: NodeId([1; 32]),
            branch: BranchId(1),
            seq: 1,
            id,
            signature: Vec::new(),
        };
        let by_another = HeadAnnouncement {
            node: NodeId([2; 32]),
            ..good.clone()
        };
        let of_another_branch = HeadAnnouncement {
            branch: BranchId(2),
            ..good.clone()
        };
        let later = HeadAnnouncement {
            seq: 2,
            ..good.clone()
        };
        let no_commit = HeadAnnouncement {
            id: objs.put(ObjectKind::Blob, b"x".to_vec()).unwrap(),
            ..good.clone()
        };
        for lie in [by_another, of_another_branch, later, no_commit] {
            let checked = verify_heads(&objs, &cache, &[&lie, &good]).unwrap();
            assert_eq!(checked.refuted, [lie]);
            assert_eq!((checked.valid, checked.roots), (vec![id], vec![id]));
        }

        let missing = HeadAnnouncement {
            id: id_of(ObjectKind::Blob, b"not here"),
            ..good.clone()
        };
        let checked = verify_heads(&objs, &cache, &[&good, &missing]);
        assert!(matches!(checked, Err(ExchangeError::Commit(_))));
    }

    #[test]
    fn incomplete_pack_is_rejected() {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        let stamp = Stamp {
            branch: BranchId(1),
            seq: 1,
            ..Stamp::default()
        };
        let blob = objs.put(ObjectKind::Blob, b"bytes".to_vec()).unwrap();
        let entry = git_tree::TreeEntry {
            mode: git_tree::FILE,
            name: b"file".to_vec(),
            id: blob,
        };
        let tree = git_tree::put(&objs, vec![entry]).unwrap();
        let who = git_commit::identity("a", "a@b", 0);
        let content = git_commit::GitCommit {
            tree,
            parents: Vec::new(),
            author: who.clone(),
            committer: who,
            extra: Vec::new(),
            message: b"m\n".to_vec(),
        };
        let head = commit::RecordHeader {
            stamp,
            node: NodeId([1; 32]),
            content: Some(content.put(&objs).unwrap()),
            files_created: 0,
            seen: vec![(BranchId(1), 1)],
            unrecorded: Vec::new(),
            frontier: 0,
            rules: cellfs_base::format::MergeRules::LATEST,
        };
        let new = commit::NewRecordCommit {
            head,
            state: RecordState::empty(src).unwrap(),
            frontier: Vec::new(),
            tips: Vec::new(),
        };
        let id = commit::encode(&objs, new).unwrap();
        let notice = HeadAnnouncement {
            volume: "cell".parse().unwrap(),
            node: NodeId([1; 32]),
            branch: BranchId(1),
            seq: 1,
            id,
            signature: Vec::new(),
        };
        let ids = closure::missing(&objs, &[id], &[]).unwrap();
        let object = |id: &Oid| (*id, objs.find(id).unwrap().unwrap());
        let all: Vec<_> = ids.iter().map(object).collect();
        assert!(all.len() > 4, "{}", all.len());
        let given = |left_out: Option<Oid>| {
            let some: Vec<_> = all
                .iter()
                .filter(|(id, _)| Some(*id) != left_out)
                .cloned()
                .collect();
            let pack = pack::encode(&some).unwrap();
            verify_pack(&pack, &MemoryStore::default(), &cache, &[&notice])
        };
        let (objects, checked) = given(None).unwrap();
        assert_eq!((objects.0.len(), checked.valid), (all.len(), vec![id]));
        for (left_out, object) in &all {
            let kind = object.kind;
            assert!(given(Some(*left_out)).is_err(), "without a {kind:?}");
        }
    }
}
