//! Binds the node's TCP port at the start.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_interfaces::http;
use cellfs_network::peers::fetch_node_info;

/// How long the program that has the port may take to say that it is a node.
const OWN_PORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The TCP port. It is bound first, so that a wrong address or certificate costs no ticket.
pub(super) struct HttpPort {
    pub(super) listener: tokio::net::TcpListener,
    pub(super) tls: Option<Arc<http::PortCertificate>>,
}

impl HttpPort {
    pub(super) async fn bind(options: &NodeOptions) -> CommandResult<Self> {
        let tls = match &options.tls {
            Some(files) => Some(http::PortCertificate::load(files.clone())?),
            None => None,
        };
        let listener = match http::bind(options.listen).await {
            Ok(listener) => listener,
            Err(error) => return Err(explain_bind_failure(error).await),
        };
        Ok(Self { listener, tls })
    }
}

/// Says so if another node of cellfs has the port.
async fn explain_bind_failure(error: http::HttpBindError) -> CommandError {
    let mut addr = error.addr;
    let is_taken = error.source.kind() == std::io::ErrorKind::AddrInUse;
    let mut failure = CommandError::from(error);
    if addr.ip().is_unspecified() {
        addr.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    if is_taken
        && fetch_node_info(&addr.to_string(), None, OWN_PORT_TIMEOUT)
            .await
            .is_ok()
    {
        failure.what = format!(
            "TCP port {} is taken by another cellfs node on this machine",
            addr.port()
        );
    }
    failure
}
