//! Captures the files that programs still write by passthrough after the end of the previous process.
//!
//! Invariant: recovery commits no mix of the states of such a file. A file that changes too fast goes to `aside/`, where
//! it keeps all writes, and the folder shows its last whole version. Threads: the one that recovers the volume.

use std::collections::HashMap;

use super::recover::PreviousRunState;
use crate::inodes::overlay_file::{CapturedState, OverlayFile};
use crate::journal::entry::bound_overlays;
use crate::large::content_dir::move_aside;
use crate::large::whole_read::read_after_restart;
use crate::{Volume, VolumeResult};

const ATTEMPTS: usize = 3;

/// Returns a whole state of each such file that stays in the overlay, by its number.
pub(super) fn capture_files(
    volume: &Volume,
    run: &PreviousRunState,
) -> VolumeResult<HashMap<u64, CapturedState>> {
    let mut captured = HashMap::new();
    for number in bound_overlays(&run.recovered.entries) {
        let Ok(file) = OverlayFile::open(&run.overlay, number) else {
            continue;
        };
        if file.len() > run.len_max || !file.has_writers().unwrap_or(false) {
            continue;
        }

        let large = Some(volume.large_files()).filter(|large| file.len() > large.threshold());
        let mut attempts =
            std::iter::repeat_with(|| read_after_restart(&file, large)).take(ATTEMPTS);
        if let Some(state) = attempts.find_map(Result::transpose) {
            captured.insert(number, state?);
        } else {
            let path = move_aside(&run.overlay, number)?;
            tracing::error!(path = %path.display(), "a program from before the node's start writes a file too fast for a whole version; recover the data from this path");
        }
    }
    Ok(captured)
}
