//! Passes on the owner, mode and extended attributes of a directory that a push divides or dissolves.
//!
//! Such a directory is not moved, so the push creates a new one. That continues a removed directory if
//! an entry moves from the one to the other. Pure. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::id::FileId;
use cellfs_base::path::{join_paths, split_last_name};

use super::InheritedOwner;
use crate::merge::intent;
use crate::merge::visible::VisibleEntry;
use crate::record::change::RecordChange;

/// The directories that a push removes and creates, by their paths.
#[derive(Default)]
pub(super) struct PushedDirectories {
    pub(super) removed: BTreeMap<Vec<u8>, VisibleEntry>,
    pub(super) created: BTreeMap<Vec<u8>, FileId>,
    /// The path of the removed directory that each created one continues.
    sources: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl PushedDirectories {
    /// Pairs the directories above the two paths of a moved entry.
    pub(super) fn note_move(&mut self, mut from: &[u8], mut to: &[u8]) {
        loop {
            from = split_last_name(from).0;
            to = split_last_name(to).0;
            if !self.removed.contains_key(from) || !self.created.contains_key(to) {
                return;
            }
            let first = self.sources.entry(to.to_vec());
            first.or_insert_with(|| from.to_vec());
        }
    }

    fn source_of(&self, dir: &[u8]) -> Option<&VisibleEntry> {
        self.removed.get(self.sources.get(dir)?)
    }

    /// Returns the path that a new file would have had before the rename of its directory.
    pub(super) fn former_path(&self, path: &[u8]) -> Option<Vec<u8>> {
        let (dir, name) = split_last_name(path);
        Some(join_paths(self.sources.get(dir)?, name))
    }

    /// Returns the owner of the nearest renamed directory above a new entry, if that has one.
    pub(super) fn owner_above(&self, mut path: &[u8]) -> Option<InheritedOwner> {
        while !path.is_empty() {
            path = split_last_name(path).0;
            let source = self.source_of(path);
            if let Some(source) = source.filter(|dir| dir.uid.is_some() || dir.gid.is_some()) {
                return Some(InheritedOwner::of(source));
            }
        }
        None
    }

    /// Returns the changes that follow the creation of the directories.
    pub(super) fn changes(&self) -> Vec<RecordChange> {
        let mut changes = Vec::new();
        for (path, &id) in &self.created {
            if let Some(owner) = self.owner_above(path) {
                changes.extend(owner.changes(id));
            }
            let fields = self.source_of(path).map(intent::attributes_of);
            let fields = fields.into_iter().flatten();
            changes.extend(fields.map(|field| RecordChange::Field { id, field }));
        }
        changes
    }
}
