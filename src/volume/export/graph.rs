//! Finds the records of a content commit. The search keeps its progress, so that repeated queries
//! read every commit at most once.

use std::collections::{HashMap, HashSet, VecDeque};

use crate::base::id::Oid;
use crate::base::stamp::Dot;
use crate::model::record::RecordResult;
use crate::model::record::commit;
use crate::model::record::commit::RecordCommit;
use crate::storage::git::objects::ObjectStore;
use crate::volume::view::HeadInfo;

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
