//! The application's broadcasts and their acknowledgements.
//!
//! A receiver acknowledges directly to the author. An author that lacks acknowledgements sends the
//! broadcast again, directly to members that have not confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::GossipProtocol;
use super::frame::{ApplicationMessage, BroadcastBody, GossipMessage, encode_after};
use crate::error::GossipError;
use crate::event::{BroadcastReceipt, GossipEvent, ReceivedMessage, ReplyAddress};
use crate::router::{BroadcastId, BroadcastPayload};

/// Members that get a reminder in one tick.
const REMINDERS_MAX: usize = 32;

/// How many members have answered a broadcast.
#[derive(Default)]
pub(crate) struct AnswerCounts {
    pub(crate) acks: usize,
    pub(crate) replies: usize,
}

/// What the author of a broadcast waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AwaitedAnswers {
    Nothing,
    Acks,
    /// Acknowledgements and replies, for this long.
    Replies(Duration),
}

/// A broadcast whose author waits for acknowledgements.
#[derive(Debug)]
pub(super) struct PendingAcks {
    payload: BroadcastPayload,
    pub(super) confirmed: BTreeSet<u64>,
    pub(super) replies: BTreeMap<u64, ReceivedMessage>,
    sent_at: Duration,
    remind_at: Duration,
}

impl GossipProtocol {
    /// Starts a broadcast. Returns `None` if the neighbours are too far behind.
    pub(crate) fn broadcast(
        &mut self,
        tag: &str,
        body: &Bytes,
        awaited: AwaitedAnswers,
        now: Duration,
    ) -> Result<Option<BroadcastId>, GossipError> {
        if !self.has_peers() {
            return Err(GossipError::NoPeers);
        }
        if self.router.is_congested(now) {
            return Ok(None);
        }

        let wants_acks = awaited != AwaitedAnswers::Nothing;
        let own = &self.table.own().identity;
        let message = ApplicationMessage {
            author: own.name.to_string(),
            ack_to: wants_acks.then_some(own.addr),
            tag: tag.to_owned(),
            body: body.clone(),
        };
        let mut body = encode_after(Vec::new(), &BroadcastBody::Message(message));
        if let AwaitedAnswers::Replies(wait) = awaited {
            body = encode_after(body, &u32::try_from(wait.as_millis()).unwrap_or(u32::MAX));
        }

        let id = self.take_id();
        let payload = self.publish_as(id, body, now);
        if wants_acks {
            let pending = PendingAcks {
                payload: payload.forwarded(),
                confirmed: BTreeSet::new(),
                replies: BTreeMap::new(),
                sent_at: now,
                remind_at: now + self.config.fetch_after,
            };
            self.pending_acks.insert(id, pending);
        }
        Ok(Some(id))
    }

    pub(super) fn hear_message(
        &mut self,
        payload: &BroadcastPayload,
        message: ApplicationMessage,
        trailer: &[u8],
        is_new: bool,
    ) {
        // A node that has restarted can be offered the broadcasts of its earlier run.
        if *message.author == *self.table.own().identity.name {
            return;
        }
        if let Some(addr) = message.ack_to {
            self.send(addr, GossipMessage::Ack(payload.id));
        }
        if is_new {
            let wait_ms = postcard::from_bytes::<u32>(trailer).ok();
            let reply_to = message.ack_to.zip(wait_ms).map(|(to, ms)| ReplyAddress {
                id: payload.id,
                to,
                wait: Duration::from_millis(ms.into()),
            });
            self.events.push(GossipEvent::Message(ReceivedMessage {
                from: message.author,
                tag: message.tag,
                body: message.body,
                hops: payload.hops.into(),
                reply_to,
            }));
        }
    }

    pub(super) fn hear_ack(&mut self, key: u64, id: BroadcastId) {
        if self.table.get(key).is_some()
            && let Some(pending) = self.pending_acks.get_mut(&id)
        {
            pending.confirmed.insert(key);
        }
    }

    pub(super) fn send_reminders(&mut self, now: Duration) {
        let mut pending_acks = std::mem::take(&mut self.pending_acks);
        for pending in pending_acks.values_mut().filter(|p| now >= p.remind_at) {
            let peers = self.live_peers();
            let silent = peers.filter(|(key, _)| !pending.confirmed.contains(key));
            let silent: Vec<_> = silent.map(|(_, identity)| identity.addr).collect();
            for addr in self.rng.choose_multiple(silent, REMINDERS_MAX) {
                self.send(addr, GossipMessage::Reminder(pending.payload.clone()));
            }
        }
        self.pending_acks = pending_acks;
    }

    /// Returns how many members have confirmed a broadcast, and how many have replied.
    pub(crate) fn count_answers(&self, id: BroadcastId) -> AnswerCounts {
        let pending = self.pending_acks.get(&id);
        pending.map_or_else(AnswerCounts::default, |pending| AnswerCounts {
            acks: pending.confirmed.len(),
            replies: pending.replies.len(),
        })
    }

    /// Stops waiting for acknowledgements, and returns the result so far.
    pub(crate) fn finish_acks(&mut self, id: BroadcastId) -> BroadcastReceipt {
        let mut receipt = BroadcastReceipt::default();
        let Some(pending) = self.pending_acks.remove(&id) else {
            return receipt;
        };
        let confirmed = pending.confirmed.iter().filter_map(|k| self.table.get(*k));
        receipt.confirmed = confirmed.map(|r| r.identity.name.to_string()).collect();
        let peers = self.live_peers();
        let silent = peers.filter(|(key, _)| !pending.confirmed.contains(key));
        receipt.unconfirmed = silent.map(|(_, id)| id.name.to_string()).collect();
        let lost = self.lost_since(pending.sent_at);
        let lost = lost.filter(|(key, _)| !pending.confirmed.contains(key));
        receipt.lost = lost.map(|(_, id)| id.name.to_string()).collect();
        receipt.replies = pending.replies.into_values().collect();
        receipt.replies.sort_by(|a, b| a.from.cmp(&b.from));
        receipt.lost.sort();
        receipt.confirmed.sort();
        receipt.unconfirmed.sort();
        receipt
    }
}
