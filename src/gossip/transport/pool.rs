//! The queues between a socket transport and the tasks of its connections.
//!
//! Invariant: frames for an address go to one connection, normally the newest, so a restarted peer
//! is reached as soon as it has dialled. A replaced connection still receives until it is idle.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Frames that wait for one connection. Further frames are dropped.
const QUEUE_FRAMES_MAX: usize = 512;
/// Two nodes that dial each other within this time keep the connection from the smaller address.
const CROSSING_DIALS: Duration = Duration::from_secs(1);
/// A connection ends after this long without a frame. Neighbours are never silent for so long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(20);
/// The time allowed for a handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct PooledConnection {
    queue: mpsc::Sender<Bytes>,
    dialled: Option<Instant>,
}

/// The sending queues by address, and the queue of received frames.
#[derive(Debug)]
pub(super) struct ConnectionPool {
    local: SocketAddr,
    connections: Mutex<HashMap<SocketAddr, PooledConnection>>,
    inbox: mpsc::Sender<(SocketAddr, Bytes)>,
}

impl ConnectionPool {
    pub(super) fn new(local: SocketAddr, inbox: mpsc::Sender<(SocketAddr, Bytes)>) -> Self {
        Self {
            local,
            connections: Mutex::default(),
            inbox,
        }
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SocketAddr, PooledConnection>> {
        let connections = self.connections.lock();
        connections.unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a frame. Returns a new queue if the caller must dial.
    pub(super) fn send(&self, to: SocketAddr, frame: Bytes) -> Option<mpsc::Receiver<Bytes>> {
        let mut connections = self.lock();
        let is_open = connections.get(&to).is_some_and(|c| !c.queue.is_closed());
        let queue = (!is_open).then(|| insert(&mut connections, to, Some(Instant::now())));
        let _dropped_if_full = connections.get(&to)?.queue.try_send(frame);
        queue
    }

    /// Returns the sending queue for an accepted connection.
    pub(super) fn adopt(&self, from: SocketAddr) -> mpsc::Receiver<Bytes> {
        let mut connections = self.lock();
        let open = connections.get(&from).filter(|c| !c.queue.is_closed());
        let dialled = open.and_then(|connection| connection.dialled);
        let is_smaller = (self.local.port(), self.local.ip()) < (from.port(), from.ip());
        if is_smaller && dialled.is_some_and(|at| at.elapsed() < CROSSING_DIALS) {
            return mpsc::channel(1).1;
        }
        insert(&mut connections, from, None)
    }

    /// Hands a frame to the node, waiting while the node is behind.
    pub(super) async fn deliver(&self, from: SocketAddr, frame: Bytes) {
        let _fails_after_close = self.inbox.send((from, frame)).await;
    }
}

fn insert(
    connections: &mut HashMap<SocketAddr, PooledConnection>,
    addr: SocketAddr,
    dialled: Option<Instant>,
) -> mpsc::Receiver<Bytes> {
    if connections.len() == connections.capacity() {
        connections.retain(|_, connection| !connection.queue.is_closed());
    }
    let (queue, frames) = mpsc::channel(QUEUE_FRAMES_MAX);
    connections.insert(addr, PooledConnection { queue, dialled });
    frames
}
