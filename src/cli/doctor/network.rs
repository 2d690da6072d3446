//! The checks of `cellfs doctor` for the two ports and for the path to each member.
//!
//! The only connections go to the node's own port and to the addresses of members.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use cellfs_base::readable::format_count;
use cellfs_health::reports::NodeStatus;
use cellfs_replication::reports::{PeerState, PeerStatus};

use super::Finding;
use crate::cli::status::describe_path;

const PROBE_TIME: Duration = Duration::from_secs(3);
const PROBES_AT_ONCE: usize = 128;

fn probe_tcp(addr: SocketAddr) -> io::Result<()> {
    TcpStream::connect_timeout(&addr, PROBE_TIME).map(drop)
}

/// Checks that a node could listen.
pub(super) fn check_free_ports(listen: SocketAddr) -> [Finding; 2] {
    let binds = [
        ("udp", UdpSocket::bind(listen).map(drop)),
        ("tcp", TcpListener::bind(listen).map(drop)),
    ];
    binds.map(|(check, bound)| match bound {
        Ok(()) => Finding::green(check, format!("{listen} is free")),
        Err(error) => {
            let fix = match error.kind() {
                ErrorKind::AddrInUse => {
                    "find its user with `ss -tulpn`, or choose another port with --listen"
                }
                _ => "give --listen an address of this machine, and a port above 1023",
            };
            Finding::red(check, format!("cannot listen on {listen}: {error}"), fix)
        }
    })
}

pub(super) fn check_running_node(node: &NodeStatus) -> Vec<Finding> {
    let members: Vec<_> = node.members().collect();
    let mut findings = Vec::new();
    if let Ok(listen) = node.listen.parse() {
        findings.extend([check_udp(listen, &members), check_tcp(listen)]);
    }

    let (on_demand, others): (Vec<&PeerStatus>, Vec<_>) = members
        .into_iter()
        .partition(|member| member.path.as_deref() == Some("on-demand"));
    for batch in others.chunks(PROBES_AT_ONCE) {
        std::thread::scope(|scope| {
            let checks: Vec<_> = batch
                .iter()
                .map(|peer| scope.spawn(|| check_member(peer, node)))
                .collect();
            findings.extend(checks.into_iter().map(|check| {
                check
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }));
        });
    }
    if !on_demand.is_empty() {
        let count = format_count(on_demand.len() as u64, "more member is", "more members are");
        findings.push(Finding::green(
            "member",
            format!("{count} up, and dialled on demand"),
        ));
    }
    findings
}

fn check_udp(listen: SocketAddr, members: &[&PeerStatus]) -> Finding {
    let count = |paths: &[&str]| {
        members
            .iter()
            .filter(|member| {
                member
                    .path
                    .as_deref()
                    .is_some_and(|path| paths.contains(&path))
            })
            .count()
    };
    let is_elsewhere =
        |text: &&PeerStatus| parse_addr(text).is_some_and(|addr| !addr.ip().is_loopback());
    if listen.ip().is_loopback() && members.iter().any(is_elsewhere) {
        let message = format!("the node listens on {listen}, which no other machine can reach");
        return Finding::yellow(
            "udp",
            message,
            "start it with --listen 0.0.0.0, or without that flag",
        );
    }
    match (count(&["local", "direct"]), count(&["tcp"])) {
        (0, 0) => Finding::green(
            "udp",
            format!("listening on {listen}; no member is connected to test it"),
        ),
        (0, _) => {
            let fix = format!(
                "allow UDP to and from port {} in the firewalls on the way",
                listen.port()
            );
            Finding::yellow("udp", "no member answers by UDP", fix)
        }
        (count, _) => Finding::green(
            "udp",
            format!(
                "{listen} works with {}",
                format_count(count as u64, "member", "members")
            ),
        ),
    }
}

fn check_tcp(listen: SocketAddr) -> Finding {
    // Linux takes the wildcard address for this machine.
    match probe_tcp(listen) {
        Ok(()) => Finding::green(
            "tcp",
            format!("{listen} accepts connections from this machine"),
        ),
        Err(error) => {
            let fix = format!(
                "allow TCP port {} in this machine's firewall",
                listen.port()
            );
            Finding::yellow("tcp", format!("cannot connect to {listen}: {error}"), fix)
        }
    }
}

fn parse_addr(peer: &PeerStatus) -> Option<SocketAddr> {
    peer.addr.as_ref()?.parse().ok()
}

fn check_member(peer: &PeerStatus, node: &NodeStatus) -> Finding {
    let name = &peer.name;
    let path = describe_path(peer, &node.peers)
        .unwrap_or_else(|| "not seen since this node started".to_owned());
    let round_trip = peer
        .rtt_ms
        .map(|ms| format!(", {ms} ms"))
        .unwrap_or_default();
    let message = format!("{name}: {path}{round_trip}");
    let yellow =
        |more: &str, fix: &str| Finding::yellow("member", format!("{message}; {more}"), fix);
    let Some(addr) = parse_addr(peer) else {
        return if peer.state == PeerState::Connected {
            Finding::green("member", message)
        } else {
            yellow("no address is known", "name one: cellfs serve --join HOST")
        };
    };
    let port = peer.port.unwrap_or_else(|| addr.port());
    match peer.path.as_deref() {
        Some("forwarded") => Finding {
            fix: Some(
                "for a faster, direct path, use --port-mapping or a forwarded port on one side"
                    .to_owned(),
            ),
            ..Finding::green("member", message)
        },
        Some("tcp") => yellow(
            "UDP does not pass",
            &format!("allow UDP to and from the port of {name}"),
        ),
        Some("local") if probe_tcp(addr).is_err() => yellow(
            "its TCP port is closed, which slows large files",
            &format!("allow TCP port {port} in the firewall of {name}"),
        ),
        Some(_) => Finding::green("member", message),
        None => match probe_tcp(addr).map_err(|error| error.kind()) {
            Ok(()) => yellow(
                &format!("{addr} answers, but makes no link"),
                "run `cellfs doctor` there; one of the two may be paused, or another program has that address",
            ),
            Err(ErrorKind::ConnectionRefused) => yellow(
                &format!("the machine at {addr} is up, but refuses the port"),
                &format!(
                    "start cellfs on {name}, or allow UDP and TCP port {port} in its firewall"
                ),
            ),
            Err(_) if peer.state == PeerState::Alive => yellow(
                "other members have reached it lately, but none forwards to it",
                &format!(
                    "if this lasts, remove --forward=false on the members between this node and {name}"
                ),
            ),
            Err(_) => yellow(
                &format!("{addr} does not answer"),
                &format!(
                    "switch {name} on, and allow UDP and TCP port {port} there. For a new address, use --join HOST. \
                     Behind two routers, add a member that both reach"
                ),
            ),
        },
    }
}
