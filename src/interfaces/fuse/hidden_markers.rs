//! Finds the markers of Syncthing that a folder hides. Threads: any that may block.
//!
//! When the node stops, Syncthing finds such a marker beside stale files, and makes the devices equal to those.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_cell::volumes::syncthing::{SYNCTHING_MARKER, list_shared_dirs};
use cellfs_plain::adoption::originals::{OriginalStat, open_below};
use cellfs_volume::Volume;

use super::covered::CoveredDirectory;

fn find_marker(top: &OwnedFd, below: &VolumePath) -> io::Result<OriginalStat> {
    OriginalStat::read(open_below(top, below)?, SYNCTHING_MARKER.as_bytes())
}

/// Returns the warning of `cellfs status` if the folder on `dir` hides a marker at its top, or in a directory that
/// Syncthing shares.
pub(super) fn describe(dir: &Path, covered: &CoveredDirectory, volume: &Volume) -> Option<String> {
    let mut candidates = list_shared_dirs(volume);
    candidates.push(VolumePath::default());
    let has_marker = |below: &VolumePath| {
        let top = covered.duplicate();
        top.and_then(|top| find_marker(&top, below)).is_ok()
    };
    let below = candidates.into_iter().find(has_marker)?;
    let dir = quote_for_shell(dir);
    Some(format!(
        "the folder {dir} hides Syncthing's marker {SYNCTHING_MARKER} in /{below}. Whenever the node stops, Syncthing would \
         take the hidden files for your latest ones, and delete the others on your devices; run: cellfs mount {dir} \
         --move-originals"
    ))
}
