//! The button Share: the question, and the new link.

use cellfs_base::{duration, size};
use cellfs_services::tokens::links::ShareCommand;
use cellfs_services::tokens::reach::{LinkAudience, ReachCommand};
use maud::html;

use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::qr_code;
use crate::web::request::VolumePlace;
use crate::web::widgets::{copyable, name, sentence, unreached};

pub(crate) async fn ask(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let is_folder = place.stat(None).await?.kind == "directory";
    let reach = place.request.run(ReachCommand { host: None }).await?;
    let fields = html! {
        @if let Some(advice) = &reach.advice { p.notice.yellow { (sentence(advice)) } }
        p {
            "Whoever has the link can read " strong { (name(place.name())) }
            @if is_folder { " and everything in it, except the files that " code { ".gitignore" } " names" }
            ". The link follows later changes, and shows no earlier versions."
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
                } }
            }
        }
    };
    let button = html! { button.primary { "Create the link" } };
    let title = if is_folder {
        "Share this folder"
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
        upload_bytes: request.parsed("upload", "size", size::parse_with_unit)?,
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
        (unreached(&link.created.outdated, "The link works on this node, but those machines refuse it until they are upgraded."))
        p { a href=(PageAddress::new("tokens")) { "See or revoke the links" } }
    };
    let color = if is_open { "green" } else { "yellow" };
    Ok(ActionOutcome::with_notice(
        place.link("files"),
        color,
        &message,
    ))
}
