//! Where a volume keeps the content of its large files: beside its journal, or on a second disk.
//!
//! The link `content` in the volume's directory names the place on the second disk. While the second disk is missing,
//! the volume begins an empty store beside the journal. [`move_content`] later adds this store to the store on the
//! second disk. The marks of retained files live with the content, so a store claims only content that it has.
//!
//! Invariant: the volume's own directory is the place in use while it has `overlay` and lacks `content-moved`.
//! `overlay` alone is no proof, because a start that has failed can leave it behind.
//! Threads: the thread that opens the volume.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::id::FileId;
use cellfs_base::io_error::if_present;
use cellfs_base::{clock, disk_space, durable};
use cellfs_commits::journal::entry::{JournalEntry, JournalPatch, bound_overlays};
use cellfs_storage::chunk::store::ChunkStore;

use super::retained::RetainedFileLog;
use crate::{VolumeError, VolumeResult};

/// The name of the link, in a state directory and in a volume's directory.
pub const LINK: &str = "content";
const OVERLAY: &str = "overlay";
const MOVED_MARK: &str = "content-moved";

fn uses_own_dir(dir: &Path) -> bool {
    dir.join(OVERLAY).exists() && !dir.join(MOVED_MARK).exists()
}

/// Returns the directory with the large content of the volume in `dir`.
#[must_use]
pub fn locate(dir: &Path) -> PathBuf {
    locate_with(dir, dir.join(LINK))
}

/// Like [`locate`], if the volume's place on the second disk is `second`.
#[must_use]
pub fn locate_with(dir: &Path, second: PathBuf) -> PathBuf {
    if second.is_dir() && !uses_own_dir(dir) {
        second
    } else {
        dir.to_owned()
    }
}

/// Returns the space that [`move_content`] needs on the second disk, beyond what an earlier attempt has copied.
#[must_use]
pub fn measure_unmoved(dir: &Path) -> u64 {
    let measure = |place: &Path| -> u64 {
        let parts =
            ["chunks", OVERLAY, "aside"].map(|name| disk_space::measure_tree(&place.join(name)));
        parts.iter().sum()
    };
    if uses_own_dir(dir) {
        measure(dir).saturating_sub(measure(&dir.join(LINK)))
    } else {
        0
    }
}

/// Returns whether a volume has a place on a second disk, but cannot use the place.
#[must_use]
pub fn is_displaced(dir: &Path) -> bool {
    dir.join(LINK).is_symlink() && locate(dir) == dir
}

/// Returns whether the journal has uncommitted writes whose bytes are in overlay files.
fn needs_overlay_files(entries: &[(u64, JournalEntry)]) -> bool {
    let mut open: Vec<(u64, FileId, bool)> = Vec::new();
    for (number, entry) in entries {
        let (head, of_ordered) = match entry {
            JournalEntry::Committed(head) => (head, false),
            JournalEntry::Proposed(proposal) => (&proposal.head, true),
            JournalEntry::Op(patches) => {
                let is_ordered = patches
                    .iter()
                    .any(|patch| matches!(patch, JournalPatch::Ordered { .. }));
                open.extend(patches.iter().filter_map(|patch| match patch {
                    JournalPatch::Overlay { id, .. } => Some((*number, *id, is_ordered)),
                    _ => None,
                }));
                continue;
            }
            _ => continue,
        };
        open.retain(|(number, id, is_ordered)| {
            *is_ordered != of_ordered || *number > head.upto || head.held.contains(id)
        });
    }
    !open.is_empty() || !bound_overlays(entries).is_empty()
}

/// Returns the place of the content, ready for writes. Fails if recovery would need files of a missing disk, and so
/// would lose acknowledged writes.
pub(crate) fn open(dir: &Path, entries: &[(u64, JournalEntry)]) -> VolumeResult<PathBuf> {
    if is_displaced(dir) && !uses_own_dir(dir) && needs_overlay_files(entries) {
        return Err(VolumeError::Busy(
            "its latest writes are on the disk of --content-dir, which is missing; attach that disk, and start again",
        ));
    }
    let place = locate(dir);
    durable::create_dirs(&place.join(OVERLAY))?;
    if place == dir && if_present(fs::remove_file(dir.join(MOVED_MARK)))?.is_some() {
        durable::sync_dir(dir)?;
    }
    Ok(place)
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    durable::create_dirs(to)?;
    for entry in if_present(fs::read_dir(from))?.into_iter().flatten() {
        let name = entry?.file_name();
        // The old file may be a second name of a container.
        if_present(fs::remove_file(to.join(&name)))?;
        fs::copy(from.join(&name), to.join(&name))?;
        File::open(to.join(&name))?.sync_all()?;
    }
    durable::sync_dir(to)
}

/// Adds the content in a closed volume's own directory to the volume's place on the second disk, and then deletes the
/// original. `progress` gets the bytes copied so far. An interrupted call can be repeated.
///
/// # Errors
/// Fails on an error of either disk. No content is lost.
pub fn move_content(dir: &Path, progress: &mut dyn FnMut(u64)) -> VolumeResult<()> {
    let second = dir.join(LINK);
    let moved = dir.join("moved");
    if uses_own_dir(dir) {
        if dir.join("chunks").exists() {
            ChunkStore::open(&second.join("chunks"))?
                .absorb(&ChunkStore::open(&dir.join("chunks"))?, progress)?;
        }
        RetainedFileLog::open(second.join("away"))?
            .absorb(&RetainedFileLog::open(dir.join("away"))?)?;
        if_present(fs::remove_dir_all(second.join(OVERLAY)))?;
        for name in [OVERLAY, "aside", "uploads"] {
            copy_files(&dir.join(name), &second.join(name))?;
        }
        // The marks go first, so that the old place never claims content that is gone.
        durable::create_dirs(&moved)?;
        for name in ["away", "chunks", "aside", "cache", "adding", "uploads"] {
            if_present(
                fs::remove_dir_all(moved.join(name)).or_else(|_| fs::remove_file(moved.join(name))),
            )?;
            if_present(fs::rename(dir.join(name), moved.join(name)))?;
            durable::sync_dir(dir)?;
        }
    }
    if !dir.join(MOVED_MARK).exists() {
        durable::replace(&dir.join(MOVED_MARK), &[], 0o600)?;
    }
    if_present(fs::remove_dir_all(dir.join(OVERLAY)))?;
    if_present(fs::remove_dir_all(moved))?;
    Ok(())
}

/// Returns the `aside/` directory, which holds files that cannot be committed.
pub(crate) fn aside_dir(overlay: &Path) -> PathBuf {
    overlay.with_file_name("aside")
}

/// Moves an overlay file to `aside/` and returns the new path.
pub(crate) fn move_aside(overlay: &Path, number: u64) -> VolumeResult<PathBuf> {
    let dir = aside_dir(overlay);
    durable::create_dirs(&dir)?;
    let name = format!("{}-{number}", clock::now_ms());
    let to = dir.join(name);
    fs::rename(overlay.join(number.to_string()), &to)?;
    durable::sync_dir(&dir)?;
    Ok(to)
}
