//! Lets a service wait for a listen address that the machine gets only later, as from a VPN.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_control::readiness::{ReadinessReporter, is_service};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn is_missing(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Returns once the machine has the addresses. A command does not wait, because its user may have mistyped one.
pub(super) async fn await_listen_addresses(options: &NodeOptions, readiness: &ReadinessReporter) {
    let addresses = [Some(options.listen), options.ssh.listen];
    for ip in addresses.iter().flatten().map(std::net::SocketAddr::ip) {
        if !is_service() || !is_missing(ip) {
            continue;
        }
        readiness.note(format!("waiting until this machine has the address {ip}"));
        while is_missing(ip) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
