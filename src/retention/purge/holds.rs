//! Tells which kept versions still wait for a person's decision. Pure, apart from reading a volume's notes.

use std::collections::BTreeSet;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_names;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::removal::findings::NotedVersion;
use cellfs_storage::git::objects::{ObjectKind, id_of};
use cellfs_volume::Volume;
use cellfs_volume::history::paths::is_below;

/// Lists the kept versions that no later purge has removed. A file that had no version yet is noted with the empty
/// blob, which no purge lists, so a later purge of its whole path counts for that file.
pub(super) fn list_staying(removals: &HistoryRemovals) -> impl Iterator<Item = NotedVersion<'_>> {
    let empty = id_of(ObjectKind::Blob, b"");
    let is_purged_since = move |noted: &NotedVersion<'_>| {
        let later = removals
            .purges
            .iter()
            .filter(|(note, _)| note.stamp > noted.note.stamp && !removals.void.contains(&note.to));
        let mut scopes = later.filter_map(|(_, order)| order.scope.as_ref());
        scopes.any(|scope| scope.before_ms.is_none() && is_below(&noted.version.path, &scope.path))
    };
    let kept = removals.kept_versions();
    kept.filter(move |noted| noted.version.blob != empty || !is_purged_since(noted))
}

/// Returns a warning for `cellfs status` if files hold a purge of the volume that is called `name`.
pub fn describe_held_purges(volume: &Volume, name: &VolumeName) -> Option<String> {
    let removals = volume.remover.removals().ok()?;
    let mut paths = BTreeSet::new();
    for (note, _) in &removals.purges {
        let accepted = removals.accepted_versions(note.to);
        for NotedVersion { version, .. } in list_staying(&removals) {
            if version.purge == note.to && !accepted.contains(&(&version.path[..], version.blob)) {
                paths.extend(VolumePath::new(&version.path).ok());
            }
        }
    }
    if paths.is_empty() {
        return None;
    }

    Some(format!(
        "volume {name}: a purge did not list {}, and is not done until you decide what stays: \
         cellfs volume purge --volume {name}",
        format_names(paths.iter().map(ToString::to_string))
    ))
}
