//! Renders the entries of a directory, as a table or as a grid of pictures.

use std::collections::HashMap;
use std::time::Duration;

use cellfs_base::access::AccessRights;
use cellfs_base::listing::PageEntry;
use cellfs_base::readable::format_bytes;
use cellfs_cell::tokens::links::PathLinks;
use cellfs_plain::space::commands::DirectorySizesCommand;
use maud::{Html, html};

use super::order::{FolderOrder, SortColumn};
use super::preview::is_picture;
use super::share::mark_if_shared;
use super::thumbnail;
use crate::web::address::{PageAddress, escape};
use crate::web::request::VolumePlace;
use crate::web::widgets::{PageIcon, icon, name, time, visible_text};

const COLUMNS: [(SortColumn, &str, &str); 3] = [
    (SortColumn::Name, "Name", "title-column"),
    (SortColumn::Size, "Size", "size"),
    (SortColumn::Modified, "Modified", "when"),
];

/// The first count of a large volume goes on without the page. Later counts cost only what has changed.
const COUNT_PATIENCE: Duration = Duration::from_secs(1);

/// Gives the directories of a listing their sizes, if the session may see all that they hold. A read token does not see
/// ignored files, and a guest is told no more than the files say.
pub(super) async fn add_directory_sizes(
    folder: &VolumePlace<'_>,
    at: Option<&str>,
    entries: &mut [PageEntry],
) {
    let request = folder.request;
    let is_writer = request.grant.rights >= AccessRights::Write && !request.is_guest();
    let sees_all = request.is_owner() || is_writer;
    let is_directory = |entry: &PageEntry| entry.description.kind == "directory";
    if !sees_all || at.is_some() || !entries.iter().any(is_directory) {
        return;
    }

    let count = request.run(DirectorySizesCommand {
        of: folder.to_command(),
        limit: usize::MAX,
    });
    let Ok(Ok(sizes)) = tokio::time::timeout(COUNT_PATIENCE, count).await else {
        return;
    };
    let rows = sizes.subdirectories.into_iter();
    let by_name: HashMap<_, _> = rows.map(|row| (row.name, row.contents.bytes)).collect();
    for entry in entries.iter_mut().filter(|entry| is_directory(entry)) {
        entry.description.size = by_name.get(&entry.name).copied().unwrap_or(0);
    }
}

pub(super) fn has_mostly_pictures(entries: &[PageEntry]) -> bool {
    let pictures = entries.iter().filter(|entry| is_picture(entry)).count();
    pictures > 1 && 2 * pictures > entries.len()
}

fn symbol_of(entry: &PageEntry) -> PageIcon {
    match &*entry.description.kind {
        "directory" => PageIcon::Folder,
        "link" => PageIcon::Link,
        _ if is_picture(entry) => PageIcon::Picture,
        _ => PageIcon::File,
    }
}

/// Renders the box that selects an entry. The value is escaped, because a form cannot carry every name.
fn checkbox(entry: &PageEntry) -> Html {
    let bytes = entry.name.as_bytes();
    html! {
        input.pick type="checkbox" form="selection" name="pick" value=(escape(bytes).to_string())
            aria-label={ "Select " (visible_text(bytes)) };
    }
}

fn select_all() -> Html {
    html! { input.needs-script type="checkbox" data-pick-all aria-label="Select all on this page"; }
}

fn sort_link(
    folder: &VolumePlace<'_>,
    at: Option<&str>,
    order: FolderOrder,
    column: SortColumn,
    label: &str,
) -> Html {
    html! {
        a.sort href=(order.after_click(column).add_to(folder.link("files").at(at))) {
            (label)
            @if order.column == column { span aria-hidden="true" { @if order.is_descending { " ↓" } @else { " ↑" } } }
        }
    }
}

/// Returns the address of an entry. A picture keeps the order, in which its neighbours follow.
fn entry_link(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    order: FolderOrder,
    entry: &PageEntry,
) -> PageAddress {
    let address = place.link("files").at(at);
    if is_picture(entry) {
        order.add_to(address)
    } else {
        address
    }
}

/// Renders a table. Without an order, the entries are the hits of a search, which cannot be sorted or selected.
pub(super) fn table(
    folder: &VolumePlace<'_>,
    at: Option<&str>,
    order: Option<FolderOrder>,
    entries: &[&PageEntry],
    shared: &PathLinks,
) -> Html {
    let is_editable = folder.request.may_write() && at.is_none();
    let may_share = folder.request.is_owner() && at.is_none();
    let rows = entries
        .iter()
        .filter_map(|entry| Some((folder.below(entry.name.as_bytes()).ok()?, *entry)));
    html! {
        table.entries {
            thead { tr {
                @if order.is_some() { th.picks { (select_all()) span.unseen { "Selection" } } }
                @for (column, label, class) in COLUMNS {
                    @let sorted = order.filter(|order| order.column == column);
                    th.(class) aria-sort=[sorted.map(|order| if order.is_descending { "descending" } else { "ascending" })] {
                        @if let Some(order) = order { (sort_link(folder, at, order, column, label)) } @else { (label) }
                    }
                }
                th.tools { span.unseen { "Actions" } }
            } }
            tbody {
                @for (place, entry) in rows {
                    @let kind = &*entry.description.kind;
                    @let shown = visible_text(entry.name.as_bytes());
                    @let tool = |address, verb: &str, symbol| html! {
                        a.tool href=(address) title=(verb) aria-label={ (verb) " " (shown) } { (icon(symbol)) }
                    };
                    tr {
                        @if order.is_some() { td.picks { (checkbox(entry)) } }
                        td { a.entry.(kind) href=(entry_link(&place, at, order.unwrap_or_default(), entry)) {
                            (icon(symbol_of(entry)))
                            (name(entry.name.as_bytes()))
                            @if kind == "directory" { span.unseen { " (directory)" } }
                            (mark_if_shared(shared, &place))
                        } }
                        td.size { @if kind != "directory" || entry.description.size > 0 { (format_bytes(entry.description.size)) } }
                        td.when { @if entry.description.modified > 0 { (time(entry.description.modified)) } }
                        td.tools {
                            @if kind == "file" { (tool(place.link("content").at(at), "Download", PageIcon::Download)) }
                            @if kind == "directory" { (tool(place.link("archive").at(at), "Download", PageIcon::Download)) }
                            @if may_share && kind != "link" { (tool(place.link("share"), "Share", PageIcon::Share)) }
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

pub(super) fn grid(
    folder: &VolumePlace<'_>,
    at: Option<&str>,
    order: FolderOrder,
    entries: &[&PageEntry],
    shared: &PathLinks,
) -> Html {
    let tiles = entries
        .iter()
        .filter_map(|entry| Some((folder.below(entry.name.as_bytes()).ok()?, *entry)));
    html! {
        header.sorting {
            (select_all())
            span.muted { "Sort by" }
            @for (column, label, _) in COLUMNS { (sort_link(folder, at, order, column, label)) }
        }
        ul.tiles {
            @for (place, entry) in tiles {
                li {
                    (checkbox(entry))
                    a.tile.(entry.description.kind) href=(entry_link(&place, at, order, entry)) {
                        @if is_picture(entry) {
                            img src=(thumbnail::address(&place, at, &entry.description)) alt="" loading="lazy";
                        } @else {
                            span.symbol { (icon(symbol_of(entry))) }
                        }
                        (name(entry.name.as_bytes()))
                        (mark_if_shared(shared, &place))
                    }
                }
            }
        }
    }
}
