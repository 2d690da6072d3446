//! Tells who can open the links that this node prints, and which setting would let others open them.

use std::net::{Ipv4Addr, SocketAddr};

use cellfs_base::kernel::RestartMethod;
use cellfs_control::command;
use cellfs_control::failure::CommandResult;
use serde::{Deserialize, Serialize};

use super::{TokenService, address};

/// Asks who can open a link.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReachCommand {
    /// The host in the link, with an optional port. Chosen by the node if absent.
    pub host: Option<String>,
}
command!(ReachCommand, "reach" => LinkReach);

/// Who can open a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkAudience {
    /// The node would refuse the link.
    Nobody,
    /// Only programs on the node's machine.
    ThisMachine,
    /// Every machine that reaches the link's host.
    Network,
}

/// The answer to [`ReachCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReach {
    /// Who can open the link.
    pub audience: LinkAudience,
    /// What keeps other machines out, and the command that lets them in.
    pub advice: Option<String>,
    /// Whether clients must accept the node's self-signed certificate.
    pub self_signed: bool,
}

/// The facts that decide about a link.
#[derive(Clone, Copy, Debug)]
struct PortFacts {
    listen: SocketAddr,
    /// Whether the node has TLS, or permits plain HTTP.
    is_open: bool,
    trusts_loopback: bool,
}

/// Returns whether `HOST:PORT` names the client's own machine.
fn is_loopback(authority: &str) -> bool {
    match authority.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_) => authority.to_ascii_lowercase().starts_with("localhost:"),
    }
}

/// Returns who can open a link, and the advice. Pure.
fn judge(
    port: PortFacts,
    is_loopback_link: bool,
    restart: RestartMethod,
) -> (LinkAudience, Option<String>) {
    let is_shut_in = port.listen.ip().is_loopback();
    let (audience, problem) = match (is_loopback_link, port.is_open) {
        (false, true) if !is_shut_in => return (LinkAudience::Network, None),
        (false, _) if is_shut_in => (
            LinkAudience::Nobody,
            "This link does not reach the node, which listens only on its own machine.",
        ),
        (false, _) => (
            LinkAudience::Nobody,
            "The node refuses this link, because the connection would not be encrypted.",
        ),
        (true, false) if !port.trusts_loopback => (
            LinkAudience::Nobody,
            "The node refuses this link, because it has no TLS and trust-loopback is false.",
        ),
        (true, _) => (
            LinkAudience::ThisMachine,
            "Only this machine can open the link.",
        ),
    };
    let mut settings = String::new();
    if is_shut_in {
        settings += &format!(" listen=0.0.0.0:{}", port.listen.port());
    }
    if !port.is_open {
        settings += " tls-self-signed=true";
    }
    let remedy = if settings.is_empty() {
        "For other machines, name this machine with --host.".to_owned()
    } else {
        let steps = restart.quoted_steps();
        format!(
            "To let other machines in, run `cellfs config set{settings}` and {steps}, and make a new link."
        )
    };
    (audience, Some(format!("{problem} {remedy}")))
}

impl TokenService {
    /// Returns whether the port's certificate is the node's own.
    pub fn is_self_signed(&self) -> bool {
        self.options
            .tls
            .as_ref()
            .is_some_and(|tls| tls.is_self_signed)
    }

    /// Returns whether programs on this machine can use plain HTTP over loopback.
    pub(super) fn serves_loopback(&self) -> bool {
        let ip = self.options.listen.ip();
        (ip.is_loopback() || ip.is_unspecified()) && self.trusts_loopback()
    }

    fn trusts_loopback(&self) -> bool {
        self.options.proxy.is_local(Ipv4Addr::LOCALHOST.into())
    }

    /// Returns the start of the URLs that spare this machine's browser the warning about the certificate.
    pub fn plain_loopback_url(&self) -> Option<String> {
        let at = address::authority(self.options.listen, false, &[]);
        (self.is_self_signed() && self.serves_loopback()).then(|| format!("http://{at}"))
    }

    /// Judges the links that begin with [`Self::base_url`].
    pub fn judge_reach(&self, host: Option<&str>) -> CommandResult<LinkReach> {
        if host.is_none() && self.options.proxy.public_url.is_some() {
            return Ok(LinkReach {
                audience: LinkAudience::Network,
                advice: None,
                self_signed: false,
            });
        }

        let base = self.base_url(host)?;
        let authority = base.split_once("://").map_or("", |(_, rest)| rest);
        let port = PortFacts {
            listen: self.options.listen,
            is_open: self.options.tls.is_some() || self.options.plain_http,
            trusts_loopback: self.trusts_loopback(),
        };
        let (audience, advice) = judge(
            port,
            is_loopback(authority),
            RestartMethod::of_this_kernel(),
        );
        Ok(LinkReach {
            audience,
            advice,
            self_signed: self.is_self_signed(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::LinkAudience::{Network, Nobody, ThisMachine};
    use super::*;

    #[test]
    fn the_advice_names_the_restart_that_the_kernel_supports() {
        let port = PortFacts {
            listen: "127.0.0.1:5".parse().unwrap(),
            is_open: false,
            trusts_loopback: true,
        };
        let advise = |restart| judge(port, true, restart).1.unwrap();
        assert!(advise(RestartMethod::InPlace).contains("`cellfs node restart`"));
        assert!(!advise(RestartMethod::StopAndStart).contains("node restart"));
    }

    #[test]
    fn the_advice_names_every_setting_that_is_in_the_way() {
        let both = "set listen=0.0.0.0:5 tls-self-signed=true`";
        for (listen, is_open, trusts_loopback, host, expected, words) in [
            ("0.0.0.0:5", true, true, "192.0.2.7:5", Network, ""),
            (
                "0.0.0.0:5",
                false,
                true,
                "127.0.0.1:5",
                ThisMachine,
                "set tls-self-signed=true`",
            ),
            (
                "0.0.0.0:5",
                false,
                true,
                "desktop:5",
                Nobody,
                "not be encrypted",
            ),
            (
                "0.0.0.0:5",
                false,
                false,
                "LocalHost:5",
                Nobody,
                "trust-loopback",
            ),
            ("0.0.0.0:5", true, false, "[::1]:5", ThisMachine, "--host"),
            ("127.0.0.1:5", false, true, "127.0.0.1:5", ThisMachine, both),
            (
                "127.0.0.1:5",
                true,
                true,
                "desktop:5",
                Nobody,
                "set listen=0.0.0.0:5`",
            ),
            (
                "192.0.2.7:5",
                false,
                true,
                "192.0.2.7:5",
                Nobody,
                "set tls-self-signed",
            ),
        ] {
            let listen = listen.parse().unwrap();
            let port = PortFacts {
                listen,
                is_open,
                trusts_loopback,
            };
            let (audience, advice) = judge(port, is_loopback(host), RestartMethod::InPlace);
            assert_eq!(audience, expected, "{port:?} {host}");
            assert_eq!(advice.is_none(), words.is_empty());
            assert!(
                advice.unwrap_or_default().contains(words),
                "{port:?} {host}"
            );
        }
    }
}
