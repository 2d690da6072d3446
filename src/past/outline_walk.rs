//! Keeps the [index](super::index) up to date, and walks the history through it.
//!
//! Invariant: a walk yields the same commits in the same order with and without the index. Threads: any that may block.

use std::collections::BinaryHeap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_base::id::Oid;
use cellfs_base::interrupt;
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::record::ancestry::Ancestry;
use cellfs_model::record::state::NameEntry;
use cellfs_model::record::trie;
use cellfs_storage::git::objects::ObjectStore;

use super::index::{CommitIndex, CommitTable, IndexedCommit};
use super::{HistoryCommit, HistoryResult, HistoryTip, VolumeHistory};

/// The index is locked for this many steps at a time. A new commit takes two steps.
const BATCH_STEPS: usize = 1024;
/// A query that would need more batches leaves them to the background, and walks without the index.
const QUERY_BATCHES_MAX: usize = 16;

/// The index of one history, which is loaded at its first use.
#[derive(Debug, Default)]
pub(super) struct SharedCommitIndex {
    /// `None` for an index that is kept only in memory.
    path: Option<PathBuf>,
    /// The index, and the repository's count of prunes for which it holds.
    loaded: Mutex<Option<(CommitIndex, u64)>>,
}

impl SharedCommitIndex {
    pub(super) fn stored_at(path: PathBuf) -> Self {
        Self {
            path: Some(path),
            loaded: Mutex::default(),
        }
    }
}

/// Yields the outlines of commits in descending stamp order, without duplicates.
pub(super) enum OutlineWalk<'a> {
    Indexed {
        table: CommitTable,
        heap: BinaryHeap<(Stamp, Oid, u32)>,
        is_visited: Vec<bool>,
    },
    Decoding(Ancestry<'a, Arc<HistoryCommit>>),
}

impl OutlineWalk<'_> {
    /// Returns the next commit that `is_wanted` accepts. The walk does not go on below the other commits.
    pub(super) fn next_if(
        &mut self,
        is_wanted: impl Fn(Stamp) -> bool,
    ) -> HistoryResult<Option<IndexedCommit>> {
        match self {
            Self::Indexed {
                table,
                heap,
                is_visited,
            } => {
                while let Some((stamp, _, position)) = heap.pop() {
                    if is_wanted(stamp) {
                        enqueue(table, heap, is_visited, table.parents(position));
                        return Ok(Some(table.outline(position)));
                    }
                }
            }
            Self::Decoding(walk) => {
                while let Some(commit) = walk.try_next()? {
                    if is_wanted(commit.stamp) {
                        let removes_names = true;
                        return Ok(Some(outline_of(&commit, removes_names)));
                    }
                    walk.skip_parents();
                }
            }
        }
        Ok(None)
    }

    pub(super) fn next(&mut self) -> HistoryResult<Option<IndexedCommit>> {
        self.next_if(|_| true)
    }
}

fn enqueue(
    table: &CommitTable,
    heap: &mut BinaryHeap<(Stamp, Oid, u32)>,
    is_visited: &mut [bool],
    positions: impl Iterator<Item = u32>,
) {
    for position in positions {
        if !std::mem::replace(&mut is_visited[position as usize], true) {
            let outline = table.outline(position);
            heap.push((outline.stamp, outline.id, position));
        }
    }
}

fn outline_of(commit: &HistoryCommit, removes_names: bool) -> IndexedCommit {
    IndexedCommit {
        id: commit.id,
        stamp: commit.stamp,
        births: commit.births,
        lacks_parents: commit.lacks_parents,
        removes_names,
    }
}

impl VolumeHistory {
    /// Adds the new commits to the index, so that no query has to. An [`interrupt`] ends the work early.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn update_index(&self, now: &HistoryTip) -> HistoryResult<()> {
        let mut pending = self.tips_with_snapshots(now)?;
        while !pending.is_empty() && !interrupt::is_requested() {
            if let Some((index, _)) = &mut *self.lock_index() {
                let indexed = self.index_batch(index, &mut pending);
                index.save();
                indexed?;
            }
        }
        Ok(())
    }

    /// Walks the history of `tips`.
    pub(super) fn walk_outlines(&self, tips: &[Oid]) -> OutlineWalk<'_> {
        // A query that ends above a damaged commit still succeeds.
        let indexed = self.try_indexed_walk(tips).ok().flatten();
        indexed.unwrap_or_else(|| OutlineWalk::Decoding(self.walk(tips)))
    }

    fn try_indexed_walk(&self, tips: &[Oid]) -> HistoryResult<Option<OutlineWalk<'_>>> {
        let mut slot = self.lock_index();
        let Some((index, _)) = &mut *slot else {
            return Ok(None);
        };
        let mut pending = tips.to_vec();
        for _ in 0..QUERY_BATCHES_MAX {
            self.index_batch(index, &mut pending)?;
        }
        let mut positions = Vec::new();
        for id in tips {
            let Some(position) = index.find(*id, self.load_commit(id)?.stamp) else {
                return Ok(None);
            };
            positions.push(position);
        }

        let table = index.table().clone();
        let mut heap = BinaryHeap::new();
        let mut is_visited = vec![false; table.len()];
        enqueue(&table, &mut heap, &mut is_visited, positions.into_iter());
        Ok(Some(OutlineWalk::Indexed {
            table,
            heap,
            is_visited,
        }))
    }

    /// Returns the index, loaded and valid for the repository as it is now.
    fn lock_index(&self) -> MutexGuard<'_, Option<(CommitIndex, u64)>> {
        let shared = &self.caches.index;
        let mut slot = lock(&shared.loaded);
        let prunes = self.repo.prune_count();
        if slot.as_ref().is_some_and(|(_, count)| *count == prunes) {
            return slot;
        }

        let is_first_use = slot.take().is_none();
        let stored = shared.path.clone().filter(|_| is_first_use);
        let stored = stored.map(CommitIndex::load);
        let index = stored
            .filter(|index| self.fits_repository(index.table()))
            .or_else(|| shared.path.clone().map(CommitIndex::start_over));
        *slot = Some((index.unwrap_or_default(), prunes));
        slot
    }

    /// Returns whether the history is still cut where it was when an earlier run wrote the rows.
    fn fits_repository(&self, table: &CommitTable) -> bool {
        let is_at_cut = |(outline, _): &(IndexedCommit, usize)| {
            outline.lacks_parents || self.repo.is_shallow(&outline.id)
        };
        let is_unchanged = |(outline, parent_count): (IndexedCommit, usize)| {
            self.load_commit(&outline.id).is_ok_and(|commit| {
                commit.lacks_parents == outline.lacks_parents
                    && commit.frontier.len() == parent_count
            })
        };
        let ends = [table.commits().next(), table.commits().next_back()];
        let at_cut = table.commits().filter(is_at_cut);
        ends.into_iter().flatten().chain(at_cut).all(is_unchanged)
    }

    /// Indexes commits of the stack `pending`, parents first.
    fn index_batch(&self, index: &mut CommitIndex, pending: &mut Vec<Oid>) -> HistoryResult<()> {
        for _ in 0..BATCH_STEPS {
            let Some(id) = pending.pop() else { break };
            let commit = self.load_commit(&id)?;
            if index.find(id, commit.stamp).is_some() {
                continue;
            }

            let mut positions = Vec::new();
            let mut unknown = Vec::new();
            for parent in &commit.frontier {
                match index.find(*parent, self.load_commit(parent)?.stamp) {
                    Some(position) => positions.push(position),
                    None => unknown.push(*parent),
                }
            }
            if !unknown.is_empty() {
                pending.push(id);
                pending.extend(unknown);
                continue;
            }
            let outline = outline_of(&commit, self.removes_names(&commit)?);
            if index.insert(outline, &positions).is_none() {
                pending.clear();
            }
        }
        Ok(())
    }

    fn removes_names(&self, commit: &HistoryCommit) -> HistoryResult<bool> {
        let objects: &dyn ObjectStore = &*self.repo;
        let mut has_removal = commit.lacks_parents;
        for parent in &commit.frontier {
            let roots = [self.load_commit(parent)?.state.names, commit.state.names];
            let mut note_removal = |_, row: &[Option<&NameEntry>]| {
                has_removal |= matches!(row, [Some(_), None]);
                Ok(())
            };
            trie::visit_differing(self.source(objects), &roots, &mut note_removal)?;
        }
        Ok(has_removal)
    }
}
