//! Describes any version of a volume as its event did, also after the event log has dropped it.
//!
//! Invariant: a reader with a token learns exactly what the event stream would have told it.
//! Threads: any that may block.

use super::EventService;
use super::commands::EventQuery;
use super::entry::{EventLogEntry, LoggedHeads, VolumeTransition};
use super::render::render_entry;
use super::reports::{ChangedPath, EventDetail};
use crate::base::access::AccessGrant;
use crate::base::path::VolumePath;
use crate::fs::history_tip;
use crate::model::record::commit;
use crate::volume::Volume;

/// What one version has changed.
#[derive(Debug)]
pub(crate) struct VersionChanges {
    /// The revision of everything that the author had. `None` for the first version.
    pub(crate) before: Option<String>,
    /// The git author: a node, a token or a person who pushed.
    pub(crate) author: String,
    /// Seconds since 1970.
    pub(crate) time: u64,
    /// The changed paths, sorted.
    pub(crate) paths: Vec<ChangedPath>,
    /// Whether further paths have changed.
    pub(crate) is_truncated: bool,
}

impl EventService {
    /// Returns what the version `id` of `cellfs log` has changed at or below a path. Returns `None`
    /// if the reader may see no such change, or if the state before the version is unknown.
    pub(crate) fn describe_version(
        &self,
        volume: &Volume,
        (id, below): (&str, &VolumePath),
        grant: Option<&AccessGrant>,
    ) -> Option<VersionChanges> {
        let (history, view) = (self.volumes.history(volume), volume.view());
        let snapshot = history.snapshot_at(&history_tip(&view), id).ok()?;
        let &[record] = snapshot.commits() else {
            return None;
        };
        let commit = commit::decode(&**volume.repo(), &record).ok();
        let parents = commit.filter(|it| !it.lacks_parents())?.frontier;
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
