//! Reads the purges of release 0.1.0, which have no findings, and name the SHA-256 only of large files.

use std::collections::HashSet;

use cellfs_base::id::Oid;

use crate::record::refs::RefValue;
use crate::record::removal::{HistoryRemovals, PurgeOrder};

/// Returns the blobs for which a purge has no SHA-256.
#[must_use]
pub fn blobs_without_hash(
    removals: &HistoryRemovals,
    note: &RefValue,
    order: &PurgeOrder,
) -> HashSet<Oid> {
    if removals.findings_beside(note).is_some() {
        return HashSet::new();
    }
    let hashed: HashSet<Oid> = order
        .large
        .iter()
        .map(|(_, blob)| Oid::from(*blob))
        .collect();
    let blobs = order.blobs.iter().copied();
    blobs.filter(|blob| !hashed.contains(blob)).collect()
}
