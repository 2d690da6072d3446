//! Describes any version of a volume as its event did, also after the event log has dropped it.
//!
//! Invariant: a reader with a token learns exactly what the event stream would have told it.
//! Threads: any that may block.

use cellfs_base::access::AccessGrant;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_model::record::{commit, git_commit};
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;

use super::EventService;
use super::commands::EventQuery;
use super::entry::{EventLogEntry, LoggedHeads, VolumeTransition};
use super::render::render_entry;
use super::reports::{ChangedPath, EventDetail};
use super::summary::summarize;

/// What one version has changed.
#[derive(Debug)]
pub struct VersionChanges {
    /// The revision of everything that the author had. `None` for the first version.
    pub before: Option<String>,
    /// The git author: a node, a token or a person who pushed.
    pub author: String,
    /// Seconds since 1970.
    pub time: u64,
    /// The changed paths, sorted.
    pub paths: Vec<ChangedPath>,
    /// Whether further paths have changed.
    pub is_truncated: bool,
}

impl EventService {
    /// Describes in one line what a version has changed. A pushed commit keeps its subject.
    pub(super) fn summarize_version(
        &self,
        volume: &Volume,
        id: &str,
        below: &VolumePath,
    ) -> Option<String> {
        let changes = self.describe_version(volume, id, below, None)?;
        let summary = summarize(&changes.paths, changes.is_truncated);
        let id = Oid::from_hex(id.as_bytes()).ok()?;
        if self
            .volumes
            .history(volume)
            .content_time(&id)
            .ok()?
            .is_some()
        {
            return Some(summary);
        }
        let pushed = git_commit::read(&*volume.repo, &id).ok()?;
        Some(format!("{summary}: {}", pushed.subject()))
    }

    /// Returns what the version `id` of `cellfs log` has changed at or below a path. Returns `None`
    /// if the reader may see no such change, or if the state before the version is unknown.
    pub fn describe_version(
        &self,
        volume: &Volume,
        id: &str,
        below: &VolumePath,
        grant: Option<&AccessGrant>,
    ) -> Option<VersionChanges> {
        let history = self.volumes.history(volume);
        let view = volume.view();
        let snapshot = history.snapshot_at(&history_tip(&view), id).ok()?;
        let &[record] = snapshot.commits() else {
            return None;
        };
        let commit = commit::decode(&*volume.repo, &record).ok();
        let parents = commit.filter(|commit| !commit.lacks_parents())?.frontier;
        let entry = EventLogEntry::Version(VolumeTransition {
            volume: volume.name().clone(),
            old: LoggedHeads::new(&parents),
            new: LoggedHeads::new(&[record]),
        });
        let query = EventQuery {
            path: below.clone(),
            ..EventQuery::default()
        };
        let (EventDetail::Version(event), time) = render_entry(self, &query, grant, &entry)? else {
            return None;
        };
        let parents: Vec<_> = parents.iter().map(ToString::to_string).collect();
        (!event.paths.is_empty()).then(|| VersionChanges {
            before: (!parents.is_empty()).then(|| parents.join(".")),
            author: event.author,
            time,
            paths: event.paths,
            is_truncated: event.truncated,
        })
    }
}
