//! Finds record commits by walking back from the heads.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, OnceLock};

use cellfs_base::format::MergeRules;
use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_model::record::RecordResult;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_storage::git::objects::ObjectStore;

use super::view::{HeadInfo, rules_of};

/// Finds record commits by a key, newest commits first. The search keeps its progress, so that
/// repeated queries walk past every commit at most once.
#[derive(Debug)]
pub struct RecordFinder<K> {
    found: HashMap<K, Oid>,
    visited: HashSet<Oid>,
    queue: VecDeque<Oid>,
}

impl<K> Default for RecordFinder<K> {
    fn default() -> Self {
        Self {
            found: HashMap::new(),
            visited: HashSet::new(),
            queue: VecDeque::new(),
        }
    }
}

impl<K: Eq + Hash> RecordFinder<K> {
    /// Extends the search to the history of `heads`.
    pub fn add_heads(&mut self, heads: &[HeadInfo]) {
        self.enqueue(heads.iter().map(|head| head.id));
    }

    fn enqueue(&mut self, ids: impl Iterator<Item = Oid>) {
        self.queue.extend(ids.filter(|id| self.visited.insert(*id)));
    }

    /// Returns how many commits the search has met.
    pub fn visited_count(&self) -> usize {
        self.visited.len()
    }

    /// Returns the commit with `key`, which must have the stamp `dot`. Every call must pass the same `key_of`.
    pub fn find(
        &mut self,
        objects: &dyn ObjectStore,
        dot: Dot,
        key: K,
        key_of: fn(&RecordCommit) -> Option<K>,
    ) -> RecordResult<Option<RecordCommit>> {
        // The history of these commits lacks the dot, so they wait for a later query.
        let mut postponed = Vec::new();
        while !self.found.contains_key(&key)
            && let Some(id) = self.queue.pop_front()
        {
            let record = commit::decode(objects, &id)?;
            self.found.extend(key_of(&record).map(|key| (key, id)));
            if record.head.has_seen(dot) {
                self.enqueue(record.frontier.into_iter());
            } else {
                postponed.push(id);
            }
        }
        self.queue.extend(postponed);
        let found = self.found.get(&key);
        found.map(|id| commit::decode(objects, id)).transpose()
    }
}

/// Resolves dots in the history of a set of heads. A linear walk suffices, because a merge asks
/// only to restore a value that no current record asserts.
pub struct HeadAncestry {
    objects: Arc<dyn ObjectStore>,
    heads: Vec<Oid>,
    /// The heads' blobs of refs, which name the removals.
    refs: Vec<Oid>,
    removals: OnceLock<HistoryRemovals>,
    rules: MergeRules,
}

cellfs_base::opaque_debug!(HeadAncestry);

impl HeadAncestry {
    /// Creates a resolver for the history of `heads`.
    pub fn new(objects: Arc<dyn ObjectStore>, heads: &[HeadInfo]) -> Self {
        Self {
            objects,
            heads: heads.iter().map(|h| h.id).collect(),
            refs: heads.iter().map(|h| h.state.refs).collect(),
            removals: OnceLock::new(),
            rules: rules_of(heads).unwrap_or_default(),
        }
    }
}

impl DotResolver for HeadAncestry {
    fn rules(&self) -> MergeRules {
        self.rules
    }

    fn removals(&self) -> RecordResult<Option<&HistoryRemovals>> {
        if self.removals.get().is_none() {
            let removals = HistoryRemovals::read(&*self.objects, self.refs.iter().copied())?;
            self.removals.get_or_init(|| removals);
        }
        Ok(self.removals.get().filter(|removals| !removals.is_empty()))
    }

    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        // Other nodes may have removed the commit, and all nodes must merge alike.
        if let Some(point) = self.removals()?.and_then(|removals| removals.stand_in(dot)) {
            return Ok(Some(point.commit));
        }
        let heads = self.heads.clone();
        let mut walk = Ancestry::new(&*self.objects, heads, AncestryOrder::BreadthFirst);
        while let Some(c) = walk.try_next()? {
            if c.head.stamp.dot() == dot {
                return Ok(Some(c.id));
            }
            // If a commit has not seen the dot, neither have the commit's ancestors.
            if !c.head.has_seen(dot) {
                walk.skip_parents();
            }
        }
        Ok(None)
    }
}
