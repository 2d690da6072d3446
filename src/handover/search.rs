//! Remembers who has the current content that a node lacks, so that a health check asks little.
//!
//! Invariant: content counts as safe only while the members that had it are still connected.

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;
use cellfs_cell::inventory::kinds::CopyHolding;

/// How many safe pieces of content a search examines again.
const RECHECKS_MAX: usize = 256;

/// What the members have said about one piece of content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContentSafety {
    /// No reachable node has all of it.
    Unavailable,
    /// Too few reachable nodes keep it.
    Scarce,
    /// These members keep it.
    Kept(Vec<NodeId>),
}

impl ContentSafety {
    /// Judges by the asking node's own copy and the members' answers. `wanted` members are to keep a
    /// copy. A connected member that does not answer proves nothing: if it is down, its link ends soon.
    #[must_use]
    pub fn judge(
        own: CopyHolding,
        answers: &[(NodeId, Option<CopyHolding>)],
        wanted: usize,
    ) -> Self {
        let keepers = answers
            .iter()
            .filter(|(_, holding)| *holding == Some(CopyHolding::Retained));
        let keepers: Vec<NodeId> = keepers.map(|(member, _)| *member).take(wanted).collect();
        let mut holdings = answers
            .iter()
            .map(|(_, holding)| *holding)
            .chain([Some(own)]);
        if keepers.len() >= wanted {
            Self::Kept(keepers)
        } else if holdings.all(|holding| holding == Some(CopyHolding::Incomplete)) {
            Self::Unavailable
        } else {
            Self::Scarce
        }
    }
}

/// The results of earlier searches, each with the number of its search.
#[derive(Debug)]
pub struct CopySearch<K> {
    results: BTreeMap<K, Option<(u64, ContentSafety)>>,
    round: u64,
}

impl<K> Default for CopySearch<K> {
    fn default() -> Self {
        Self {
            results: BTreeMap::new(),
            round: 0,
        }
    }
}

impl<K: Ord + Clone> CopySearch<K> {
    /// Begins a search for the `lacking` content. Returns what to examine, the most urgent first.
    pub fn begin(&mut self, lacking: impl IntoIterator<Item = K>, connected: &[NodeId]) -> Vec<K> {
        let mut before = std::mem::take(&mut self.results);
        let is_valid = |(_, safety): &(u64, ContentSafety)| match safety {
            ContentSafety::Kept(keepers) => keepers.iter().all(|keeper| connected.contains(keeper)),
            ContentSafety::Unavailable | ContentSafety::Scarce => true,
        };
        for key in lacking {
            let result = before.remove(&key).flatten().filter(is_valid);
            self.results.entry(key).or_insert(result);
        }
        self.round += 1;
        let urgency = |result: &Option<(u64, ContentSafety)>| {
            let result = result.as_ref();
            result.map(|(round, safety)| (matches!(safety, ContentSafety::Kept(_)), *round))
        };
        let mut due: Vec<_> = self
            .results
            .iter()
            .map(|(key, result)| (urgency(result), key))
            .collect();
        due.sort_unstable();
        let unsafe_count =
            due.partition_point(|(urgency, _)| !urgency.is_some_and(|(is_kept, _)| is_kept));
        due.truncate(unsafe_count + RECHECKS_MAX);
        due.into_iter().map(|(_, key)| key.clone()).collect()
    }

    /// Records a result of the running search.
    pub fn record(&mut self, key: K, safety: ContentSafety) {
        self.results.insert(key, Some((self.round, safety)));
    }

    /// Lists the lacking content. `None` stands for content that no search has reached yet.
    pub fn results(&self) -> impl Iterator<Item = (&K, Option<&ContentSafety>)> {
        self.results
            .iter()
            .map(|(key, result)| (key, result.as_ref().map(|(_, safety)| safety)))
    }
}
