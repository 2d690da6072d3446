//! The public `GET /v1/node` response, and the joiner's client for the endpoint.
//!
//! Invariants: the response holds only the node id, the addresses and the protocol version. The
//! client limits the response by twice the timeout of a dial and [`INFO_BYTES_MAX`]. The response is
//! untrusted and only selects the node to dial.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::config::TcpProxy;
use cellfs_base::id::NodeId;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::ticket::{ADDRS_MAX, distinct_addrs};
use crate::peers::connections::http_proxy;
use crate::peers::error::PeersError;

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
    ways.extend(proxy.map(|proxy| limit_time(limit, fetch_through(proxy, host).boxed())));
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
    stream: TcpStream,
    known: Vec<SocketAddr>,
) -> io::Result<DiscoveredNode> {
    let body = request_info(host, stream).await?;
    let info: NodeInfo = serde_json::from_slice(&body).map_err(|_| not_a_node())?;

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

/// Keeps the text of a socket's error. Any other failure means that the server is not a node.
fn explain_failure(error: &hyper::Error) -> io::Error {
    error
        .source()
        .and_then(|cause| cause.downcast_ref::<io::Error>())
        .and_then(io::Error::raw_os_error)
        .map_or_else(not_a_node, io::Error::from_raw_os_error)
}

/// Sends the request, and returns the body of a successful response with a `Content-Length`.
async fn request_info(host: &str, stream: impl AsyncRead + AsyncWrite) -> io::Result<Bytes> {
    let request = Request::get("/v1/node")
        .header(header::HOST, host)
        .header(header::ACCEPT, "application/json")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;

    let failed = |error: hyper::Error| explain_failure(&error);
    let (reader, writer) = tokio::io::split(stream);
    let limited = TokioIo::new(tokio::io::join(reader.take(INFO_BYTES_MAX), writer));
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .handshake(limited)
        .await
        .map_err(failed)?;

    let response = sender.send_request(request);
    let read_body = async {
        let response = response.await.map_err(failed)?;
        if response.status() != StatusCode::OK
            || !response.headers().contains_key(header::CONTENT_LENGTH)
        {
            return Err(not_a_node());
        }
        let body = response.into_body().collect().await.map_err(failed)?;
        Ok(body.to_bytes())
    };

    // The connection gets no task of its own, so that a timeout closes the socket.
    let drive = async {
        let _the_response_reports_failures = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        body = read_body => body,
        never = drive => never,
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::timeouts::DIAL;
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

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

    fn receive(answer: &[u8]) -> io::Result<Bytes> {
        let (client, mut server) = tokio::io::duplex(1024);
        let respond = async move {
            let _ = server.read_u8().await;
            let _ = server.write_all(answer).await;
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let (body, ()) =
            runtime.block_on(futures::future::join(request_info("host", client), respond));
        body
    }

    proptest! {
        #[test]
        fn arbitrary_responses_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = receive(&bytes);
            let mut framed = b"HTTP/1.1 200 OK\r\n".to_vec();
            framed.extend(bytes);
            let _ = receive(&framed);
        }
    }
}
