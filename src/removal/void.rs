//! Finds the purges that this node does not carry out, because their author had been forgotten.
//!
//! Such a purge is *void*. Its commit merges like any other, so that all nodes show the same tree, but its content stays
//! on the disk and can be restored. A purge counts if the node that forgot its author knew it.
//!
//! The file `void-purges` serves readers without a node, and a cell that was founded from a backup. Threads: any.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::ancestry::RecordFinder;
use cellfs_commits::view::View;
use cellfs_model::record::refs::RefValue;
use cellfs_model::record::removal::HistoryRemovals;

use super::{HistoryRemover, read_whole_ids, write_ids};

pub(super) const VOID_FILE: &str = "void-purges";

/// Returns the short form by which a revocation lists a purge.
#[must_use]
pub fn fingerprint_note(note: &Oid) -> u64 {
    u64::from_le_bytes(note.as_slice().first_chunk().copied().unwrap_or_default())
}

/// Whose purges count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeAuthors {
    /// The nodes whose purges all count, with their names.
    pub trusted: BTreeMap<NodeId, String>,
    /// The forgotten nodes, each with the fingerprints of the purges that count.
    pub forgotten: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl PurgeAuthors {
    /// Returns whether a purge is void, or `None` if the cell does not know its author. The author's `name` serves if a
    /// cut has removed the purge's commit.
    fn is_void(&self, note: &Oid, author: Option<NodeId>, name: Option<&str>) -> Option<bool> {
        let is_unknown_to = |known: &BTreeSet<u64>| !known.contains(&fingerprint_note(note));
        match author {
            Some(author) if self.trusted.contains_key(&author) => Some(false),
            Some(author) => self.forgotten.get(&author).map(is_unknown_to),
            None if self.forgotten.is_empty() => None,
            None => {
                let is_trusted = self
                    .trusted
                    .values()
                    .any(|trusted| Some(trusted.as_str()) == name);
                Some(!is_trusted && self.forgotten.values().all(is_unknown_to))
            }
        }
    }
}

/// What a volume knows about the authors of its purges.
#[derive(Debug, Default)]
pub(super) struct VoidPurges {
    authors: PurgeAuthors,
    /// The author of each examined note, unless its commit is gone.
    author_of: HashMap<Oid, Option<NodeId>>,
    /// The content of the file.
    stored: BTreeSet<Oid>,
    /// The file is damaged, so each purge of an unknown author counts as void.
    is_damaged: bool,
}

impl VoidPurges {
    pub(super) fn load(dir: &Path) -> Self {
        let stored = read_whole_ids(&dir.join(VOID_FILE));
        Self {
            is_damaged: stored.is_none(),
            stored: stored.unwrap_or_default(),
            ..Self::default()
        }
    }
}

fn find_author(view: &View, note: &RefValue) -> VolumeResult<Option<NodeId>> {
    let dot = note.stamp.dot();
    let mut finder = RecordFinder::default();
    finder.add_heads(&view.heads);
    // Every commit of a branch has the same author.
    let record = finder.find(&*view.stage, dot, dot.branch, |record| {
        Some(record.head.stamp.branch)
    })?;
    Ok(record.map(|record| record.head.node))
}

impl HistoryRemover {
    /// Tells the volume whose purges count.
    pub fn set_purge_authors(&self, authors: PurgeAuthors) {
        let mut current = lock(&self.current);
        let mut state = lock(&self.void_purges);
        if state.authors != authors {
            state.authors = authors;
            current.0 = None;
        }
    }

    /// Returns the void purges among `removals`, and stores them.
    pub(super) fn find_void_purges(
        &self,
        view: &View,
        removals: &HistoryRemovals,
    ) -> VolumeResult<BTreeSet<Oid>> {
        let state = &mut *lock(&self.void_purges);
        if state.authors.forgotten.is_empty() && state.stored.is_empty() && !state.is_damaged {
            return Ok(BTreeSet::new());
        }

        let mut void = BTreeSet::new();
        // The oldest note comes first, because an extension shares the fate of the purges that it extends.
        for (note, _) in removals.purges.iter().rev() {
            let was_void = state.is_damaged || state.stored.contains(&note.to);
            let is_void = if let Some(extended) = removals.extended_by(note) {
                !extended.is_disjoint(&void)
            } else if !was_void && lock(&self.progress).erased.contains(&note.to) {
                // Nothing is left to spare, so the walk to the purge's commit is not worth its time.
                false
            } else {
                let author = match state.author_of.get(&note.to) {
                    Some(author) => *author,
                    None => find_author(view, note)?,
                };
                state.author_of.insert(note.to, author);
                let name = removals
                    .findings_beside(note)
                    .map(|findings| findings.node.as_str());
                state
                    .authors
                    .is_void(&note.to, author, name)
                    .unwrap_or(was_void)
            };
            void.extend(is_void.then_some(note.to));
        }

        // While a volume opens, its view may still be empty.
        let is_rebuilt = state.is_damaged && !removals.purges.is_empty();
        if void != state.stored || is_rebuilt {
            state.is_damaged = false;
            if !state.stored.is_subset(&void) {
                // A settled dispute has made a purge valid, whose content is now left over.
                lock(&self.progress).rewritten.clear();
            }
            if let Err(error) = write_ids(&self.store.dir.join(VOID_FILE), &void) {
                tracing::warn!(%error, "cannot store which purges are void");
            }
            state.stored.clone_from(&void);
        }
        Ok(void)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_purge_that_the_revocation_lacks_is_void() {
        let [member, thief, stranger] = [1, 2, 3].map(|byte| NodeId([byte; 32]));
        let [known, later] = [4, 5].map(|byte| Oid::from([byte; 20]));
        let authors = PurgeAuthors {
            trusted: [(member, "server".to_owned())].into(),
            forgotten: [(thief, [fingerprint_note(&known)].into())].into(),
        };
        for (note, author, name, verdict) in [
            (later, Some(thief), Some("server"), Some(true)),
            (known, Some(thief), None, Some(false)),
            (later, Some(member), None, Some(false)),
            (later, Some(stranger), None, None),
            (later, None, Some("laptop"), Some(true)),
            (later, None, Some("server"), Some(false)),
            (known, None, Some("laptop"), Some(false)),
        ] {
            assert_eq!(authors.is_void(&note, author, name), verdict);
        }
    }
}
