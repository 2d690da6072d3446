//! A request and response on a bulk connection, as two streams with QUIC-like semantics.
//!
//! Invariants: a reader reaching the end has read every written byte. A connection is reused only
//! if request and response ended cleanly. Otherwise the connection is closed and the peer sees a
//! truncated stream. Writes are buffered until the buffer is full, flushed or finished, so only the
//! last TLS record is small. The module runs no tasks.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use cellfs_base::sync::lock;
use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// The socket below TLS. Buffered, because TLS reads only a few kilobytes at a time.
pub(crate) type BufferedSocket = BufReader<TcpStream>;

/// Size of the socket read buffer.
const IN_BYTES: usize = 128 << 10;
/// Size of the write buffer: a frame including the header.
const OUT_BYTES: usize = 128 << 10;
/// TCP keepalive interval. A connection fails after `UNREACHABLE_MS` without an acknowledgement.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const UNREACHABLE_MS: u32 = 4_000;
/// Size of a frame's length prefix. A zero length ends the stream.
const HEAD_BYTES: usize = 4;

/// Chooses BBR for a socket to another machine, because Cubic uses a fraction of a lossy link. The
/// kernel may lack BBR, or allow it only to root.
pub(crate) fn tolerate_loss(socket: &TcpStream) {
    if socket
        .peer_addr()
        .is_ok_and(|addr| !addr.ip().to_canonical().is_loopback())
        && let Err(error) = sockopt::set_tcp_congestion(socket, "bbr")
    {
        tracing::debug!(%error, "TCP keeps the kernel's congestion control");
    }
}

/// Prepares a socket for TLS, with short timeouts to detect an unreachable peer quickly.
pub(crate) fn configure_socket(socket: TcpStream) -> io::Result<BufferedSocket> {
    socket.set_nodelay(true)?;
    tolerate_loss(&socket);
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(&socket, UNREACHABLE_MS)?;
    Ok(BufReader::with_capacity(IN_BYTES, socket))
}

/// The bytes that the bulk connections of a link have carried.
#[derive(Debug, Default)]
pub(crate) struct BulkTraffic {
    pub(crate) received: AtomicU64,
    pub(crate) sent: AtomicU64,
}

/// An authenticated TLS connection to a member.
#[derive(Debug)]
pub(crate) struct BulkConnection {
    tls: Box<TlsStream<BufferedSocket>>,
    /// The frame being filled, or being sent from offset `out_at`.
    out: Vec<u8>,
    out_at: usize,
    is_frame_ready: bool,
    /// The local side has finished writing for the current request.
    write_finished: bool,
    head: [u8; HEAD_BYTES],
    head_len: usize,
    /// Unread bytes of the current frame.
    left: u32,
    /// The peer has finished writing.
    read_finished: bool,
    traffic: Arc<BulkTraffic>,
}

impl BulkConnection {
    pub(crate) fn new(mut tls: TlsStream<BufferedSocket>, traffic: Arc<BulkTraffic>) -> Self {
        match &mut tls {
            TlsStream::Client(s) => s.get_mut().1.set_buffer_limit(Some(OUT_BYTES)),
            TlsStream::Server(s) => s.get_mut().1.set_buffer_limit(Some(OUT_BYTES)),
        }
        Self {
            tls: Box::new(tls),
            out: vec![0; HEAD_BYTES],
            out_at: 0,
            is_frame_ready: false,
            write_finished: false,
            head: [0; HEAD_BYTES],
            head_len: 0,
            left: 0,
            read_finished: false,
            traffic,
        }
    }

    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.write_finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.is_frame_ready {
            ready!(self.poll_send(cx))?;
        }
        if self.out.capacity() < OUT_BYTES && self.out.len() + bytes.len() > OUT_BYTES / 2 {
            self.out.reserve_exact(OUT_BYTES - self.out.len());
        }

        let n = bytes.len().min(OUT_BYTES - self.out.len());
        self.out.extend_from_slice(&bytes[..n]);
        if self.out.len() == OUT_BYTES {
            self.finish_frame();
            // The next write sends any remainder first.
            let _sent_or_pending = self.poll_send(cx)?;
        }
        Poll::Ready(Ok(n))
    }

    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_frame_ready && self.out.len() > HEAD_BYTES {
            self.finish_frame();
        }
        if self.is_frame_ready {
            return self.poll_send(cx);
        }
        Poll::Ready(Ok(()))
    }

    /// Completes the buffered frame by filling in the length.
    fn finish_frame(&mut self) {
        let len = u32::try_from(self.out.len() - HEAD_BYTES).unwrap_or(0);
        if len == 0 {
            self.out.clear();
        } else if let Some(head) = self.out.first_chunk_mut() {
            *head = len.to_le_bytes();
        }
        self.is_frame_ready = true;
    }

    /// Ends the outgoing stream and sends as much as possible without blocking. A read or
    /// `complete_exchange` sends the rest.
    fn finish(&mut self) {
        if self.write_finished {
            return;
        }
        self.write_finished = true;
        if !self.is_frame_ready {
            self.finish_frame();
        }
        self.out.extend_from_slice(&[0; HEAD_BYTES]);
        // The next read or `complete_exchange` reports any error.
        let _ = self.poll_send(&mut Context::from_waker(Waker::noop()));
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self.out.get(self.out_at..).filter(|r| !r.is_empty()) {
            match ready!(Pin::new(&mut *self.tls).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => self.out_at += n,
            }
        }
        ready!(Pin::new(&mut *self.tls).poll_flush(cx))?;
        let sent = &self.traffic.sent;
        sent.fetch_add(self.out.len() as u64, Ordering::Relaxed);
        self.out.clear();
        self.out.extend_from_slice(&[0; HEAD_BYTES]);
        self.out_at = 0;
        self.is_frame_ready = false;
        Poll::Ready(Ok(()))
    }

    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The writer has finished, so the reader must send the remaining output.
        if self.write_finished && self.is_frame_ready {
            let _sent_or_pending = self.poll_send(cx)?;
        }
        ready!(self.poll_head(cx))?;
        let most = to.remaining().min(self.left as usize);
        if most == 0 {
            return Poll::Ready(Ok(()));
        }

        let mut part = ReadBuf::new(to.initialize_unfilled_to(most));
        let n = ready!(self.poll_some(cx, &mut part))?;
        to.advance(n);
        self.traffic.received.fetch_add(n as u64, Ordering::Relaxed);
        self.left -= u32::try_from(n).unwrap_or(self.left);
        Poll::Ready(Ok(()))
    }

    /// Waits for bytes of a frame, or the end.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.left == 0 && !self.read_finished {
            let mut head = self.head;
            let mut part = ReadBuf::new(head.get_mut(self.head_len..).unwrap_or_default());
            let n = ready!(self.poll_some(cx, &mut part))?;
            self.head = head;
            self.head_len += n;
            if self.head_len == HEAD_BYTES {
                self.head_len = 0;
                self.left = u32::from_le_bytes(head);
                self.read_finished = self.left == 0;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads at least a byte. End of file is an error.
    fn poll_some(&mut self, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        ready!(Pin::new(&mut *self.tls).poll_read(cx, to))?;
        match to.filled().len() {
            0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            n => Poll::Ready(Ok(n)),
        }
    }

    /// Waits until the peer starts a request.
    pub(crate) async fn wait_for_request(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_head(cx)).await
    }

    /// Returns whether the connection is still open and has received nothing since the last
    /// request.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let polled = self.poll_head(&mut Context::from_waker(Waker::noop()));
        polled.is_pending()
    }

    /// Sends the remaining output, reads the peer's end marker, and resets for the next request.
    ///
    /// # Errors
    /// Fails if either stream is unfinished.
    pub(crate) async fn complete_exchange(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_complete_exchange(cx)).await
    }

    /// Like `complete_exchange`, but returns false instead of waiting.
    pub(crate) fn try_complete_exchange(&mut self) -> bool {
        let polled = self.poll_complete_exchange(&mut Context::from_waker(Waker::noop()));
        matches!(polled, Poll::Ready(Ok(())))
    }

    fn poll_complete_exchange(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.write_finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.is_frame_ready {
            ready!(self.poll_send(cx))?;
        }
        ready!(self.poll_head(cx))?;
        if !self.read_finished {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        self.write_finished = false;
        self.read_finished = false;
        Poll::Ready(Ok(()))
    }

    /// Sends an empty response to signal that the client is accepted.
    pub(crate) async fn send_welcome(&mut self) -> io::Result<()> {
        self.finish();
        std::future::poll_fn(|cx| self.poll_flush(cx)).await?;
        self.write_finished = false;
        Ok(())
    }

    /// Waits for the server's acceptance.
    pub(crate) async fn wait_for_welcome(&mut self) -> io::Result<()> {
        self.write_finished = true;
        self.complete_exchange().await
    }

    /// Shuts the socket down immediately, failing pending operations.
    fn hang_up(&self) {
        let _it_may_have_ended = shutdown(self.tls.get_ref().0.get_ref(), Shutdown::Both);
    }
}

/// Receives the connection once the two stream halves are dropped.
type ReleaseCallback = Box<dyn FnOnce(BulkConnection) + Send>;

/// The connection shared by the two stream halves. The lock is never held across an await.
pub(crate) struct BulkExchange(Mutex<Option<(BulkConnection, ReleaseCallback)>>);

cellfs_base::opaque_debug!(BulkExchange);

impl Drop for BulkExchange {
    fn drop(&mut self) {
        let lent = lock(&self.0).take();
        if let Some((conn, release)) = lent {
            release(conn);
        }
    }
}

impl BulkExchange {
    /// Lends a connection to two stream halves until the last half is dropped.
    pub(crate) fn begin(
        conn: BulkConnection,
        release: impl FnOnce(BulkConnection) + Send + 'static,
    ) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some((conn, Box::new(release))))))
    }

    /// Polls the connection.
    pub(crate) fn with<T>(
        &self,
        act: impl FnOnce(&mut BulkConnection) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match lock(&self.0).as_mut() {
            Some((conn, _)) => act(conn),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    /// Ends the outgoing stream.
    pub(crate) fn finish(&self) {
        if let Some((conn, _)) = &mut *lock(&self.0) {
            conn.finish();
        }
    }

    /// Ends the connection at once.
    pub(crate) fn hang_up(&self) {
        if let Some((conn, _)) = &mut *lock(&self.0) {
            conn.hang_up();
        }
    }
}

/// Closes the exchange's connection on drop, even if a stream half is still alive.
pub(crate) struct HangUpGuard(pub(crate) Weak<BulkExchange>);

impl Drop for HangUpGuard {
    fn drop(&mut self) {
        if let Some(exchange) = self.0.upgrade() {
            exchange.hang_up();
        }
    }
}
