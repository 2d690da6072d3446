//! Lets a recovery finish in less room than its files take.
//!
//! A commit copies each small file from its overlay file into a pack. On a full disk, a few files at a time move into a
//! pack beforehand, and give their room to the next ones. The file `overlay/packed` then stands for those that became
//! blobs, and `overlay/chunked` for those that became chunks.
//!
//! Invariant: an overlay file is deleted only once its content and its entry in a list are durable. Threads: the worker.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use cellfs_base::id::Oid;
use cellfs_base::state_file::StateFormat;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::{disk_space, durable, format};
use cellfs_commits::journal::entry::bound_overlays;
use cellfs_storage::chunk::{PACKED_BYTES_MAX, cut, manifest};
use cellfs_storage::git::objects::{MemoryStore, ObjectError, ObjectKind, ObjectStore, id_of};
use serde::{Deserialize, Serialize};

use super::recover::{PreviousRunState, uncommitted_files};
use crate::inodes::inode::InodeContent;
use crate::inodes::overlay_file::OverlayFile;
use crate::large::object_kind;
use crate::{Volume, VolumeResult};

const BLOB_LIST: &str = "packed";
const CHUNKED_LIST: &str = "chunked";
const FILE_FORMAT: StateFormat = StateFormat::new(format::PACKED_OVERLAYS);
/// The room that a pack needs beyond its content, with its index and the list.
const OVERHEAD_BYTES: u64 = 64 << 10;

/// The content of a deleted overlay file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PackedOverlay {
    /// The blob, or the manifest head of chunked content.
    pub(super) blob: [u8; 20],
    pub(super) len: u64,
    pub(super) mtime: i64,
    /// Not stored, because the list that has the entry says it.
    #[serde(skip)]
    is_chunked: bool,
}

/// The deleted overlay files, by their numbers.
type PackedList = BTreeMap<u64, PackedOverlay>;

/// Reads both lists of an overlay directory.
pub(super) fn read_list(overlay_dir: &Path) -> io::Result<PackedList> {
    let mut all = PackedList::new();
    for (name, is_chunked) in [(BLOB_LIST, false), (CHUNKED_LIST, true)] {
        let list: Option<PackedList> = FILE_FORMAT.read(&overlay_dir.join(name))?;
        for (number, packed) in list.unwrap_or_default() {
            all.insert(
                number,
                PackedOverlay {
                    is_chunked,
                    ..packed
                },
            );
        }
    }
    Ok(all)
}

fn write_list(overlay_dir: &Path, all: &PackedList) -> io::Result<()> {
    for (name, is_chunked) in [(BLOB_LIST, false), (CHUNKED_LIST, true)] {
        let mut list = all.clone();
        list.retain(|_, packed| packed.is_chunked == is_chunked);
        if !list.is_empty() {
            FILE_FORMAT.write(&overlay_dir.join(name), &list)?;
        }
    }
    Ok(())
}

/// Lists the overlay files that the recovery copies, longest first.
fn list_copied(volume: &Volume, run: &PreviousRunState) -> VolumeResult<Vec<Arc<OverlayFile>>> {
    // A program may still write to a bound file.
    let bound = bound_overlays(&run.recovered.entries);
    let copied_bytes_max = Thresholds::current().large_file_bytes.max(PACKED_BYTES_MAX);
    let mut files = Vec::new();
    for file in uncommitted_files(&*volume.repo, &run.replay_input())? {
        if let InodeContent::Overlay(overlay) = file.content
            && overlay.len() <= copied_bytes_max
            && !bound.contains(&overlay.number)
        {
            files.push(overlay);
        }
    }
    files.sort_by_cached_key(|file| (std::cmp::Reverse(file.len()), file.number));
    files.dedup_by_key(|file| file.number);
    Ok(files)
}

/// Some files that move into packs together.
#[derive(Default)]
struct PackedPart {
    files: PackedList,
    /// The blobs and the nodes of manifests, which the commit in memory holds.
    objects: Vec<Oid>,
}

impl PackedPart {
    /// Adds a file in the form that the commit in memory has given it.
    fn add(&mut self, volume: &Volume, file: &OverlayFile) -> VolumeResult<()> {
        let bytes = fs::read(file.path())?;
        let stage = MemoryStore::over(volume.repo.clone());
        let mut nodes = Vec::new();
        let chunked_file = cut::chunk_bytes_into(&bytes, &mut |_, _| Ok(()))?;
        let mut note_node = |kind, node| {
            let id = stage.put(object_kind(kind), node)?;
            nodes.push(id);
            Ok::<_, ObjectError>(id)
        };
        let head = manifest::write(&chunked_file, &mut note_node)?.head;
        let blob = id_of(ObjectKind::Blob, &bytes);

        let is_chunked = bytes.len() as u64 <= PACKED_BYTES_MAX && volume.repo.has(&head)?;
        let id = if is_chunked {
            volume.large.store_packed(&stage, &bytes)?;
            self.objects.append(&mut nodes);
            head
        } else if volume.repo.has(&blob)? {
            self.objects.push(blob);
            blob
        } else {
            // The file becomes a container.
            return Ok(());
        };
        let packed = PackedOverlay {
            blob: id.as_slice().try_into().map_err(io::Error::other)?,
            len: bytes.len() as u64,
            mtime: file.times()?.last_write(),
            is_chunked,
        };
        self.files.insert(file.number, packed);
        Ok(())
    }
}

/// Moves overlay files of a recovery that exists only in memory into packs, as far as the room allows.
pub(super) fn pack(volume: &Volume, run: &PreviousRunState) -> VolumeResult<()> {
    let mut files = list_copied(volume, run)?;
    let mut list = read_list(&run.overlay)?;
    loop {
        let [state_bytes, content_bytes] =
            [volume.dir(), volume.content_dir()].map(disk_space::measure_usable);
        let mut room = state_bytes
            .min(content_bytes)
            .saturating_sub(OVERHEAD_BYTES);
        let mut part = PackedPart::default();
        let file_count = files.len();
        volume.large.with_packed(|| {
            while let Some(file) = files.pop_if(|file| file.len() <= room) {
                part.add(volume, &file)?;
                room = room.saturating_sub(file.len() + file.len() / 100);
            }
            volume.large.flush_packed()
        })?;
        if files.len() == file_count {
            return Ok(());
        }

        volume.repo.flush_some_held(&part.objects)?;
        list.extend(&part.files);
        write_list(&run.overlay, &list)?;
        for (number, packed) in part.files {
            volume.large.forget_provisional(&Oid::from(packed.blob));
            fs::remove_file(run.overlay.join(number.to_string()))?;
        }
        durable::sync_dir(&run.overlay)?;
    }
}

impl PackedOverlay {
    pub(super) fn content(self) -> InodeContent {
        InodeContent::Blob {
            id: Oid::from(self.blob),
            len: self.len,
            chunked: self.is_chunked,
        }
    }
}
