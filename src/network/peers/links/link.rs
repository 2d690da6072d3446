//! A link: the single live connection to a member, with its queues.
//!
//! Invariants: a member has at most one link. Between two connections, the dialler with the smaller
//! id wins; if the dialler is the same, the newer connection wins. A restarted peer's connection
//! always wins. Queues are bounded and drop new items when full, so a slow peer never slows other
//! peers. Later rounds repair state, membership and announcements.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::hello::{CompletedHandshake, LinkControlStream};
use crate::peers::connections::bulk_connections::BulkPool;
use crate::peers::connections::streams::{self, RecvStream, SendStream};
use crate::peers::connections::throttle::{LinkThrottle, NodeThrottle, PeerLocality};
use crate::peers::connections::transport::{PeerTraffic, QuicConnection};
use crate::peers::connections::usage::LinkUsage;
use crate::peers::membership::statement::SignedStatement;
use crate::peers::routing::observed::ObservedAddrs;

/// Capacity of the control frame queue. Overflow is dropped.
const CONTROL_QUEUE_MAX: usize = 64;
/// Capacity of the gossip queue. Overflow is dropped.
const GOSSIP_QUEUE_MAX: usize = 64;
/// Capacity of the announcement queue. Overflow is dropped.
const ANNOUNCE_QUEUE_MAX: usize = 256;
/// Statements are sent in frames of about this size.
const STATEMENTS_FRAME_BYTES: usize = 1 << 20;

/// A frame on the control stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum LinkControlFrame {
    /// Statements the peer may lack.
    Statements(Vec<SignedStatement>),
    /// The id prefixes of the sender's statements. The receiver replies with the unlisted
    /// statements. If `ask` is set and the receiver lacks statements, the receiver also sends a
    /// `Have`.
    Have { ids: Vec<[u8; 16]>, ask: bool },
}

/// First byte of a bidirectional stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkRequestKind {
    /// A request for the application's handler.
    Application = 1,
    /// A forwarded join request.
    Join = 2,
    /// An exchange of ticket verifiers.
    Verifiers = 3,
}

/// First byte of a message stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkMessageKind {
    Gossip = 1,
    Announce = 2,
    LargeCell = 3,
    ObservedAddr = 4,
    Farewell = 5,
}

/// A live connection to a member.
#[derive(Debug)]
pub(crate) struct PeerLink {
    pub(crate) node: NodeId,
    /// Differs from that of every other link of this process.
    pub(crate) serial: u64,
    pub(crate) conn: QuicConnection,
    pub(crate) boot: u64,
    pub(crate) skew_ms: i64,
    pub(crate) release: String,
    pub(crate) observed: Mutex<ObservedAddrs>,
    pub(crate) usage: Arc<LinkUsage>,
    pub(crate) throttle: LinkThrottle,
    pub(crate) bulk: Arc<BulkPool>,
    control: mpsc::Sender<LinkControlFrame>,
    gossip: mpsc::Sender<(LinkMessageKind, Bytes)>,
    announce: mpsc::Sender<Bytes>,
}

/// The receiving ends of a link's queues.
pub(crate) struct LinkQueues {
    pub(crate) control: mpsc::Receiver<LinkControlFrame>,
    pub(crate) gossip: mpsc::Receiver<(LinkMessageKind, Bytes)>,
    pub(crate) announce: mpsc::Receiver<Bytes>,
}

impl PeerLink {
    /// Returns the bytes received and sent, including those of the bulk connections.
    pub(crate) fn traffic_bytes(&self) -> PeerTraffic {
        let bulk = &self.bulk.traffic;
        self.conn.traffic_bytes().plus(PeerTraffic {
            received: bulk.received.load(Ordering::Relaxed),
            sent: bulk.sent.load(Ordering::Relaxed),
        })
    }

    /// Creates a link over an authenticated connection. Also returns the queues and the control
    /// stream.
    pub(crate) fn new(
        conn: QuicConnection,
        handshake: CompletedHandshake,
        node: Arc<NodeThrottle>,
    ) -> (Arc<Self>, LinkQueues, LinkControlStream) {
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);
        let (control, control_from) = mpsc::channel(CONTROL_QUEUE_MAX);
        let (gossip, gossip_from) = mpsc::channel(GOSSIP_QUEUE_MAX);
        let (announce, announce_from) = mpsc::channel(ANNOUNCE_QUEUE_MAX);
        let probed = conn.clone();
        let locality =
            PeerLocality::new(Box::new(move || Some((probed.addr()?.ip(), probed.rtt()?))));
        let link = Self {
            throttle: LinkThrottle { node, locality },
            node: conn.node(),
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            conn,
            boot: handshake.hello.boot,
            skew_ms: handshake.skew_ms,
            release: handshake.hello.release,
            observed: Mutex::default(),
            usage: LinkUsage::new(),
            bulk: Arc::default(),
            control,
            gossip,
            announce,
        };
        let queues = LinkQueues {
            control: control_from,
            gossip: gossip_from,
            announce: announce_from,
        };
        (Arc::new(link), queues, handshake.control)
    }

    /// Returns whether the connection takes precedence over `old`.
    pub(crate) fn supersedes(&self, old: &Self, me: NodeId) -> bool {
        let dialler = |l: &Self| if l.conn.is_dialler() { me } else { l.node };
        match self.boot.cmp(&old.boot) {
            std::cmp::Ordering::Equal => dialler(self) <= dialler(old),
            newer => newer.is_gt(),
        }
    }

    /// Queues a control frame.
    pub(crate) fn send_control(&self, frame: LinkControlFrame) {
        let _ = self.control.try_send(frame);
    }

    /// Queues statements, in frames of bounded size.
    pub(crate) fn send_statements(&self, statements: Vec<SignedStatement>) {
        let mut frame = Vec::new();
        let mut bytes = 0;
        for statement in statements {
            bytes += statement.len();
            frame.push(statement);
            if bytes > STATEMENTS_FRAME_BYTES {
                self.send_control(LinkControlFrame::Statements(std::mem::take(&mut frame)));
                bytes = 0;
            }
        }
        if !frame.is_empty() {
            self.send_control(LinkControlFrame::Statements(frame));
        }
    }

    /// Queues a gossip message.
    pub(crate) fn send_gossip(&self, message: Bytes) {
        let _ = self.gossip.try_send((LinkMessageKind::Gossip, message));
    }

    /// Queues a message of a large cell.
    pub(crate) fn send_large_cell(&self, message: Bytes) {
        let _ = self.gossip.try_send((LinkMessageKind::LargeCell, message));
    }

    /// Queues the address at which this node sees the member.
    pub(crate) fn send_observed_addr(&self, message: Bytes) {
        let _ = self
            .gossip
            .try_send((LinkMessageKind::ObservedAddr, message));
    }

    /// Tells the member that this node makes no more requests on the link. Returns false if the queue is full.
    pub(super) fn send_farewell(&self) -> bool {
        self.gossip
            .try_send((LinkMessageKind::Farewell, Bytes::new()))
            .is_ok()
    }

    /// Queues an announcement.
    pub(crate) fn send_announce(&self, message: Bytes) {
        let _ = self.announce.try_send(message);
    }

    /// Opens a bidirectional stream of the given kind.
    pub(crate) async fn open_request(
        &self,
        kind: LinkRequestKind,
    ) -> std::io::Result<(SendStream, RecvStream)> {
        let (mut send, recv) = self.conn.open_bi().await?;
        send.write_all(&[kind as u8]).await?;
        Ok(self.throttled(send, recv))
    }

    /// Subjects the streams of a request to the node's rate limits, and counts them as a use.
    pub(crate) fn throttled(&self, send: SendStream, recv: RecvStream) -> (SendStream, RecvStream) {
        let throttle = &self.throttle;
        let mut send = send.throttled(throttle);
        let mut recv = recv.throttled(throttle);
        streams::count_use(&mut send, &mut recv, &self.usage);
        (send, recv)
    }
}
