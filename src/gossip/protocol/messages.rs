//! The application's broadcasts and their acknowledgements.
//!
//! A receiver acknowledges directly to the author. An author that lacks acknowledgements sends the
//! broadcast again, directly to members that have not confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::GossipProtocol;
use super::frame::{ApplicationMessage, BroadcastBody, GossipMessage};
use crate::gossip::error::GossipError;
use crate::gossip::event::{BroadcastReceipt, GossipEvent, ReceivedMessage};
use crate::gossip::router::{BroadcastId, BroadcastPayload};

/// Members that get a reminder in one tick.
const REMINDERS_MAX: usize = 32;

/// A broadcast whose author waits for acknowledgements.
#[derive(Debug)]
pub(super) struct PendingAcks {
    payload: BroadcastPayload,
    confirmed: BTreeSet<u64>,
    remind_at: Duration,
}

impl GossipProtocol {
    /// Starts a broadcast. Returns `None` if the neighbours are too far behind.
    pub(crate) fn broadcast(
        &mut self,
        tag: &str,
        body: &Bytes,
        wants_acks: bool,
        now: Duration,
    ) -> Result<Option<BroadcastId>, GossipError> {
        if !self.has_peers() {
            return Err(GossipError::NoPeers);
        }
        if self.router.is_congested(now) {
            return Ok(None);
        }
        let own = &self.table.own().identity;
        let message = ApplicationMessage {
            author: own.name.to_string(),
            ack_to: wants_acks.then_some(own.addr),
            tag: tag.to_owned(),
            body: body.clone(),
        };
        let payload = self.publish(&BroadcastBody::Message(message), now);
        let id = payload.id;
        if wants_acks {
            let pending = PendingAcks {
                payload: payload.forwarded(),
                confirmed: BTreeSet::new(),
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
            self.events.push(GossipEvent::Message(ReceivedMessage {
                from: message.author,
                tag: message.tag,
                body: message.body,
                hops: payload.hops.into(),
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

    /// Returns how many members have confirmed a broadcast.
    pub(crate) fn ack_count(&self, id: BroadcastId) -> usize {
        self.pending_acks.get(&id).map_or(0, |p| p.confirmed.len())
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
        receipt.confirmed.sort();
        receipt.unconfirmed.sort();
        receipt
    }
}
