//! The view Files: a directory or a file, in the present or at an earlier time.

pub(super) mod edits;
mod file_page;
pub(super) mod preview;
mod search;
pub(super) mod streams;
pub(super) mod upload;

use cellfs_base::listing::{ListingPage, ListingQuery, PageEntry};
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_services::files::PathContents;
use maud::{Markup, html};

use super::error::PageResult;
use super::layout::{ActionOutcome, MainTab, PageView};
use super::request::VolumePlace;
use super::widgets::{
    PageIcon, breadcrumbs, empty_state, icon, name, revision, time, visible_text, volume_choice,
};

/// The entries on one page of a directory.
const PAGE_ENTRIES: usize = 200;

pub(super) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let fields = &place.request.fields;
    let at = fields.text("at");
    let wanted = fields.text("q");
    let at = at.as_deref();
    let after = fields.bytes("after").to_vec();
    let page = match &wanted {
        Some(wanted) => search::find_names(place, at, wanted, after).await?,
        None => {
            let query = ListingQuery {
                after,
                limit: PAGE_ENTRIES,
                ..ListingQuery::default()
            };
            match place.read(at, query).await? {
                PathContents::Directory(page) => FolderRows::of_listing(page),
                PathContents::File {
                    description,
                    content,
                    ..
                } => {
                    return file_page::show(place, at, &description, content).await;
                }
            }
        }
    };
    let is_editable = place.request.may_write() && at.is_none();
    let start = place
        .link("files")
        .at(at)
        .with("q", wanted.as_deref().unwrap_or_default());
    let body = html! {
        (volume_choice(place.request, "files")?)
        (past_notice(place, at))
        header.title {
            div { (breadcrumbs(place, "files", at)) h1 { (name(place.name())) } }
            div.actions {
                a.button href=(place.link("history")) { (icon(PageIcon::Clock)) "History" }
                @if is_editable {
                    a.button href=(place.link("new-folder")) { (icon(PageIcon::Plus)) "New folder" }
                    (upload::form(place))
                }
            }
        }
        form.search role="search" method="post" action=(place.link("files").at(at)) {
            input type="search" name="q" value=[&wanted] aria-label="Search by name" placeholder="Search by name, here and below";
            button { (icon(PageIcon::Search)) "Search" }
        }
        ul #uploads.uploads aria-live="polite" {}
        // A search is costly, so events do not repeat it.
        section #entries.card.flush data-live[wanted.is_none()] aria-label="Files and folders" {
            @if !page.entries.is_empty() {
                (entry_table(place, at, &page.entries))
            } @else if wanted.is_some() {
                (empty_state(PageIcon::Search, if page.next.is_some() { "No name matches so far." } else { "No name matches." }))
            } @else {
                (empty_state(PageIcon::Folder, if is_editable { "This folder is empty. Drop files here to upload them." } else { "This folder is empty." }))
            }
            footer {
                span.muted {
                    (format_count(page.entries.len() as u64, "entry", "entries"))
                    @if page.next.is_some() || fields.has("after") { " on this page" }
                }
                @if fields.has("after") { a href=(start) { "First page" } }
                @if let Some(last) = &page.next {
                    a.button.small href=(start.clone().with("after", last)) { @if wanted.is_some() { "Search further" } @else { "Next page" } }
                }
            }
        }
    };
    Ok(PageView::new(MainTab::Files, place.name(), body))
}

/// Turns a form into an address. A form that uses `GET` could not carry a name that is not UTF-8.
pub(super) fn navigate(place: &VolumePlace<'_>) -> ActionOutcome {
    let fields = &place.request.fields;
    let next = place.link("files").with("at", fields.bytes("at"));
    ActionOutcome {
        next: next.with("q", fields.bytes("q")),
        notice: None,
    }
}

/// The rows of one page, and the name after which the next page begins.
struct FolderRows {
    entries: Vec<PageEntry>,
    next: Option<Vec<u8>>,
}

impl FolderRows {
    fn of_listing(mut page: ListingPage) -> Self {
        let last = page.entries.last().filter(|_| page.has_more);
        let next = last.map(|entry| entry.name.as_bytes().to_vec());
        // Across pages, only the order of the service is free of gaps.
        if next.is_none() {
            page.entries.sort_by_cached_key(|entry| {
                (
                    entry.description.kind != "directory",
                    entry.name.to_string().to_lowercase(),
                )
            });
        }
        Self {
            entries: page.entries,
            next,
        }
    }
}

/// Says that the page shows the past, and offers the ways out.
fn past_notice(place: &VolumePlace<'_>, at: Option<&str>) -> Markup {
    html! {
        @if let Some(at) = at {
            div.notice.blue.split {
                p { "You are looking at the past: " strong { (revision(at)) } }
                div.actions {
                    a.button.small href=(place.link("files")) { "Back to the present" }
                    @if place.request.may_write() {
                        a.button.small.primary href=(place.link("restore").at(Some(at))) { "Restore" }
                    }
                }
            }
        }
    }
}

fn entry_table(folder: &VolumePlace<'_>, at: Option<&str>, entries: &[PageEntry]) -> Markup {
    let is_editable = folder.request.may_write() && at.is_none();
    let rows = entries
        .iter()
        .filter_map(|entry| Some((folder.below(entry.name.as_bytes()).ok()?, entry)));
    html! {
        table.entries {
            thead { tr { th { "Name" } th.size { "Size" } th.when { "Modified" } th.tools { span.unseen { "Actions" } } } }
            tbody {
                @for (place, entry) in rows {
                    @let (kind, shown) = (&*entry.description.kind, visible_text(entry.name.as_bytes()));
                    @let tool = |address, verb: &str, symbol| html! {
                        a.tool href=(address) title=(verb) aria-label={ (verb) " " (shown) } { (icon(symbol)) }
                    };
                    tr {
                        td { a.entry.(kind) href=(place.link("files").at(at)) {
                            (icon(match kind { "directory" => PageIcon::Folder, "link" => PageIcon::Link, _ => PageIcon::File }))
                            (name(entry.name.as_bytes()))
                            @if kind == "directory" { span.unseen { " (folder)" } }
                        } }
                        td.size { @if kind != "directory" { (format_bytes(entry.description.size)) } }
                        td.when { @if entry.description.modified > 0 { (time(entry.description.modified)) } }
                        td.tools {
                            @if kind == "file" { (tool(place.link("content").at(at), "Download", PageIcon::Download)) }
                            @if is_editable {
                                (tool(place.link("rename"), "Rename", PageIcon::Pencil))
                                (tool(place.link("delete"), "Delete", PageIcon::Trash))
                            }
                        }
                    }
                }
            }
        }
    }
}
