//! Signing in with a link or a token, and signing out.
//!
//! Invariants: opening a link does not use it up, because chat programs open links to preview them.
//! Nothing here tells a stranger about the node.

use cellfs_cell::tokens::own::OwnToken;
use hyper::{HeaderMap, Response, StatusCode, header};
use maud::html;

use super::address::FormFields;
use super::error::{PageError, PageResult};
use super::request::PageRequest;
use super::sessions::{KEY_LEN, new_key};
use super::{NO_KEY, WebGateway, layout, policy};
use crate::http::{HttpPeer, ResponseBody, set_header};

fn spent_link() -> PageError {
    PageError::forbidden("this link has been used, or has expired")
        .hint("run `cellfs web` for a new one")
}

/// Answers any request without a session.
pub(super) fn show(
    gateway: &WebGateway,
    key: &str,
    fields: &FormFields,
) -> PageResult<Response<ResponseBody>> {
    let action = format!("../{}/sign-in", new_key()?);
    let link = fields.text("link");
    if let Some(link) = link
        .as_ref()
        .filter(|link| gateway.sessions.has_link(link.as_bytes()))
    {
        let form = html! {
            h1 { "Welcome" }
            p { "This link works once. It lets this browser use all files and manage the cell." }
            form method="post" action=(action) {
                input type="hidden" name="link" value=(link);
                button.primary autofocus { "Open the page" }
            }
        };
        return Ok(layout::bare_page(StatusCode::OK, "Welcome", &form));
    }

    let form = html! {
        h1 #sign-in { "Sign in" }
        @if link.is_some() {
            (spent_link().to_markup())
        } @else if key != NO_KEY {
            p.notice.yellow { "You are not signed in, or your session has ended." }
        }
        p { "Run " code { "cellfs web" } " on the machine of this node, and open the link that it prints." }
        form.stacked method="post" action=(action) {
            label {
                "Or enter a token"
                input type="password" name="token" required autocomplete="current-password";
            }
            button.primary { "Sign in" }
        }
    };
    let status = if key == NO_KEY && link.is_none() {
        StatusCode::OK
    } else {
        StatusCode::FORBIDDEN
    };
    let mut response = layout::bare_page(status, "Sign in", &form);
    set_header(&mut response, layout::SIGNED_OUT_HEADER, 1);
    Ok(response)
}

/// Begins a session below `key`, which [`show`] has chosen.
pub(super) fn submit(
    gateway: &WebGateway,
    key: &str,
    fields: &FormFields,
    headers: &HeaderMap,
    peer: HttpPeer,
) -> PageResult<Response<ResponseBody>> {
    if key.len() != KEY_LEN {
        return Err(PageError::invalid("the address of the form is damaged"));
    }
    let is_owner = fields.has("link");
    let token = if is_owner {
        if !gateway.sessions.spend_link(fields.bytes("link")) {
            return Err(spent_link());
        }
        gateway.tokens.own_secret(OwnToken::Write)
    } else {
        fields.text("token").unwrap_or_default()
    };
    let grant = gateway.tokens.authorize(&token).ok_or_else(|| {
        PageError::forbidden("the token is unknown, expired or revoked")
            .hint("`cellfs token create NAME` prints a new one")
    })?;
    let secret = gateway.sessions.begin(key, token, is_owner)?;
    let by = if is_owner { "a link" } else { &grant.name };
    tracing::info!(from = %peer.addr.ip(), by, "a browser signed in to the web page");
    let mut response = layout::after_action(headers, "./");
    let cookie = policy::set_cookie(Some(&secret), peer.secure);
    set_header(&mut response, header::SET_COOKIE, cookie);
    Ok(response)
}

pub(super) fn sign_out(
    request: &PageRequest,
    headers: &HeaderMap,
    peer: HttpPeer,
) -> Response<ResponseBody> {
    request.gateway.sessions.end(&request.session);
    let mut response = layout::after_action(headers, format!("../{NO_KEY}/"));
    set_header(
        &mut response,
        header::SET_COOKIE,
        policy::set_cookie(None, peer.secure),
    );
    response
}
