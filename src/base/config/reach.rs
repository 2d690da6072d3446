//! The settings of how members reach each other: the address to dial, and forwarding.

use std::net::SocketAddr;

use super::{ConfigError, ConfigLayer, bad_value, parse_listen, parse_option, parse_rate_limit};

/// Leaves a small server's line to its own work.
const FORWARD_RATE: u64 = 10 << 20;

/// How a node takes part in the network of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReachOptions {
    /// The addresses that others dial. Port 0 stands for the port that the node listens on.
    pub advertise: Vec<SocketAddr>,
    /// Whether the node forwards packets between other members.
    pub forwards: bool,
    /// The most bytes per second that it forwards.
    pub forward_rate: Option<u64>,
}

impl ReachOptions {
    pub(super) fn parse(layer: &ConfigLayer) -> Result<Self, ConfigError> {
        let parse_addr = |text: &str| {
            let addr = parse_listen("--advertise", text, 0)?;
            match addr.ip().is_unspecified() || addr.ip().is_multicast() {
                true => Err(bad_value(
                    "--advertise",
                    text,
                    "other nodes cannot dial this address",
                )),
                false => Ok(addr),
            }
        };
        let listed = layer.advertise.clone().map(Vec::from).unwrap_or_default();
        let addrs = listed.iter().flat_map(|it| it.split(',')).map(str::trim);
        let rate = parse_option("--forward-rate", &layer.forward_rate, parse_rate_limit)?;
        Ok(Self {
            advertise: addrs
                .filter(|it| !it.is_empty())
                .map(parse_addr)
                .collect::<Result<_, _>>()?,
            forwards: layer.forward.unwrap_or(true),
            forward_rate: rate.unwrap_or(Some(FORWARD_RATE)),
        })
    }
}
