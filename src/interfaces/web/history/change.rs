//! The page of one version or one entry: how each of its files differs from the state before.

use cellfs_base::readable::format_count;
use cellfs_history::commands::EntryCommand;
use cellfs_history::entries::reports::{
    FileChangeKind, FileChangeReport, HistoryEntry, HistoryEntryKind,
};
use hyper::StatusCode;
use maud::{Html, html};

use super::entries::{render_origin, render_paths, render_undo_button, scope_of};
use super::{change_badge, change_kind, describe_versions, find_other_place, name_other_path};
use crate::web::error::{PageError, PageResult};
use crate::web::files::preview::ShownContent;
use crate::web::layout::{MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{name, time};

/// The files whose differences stand on the page. Further files get a link to their own page.
const COMPARED_MAX: usize = 20;
const LISTED_MAX: usize = 500;

/// Describes a single version in the form of an entry.
async fn describe_version(place: &VolumePlace<'_>, id: String) -> PageResult<HistoryEntry> {
    let described = describe_versions(place, vec![(id.clone(), place.path.clone())]).await?;
    let version = described.into_iter().next().flatten().ok_or_else(|| {
        PageError::new(
            StatusCode::NOT_FOUND,
            "that version is unknown, or has changed nothing here",
        )
    })?;
    let former = find_other_place(place, "from").path;
    let changes = version.paths.iter().map(|path| {
        let has_moved = path.path == place.path && former != place.path;
        FileChangeReport {
            path: path.path.clone(),
            change: if has_moved {
                FileChangeKind::Edited
            } else {
                change_kind(path)
            },
            from: None,
            former_path: has_moved.then(|| former.clone()),
            directory: path.kind == "directory",
        }
    });
    Ok(HistoryEntry {
        id,
        time: version.time.try_into().unwrap_or(i64::MAX),
        changes: changes.collect(),
        author: version.author,
        kind: HistoryEntryKind::Writes,
        subject: None,
        summary: String::new(),
        more_changes: 0,
        partial: version.is_truncated,
        before: version.before,
    })
}

pub(crate) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let request = place.request;
    let is_entry = request.fields.has("entry");
    let field = if is_entry { "entry" } else { "id" };
    let id = request.required(field)?;
    let entry = if is_entry {
        let scope = scope_of(place);
        request.run(EntryCommand { scope, entry: id }).await?
    } else {
        describe_version(place, id).await?
    };

    let changes = &entry.changes;
    let (compared, rest) = changes.split_at(changes.len().min(COMPARED_MAX));
    let mut sections = Vec::new();
    for change in compared {
        sections.push(compare(place, change, &entry).await?);
    }

    let body = html! {
        header.title {
            div {
                nav.crumbs aria-label="Back" { a href=(place.link("history")) { "History" } span aria-hidden="true" { "/" } }
                h1 { "Changes by " (name(&entry.author)) }
                p.muted { (time(entry.time)) @if let Some(origin) = render_origin(&entry) { " · " (origin) } }
            }
            div.actions {
                a.button.small href=(place.parent_or_self().link("files").at(Some(&entry.id))) { "Open the directory as it was then" }
                @if is_entry { (render_undo_button(place, &entry)) }
            }
        }
        @for section in sections { (section) }
        @if !rest.is_empty() {
            section.card.stacked {
                h2 { (format_count(rest.len() as u64 + entry.more_changes, "further change", "further changes")) }
                ul.paths {
                    @for change in rest.iter().take(LISTED_MAX) {
                        @let address = place.with_path(change.path.clone()).link("change").with(field, &entry.id);
                        li { (change_badge(change.change)) a href=(address) { (render_paths(change)) } }
                    }
                }
                @if entry.partial || entry.more_changes > 0 || rest.len() > LISTED_MAX { p.muted { "The list is not complete." } }
            }
        }
    };
    Ok(PageView::new(MainTab::History, "Changes", body))
}

async fn compare(
    place: &VolumePlace<'_>,
    change: &FileChangeReport,
    entry: &HistoryEntry,
) -> PageResult<Html> {
    let file = &place.with_path(change.path.clone());
    let former = &place.with_path(change.former_path.as_ref().unwrap_or(&change.path).clone());
    let kind = change.change;
    let has_content =
        !change.directory && !matches!(kind, FileChangeKind::Attributes | FileChangeKind::Renamed);
    let before = entry.before.as_deref();
    let before = before.filter(|_| has_content && kind != FileChangeKind::Created);
    let after = (has_content && kind != FileChangeKind::Deleted).then_some(entry.id.as_str());

    let mut old = ShownContent::Text(String::new());
    let mut new = ShownContent::Text(String::new());
    if before.is_some() {
        old = ShownContent::load(former, before).await;
    }
    if after.is_some() {
        new = ShownContent::load(file, after).await;
    }

    let target = if change.path == place.path {
        find_other_place(place, "now")
    } else {
        file.clone()
    };
    let restore = target
        .link("restore")
        .at(before)
        .with("from", name_other_path(&target, &former.path));
    let comparison = old.compare(&new, file).await?;
    Ok(html! {
        section.card.flush {
            header {
                h2.path { (change_badge(kind)) span { (render_paths(change)) } }
                @if before.is_some() && file.request.may_write() {
                    a.button.small href=(restore) { "Restore the version before" }
                }
            }
            @match comparison {
                _ if !has_content => {},
                Some(comparison) => (comparison.to_markup(None)),
                None => div.versions {
                    @if before.is_some() { div { h3 { "Before" } (old.to_markup()) } }
                    @if after.is_some() { div { h3 { "After" } (new.to_markup()) } }
                },
            }
        }
    })
}
