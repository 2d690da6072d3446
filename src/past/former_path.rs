//! Translates a path of today into the past, across the renames of the directories above it. Threads: any.

use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordStore;

use super::HistoryResult;
use super::snapshot::VolumeSnapshot;

/// Returns the path that `path` had in an earlier snapshot, if that is another one. The nearest directory at or above
/// `path` that exists in both states decides.
pub(super) fn find_former_path(
    now: IntentContext<'_>,
    earlier: &VolumeSnapshot,
    path: &VolumePath,
) -> HistoryResult<Option<VolumePath>> {
    let Some(state) = earlier.state() else {
        return Ok(None);
    };
    let src = RecordStore {
        objs: &**earlier.stage(),
        ..now.src
    };
    let names = path.names();
    for depth in (1..=names.len()).rev() {
        let (above, below) = names.split_at(depth);
        for id in now
            .lookup_path(above)?
            .into_iter()
            .flat_map(|entry| entry.dirs)
        {
            if state.name_entry(src, id)?.is_some() {
                let dir = state.directory_path(src, id)?;
                let former = below.iter().fold(dir, |path, name| path.join(name));
                return Ok(Some(former).filter(|former| former != path));
            }
        }
    }
    Ok(None)
}
