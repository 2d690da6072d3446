//! Machine resources: ports for nodes, and the CPU time and memory of a process.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Reserves a port against other tests until this process exits, even while its node is down.
fn reserve_port(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("cellfs-test-port-{port}"));
    match name.and_then(|name| UnixDatagram::bind_addr(&name)) {
        Ok(socket) => {
            std::mem::forget(socket);
            true
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => false,
        Err(error) => panic!("cannot reserve port {port}: {error}"),
    }
}

/// Returns a port that is free for UDP and TCP. The port is below the ephemeral range, so no
/// connection takes the port while a node is down.
pub fn free_port() -> u16 {
    loop {
        let n = getrandom::u32().expect("randomness");
        let port = 12_000 + u16::try_from(n % 18_000).expect("small");
        let at = (Ipv4Addr::LOCALHOST, port);
        if reserve_port(port) && TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok() {
            return port;
        }
    }
}

/// Returns the CPU seconds used by a process and its reaped children.
pub fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let rest = stat.rsplit_once(") ").map_or("", |(_, r)| r);
    let ticks: u32 = rest
        .split(' ')
        .skip(11)
        .take(4)
        .filter_map(|n| n.parse::<u32>().ok())
        .sum();
    f64::from(ticks) / 100.0
}

/// Returns the current and peak resident memory of a process in MiB.
pub fn memory_mib(pid: u32) -> (u64, u64) {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let of = |key: &str| {
        text.lines()
            .find_map(|l| l.strip_prefix(key))
            .and_then(|v| v.trim().trim_end_matches(" kB").parse::<u64>().ok())
            .unwrap_or(0)
            / 1024
    };
    (of("VmRSS:"), of("VmHWM:"))
}

/// The bytes that a process and its finished children have passed to system calls, also those for sockets and for FUSE.
#[derive(Clone, Copy, Debug)]
pub struct IoCount {
    pub read: u64,
    pub written: u64,
}

impl IoCount {
    pub fn of(pid: u32) -> Self {
        let text = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("the process runs");
        let field = |key: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(key));
            value.expect(key).trim().parse().expect("a number")
        };
        Self {
            read: field("rchar:"),
            written: field("wchar:"),
        }
    }

    /// Returns what has been added since this count.
    pub fn since(self, pid: u32) -> Self {
        let now = Self::of(pid);
        Self {
            read: now.read - self.read,
            written: now.written - self.written,
        }
    }
}
