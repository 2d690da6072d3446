//! The button Share: the question, the new link, and the marks of what is shared.

use cellfs_base::secret_text::SecretText;
use cellfs_base::{duration, size};
use cellfs_cell::tokens::links::{FindLinksCommand, PathLinks, ShareCommand};
use cellfs_cell::tokens::reach::{LinkAudience, ReachCommand};
use maud::{Html, html};

use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::qr_code;
use crate::web::request::VolumePlace;
use crate::web::widgets::{badge, copyable, name, sentence, unreached};

/// Follows the size in the choice of a link that shows nothing.
const UPLOAD_ONLY: &str = " only";

/// Returns the links that concern a place. Only the owner learns of them.
pub(super) async fn find_links(place: &VolumePlace<'_>, at: Option<&str>) -> PageResult<PathLinks> {
    if !place.request.is_owner() || at.is_some() {
        return Ok(PathLinks::default());
    }
    place
        .request
        .run(FindLinksCommand(place.to_command()))
        .await
}

/// Says through which links guests reach the place of a page.
pub(super) fn describe_links(shared: &PathLinks) -> Html {
    html! {
        div #links data-live hidden[shared.links.is_empty()] {
            @for link in &shared.links {
                p.notice.blue {
                    "Shared by the link " a href=(PageAddress::new("tokens")) { (name(&link.name)) }
                    " to /" (name(link.path.as_bytes()))
                    @if link.upload_only { ", for uploads only" } "."
                }
            }
        }
    }
}

/// Marks an entry of a directory that is the target of a link.
pub(super) fn mark_if_shared(shared: &PathLinks, entry: &VolumePlace<'_>) -> Html {
    let links = || {
        shared
            .links_below
            .iter()
            .filter(|link| link.path == entry.path)
    };
    html! {
        @if links().any(|link| !link.upload_only) { " " (badge("blue", "Shared")) }
        @else if links().next().is_some() { " " (badge("blue", "Takes uploads")) }
    }
}

pub(crate) async fn ask(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let is_folder = place.stat(None).await?.kind == "directory";
    let reach = place.request.run(ReachCommand { host: None }).await?;
    let fields = html! {
        @if let Some(advice) = &reach.advice { p.notice.yellow { (sentence(advice)) } }
        p {
            @if is_folder { "Unless you choose otherwise, whoever" } @else { "Whoever" }
            " has the link can read " strong { (name(place.name())) }
            @if is_folder { " and everything in it, except the files that " code { ".gitignore" } " names" }
            ". The link follows later changes, and shows no earlier versions. It ends when you delete or move what it shows."
        }
        div.fields {
            label { "Valid for" select name="expires" {
                option value="1h" { "1 hour" } option value="1d" { "1 day" } option value="7d" selected { "7 days" }
                option value="30d" { "30 days" } option value="" { "No limit" }
            } }
            @if is_folder {
                label { "The guest may add files" select name="upload" {
                    option value="" { "No" } option value="100M" { "Up to 100 MiB" }
                    option value="1G" { "Up to 1 GiB" } option value="10G" { "Up to 10 GiB" }
                    option value="100M only" { "Up to 100 MiB, and sees no files" }
                    option value="1G only" { "Up to 1 GiB, and sees no files" }
                    option value="10G only" { "Up to 10 GiB, and sees no files" }
                } }
            }
            label { "Password, if the link is to need one" input name="password" autocomplete="off"; }
        }
    };
    let button = html! { button.primary { "Create the link" } };
    let title = if is_folder {
        "Share this directory"
    } else {
        "Share this file"
    };
    Ok(PageView::question(
        MainTab::Files,
        title,
        &fields,
        place.link("share"),
        button,
        &place.link("files"),
    ))
}

pub(crate) async fn create(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let request = place.request;
    let link = request.run(ShareCommand {
        target: place.to_command(),
        name: None,
        expires_s: request.parsed("expires", "validity", duration::parse)?,
        upload_bytes: request.parsed("upload", "size", |text| {
            size::parse_with_unit(text.trim_end_matches(UPLOAD_ONLY))
        })?,
        upload_only: request
            .fields
            .bytes("upload")
            .ends_with(UPLOAD_ONLY.as_bytes()),
        password: request.fields.text("password").map(SecretText),
        host: None,
    });
    let link = link.await?;
    let is_open = link.reach.audience == LinkAudience::Network;
    let message = html! {
        p { strong { "Copy the link now. It is not shown again." } }
        (copyable(&link.url))
        @if let Some(advice) = &link.reach.advice { p { (sentence(advice)) } }
        @if is_open {
            (qr_code::draw(&link.url))
            p { "The link works while this machine runs, for guests who can reach its address." }
        } @else {
            p { "A new link does not end this one, which also works for other machines once you let them in." }
        }
        @if link.reach.self_signed { p { "The certificate is self-signed, so a browser warns once." } }
        (unreached(&link.created.unreached, "The link works on this node, and those machines learn of it when they reconnect."))
        p { a href=(PageAddress::new("tokens")) { "See or revoke the links" } }
    };
    let color = if is_open { "green" } else { "yellow" };
    Ok(ActionOutcome::with_notice(
        place.link("files"),
        color,
        &message,
    ))
}
