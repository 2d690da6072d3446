//! Listing, creating and revoking the tokens of the cell.

use cellfs_base::access::AccessRights;
use cellfs_base::duration;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_cell::tokens::commands::{
    ListTokensCommand, NewTokenCommand, RevokeTokenCommand, TokenState, TokenSummary,
};
use maud::{Html, html};

use super::{frame, volume_options};
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::PageRequest;
use crate::web::widgets::{badge, copyable, name, time, unreached};

/// Each level with its value in the form and its label.
const RIGHTS: [(AccessRights, &str, &str); 3] = [
    (AccessRights::Read, "read", "Read"),
    (AccessRights::Write, "write", "Read and write"),
    (AccessRights::Admin, "admin", "Read, write and force pushes"),
];

pub(crate) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let tokens = request.run(ListTokensCommand).await?.tokens;
    let content = html! {
        form.card.stacked method="post" action="tokens" {
            h2 { "New token" }
            p.muted { "A token lets a program or a person use files on every node: by HTTP, by git, or on this page. It cannot manage the cell." }
            div.fields {
                label { "Name" input name="name" required autocomplete="off" placeholder="backup"; }
                label { "Rights" select name="rights" { @for (_, value, label) in RIGHTS { option value=(value) { (label) } } } }
                label { "Volume" select name="volume" { (volume_options(request)?) option value="*" { "All volumes" } } }
                label { "Path" input name="path" value="/" required autocomplete="off"; }
                label { "Valid for" select name="expires" {
                    option value="1d" { "1 day" } option value="30d" { "30 days" }
                    option value="365d" { "1 year" } option value="" selected { "No limit" }
                } }
            }
            label.check { input type="checkbox" name="history"; "Below a directory, also show earlier versions and deleted files" }
            label.check { input type="checkbox" name="present-only"; "In a whole volume too, show only the current files: no earlier versions, and no git" }
            div.actions { button.primary { "Create the token" } }
        }
        section #tokens.card data-live {
            h2 { "Tokens and links" }
            @if tokens.is_empty() { p.muted { "The cell has no tokens." } } @else {
                table.records {
                    thead { tr { th { "Name" } th { "Rights" } th { "Covers" } th { "Expires" } th { span.unseen { "Actions" } } } }
                    tbody { @for token in &tokens { (row(token)) } }
                }
            }
        }
    };
    Ok(frame("tokens", &content).polled_every(10))
}

fn describe_rights(token: &TokenSummary) -> Html {
    let terms = token.terms.unwrap_or_default();
    html! {
        @if terms.link {
            "Link"
        } @else {
            @for level in RIGHTS.iter().filter(|rights| rights.0 == token.rights) { (level.2) }
            @if terms.present_only { ", present only" }
        }
        @if let Some(limit) = terms.upload_bytes {
            ", " (format_bytes(token.uploaded_bytes.unwrap_or(0))) " of " (format_bytes(limit)) " uploaded"
        }
        @if terms.upload_only { ", shows nothing" }
        @if terms.has_password { ", password" }
    }
}

fn row(token: &TokenSummary) -> Html {
    html! {
        tr {
            th scope="row" { (name(&token.name)) @if token.state != TokenState::Valid { " " (badge("gray", token.state.as_str())) } }
            td data-label="Rights" { (describe_rights(token)) }
            td data-label="Covers" {
                (token.volume_name.as_ref().map_or("All volumes", |name| name.as_str()))
                @if !token.path.is_root() { ", only /" (name(token.path.as_bytes())) }
            }
            td data-label="Expires" { @if let Some(expires) = token.expires { (time(expires)) } @else { "Never" } }
            td.end { a.button.small href=(PageAddress::new("revoke").with("name", &token.name)) { "Revoke" span.unseen { " " (token.name) } } }
        }
    }
}

pub(crate) async fn create(request: &PageRequest) -> PageResult<ActionOutcome> {
    let rights = RIGHTS
        .iter()
        .find(|(_, value, ..)| value.as_bytes() == request.fields.bytes("rights"));
    let all_volumes = request.fields.bytes("volume") == b"*";
    let present_only = request.fields.has("present-only");
    let created = request.run(NewTokenCommand {
        name: request.required("name")?,
        rights: rights
            .ok_or_else(|| PageError::invalid("choose the rights"))?
            .0,
        volume: (!all_volumes).then(|| request.volume()).transpose()?,
        all_volumes,
        // An empty path must not widen the token to the whole volume.
        path: VolumePath::new(request.required("path")?.as_bytes()).map_err(PageError::invalid)?,
        expires_s: request.parsed("expires", "validity", duration::parse)?,
        present_only: (present_only || request.fields.has("history")).then_some(present_only),
    });
    let created = created.await?;
    let message = html! {
        p { strong { "Copy the token now. It is not shown again." } }
        (copyable(created.secret.as_deref().unwrap_or_default()))
        @if created.is_scope_missing { p { "Its path does not exist yet." } }
        (unreached(&created.unreached, "The token works there after they reconnect."))
    };
    Ok(ActionOutcome::done(PageAddress::new("tokens"), &message))
}

pub(crate) fn ask_revoke(request: &PageRequest) -> PageResult<PageView> {
    let token = request.required("name")?;
    let known = request.gateway.tokens.summarize_tokens(Some(&token));
    let link = known
        .first()
        .filter(|known| known.terms.is_some_and(|terms| terms.link));
    let fields = html! {
        @if let Some(link) = link {
            p { "The link " (name(&token)) " to " strong { "/" (name(link.path.as_bytes())) } " stops working. This cannot be undone." }
        } @else {
            p { "Every program, browser and SSH key that uses " strong { (name(&token)) } " loses its access. This cannot be undone." }
        }
    };
    let action = PageAddress::new("revoke").with("name", token);
    let button = html! { button.danger { "Revoke" } };
    Ok(PageView::question(
        MainTab::Cell,
        if link.is_some() {
            "Revoke this link?"
        } else {
            "Revoke this token?"
        },
        &fields,
        action,
        button,
        &PageAddress::new("tokens"),
    ))
}

pub(crate) async fn revoke(request: &PageRequest) -> PageResult<ActionOutcome> {
    let token = request.required("name")?;
    let revoked = request
        .run(RevokeTokenCommand {
            name: token.clone(),
        })
        .await?;
    let message = html! {
        p { "Revoked " (name(&token)) "." }
        (unreached(&revoked.unreached, "They accept the token until they reconnect."))
    };
    let color = if revoked.unreached.is_empty() {
        "green"
    } else {
        "yellow"
    };
    Ok(ActionOutcome::with_notice(
        PageAddress::new("tokens"),
        color,
        &message,
    ))
}
