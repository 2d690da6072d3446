//! Lets a purge of earlier versions take the inputs of a merged text.
//!
//! A record keeps concurrent versions until the next write, although the folder shows only their merged text. One of them
//! may still have the line that the other has removed. Pure except for reading objects.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, Record};
use cellfs_storage::git::objects::ObjectStore;

use crate::git_blob;

/// Returns the git blobs that a record has only as inputs of its merged text.
pub(super) fn list_hidden_inputs(
    objs: &dyn ObjectStore,
    record: &Record,
) -> RecordResult<HashSet<Oid>> {
    // A write cannot replace derived versions.
    let text = record.derived.text.as_ref();
    let Some(text) = text.filter(|_| record.derived.content.is_empty()) else {
        return Ok(HashSet::new());
    };

    let mut inputs = HashSet::new();
    let mut shown = HashSet::from([text.blob]);
    for version in &record.content {
        let blob = git_blob(objs, version.kind, version.blob)?;
        if text.versions.contains(&version.stamp.dot()) {
            inputs.insert(blob);
        } else {
            shown.insert(blob);
        }
    }
    Ok(&inputs - &shown)
}

/// Returns the changes that make the merged text a version of its own, which no program can tell from the merge.
pub(super) fn replace_inputs(record: &Record) -> Vec<RecordChange> {
    let Some(text) = &record.derived.text else {
        return Vec::new();
    };
    let id = record.id;
    let mut changes = vec![RecordChange::write(
        id,
        text.versions.clone(),
        (FileKind::File, text.blob),
    )];
    let field = text.mtime().map(MetadataUpdate::SetMtime);
    changes.extend(field.map(|field| RecordChange::Field { id, field }));
    changes
}
