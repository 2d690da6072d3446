//! Tells a writer that this node cannot confirm a claim because its own copy is damaged. Threads: any that may block.

use cellfs_base::cid::Cid;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};

use super::wire::{ReplicaClaim, ReplicaItem};
use super::{LevelService, REASON_DAMAGED};

fn name_path(path: &[u8]) -> Option<String> {
    VolumePath::new(path).ok().map(|path| path.to_string())
}

/// Names a damaged large file of the view.
fn name_any_damaged_file(volume: &Volume) -> VolumeResult<Option<String>> {
    let large = &volume.large;
    let unsecured = large.with_file_list(|list| {
        Vec::from_iter(
            list.heads()
                .filter(|(_, head)| list.unsecured().contains(head)),
        )
    })?;
    let Some((id, _)) = unsecured.iter().find(|(_, head)| large.is_damaged(head)) else {
        return Ok(None);
    };
    let view = volume.view();
    let path = ViewPathResolver::new(&volume.store, &view).path(*id)?;
    Ok(path.and_then(|path| name_path(&path)))
}

impl LevelService {
    /// Names the first item of a claim that is damaged on this node, with the remedy.
    pub(super) fn describe_damage(&self, claim: &ReplicaClaim) -> VolumeResult<Option<String>> {
        let Some(volume) = self.volumes.get(&claim.volume) else {
            return Ok(None);
        };
        let is_damaged = |head: Oid| volume.large.is_damaged(&head);
        for item in &claim.items {
            let name = match item {
                ReplicaItem::Commits => None,
                ReplicaItem::AllLargeFiles => name_any_damaged_file(&volume)?,
                ReplicaItem::LargeFile { path, head } => {
                    name_path(path).filter(|_| is_damaged(*head))
                }
                ReplicaItem::Object(entry) => {
                    let head = self.objects.object_head(&volume, entry.sha256)?;
                    head.is_some_and(is_damaged)
                        .then(|| format!("object {}", Cid::File(entry.sha256)))
                }
                ReplicaItem::LfsFile(sha256) => {
                    let head = self.objects.object_head(&volume, *sha256)?;
                    head.is_some_and(is_damaged)
                        .then(|| format!("git-lfs file {}", Sha256(*sha256)))
                }
            };
            if let Some(name) = name {
                return Ok(Some(format!(
                    "{REASON_DAMAGED} {name}; start a node that has it, or else replace or delete it"
                )));
            }
        }
        Ok(None)
    }
}
