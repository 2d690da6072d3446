//! Lets the author of a commit state that it did no work on some files.
//!
//! Only the author can tell a reader's checkpoint from a transaction. The statement is a header of the commit's
//! keep-commit. A missing mark is always safe. Threads: any.

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_model::record::RecordResult;
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::git_commit::read_exact;
use cellfs_storage::git::objects::ObjectStore;

const IDLE_HEADER: &str = "cellfs-idle";
/// Further files of one commit get no mark, which bounds the size of the header.
const MARKED_FILES_MAX: usize = 1024;

fn format_id(id: FileId) -> String {
    format!("{:032x}", id.as_u128())
}

/// Returns the keep-commit to use instead of `keep_commit`, so that the commit `stamp` marks `files`.
///
/// # Errors
/// Fails if the store does.
pub fn mark_idle(
    objs: &dyn ObjectStore,
    keep_commit: Option<Oid>,
    stamp: Stamp,
    files: &[FileId],
) -> RecordResult<Option<Oid>> {
    if files.is_empty() {
        return Ok(keep_commit);
    }
    let unmarked = match keep_commit {
        Some(id) => id,
        None => commit::keep_alive(objs, [].into(), [].into(), stamp)?,
    };

    let ids = Vec::from_iter(files.iter().take(MARKED_FILES_MAX).copied().map(format_id));
    let mut marked = read_exact(objs, &unmarked)?;
    marked
        .extra
        .push((IDLE_HEADER.into(), ids.join(" ").into()));
    marked.put(objs).map(Some)
}

/// Returns whether the author of a commit has stated that the commit did no work on a file.
pub(super) fn is_marked_idle(
    objs: &dyn ObjectStore,
    commit: &RecordCommit,
    file: FileId,
) -> RecordResult<bool> {
    for tip in &commit.tips {
        let tip = read_exact(objs, tip)?;
        if let Some(ids) = tip.header(IDLE_HEADER).filter(|_| tip.is_internal()) {
            let wanted = format_id(file);
            let mut ids = ids.split(|byte| *byte == b' ');
            return Ok(ids.any(|id| id == wanted.as_bytes()));
        }
    }
    Ok(false)
}
