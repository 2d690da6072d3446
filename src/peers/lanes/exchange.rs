//! One request and its answer on a lane, as two streams that behave as those of QUIC do.
//!
//! Invariant: whoever reads to the end has read all that was written. A lane goes on to its next
//! request only if both sides of this one came to their ends; else it is closed, and the other
//! end sees that what it reads was broken off. What is written waits in one buffer until that is
//! full, flushed, or ended, so that no record of TLS is small but the last. No tasks.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::peers::locks::lock;

/// The connection below TLS, which reads a few kilobytes at a time.
pub(crate) type Wire = BufReader<TcpStream>;

/// Bytes that are read from the socket at once.
const IN_BYTES: usize = 128 << 10;
/// Bytes that are encrypted and written at once: a frame with its head.
const OUT_BYTES: usize = 128 << 10;
/// A silent connection is probed this often, and given up when nothing is acknowledged for so long.
const PROBED_AFTER: Duration = Duration::from_secs(1);
const UNREACHABLE_MS: u32 = 4_000;
/// The length before a frame; none is the end.
const HEAD_BYTES: usize = 4;

/// The socket as TLS reads it. It fails soon after the other end cannot be reached, not when the
/// system would give it up.
pub(crate) fn wire(socket: TcpStream) -> io::Result<Wire> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, PROBED_AFTER)?;
    sockopt::set_tcp_keepintvl(&socket, PROBED_AFTER)?;
    sockopt::set_tcp_user_timeout(&socket, UNREACHABLE_MS)?;
    Ok(BufReader::with_capacity(IN_BYTES, socket))
}

/// A connection to a node that has proved its key.
#[derive(Debug)]
pub(crate) struct Lane {
    tls: Box<TlsStream<Wire>>,
    /// A frame that is being filled, or is on its way from `out_at` on.
    out: Vec<u8>,
    out_at: usize,
    is_sealed: bool,
    /// Nothing more is written before the next request.
    has_ended: bool,
    head: [u8; HEAD_BYTES],
    head_len: usize,
    /// What is still to be read of a frame.
    left: u32,
    /// The other end has ended what it writes.
    is_over: bool,
    #[cfg(test)]
    pub(crate) sent: Arc<std::sync::atomic::AtomicU64>,
}

impl Lane {
    pub(crate) fn new(mut tls: TlsStream<Wire>) -> Self {
        match &mut tls {
            TlsStream::Client(s) => s.get_mut().1.set_buffer_limit(Some(OUT_BYTES)),
            TlsStream::Server(s) => s.get_mut().1.set_buffer_limit(Some(OUT_BYTES)),
        }
        Self {
            tls: Box::new(tls),
            out: vec![0; HEAD_BYTES],
            out_at: 0,
            is_sealed: false,
            has_ended: false,
            head: [0; HEAD_BYTES],
            head_len: 0,
            left: 0,
            is_over: false,
            #[cfg(test)]
            sent: Arc::default(),
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.has_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.is_sealed {
            ready!(self.poll_send(cx))?;
        }
        if self.out.capacity() < OUT_BYTES && self.out.len() + bytes.len() > OUT_BYTES / 2 {
            self.out.reserve_exact(OUT_BYTES - self.out.len());
        }
        let n = bytes.len().min(OUT_BYTES - self.out.len());
        self.out
            .extend_from_slice(bytes.get(..n).unwrap_or_default());
        if self.out.len() == OUT_BYTES {
            self.seal();
            // What does not go now goes before the next.
            if let Poll::Ready(Err(e)) = self.poll_send(cx) {
                return Poll::Ready(Err(e));
            }
        }
        Poll::Ready(Ok(n))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_sealed && self.out.len() > HEAD_BYTES {
            self.seal();
        }
        if self.is_sealed {
            return self.poll_send(cx);
        }
        Poll::Ready(Ok(()))
    }

    /// Makes a frame of what was written.
    fn seal(&mut self) {
        let len = u32::try_from(self.out.len() - HEAD_BYTES).unwrap_or(0);
        if len == 0 {
            self.out.clear();
        } else if let Some(head) = self.out.first_chunk_mut() {
            *head = len.to_le_bytes();
        }
        self.is_sealed = true;
    }

    /// Ends what is written. It goes as far as it can at once, the rest when the other half is
    /// read or the lane settles.
    fn finish(&mut self) {
        if self.has_ended {
            return;
        }
        self.has_ended = true;
        if !self.is_sealed {
            self.seal();
        }
        self.out.extend_from_slice(&[0; HEAD_BYTES]);
        // An error comes up again for who reads or settles.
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
        #[cfg(test)]
        self.sent
            .fetch_add(self.out.len() as u64, std::sync::atomic::Ordering::Relaxed);
        self.out.truncate(0);
        self.out.extend_from_slice(&[0; HEAD_BYTES]);
        self.out_at = 0;
        self.is_sealed = false;
        Poll::Ready(Ok(()))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Nobody else drives it any more.
        if self.has_ended
            && self.is_sealed
            && let Poll::Ready(Err(e)) = self.poll_send(cx)
        {
            return Poll::Ready(Err(e));
        }
        ready!(self.poll_head(cx))?;
        let most = to.remaining().min(self.left as usize);
        if most == 0 {
            return Poll::Ready(Ok(()));
        }
        let mut part = ReadBuf::new(to.initialize_unfilled_to(most));
        let n = ready!(self.poll_some(cx, &mut part))?;
        to.advance(n);
        self.left -= u32::try_from(n).unwrap_or(self.left);
        Poll::Ready(Ok(()))
    }

    /// Waits for bytes of a frame, or the end.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.left == 0 && !self.is_over {
            let mut head = self.head;
            let mut part = ReadBuf::new(head.get_mut(self.head_len..).unwrap_or_default());
            let n = ready!(self.poll_some(cx, &mut part))?;
            self.head = head;
            self.head_len += n;
            if self.head_len == HEAD_BYTES {
                self.head_len = 0;
                self.left = u32::from_le_bytes(head);
                self.is_over = self.left == 0;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads some bytes; a connection never ends where more must come.
    fn poll_some(&mut self, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        ready!(Pin::new(&mut *self.tls).poll_read(cx, to))?;
        match to.filled().len() {
            0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            n => Poll::Ready(Ok(n)),
        }
    }

    /// Waits until the other end begins a request.
    pub(crate) async fn begun(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_head(cx)).await
    }

    /// Whether nothing came since the last request, not even an end of the connection.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let polled = self.poll_head(&mut Context::from_waker(Waker::noop()));
        polled.is_pending()
    }

    /// Sends what is left, reads the end of what the other end sent, and is ready for the next
    /// request.
    ///
    /// # Errors
    /// When one of both does not end here.
    pub(crate) async fn settle(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_settle(cx)).await
    }

    /// The same, if it need not wait.
    pub(crate) fn is_settled(&mut self) -> bool {
        let polled = self.poll_settle(&mut Context::from_waker(Waker::noop()));
        matches!(polled, Poll::Ready(Ok(())))
    }

    fn poll_settle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.has_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.is_sealed {
            ready!(self.poll_send(cx))?;
        }
        ready!(self.poll_head(cx))?;
        if !self.is_over {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        (self.has_ended, self.is_over) = (false, false);
        Poll::Ready(Ok(()))
    }

    /// Says in as few bytes as possible that the other end may ask: an empty answer.
    pub(crate) async fn welcome(&mut self) -> io::Result<()> {
        self.finish();
        std::future::poll_fn(|cx| self.poll_flush(cx)).await?;
        self.has_ended = false;
        Ok(())
    }

    /// Waits for that.
    pub(crate) async fn is_welcome(&mut self) -> io::Result<()> {
        self.has_ended = true;
        self.settle().await
    }

    /// Ends the connection at once, whoever waits for it.
    fn hang_up(&self) {
        let _it_may_have_ended = shutdown(self.tls.get_ref().0.get_ref(), Shutdown::Both);
    }
}

/// What becomes of a lane when both halves are gone.
type Home = Box<dyn FnOnce(Lane) + Send>;

/// What both halves share. Each has a moment with the lane at a time, never across an await.
pub(crate) struct Exchange(Mutex<Option<(Lane, Home)>>);

impl std::fmt::Debug for Exchange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let lent = lock(&self.0).take();
        if let Some((lane, home)) = lent {
            home(lane);
        }
    }
}

impl Exchange {
    /// Lends a lane to two halves, until both are dropped.
    pub(crate) fn begin(lane: Lane, home: impl FnOnce(Lane) + Send + 'static) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some((lane, Box::new(home))))))
    }

    fn with<T>(&self, act: impl FnOnce(&mut Lane) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match lock(&self.0).as_mut() {
            Some((lane, _)) => act(lane),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|lane| lane.poll_write(cx, bytes))
    }

    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|lane| lane.poll_flush(cx))
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|lane| lane.poll_read(cx, to))
    }

    /// Ends what this side writes.
    pub(crate) fn finish(&self) {
        let _ = self.with(|lane| {
            lane.finish();
            Poll::Ready(Ok(()))
        });
    }

    /// Ends the connection at once.
    pub(crate) fn hang_up(&self) {
        let _ = self.with(|lane| {
            lane.hang_up();
            Poll::Ready(Ok(()))
        });
    }
}

/// Ends the connection of an exchange when dropped, whoever still has a half of it.
pub(crate) struct HangsUp(pub(crate) Weak<Exchange>);

impl Drop for HangsUp {
    fn drop(&mut self) {
        if let Some(exchange) = self.0.upgrade() {
            exchange.hang_up();
        }
    }
}
