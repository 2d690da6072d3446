//! A summary of many exported commits, which rules out [leaks](super::leaks) without reading the commits again.
//!
//! The summary does not depend on any `.gitignore`, so it stays valid when the rules change.
//!
//! Invariant: if some of the commits leak a file, the summary raises a suspicion. The functions are pure.

use std::collections::{BTreeSet, HashMap};

use cellfs_base::id::Oid;
use cellfs_model::record::RecordResult;
use cellfs_model::record::model::RawOid;
use cellfs_storage::git::objects::ObjectStore;
use serde::{Deserialize, Serialize};

use super::leaks::{AddedFile, read_changes, select_ignored, visit_directories};
use super::listing::DirectoryPath;

/// No file has this name. Among a directory's names, it stands for the save of a hidden file.
const HIDDEN_SAVE: &[u8] = b"";

/// What the commits have added to one directory.
#[derive(Debug, Default, Serialize, Deserialize)]
struct DirectorySummary {
    names: BTreeSet<Vec<u8>>,
    /// The beginning of the id of each version.
    blobs: Vec<[u8; 6]>,
    /// The latest tree of the directory that has a `.gitignore`.
    last_with_rules: Option<RawOid>,
}

/// See the module documentation.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ChangeSummary(HashMap<DirectoryPath, DirectorySummary>);

fn abbreviate(blob: Oid) -> [u8; 6] {
    blob.as_slice().first_chunk().copied().unwrap_or_default()
}

impl ChangeSummary {
    /// Adds `commits`, children first. They must be later than those that the summary has.
    pub(super) fn add(&mut self, objects: &dyn ObjectStore, commits: &[Oid]) -> RecordResult<()> {
        for (path, changed) in read_changes(objects, commits)? {
            let summary = self.0.entry(path).or_default();
            if let Some(tree) = changed.last_with_rules {
                summary.last_with_rules = Some(RawOid(tree));
            }
            if !changed.hidden_saves.is_empty() {
                summary.names.insert(HIDDEN_SAVE.to_vec());
            }
            for file in changed.added {
                summary.blobs.push(abbreviate(file.blob));
                summary.names.insert(file.name);
            }
        }
        Ok(())
    }

    /// Judges by the rules of the content tree `content`, which exports as the tree `exported`.
    pub(super) fn may_leak(
        &self,
        objects: &dyn ObjectStore,
        content: Oid,
        exported: Oid,
    ) -> RecordResult<bool> {
        let mut is_suspect = false;
        let last_with_rules = |summary: &DirectorySummary| Some(summary.last_with_rules?.0);
        let trees = [content, exported];
        visit_directories(objects, &self.0, last_with_rules, trees, |dir, summary| {
            is_suspect |= summary.names.contains(HIDDEN_SAVE);
            // These stand for all versions of each name. The blobs are judged below.
            let unknown = content.kind().null();
            let absent = summary.names.iter().filter(|name| dir.is_absent(name));
            let gone = Vec::from_iter(absent.map(|name| AddedFile {
                name: name.clone(),
                blob: unknown,
                commit: unknown,
            }));
            if is_suspect || gone.is_empty() {
                return Ok(());
            }

            let hidden = dir.hidden_blobs().filter(|blob| !blob.is_empty_blob());
            let hidden: BTreeSet<_> = hidden.map(abbreviate).collect();
            // With a hidden name among them, `select_ignored` would try to read the unknown blob.
            is_suspect = summary.blobs.iter().any(|blob| hidden.contains(blob))
                || gone.iter().any(|file| dir.is_hidden(&file.name))
                || !select_ignored(objects, &gone, dir)?.is_empty();
            Ok(())
        })?;
        Ok(is_suspect)
    }
}
