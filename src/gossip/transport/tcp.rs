//! Frames over TLS on TCP. Each frame follows its length (u16, big endian).
//!
//! A dialler first sends the port that it listens on, because its source port says nothing.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::pool::{ConnectionPool, IDLE_MAX};

/// TCP would retry unacknowledged data for a quarter of an hour, with ever longer pauses.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(8);

/// Sends small frames at once, and gives a dead connection up early.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
    stream.set_nodelay(true)
}

pub(super) async fn dial(
    config: Arc<ClientConfig>,
    local: SocketAddr,
    to: SocketAddr,
) -> io::Result<TlsStream<TcpStream>> {
    let socket = match to {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if !local.ip().is_unspecified() {
        // The peer takes the source address for the address that this node listens on.
        socket.bind(SocketAddr::new(local.ip(), 0))?;
    }

    let stream = socket.connect(to).await?;
    configure(&stream)?;
    let name = ServerName::from(to.ip());
    let mut stream = TlsConnector::from(config).connect(name, stream).await?;
    stream.write_u16(local.port()).await?;
    stream.flush().await?;
    Ok(stream.into())
}

/// Returns whether [`dial`] failed because the other end has another key.
pub(super) fn is_wrong_key(error: &io::Error) -> bool {
    let denied = rustls::Error::from(CertificateError::ApplicationVerificationFailure);
    error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&denied)
}

/// Completes the handshake, and returns the address that the dialler listens on.
pub(super) async fn accept(
    config: Arc<ServerConfig>,
    stream: TcpStream,
) -> io::Result<(SocketAddr, TlsStream<TcpStream>)> {
    configure(&stream)?;
    let ip = stream.peer_addr()?.ip().to_canonical();
    let mut stream = TlsAcceptor::from(config).accept(stream).await?;
    let port = stream.read_u16().await?;
    Ok((SocketAddr::new(ip, port), stream.into()))
}

/// Carries frames in both directions until the connection ends.
pub(super) async fn run(
    pool: &ConnectionPool,
    peer: SocketAddr,
    stream: TlsStream<TcpStream>,
    queue: mpsc::Receiver<Bytes>,
) {
    let error = exchange(stream, queue, IDLE_MAX, |frame| pool.deliver(peer, frame)).await;
    tracing::debug!(target: "cellfs::gossip::transport::tcp", %peer, %error, "a TCP connection ended");
}

/// Writes the queue to a stream and delivers the frames that arrive. Returns why the stream ended.
pub async fn exchange<F: Future<Output = ()>>(
    stream: impl AsyncRead + AsyncWrite,
    mut queue: mpsc::Receiver<Bytes>,
    idle_max: Duration,
    deliver: impl Fn(Bytes) -> F,
) -> io::Error {
    let (mut reader, writer) = tokio::io::split(stream);
    let mut writer = BufWriter::with_capacity(16 << 10, writer);
    let activity = Notify::new();
    let write = async {
        while let Some(frame) = queue.recv().await {
            let length = u16::try_from(frame.len()).map_err(io::Error::other)?;
            writer.write_u16(length).await?;
            writer.write_all(&frame).await?;
            if queue.is_empty() {
                writer.flush().await?;
            }
            activity.notify_one();
        }
        std::future::pending().await
    };
    let read = async {
        loop {
            let mut frame = vec![0; reader.read_u16().await?.into()];
            reader.read_exact(&mut frame).await?;
            activity.notify_one();
            deliver(frame.into()).await;
        }
    };
    let idle = async { while timeout(idle_max, activity.notified()).await.is_ok() {} };
    let Err(error): io::Result<std::convert::Infallible> = tokio::select! {
        failure = write => failure,
        failure = read => failure,
        () = idle => Err(io::ErrorKind::TimedOut.into()),
    };
    error
}
