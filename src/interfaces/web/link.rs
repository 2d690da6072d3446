//! Declares and serves `cellfs web`. Only the control socket issues links, so a link proves that
//! its holder could run any command on the node.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::sessions::{LINK_LIFETIME, SessionTable};
use super::{NO_KEY, PREFIX};
use crate::control::command;
use crate::control::table::CommandTable;
use crate::services::tokens::TokenService;

/// Issues a link that signs one browser in.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WebLinkCommand {
    /// The host, with an optional port. Chosen by the node if absent.
    pub(crate) host: Option<String>,
}
command!(WebLinkCommand, "web" => WebLink);

/// The answer of `cellfs web`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WebLink {
    pub(crate) url: String,
    /// The seconds for which the link is valid.
    pub(crate) expires_s: u64,
    /// Whether the node refuses browsers on other machines, because it has no TLS.
    pub(crate) local_only: bool,
    /// The address on which the node listens.
    pub(crate) listen: std::net::SocketAddr,
}

pub(super) fn serve_command(
    table: &mut CommandTable,
    sessions: &Arc<SessionTable>,
    tokens: &Arc<TokenService>,
) {
    let handles = Arc::new((sessions.clone(), tokens.clone()));
    table.add_blocking(&handles, |(sessions, tokens), WebLinkCommand { host }| {
        let (base, options) = (tokens.base_url(host.as_deref())?, &tokens.options);
        let is_open = options.tls.is_some() || options.plain_http;
        Ok(WebLink {
            url: format!("{base}{PREFIX}{NO_KEY}/?link={}", sessions.issue_link()?),
            expires_s: LINK_LIFETIME.as_secs(),
            local_only: options.proxy.public_url.is_none()
                && (!is_open || options.listen.ip().is_loopback()),
            listen: options.listen,
        })
    });
}
