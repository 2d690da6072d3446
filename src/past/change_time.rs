//! When a path got its present content on this node.
//!
//! A file's own modification time cannot tell: programs set it freely, and it moves with the file.
//! The commits that wrote the file, or moved the file or a directory above it, can.

use cellfs_base::commit_time::CommitTimes;
use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::visible;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::state::RecordState;

use super::HistoryResult;

/// Returns the second since 1970 in which the last of those commits took effect on this node, which
/// is never in the future. A missing path has no such time.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn change_time(
    src: RecordStore<'_>,
    state: &RecordState,
    times: &CommitTimes,
    path: &VolumePath,
) -> HistoryResult<Option<i64>> {
    let mut dirs = vec![FileId::ROOT];
    let mut stamps = Vec::new();
    for name in path.names() {
        let Some(entry) = visible::lookup(src, state, &dirs, &name)? else {
            return Ok(None);
        };
        for version in entry.versions.iter().chain(&entry.link_records) {
            let Some(record) = state.record(src, version.id)? else {
                continue;
            };
            stamps.extend(record.visible_location().map(|location| location.stamp));
            if entry.kind != FileKind::Dir {
                stamps.extend(
                    record
                        .visible_versions()
                        .iter()
                        .map(|version| version.stamp),
                );
            }
        }
        dirs = entry.dirs;
    }
    let arrivals = stamps
        .into_iter()
        .map(|stamp| times.time_of(stamp).arrived_ms);
    Ok(arrivals.max().and_then(|ms| i64::try_from(ms / 1000).ok()))
}
