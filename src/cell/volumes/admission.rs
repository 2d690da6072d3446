//! Says what an invitation gives, in the same words for the commands and for the page. Pure.

use cellfs_network::peers::MemberRole;

use super::reports::{MountStatus, VolumeSummary};

/// Names a volume by its folders on this machine, if it has any.
fn name_volume(volume: &VolumeSummary, mounts: &[MountStatus]) -> String {
    let folders = mounts.iter().filter(|mount| mount.volume == volume.name);
    let folders = Vec::from_iter(folders.map(|mount| mount.dir.display().to_string()));
    if folders.is_empty() {
        format!("the volume {}", volume.shown_name())
    } else {
        folders.join(", ")
    }
}

/// Returns the sentences that tell which folders a new member gets, and what it may do.
#[must_use]
pub fn describe_admission(
    role: MemberRole,
    volumes: &[VolumeSummary],
    mounts: &[MountStatus],
) -> String {
    let present = volumes.iter().filter(|volume| !volume.removed);
    let names = Vec::from_iter(present.map(|volume| name_volume(volume, mounts)));
    let rights = match role {
        MemberRole::Admin => "an admin, which can change files, members and settings",
        MemberRole::Writer => "a writer, which can change files",
        MemberRole::Reader => "a reader, which can change nothing",
    };
    format!(
        "The new machine gets every folder of this cell, with its whole history and its deleted files: {}. It \
         becomes {rights}.",
        names.join(", ")
    )
}
