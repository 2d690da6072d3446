//! `cellfs send` and `cellfs receive`: tagged broadcasts between the members of a cell.
//!
//! The author sends a message to each member over the link, again and again until the member
//! confirms or the time is up. If a live member has no link to the author, the message and that
//! member's confirmation are flooded too. Runs on the I/O runtime.

pub mod commands;
pub(crate) mod inbox;
pub(crate) mod key_values;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use data_encoding::BASE64;
use futures::future::join_all;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::commands::{CellMessage, MessageCursor, MessagePage, SendCommand, SendReport};
use self::inbox::{MessageInbox, PeerBroadcast};
use self::key_values::current_members;
use crate::base::config::NodeOptions;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::{clock, timeouts};
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::gossip::limits;
use crate::network::peers::MemberState;
use crate::network::request::{PeerRequest, RequestKind, RequestTable};
use crate::services::events::EventService;
use crate::services::members::MemberService;

/// The first bytes of flooded payloads. Heads and previews have 1 and 2.
const FLOODED_MESSAGE: u8 = 3;
const FLOODED_ACK: u8 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// With enough confirmations, the report waits this long for the other live members.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// Below the timeout of the control client.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// A receiver that was killed holds its place for up to this long.
const RECEIVE_WAIT: Duration = Duration::from_secs(2);
/// With the watchers' half, this leaves a quarter of the control connections for other commands.
const RECEIVERS_MAX: usize = crate::control::CONNECTIONS_MAX / 4;
/// Messages that are still being sent to some member. Beyond that, the oldest is given up.
const SENDING_MAX: usize = 1024;

const _: () = assert!(limits::BODY_BYTES_MAX + 1024 <= crate::network::peers::ANNOUNCE_BYTES_MAX);

type ConfirmedMembers = watch::Sender<BTreeSet<NodeId>>;

/// Carries users' messages and entries between the members.
pub(crate) struct MessageService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) state: MessageState,
}

/// The messages that have arrived, and those on their way.
#[derive(Debug)]
pub(crate) struct MessageState {
    inbox: watch::Sender<MessageInbox>,
    sending: Mutex<BTreeMap<(u64, u64), ConfirmedMembers>>,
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

impl MessageState {
    /// Queues a message for the receivers. Returns false if the message exceeds the limits.
    fn deliver(&self, author: NodeId, message: PeerBroadcast) -> bool {
        let is_valid = limits::check_message(&message.tag, message.body.len()).is_ok();
        if is_valid {
            let now = self.started.elapsed();
            self.inbox
                .send_modify(|inbox| inbox.insert(author, message, now));
        }
        is_valid
    }

    fn confirm(&self, number: (u64, u64), member: NodeId) {
        if let Some(confirmed) = lock(&self.sending).get(&number) {
            confirmed.send_if_modified(|members| members.insert(member));
        }
    }

    fn awaits(&self, number: (u64, u64), member: NodeId) -> bool {
        let sending = lock(&self.sending);
        (sending.get(&number)).is_some_and(|confirmed| !confirmed.borrow().contains(&member))
    }
}

// The answer says whether the member has taken the message.
impl PeerRequest for PeerBroadcast {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::Message;
    const BYTES_MAX: usize = limits::BODY_BYTES_MAX + 1024;
    const TIMEOUT: Duration = timeouts::TRANSFER;
}

/// Sends a message until all members have confirmed.
async fn spread(
    service: &MessageService,
    message: &PeerBroadcast,
    members: &[NodeId],
) -> Option<()> {
    let (peers, state, number) = (service.members.peers()?, &service.state, message.number);
    let direct = members.iter().map(|&member| async move {
        while state.awaits(number, member) {
            match peers.call(member, message).await {
                Ok(true) => state.confirm(number, member),
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    });
    let flood = async {
        let mut pause = RETRY_PAUSE;
        loop {
            let mut unlinked = peers.members();
            unlinked.retain(|m| m.state == MemberState::Alive && !m.connected);
            if unlinked.iter().any(|m| state.awaits(number, m.node)) {
                let payload = postcard::to_extend(message, vec![FLOODED_MESSAGE]).ok()?;
                peers.announce(payload).ok()?;
            }
            sleep(pause).await;
            pause *= 2;
        }
    };
    tokio::select! {
        _ = join_all(direct) => Some(()),
        failed = flood => failed,
    }
}

impl MessageService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, message: PeerBroadcast| async move {
            Ok::<_, Infallible>(this.state.deliver(peer, message))
        });
    }

    /// Broadcasts a message, and waits for confirmations. Too few confirmations are no error here.
    pub(crate) async fn send_message(
        self: &Arc<Self>,
        request: SendCommand,
    ) -> CommandResult<SendReport> {
        let (peers, state) = (self.members.require_peers()?, &self.state);
        let body = BASE64.decode(request.body.as_bytes());
        let (tag, body) = (request.tag, body.map_err(CommandError::usage)?);
        limits::check_message(&tag, body.len()).map_err(CommandError::usage)?;
        let mut others = current_members(peers);
        others.retain(|member| member.node != peers.node());
        let hint = "`cellfs members` lists the members and their state";
        if peers.connected().is_empty() {
            let what = "the message was not sent, because no other member is connected";
            return Err(CommandError::failed(what).hint(hint));
        }
        if request.acks > others.len() {
            let (acks, count) = (request.acks, others.len());
            let what =
                format!("--acks {acks} exceeds the number of other members, which is {count}");
            return Err(CommandError::usage(what).hint(hint));
        }
        let number = (state.run, state.sent.fetch_add(1, Ordering::Relaxed));
        let body = body.into();
        let message = PeerBroadcast { number, tag, body };
        state.deliver(peers.node(), message.clone());
        let (confirmations, mut confirmed) = watch::channel(BTreeSet::new());
        {
            let mut sending = lock(&state.sending);
            if sending.len() == SENDING_MAX {
                sending.pop_first();
            }
            sending.insert(number, confirmations);
        }
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms).min(WAIT_MAX);
        let (this, ids): (_, Vec<_>) = (self.clone(), others.iter().map(|m| m.node).collect());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let _ = timeout_at(deadline, spread(&this, &message, &ids)).await;
            lock(&this.state.sending).remove(&number);
        }));
        let _ = timeout_at(
            deadline,
            confirmed.wait_for(|all| all.len() >= request.acks),
        )
        .await;
        let live = || others.iter().filter(|m| m.state == MemberState::Alive);
        let all_live = confirmed.wait_for(|all| live().all(|m| all.contains(&m.node)));
        let _ = timeout_at(deadline.min(Instant::now() + REPORT_GRACE), all_live).await;
        let mut report = SendReport::default();
        for member in others {
            match confirmed.borrow().contains(&member.node) {
                true => report.confirmed.push(member.name),
                false => report.unconfirmed.push(member.name),
            }
        }
        Ok(report)
    }

    /// Takes a flooded message or confirmation. Ignores other payloads.
    pub(crate) fn receive_flooded_message(&self, author: NodeId, payload: &[u8]) -> Option<()> {
        let peers = self.members.peers()?;
        match payload.split_first()? {
            (&FLOODED_MESSAGE, body) => {
                let message: PeerBroadcast = postcard::from_bytes(body).ok()?;
                let ack = postcard::to_extend(&(author, message.number), vec![FLOODED_ACK]).ok()?;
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

    /// Returns the messages after a cursor, waiting briefly for the first one.
    pub(crate) async fn receive_messages(
        &self,
        tag: Option<&str>,
        since: Option<MessageCursor>,
    ) -> CommandResult<MessagePage> {
        // With this code, `cellfs receive` waits for the next start.
        let absent = || CommandError::new(CommandExitCode::Unreachable, "the node is not running");
        let peers = self.members.peers().filter(|_| !self.stop.is_cancelled());
        let generation = peers.map(|_| self.state.run).ok_or_else(absent)?;
        limits::check_message(tag.unwrap_or("any"), 0).map_err(CommandError::usage)?;
        let place = self.state.receivers.try_acquire();
        let mut inbox = self.state.inbox.subscribe();
        let position = match since {
            Some(cursor) if cursor.generation == generation => cursor.position,
            Some(_) => 0,
            None => inbox.borrow().end(),
        };
        if since.is_some() && place.is_ok() {
            let arrival = inbox.wait_for(|inbox| inbox.end() > position);
            let _ = timeout(RECEIVE_WAIT, self.stop.run_until_cancelled(arrival)).await;
        }
        let (page, position) = inbox.borrow().read(position, tag).map_err(|missed| {
            CommandError::failed(format!(
                "this receiver read too slowly, and missed {missed} messages"
            ))
        })?;
        let names = if page.is_empty() {
            Default::default()
        } else {
            self.members.names()
        };
        let describe = |(author, message): (NodeId, PeerBroadcast)| CellMessage {
            name: names.get(&author.to_string()).cloned().unwrap_or_default(),
            node: author.to_string(),
            tag: message.tag,
            body: BASE64.encode(&message.body),
        };
        Ok(MessagePage {
            must_poll: place.is_err(),
            messages: page.into_iter().map(describe).collect(),
            cursor: MessageCursor {
                generation,
                position,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::request::{assert_answer_bytes, assert_request_bytes};

    #[test]
    fn released_requests_keep_their_bytes() {
        let (number, tag, body) = ((5, 6), "t".to_owned(), "hi".into());
        assert_request_bytes(
            &PeerBroadcast { number, tag, body },
            &[b"\x0d\x05\x06\x01t\x02hi"],
        );
        assert_answer_bytes::<PeerBroadcast>(true, &[&[1]]);
    }
}
