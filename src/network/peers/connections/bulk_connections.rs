//! Bulk connections: TCP connections beside a link, for large-file content.
//!
//! QUIC costs three times the CPU time of TLS over TCP, and has larger headers. Chunk requests to a
//! nearby member therefore use a small pool of TCP connections, with one request at a time per
//! connection. The remaining traffic stays on the link. The pool is dialled in the background, and
//! requests use the link while the pool is empty.
//!
//! Invariants: a bulk connection closes as soon as its link closes. The handshake authenticates the
//! two node keys. Per member, at most [`DIALLED_MAX`] connections are dialled and [`SERVED_MAX`]
//! served. An urgent request never waits for a bulk connection.
//!
//! Tasks: a task per link while dialling, and a task per served connection.

pub(crate) mod exchange;

use std::mem::take;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore};

use self::exchange::{BulkConnection, BulkTraffic};
pub(crate) use self::exchange::{BulkExchange, tolerate_loss};
use cellfs_base::sync::lock;

/// The ALPN protocol name of bulk connections.
pub(crate) const ALPN_BULK: &[u8] = b"cellfs/lane/1";
/// Maximum number of outgoing bulk connections per member.
pub(crate) const DIALLED_MAX: usize = 8;
/// Maximum number of connections used for non-urgent requests. Matches the number of chunks a
/// member serves to a peer concurrently.
const NON_URGENT_MAX: usize = 4;
/// Maximum number of incoming connections per member. Allows for leftovers from the member's
/// previous run.
pub(crate) const SERVED_MAX: usize = 2 * DIALLED_MAX;
/// Initial backoff after a failed dial. Doubles with every failure.
pub(crate) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The dialling side closes a connection after this idle time.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);

/// The bulk connections of a link.
#[derive(Debug)]
pub(crate) struct BulkPool {
    pub(crate) outgoing: Mutex<OutgoingBulkConnections>,
    /// Notified when a connection becomes idle or the pool becomes empty.
    pub(crate) freed: Notify,
    /// Permits for incoming connections.
    pub(crate) served: Arc<Semaphore>,
    pub(crate) traffic: Arc<BulkTraffic>,
}

/// The connections dialled by the local node.
#[derive(Debug, Default)]
pub(crate) struct OutgoingBulkConnections {
    pub(crate) idle: Vec<(BulkConnection, Instant)>,
    pub(crate) busy: Vec<Weak<BulkExchange>>,
    /// Number of busy connections with non-urgent requests.
    non_urgent: usize,
    pub(crate) open: usize,
    pub(crate) is_dialling: bool,
    /// The earliest time for the next dial. `pause` is the last backoff, or zero after a success.
    pub(crate) try_at: Option<Instant>,
    pub(crate) pause: Duration,
    /// The link has ended.
    pub(crate) is_closed: bool,
}

impl Default for BulkPool {
    fn default() -> Self {
        Self {
            outgoing: Mutex::default(),
            freed: Notify::new(),
            served: Arc::new(Semaphore::new(SERVED_MAX)),
            traffic: Arc::default(),
        }
    }
}

impl OutgoingBulkConnections {
    /// Takes the most recently used idle connection, if the limits allow.
    pub(crate) fn take(&mut self, is_urgent: bool) -> Option<BulkConnection> {
        if !is_urgent && self.non_urgent >= NON_URGENT_MAX {
            return None;
        }
        while let Some((mut conn, _)) = self.idle.pop() {
            if conn.is_quiet() {
                self.non_urgent += usize::from(!is_urgent);
                return Some(conn);
            }
            // The peer closed the idle connection.
            self.open -= 1;
        }
        None
    }
}

impl BulkPool {
    /// Returns a connection to the pool after a request.
    pub(crate) fn release(&self, mut conn: BulkConnection, is_urgent: bool) {
        let is_good = conn.try_complete_exchange();
        let mut outgoing = lock(&self.outgoing);
        outgoing.non_urgent -= usize::from(!is_urgent);
        outgoing.busy.retain(|b| b.strong_count() > 0);
        if is_good && !outgoing.is_closed {
            outgoing.idle.push((conn, Instant::now()));
        } else {
            outgoing.open -= 1;
        }
        let is_none_left = outgoing.open == 0;
        drop(outgoing);
        if is_none_left {
            self.freed.notify_waiters();
        } else {
            self.freed.notify_one();
        }
    }

    /// Closes connections idle for `idle_max`.
    pub(crate) fn close_idle(&self, idle_max: Duration) {
        let mut outgoing = lock(&self.outgoing);
        let before = outgoing.idle.len();
        outgoing
            .idle
            .retain(|(_, since)| since.elapsed() < idle_max);
        outgoing.open -= before - outgoing.idle.len();
    }

    /// Closes the pool after the link has ended.
    pub(crate) fn close(&self) {
        lock(&self.outgoing).is_closed = true;
        self.hang_up();
    }

    /// Closes the outgoing connections and delays the next dial.
    ///
    /// The connections share a network path, so the first failure condemns the rest. Trying them
    /// in turn would cost a TCP timeout per connection.
    pub(crate) fn suspend(&self) {
        let mut outgoing = lock(&self.outgoing);
        outgoing.try_at = outgoing.try_at.max(Some(Instant::now() + PAUSE_MIN));
        drop(outgoing);
        self.hang_up();
    }

    /// Closes the outgoing connections, including busy connections.
    pub(crate) fn hang_up(&self) {
        let mut outgoing = lock(&self.outgoing);
        outgoing.open -= outgoing.idle.len();
        let idle = take(&mut outgoing.idle);
        let busy = take(&mut outgoing.busy);
        // Dropping an exchange releases its connection, which takes the lock.
        drop((outgoing, idle));
        for exchange in busy.iter().filter_map(Weak::upgrade) {
            exchange.hang_up();
        }
        self.freed.notify_waiters();
    }
}
