//! Sends and receives announcements: the flood signs and verifies, and the router forwards.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::core::PeerContext;
use super::events::PeerEvent;
use super::flood::{self, VerifiedFloodMessage};
use super::large_cell;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::gossip::router::BroadcastPayload;

impl PeerContext {
    /// Signs and sends an announcement.
    pub(crate) fn announce(&self, payload: Vec<u8>) {
        let number = self.announced.fetch_add(1, Ordering::AcqRel);
        let bytes = flood::sign(self.key(), self.cell, self.generation, number, payload);
        // Mark the announcement as seen, so an echo is ignored.
        let own = lock(&self.flood).accept(&bytes, self.cell, |_| true);
        if let Some(own) = own {
            self.forward(&own, bytes.into(), None);
        }
    }

    /// Verifies, forwards and delivers an announcement from a peer.
    pub(crate) fn receive_announcement(&self, bytes: &[u8], from: Option<NodeId>) {
        let heard = lock(&self.flood).accept(bytes, self.cell, |n| self.is_member(n));
        let Some(heard) = heard else {
            return;
        };
        self.forward(&heard, Bytes::copy_from_slice(bytes), from);
        self.events.emit(PeerEvent::Announce {
            author: heard.author,
            payload: heard.payload,
        });
    }

    fn forward(&self, verified: &VerifiedFloodMessage, bytes: Bytes, from: Option<NodeId>) {
        let payload = BroadcastPayload::new(verified.id, bytes);
        large_cell::route(self, Some(verified.author), |routing, now| {
            routing.forward(&payload, from, now);
        });
    }
}
