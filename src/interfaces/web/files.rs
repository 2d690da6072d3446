//! The view Files: a directory or a file, in the present or at an earlier time.

pub(super) mod archive;
pub(super) mod editor;
pub(super) mod edits;
mod entries;
mod file_page;
pub(super) mod markdown;
mod order;
pub(super) mod preview;
mod search;
pub(super) mod selection;
pub(super) mod share;
pub(super) mod streams;
pub(super) mod thumbnail;
pub(super) mod upload;

use std::str::FromStr;

use cellfs_base::listing::{ListingPage, ListingQuery, PageEntry};
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_files::PathContents;
use maud::{Html, html};

use self::order::FolderOrder;
use self::search::SearchDepth;
use super::address::PageAddress;
use super::error::PageResult;
use super::history::{find_other_place, name_other_path};
use super::layout::{ActionOutcome, MainTab, PageView};
use super::request::VolumePlace;
use super::widgets::{PageIcon, breadcrumbs, empty_state, icon, name, revision, volume_choice};

/// The entries on one page of a directory.
const PAGE_ENTRIES: usize = 200;
/// A larger directory is sorted in parts of this many entries, which follow the order of their names' bytes.
const SORTED_ENTRIES_MAX: usize = 10_000;

pub(super) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let request = place.request;
    if request.grant.terms.upload_only {
        return Ok(upload::show_drop_page(place));
    }
    let at = request.fields.text("at");
    let wanted = request.fields.text("q");
    let at = at.as_deref();
    let after = request.fields.bytes("after").to_vec();
    let skip = request
        .parsed("skip", "skip", usize::from_str)?
        .unwrap_or(0);
    let order = FolderOrder::parse(&request.fields);
    let texts = request.fields.bytes("texts");
    let depth = if texts.is_empty() {
        SearchDepth::Names
    } else {
        SearchDepth::NamesAndTexts
    };
    let rows = match &wanted {
        Some(wanted) => search::find_entries(place, at, wanted, depth, after).await?,
        None => match place.read(at, sorted_part(after)).await? {
            PathContents::Directory(mut page) => {
                entries::add_directory_sizes(place, at, &mut page.entries).await;
                FolderRows::of_listing(page, order)
            }
            PathContents::File {
                description,
                content,
                ..
            } => {
                return file_page::show(place, at, &description, content).await;
            }
        },
    };

    // The hits of a search come in one page, which can have a few more entries.
    let count = if wanted.is_some() {
        usize::MAX
    } else {
        PAGE_ENTRIES
    };
    let shown = Vec::from_iter(rows.entries.iter().skip(skip).take(count));
    let is_grid = wanted.is_none()
        && order
            .is_grid
            .unwrap_or_else(|| entries::has_mostly_pictures(&rows.entries));
    let start = order
        .add_to(place.link("files").at(at))
        .with("q", wanted.as_deref().unwrap_or_default());
    let deeper = start.clone().with("texts", "on");
    let start = start.with("texts", texts);
    let shared = share::find_links(place, at).await?;
    let may_upload = request.may_upload() && at.is_none();
    let body = html! {
        @if !request.is_guest() { (volume_choice(request, "files")?) }
        (past_notice(place, at))
        (share::describe_links(&shared))
        header.title {
            div { (breadcrumbs(place, "files", at)) h1 { (name(place.name())) } }
            div.actions {
                (common_actions(place, at))
                a.button href=(place.link("archive").at(at)) { (icon(PageIcon::Download)) "Download all" }
                @if may_upload {
                    a.button href=(place.link("new-folder")) { (icon(PageIcon::Plus)) "New directory" }
                    (upload::form(place))
                }
            }
        }
        @if request.is_guest() && may_upload {
            p #room.muted data-live { "You can add " (format_bytes(request.gateway.tokens.upload_room(&request.session.token))) " more. Files that are here cannot be changed." }
        }
        div.search {
            form.search.grow role="search" method="post" action=(place.link("files").at(at)) {
                input type="search" name="q" value=[&wanted] aria-label="Search by name" placeholder="Search by name, here and below";
                button { (icon(PageIcon::Search)) "Search" }
            }
            @if wanted.is_none() { (view_switch(place, at, order, is_grid)) }
        }
        @if wanted.is_some() {
            p.muted {
                @if depth == SearchDepth::Names { "These are the matching names. " a href=(deeper) { "Also search inside text files" } }
                @else { "The search has looked at the names, and into text files of up to 256 KiB." }
            }
        }
        ul #uploads.uploads aria-live="polite" {}
        // A search is costly, so events do not repeat it.
        section #entries.card.flush data-live[wanted.is_none()] aria-label="Files and directories" {
            @if shown.is_empty() {
                (describe_emptiness(wanted.is_some(), rows.next.is_some(), may_upload))
            } @else if is_grid {
                (entries::grid(place, at, order, &shown, &shared))
            } @else {
                (entries::table(place, at, wanted.is_none().then_some(order), &shown, &shared))
            }
            (pager(place, &rows, skip.saturating_add(shown.len()), &start))
        }
        @if wanted.is_none() { (selection::toolbar(place, at)) }
    };
    Ok(PageView::new(MainTab::Files, place.name(), body))
}

fn sorted_part(after: Vec<u8>) -> ListingQuery {
    ListingQuery {
        after,
        limit: SORTED_ENTRIES_MAX,
        ..ListingQuery::default()
    }
}

/// Renders the buttons that both a directory and a file have.
fn common_actions(place: &VolumePlace<'_>, at: Option<&str>) -> Html {
    html! {
        @if place.request.shows_history() {
            a.button href=(place.link("history")) { (icon(PageIcon::Clock)) "History" }
        }
        @if place.request.is_owner() && at.is_none() {
            a.button href=(place.link("share")) { (icon(PageIcon::Share)) "Share" }
        }
    }
}

fn view_switch(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    order: FolderOrder,
    is_grid: bool,
) -> Html {
    let other = FolderOrder {
        is_grid: Some(!is_grid),
        ..order
    };
    html! {
        a.button href=(other.add_to(place.link("files").at(at))) {
            @if is_grid { (icon(PageIcon::List)) "List" } @else { (icon(PageIcon::Picture)) "Grid" }
        }
    }
}

fn describe_emptiness(is_search: bool, has_more: bool, may_upload: bool) -> Html {
    match (is_search, has_more, may_upload) {
        (true, true, _) => empty_state(PageIcon::Search, "Nothing matches so far."),
        (true, false, _) => empty_state(PageIcon::Search, "Nothing matches."),
        (false, _, true) => empty_state(
            PageIcon::Folder,
            "This directory is empty. Drop files here to upload them.",
        ),
        (false, _, false) => empty_state(PageIcon::Folder, "This directory is empty."),
    }
}

/// Renders the count of the entries, and the ways to further pages. `end` is the index after the last shown entry.
fn pager(place: &VolumePlace<'_>, rows: &FolderRows, end: usize, start: &PageAddress) -> Html {
    let fields = &place.request.fields;
    let is_partial = rows.next.is_some() || fields.has("after");
    let next = if end < rows.entries.len() {
        Some(
            start
                .clone()
                .with("after", fields.bytes("after"))
                .with("skip", end.to_string()),
        )
    } else {
        rows.next
            .as_ref()
            .map(|last| start.clone().with("after", last))
    };
    html! {
        footer {
            span.muted {
                (format_count(rows.entries.len() as u64, "entry", "entries"))
                @if is_partial && fields.has("q") { " on this page" }
                @else if is_partial { " in this part of a very large directory. Each part is sorted by itself." }
            }
            @if fields.has("after") || fields.has("skip") { a href=(start) { "First page" } }
            @if let Some(next) = next {
                a.button.small href=(next) { @if fields.has("q") { "Search further" } @else { "Next page" } }
            }
        }
    }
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

/// The hits of a search, or a sorted part of a directory, and the name after which the next part begins.
struct FolderRows {
    entries: Vec<PageEntry>,
    next: Option<Vec<u8>>,
}

impl FolderRows {
    fn of_listing(mut page: ListingPage, order: FolderOrder) -> Self {
        let last = page.entries.last().filter(|_| page.has_more);
        let next = last.map(|entry| entry.name.as_bytes().to_vec());
        order.sort(&mut page.entries);
        Self {
            entries: page.entries,
            next,
        }
    }
}

/// Says that the page shows the past, and offers the ways out.
fn past_notice(place: &VolumePlace<'_>, at: Option<&str>) -> Html {
    let now = find_other_place(place, "now");
    html! {
        @if let Some(at) = at {
            div.notice.blue.split {
                p { "You are looking at the past: " strong { (revision(at)) } }
                div.actions {
                    a.button.small href=(now.link("files")) { "Back to the current version" }
                    @if place.request.may_write() {
                        a.button.small.primary href=(now.link("restore").at(Some(at)).with("from", name_other_path(&now, &place.path))) { "Restore" }
                    }
                }
            }
        }
    }
}
