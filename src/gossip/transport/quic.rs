//! Frames over QUIC: a datagram for each small frame, and a stream for each large frame.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use noq::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use noq::{AckFrequencyConfig, Connection, Endpoint, EndpointConfig, TransportConfig, VarInt};
use noq_proto::RandomConnectionIdGenerator;
use ring::hmac;
use tokio::sync::mpsc;
use tokio_rustls::rustls::{AlertDescription, ClientConfig, ServerConfig};

use super::FRAME_BYTES_MAX;
use super::pool::{ConnectionPool, IDLE_MAX};

/// Large frames in flight on one connection.
const STREAMS_MAX: u16 = 32;
/// The delay of acknowledgements that a node asks for. noq grants at most one round trip, or 25 ms
/// if that is longer.
const ACK_DELAY: Duration = Duration::from_millis(1_100);

/// Creates an endpoint that dials and accepts on one socket.
pub(super) fn endpoint(
    socket: UdpSocket,
    client: &ClientConfig,
    server: &ServerConfig,
    seed: &[u8; 32],
) -> io::Result<Endpoint> {
    let mut acks = AckFrequencyConfig::default();
    acks.max_ack_delay(Some(ACK_DELAY))
        .ack_eliciting_threshold(VarInt::from_u32(4));
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(STREAMS_MAX.into())
        .max_idle_timeout(IDLE_MAX.try_into().ok())
        .initial_rtt(Duration::from_millis(100))
        .mtu_discovery_config(None)
        .ack_frequency_config(Some(acks));
    let transport = Arc::new(transport);
    let server = QuicServerConfig::try_from(server.clone()).map_err(io::Error::other)?;
    let mut server = noq::ServerConfig::with_crypto(Arc::new(server));
    server.transport_config(transport.clone()).max_incoming(256);
    let client = QuicClientConfig::try_from(client.clone()).map_err(io::Error::other)?;
    let mut client = noq::ClientConfig::new(Arc::new(client));
    client.transport_config(transport);

    // With the same reset key, and connection ids that need no key, a restarted node can tell its
    // peers that their old connections are dead.
    let group_key = hmac::Key::new(hmac::HMAC_SHA256, seed);
    let reset_key = hmac::sign(&group_key, socket.local_addr()?.to_string().as_bytes());
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, reset_key.as_ref());
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(Arc::new(|| Box::new(RandomConnectionIdGenerator::new(8))));
    let endpoint = Endpoint::new(config, Some(server), socket, Arc::new(noq::TokioRuntime))?;
    endpoint.set_default_client_config(client);
    Ok(endpoint)
}

pub(super) async fn dial(endpoint: &Endpoint, to: SocketAddr) -> io::Result<Connection> {
    // The raw public key identifies the peer, so the name does not matter.
    let connecting = endpoint.connect(to, "gossip").map_err(io::Error::other)?;
    Ok(connecting.await?)
}

/// Returns whether [`dial`] failed because the other end has another key.
pub(super) fn is_wrong_key(error: &io::Error) -> bool {
    let denied = noq::TransportErrorCode::crypto(AlertDescription::AccessDenied.into());
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(noq::ConnectionError::TransportError(error)) if error.code == denied)
}

/// Carries frames in both directions until the connection ends.
pub(super) async fn run(
    pool: &ConnectionPool,
    peer: SocketAddr,
    connection: Connection,
    mut queue: mpsc::Receiver<Bytes>,
) {
    let write = async {
        while let Some(frame) = queue.recv().await {
            if connection.max_datagram_size() >= Some(frame.len()) {
                connection.send_datagram_wait(frame).await.ok()?;
            } else {
                let mut stream = connection.open_uni().await.ok()?;
                stream.write_all(&frame).await.ok()?;
            }
        }
        std::future::pending::<Option<()>>().await
    };
    let read_datagrams = async {
        while let Ok(frame) = connection.read_datagram().await {
            pool.deliver(peer, frame).await;
        }
    };
    let accept = |()| async { Some((connection.accept_uni().await.ok()?, ())) };
    let streams = futures::stream::unfold((), accept);
    let read_streams = streams.for_each_concurrent(None, |mut stream| async move {
        if let Ok(frame) = stream.read_to_end(FRAME_BYTES_MAX).await {
            pool.deliver(peer, frame.into()).await;
        }
    });
    tokio::select! {
        _ = write => {}
        () = read_datagrams => {}
        () = read_streams => {}
    }
}
