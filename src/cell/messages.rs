//! `cellfs gossip send` and `cellfs gossip receive`: tagged broadcasts between the members of a cell.
//!
//! The author sends a message to each member over the link, again and again until the member
//! confirms or the time is up. If a live member has no link to the author, the message and that
//! member's confirmation are flooded too. Runs on the I/O runtime.

mod broadcast;
pub mod commands;
mod inbox;
mod key_values;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::encoding::encode_after;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, timeouts};
use cellfs_gossip::{GossipError, limits};
use cellfs_network::peers::{MemberInfo, PeerNetwork};
use cellfs_network::request::{PeerRequest, RequestKind, RequestTable};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::inbox::{MessageInbox, MessageNumber, PeerBroadcast};
use crate::events::EventService;
use crate::members::MemberService;

/// The first bytes of flooded payloads. Heads have 1.
const FLOODED_MESSAGE: u8 = 3;
const FLOODED_ACK: u8 = 4;

/// With the watchers' half, this leaves a quarter of the control connections for other commands.
const RECEIVERS_MAX: usize = cellfs_control::CONNECTIONS_MAX / 4;

/// The limit of a cell's tags, which is below that of the library.
const TAG_BYTES_MAX: usize = 200;

const _: () = assert!(limits::BODY_BYTES_MAX + 1024 <= cellfs_network::peers::ANNOUNCE_BYTES_MAX);

type ConfirmedMembers = watch::Sender<BTreeSet<NodeId>>;

/// Carries users' messages and entries between the members.
pub struct MessageService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) state: MessageState,
}

cellfs_base::opaque_debug!(MessageService);

/// The messages that have arrived, and those on their way.
#[derive(Debug)]
pub(crate) struct MessageState {
    inbox: watch::Sender<MessageInbox>,
    sending: Mutex<BTreeMap<MessageNumber, ConfirmedMembers>>,
    /// Identifies this run in cursors and in the numbers of messages. The node's generation would
    /// not do, because a restore from a backup can repeat it.
    run: u64,
    sent: AtomicU64,
    receivers: Semaphore,
    started: Instant,
    /// Held from reading the file of entries until the change is gossiped.
    entry_file_lock: Mutex<()>,
}

impl Default for MessageState {
    fn default() -> Self {
        Self {
            inbox: watch::Sender::default(),
            sending: Mutex::default(),
            run: clock::now_ns().unsigned_abs(),
            sent: AtomicU64::new(0),
            receivers: Semaphore::new(RECEIVERS_MAX),
            started: Instant::now(),
            entry_file_lock: Mutex::default(),
        }
    }
}

fn check_message(tag: &str, body_bytes: usize) -> Result<(), GossipError> {
    limits::check_text("the tag", tag, TAG_BYTES_MAX)?;
    limits::check_message(tag, body_bytes)
}

impl MessageState {
    /// Queues a message for the receivers. Returns false if the message exceeds the limits.
    fn deliver(&self, author: NodeId, message: PeerBroadcast) -> bool {
        let is_valid = check_message(&message.tag, message.body.len()).is_ok();
        if is_valid {
            let now = self.started.elapsed();
            self.inbox
                .send_modify(|inbox| inbox.insert(author, message, now));
        }
        is_valid
    }

    fn confirm(&self, number: MessageNumber, member: NodeId) {
        if let Some(confirmed) = lock(&self.sending).get(&number) {
            confirmed.send_if_modified(|members| members.insert(member));
        }
    }

    fn awaits(&self, number: MessageNumber, member: NodeId) -> bool {
        let sending = lock(&self.sending);
        sending
            .get(&number)
            .is_some_and(|confirmed| !confirmed.borrow().contains(&member))
    }
}

// The answer says whether the member has taken the message.
impl PeerRequest for PeerBroadcast {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::Message;
    const BYTES_MAX: usize = limits::BODY_BYTES_MAX + 1024;
    const TIMEOUT: Duration = timeouts::TRANSFER;
}

impl MessageService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, message: PeerBroadcast| async move {
            Ok::<_, Infallible>(this.state.deliver(peer, message))
        });
    }

    /// Takes a flooded message or confirmation. Ignores other payloads.
    pub fn receive_flooded_message(&self, author: NodeId, payload: &[u8]) -> Option<()> {
        let peers = self.members.peers()?;
        match payload.split_first()? {
            (&FLOODED_MESSAGE, body) => {
                let message: PeerBroadcast = postcard::from_bytes(body).ok()?;
                let ack = encode_after(vec![FLOODED_ACK], &(author, message.number)).ok()?;
                let has_link = peers.connected().iter().any(|(node, _)| *node == author);
                if self.state.deliver(author, message) && !has_link {
                    peers.announce(ack).ok()?;
                }
            }
            (&FLOODED_ACK, body) => {
                let (sender, number): (NodeId, _) = postcard::from_bytes(body).ok()?;
                if sender == peers.node() {
                    self.state.confirm(number, author);
                }
            }
            _ => {}
        }
        Some(())
    }
}

/// Returns the members by name, without former members and joiners.
pub(crate) fn current_members(peers: &PeerNetwork) -> Vec<MemberInfo> {
    let mut members = peers.members();
    members.retain(|member| peers.is_member(member.node));
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

#[cfg(test)]
mod tests {
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let number = MessageNumber { run: 5, serial: 6 };
        let tag = "t".to_owned();
        let body = "hi".into();
        assert_request_bytes(
            &PeerBroadcast { number, tag, body },
            &[b"\x0d\x05\x06\x01t\x02hi"],
        );
        assert_answer_bytes::<PeerBroadcast>(true, &[&[1]]);
    }
}
