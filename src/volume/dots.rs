//! Finds the record commit that a dot names, by walking back from the heads.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use super::view::HeadInfo;
use crate::base::id::Oid;
use crate::base::stamp::Dot;
use crate::record::RecordResult;
use crate::record::commit;
use crate::record::draft::DotResolver;
use crate::store::objects::ObjectStore;

/// Resolves dots in the history of a set of heads. A linear walk suffices, because a merge asks
/// only to restore a value that no current record asserts.
pub(super) struct HeadAncestry {
    objects: Arc<dyn ObjectStore>,
    heads: Vec<Oid>,
}

impl HeadAncestry {
    pub(super) fn new(objects: Arc<dyn ObjectStore>, heads: &[HeadInfo]) -> Self {
        Self {
            objects,
            heads: heads.iter().map(|h| h.id).collect(),
        }
    }
}

impl DotResolver for HeadAncestry {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        let mut queue: VecDeque<Oid> = self.heads.iter().copied().collect();
        let mut visited: HashSet<Oid> = queue.iter().copied().collect();
        while let Some(id) = queue.pop_front() {
            let c = commit::decode(&*self.objects, &id)?;
            if c.head.stamp.dot() == dot {
                return Ok(Some(id));
            }
            // If a commit has not seen the dot, neither have the commit's ancestors.
            if c.head.has_seen(dot) {
                queue.extend(c.frontier.iter().copied().filter(|p| visited.insert(*p)));
            }
        }
        Ok(None)
    }
}
