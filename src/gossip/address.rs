//! Finds the address to advertise for a node that listens on all interfaces.
//!
//! The address from which the machine reaches a seed comes first. Otherwise a private address is
//! preferred, as in memberlist. No packet is sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Returns an address of this machine at which a socket on the wildcard `listen` can be reached.
pub(crate) fn find_own_address(listen: IpAddr, seeds: &[SocketAddr]) -> Option<IpAddr> {
    let interfaces = if_addrs::get_if_addrs()
        .inspect_err(|error| tracing::warn!(target: "cellfs::gossip::address", %error, "cannot list the network interfaces"));
    let interfaces = interfaces.into_iter().flatten();
    let interfaces = interfaces.filter(if_addrs::Interface::is_oper_up);
    let interfaces: Vec<_> = interfaces.map(|interface| interface.ip()).collect();
    let routes: Vec<_> = seeds.iter().filter_map(source_address).collect();
    choose_address(listen, &routes, &interfaces)
}

/// Asks the routing table for the source address of packets to `seed`.
fn source_address(seed: &SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match seed {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(seed).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Chooses among the source addresses of the routes to the seeds, and the interfaces' addresses.
fn choose_address(listen: IpAddr, routes: &[IpAddr], interfaces: &[IpAddr]) -> Option<IpAddr> {
    // A socket on `::` also takes IPv4. A link-local IPv6 address means nothing on another machine.
    let is_usable = |ip: &&IpAddr| match ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => listen.is_ipv6() && !ip.is_unicast_link_local(),
    };
    let rank = |ip: &&IpAddr| {
        let (is_link_local, is_private) = match ip {
            IpAddr::V4(ip) => (ip.is_link_local(), ip.is_private()),
            IpAddr::V6(ip) => (false, ip.is_unique_local()),
        };
        (is_link_local, ip.is_ipv6() != listen.is_ipv6(), !is_private)
    };
    let is_external = |ip: &&IpAddr| is_usable(ip) && !ip.is_loopback();
    let chosen = routes.iter().find(is_external);
    let chosen = chosen.or_else(|| interfaces.iter().filter(is_external).min_by_key(rank));
    // Loopback serves only a group that is known to be on this machine.
    chosen.or_else(|| routes.iter().find(is_usable)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_route_to_a_seed_comes_first_and_then_a_private_address() {
        let parse =
            |list: &str| Vec::from_iter(list.split_whitespace().map(|a| a.parse().unwrap()));
        let all = "127.0.0.1 169.254.0.9 203.0.113.5 10.0.0.5 172.17.0.1 fe80::1 2001:db8::5";
        for (listen, routes, interfaces, expected) in [
            ("0.0.0.0", "203.0.113.5", all, "203.0.113.5"),
            ("0.0.0.0", "", all, "10.0.0.5"),
            ("0.0.0.0", "127.0.0.1 2001:db8::5", all, "10.0.0.5"),
            ("0.0.0.0", "", "169.254.0.9 203.0.113.5", "203.0.113.5"),
            ("0.0.0.0", "127.0.0.1", "127.0.0.1", "127.0.0.1"),
            ("0.0.0.0", "", "127.0.0.1 2001:db8::5", ""),
            ("::", "", all, "2001:db8::5"),
            ("::", "", "::1 fe80::1 10.0.0.5", "10.0.0.5"),
        ] {
            let chosen = choose_address(parse(listen)[0], &parse(routes), &parse(interfaces));
            assert_eq!(chosen, parse(expected).pop(), "{routes}; {interfaces}");
        }
    }
}
