//! Decides which deletions of objects do not count, because their author had been forgotten. All functions are pure.
//!
//! The times of one node's deletions only grow, so a revocation names the latest deletion that the revoking node knew.

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;

use super::entry::{CatalogEntry, ObjectFate, RemoverTag};

/// The deletions that are later than the revocation of their author.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VoidDeletions {
    /// The time of the last deletion that counts, for each forgotten node.
    last_valid_ms: BTreeMap<RemoverTag, u64>,
}

impl VoidDeletions {
    /// Takes each forgotten node with the time of its last deletion that counts.
    pub(crate) fn new(forgotten: impl IntoIterator<Item = (NodeId, u64)>) -> Self {
        let tagged = forgotten
            .into_iter()
            .map(|(node, ms)| (RemoverTag::of(node), ms));
        Self {
            last_valid_ms: tagged.collect(),
        }
    }

    pub(crate) fn contains(&self, entry: &CatalogEntry) -> bool {
        entry
            .remover
            .is_some_and(|remover| self.is_void(remover, entry.time_ms))
    }

    pub(super) fn is_void(&self, remover: RemoverTag, time_ms: u64) -> bool {
        self.last_valid_ms
            .get(&remover)
            .is_some_and(|last_ms| time_ms > *last_ms)
    }
}

/// Returns the entry that adds an object anew after a void deletion, unless `valid` is a deletion too. Every node makes
/// the same entry, so a reader, whose entries reach nobody, still agrees with the others.
pub(super) fn undo_deletion(deletion: &CatalogEntry, valid: &CatalogEntry) -> Option<CatalogEntry> {
    let time_ms = deletion.time_ms.checked_add(1)?;
    (valid.fate != ObjectFate::Deleted).then_some(CatalogEntry { time_ms, ..*valid })
}

/// Returns the latest of the entries for each object.
pub(super) fn select_latest(entries: &[CatalogEntry]) -> impl Iterator<Item = &CatalogEntry> {
    let mut latest = BTreeMap::new();
    for entry in entries {
        let known = latest.entry((entry.volume, entry.sha256)).or_insert(entry);
        if entry.supersedes_or_equals(known) {
            *known = entry;
        }
    }
    latest.into_values()
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::VolumeName;
    use cellfs_network::feed::FeedCursor;

    use super::*;
    use crate::objects::catalog::ObjectCatalog;

    #[test]
    fn a_deletion_that_the_revoking_node_did_not_know_is_undone() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name| ObjectCatalog::open(dir.path().join(name)).unwrap();
        let [thief_id, desktop_id] = [1, 2].map(|byte| NodeId([byte; 32]));
        let volume: VolumeName = "cell".parse().unwrap();
        let change = |catalog: &ObjectCatalog, number: u8, fate, author| {
            catalog
                .record(&volume, [number; 32], number.into(), fate, Some(author))
                .unwrap();
        };
        let copy = |from: &ObjectCatalog, to: &ObjectCatalog, void: &VoidDeletions| {
            let bytes =
                postcard::to_vec(&from.page_after(FeedCursor::default()).unwrap().entries).unwrap();
            to.merge(postcard::from_bytes(&bytes).unwrap(), void)
                .unwrap();
        };
        let list = |catalog: &ObjectCatalog| {
            let mut lengths = Vec::from_iter(
                catalog
                    .batch_after(&volume, None)
                    .unwrap()
                    .iter()
                    .map(|entry| entry.len),
            );
            lengths.sort_unstable();
            lengths
        };
        let unaware = VoidDeletions::default();
        let [thief, desktop, server, reader] = ["thief", "desktop", "server", "reader"].map(open);

        // The first object is dated far ahead, so the thief's clock is behind its first deletion.
        let ahead = CatalogEntry {
            time_ms: u64::MAX / 2,
            ..thief
                .record(&volume, [1; 32], 1, ObjectFate::Replicated, None)
                .unwrap()
        };
        thief.merge(vec![ahead], &unaware).unwrap();
        for number in 2..=4 {
            change(&thief, number, ObjectFate::Replicated, thief_id);
        }
        copy(&thief, &reader, &unaware);
        change(&thief, 1, ObjectFate::Deleted, thief_id);
        copy(&thief, &server, &unaware);
        let forgotten = [(thief_id, server.last_deletion_ms(thief_id))];

        let thief = open("thief");
        change(&thief, 2, ObjectFate::Deleted, thief_id);
        copy(&thief, &desktop, &unaware);
        change(&desktop, 3, ObjectFate::Deleted, desktop_id);
        assert_eq!(list(&desktop), [4]);

        let void = VoidDeletions::new(forgotten);
        copy(&desktop, &reader, &unaware);
        copy(&server, &reader, &void);
        copy(&desktop, &server, &void);
        copy(&server, &desktop, &void);
        for catalog in [&reader, &server, &desktop] {
            assert_eq!(list(catalog), [2, 4]);
        }
        assert_eq!(server.entry(&volume, &[3; 32]).unwrap().unwrap().len, 3);
    }
}
