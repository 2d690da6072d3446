//! Declares and serves `cellfs web`. Only the control socket issues links, so a link proves that
//! its holder could run any command on the node.

use std::sync::Arc;

use cellfs_cell::tokens::TokenService;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::sessions::{LINK_LIFETIME, SessionTable};
use super::{NO_KEY, PREFIX};

/// Issues a link that signs one browser in.
#[derive(Debug, Serialize, Deserialize)]
pub struct WebLinkCommand {
    /// The host, with an optional port. Chosen by the node if absent.
    pub host: Option<String>,
}
command!(WebLinkCommand, "web" => WebLink);

/// The answer of `cellfs web`.
#[derive(Debug, Serialize, Deserialize)]
pub struct WebLink {
    /// The link to open in a browser.
    pub url: String,
    /// The seconds for which the link is valid.
    pub expires_s: u64,
    /// Whether the node refuses browsers on other machines, because it has no TLS.
    pub local_only: bool,
    /// The address on which the node listens.
    pub listen: std::net::SocketAddr,
    /// The SHA-256 of the node's certificate, if that is self-signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// A second link, with which a browser on this machine avoids that certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loopback_url: Option<String>,
}

pub(super) fn serve_command(
    table: &mut CommandTable,
    sessions: &Arc<SessionTable>,
    tokens: &Arc<TokenService>,
) {
    let handles = Arc::new((sessions.clone(), tokens.clone()));
    table.add_blocking(&handles, |(sessions, tokens), WebLinkCommand { host }| {
        let base = tokens.base_url(host.as_deref())?;
        let options = &tokens.options;
        let is_open = options.tls.is_some() || options.plain_http;
        let issue = |base: String| {
            let secret = sessions.issue_link();
            secret.map(|secret| format!("{base}{PREFIX}{NO_KEY}/?link={secret}"))
        };
        let own = options.tls.as_ref().filter(|tls| tls.is_self_signed);
        Ok(WebLink {
            url: issue(base)?,
            fingerprint: own.and_then(|tls| crate::http::certificate_fingerprint(&tls.cert)),
            loopback_url: tokens.plain_loopback_url().map(issue).transpose()?,
            expires_s: LINK_LIFETIME.as_secs(),
            local_only: options.proxy.public_url.is_none()
                && (!is_open || options.listen.ip().is_loopback()),
            listen: options.listen,
        })
    });
}
