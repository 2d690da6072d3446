//! Completes the log of a volume or a directory, of which `git log` lists the replicated part.
//!
//! Threads: any that may block.

use std::collections::HashSet;

use super::cut_entry;
use super::reports::LogEntry;
use crate::base::id::Oid;
use crate::base::path::VolumePath;
use crate::control::failure::CommandResult;
use crate::fs::history_tip;
use crate::model::history::VolumeHistory;
use crate::volume::Volume;

/// Corrects the times of `entries`, and continues below the cut of the history up to `limit`.
pub(crate) fn complete(
    history: &VolumeHistory,
    volume: &Volume,
    path: &VolumePath,
    entries: &mut Vec<LogEntry>,
    limit: usize,
) -> CommandResult<()> {
    let (now, times) = (history_tip(&volume.view()), volume.commit_times());
    for entry in entries.iter_mut() {
        if let Ok(id) = Oid::from_hex(entry.id.as_bytes()) {
            entry.time = history.content_time(&id)?.unwrap_or(entry.time);
        }
    }
    let listed: HashSet<_> = entries.iter().map(|it| it.id.clone()).collect();
    let local = history.local_log(&now, path, limit.saturating_sub(entries.len()))?;
    let local = local.into_iter().map(|it| LogEntry {
        id: it.id.to_string(),
        time: it.time,
        author: it.author,
        summary: it.subject,
        ..LogEntry::default()
    });
    entries.extend(local.filter(|it| !listed.contains(&it.id)));
    entries.extend(history.complete_from(&now)?.map(cut_entry));
    for commit in history.kept_snapshots(&now)? {
        entries.push(LogEntry {
            id: commit.id.to_string(),
            time: times.time_of(commit.stamp).seconds(),
            summary: "snapshot".to_owned(),
            ..LogEntry::default()
        });
    }
    entries.truncate(limit);
    Ok(())
}
