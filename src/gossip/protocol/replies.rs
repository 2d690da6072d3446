//! The applications' replies to broadcasts.
//!
//! A reply goes directly to the author of the broadcast. The replying node repeats the reply until the author confirms
//! receipt, or cannot be waiting any longer.
//!
//! Invariant: the author keeps the first reply of each member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::GossipProtocol;
use super::frame::{ApplicationReply, GossipMessage};
use crate::error::GossipError;
use crate::event::{ReceivedMessage, ReplyAddress};
use crate::router::BroadcastId;

/// A node refuses further replies while its unconfirmed replies have this weight.
const WEIGHT_MAX: usize = 16 << 20;
/// A reply weighs its length plus this constant, so the limit on weight also bounds the number of replies.
const REPLY_WEIGHT: usize = 1 << 10;

#[derive(Debug)]
struct PendingReply {
    to: SocketAddr,
    reply: ApplicationReply,
    repeat_at: Duration,
    expires_at: Duration,
}

impl PendingReply {
    fn weight(&self) -> usize {
        REPLY_WEIGHT + self.reply.body.len()
    }
}

/// This node's replies that await confirmation.
#[derive(Debug, Default)]
pub(super) struct ReplyOutbox {
    replies: BTreeMap<BroadcastId, PendingReply>,
    weight: usize,
}

impl ReplyOutbox {
    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    pub(super) fn remove(&mut self, id: BroadcastId) {
        self.weight -= self.replies.remove(&id).map_or(0, |reply| reply.weight());
    }
}

impl GossipProtocol {
    /// Sends a reply, unless an earlier reply to the same broadcast is on its way.
    pub(crate) fn reply(
        &mut self,
        address: ReplyAddress,
        tag: &str,
        body: Bytes,
        now: Duration,
    ) -> Result<(), GossipError> {
        let ReplyAddress { id, to, wait } = address;
        if self.replies.replies.contains_key(&id) {
            return Ok(());
        }
        if self.replies.weight >= WEIGHT_MAX {
            return Err(GossipError::TooManyReplies);
        }

        let tag = tag.to_owned();
        let pending = PendingReply {
            to,
            reply: ApplicationReply { id, tag, body },
            repeat_at: now + self.config.fetch_after,
            expires_at: now + wait.min(self.config.message_retention),
        };
        self.send(to, GossipMessage::Reply(pending.reply.clone()));
        self.replies.weight += pending.weight();
        self.replies.replies.insert(id, pending);
        Ok(())
    }

    pub(super) fn repeat_replies(&mut self, now: Duration) {
        let mut outbox = std::mem::take(&mut self.replies);
        outbox.replies.retain(|_, pending| now < pending.expires_at);
        outbox.weight = outbox.replies.values().map(PendingReply::weight).sum();
        for pending in outbox.replies.values_mut().filter(|p| now >= p.repeat_at) {
            pending.repeat_at = now + self.config.fetch_after;
            self.send(pending.to, GossipMessage::Reply(pending.reply.clone()));
        }
        self.replies = outbox;
    }

    pub(super) fn hear_reply(&mut self, key: u64, addr: SocketAddr, reply: ApplicationReply) {
        let ApplicationReply { id, tag, body } = reply;
        if let Some(pending) = self.pending_acks.get_mut(&id) {
            // A reply can overtake the news that the sender has joined. The sender will repeat the reply.
            let Some(record) = self.table.get(key) else {
                return;
            };
            let from = record.identity.name.to_string();
            pending.confirmed.insert(key);
            pending.replies.entry(key).or_insert(ReceivedMessage {
                from,
                tag,
                body,
                hops: 1,
                reply_to: None,
            });
        }
        self.send(addr, GossipMessage::ReplyAck(id));
    }
}
