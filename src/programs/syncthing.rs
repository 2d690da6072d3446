//! Finds the replicated files that Syncthing makes: the marker of a shared directory, and conflict copies.
//!
//! A query reads only the names that have changed since the last one.

pub mod ignore_file;

use std::collections::BTreeSet;
use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::state::{NameEntry, RecordState};
use cellfs_model::record::{RecordResult, RecordStore, trie};
use cellfs_storage::git::objects::{LayeredStore, MemoryStore};

use crate::trash::is_trash;

/// Syncthing works in a directory only while the directory has an entry with this name.
pub const SYNCTHING_MARKER: &str = ".stfolder";
pub(crate) const CONFLICT_INFIX: &str = ".sync-conflict-";

/// Syncthing's names in one volume, as of the last query.
#[derive(Debug, Default)]
pub struct SyncthingIndex {
    /// The trie of all names at that time, and the objects that hold it.
    last: Option<(Oid, Arc<MemoryStore>)>,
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

impl SyncthingIndex {
    /// Follows the names to the trie `root`. After a failure, the next call reads all names.
    fn update(
        &mut self,
        root: Oid,
        stage: &Arc<MemoryStore>,
        cache: &TrieCache,
    ) -> RecordResult<()> {
        let Self { last, mut entries } = std::mem::take(self);
        let old_stage = last.as_ref().map_or(stage, |(_, stage)| stage);
        let both = LayeredStore::new(old_stage.clone(), stage.clone());
        let src = RecordStore::new(&both, cache);
        let old_root = last.map_or_else(|| trie::empty::<NameEntry>(src), |(root, _)| Ok(root))?;

        let mut note = |entry: NameEntry, row: &[Option<&NameEntry>]| {
            if row[1].is_none() {
                entries.remove(&entry);
            } else if is_marker(&entry.name) || is_conflict_copy(entry.name.as_bytes()) {
                entries.insert(entry);
            }
            Ok(())
        };
        trie::visit_differing(src, &[old_root, root], &mut note)?;
        self.last = Some((root, stage.clone()));
        self.entries = entries;
        Ok(())
    }

    /// Lists Syncthing's files outside the trash, in a state whose objects `stage` has.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn list_files(
        &mut self,
        state: &RecordState,
        stage: &Arc<MemoryStore>,
        cache: &TrieCache,
    ) -> RecordResult<SyncthingFiles> {
        // A cut may have removed the earlier state.
        self.update(state.names, stage, cache)
            .or_else(|_| self.update(state.names, stage, cache))?;

        let src = RecordStore::new(&**stage, cache);
        let mut files = SyncthingFiles::default();
        for entry in &self.entries {
            let dir = state.directory_path(src, entry.parent)?;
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
