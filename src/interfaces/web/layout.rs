//! The frame around every view, and the responses that carry pages.
//!
//! The script replaces each element with `data-live` when its markup changes. Such an element needs
//! an id, and must not contain a field that a person types into.

use std::fmt::Display;

use cellfs_base::access::AccessRights;
use hyper::header::{self, HeaderMap, HeaderName};
use hyper::{Response, StatusCode};
use maud::{DOCTYPE, Html, html};

use super::address::PageAddress;
use super::error::PageError;
use super::request::PageRequest;
use super::widgets::{PageIcon, icon, name, time, visible_text};
use crate::http::{self, ResponseBody, build_response, set_header};

/// Marks the requests of the page's script.
const SCRIPT_HEADER: &str = "cellfs-script";
/// Tells the script where to go after an action. A script cannot read a redirection.
const NEXT_HEADER: HeaderName = HeaderName::from_static("cellfs-next");
/// Tells the script that its session has ended.
pub(super) const SIGNED_OUT_HEADER: HeaderName = HeaderName::from_static("cellfs-signed-out");

const POLL_WITHOUT_EVENTS_S: u32 = 10;

/// An entry of the main navigation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MainTab {
    Overview,
    Files,
    History,
    Conflicts,
    Cell,
}

/// What a view puts into the frame.
pub(super) struct PageView {
    tab: Option<MainTab>,
    title: String,
    body: Html,
    /// The seconds between updates, for a view whose facts change without an event.
    poll_s: Option<u32>,
}

impl PageView {
    pub(super) fn new(tab: MainTab, title: impl AsRef<[u8]>, body: Html) -> Self {
        Self {
            tab: Some(tab),
            title: visible_text(title.as_ref()),
            body,
            poll_s: None,
        }
    }

    /// Creates a view that asks before an action. `fields` stand in the form, above the buttons.
    pub(super) fn question(
        tab: MainTab,
        title: &str,
        fields: &Html,
        action: PageAddress,
        button: Html,
        back: &PageAddress,
    ) -> Self {
        let body = html! {
            form.card.question.stacked method="post" action=(action) {
                h1 { (title) }
                (fields)
                div.actions { (button) a.button href=(back) { "Cancel" } }
            }
        };
        Self::new(tab, title, body)
    }

    pub(super) fn polled_every(mut self, seconds: u32) -> Self {
        self.poll_s = Some(seconds);
        self
    }
}

/// Where an action leads, and what the page there says about the action.
pub(super) struct ActionOutcome {
    pub(super) next: PageAddress,
    pub(super) notice: Option<Html>,
}

impl ActionOutcome {
    pub(super) fn done(next: PageAddress, message: &Html) -> Self {
        Self::with_notice(next, "green", message)
    }

    pub(super) fn with_notice(next: PageAddress, color: &str, message: &Html) -> Self {
        let notice =
            html! { div #outcome.notice.(color) role="status" tabindex="-1" { (message) } };
        Self {
            next,
            notice: Some(notice),
        }
    }
}

pub(super) fn is_from_script(headers: &HeaderMap) -> bool {
    headers.contains_key(SCRIPT_HEADER)
}

/// Returns whether a browser is opening a page.
pub(super) fn accepts_html(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT);
    accepted.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}

pub(super) fn redirect(to: impl Display) -> Response<ResponseBody> {
    let mut response = http::text(StatusCode::SEE_OTHER, "");
    set_header(&mut response, header::LOCATION, to);
    response
}

/// Sends the browser on after a `POST`, so that reloading repeats nothing.
pub(super) fn after_action(headers: &HeaderMap, to: impl Display) -> Response<ResponseBody> {
    if !is_from_script(headers) {
        return redirect(to);
    }
    let mut response = http::text(StatusCode::OK, "");
    set_header(&mut response, NEXT_HEADER, to);
    response
}

fn document(status: StatusCode, title: &str, body: &Html) -> Response<ResponseBody> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · cellfs" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="page.css";
                script type="module" src="page.js" {}
            }
            (body)
        }
    };
    build_response(status, "text/html; charset=utf-8", page.into_string())
}

fn brand() -> Html {
    html! { span.brand { img src="icon.svg" alt="" width="26" height="26"; "cellfs" } }
}

/// Renders a page for a browser without a session.
pub(super) fn bare_page(status: StatusCode, title: &str, content: &Html) -> Response<ResponseBody> {
    let body = html! { body.bare { main.card.stacked { (brand()) (content) } } };
    document(status, title, &body)
}

pub(super) fn bare_error(error: &PageError) -> Response<ResponseBody> {
    let content = html! {
        h1 { "That did not work" }
        (error.to_markup())
        a href="./" { "Back to the start" }
    };
    bare_page(error.status, "Error", &content)
}

pub(super) fn ended_link(error: &PageError) -> Response<ResponseBody> {
    let content = html! { h1 { "This link does not work" } (error.to_markup()) };
    bare_page(error.status, "Link", &content)
}

/// Renders a failure. The failure of a `GET` is live, because its cause may go away.
pub(super) fn full_error(
    request: &PageRequest,
    error: &PageError,
    is_live: bool,
) -> Response<ResponseBody> {
    let body = html! {
        div #failure.card.question.stacked data-live[is_live] {
            h1 { "That did not work" }
            (error.to_markup())
            div.actions { button.needs-script type="button" data-back { "Go back" } }
        }
    };
    let view = PageView {
        tab: None,
        ..PageView::new(MainTab::Files, "Error", body)
    };
    let mut response = full_page(request, &view, None);
    *response.status_mut() = error.status;
    invite_retry(response)
}

/// Adds `Retry-After` if the response says that the node is unavailable for now.
pub(super) fn invite_retry(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        set_header(&mut response, header::RETRY_AFTER, 1);
    }
    response
}

fn navigation(request: &PageRequest, current: Option<MainTab>) -> Html {
    let volume = request.fields.bytes("volume");
    let tabs = [
        (MainTab::Overview, "overview", "Overview", PageIcon::Pulse),
        (MainTab::Files, "files", "Files", PageIcon::Folder),
        (MainTab::History, "history", "History", PageIcon::Clock),
        (MainTab::Conflicts, "conflicts", "Conflicts", PageIcon::Fork),
        (MainTab::Cell, "cell", "Cell", PageIcon::Hexagon),
    ];
    let permitted = tabs.into_iter().filter(|&(tab, ..)| match tab {
        MainTab::Overview => request.grant.is_unscoped(),
        MainTab::Cell => request.is_owner(),
        MainTab::History | MainTab::Conflicts => request.shows_history(),
        MainTab::Files => true,
    });
    html! {
        nav.main aria-label="Views" {
            @for (tab, page, label, symbol) in permitted {
                a href=(PageAddress::new(page).with("volume", volume))
                    aria-current=[(current == Some(tab)).then_some("page")] {
                    (icon(symbol)) (label)
                }
            }
        }
    }
}

fn account(request: &PageRequest) -> Html {
    let rights = match request.grant.rights {
        AccessRights::Read => "Reading only",
        _ if request.is_owner() => "This node",
        _ => "Reading and writing",
    };
    html! {
        div.account {
            span.who {
                small { (rights) @if let Some(cell) = request.cell_name() { ", in the cell " (name(cell)) } }
                strong { (name(&request.grant.name)) }
            }
            form method="post" action="sign-out" { button.small { "Sign out" } }
        }
    }
}

fn link_validity(request: &PageRequest) -> Html {
    let tokens = request
        .gateway
        .tokens
        .summarize_tokens(Some(&request.grant.name));
    html! {
        span.muted {
            "Shared with you"
            @if let Some(end) = tokens.first().and_then(|token| token.expires) { ". Ends: " (time(end)) }
        }
    }
}

pub(super) fn full_page(
    request: &PageRequest,
    view: &PageView,
    notice: Option<Html>,
) -> Response<ResponseBody> {
    // A token without events asks at intervals. A guest's page follows only the guest's own uploads.
    let poll_s = match (request.is_guest(), request.shows_history()) {
        (true, _) => None,
        (_, true) => view.poll_s,
        (_, false) => Some(POLL_WITHOUT_EVENTS_S),
    };
    let body = html! {
        body.guest[request.is_guest()] {
            a.skip href="#content" { "Skip to the content" }
            header.frame {
                (brand())
                @if request.is_guest() {
                    (link_validity(request))
                } @else {
                    (navigation(request, view.tab))
                    (account(request))
                }
            }
            main #content tabindex="-1" data-poll=[poll_s] data-events[request.shows_history()] {
                p #offline.notice.red role="alert" hidden {
                    "The node does not answer. What you see may be out of date."
                }
                @if let Some(notice) = notice { (notice) }
                div #view { (view.body) }
            }
        }
    };
    let title = match request.cell_name() {
        Some(cell) => format!("{} · {cell}", view.title),
        None => view.title.clone(),
    };
    document(StatusCode::OK, &title, &body)
}
