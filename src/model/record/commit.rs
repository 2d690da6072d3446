//! Record commits: git commits holding a state, the authoring node and a version vector.
//!
//! The tree has the entries `ids`, `names` and `refs` (the state) and `head` (a [`RecordHeader`]
//! blob). The parents are, in order: the sorted record commits of the base frontier, the content
//! commit, and keep-alive parents. Keep-alive parents are the tips of changed refs, a commit of
//! new blobs absent from the content tree, and a commit that states the author's time.
//!
//! Invariant: the encoding is deterministic, and a decoded commit is self-consistent.

use std::collections::BTreeSet;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{BranchId, NodeId, Oid};
use cellfs_base::limit;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use serde::{Deserialize, Serialize};

use crate::record::git_commit::{GitCommit, read_exact};
use crate::record::git_tree;
use crate::record::git_tree::{FILE, TREE, TreeEntry};
use crate::record::model::{maybe_oid_bytes, oid_bytes};
use crate::record::state::RecordState;
use crate::record::{RecordError, RecordResult};

const MESSAGE: &[u8] = b"record\n";
const KEEP_MESSAGE: &[u8] = b"keep\n";
/// The header of a keep-commit that has the author's clock, in milliseconds since 1970.
const TIME_HEADER: &str = "cellfs-time";

/// A commit received through git without the matching record commit. See
/// [`RecordHeader::unrecorded`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct UnrecordedCommit {
    /// The dot of the record commit, taken from the content commit's header.
    pub dot: Dot,
    /// The content commit.
    #[serde(with = "oid_bytes")]
    pub content: Oid,
}

/// The metadata of a record commit, stored in the `head` blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RecordHeader {
    /// The dot and time of the commit.
    pub stamp: Stamp,
    /// The authoring node.
    pub node: NodeId,
    /// The matching content commit, or `None` before the first write.
    #[serde(with = "maybe_oid_bytes")]
    pub content: Option<Oid>,
    /// Number of files created on the branch so far. Determines the next file id.
    pub files_created: u64,
    /// Version vector: the latest known commit per branch, including the current commit. Sorted by
    /// branch.
    pub seen: Vec<(BranchId, u64)>,
    /// Sorted commits pushed through git before the matching records arrived.
    pub unrecorded: Vec<UnrecordedCommit>,
    /// How many of the commit's parents are record commits.
    pub frontier: u32,
    /// The rules under which the commit was written, never earlier than those of a parent. Stored
    /// as the blob's first byte, so a release that lacks the rules cannot read the commit.
    #[serde(skip)]
    pub rules: MergeRules,
}

impl RecordHeader {
    /// Returns whether the commit's history includes `dot`.
    #[must_use]
    pub fn has_seen(&self, dot: Dot) -> bool {
        has_seen(&self.seen, dot)
    }
}

/// Whether a version vector, sorted by branch, covers a dot.
#[must_use]
pub fn has_seen(seen: &[(BranchId, u64)], dot: Dot) -> bool {
    seen.binary_search_by_key(&dot.branch, |(b, _)| *b)
        .is_ok_and(|i| seen.get(i).is_some_and(|(_, seq)| *seq >= dot.seq))
}

/// Returns the least upper bound of the version vectors.
#[must_use]
pub fn join_seen<'a>(
    vectors: impl IntoIterator<Item = &'a [(BranchId, u64)]>,
) -> Vec<(BranchId, u64)> {
    let mut all = std::collections::BTreeMap::new();
    for (branch, seq) in vectors.into_iter().flatten() {
        let max = all.entry(*branch).or_insert(*seq);
        *max = (*max).max(*seq);
    }
    all.into_iter().collect()
}

/// Merges lists of unrecorded commits, omitting commits covered by `seen`. Keeps the latest
/// [`limit::UNRECORDED_COMMITS_MAX`].
#[must_use]
pub fn join_unrecorded<'a>(
    lists: impl IntoIterator<Item = &'a [UnrecordedCommit]>,
    seen: &[(BranchId, u64)],
) -> Vec<UnrecordedCommit> {
    let all: BTreeSet<UnrecordedCommit> = lists.into_iter().flatten().copied().collect();
    let mut out: Vec<UnrecordedCommit> = all.into_iter().collect();
    out.retain(|c| !has_seen(seen, c.dot));
    if out.len() > limit::UNRECORDED_COMMITS_MAX {
        out.sort_unstable_by_key(|c| std::cmp::Reverse((c.dot.seq, *c)));
        out.truncate(limit::UNRECORDED_COMMITS_MAX);
        out.sort_unstable();
    }
    out
}

/// The inputs for a new record commit.
#[derive(Clone, Debug)]
pub struct NewRecordCommit {
    /// The header. [`encode`] sets the header's `frontier` count.
    pub head: RecordHeader,
    /// The resulting state.
    pub state: RecordState,
    /// The parent record commits.
    pub frontier: Vec<Oid>,
    /// Tips of the changed refs.
    pub tips: Vec<Oid>,
}

/// A decoded record commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordCommit {
    /// The commit id.
    pub id: Oid,
    /// The header.
    pub head: RecordHeader,
    /// The state at the commit.
    pub state: RecordState,
    /// The parent record commits, without those at which the history is cut.
    pub frontier: Vec<Oid>,
    /// Keep-alive parents: ref tips or keep-commits.
    pub tips: Vec<Oid>,
}

impl RecordCommit {
    /// Returns whether the history is cut below the commit.
    #[must_use]
    pub fn lacks_parents(&self) -> bool {
        self.frontier.len() < self.head.frontier as usize
    }
}

/// Returns whether a commit has the author and the message of a record commit.
#[must_use]
pub fn is_record_commit(commit: &GitCommit) -> bool {
    commit.message == MESSAGE && commit.is_internal()
}

/// Writes a record commit and returns the id.
///
/// # Errors
/// Fails if the frontier exceeds the parent limit or the store fails.
pub fn encode(objs: &dyn ObjectStore, new: NewRecordCommit) -> RecordResult<Oid> {
    let NewRecordCommit {
        mut head,
        state,
        mut frontier,
        mut tips,
    } = new;
    frontier.sort_unstable();
    frontier.dedup();
    tips.sort_unstable();
    tips.dedup();
    let count = frontier.len() + usize::from(head.content.is_some());
    // Reserve a parent for the keep-commit chain.
    if count >= limit::PARENTS_MAX {
        return Err(RecordError::TooManyParents {
            count,
            max: limit::PARENTS_MAX - 1,
        });
    }
    head.frontier = u32::try_from(frontier.len()).unwrap_or(u32::MAX);
    let seconds = seconds(head.stamp);
    if count + tips.len() > limit::PARENTS_MAX {
        tips = vec![keep_chain(objs, &tips, seconds)?];
    }

    let mut blob = vec![head.rules.number()];
    blob.extend(postcard::to_vec(&head).map_err(RecordError::Encode)?);
    let mode = |id: &Oid| -> RecordResult<u32> {
        let is_tree = objs.find(id)?.is_some_and(|o| o.kind == ObjectKind::Tree);
        Ok(if is_tree { TREE } else { FILE })
    };
    let entries = vec![
        TreeEntry::new(FILE, "head", objs.put(ObjectKind::Blob, blob)?),
        TreeEntry::new(mode(&state.ids)?, "ids", state.ids),
        TreeEntry::new(mode(&state.names)?, "names", state.names),
        TreeEntry::new(FILE, "refs", state.refs),
    ];
    let tree = git_tree::put(objs, entries)?;
    let mut parents = frontier;
    parents.extend(head.content);
    parents.extend(tips);
    GitCommit::by_cellfs(tree, parents, seconds, MESSAGE).put(objs)
}

fn seconds(stamp: Stamp) -> i64 {
    i64::try_from(stamp.hlc.wall_ms() / 1000).unwrap_or(i64::MAX)
}

/// Writes a chain of keep-commits, making any number of tips reachable from a single commit.
fn keep_chain(objs: &dyn ObjectStore, tips: &[Oid], seconds: i64) -> RecordResult<Oid> {
    let tree = git_tree::put(objs, Vec::new())?;
    let mut last: Option<Oid> = None;
    for group in tips.chunks(limit::PARENTS_MAX - 1) {
        let parents = group.iter().copied().chain(last).collect();
        last = Some(GitCommit::by_cellfs(tree, parents, seconds, KEEP_MESSAGE).put(objs)?);
    }
    Ok(last.unwrap_or(tree))
}

/// Writes a keep-commit for [`NewRecordCommit::tips`]. Keeps new versions reachable when the
/// content tree has only a merge result or a pointer.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn keep_alive(
    objs: &dyn ObjectStore,
    blobs: BTreeSet<Oid>,
    trees: BTreeSet<Oid>,
    head: Stamp,
) -> RecordResult<Oid> {
    let tree = keep_tree(objs, blobs, trees)?;
    GitCommit::by_cellfs(tree, Vec::new(), seconds(head), KEEP_MESSAGE).put(objs)
}

/// Writes a keep-commit for [`NewRecordCommit::tips`] that states the author's clock, which a
/// borrowed stamp does not show.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn put_author_time(objs: &dyn ObjectStore, stamp: Stamp, time_ms: u64) -> RecordResult<Oid> {
    let tree = git_tree::put(objs, Vec::new())?;
    let mut commit = GitCommit::by_cellfs(tree, Vec::new(), seconds(stamp), KEEP_MESSAGE);
    commit.extra = vec![(TIME_HEADER.into(), time_ms.to_string().into())];
    commit.put(objs)
}

/// Returns the time that [`put_author_time`] has stated for a commit, if any.
///
/// # Errors
/// Fails if a keep-alive parent cannot be read.
pub fn read_author_time(
    objs: &dyn ObjectStore,
    commit: &RecordCommit,
) -> RecordResult<Option<u64>> {
    if !commit.head.stamp.hlc.is_borrowed() {
        return Ok(None);
    }
    for tip in &commit.tips {
        let tip = read_exact(objs, tip)?;
        if let Some(text) = tip.header(TIME_HEADER).filter(|_| tip.is_internal()) {
            return Ok(String::from_utf8_lossy(text).parse().ok());
        }
    }
    Ok(None)
}

/// Writes a tree that names the given objects by their ids.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn keep_tree(
    objs: &dyn ObjectStore,
    blobs: BTreeSet<Oid>,
    trees: BTreeSet<Oid>,
) -> RecordResult<Oid> {
    let entry = |mode| move |id: Oid| TreeEntry::new(mode, id.to_string(), id);
    let blobs = blobs.into_iter().map(entry(FILE));
    let all = blobs.chain(trees.into_iter().map(entry(TREE)));
    git_tree::put(objs, all.collect())
}

/// Returns the state of a record commit without validating the header.
///
/// # Errors
/// Fails if the commit or the tree is missing or malformed.
pub fn state_of(objs: &dyn ObjectStore, id: &Oid) -> RecordResult<RecordState> {
    Ok(read_root_tree(objs, *id, &read_exact(objs, id)?)?.0)
}

fn read_root_tree(
    objs: &dyn ObjectStore,
    id: Oid,
    commit: &GitCommit,
) -> RecordResult<(RecordState, Oid)> {
    let bad = |why| RecordError::Commit { id, why };
    let entries = git_tree::read(objs, &commit.tree)?;
    let [head, ids, names, refs] = entries.as_slice() else {
        return Err(bad("the tree does not have four entries"));
    };
    let named = [
        (head, "head", false),
        (ids, "ids", true),
        (names, "names", true),
        (refs, "refs", false),
    ];
    for (e, name, may_be_tree) in named {
        let fits = e.mode == FILE || (may_be_tree && e.is_tree());
        if e.name != name.as_bytes() || !fits {
            return Err(bad("the tree has unexpected entries"));
        }
    }

    let state = RecordState {
        ids: ids.id,
        names: names.id,
        refs: refs.id,
    };
    Ok((state, head.id))
}

/// Reads and validates a record commit.
///
/// # Errors
/// Fails if the commit is missing or deviates from the format of [`encode`].
pub fn decode(objs: &dyn ObjectStore, id: &Oid) -> RecordResult<RecordCommit> {
    let bad = |why| RecordError::Commit { id: *id, why };
    let commit = read_exact(objs, id)?;
    let (state, head_id) = read_root_tree(objs, *id, &commit)?;
    let blob = objs.get(&head_id, ObjectKind::Blob)?;
    let Some((version, body)) = blob.split_first() else {
        return Err(bad("its head is empty"));
    };
    let Some(rules) = MergeRules::from_number(*version) else {
        return Err(bad(
            "another version of cellfs wrote it, in a format that this one does not read (see `cellfs version`)",
        ));
    };
    let (mut head, rest): (RecordHeader, _) =
        postcard::take_from_bytes(body).map_err(|_| bad("its head does not parse"))?;
    if !rest.is_empty() {
        return Err(bad("the head blob has trailing bytes"));
    }
    head.rules = rules;
    check_head(&head).map_err(bad)?;
    let frontier_len = usize::try_from(head.frontier).unwrap_or(usize::MAX);
    let (frontier, others) = commit
        .parents
        .split_at_checked(frontier_len)
        .ok_or_else(|| bad("it has fewer parents than its frontier"))?;
    if !frontier.is_sorted_by(|a, b| a < b) {
        return Err(bad("its frontier is not sorted"));
    }

    let tips = match head.content {
        None => others,
        Some(content) => others
            .strip_prefix(&[content])
            .ok_or_else(|| bad("its content commit is not among its parents"))?,
    };
    let parents = commit.parents.clone();
    let expected = GitCommit::by_cellfs(commit.tree, parents, seconds(head.stamp), MESSAGE);
    if commit != expected || commit.parents.len() > limit::PARENTS_MAX {
        return Err(bad("its headers are not those of a record commit"));
    }

    let is_shown = |parent: &Oid| !objs.hides_parent(id, parent);
    Ok(RecordCommit {
        id: *id,
        state,
        frontier: frontier.iter().copied().filter(is_shown).collect(),
        tips: tips.iter().copied().filter(is_shown).collect(),
        head,
    })
}

fn check_head(head: &RecordHeader) -> Result<(), &'static str> {
    if head.stamp.seq == 0 {
        return Err("the sequence number is 0");
    }
    if !head.seen.is_sorted_by(|a, b| a.0 < b.0) || !head.unrecorded.is_sorted_by(|a, b| a < b) {
        return Err("the version vector or the list of unrecorded commits is not sorted");
    }
    if !head.seen.contains(&(head.stamp.branch, head.stamp.seq)) {
        return Err("the version vector omits the commit");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cellfs_base::stamp::Hlc;
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::record::RecordStore;
    use crate::record::cache::TrieCache;
    use crate::record::git_commit::{identity, read};

    fn new(objs: &MemoryStore, frontier: Vec<Oid>, tips: Vec<Oid>) -> NewRecordCommit {
        let branch = BranchId(7);
        NewRecordCommit {
            head: RecordHeader {
                stamp: Stamp {
                    hlc: Hlc::default().tick(5_000),
                    branch,
                    seq: 2,
                },
                node: NodeId([9; 32]),
                content: Some(Oid::from([8; 20])),
                files_created: 3,
                seen: vec![(branch, 2)],
                unrecorded: Vec::new(),
                frontier: 0,
                rules: MergeRules::LATEST,
            },
            state: RecordState::empty(RecordStore::new(objs, &TrieCache::default()))
                .expect("memory"),
            frontier,
            tips,
        }
    }

    fn oids(n: u8) -> Vec<Oid> {
        (0..n).rev().map(|i| Oid::from([i; 20])).collect()
    }

    #[test]
    fn record_commit_round_trips() {
        let objs = MemoryStore::default();
        let id = encode(&objs, new(&objs, oids(3), oids(2))).expect("encodes");
        let back = decode(&objs, &id).expect("decodes");
        assert_eq!(back.frontier.len(), 3);
        assert!(back.frontier.is_sorted());
        assert_eq!(back.tips.len(), 2);
        assert_eq!(back.head.files_created, 3);
        assert_eq!(back.head.rules, MergeRules::LATEST);
        assert_eq!(state_of(&objs, &id).expect("reads"), back.state);
        assert!(back.head.has_seen(back.head.stamp.dot()));
    }

    #[test]
    fn excess_tips_use_a_keep_commit_chain() {
        let objs = MemoryStore::default();
        let id = encode(&objs, new(&objs, oids(3), oids(200))).expect("encodes");
        let back = decode(&objs, &id).expect("decodes");
        let mut kept = 0;
        let mut next = back.tips.first().copied();
        while let Some(keep) = next {
            let c = read(&objs, &keep).expect("a keep-commit");
            assert!(c.parents.len() <= limit::PARENTS_MAX);
            next = c
                .parents
                .last()
                .copied()
                .filter(|p| objs.has(p).expect("memory"));
            kept += c.parents.len() - usize::from(next.is_some());
        }
        assert_eq!(kept, 200);
        assert!(encode(&objs, new(&objs, oids(63), vec![])).is_err());
    }

    #[test]
    fn inconsistent_commit_is_rejected() {
        let objs = MemoryStore::default();
        let id = encode(&objs, new(&objs, oids(3), oids(2))).expect("encodes");
        let good = read(&objs, &id).expect("reads");
        let spoil: [fn(&mut GitCommit); 5] = [
            |c| c.parents.truncate(2),
            |c| c.parents[3] = Oid::from([77; 20]),
            |c| c.parents.swap(0, 1),
            |c| c.message = b"other\n".to_vec(),
            |c| c.author = identity("a", "b", 1),
        ];
        for f in spoil {
            let mut c = good.clone();
            f(&mut c);
            let id = c.put(&objs).expect("memory");
            assert!(matches!(
                decode(&objs, &id),
                Err(RecordError::Commit { .. })
            ));
        }
    }
}
