//! Knows which commit the server of each mirror has, so that no cut passes that commit.
//!
//! The worker gossips the commit after each round. Every node copies it to the file `mirrors/ID`,
//! for the times when the server or the worker is away.
//!
//! Invariant: an outdated or missing file only keeps more history, so the file is never synced.
//! Threads: any that may block.

use std::path::PathBuf;
use std::{fs, io};

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::state_text;
use cellfs_network::peers::MemberState;
use cellfs_removal::MirrorPosition;

use super::commands::MirrorHold;
use super::{ConfiguredMirror, MirrorReport, MirrorService};

pub(super) fn file_of(service: &MirrorService, mirror: &ConfiguredMirror) -> PathBuf {
    service.options.state.join("mirrors").join(&mirror.id)
}

/// Returns the report of the mirror's worker, if its last round succeeded. Does not block.
pub(super) fn last_success(
    service: &MirrorService,
    mirror: &ConfiguredMirror,
) -> Option<MirrorReport> {
    let workers = service.mirror_workers(mirror, &service.reachable_members());
    let report = service.mirror_report(*workers.first()?, mirror);
    report.filter(|report| !report.is_failing)
}

/// Stores the commit of a successful round. `None` stands for a server without the branch.
pub(super) fn save(
    service: &MirrorService,
    mirror: &ConfiguredMirror,
    commit: Option<&str>,
) -> io::Result<()> {
    let path = file_of(service, mirror);
    let commit = commit.unwrap_or_default();
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    state_text::write_unsynced(&path, &format!("{} {commit}", mirror.setting.revision))
}

/// Deletes the file of a mirror that was removed or replaced.
pub(super) fn remove(service: &MirrorService, mirror: &ConfiguredMirror) {
    let _may_not_exist = fs::remove_file(file_of(service, mirror));
}

/// A file from an earlier setting does not count, because that can have named another branch.
pub(super) fn load(service: &MirrorService, mirror: &ConfiguredMirror) -> Option<String> {
    let text = state_text::read_or_empty(&file_of(service, mirror));
    let commit = text.strip_prefix(&format!("{} ", mirror.setting.revision))?;
    Some(commit.to_owned())
}

/// Returns the position of each mirror of a volume.
pub fn list(service: &MirrorService, volume: &VolumeName) -> Vec<MirrorPosition> {
    let members = service
        .members
        .peers()
        .map(|peers| peers.members())
        .unwrap_or_default();
    let has_absent_writer = members
        .iter()
        .any(|member| member.state == MemberState::Unreachable && !member.read_only);
    let position = |mirror: ConfiguredMirror| {
        let success = last_success(service, &mirror);
        let is_in_step = success.is_some() && !has_absent_writer;
        let commit = success.map_or_else(|| load(service, &mirror), |state| state.commit);
        MirrorPosition {
            url: mirror.address.to_string(),
            commit: commit.and_then(|hex| Oid::from_hex(hex.as_bytes()).ok()),
            pushes: mirror.setting.push,
            is_in_step,
            id: mirror.id,
        }
    };
    let mirrors = service.configured_mirrors().into_iter();
    let own = mirrors.filter(|mirror| mirror.setting.volume == *volume);
    own.map(position).collect()
}

/// Describes the mirrors that hold a cut back.
pub fn report_holds(mirrors: &[MirrorPosition]) -> Vec<MirrorHold> {
    let report = |mirror: &MirrorPosition| MirrorHold {
        id: mirror.id.clone(),
        url: mirror.url.clone(),
        commit: mirror.commit.map(|id| id.to_string()),
    };
    mirrors.iter().map(report).collect()
}

/// Says in words why old commits stay, if mirrors hold the cut back.
pub fn describe_holds(mirrors: &[MirrorPosition]) -> Option<String> {
    let holds = report_holds(mirrors);
    let sentences: Vec<String> = holds.iter().map(MirrorHold::to_string).collect();
    (!sentences.is_empty()).then(|| sentences.join("; "))
}
