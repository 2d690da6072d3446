//! Lets a recovery finish in less room than its files take.
//!
//! A commit copies each small file from its overlay file into a pack. On a full disk, a few files at a time move into a
//! pack beforehand, and give their room to the next ones. The file `overlay/packed` then stands for them.
//!
//! Invariant: an overlay file is deleted only once its blob and its entry in that list are durable. Threads: the worker.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use cellfs_base::id::Oid;
use cellfs_base::state_file::StateFormat;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::{disk_space, durable, format};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};
use serde::{Deserialize, Serialize};

use super::recover::{PreviousRunState, uncommitted_files};
use crate::inodes::inode::InodeContent;
use crate::inodes::overlay_file::OverlayFile;
use crate::journal::entry::bound_overlays;
use crate::{Volume, VolumeResult};

const FILE_NAME: &str = "packed";
const FILE_FORMAT: StateFormat = StateFormat::new(format::PACKED_OVERLAYS);
/// The room that a pack needs beyond its content, with its index and the list.
const OVERHEAD_BYTES: u64 = 64 << 10;

/// The content of a deleted overlay file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PackedOverlay {
    pub(super) blob: [u8; 20],
    pub(super) len: u64,
    pub(super) mtime: i64,
}

/// Reads the list of an overlay directory, by the numbers of the files.
pub(super) fn read_list(overlay_dir: &Path) -> io::Result<BTreeMap<u64, PackedOverlay>> {
    let list = FILE_FORMAT.read(&overlay_dir.join(FILE_NAME))?;
    Ok(list.unwrap_or_default())
}

/// Lists the overlay files that the recovery copies, longest first.
fn list_copied(volume: &Volume, run: &PreviousRunState) -> VolumeResult<Vec<Arc<OverlayFile>>> {
    // A program may still write to a bound file.
    let bound = bound_overlays(&run.recovered.entries);
    let large_bytes = Thresholds::current().large_file_bytes;
    let mut files = Vec::new();
    for file in uncommitted_files(&*volume.repo, &run.replay_input())? {
        if let InodeContent::Overlay(overlay) = file.content
            && overlay.len() < large_bytes
            && !bound.contains(&overlay.number)
        {
            files.push(overlay);
        }
    }
    files.sort_by_cached_key(|file| (std::cmp::Reverse(file.len()), file.number));
    files.dedup_by_key(|file| file.number);
    Ok(files)
}

/// Moves overlay files of a recovery that exists only in memory into packs, as far as the room allows.
pub(super) fn pack(volume: &Volume, run: &PreviousRunState) -> VolumeResult<()> {
    let path_of = |number: u64| run.overlay.join(number.to_string());
    let mut files = list_copied(volume, run)?;
    let mut list = read_list(&run.overlay)?;
    loop {
        let free_bytes = disk_space::measure(volume.dir())?.free_bytes;
        let mut room = free_bytes.saturating_sub(OVERHEAD_BYTES);
        let mut numbers = Vec::new();
        let mut blobs = Vec::new();
        while let Some(file) = files.pop_if(|file| file.len() <= room) {
            let bytes = fs::read(path_of(file.number))?;
            let blob = id_of(ObjectKind::Blob, &bytes);
            // An attribute may have made the file a large one, which has no blob.
            if volume.repo.has(&blob)? {
                let packed = PackedOverlay {
                    blob: blob.as_slice().try_into().map_err(io::Error::other)?,
                    len: bytes.len() as u64,
                    mtime: file.times()?.last_write(),
                };
                room = room.saturating_sub(packed.len + packed.len / 100);
                list.insert(file.number, packed);
                numbers.push(file.number);
                blobs.push(blob);
            }
        }
        if numbers.is_empty() {
            return Ok(());
        }

        volume.repo.flush_some_held(&blobs)?;
        FILE_FORMAT.write(&run.overlay.join(FILE_NAME), &list)?;
        for number in numbers {
            fs::remove_file(path_of(number))?;
        }
        durable::sync_dir(&run.overlay)?;
    }
}

impl PackedOverlay {
    pub(super) fn content(self) -> InodeContent {
        InodeContent::Blob {
            id: Oid::from(self.blob),
            len: self.len,
            chunked: false,
        }
    }
}
