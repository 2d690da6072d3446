//! Checks that received objects refer only to objects that exist.
//!
//! An entry that a tree shares with its earlier version is not looked up again, so the lookups follow
//! the size of the change. Invariant: that version is stored, or its entries have been queued already.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::Oid;
use serde::{Deserialize, Serialize};

use super::read_links;
use crate::git::links::{TreeCursor, parse_tag, parse_tree};
use crate::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects};

/// An object that awaits its check.
struct PendingObject {
    id: Oid,
    /// The kind that the referrer declares.
    expected: Option<ObjectKind>,
    /// For a tree, the tree that was at its path before.
    earlier: Option<Oid>,
}

/// Checks connectivity: every object reachable from `want` or `new` must be in `new` or `held`.
///
/// Objects in `held` must have a complete closure, and `objs` must contain the new objects, whose
/// format was checked on receipt. New
/// objects unreachable from `want` are checked too, because later checks trust every stored object.
///
/// # Errors
/// Reports the first missing or malformed object.
pub fn verify(
    objs: &dyn ObjectStore,
    held: &dyn ObjectStore,
    want: &[Oid],
    new: &BTreeSet<Oid>,
) -> Result<(), ObjectError> {
    find_gaps(objs, held, want, new)?.check(&RemovedObjects::default())
}

/// The missing objects that a cut or a purge could excuse.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClosureGaps {
    /// Commits, each with a missing parent.
    edges: BTreeSet<([u8; 20], [u8; 20])>,
    blobs: BTreeSet<[u8; 20]>,
}

fn to_bytes(id: &Oid) -> [u8; 20] {
    id.as_slice().try_into().expect("an id has 20 bytes")
}

impl ClosureGaps {
    pub(crate) fn add(&mut self, other: Self) {
        self.edges.extend(other.edges);
        self.blobs.extend(other.blobs);
    }

    /// Lists the commits that lack a parent, each with that parent.
    pub(crate) fn edges(&self) -> impl Iterator<Item = (Oid, Oid)> {
        let edges = self.edges.iter();
        edges.map(|(child, parent)| (Oid::from(*child), Oid::from(*parent)))
    }

    /// Fails for the first object that was not removed on purpose.
    pub(crate) fn check(&self, removed: &RemovedObjects) -> Result<(), ObjectError> {
        let edges = self.edges().filter(|edge| !removed.edges.contains(edge));
        let blobs = self.blobs.iter().map(|id| Oid::from(*id));
        let blobs = blobs.filter(|id| !removed.blobs.contains(id));
        match edges.map(|(_, parent)| parent).chain(blobs).next() {
            Some(id) => Err(ObjectError::Missing(id)),
            None => Ok(()),
        }
    }
}

/// Like [`verify`], but returns the missing parents and blobs instead of failing for them.
pub(crate) fn find_gaps(
    objs: &dyn ObjectStore,
    held: &dyn ObjectStore,
    want: &[Oid],
    new: &BTreeSet<Oid>,
) -> Result<ClosureGaps, ObjectError> {
    let mut gaps = ClosureGaps::default();
    let mut seen = HashSet::new();
    let mut queued_trees = HashSet::new();
    let roots = new.iter().chain(want);
    let mut stack: Vec<PendingObject> = roots
        .map(|id| PendingObject {
            id: *id,
            expected: None,
            earlier: None,
        })
        .collect();
    while let Some(PendingObject {
        id,
        expected,
        earlier,
    }) = stack.pop()
    {
        let is_done = expected.is_none() && queued_trees.contains(&id);
        if is_done || !seen.insert((id, expected)) {
            continue;
        }
        if !new.contains(&id) {
            if held.has(&id)? {
                continue;
            }
            if expected != Some(ObjectKind::Blob) {
                return Err(ObjectError::Missing(id));
            }
            gaps.blobs.insert(to_bytes(&id));
            continue;
        }
        if expected.is_none_or(|kind| kind.is_blob()) && !objs.may_be_non_blob(&id) {
            // The blob was hashed on receipt and has no structure to check.
            continue;
        }
        let o = objs.find(&id)?.ok_or(ObjectError::Missing(id))?;
        if expected.is_some_and(|k| k != o.kind) {
            let expected = "of the kind declared by its parent";
            return Err(ObjectError::malformed(&id, expected, o.kind));
        }
        match o.kind {
            ObjectKind::Blob => {}
            ObjectKind::Tag => {
                let (target, kind) = parse_tag(&id, &o.data)?;
                stack.push(PendingObject {
                    id: target,
                    expected: Some(kind),
                    earlier: None,
                });
            }
            ObjectKind::Commit => {
                let l = read_links(objs, &id)?;
                let first_parent = l
                    .parents
                    .first()
                    .and_then(|parent| read_links(objs, parent).ok());
                // The parents are pushed last, so that their trees are checked first.
                stack.push(PendingObject {
                    id: l.tree,
                    expected: Some(ObjectKind::Tree),
                    earlier: first_parent.map(|links| links.tree),
                });
                for parent in l.parents {
                    if new.contains(&parent) {
                        stack.push(PendingObject {
                            id: parent,
                            expected: Some(ObjectKind::Commit),
                            earlier: None,
                        });
                    } else if !held.has(&parent)? {
                        gaps.edges.insert((to_bytes(&id), to_bytes(&parent)));
                    }
                }
            }
            ObjectKind::Tree => {
                let earlier =
                    earlier.filter(|tree| !new.contains(tree) || queued_trees.contains(tree));
                queue_entries(objs, &id, &o, earlier, &mut stack)?;
                queued_trees.insert(id);
            }
        }
    }
    Ok(gaps)
}

/// Queues the entries of a tree that its `earlier` version lacks.
fn queue_entries(
    objs: &dyn ObjectStore,
    id: &Oid,
    tree: &GitObject,
    earlier: Option<Oid>,
    stack: &mut Vec<PendingObject>,
) -> Result<(), ObjectError> {
    // An unreadable version only costs time.
    let read = |tree: Oid| objs.get(&tree, ObjectKind::Tree).ok();
    let earlier = earlier.and_then(read);
    let mut cursor = TreeCursor(earlier.as_ref().map_or(&[], |bytes| bytes));
    for entry in parse_tree(id, &tree.data) {
        let entry = entry?;
        let before = cursor
            .seek(&entry)
            .filter(|(_, kind)| *kind == entry.kind)
            .map(|(id, _)| id);
        if entry.kind != ObjectKind::Commit && before != Some(entry.id) {
            stack.push(PendingObject {
                id: entry.id,
                expected: Some(entry.kind),
                earlier: before,
            });
        }
    }
    Ok(())
}
