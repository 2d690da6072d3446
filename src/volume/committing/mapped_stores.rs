//! Gets the stores to mapped files out of the kernel's page cache, so that a flush covers them without passthrough.
//!
//! Threads: any that may block, but not the volume's worker. A FUSE worker may only take note of a loss.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::durable;
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;

use super::room::claim_disk_room;
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::CacheInvalidation;
use crate::{Volume, VolumeResult};

/// Only the kernel knows how much it keeps, so the node asks for the room of a whole file, up to this much.
const CLAIMED_BYTES_MAX: u64 = 8 << 20;
const WARNING_TOPIC: &str = "lost stores";
/// Has the path of each file with lost stores, followed by a zero byte.
const FILE_NAME: &str = "lost-stores";

/// Collects the stores to the files at or below `path`.
///
/// # Errors
/// Fails if the volume takes no writes, or has no room for them.
pub fn collect(volume: &Volume, path: &VolumePath) -> VolumeResult<()> {
    for mount in volume.mounts.list_close_sources() {
        for ino in mount.list_mappable_files() {
            let table = volume.lock();
            let Some(inode) = table.inodes.get(&ino) else {
                continue;
            };
            if inode.writers == 0 {
                continue;
            }
            let paths = table.list_paths(inode)?;
            let Some(file) = paths.into_iter().find(|file| file.starts_with(path)) else {
                continue;
            };
            let bytes = inode.data.len().saturating_mul(3).min(CLAIMED_BYTES_MAX);
            drop(table);

            // The kernel forgets a store that the node refuses, so it had better keep the stores until there is room.
            volume.check_writable()?;
            if let Some(reserve) = volume.disk_reserve.get() {
                reserve.forget_measurement();
            }
            if claim_disk_room(volume, RoomUse::LargeWrite, bytes).is_err() {
                return Err(VolumeError::Uncommitted(format!(
                    "a program has {file} open, and the disk has no room for the changes that may still be in its \
                     memory. Free some space, or end that program"
                )));
            }
            mount.collect_stores(ino);
        }
    }
    Ok(())
}

/// The path of a file is empty if it is not known.
fn may_lie_below(file: &VolumePath, path: &VolumePath) -> bool {
    file.is_root() || file.starts_with(path)
}

/// Takes note that the node has refused the stores to a mapped file. The kernel never sends them again, and `munmap`
/// reports nothing, so `status` warns until a `sync` has failed for the file.
pub fn note_lost_stores(volume: &Volume, ino: InodeNumber) {
    let table = volume.lock();
    let Some(inode) = table.inodes.get(&ino).filter(|inode| !inode.removed) else {
        return;
    };
    let paths = table
        .list_paths(inode)
        .ok()
        .filter(|paths| !paths.is_empty());
    drop(table);

    let mut lost = lock(&volume.mounts.lost_stores);
    let count = lost.len();
    lost.extend(paths.unwrap_or_else(|| vec![VolumePath::default()]));
    if lost.len() > count {
        publish_losses(volume, &lost);
    }
    drop(lost);
    // Readers must not see bytes that no version has.
    let stale = [CacheInvalidation::Content { ino }];
    volume.mounts.invalidate(None, &stale);
}

/// Reports the files at or below `path` that have lost stores. Only `sync` calls this, after its commits, because another
/// error would take the place of the only report.
///
/// # Errors
/// Fails once for each such file.
pub fn report_lost_stores(volume: &Volume, path: &VolumePath) -> VolumeResult<()> {
    let mut lost = lock(&volume.mounts.lost_stores);
    let all = std::mem::take(&mut *lost).into_iter();
    let (covered, others): (BTreeSet<_>, _) = all.partition(|file| may_lie_below(file, path));
    *lost = others;
    if !covered.is_empty() {
        publish_losses(volume, &lost);
    }
    describe_loss(&covered).map_or(Ok(()), |text| Err(VolumeError::Uncommitted(text)))
}

/// Reads the losses that no `sync` has reported before the node ended.
pub(crate) fn load_lost_stores(volume: &Volume) -> io::Result<()> {
    let Some(bytes) = if_present(fs::read(volume.dir().join(FILE_NAME)))? else {
        return Ok(());
    };
    let mut lost = lock(&volume.mounts.lost_stores);
    *lost = decode_losses(&bytes);
    volume.warnings().set(WARNING_TOPIC, describe_loss(&lost));
    Ok(())
}

/// A list that is empty or cut short stands for an unknown file.
fn decode_losses(bytes: &[u8]) -> BTreeSet<VolumePath> {
    let Some(list) = bytes.strip_suffix(b"\0") else {
        return BTreeSet::from([VolumePath::default()]);
    };
    let paths = list.split(|byte| *byte == 0);
    paths
        .map(|path| VolumePath::new(path).unwrap_or_default())
        .collect()
}

/// Shows the losses in the status, and keeps them for the next start.
fn publish_losses(volume: &Volume, lost: &BTreeSet<VolumePath>) {
    volume.warnings().set(WARNING_TOPIC, describe_loss(lost));
    if let Err(error) = store_losses(volume, lost) {
        tracing::warn!(%error, "cannot store the list of the mapped files that have lost changes");
    }
}

fn store_losses(volume: &Volume, lost: &BTreeSet<VolumePath>) -> io::Result<()> {
    let path = volume.dir().join(FILE_NAME);
    if lost.is_empty() {
        return if_present(fs::remove_file(path)).map(drop);
    }
    // The usual cause is a full disk, which still takes an empty file, but no replacement.
    let mut file = File::create(path)?;
    durable::sync_dir(volume.dir())?;
    let bytes = lost
        .iter()
        .flat_map(|file| [file.as_bytes(), b"\0"].concat());
    file.write_all(&Vec::from_iter(bytes))?;
    file.sync_all()
}

fn describe_loss(files: &BTreeSet<VolumePath>) -> Option<String> {
    let name = |file: &VolumePath| {
        if file.is_root() {
            "an unknown file".to_owned()
        } else {
            file.to_string()
        }
    };
    let list = Vec::from_iter(files.iter().map(name)).join(", ");
    (!files.is_empty()).then(|| {
        format!(
            "changes that a program made in memory could not be stored, and are missing from these mapped files: \
             {list}. The node's log has the cause, such as a full disk. Remove the cause, and repeat that work"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_a_full_disk_has_cut_short_still_reports_a_loss() {
        let path = |bytes| VolumePath::new(bytes).unwrap();
        assert_eq!(
            decode_losses(b"a/b\0c\0"),
            [path(b"a/b"), path(b"c")].into()
        );
        for bytes in [&b""[..], b"a/b\0c"] {
            assert_eq!(decode_losses(bytes), [VolumePath::default()].into());
        }
    }
}
