//! Walks record commits from some tips back to their ancestors.
//!
//! Invariant: a commit is read at most once, and only when the walk needs it to choose the next one. Threads: any.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_storage::git::objects::ObjectStore;

use crate::record::RecordResult;
use crate::record::commit::{self, RecordCommit, has_seen};

/// A form in which an [`Ancestry`] yields record commits.
pub trait WalkedCommit {
    /// Returns the commit's stamp and its parent record commits.
    fn stamp_and_parents(&self) -> (Stamp, &[Oid]);
}

impl WalkedCommit for RecordCommit {
    fn stamp_and_parents(&self) -> (Stamp, &[Oid]) {
        (self.head.stamp, &self.frontier)
    }
}

impl<C: WalkedCommit> WalkedCommit for Arc<C> {
    fn stamp_and_parents(&self) -> (Stamp, &[Oid]) {
        C::stamp_and_parents(self)
    }
}

/// Which of the commits that it has met an [`Ancestry`] yields next.
#[derive(Clone, Copy, Debug)]
pub enum AncestryOrder {
    /// The last one, so that the walk follows one branch at a time.
    DepthFirst,
    /// The first one, which is the nearest to the tips.
    BreadthFirst,
    /// The one with the latest stamp, so that children come before their parents.
    LatestFirst,
}

type CommitReader<'a, C> = Box<dyn Fn(&Oid) -> RecordResult<C> + 'a>;

/// Yields some commits and their ancestors, each once. After an error, the walk goes on without the unreadable commit.
pub struct Ancestry<'a, C = RecordCommit> {
    read: CommitReader<'a, C>,
    order: AncestryOrder,
    /// The parents of the last commit, and at first the tips.
    parents: Vec<Oid>,
    met: HashSet<Oid>,
    unread: VecDeque<Oid>,
    by_stamp: BTreeMap<(Stamp, Oid), C>,
}

impl<C> std::fmt::Debug for Ancestry<'_, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ancestry").finish_non_exhaustive()
    }
}

impl<'a> Ancestry<'a> {
    /// Starts at `tips`.
    #[must_use]
    pub fn new(objs: &'a dyn ObjectStore, tips: Vec<Oid>, order: AncestryOrder) -> Self {
        Self::with_reader(move |id| commit::decode(objs, id), tips, order)
    }

    /// Walks depth first through the history of `tips` that the version vector `seen` does not cover.
    pub fn beyond(
        objs: &'a dyn ObjectStore,
        tips: Vec<Oid>,
        seen: &'a [(BranchId, u64)],
    ) -> impl Iterator<Item = RecordResult<RecordCommit>> + 'a {
        let mut walk = Self::new(objs, tips, AncestryOrder::DepthFirst);
        std::iter::from_fn(move || {
            loop {
                match walk.next()? {
                    Ok(record) if has_seen(seen, record.head.stamp.dot()) => walk.skip_parents(),
                    unseen => return Some(unseen),
                }
            }
        })
    }
}

impl<'a, C: WalkedCommit> Ancestry<'a, C> {
    /// Starts at `tips`, and gets the commits from `read`.
    pub fn with_reader(
        read: impl Fn(&Oid) -> RecordResult<C> + 'a,
        tips: Vec<Oid>,
        order: AncestryOrder,
    ) -> Self {
        Self {
            read: Box::new(read),
            order,
            parents: tips,
            met: HashSet::new(),
            unread: VecDeque::new(),
            by_stamp: BTreeMap::new(),
        }
    }

    /// Does not go on below the last commit. Another child can still lead to its parents.
    pub fn skip_parents(&mut self) {
        self.parents.clear();
    }

    /// Returns the next commit, or fails if a commit cannot be read.
    pub fn try_next(&mut self) -> RecordResult<Option<C>> {
        let new = self.parents.drain(..).filter(|id| self.met.insert(*id));
        self.unread.extend(new);

        let read = |id: Oid| (self.read)(&id);
        let next = match self.order {
            AncestryOrder::DepthFirst => self.unread.pop_back().map(read).transpose()?,
            AncestryOrder::BreadthFirst => self.unread.pop_front().map(read).transpose()?,
            AncestryOrder::LatestFirst => {
                while let Some(id) = self.unread.pop_front() {
                    let commit = read(id)?;
                    let (stamp, _) = commit.stamp_and_parents();
                    self.by_stamp.insert((stamp, id), commit);
                }
                self.by_stamp.pop_last().map(|(_, commit)| commit)
            }
        };
        if let Some(commit) = &next {
            self.parents.extend(commit.stamp_and_parents().1);
        }
        Ok(next)
    }
}

impl<C: WalkedCommit> Iterator for Ancestry<'_, C> {
    type Item = RecordResult<C>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use cellfs_base::id::NodeId;
    use cellfs_base::stamp::Hlc;
    use cellfs_storage::git::objects::MemoryStore;

    use super::AncestryOrder::{BreadthFirst, DepthFirst, LatestFirst};
    use super::*;
    use crate::record::RecordStore;
    use crate::record::cache::TrieCache;
    use crate::record::commit::{NewRecordCommit, RecordHeader};
    use crate::record::state::RecordState;

    /// Two branches that begin at commit 1 and meet in commit 6. The number of a commit is also its time.
    const PARENTS: [&[usize]; 7] = [&[], &[0], &[1], &[1], &[2], &[3], &[5, 4]];

    struct NumberedCommit {
        number: usize,
        parents: Vec<Oid>,
    }

    impl WalkedCommit for NumberedCommit {
        fn stamp_and_parents(&self) -> (Stamp, &[Oid]) {
            (stamp_of(self.number), &self.parents)
        }
    }

    fn stamp_of(number: usize) -> Stamp {
        Stamp {
            hlc: Hlc::default().tick(number as u64 + 1),
            branch: BranchId(number as u64),
            seq: 1,
        }
    }

    fn id_of(number: usize) -> Oid {
        Oid::from([u8::try_from(number).unwrap(); 20])
    }

    #[test]
    fn each_order_reads_and_yields_a_commit_once() {
        let cases: [(AncestryOrder, &[usize], &[usize]); 6] = [
            (DepthFirst, &[], &[6, 4, 2, 1, 0, 5, 3]),
            (BreadthFirst, &[], &[6, 5, 4, 3, 2, 1, 0]),
            (LatestFirst, &[], &[6, 5, 4, 3, 2, 1, 0]),
            (DepthFirst, &[4], &[6, 4, 5, 3, 1, 0]),
            (BreadthFirst, &[5, 2], &[6, 5, 4, 2]),
            (LatestFirst, &[6], &[6]),
        ];
        for (order, ends, expected) in cases {
            let reads = Cell::new(0);
            let read = |id: &Oid| {
                reads.set(reads.get() + 1);
                let number = usize::from(id.as_slice()[0]);
                let parents = PARENTS[number].iter().copied().map(id_of).collect();
                Ok(NumberedCommit { number, parents })
            };
            let mut walk = Ancestry::with_reader(read, vec![id_of(6), id_of(6)], order);
            let mut numbers = Vec::new();
            while let Some(commit) = walk.try_next().unwrap() {
                if ends.contains(&commit.number) {
                    walk.skip_parents();
                }
                numbers.push(commit.number);
            }
            assert_eq!(numbers, expected, "{order:?} down to {ends:?}");
            assert_eq!(reads.get(), expected.len(), "{order:?} down to {ends:?}");
        }
    }

    /// Stores the commits of [`PARENTS`], each on a branch of its own.
    fn store_history(objs: &MemoryStore) -> Vec<Oid> {
        let cache = TrieCache::new(1 << 20);
        let state = RecordState::empty(RecordStore::new(objs, &cache)).unwrap();
        let mut ids: Vec<Oid> = Vec::new();
        for (number, parents) in PARENTS.iter().enumerate() {
            let stamp = stamp_of(number);
            let head = RecordHeader {
                stamp,
                node: NodeId([1; 32]),
                content: None,
                files_created: 0,
                seen: vec![(stamp.branch, stamp.seq)],
                unrecorded: Vec::new(),
                frontier: 0,
                rules: Default::default(),
            };
            let new = NewRecordCommit {
                head,
                state,
                frontier: parents.iter().map(|parent| ids[*parent]).collect(),
                tips: Vec::new(),
            };
            ids.push(commit::encode(objs, new).unwrap());
        }
        ids
    }

    fn numbers_of(walk: impl Iterator<Item = RecordResult<RecordCommit>>) -> Vec<Option<u64>> {
        let number_of = |record: RecordCommit| record.head.stamp.branch.0;
        walk.map(|record| record.ok().map(number_of)).collect()
    }

    #[test]
    fn the_latest_commit_comes_first_also_if_another_is_nearer() {
        let objs = MemoryStore::default();
        let ids = store_history(&objs);
        let walk = |order| numbers_of(Ancestry::new(&objs, vec![ids[2], ids[5]], order));
        assert_eq!(walk(LatestFirst), [5, 3, 2, 1, 0].map(Some));
        assert_eq!(walk(BreadthFirst), [2, 5, 1, 3, 0].map(Some));
    }

    #[test]
    fn a_walk_beyond_a_vector_ends_at_its_commits_and_survives_a_missing_one() {
        let objs = MemoryStore::default();
        let ids = store_history(&objs);
        let seen = [(BranchId(1), 1), (BranchId(4), 1)];
        let walk = Ancestry::beyond(&objs, vec![ids[6], id_of(9)], &seen);
        assert_eq!(numbers_of(walk), [None, Some(6), Some(5), Some(3)]);
    }
}
