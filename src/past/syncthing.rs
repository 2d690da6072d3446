//! Finds the replicated files that Syncthing makes: the marker of a shared directory, and conflict copies.
//!
//! A query reads only the names that have changed since the last one.

use std::collections::BTreeSet;

use bstr::ByteSlice;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_model::merge::trash::is_trash;
use cellfs_model::record::state::NameEntry;
use cellfs_model::record::trie;
use cellfs_storage::git::objects::LayeredStore;

use super::{HistoryResult, HistoryTip, VolumeHistory};

/// Syncthing works in a directory only while the directory has an entry with this name.
pub const SYNCTHING_MARKER: &str = ".stfolder";
const CONFLICT_INFIX: &str = ".sync-conflict-";

/// Syncthing's names in one state.
#[derive(Debug)]
pub(super) struct SyncthingNames {
    tip: HistoryTip,
    entries: BTreeSet<NameEntry>,
}

/// Syncthing's files in a volume, sorted by path.
#[derive(Debug, Default)]
pub struct SyncthingFiles {
    /// The directories that have a marker.
    pub marked_dirs: Vec<VolumePath>,
    /// The conflict copies. Their base is unknown, so cellfs must not merge them.
    pub conflict_copies: Vec<VolumePath>,
}

/// Syncthing puts a date of eight digits after the infix.
fn is_conflict_copy(name: &[u8]) -> bool {
    let date = name
        .rsplit_once_str(CONFLICT_INFIX)
        .and_then(|(_, rest)| rest.get(..8));
    date.is_some_and(|date| date.iter().all(u8::is_ascii_digit))
}

fn is_marker(name: &EntryName) -> bool {
    name.as_bytes() == SYNCTHING_MARKER.as_bytes()
}

/// Returns whether a directory holds only what somebody has deleted or replaced.
fn holds_discarded_files(dir: &VolumePath) -> bool {
    let mut parent: &[u8] = b"";
    for name in dir.as_bytes().split_str("/") {
        if name == b".stversions" || is_trash(name, parent) {
            return true;
        }
        parent = name;
    }
    false
}

impl VolumeHistory {
    fn update_syncthing_names(
        &self,
        before: Option<SyncthingNames>,
        now: &HistoryTip,
    ) -> HistoryResult<SyncthingNames> {
        let old_tip = before.as_ref().map_or(now, |before| &before.tip);
        let both = LayeredStore::new(old_tip.stage.clone(), now.stage.clone());
        let src = self.source(&both);
        let (old_root, mut entries) = match before {
            Some(before) => (before.tip.state.names, before.entries),
            None => (trie::empty::<NameEntry>(src)?, BTreeSet::new()),
        };

        let mut note = |entry: NameEntry, row: &[Option<&NameEntry>]| {
            if row[1].is_none() {
                entries.remove(&entry);
            } else if is_marker(&entry.name) || is_conflict_copy(entry.name.as_bytes()) {
                entries.insert(entry);
            }
            Ok(())
        };
        trie::visit_differing(src, &[old_root, now.state.names], &mut note)?;
        let tip = now.clone();
        Ok(SyncthingNames { tip, entries })
    }

    /// Lists Syncthing's files outside the trash.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn list_syncthing_files(&self, now: &HistoryTip) -> HistoryResult<SyncthingFiles> {
        // The lock keeps concurrent queries from reading all names again.
        let mut known = lock(&self.caches.syncthing_names);
        // A cut may have removed the earlier state.
        let names = self
            .update_syncthing_names(known.take(), now)
            .or_else(|_| self.update_syncthing_names(None, now))?;
        let entries = known.insert(names).entries.clone();
        drop(known);

        let src = self.source(&*now.stage);
        let mut files = SyncthingFiles::default();
        for entry in entries {
            let dir = now.state.directory_path(src, entry.parent)?;
            if holds_discarded_files(&dir) {
                continue;
            }
            if is_marker(&entry.name) {
                files.marked_dirs.push(dir);
            } else {
                files.conflict_copies.push(dir.join(&entry.name));
            }
        }
        for paths in [&mut files.marked_dirs, &mut files.conflict_copies] {
            paths.sort();
            paths.dedup();
        }
        Ok(files)
    }
}
