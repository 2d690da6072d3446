//! Serves `cellfs gossip send` and `cellfs gossip receive`. Threads: the runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::encoding::encode_after;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_network::peers::MemberState;
use data_encoding::BASE64;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::commands::{CellMessage, MessageCursor, MessagePage, SendCommand, SendReport};
use super::inbox::{MessageNumber, PeerBroadcast};
use super::{FLOODED_MESSAGE, MessageService, check_message, current_members};

const RETRIES: Backoff = Backoff::from_millis(100, 500);
/// With enough confirmations, the report waits this long for the other live members.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// Below the timeout of the control client.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// A receiver that was killed holds its place for up to this long.
const RECEIVE_WAIT: Duration = Duration::from_secs(2);
/// The pauses between the floods of a message that members without a link have not confirmed.
const FLOODS: Backoff = Backoff::new(RETRIES.longest, Duration::from_secs(3600));
/// Messages that are still being sent to some member. Beyond that, the oldest is given up.
const SENDING_MAX: usize = 1024;

/// Sends a message until all members have confirmed.
async fn spread(
    service: &MessageService,
    message: &PeerBroadcast,
    members: &[NodeId],
) -> Option<()> {
    let peers = service.members.peers()?;
    let state = &service.state;
    let number = message.number;
    let direct = FanOut::new(members.iter().copied(), |member| async move {
        let mut pause = RETRIES.first;
        while state.awaits(number, member) {
            match peers.call(member, message).await {
                Ok(true) => state.confirm(number, member),
                _ => sleep(pause).await,
            }
            pause = RETRIES.next(pause);
        }
    });
    let flood = async {
        let mut pause = FLOODS.first;
        loop {
            let mut unlinked = peers.members();
            unlinked.retain(|m| m.state == MemberState::Alive && !m.connected);
            if unlinked.iter().any(|m| state.awaits(number, m.node)) {
                let payload = encode_after(vec![FLOODED_MESSAGE], message).ok()?;
                peers.announce(payload).ok()?;
            }
            sleep(pause).await;
            pause = FLOODS.next(pause);
        }
    };
    tokio::select! {
        _ = direct.all() => Some(()),
        failed = flood => failed,
    }
}

impl MessageService {
    /// Broadcasts a message, and waits for confirmations. Too few confirmations are no error here.
    pub(crate) async fn send_message(
        self: &Arc<Self>,
        request: SendCommand,
    ) -> CommandResult<SendReport> {
        let peers = self.members.require_peers()?;
        let state = &self.state;
        let body = BASE64.decode(request.body.as_bytes());
        let tag = request.tag;
        let body = body.map_err(CommandError::usage)?;
        check_message(&tag, body.len()).map_err(CommandError::usage)?;
        let mut others = current_members(peers);
        others.retain(|member| member.node != peers.node());
        let hint = "`cellfs node list` lists the members and their state";
        if peers.connected().is_empty() {
            let what = "the message was not sent, because no other member is connected";
            return Err(CommandError::failed(what).hint(hint));
        }
        if request.acks > others.len() {
            let acks = request.acks;
            let count = others.len();
            let what =
                format!("--acks {acks} exceeds the number of other members, which is {count}");
            return Err(CommandError::usage(what).hint(hint));
        }

        let number = MessageNumber {
            run: state.run,
            serial: state.sent.fetch_add(1, Ordering::Relaxed),
        };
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
        let this = self.clone();
        let ids: Vec<_> = others.iter().map(|m| m.node).collect();
        tasks::spawn(self.stop.clone().run_until_cancelled_owned(async move {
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
            if confirmed.borrow().contains(&member.node) {
                report.confirmed.push(member.name);
            } else {
                report.unconfirmed.push(member.name);
            }
        }
        Ok(report)
    }

    /// Returns the messages after a cursor, waiting briefly for the first one.
    pub(crate) async fn receive_messages(
        &self,
        tag: Option<&str>,
        since: Option<MessageCursor>,
    ) -> CommandResult<MessagePage> {
        // With this code, `cellfs gossip receive` waits for the next start.
        let absent = || CommandError::new(CommandExitCode::Unreachable, "the node is not running");
        let peers = self.members.peers().filter(|_| !self.stop.is_cancelled());
        let generation = peers.map(|_| self.state.run).ok_or_else(absent)?;
        check_message(tag.unwrap_or("any"), 0).map_err(CommandError::usage)?;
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
