//! Orders the machine's own addresses by how likely another machine reaches them.
//!
//! Tickets and greetings have room for few addresses, and a host of containers has one for each of its bridges.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use if_addrs::IfAddr;

/// Addresses that only a default route leads to. They are reserved for documentation.
const FAR_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
/// How programs begin the names of their networks for containers and virtual machines.
const GUEST_INTERFACES: [&str; 8] = [
    "docker", "br-", "veth", "virbr", "cni", "podman", "lxc", "lxd",
];

/// Where an address leads, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    /// No interface has the address: a router has mapped it, or a member has seen it.
    Outside,
    DefaultRoute,
    OtherNetwork,
    /// The machine has the first address of the network, so it is probably that network's router.
    OwnNetwork,
    GuestNetwork,
    Loopback,
}

/// An address of an interface.
struct InterfaceAddress {
    name: String,
    ip: IpAddr,
    /// The bits of the address that follow the network's prefix.
    host: u128,
}

fn rank(ip: IpAddr, sources: &[IpAddr], interfaces: &[InterfaceAddress]) -> AddressRank {
    let is_guest = |name: &str| GUEST_INTERFACES.iter().any(|start| name.starts_with(start));
    match interfaces.iter().find(|interface| interface.ip == ip) {
        _ if ip.is_loopback() => AddressRank::Loopback,
        _ if sources.contains(&ip) => AddressRank::DefaultRoute,
        Some(interface) if interface.host == 1 && is_guest(&interface.name) => {
            AddressRank::GuestNetwork
        }
        Some(interface) if interface.host == 1 => AddressRank::OwnNetwork,
        Some(_) => AddressRank::OtherNetwork,
        None => AddressRank::Outside,
    }
}

/// Returns the address from which the machine would send to `far`. Connecting sends nothing.
fn find_source(far: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match far {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((far, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn list_interfaces() -> Vec<InterfaceAddress> {
    let describe = |interface: if_addrs::Interface| InterfaceAddress {
        ip: interface.ip(),
        host: match &interface.addr {
            IfAddr::V4(addr) => (addr.ip & !addr.netmask).to_bits().into(),
            IfAddr::V6(addr) => (addr.ip & !addr.netmask).to_bits(),
        },
        name: interface.name,
    };
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.into_iter().map(describe).collect()
}

/// Sorts addresses of this machine, best first.
pub(crate) fn sort_by_routes(addrs: &mut [SocketAddr]) {
    let sources: Vec<IpAddr> = FAR_ADDRESSES.into_iter().filter_map(find_source).collect();
    let interfaces = list_interfaces();
    addrs.sort_by_key(|addr| (rank(addr.ip(), &sources, &interfaces), !addr.is_ipv4()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_networks_come_before_those_of_containers() {
        let expected = [
            ("eth0", "192.168.9.1", 1),
            ("eth1", "192.168.1.10", 10),
            ("wg0", "192.168.0.1", 1),
            ("br-5f2a", "172.18.0.1", 1),
            ("lo", "127.0.0.1", 1),
        ];
        let interfaces = expected.map(|(name, ip, host)| InterfaceAddress {
            name: name.to_owned(),
            ip: ip.parse().unwrap(),
            host,
        });
        let sources = [interfaces[0].ip];
        let ranks = interfaces
            .each_ref()
            .map(|interface| rank(interface.ip, &sources, &interfaces));
        assert!(ranks.is_sorted_by(|a, b| a < b), "{ranks:?}");
        let mapped = "198.51.100.7".parse().unwrap();
        assert!(rank(mapped, &sources, &interfaces) < ranks[0]);
    }
}
