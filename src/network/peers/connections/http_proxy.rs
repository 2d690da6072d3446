//! Opens TCP connections through an HTTP proxy, with `CONNECT`.

use std::error::Error as _;
use std::io;

use cellfs_base::config::TcpProxy;
use data_encoding::BASE64;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use tokio::net::TcpStream;
use tower_service::Service as _;

/// Connects to `HOST:PORT`. The proxy resolves the name.
pub(crate) async fn connect(proxy: &TcpProxy, target: &str) -> io::Result<TcpStream> {
    let parse = |host: &str| format!("http://{host}").parse().map_err(io::Error::other);
    let mut tunnel = Tunnel::new(parse(&proxy.host)?, HttpConnector::new());
    if let Some(credentials) = &proxy.credentials {
        let header = format!("Basic {}", BASE64.encode(credentials.0.as_bytes()));
        tunnel = tunnel.with_auth(header.parse().map_err(io::Error::other)?);
    }
    let stream = tunnel.call(parse(target)?).await.map_err(|error| {
        let causes = std::iter::successors(error.source(), |cause| (*cause).source());
        let cause = causes
            .last()
            .map_or_else(|| error.to_string(), ToString::to_string);
        io::Error::other(format!(
            "the proxy {}: {cause} (check its address and password, and that it allows CONNECT to {target})",
            proxy.host
        ))
    })?;
    Ok(stream.into_inner())
}
