//! The view History: the timeline of a volume, a directory or a file.
//!
//! A directory has [`entries`]. For a file, `cellfs log` gives the versions, and the event service tells what each has changed.
//!
//! Invariant: a token sees no entry and no path that its event stream would have left out.

pub(super) mod change;
pub(super) mod deleted;
mod entries;
pub(super) mod restore;
pub(super) mod undo;

use std::str::FromStr;

use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::events::reports::ChangedPath;
use cellfs_cell::events::versions::VersionChanges;
use cellfs_history::commands::LogCommand;
use cellfs_history::entries::reports::FileChangeKind;
use cellfs_history::reports::LogEntry;
use maud::{Html, html};

use super::error::PageResult;
use super::layout::{MainTab, PageView};
use super::request::VolumePlace;
use super::widgets::{PageIcon, badge, breadcrumbs, empty_state, name, tabs, time, volume_choice};

const PAGE_VERSIONS: u16 = 30;
/// The timeline ends here, because the whole log must fit one answer.
const VERSIONS_MAX: u16 = 1_500;
/// The paths that an entry of the timeline names.
const NAMED_PATHS_MAX: usize = 4;

/// Returns what each version has changed below its path, as far as the session may know.
async fn describe_versions(
    place: &VolumePlace<'_>,
    versions: Vec<(String, VolumePath)>,
) -> PageResult<Vec<Option<VersionChanges>>> {
    let request = place.request;
    let volume = place.volume.clone();
    let grant = (!request.is_owner()).then(|| request.grant.clone());
    let described = request.gateway.events.blocking(move |events| {
        let volume = events.volumes.require(Some(volume))?;
        let describe =
            |(id, below): &(String, _)| events.describe_version(&volume, id, below, grant.as_ref());
        Ok(versions.iter().map(describe).collect())
    });
    Ok(described.await?)
}

/// Renders the top of the pages of this view. `current` is the name of the page.
fn heading(place: &VolumePlace<'_>, current: &'static str) -> PageResult<Html> {
    let pages = [("Timeline", "history"), ("Deleted files", "deleted")];
    Ok(html! {
        (volume_choice(place.request, current)?)
        header.title {
            div {
                (breadcrumbs(place, current, None))
                h1 { "History" @if !place.path.is_root() { " of " (name(place.name())) } }
            }
            form.inline method="post" action=(place.link("files")) {
                label {
                    span { "Go back in time" span.without-script { " (UTC)" } }
                    input type="datetime-local" name="at" required;
                }
                button { "Show" }
            }
        }
        (tabs("Parts of the history", pages.map(|(text, page)| (text, place.link(page), page == current))))
    })
}

/// A page of a timeline.
#[derive(Default)]
struct TimelineRows {
    rows: Vec<Html>,
    /// The value of `skip` for the next page, if there is one.
    next: Option<u16>,
}

fn change_kind(path: &ChangedPath) -> FileChangeKind {
    match &*path.change {
        "created" => FileChangeKind::Created,
        "deleted" => FileChangeKind::Deleted,
        "modified" => FileChangeKind::Edited,
        _ => FileChangeKind::Attributes,
    }
}

fn change_badge(kind: FileChangeKind) -> Html {
    match kind {
        FileChangeKind::Created => badge("green", "Added"),
        FileChangeKind::Deleted => badge("red", "Deleted"),
        FileChangeKind::Edited | FileChangeKind::Merged => badge("blue", "Edited"),
        FileChangeKind::Renamed => badge("gray", "Moved"),
        FileChangeKind::Attributes => badge("gray", "Attributes"),
    }
}

/// Renders a list of `count` lines without folding any. Only those that did not fit the node's answer are missing.
fn render_in_full(lines: impl ExactSizeIterator<Item = Html>, count: u64) -> Html {
    let unlisted = count.saturating_sub(lines.len() as u64);
    html! {
        ul.paths {
            @for line in lines { li { (line) } }
            @if unlisted > 0 { li.muted { "and " (unlisted) " more" } }
        }
    }
}

/// Returns the place that a field of the request names, or else `place`. Whatever reads or writes it checks the scope.
///
/// A page of an old version has the field `now` if its file has another path today. A restore has `from` in that case.
pub(super) fn find_other_place<'a>(place: &VolumePlace<'a>, field: &str) -> VolumePlace<'a> {
    let path = VolumePath::new(place.request.fields.bytes(field)).ok();
    let path = path.filter(|path| !path.is_root() && !place.request.is_guest());
    path.map_or_else(|| place.clone(), |path| place.with_path(path))
}

/// Returns the value of a field for [`find_other_place`]. It is empty if the path is that of `place`.
pub(super) fn name_other_path<'a>(place: &VolumePlace<'_>, other: &'a VolumePath) -> &'a [u8] {
    if *other == place.path || place.request.is_guest() {
        b""
    } else {
        other.as_bytes()
    }
}

pub(super) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let skip = place.request.parsed("skip", "skip", u16::from_str)?;
    let skip = skip.unwrap_or(0).min(VERSIONS_MAX);
    let TimelineRows { rows, next } = match entries::list_rows(place, skip).await {
        Ok(Some(rows)) => rows,
        Ok(None) => list_versions(place, skip).await?,
        // The error would tell a token whether a hidden file exists.
        Err(_) if !place.request.is_owner() => TimelineRows::default(),
        Err(error) => return Err(error),
    };

    let body = html! {
        (heading(place, "history")?)
        section #timeline.card.flush data-live aria-label="Timeline" {
            @if rows.is_empty() {
                (empty_state(PageIcon::Clock, "There are no changes to show."))
            } @else {
                ol.timeline { @for row in &rows { (row) } }
            }
            @if next.is_some() || skip > 0 {
                footer {
                    @if skip > 0 { a href=(place.link("history")) { "Latest changes" } }
                    @if let Some(next @ ..=VERSIONS_MAX) = next {
                        a.button.small href=(place.link("history").with("skip", next.to_string())) { "Older changes" }
                    } @else if next.is_some() {
                        span.muted { "To see more, open the history of a directory or a file, or go back in time." }
                    }
                }
            }
        }
    };
    Ok(PageView::new(MainTab::History, "History", body))
}

async fn list_versions(place: &VolumePlace<'_>, skip: u16) -> PageResult<TimelineRows> {
    let request = place.request;
    let end = skip + PAGE_VERSIONS;
    let log = request.run(LogCommand {
        volume: Some(place.volume.clone()),
        path: Some(place.path.clone()),
        limit: u32::from(end) + 1,
    });
    let mut log = match log.await {
        // The error would tell a token whether a hidden file exists.
        Err(_) if !request.is_owner() => Vec::new(),
        log => log?,
    };
    let has_more = log.len() > end.into() && place.is_visible(None).await;
    log.truncate(end.into());
    log.drain(..log.len().min(skip.into()));
    let path_then = |entry: &LogEntry| entry.path.clone().unwrap_or_else(|| place.path.clone());
    let versions = log
        .iter()
        .map(|entry| (entry.id.clone(), path_then(entry)))
        .collect();
    let mut entries: Vec<_> = log
        .iter()
        .zip(describe_versions(place, versions).await?)
        .collect();
    entries.retain(|(_, changes)| changes.is_some() || request.is_owner());
    let rows = entries.iter().map(|(entry, changes)| {
        timeline_entry(
            &place.with_path(path_then(entry)),
            &place.path,
            entry,
            changes.as_ref(),
        )
    });
    Ok(TimelineRows {
        rows: rows.collect(),
        next: has_more.then_some(end),
    })
}

/// Renders a version of the file that was at `place` then, and is at `path_now` today.
fn timeline_entry(
    place: &VolumePlace<'_>,
    path_now: &VolumePath,
    entry: &LogEntry,
    changes: Option<&VersionChanges>,
) -> Html {
    let has = |word: &str| entry.what.iter().any(|what| what == word);
    // Seen from the new path alone, a move looks like a new file.
    let compared = changes.filter(|_| !has("moved"));
    let paths = compared.map_or(&[][..], |changes| &changes.paths);
    // The former path may be hidden from a token.
    let from = entry.from.as_ref().filter(|_| place.request.is_owner());
    let now = name_other_path(place, path_now);
    let comparison = place
        .link("change")
        .with("id", &entry.id)
        .with("now", now)
        .with("from", from.map_or(&[][..], VolumePath::as_bytes));
    // The files of a new or deleted directory say more than the directory.
    let has_files = paths.iter().any(|path| path.kind != "directory");
    let paths: Vec<_> = paths
        .iter()
        .filter(|path| !has_files || path.kind != "directory")
        .collect();
    let is_gone = entry.expired || entry.purged;
    let is_deletion = has("deleted");
    html! {
        li {
            div.when { (time(entry.time)) span.muted { (name(changes.map_or(&entry.author, |changes| &changes.author))) } }
            ul.paths {
                @if changes.is_some() && has("moved") {
                    li { (change_badge(FileChangeKind::Renamed)) span { @if let Some(from) = from { (name(from.as_bytes())) span.muted { " to " } } (name(place.path.as_bytes())) } }
                    @if has("edited") { li { (change_badge(FileChangeKind::Edited)) span { (name(place.path.as_bytes())) } } }
                }
                @for path in paths.iter().take(NAMED_PATHS_MAX) {
                    li { (change_badge(change_kind(path))) a href=(place.with_path(if path.path == place.path { path_now } else { &path.path }.clone()).link("history")) { (name(path.path.as_bytes())) } }
                }
                @if let more @ 1.. = paths.len().saturating_sub(NAMED_PATHS_MAX) {
                    li.muted { "and " @if changes.is_some_and(|changes| changes.is_truncated) { "over " } (more) " more" }
                }
                @if changes.is_none() { li { (name(&entry.summary)) } }
                @if is_gone && !entry.id.is_empty() { li.muted { "The content of this version is no longer kept." } }
            }
            div.actions {
                @if changes.is_some() && (!has("moved") || has("edited")) { a.button.small href=(comparison) { "Changes" } }
                @if !is_gone && !is_deletion { a.button.small href=(place.link("files").at(Some(&entry.id)).with("now", now)) { "Open" } }
            }
        }
    }
}
