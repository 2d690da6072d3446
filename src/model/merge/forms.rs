//! Recognizes one content in its two forms: as a git blob, and as a large file.
//!
//! The answer needs no chunks, because a manifest head has the SHA-256 of the content. Threads: any.

use cellfs_base::id::Oid;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::ObjectStore;

use crate::record::RecordResult;
use crate::record::model::{FileKind, TypedBlob};

/// Returns whether one content is a blob, and the other is a large file with the bytes of that blob. Returns `None` if
/// a cut or a purge has removed an object that the answer needs.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn differ_only_in_form(
    objs: &dyn ObjectStore,
    contents: [TypedBlob; 2],
) -> RecordResult<Option<bool>> {
    match contents {
        [(FileKind::File, blob), (FileKind::Large, head)]
        | [(FileKind::Large, head), (FileKind::File, blob)] => has_bytes_of(objs, &head, &blob),
        _ => Ok(Some(false)),
    }
}

fn has_bytes_of(objs: &dyn ObjectStore, head: &Oid, blob: &Oid) -> RecordResult<Option<bool>> {
    let (Some(head), Some(blob)) = (objs.find(head)?, objs.find(blob)?) else {
        return Ok(None);
    };
    let head = manifest::parse_head(&head.data).ok();
    let Some(head) = head.filter(|head| head.len == blob.data.len() as u64) else {
        return Ok(Some(false));
    };
    let mut hasher = Sha256Hasher::default();
    hasher.update(blob.data.as_slice());
    Ok(Some(hasher.finish() == head.sha256.0))
}
