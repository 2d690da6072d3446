//! Chooses the tags that a round transfers, and isolates those that one side refuses. Pure.
//!
//! A hook or an object check refuses a whole transfer for one tag, so a refused batch is halved
//! until the tag is found. That tag then stays out of the rounds for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::ref_name;

/// How long a refused tag is left alone.
const RETRY_PAUSE: Duration = Duration::from_secs(290);
/// A round leaves the remaining tags to the next one after this many refusals.
const REFUSALS_PER_ROUND: usize = 3;

/// Values by full name.
pub(super) type TagValues = BTreeMap<String, Oid>;

/// The tags that could not be transferred.
#[derive(Debug, Default)]
pub(super) struct RefusedTags(BTreeMap<(String, Oid), (Instant, String)>);

impl RefusedTags {
    /// Returns the tags of `from` that `to` lacks and may take.
    pub(super) fn select(&self, from: &TagValues, to: &TagValues, now: Instant) -> TagValues {
        let taken: BTreeSet<String> = to.keys().cloned().collect();
        let mut selected = from.clone();
        selected.retain(|name, id| {
            let refusal = self.0.get(&(name.clone(), *id));
            !taken.contains(name)
                && ref_name::find_blocker(&taken, name).is_none()
                && refusal.is_none_or(|(at, _)| now >= *at + RETRY_PAUSE)
        });
        selected
    }

    /// Keeps a tag out of the rounds for a while.
    pub(super) fn insert(&mut self, name: String, id: Oid, why: String, now: Instant) {
        self.0.insert((name, id), (now, why));
    }

    /// Says for each tag of `from` why `to` cannot have it. `side` names the owner of `to`.
    pub(super) fn explain(&self, from: &TagValues, to: &TagValues, side: &str) -> Vec<String> {
        let taken: BTreeSet<String> = to.keys().cloned().collect();
        let explain = |(name, id): (&String, &Oid)| match ref_name::find_blocker(&taken, name) {
            Some(other) => Some(format!(
                "{side} lacks {name}, because it has {other}; delete one of the two tags"
            )),
            None => self
                .0
                .get(&(name.clone(), *id))
                .map(|(_, why)| format!("{side} lacks {name}: {why}")),
        };
        let missing = from.iter().filter(|(name, _)| !taken.contains(*name));
        missing.filter_map(explain).collect()
    }
}

/// The tags that a round has yet to transfer in one direction.
#[derive(Debug)]
pub(super) struct TagBatches {
    pending: Vec<TagValues>,
    refusals: usize,
}

impl TagBatches {
    pub(super) fn new(tags: TagValues) -> Self {
        Self {
            pending: Vec::from_iter((!tags.is_empty()).then_some(tags)),
            refusals: 0,
        }
    }

    /// Returns the next batch to try in this round.
    pub(super) fn take(&mut self) -> Option<TagValues> {
        (self.refusals < REFUSALS_PER_ROUND).then(|| self.pending.pop())?
    }

    /// Halves a refused batch, or enters its only tag into `refused`.
    pub(super) fn refuse(
        &mut self,
        mut batch: TagValues,
        refused: &mut RefusedTags,
        why: String,
        now: Instant,
    ) {
        match batch.keys().nth(batch.len() / 2).cloned() {
            Some(middle) if batch.len() > 1 => {
                let upper = batch.split_off(&middle);
                self.pending.extend([upper, batch]);
            }
            _ => {
                refused
                    .0
                    .extend(batch.pop_first().map(|name| (name, (now, why))));
                self.refusals += 1;
            }
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(names: impl IntoIterator<Item = impl std::fmt::Display>) -> TagValues {
        let id = Oid::from_hex(&[b'1'; 40]).unwrap();
        let tag = |name| (format!("refs/tags/{name}"), id);
        names.into_iter().map(tag).collect()
    }

    #[test]
    fn one_bad_tag_among_many_is_found_quickly_and_tried_again_later() {
        let ours = tags(0..1000);
        let mut theirs = TagValues::new();
        let now = Instant::now();
        let mut refused = RefusedTags::default();
        let mut batches = TagBatches::new(ours.clone());
        let mut attempts = 0;
        while let Some(batch) = batches.take() {
            attempts += 1;
            if batch.contains_key("refs/tags/777") {
                batches.refuse(batch, &mut refused, "protected".to_owned(), now);
            } else {
                theirs.extend(batch);
            }
        }
        assert!(batches.is_finished() && attempts <= 21 && theirs.len() == 999);
        let notes = refused.explain(&ours, &theirs, "the server");
        assert_eq!(notes, ["the server lacks refs/tags/777: protected"]);
        assert!(refused.select(&ours, &theirs, now).is_empty());
        let later = refused.select(&ours, &theirs, now + RETRY_PAUSE);
        assert_eq!(later, tags([777]));
    }

    #[test]
    fn a_tag_that_clashes_with_a_directory_is_not_tried() {
        let ours = tags(["v1", "v2"]);
        let theirs = tags(["v1/final"]);
        let refused = RefusedTags::default();
        assert_eq!(refused.select(&ours, &theirs, Instant::now()), tags(["v2"]));
        assert_eq!(refused.explain(&theirs, &ours, "the cell").len(), 1);
    }
}
