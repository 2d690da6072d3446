//! The timeline of a directory, in which a burst of changes is one entry.

use cellfs_base::access::AccessRights;
use cellfs_history::commands::{EntriesCommand, HistoryScope};
use cellfs_history::entries::reports::{FileChangeReport, HistoryEntry, HistoryEntryKind};
use maud::{Html, html};

use super::{PAGE_VERSIONS, TimelineRows, change_badge};
use crate::web::error::PageResult;
use crate::web::request::VolumePlace;
use crate::web::widgets::{name, time};

/// Returns the part of the history that the session may see at a place.
pub(super) fn scope_of(place: &VolumePlace<'_>) -> HistoryScope {
    let is_for_token = !place.request.is_owner();
    HistoryScope {
        volume: Some(place.volume.clone()),
        below: place.path.clone(),
        is_for_token,
        hides_ignored: is_for_token && place.request.grant.rights == AccessRights::Read,
    }
}

/// Returns `None` if the place is a file.
pub(super) async fn list_rows(
    place: &VolumePlace<'_>,
    skip: u16,
) -> PageResult<Option<TimelineRows>> {
    let command = EntriesCommand {
        scope: scope_of(place),
        skip: skip.into(),
        limit: u32::from(PAGE_VERSIONS) + 1,
    };
    let Some(page) = place.request.run(command).await? else {
        return Ok(None);
    };

    let count = u16::try_from(page.entries.len()).unwrap_or(u16::MAX);
    let has_more = count > PAGE_VERSIONS || page.is_shortened;
    let shown = page.entries.iter().take(PAGE_VERSIONS.into());
    Ok(Some(TimelineRows {
        rows: shown.map(|entry| render_row(place, entry)).collect(),
        next: has_more.then_some(skip + count.min(PAGE_VERSIONS)),
    }))
}

/// Renders the path of a change, and for a move both paths.
pub(super) fn render_paths(change: &FileChangeReport) -> Html {
    let slash = if change.directory { "/" } else { "" };
    html! {
        @if let Some(from) = &change.from { (name(from.as_bytes())) (slash) span.muted { " to " } }
        (name(change.path.as_bytes())) (slash)
    }
}

/// Says what has made an entry, unless somebody has simply written files.
pub(super) fn render_origin(entry: &HistoryEntry) -> Option<Html> {
    let origin = match entry.kind {
        HistoryEntryKind::Writes => return None,
        HistoryEntryKind::BeforeCut => return Some(name(&entry.summary)),
        HistoryEntryKind::Push => "Pushed with git",
        HistoryEntryKind::Restore => "Restored from the history",
        HistoryEntryKind::Resolve => "Settled a conflict",
        HistoryEntryKind::Undo => "Undid earlier changes",
        HistoryEntryKind::Adoption => "Adopted the files that were in the folder",
        HistoryEntryKind::Upkeep => "Done by cellfs",
    };
    // The other subjects repeat the origin, with ids.
    let is_telling = matches!(
        entry.kind,
        HistoryEntryKind::Push | HistoryEntryKind::Upkeep
    );
    let subject = entry.subject.as_ref().filter(|_| is_telling);
    Some(html! { (origin) @if let Some(subject) = subject { ": " (name(subject)) } })
}

/// Renders the button that leads to the question, if the session can undo the entry.
pub(super) fn render_undo_button(place: &VolumePlace<'_>, entry: &HistoryEntry) -> Html {
    let request = place.request;
    html! {
        @if request.is_owner() && request.may_write() && entry.kind.refusal().is_none() {
            a.button.small href=(place.link("undo").with("entry", &entry.id)) { "Undo" }
        }
    }
}

fn render_row(place: &VolumePlace<'_>, entry: &HistoryEntry) -> Html {
    html! {
        li {
            div.when { (time(entry.time)) span.muted { (name(&entry.author)) } }
            ul.paths {
                @if let Some(origin) = render_origin(entry) { li { span { (origin) } } }
                @for change in &entry.changes {
                    li { (change_badge(change.change)) a href=(place.with_path(change.path.clone()).link("history")) { (render_paths(change)) } }
                }
                @if entry.more_changes > 0 {
                    li.muted { "and " @if entry.partial { "over " } (entry.more_changes) " more" }
                }
            }
            div.actions {
                @if !entry.changes.is_empty() { a.button.small href=(place.link("change").with("entry", &entry.id)) { "Changes" } }
                @if !entry.id.is_empty() { a.button.small href=(place.link("files").at(Some(&entry.id))) { "Open" } }
                (render_undo_button(place, entry))
            }
        }
    }
}
