//! Decides how a purge affects the files that no commit could finish before it, such as busy ones.
//!
//! Their next commit has seen the purge, and so counts as written on purpose. Invariant: such a file therefore goes with
//! its last version, or holds the purge if it is in the purge's scope. Runs on the volume's thread.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_model::record::removal::PurgeOrder;
use cellfs_model::record::removal::findings::{UnlistedFate, UnlistedVersion};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use super::content_hash;
use super::places::is_within;
use crate::unfinished::UnfinishedFile;

/// Returns whether a purge removes all versions of a path.
fn covers_path(order: &PurgeOrder, path: &VolumePath) -> bool {
    order.scope.as_ref().is_some_and(|scope| {
        scope.before_ms.is_none()
            && VolumePath::new(&scope.path).is_ok_and(|target| is_within(path, &target))
    })
}

/// Returns whether a file goes together with its last version.
pub(crate) fn is_doomed(order: &PurgeOrder, file: &UnfinishedFile) -> bool {
    file.has_committed_content
        && !file.paths.is_empty()
        && file.paths.iter().all(|path| covers_path(order, path))
}

/// Returns the findings for the files that hold the purge `note`: copies of its content, and files at its path that it
/// could not list. The latter have no blob yet, so the empty one stands in.
pub(crate) fn find_holding_files(
    objs: &dyn ObjectStore,
    note: Oid,
    order: &PurgeOrder,
    files: &[UnfinishedFile],
) -> VolumeResult<Vec<UnlistedVersion>> {
    let spared = files.iter().filter(|file| !is_doomed(order, file));
    let staying =
        Vec::from_iter(spared.filter_map(|file| Some((file, file.uncommitted.as_ref()?))));
    let mut findings = Vec::new();
    if staying.is_empty() {
        return Ok(findings);
    }

    let mut lengths = HashSet::new();
    for blob in &order.blobs {
        if objs.has(blob)? {
            lengths.insert(content_hash(objs, blob)?.1);
        }
    }
    for (file, content) in staying {
        let bytes = content.size();
        let mut copied = None;
        if lengths.contains(&bytes) {
            let sha256 = content.hash(bytes)?;
            let listed = order.large.iter().find(|(hash, _)| Some(*hash) == sha256);
            copied = listed.map(|(_, blob)| Oid::from(*blob));
        }
        let holds = |path: &&VolumePath| copied.is_some() || bytes > 0 && covers_path(order, path);
        findings.extend(file.paths.iter().filter(holds).map(|path| UnlistedVersion {
            purge: note,
            path: path.as_bytes().to_vec(),
            blob: copied.unwrap_or_else(|| id_of(ObjectKind::Blob, b"")),
            bytes,
            fate: UnlistedFate::Kept,
        }));
    }
    Ok(findings)
}
