//! Finds the branches and tags that were deleted, from the commits that have removed a value of a ref.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::ref_name;
use cellfs_base::stamp::Stamp;
use cellfs_model::record::commit;
use cellfs_storage::git::objects::ObjectStore;

use super::VersionIndex;
use crate::{Volume, VolumeResult};

/// A branch or a tag, as it was last.
#[derive(Clone, Debug)]
pub struct RefDeletion {
    /// The full name.
    pub name: String,
    /// The object that the ref pointed to.
    pub to: Oid,
    /// The time of the deletion in seconds since 1970.
    pub time: i64,
    /// The node that took the deletion.
    pub node: NodeId,
}

impl VersionIndex {
    /// Lists up to `limit` refs that were deleted since a time and do not exist again, newest first. A ref whose value
    /// another ref has kept is left out.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn list_deleted_refs(
        &self,
        volume: &Volume,
        since_ms: u64,
        limit: usize,
    ) -> VolumeResult<Vec<RefDeletion>> {
        let mut found = Vec::new();
        let Some(view) = &self.view else {
            return Ok(found);
        };
        let src = volume.store.source(view);
        let table = volume.store.ref_table(view)?;
        let mut known: HashSet<String> = table.stored.0.keys().cloned().collect();
        known.insert(table.default.clone());

        let lifetimes = self.ref_values.values();
        let stamps: BTreeSet<Stamp> = lifetimes
            .flat_map(|lifetime| &lifetime.removed)
            .copied()
            .collect();
        for stamp in stamps.into_iter().rev() {
            let time = volume.store.commit_times().time_of(stamp);
            if time.ms < since_ms || found.len() >= limit {
                continue;
            }
            // A cut may have taken the commit.
            let Some(head) = volume.store.head_of(view, stamp.dot()) else {
                continue;
            };
            let deleting = commit::decode(src.objs, &head.id)?;
            let after = deleting.state.refs(src)?.0;
            for parent in &deleting.frontier {
                for (name, values) in commit::state_of(src.objs, parent)?.refs(src)?.0 {
                    if !ref_name::is_internal(&name)
                        && !after.contains_key(&name)
                        && let Some(value) = values.first()
                        && volume.repo.has(&value.to)?
                        && known.insert(name.clone())
                    {
                        found.push(RefDeletion {
                            name,
                            to: value.to,
                            time: time.seconds(),
                            node: head.node,
                        });
                    }
                }
            }
        }
        found.truncate(limit);
        Ok(found)
    }
}
