//! Captures the files that programs still write by passthrough after the end of the previous process.
//!
//! Invariant: recovery commits no mix of the states of such a file. A file that changes too fast goes to `aside/`, where
//! it keeps all writes, and the folder shows its last whole version. The name there ends with the file's id, so that
//! the status can tell the path. Threads: the one that recovers the volume; any for the description.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use cellfs_base::durable;
use cellfs_base::id::FileId;
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_commits::journal::JournalPatch;
use cellfs_commits::journal::entry::{bound_overlays, patches_of};

use super::recover::{PreviousRunState, uncommitted_files};
use crate::history::paths::path_in_state;
use crate::inodes::overlay_file::{CapturedState, OverlayFile};
use crate::large::content_dir::{aside_dir, move_aside};
use crate::large::whole_read::read_after_restart;
use crate::{Volume, VolumeResult};

const ATTEMPTS: usize = 3;

/// Returns a whole state of each such file that stays in the overlay, by its number.
pub(super) fn capture_files(
    volume: &Volume,
    run: &PreviousRunState,
) -> VolumeResult<HashMap<u64, CapturedState>> {
    let mut captured = HashMap::new();
    for (number, id) in list_files(volume, run)? {
        let Ok(file) = OverlayFile::open(&run.overlay, number) else {
            continue;
        };
        if file.len() > run.len_max {
            continue;
        }

        let large = Some(&*volume.large).filter(|large| file.len() > large.threshold());
        let mut attempts =
            std::iter::repeat_with(|| read_after_restart(&file, large)).take(ATTEMPTS);
        if let Some(state) = attempts.find_map(Result::transpose) {
            captured.insert(number, state?);
        } else {
            let path = move_aside_with_id(&run.overlay, number, id)?;
            tracing::error!(path = %path.display(), "a program from before the node's start writes a file too fast for a whole version; recover the data from this path");
        }
    }
    Ok(captured)
}

/// Moves the files that still have writers to `aside/`. Their content so far must be committed.
pub(super) fn set_files_aside(volume: &Volume, run: &PreviousRunState) -> VolumeResult<()> {
    for (number, id) in list_files(volume, run)? {
        // Recovery cannot find the file after the move, so the commit must be durable first.
        volume.journal.sync(volume.journal.last())?;
        let path = move_aside_with_id(&run.overlay, number, id)?;
        tracing::warn!(path = %path.display(), "a program still has this file open from before the node restarted");
    }
    Ok(())
}

/// Lists the files of the folder that still have writers, by the numbers of their overlay files.
fn list_files(volume: &Volume, run: &PreviousRunState) -> VolumeResult<BTreeMap<u64, FileId>> {
    let mut files = BTreeMap::new();
    for patch in patches_of(&run.recovered.entries) {
        if let JournalPatch::Bind { id, file, .. } | JournalPatch::Overlay { id, file } = patch {
            files.insert(*file, *id);
        }
    }
    files.retain(|number, _| {
        OverlayFile::open(&run.overlay, *number)
            .is_ok_and(|file| file.has_writers().unwrap_or(false))
    });

    // A file without a binding is either new or deleted.
    let mut needed = bound_overlays(&run.recovered.entries);
    if files.keys().any(|number| !needed.contains(number)) {
        let uncommitted = uncommitted_files(&*volume.repo, &run.replay_input())?;
        needed.extend(
            uncommitted
                .iter()
                .filter_map(|file| Some(file.content.overlay()?.number)),
        );
        files.retain(|number, _| needed.contains(number));
    }
    Ok(files)
}

fn move_aside_with_id(overlay: &Path, number: u64, id: FileId) -> VolumeResult<PathBuf> {
    let plain = move_aside(overlay, number)?;
    let named = plain.with_extension(id.to_string());
    fs::rename(plain, &named)?;
    durable::sync_dir(&aside_dir(overlay))?;
    Ok(named)
}

fn parse_id(copy: &Path) -> Option<FileId> {
    let (_, id) = copy.file_name()?.to_str()?.split_once('.')?;
    let (branch, n) = id.split_once('.')?;
    Some(FileId {
        branch: u64::from_str_radix(branch, 16).ok()?,
        n: u64::from_str_radix(n, 16).ok()?,
    })
}

/// Says in a sentence for each such file in `aside/` where it belongs, and how to get its writes back.
#[must_use]
pub fn describe_files_aside(volume: &Volume) -> Vec<String> {
    let view = volume.view();
    let describe = |copy: PathBuf| {
        let path = path_in_state(volume.source(&view), &view.state, parse_id(&copy)?).ok()??;
        let path = VolumePath::new(&path).ok()?;
        Some(format!(
            "volume {}: a program kept {path} open while the node was stopped, so the folder may lack its latest writes. \
             To get them back, end the program, copy {} over {path}, and run: cellfs space remove {}",
            volume.name(),
            copy.display(),
            quote_for_shell(&copy)
        ))
    };
    let entries = fs::read_dir(aside_dir(&volume.contents.overlay_dir))
        .into_iter()
        .flatten();
    entries
        .filter_map(|entry| describe(entry.ok()?.path()))
        .collect()
}
