//! Repeats the events that an operator looks for in the node's log: members and conflicts.
//!
//! Threads: any that may block.

use super::EventService;
use super::commands::EventQuery;
use super::entry::{EventLogEntry, MemberChange};
use super::render::render_entry;
use super::reports::EventDetail;

/// The most conflicts of one change that get a line.
const CONFLICT_LINES_MAX: usize = 100;

pub(super) fn trace_entries(service: &EventService, entries: &[EventLogEntry]) {
    // Only concurrent commits can conflict, and the search compares two views.
    let mut has_merged = false;
    for entry in entries {
        match entry {
            EventLogEntry::Version(step) => has_merged |= step.old.ids().len() > 1,
            EventLogEntry::View(step) => {
                let is_concurrent = std::mem::take(&mut has_merged) || step.new.ids().len() > 1;
                if is_concurrent && !step.old.ids().is_empty() {
                    trace_conflicts(service, entry);
                }
            }
            EventLogEntry::Member { node, .. } if *node == service.members.id() => {}
            EventLogEntry::Member { name, change, .. } => match change {
                MemberChange::Joined => tracing::info!(name, "a member has joined"),
                MemberChange::Left(why) => tracing::info!(name, why, "a member has left"),
                MemberChange::Lost => tracing::info!(name, "a member is unreachable"),
                MemberChange::Back => tracing::info!(name, "a member is back"),
                MemberChange::State(_) | MemberChange::DiskLow(_) | MemberChange::DiskOk(_) => {}
            },
        }
    }
}

fn trace_conflicts(service: &EventService, entry: &EventLogEntry) {
    let Some((EventDetail::Conflict(event), _)) =
        render_entry(service, &EventQuery::default(), None, entry)
    else {
        return;
    };
    let volume = &event.volume;
    for conflict in event.conflicts.iter().take(CONFLICT_LINES_MAX) {
        tracing::info!(%volume, path = %conflict.path, copy = %conflict.copy, "a file has a conflict");
    }
    if event.truncated || event.conflicts.len() > CONFLICT_LINES_MAX {
        tracing::info!(%volume, "more files may have conflicts; list them: cellfs conflicts");
    }
}
