//! The public `GET /v1/node` response, and the joiner's client for the endpoint.
//!
//! Invariants: the response holds only the node id, the addresses and the protocol version. The
//! client limits the response by twice the timeout of a dial and [`INFO_BYTES_MAX`]. The response is
//! untrusted and only selects the node to dial.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::error::PeersError;
use super::http_proxy;
use super::ticket::{ADDRS_MAX, distinct_addrs};
use crate::base::config::TcpProxy;
use crate::base::id::NodeId;

/// Maximum response size, including headers.
const INFO_BYTES_MAX: u64 = 16 << 10;
/// Maximum number of addresses tried per host.
const HOST_ADDRS_MAX: usize = 8;
/// The wait for a name that a proxy has resolved already.
const LOOKUP_TIME: Duration = Duration::from_secs(1);

/// The response to `GET /v1/node`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node id, in hex.
    pub node: String,
    /// The node's UDP addresses.
    pub addresses: Vec<SocketAddr>,
    /// Version of the peer protocol.
    pub protocol: u16,
}

/// A node found at a host.
#[derive(Debug, Clone)]
pub struct DiscoveredNode {
    /// The node's id.
    pub node: NodeId,
    /// The responding address, followed by the advertised addresses.
    pub addrs: Vec<SocketAddr>,
    /// The node's peer protocol version.
    pub protocol: u16,
}

/// Fetches the identity of the node at `host:port` over TCP.
///
/// # Errors
/// Fails on a timeout or if the server is not a cellfs node.
pub async fn fetch_node_info(
    host: &str,
    proxy: Option<&TcpProxy>,
    dial_timeout: Duration,
) -> Result<DiscoveredNode, PeersError> {
    let unreachable = |why: String| PeersError::Unreachable {
        what: host.to_owned(),
        why,
    };
    // The connection and the request take a round trip each.
    let limit = 2 * dial_timeout;
    let mut ways = FuturesUnordered::new();
    ways.push(limit_time(limit, fetch(host).boxed()));
    ways.extend(proxy.map(|it| limit_time(limit, fetch_through(it, host).boxed())));
    let mut failures = Vec::new();
    while let Some(fetched) = ways.next().await {
        match fetched {
            Ok(found) => return Ok(found),
            Err(why) => failures.push(why),
        }
    }
    Err(unreachable(failures.join("; ")))
}

async fn limit_time(
    limit: Duration,
    way: BoxFuture<'_, io::Result<DiscoveredNode>>,
) -> Result<DiscoveredNode, String> {
    let fetched = timeout(limit, way).await;
    let fetched = fetched.map_err(|_| format!("no answer in {} s", limit.as_secs()))?;
    fetched.map_err(|error| error.to_string())
}

async fn fetch(host: &str) -> io::Result<DiscoveredNode> {
    let addrs = lookup_host(host).await?.take(HOST_ADDRS_MAX);
    let mut last = io::Error::other("the name has no address");
    // All at once: an address that drops packets must not use up the time of the others.
    let ask =
        |addr| async move { discover(host, TcpStream::connect(addr).await?, vec![addr]).await };
    let mut answers: FuturesUnordered<_> = addrs.map(ask).collect();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(found) => return Ok(found),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn fetch_through(proxy: &TcpProxy, host: &str) -> io::Result<DiscoveredNode> {
    let stream = http_proxy::connect(proxy, host).await?;
    // Often only the proxy can resolve names. The node's own addresses must then do.
    let resolved = timeout(LOOKUP_TIME, lookup_host(host)).await;
    let addrs = resolved
        .into_iter()
        .flatten()
        .flatten()
        .take(HOST_ADDRS_MAX)
        .collect();
    discover(host, stream, addrs).await
}

/// Asks the node at the other end of `stream`, which has one of the addresses `known`.
async fn discover(
    host: &str,
    mut stream: TcpStream,
    known: Vec<SocketAddr>,
) -> io::Result<DiscoveredNode> {
    let request = format!(
        "GET /v1/node HTTP/1.1\r\nHost: {host}\r\nAccept: application/json\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let (mut bytes, mut limited) = (Vec::new(), stream.take(INFO_BYTES_MAX));
    let info: NodeInfo = loop {
        if let Some(body) = parse_body(&bytes)? {
            break serde_json::from_slice(body).map_err(|_| not_a_node())?;
        }
        if limited.read_buf(&mut bytes).await? == 0 {
            return Err(not_a_node());
        }
    };
    let malformed = |_| io::Error::other("its node id is malformed");
    Ok(DiscoveredNode {
        node: info.node.parse().map_err(malformed)?,
        addrs: distinct_addrs(known.iter().chain(&info.addresses), ADDRS_MAX),
        protocol: info.protocol,
    })
}

fn not_a_node() -> io::Error {
    io::Error::other("it does not answer as a cellfs node")
}

/// Returns the body of a response with a `Content-Length`, or `None` if the response is incomplete.
///
/// Implements only the subset of HTTP/1.1 needed here.
fn parse_body(bytes: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some(end) = bytes.windows(4).position(|w| w == b"\r\n\r\n") else {
        return Ok(None);
    };
    let (head, rest) = bytes.split_at(end + 4);
    let head = std::str::from_utf8(head).map_err(|_| not_a_node())?;
    let (status, headers) = head.split_once("\r\n").unwrap_or((head, ""));
    if !(status.starts_with("HTTP/1.1 200") || status.starts_with("HTTP/1.0 200")) {
        return Err(not_a_node());
    }
    let length = headers
        .split("\r\n")
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        .and_then(|(_, value)| value.trim().parse::<usize>().ok())
        .ok_or_else(not_a_node)?;
    Ok(rest.get(..length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::timeouts::DIAL;
    use proptest::prelude::*;
    use tokio::net::TcpListener;

    async fn serve(answer: Vec<u8>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = [0; 512];
                let _ = stream.read(&mut head).await;
                let _ = stream.write_all(&answer).await;
            }
        });
        addr
    }

    #[tokio::test]
    async fn discovery_accepts_only_cellfs_nodes() {
        let node = NodeId([5; 32]);
        let json = serde_json::to_string(&NodeInfo {
            node: node.to_string(),
            addresses: vec!["10.0.0.1:7".parse().unwrap()],
            protocol: 1,
        })
        .unwrap();
        let good = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{json}",
            json.len()
        );
        let addr = serve(good.into_bytes()).await;
        let found = fetch_node_info(&addr.to_string(), None, DIAL)
            .await
            .unwrap();
        assert_eq!((found.node, found.protocol), (node, 1));
        assert_eq!(found.addrs, [addr, "10.0.0.1:7".parse().unwrap()]);
        for bad in [
            &b""[..],
            b"SSH-2.0-x\r\n\r\n",
            b"HTTP/1.1 404 Not Found\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
            b"HTTP/1.1 200 OK\r\n\r\n{}",
            &[b'a'; 20_000],
        ] {
            let addr = serve(bad.to_vec()).await;
            let error = fetch_node_info(&addr.to_string(), None, DIAL)
                .await
                .unwrap_err();
            assert!(error.to_string().contains("port is open"), "{error}");
        }
        assert!(fetch_node_info("127.0.0.1:1", None, DIAL).await.is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_responses_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse_body(&bytes);
            let mut framed = b"HTTP/1.1 200 OK\r\n".to_vec();
            framed.extend(bytes);
            let _ = parse_body(&framed);
        }
    }
}
