//! Tells the user about uncommitted writes whose overlay file has gone, before a recovery commits what is left.
//!
//! Threads: the one that opens the volume.

use std::collections::HashMap;

use cellfs_base::damage_notes::DamageNotes;
use cellfs_commits::journal::entry::{JournalEntry, JournalPatch};

use super::packed_overlays::read_list;
use super::recover::{PreviousRunState, uncommitted_files};
use crate::{Volume, VolumeResult};

/// Leaves a note for each file whose latest content was in a missing overlay file.
pub(super) fn note_lost_overlays(volume: &Volume, run: &PreviousRunState) -> VolumeResult<()> {
    let mut numbers = HashMap::new();
    for (_, entry) in &run.recovered.entries {
        let JournalEntry::Op(patches) = entry else {
            continue;
        };
        for patch in patches {
            match patch {
                JournalPatch::Overlay { id, file } => numbers.insert(*id, *file),
                JournalPatch::Open { id, .. } => numbers.remove(id),
                _ => None,
            };
        }
    }
    let path_of = |number: &u64| run.overlay.join(number.to_string());
    let packed = read_list(&run.overlay)?;
    numbers.retain(|_, number| !packed.contains_key(number) && !path_of(number).exists());
    if numbers.is_empty() {
        return Ok(());
    }

    // The node itself deletes the overlay files of committed and of deleted files.
    for file in uncommitted_files(&*volume.repo, &run.replay_input())? {
        let Some(number) = numbers.get(&file.id) else {
            continue;
        };
        if file.content.overlay().is_some() {
            continue;
        }
        let name = file
            .name
            .map_or_else(|| "a file".to_owned(), |name| name.to_string());
        let note = format!(
            "{} is missing, and held the latest writes to {name} in volume {}",
            path_of(number).display(),
            volume.name()
        );
        // A node must start on a full disk too.
        if let Err(error) = DamageNotes::in_dir(volume.dir()).add(&note) {
            tracing::error!("{error}");
        }
    }
    Ok(())
}
