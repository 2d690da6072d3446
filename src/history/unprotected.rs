//! Finds the files that a restore would show to clones, because the `.gitignore` that hid them is missing.
//!
//! Threads: a blocking thread of the runtime.

use cellfs_base::path::VolumePath;
use cellfs_control::failure::CommandResult;
use cellfs_export::CloneFilter;
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_volume::Volume;

/// One directory as clones saw it in the past, and as they see it now.
#[derive(Clone)]
struct FilterPair {
    past: CloneFilter,
    present: CloneFilter,
}

impl FilterPair {
    fn enter(&self, name: &[u8]) -> CommandResult<Self> {
        Ok(Self {
            past: self.past.enter(name)?,
            present: self.present.enter(name)?,
        })
    }

    fn has_lost_rules(&self) -> bool {
        self.past.has_ignore_file() && !self.present.has_ignore_file()
    }
}

/// Lists the files at or below `path` that were hidden in `past`, and that nothing would hide after their restore. A present
/// `.gitignore` without their pattern is the user's choice.
pub(super) fn list_unprotected(
    volume: &Volume,
    past: &VolumeSnapshot,
    path: &VolumePath,
) -> CommandResult<Vec<SnapshotEntry>> {
    let view = volume.view();
    let mut filters = FilterPair {
        past: volume.export.past_filter(&view, &past.content_commits()?)?,
        present: volume.export.clone_filter(&view, &[])?,
    };
    // The restore brings back the rules below the path, but not those above it.
    let mut lacks_rules_above = false;
    let tops = if let Some((_, above)) = path.names().split_last() {
        lacks_rules_above = filters.has_lost_rules();
        for name in above {
            filters = filters.enter(name.as_bytes())?;
            lacks_rules_above |= filters.has_lost_rules();
        }
        Vec::from_iter(past.find(path)?)
    } else {
        past.list(&past.root())?
    };

    let mut unprotected = Vec::new();
    let mut stack = Vec::from_iter(tops.into_iter().map(|entry| (entry, filters.clone())));
    let keeps_own_rules = past.find(path)?.is_some_and(|entry| entry.dir.is_none());
    while let Some((entry, filters)) = stack.pop() {
        let name = entry.name.as_bytes();
        if let Some(dir) = &entry.dir {
            let inner = filters.enter(name)?;
            stack.extend(
                past.list(dir)?
                    .into_iter()
                    .map(|entry| (entry, inner.clone())),
            );
            continue;
        }
        let is_directory = false;
        if !filters.past.hides(name, is_directory) || filters.present.hides(name, is_directory) {
            continue;
        }
        let lacks_rules = if filters.past.names_file(name) {
            lacks_rules_above
        } else {
            filters.past.is_withholding() && !(keeps_own_rules && filters.present.has_ignore_file())
        };
        if lacks_rules {
            unprotected.push(entry);
        }
    }
    Ok(unprotected)
}
