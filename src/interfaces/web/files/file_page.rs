//! The page of one file: its content, its attributes, and the nodes that have it.

use cellfs_base::listing::EntryDescription;
use cellfs_base::readable::format_bytes;
use cellfs_files::{PathContents, StoredContent};
use cellfs_replication::levels::reports::LocateReport;
use maud::{Html, html};

use super::order::FolderOrder;
use super::preview::{SHOWN_BYTES_MAX, ShownContent, is_picture, pdf_viewer, picture_type};
use super::{common_actions, editor, markdown, past_notice, sorted_part};
use crate::web::error::PageResult;
use crate::web::layout::{MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{PageIcon, badge, breadcrumbs, icon, name, sentence, tabs, time};

pub(super) async fn show(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    file: &EntryDescription,
    content: StoredContent,
) -> PageResult<PageView> {
    let is_short = matches!(&content, StoredContent::Buffered(bytes) if (1..=SHOWN_BYTES_MAX).contains(&bytes.len()));
    let may_change = place.request.may_write() && at.is_none();
    let is_editable = may_change && editor::editable_text(file, &content).is_some();
    let preview = match pdf_viewer(place, at, file) {
        Some(viewer) => ShownContent::Other(viewer),
        None => ShownContent::new(place, at, file, content).await,
    };
    let is_markdown =
        is_short && markdown::is_markdown(place) && matches!(preview, ShownContent::Text(_));
    let shows_source = place.request.fields.has("source");
    let page = place
        .link("files")
        .at(at)
        .with("now", place.request.fields.bytes("now"));
    let neighbours = link_neighbours(place, at).await?;
    let files = &place.request.gateway.files;
    let located = match at {
        None if place.request.shows_history() => {
            Some(files.locate(&mut place.call(), place.path.clone()).await?)
        }
        _ => None,
    };
    let shared = super::share::find_links(place, at).await?;
    let body = html! {
        (past_notice(place, at))
        (super::share::describe_links(&shared))
        header.title {
            div { (breadcrumbs(place, "files", at)) h1 { (name(place.name())) } }
            div.actions {
                a.button.primary href=(place.link("content").at(at)) { (icon(PageIcon::Download)) "Download" }
                (common_actions(place, at))
                @if is_editable { a.button href=(place.link("edit")) { (icon(PageIcon::Pencil)) "Edit" } }
                @if may_change {
                    a.button href=(place.link("rename")) { (icon(PageIcon::Pencil)) "Rename" }
                    a.button href=(place.link("delete")) { (icon(PageIcon::Trash)) "Delete" }
                }
            }
        }
        div.with-aside {
            section #preview.card.flush data-live aria-label="Preview" {
                (neighbours)
                @if is_markdown {
                    header { (tabs("Form of the text", [
                        ("Rendered", page.clone(), !shows_source),
                        ("Source", page.clone().with("source", "1"), shows_source),
                    ])) }
                }
                @if is_markdown && !shows_source { (markdown::frame(place, at, &file.etag)) } @else { (preview.to_markup()) }
            }
            section #details.card.stacked data-live {
                h2 { "Details" }
                dl.facts {
                    dt { "Size" } dd { (format_bytes(file.size)) }
                    dt { "Changed" } dd { (time(file.modified)) }
                }
                @if let Some(report) = located { (holders(report, &file.etag)) }
            }
        }
    };
    // Other nodes receive the file without an event on this node.
    let view = PageView::new(MainTab::Files, place.name(), body);
    Ok(if at.is_none() {
        view.polled_every(5)
    } else {
        view
    })
}

/// Renders the ways to the pictures before and after a picture, in the order of its directory.
async fn link_neighbours(place: &VolumePlace<'_>, at: Option<&str>) -> PageResult<Html> {
    let folder = place.parent_or_self();
    if picture_type(place).is_none() || folder.path == place.path {
        return Ok(Html::default());
    }
    let PathContents::Directory(mut page) = folder.read(at, sorted_part(Vec::new())).await? else {
        return Ok(Html::default());
    };
    let order = FolderOrder::parse(&place.request.fields);
    page.entries.retain(is_picture);
    order.sort(&mut page.entries);
    let own = place.name();
    let index = page
        .entries
        .iter()
        .position(|entry| entry.name.as_bytes() == own);
    let Some(index) = index.filter(|_| page.entries.len() > 1) else {
        return Ok(Html::default());
    };

    let step = |index: Option<usize>, relation: &str, label: &str| {
        let entry = index.and_then(|index| page.entries.get(index));
        let other = entry.and_then(|entry| folder.below(entry.name.as_bytes()).ok());
        html! {
            @if let Some(other) = other {
                a.button.small rel=(relation) href=(order.add_to(other.link("files").at(at))) { (label) }
            } @else {
                button.small disabled { (label) }
            }
        }
    };
    Ok(html! {
        header {
            (step(index.checked_sub(1), "prev", "Previous"))
            a href=(order.add_to(folder.link("files").at(at))) { (index + 1) " of " (page.entries.len()) " pictures" }
            (step(Some(index + 1), "next", "Next"))
        }
    })
}

fn holders(mut report: LocateReport, tag: &str) -> Html {
    report.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    html! {
        h2 { "Nodes that have it" }
        ul.pairs {
            @for node in &report.nodes {
                @let (color, state) = match node.version.as_deref() {
                    _ if !node.reachable => ("gray", "Unknown, offline"),
                    None => ("yellow", "Not yet"),
                    Some(other) if other != tag => ("yellow", "Another version"),
                    Some(_) if report.holders.contains(&node.node) => ("green", "Has it"),
                    Some(_) => ("gray", "Lacks the content"),
                };
                li { (name(&node.name)) (badge(color, state)) }
            }
        }
        @if let Some(placement) = &report.placement { p.muted { (sentence(&placement.summary)) } }
    }
}
