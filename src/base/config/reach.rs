//! The settings of how members reach each other: addresses, forwarding, the local network, routers and proxies.

use std::net::SocketAddr;

use percent_encoding::percent_decode_str;

use super::{ConfigError, ConfigLayer, bad_value, parse_listen, parse_option, split_lists};
use crate::rate_limits::parse_rate_limit;
use crate::secret_text::SecretText;

/// Leaves a small server's line to its own work.
const FORWARD_RATE: u64 = 10 << 20;

/// How a node takes part in the network of members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct ReachOptions {
    /// The addresses that others dial. Port 0 stands for the port that the node listens on.
    pub advertise: Vec<SocketAddr>,
    /// Whether the node forwards packets between other members.
    pub forwards: bool,
    /// The most bytes per second that it forwards.
    pub forward_rate: Option<u64>,
    /// Whether the node announces itself on the local network, and looks for members there.
    pub uses_mdns: bool,
    /// Whether the announcement names the node and its cell.
    pub is_discoverable: bool,
    /// Whether a new node joins a cell on the local network.
    pub discovers: bool,
    /// Whether the node asks the router for its port.
    pub maps_port: bool,
    /// The proxy for TCP connections to other nodes.
    pub tcp_proxy: Option<TcpProxy>,
}

impl Default for ReachOptions {
    fn default() -> Self {
        Self {
            advertise: Vec::new(),
            forwards: true,
            forward_rate: Some(FORWARD_RATE),
            uses_mdns: true,
            is_discoverable: false,
            discovers: false,
            maps_port: false,
            tcp_proxy: None,
        }
    }
}

/// An HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpProxy {
    /// `HOST:PORT`.
    pub host: String,
    /// `USER:PASSWORD`.
    pub credentials: Option<SecretText>,
}

impl TcpProxy {
    fn parse(url: &str) -> Option<Self> {
        let rest = url
            .strip_prefix("http://")
            .unwrap_or(url)
            .trim_end_matches('/');
        let (credentials, host) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (name, port) = host.rsplit_once(':')?;
        let is_name = !name.is_empty()
            && name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "-._".contains(character));
        let has_port = port.parse::<u16>().is_ok_and(|port| port > 0) && !port.starts_with('+');
        let is_valid =
            has_port && (is_name || host.parse::<SocketAddr>().is_ok()) && !rest.contains("://");
        let credentials = percent_decode_str(credentials).decode_utf8().ok()?;
        is_valid.then(|| Self {
            host: host.to_owned(),
            credentials: (!credentials.is_empty()).then(|| SecretText(credentials.into_owned())),
        })
    }
}

impl ReachOptions {
    pub(super) fn parse(layer: &ConfigLayer) -> Result<Self, ConfigError> {
        let parse_addr = |text: &str| {
            let addr = parse_listen("--advertise", text, 0)?;
            if addr.ip().is_unspecified() || addr.ip().is_multicast() {
                Err(bad_value(
                    "--advertise",
                    text,
                    "other nodes cannot dial this address",
                ))
            } else {
                Ok(addr)
            }
        };
        let rate = parse_option("--forward-rate", &layer.forward_rate, parse_rate_limit)?;
        let proxy = layer
            .tcp_proxy
            .as_ref()
            .map(|proxy| proxy.0.trim())
            .filter(|proxy| !proxy.is_empty());
        let parse_proxy = |url: &str| {
            // What stands before the host may be a password.
            let shown = url.rsplit('@').next().unwrap_or_default();
            let why = "write the proxy as http://HOST:PORT or http://USER:PASSWORD@HOST:PORT";
            TcpProxy::parse(url).ok_or_else(|| bad_value("--tcp-proxy", shown, why))
        };
        let uses_mdns = layer.mdns.unwrap_or(true);
        let is_discoverable = layer.discoverable.unwrap_or(false);
        if is_discoverable && !uses_mdns {
            return Err(bad_value(
                "--discoverable",
                true,
                "it needs --mdns, which is off",
            ));
        }

        let discovers = layer.discover.unwrap_or(false);
        if discovers
            && (layer.join.is_some() || layer.secret.is_some() || layer.secret_file.is_some())
        {
            return Err(bad_value(
                "--discover",
                true,
                "--join or a secret names the cell already",
            ));
        }
        Ok(Self {
            uses_mdns,
            is_discoverable,
            discovers,
            maps_port: layer.port_mapping.unwrap_or(false),
            tcp_proxy: proxy.map(parse_proxy).transpose()?,
            advertise: split_lists(&layer.advertise)
                .filter(|addrs| !addrs.is_empty())
                .map(parse_addr)
                .collect::<Result<_, _>>()?,
            forwards: layer.forward.unwrap_or(true),
            forward_rate: rate.unwrap_or(Some(FORWARD_RATE)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_parsed_and_no_error_shows_its_password() {
        let parse = |url: &str| {
            let tcp_proxy = Some(SecretText(url.to_owned()));
            ReachOptions::parse(&ConfigLayer {
                tcp_proxy,
                ..ConfigLayer::default()
            })
            .map(|options| options.tcp_proxy)
        };
        let proxy = parse("http://ann:p%40ss@[::1]:3128/").unwrap().unwrap();
        assert_eq!(
            (&*proxy.host, &*proxy.credentials.unwrap().0),
            ("[::1]:3128", "ann:p@ss")
        );
        assert_eq!(parse("proxy:8080").unwrap().unwrap().credentials, None);
        assert_eq!(parse("").unwrap(), None);
        for bad in [
            "proxy",
            "http://a:hunter2@proxy",
            "socks5://a:hunter2@proxy:1",
            "https://p:1",
            "p:0",
            "p\r\n:1",
        ] {
            assert!(
                !parse(bad).unwrap_err().to_string().contains("hunter2"),
                "{bad}"
            );
        }
    }
}
