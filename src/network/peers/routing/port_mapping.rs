//! Asks the router to lead a port to this node, by NAT-PMP or else by UPnP.
//!
//! UDP and TCP get the same outer port, because members dial both at one address. Task: one job.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use crab_nat::{InternetProtocol, PortMapping, PortMappingOptions, TimeoutConfig, natpmp};
use igd_next::aio::Gateway;
use igd_next::aio::tokio::{Tokio, search_gateway};
use igd_next::{AddPortError, PortMappingProtocol, SearchOptions};
use tokio::time::{sleep, timeout};

use crate::peers::core::PeerContext;

const LEASE_S: u32 = 3600;
/// Far below the lease, because a router that restarts forgets its mappings, and a laptop moves.
const RENEWAL_PAUSE: Duration = Duration::from_secs(120);
const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(30);
const SEARCH_TIME: Duration = Duration::from_secs(3);
/// The limit of a whole exchange by UPnP.
const UPNP_TIME: Duration = Duration::from_secs(15);
const NAT_PMP_PATIENCE: Option<TimeoutConfig> = Some(TimeoutConfig {
    initial_timeout: Duration::from_millis(250),
    max_retries: 2,
    max_retry_timeout: None,
});
const UPNP_PROTOCOLS: [PortMappingProtocol; 2] =
    [PortMappingProtocol::UDP, PortMappingProtocol::TCP];

/// What is needed to give the port back.
enum RouterLease {
    NatPmp(Vec<PortMapping>),
    Upnp(Box<Gateway<Tokio>>, u16),
}

/// Returns when to renew a mapping that the router has granted for some seconds: halfway, as RFC 6886 demands.
fn pause_before_renewal(granted_s: u32) -> Duration {
    (Duration::from_secs(granted_s.into()) / 2).clamp(RENEWAL_PAUSE_MIN, RENEWAL_PAUSE)
}

/// Fails for an outer address that leads nowhere, as a router reports while it is offline.
fn check_outer_address(ip: IpAddr) -> anyhow::Result<()> {
    anyhow::ensure!(!ip.is_unspecified(), "it has no outer address");
    Ok(())
}

impl RouterLease {
    fn pause_before_renewal(&self) -> Duration {
        let granted_s = match self {
            Self::NatPmp(mappings) => mappings.iter().map(PortMapping::lifetime).min(),
            Self::Upnp(..) => None,
        };
        pause_before_renewal(granted_s.unwrap_or(LEASE_S))
    }

    /// A failure only leaves the port mapped until the lease ends.
    async fn end(self) {
        match self {
            Self::NatPmp(mappings) => {
                for mapping in mappings {
                    let _expires_otherwise = mapping.try_drop().await;
                }
            }
            Self::Upnp(router, port) => {
                for protocol in UPNP_PROTOCOLS {
                    let _expires_otherwise = router.remove_port(protocol, port).await;
                }
            }
        }
    }
}

/// Keeps the port mapped until shutdown.
pub(crate) async fn run(core: Arc<PeerContext>) {
    let mut lease = None;
    while let Some(outcome) = core.until_stopped(map_port(&core)).await {
        // After a lost renewal, the next attempt should come before a short lease ends.
        let mut pause = lease.as_ref().map_or(RETRY_PAUSE, |lease: &RouterLease| {
            RETRY_PAUSE
                .min(lease.pause_before_renewal() / 2)
                .max(SEARCH_TIME)
        });
        let outcome = match outcome {
            Ok((addr, new)) => {
                pause = new.pause_before_renewal();
                lease = Some(new);
                Ok(addr)
            }
            Err(error) => Err(format!(
                "the router has mapped no port: {error:#}; switch on UPnP or NAT-PMP there, or forward the port by \
                 hand and use --advertise instead of --port-mapping"
            )),
        };
        if lock(&core.mapping).replace(outcome.clone()).as_ref() != Some(&outcome) {
            match &outcome {
                Ok(addr) => tracing::info!(%addr, "the router leads this address to the node"),
                Err(why) => tracing::warn!("{why}"),
            }
            core.notify_changed();
        }
        jobs::note_run();
        core.until_stopped(sleep(pause)).await;
    }
    if let Some(lease) = lease {
        lease.end().await;
    }
}

/// Reads the router of the best default route from the text of `/proc/net/route`.
fn find_router(routes: &str) -> Option<Ipv4Addr> {
    let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "00000000", router, _, _, _, metric, "00000000", ..] => {
            let router = u32::from_str_radix(router, 16)
                .ok()
                .filter(|address| *address != 0)?;
            Some((
                metric.parse::<u32>().ok()?,
                Ipv4Addr::from(router.to_ne_bytes()),
            ))
        }
        _ => None,
    };
    Some(routes.lines().filter_map(parse).min()?.1)
}

async fn map_port(core: &PeerContext) -> anyhow::Result<(SocketAddr, RouterLease)> {
    let routes = tokio::fs::read_to_string("/proc/net/route").await?;
    let router = find_router(&routes).context("the machine has no IPv4 router")?;
    // Connecting sends nothing, and shows the address by which the router knows this machine.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((router, crab_nat::GATEWAY_PORT))?;
    let listen = core.transport.local_addr();
    let inner = SocketAddr::new(socket.local_addr()?.ip(), listen.port());
    let is_served = listen.ip().is_unspecified() || listen == inner;
    anyhow::ensure!(
        is_served,
        "it reaches this machine at {inner}, but the node listens on {listen}"
    );
    let refusal = match map_by_nat_pmp(router, inner.port(), core.mapped_addr()).await {
        Ok(mapped) => return Ok(mapped),
        Err(refusal) => refusal,
    };
    // Another node behind the router may have the first choice. The second stays the same across restarts.
    let spare = 0xc000 | u16::from_le_bytes([core.me.0[0], core.me.0[1]]);
    let outer = core.mapped_addr().unwrap_or(inner).port();
    let mapped = timeout(UPNP_TIME, map_by_upnp(inner, [outer, spare])).await;
    let mapped = mapped.unwrap_or_else(|late| Err(late.into()));
    mapped.with_context(|| format!("{router} by NAT-PMP: {refusal}, by UPnP"))
}

async fn map_by_nat_pmp(
    router: Ipv4Addr,
    inner: u16,
    last: Option<SocketAddr>,
) -> anyhow::Result<(SocketAddr, RouterLease)> {
    let ip = natpmp::external_address(router.into(), NAT_PMP_PATIENCE).await?;
    check_outer_address(ip.into())?;
    let inner = NonZeroU16::try_from(inner)?;
    let map = |protocol, outer| {
        let options = PortMappingOptions {
            external_port: Some(outer),
            lifetime_seconds: Some(LEASE_S),
            timeout_config: NAT_PMP_PATIENCE,
        };
        natpmp::port_mapping(router.into(), protocol, inner, options)
    };
    let wish = last
        .and_then(|addr| NonZeroU16::new(addr.port()))
        .unwrap_or(inner);
    let udp = map(InternetProtocol::Udp, wish).await?;
    let outer = udp.external_port();
    let tcp = map(InternetProtocol::Tcp, outer).await?;
    anyhow::ensure!(udp.lifetime().min(tcp.lifetime()) > 0, "it grants no time");
    if tcp.external_port() != outer {
        let other = tcp.external_port();
        tracing::warn!(%outer, %other, "the router maps TCP to another port than UDP; only UDP reaches this node");
    }
    Ok((
        (ip, outer.get()).into(),
        RouterLease::NatPmp(vec![udp, tcp]),
    ))
}

async fn map_by_upnp(
    inner: SocketAddr,
    choices: [u16; 2],
) -> anyhow::Result<(SocketAddr, RouterLease)> {
    let mut options = SearchOptions::default();
    options.bind_addr = SocketAddr::new(inner.ip(), 0);
    options.timeout = Some(SEARCH_TIME);
    let router = search_gateway(options).await?;
    let ip: IpAddr = router.get_external_ip().await?;
    check_outer_address(ip)?;
    let map = async |outer| {
        for protocol in UPNP_PROTOCOLS {
            match router
                .add_port(protocol, outer, inner, LEASE_S, "cellfs")
                .await
            {
                Err(AddPortError::OnlyPermanentLeasesSupported) => {
                    router.add_port(protocol, outer, inner, 0, "cellfs").await?;
                }
                added => added?,
            }
        }
        Ok::<_, AddPortError>(outer)
    };
    let outer = match map(choices[0]).await {
        Ok(outer) => outer,
        Err(_) => map(choices[1]).await?,
    };
    Ok((
        (ip, outer).into(),
        RouterLease::Upnp(Box::new(router), outer),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lease_is_renewed_halfway() {
        let pauses = [0, 60, LEASE_S].map(|granted_s| pause_before_renewal(granted_s).as_secs());
        assert_eq!(pauses, [1, 30, 120]);
    }

    #[test]
    fn the_router_is_that_of_the_cheapest_default_route() {
        let line = |to: &str, router: [u8; 4], metric: u32, mask: &str| {
            let router = u32::from_ne_bytes(router);
            format!("eth0\t{to}\t{router:08X}\t0003\t0\t0\t{metric}\t{mask}\t0\t0\t0\n")
        };
        let others = "Iface\tDestination\tGateway\n".to_owned()
            + &line("00000000", [0; 4], 0, "00000000")
            + &line("00000000", [10, 8, 0, 1], 0, "00000080");
        assert_eq!(find_router(&others), None);
        let routes = others
            + &line("00000000", [10, 0, 0, 1], 600, "00000000")
            + &line("00000000", [192, 168, 1, 1], 100, "00000000");
        assert_eq!(find_router(&routes), Some([192, 168, 1, 1].into()));
    }
}
