//! Finds the `.gitattributes` files above a path in a git tree.
//!
//! Invariant: the work and the memory for a path grow only with its length. Threads: any.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_base::id::Oid;
use cellfs_commits::view::View;
use cellfs_model::merge_drivers::BYTES_MAX;
use cellfs_model::merge_drivers::attributes::{FILE_NAME, GitAttributesFile};
use cellfs_model::record::git_tree;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use crate::VolumeResult;

/// What is known of one tree.
#[derive(Debug)]
struct VisitedTree {
    attributes: Option<Arc<Vec<u8>>>,
    subtrees: HashMap<Vec<u8>, Option<Oid>>,
}

/// Remembers the trees on the way to earlier paths.
#[derive(Debug)]
pub(super) struct AttributeFileFinder {
    /// Selects the files that matter, by their content.
    is_relevant: fn(&[u8]) -> bool,
    trees: HashMap<Oid, VisitedTree>,
}

impl AttributeFileFinder {
    pub(super) fn new(is_relevant: fn(&[u8]) -> bool) -> Self {
        Self {
            is_relevant,
            trees: HashMap::new(),
        }
    }

    /// Takes `text` for the `.gitattributes` of a tree.
    pub(super) fn assume(&mut self, tree: Oid, text: Vec<u8>) {
        let visited = VisitedTree {
            attributes: Some(Arc::new(text)),
            subtrees: HashMap::new(),
        };
        self.trees.insert(tree, visited);
    }

    /// Lists the files that apply to a path, outermost first.
    pub(super) fn list(
        &mut self,
        view: &View,
        path: &[u8],
    ) -> VolumeResult<Vec<GitAttributesFile>> {
        let objects = &*view.stage;
        let mut files = Vec::new();
        let mut next_tree = Some(view.tree);
        let mut start: usize = 0;
        while let Some(id) = next_tree {
            let tree = match self.trees.entry(id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(VisitedTree {
                    attributes: read_attributes(objects, &id)?
                        .filter(|text| (self.is_relevant)(text)),
                    subtrees: HashMap::new(),
                }),
            };
            files.extend(tree.attributes.as_ref().map(|bytes| GitAttributesFile {
                dir: path[..start.saturating_sub(1)].to_vec(),
                bytes: bytes.as_ref().clone(),
            }));

            let Some((name, _)) = path[start..].split_once_str("/") else {
                break;
            };
            if !tree.subtrees.contains_key(name) {
                let entry = git_tree::find(objects, &id, name)?;
                let subtree = entry.filter(|entry| entry.mode == git_tree::TREE);
                tree.subtrees
                    .insert(name.to_vec(), subtree.map(|entry| entry.id));
            }
            next_tree = tree.subtrees[name];
            start += name.len() + 1;
        }
        Ok(files)
    }
}

fn read_attributes(objects: &dyn ObjectStore, tree: &Oid) -> VolumeResult<Option<Arc<Vec<u8>>>> {
    let found = git_tree::find(objects, tree, FILE_NAME.as_bytes())?;
    let Some(entry) = found.filter(|entry| entry.mode != git_tree::TREE) else {
        return Ok(None);
    };
    let bytes = objects.get(&entry.id, ObjectKind::Blob)?;
    Ok(Some(bytes).filter(|bytes| bytes.len() <= BYTES_MAX))
}
