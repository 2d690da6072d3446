//! Sums up the directories of a view from the bottom, and reads only those that changed since the last time.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_commits::view::View;
use cellfs_model::record::git_tree::{self, TreeEntry};

use crate::VolumeResult;

/// The cache may hold this many outdated trees, plus one for each directory of the volume.
const SPARE_TREES: usize = 16_384;

/// A summary of all that lies below each git tree.
#[derive(Debug, Default)]
pub(super) struct TreeSummaries<T> {
    by_tree: HashMap<Oid, T>,
    /// The cache is emptied when it grows beyond this size.
    capacity: usize,
}

impl<T: Clone + Default> TreeSummaries<T> {
    /// Returns the summary of the root. `summarize` gets a tree, its subtrees and relevant files, and the summaries so far.
    pub(super) fn scan(
        &mut self,
        view: &View,
        is_relevant: impl Fn(&[u8]) -> bool,
        summarize: impl Fn(Oid, &[TreeEntry], &HashMap<Oid, T>) -> VolumeResult<T>,
    ) -> VolumeResult<T> {
        if self.by_tree.len() > self.capacity {
            self.by_tree.clear();
        }
        let is_full_scan = self.by_tree.is_empty();
        // Each tree is on the stack twice: to be listed, and after its subtrees to be summarized.
        let mut stack: Vec<(Oid, Option<Vec<TreeEntry>>)> = vec![(view.tree, None)];
        while let Some((id, listed)) = stack.pop() {
            if let Some(entries) = listed {
                let summary = summarize(id, &entries, &self.by_tree)?;
                self.by_tree.insert(id, summary);
            } else if !self.by_tree.contains_key(&id) {
                let mut entries = git_tree::read(&*view.stage, &id)?;
                entries.retain(|entry| entry.is_tree() || is_relevant(&entry.name));
                let subtrees = entries.iter().filter(|entry| entry.is_tree());
                let subtrees = Vec::from_iter(subtrees.map(|entry| (entry.id, None)));
                stack.push((id, Some(entries)));
                stack.extend(subtrees);
            }
        }
        if is_full_scan {
            self.capacity = 2 * self.by_tree.len() + SPARE_TREES;
        }
        Ok(self.by_tree.get(&view.tree).cloned().unwrap_or_default())
    }
}
