//! Reads the names of a snapshot's directory in sorted batches.
//!
//! The name trie is ordered by hash, so each batch scans the directory and keeps the smallest names.
//! Invariant: memory follows the batch and the number of conflict copies, not the directory.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::sync::lock;
use cellfs_model::merge::visible;
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::state::{NameEntry, RecordState};
use cellfs_model::record::{RecordResult, RecordStore};

use super::snapshot::{SnapshotDirId, VolumeSnapshot};
use super::{HistoryResult, VolumeHistory};

/// Records are read in runs of this many, sorted by id, so that neighbours share a trie leaf.
const RECORD_RUN: usize = 16_384;

/// The names of the conflict copies in a directory.
pub(super) type CopyNames = Arc<Vec<EntryName>>;

impl VolumeHistory {
    /// Returns the smallest `limit` names that `accept` admits, in order. A returned name can lack
    /// an entry, for example if only a conflict copy remains.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn first_names(
        &self,
        snapshot: &VolumeSnapshot,
        dir: &SnapshotDirId,
        accept: impl Fn(&[u8]) -> bool,
        limit: usize,
    ) -> HistoryResult<Vec<EntryName>> {
        let mut smallest: BTreeSet<EntryName> = BTreeSet::new();
        let mut offer = |name: &EntryName| {
            let fits = smallest.len() < limit || smallest.last().is_some_and(|last| name < last);
            if fits && accept(name.as_bytes()) {
                smallest.insert(name.clone());
                if smallest.len() > limit {
                    smallest.pop_last();
                }
            }
        };
        if let (Some(state), SnapshotDirId::Ids(dirs)) = (snapshot.state(), dir) {
            let src = self.source(&**snapshot.stage());
            for dir in dirs {
                state.visit_children(src, *dir, &mut |entry| offer(&entry.name))?;
            }
            let key = (snapshot.key(), dir.clone());
            let known = lock(&self.caches.copy_names).get(&key).cloned();
            let copies = match known {
                Some(copies) => copies,
                None => Arc::new(find_copy_names(src, &state, dirs)?),
            };
            copies.iter().for_each(offer);
            lock(&self.caches.copy_names).put(key, copies);
        } else {
            snapshot.list(dir)?.iter().for_each(|e| offer(&e.name));
        }
        Ok(smallest.into_iter().collect())
    }
}

/// Reads every record of a directory, because no index lists the conflict copies.
fn find_copy_names(
    src: RecordStore<'_>,
    state: &RecordState,
    dirs: &[FileId],
) -> RecordResult<Vec<EntryName>> {
    let mut copies = Vec::new();
    let mut examine = |run: &mut Vec<(FileId, EntryName)>| -> RecordResult<()> {
        run.sort_unstable();
        for (_, name) in run.drain(..) {
            let entries = visible::entries_for_name(src, state, dirs, &name)?.into_iter();
            let beside = entries.filter(|e| e.role != EntryRole::Main);
            copies.extend(beside.map(|e| e.name));
        }
        Ok(())
    };
    let mut run = Vec::new();
    let mut result = Ok(());
    let mut visit = |entry: &NameEntry| {
        if result.is_ok() {
            run.push((entry.id, entry.name.clone()));
            if run.len() == RECORD_RUN {
                result = examine(&mut run);
            }
        }
    };
    for dir in dirs {
        state.visit_children(src, *dir, &mut visit)?;
    }
    result?;
    examine(&mut run)?;
    Ok(copies)
}
