//! Opens the page on a phone: a new link of `cellfs web`, as a QR code.

use cellfs_base::readable::format_seconds;
use cellfs_cell::tokens::reach::{LinkAudience, ReachCommand};
use maud::{Html, html};

use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::ActionOutcome;
use crate::web::link::WebLinkCommand;
use crate::web::qr_code;
use crate::web::request::PageRequest;
use crate::web::widgets::{PageIcon, copyable, icon, sentence};

pub(crate) fn button() -> Html {
    html! { form method="post" action="phone" { button.small { (icon(PageIcon::Phone)) "Open on a phone" } } }
}

pub(crate) async fn issue_link(request: &PageRequest) -> PageResult<ActionOutcome> {
    let next = PageAddress::new("overview");
    let reach = request.run(ReachCommand { host: None }).await?;
    if reach.audience != LinkAudience::Network {
        let message = html! {
            p { strong { "A phone cannot reach this page yet." } }
            p { (sentence(&reach.advice.unwrap_or_default())) }
        };
        return Ok(ActionOutcome::with_notice(next, "yellow", &message));
    }

    let link = request.run(WebLinkCommand { host: None }).await?;
    let message = html! {
        p { strong { "Scan this code with a phone in the same network." } }
        (qr_code::draw(&link.url))
        (copyable(&link.url))
        p { "The link gives all rights. It works once, within " (format_seconds(link.expires_s)) "." }
        @if let Some(fingerprint) = &link.fingerprint {
            p { "The browser warns once, because the certificate is self-signed. Its SHA-256 fingerprint is " code { (fingerprint) } "." }
        }
    };
    Ok(ActionOutcome::with_notice(next, "blue", &message))
}
