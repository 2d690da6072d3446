//! The page of one file: its content, its attributes, and the nodes that have it.

use cellfs_base::listing::EntryDescription;
use cellfs_base::readable::format_bytes;
use cellfs_services::files::StoredContent;
use cellfs_services::levels::reports::LocateReport;
use maud::{Markup, html};

use super::past_notice;
use super::preview::ShownContent;
use crate::web::error::PageResult;
use crate::web::layout::{MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{PageIcon, badge, breadcrumbs, icon, name, sentence, time};

pub(super) async fn show(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    file: &EntryDescription,
    content: StoredContent,
) -> PageResult<PageView> {
    let preview = ShownContent::new(place, at, file, content).await;
    let files = &place.request.gateway.files;
    let located = match at {
        None => Some(files.locate(&mut place.call(), place.path.clone()).await?),
        Some(_) => None,
    };
    let body = html! {
        (past_notice(place, at))
        header.title {
            div { (breadcrumbs(place, "files", at)) h1 { (name(place.name())) } }
            div.actions {
                a.button href=(place.link("history")) { (icon(PageIcon::Clock)) "History" }
                @if place.request.may_write() && at.is_none() {
                    a.button href=(place.link("rename")) { (icon(PageIcon::Pencil)) "Rename" }
                    a.button href=(place.link("delete")) { (icon(PageIcon::Trash)) "Delete" }
                }
                a.button.primary href=(place.link("content").at(at)) { (icon(PageIcon::Download)) "Download" }
            }
        }
        div.with-aside {
            section #preview.card.flush data-live aria-label="Preview" { (preview.to_markup()) }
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

fn holders(mut report: LocateReport, tag: &str) -> Markup {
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
