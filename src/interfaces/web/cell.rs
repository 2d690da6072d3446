//! The view Cell, with a page for each thing that can be managed. Only a session from the link of
//! `cellfs web` gets here. Every page and action is one of the node's commands.

pub(super) mod copies;
pub(super) mod machines;
pub(super) mod mirrors;
pub(super) mod phone;
pub(super) mod retention;
pub(super) mod tokens;

use maud::{Html, html};

use super::address::PageAddress;
use super::error::PageResult;
use super::layout::{MainTab, PageView};
use super::request::PageRequest;
use super::widgets::tabs;

const PAGES: [(&str, &str); 5] = [
    ("Machines", "cell"),
    ("Tokens", "tokens"),
    ("Copies", "copies"),
    ("Retention", "retention"),
    ("Mirrors", "mirrors"),
];

/// Puts the content of the page with the name `current` below the tabs.
fn frame(current: &str, content: &Html) -> PageView {
    let entries = PAGES.map(|(text, page)| (text, PageAddress::new(page), page == current));
    let title = entries
        .iter()
        .find(|(_, _, is_current)| *is_current)
        .map_or("Cell", |&(title, ..)| title);
    let body = html! {
        header.title { h1 { "Cell" } }
        (tabs("Parts of the cell", entries))
        (content)
    };
    PageView::new(MainTab::Cell, title, body)
}

/// Renders the volumes as the options of a `select`.
fn volume_options(request: &PageRequest) -> PageResult<Html> {
    let own = request.volume()?;
    Ok(
        html! { @for volume in request.volumes()? { option selected[volume == own] { (request.volume_name(&volume)) } } },
    )
}
