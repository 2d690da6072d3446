//! The export's queries on commit graphs. Each keeps its progress, so that repeated queries read
//! every commit at most once.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use crate::base::id::Oid;
use crate::base::stamp::Dot;
use crate::model::record::commit;
use crate::model::record::commit::RecordCommit;
use crate::model::record::{RecordResult, git_commit};
use crate::storage::git::objects::ObjectStore;
use crate::volume::view::HeadInfo;

/// The length of each commit's longest path to a root commit.
#[derive(Debug, Default)]
pub(super) struct CommitGenerations(HashMap<Oid, u32>);

impl CommitGenerations {
    fn generation(&mut self, objects: &dyn ObjectStore, tip: Oid) -> RecordResult<u32> {
        let mut stack = vec![tip];
        while let Some(id) = stack.pop() {
            if self.0.contains_key(&id) {
                continue;
            }
            let parents = git_commit::read(objects, &id)?.parents;
            let highest = parents
                .iter()
                .try_fold(0, |highest, p| Some(*self.0.get(p)?.max(&highest)));
            if let Some(highest) = highest {
                self.0.insert(id, highest + 1);
            } else {
                stack.push(id);
                stack.extend(parents);
            }
        }
        Ok(self.0.get(&tip).copied().unwrap_or_default())
    }

    /// Removes the commits that are ancestors of other commits of the set.
    pub(super) fn remove_ancestors(
        &mut self,
        objects: &dyn ObjectStore,
        commits: &mut BTreeSet<Oid>,
    ) -> RecordResult<()> {
        if commits.len() < 2 {
            return Ok(());
        }
        let mut stack: Vec<Oid> = commits.iter().copied().collect();
        let mut lowest = u32::MAX;
        for id in &stack {
            lowest = lowest.min(self.generation(objects, *id)?);
        }
        let mut visited = HashSet::new();
        while commits.len() > 1
            && let Some(id) = stack.pop()
        {
            if self.generation(objects, id)? > lowest && visited.insert(id) {
                for parent in git_commit::read(objects, &id)?.parents {
                    commits.remove(&parent);
                    stack.push(parent);
                }
            }
        }
        Ok(())
    }
}

/// Finds the record commit that was made together with a content commit.
#[derive(Debug, Default)]
pub(super) struct RecordFinder {
    found: HashMap<(Dot, Oid), Oid>,
    visited: HashSet<Oid>,
    queue: VecDeque<Oid>,
}

impl RecordFinder {
    /// Searches the history of `heads`, newest commits first.
    pub(super) fn find(
        &mut self,
        objects: &dyn ObjectStore,
        heads: &[HeadInfo],
        dot: Dot,
        content: Oid,
    ) -> RecordResult<Option<RecordCommit>> {
        self.queue.extend(
            heads
                .iter()
                .map(|head| head.id)
                .filter(|id| self.visited.insert(*id)),
        );
        loop {
            if let Some(id) = self.found.get(&(dot, content)) {
                return commit::decode(objects, id).map(Some);
            }
            let Some(id) = self.queue.pop_front() else {
                return Ok(None);
            };
            let record = commit::decode(objects, &id)?;
            self.found.extend(
                record
                    .head
                    .content
                    .map(|content| ((record.head.stamp.dot(), content), id)),
            );
            self.queue.extend(
                record
                    .frontier
                    .into_iter()
                    .filter(|id| self.visited.insert(*id)),
            );
        }
    }
}
