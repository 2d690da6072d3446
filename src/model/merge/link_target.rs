//! Recognizes the file or directory for which a link was made.
//!
//! A target stands for the entry together with all directories above it, so a link also ends when one of those moves.
//! Pure except for reading objects. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::access::LinkTarget;
use cellfs_base::format::MergeRules;
use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;

use crate::merge::intent::IntentContext;
use crate::record::RecordResult;
use crate::record::tenure::Tenure;

/// Returns the target for a new link to a path, or `None` if nothing is there. `rules` are those of the state.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn find_target(
    at: IntentContext<'_>,
    path: &VolumePath,
    rules: MergeRules,
) -> RecordResult<Option<LinkTarget>> {
    let Some(id) = list_records(at, path)?.first().copied() else {
        return Ok(None);
    };
    let [by_id, by_tenure] = describe(at, id)?;
    Ok(Some(if rules >= MergeRules::V4 {
        by_tenure
    } else {
        by_id
    }))
}

/// Returns whether a link's target is at a path.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn has_target(
    at: IntentContext<'_>,
    path: &VolumePath,
    target: LinkTarget,
) -> RecordResult<bool> {
    for id in list_records(at, path)? {
        if describe(at, id)?.contains(&target) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists the records that give an entry its name. Directories of one name, and files with equal content, are one entry.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn list_records(at: IntentContext<'_>, path: &VolumePath) -> RecordResult<BTreeSet<FileId>> {
    if path.is_root() {
        return Ok(BTreeSet::from([FileId::ROOT]));
    }
    let Some(entry) = at.lookup_path(&path.names())? else {
        return Ok(BTreeSet::new());
    };
    let named = if entry.link_records.is_empty() {
        &entry.versions
    } else {
        &entry.link_records
    };
    let ids = named.iter().map(|version| version.id);
    Ok(ids.chain(entry.dirs.iter().copied()).collect())
}

/// Returns both forms of the target that a record is.
fn describe(at: IntentContext<'_>, mut id: FileId) -> RecordResult<[LinkTarget; 2]> {
    let mut ids = Vec::new();
    let mut tenures = Vec::new();
    while !ids.contains(&id)
        && let Some(record) = at.record(id)?
        && let Some(location) = record.visible_location()
    {
        ids.push(id);
        tenures.extend(record.tenure().map(|tenure| tenure.0));
        id = location.parent;
    }
    let ids = ids.into_iter().map(|id| id.as_u128().to_be_bytes());
    Ok([
        LinkTarget::FileIds(Tenure::combine(ids).0),
        LinkTarget::Tenures(Tenure::combine(tenures).0),
    ])
}
