//! Sends and receives announcements: the flood signs and verifies, and this file passes them on.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use super::flood;
use crate::peers::core::PeerContext;
use crate::peers::events::PeerEvent;
use crate::peers::links::link::PeerLink;

impl PeerContext {
    /// Signs and sends an announcement.
    pub(crate) fn announce(&self, payload: Vec<u8>) {
        if payload.len() > flood::ANNOUNCE_BYTES_MAX || self.links().is_empty() {
            return;
        }
        let number = self.announced.fetch_add(1, Ordering::AcqRel);
        let bytes = flood::sign(self.key(), self.cell, self.generation, number, payload);
        // Mark the announcement as seen, so an echo is ignored.
        lock(&self.flood).mark_seen(self.me, self.generation, number);
        self.forward(&bytes.into(), [None; 2]);
    }

    /// Verifies, forwards and delivers an announcement from a peer.
    pub(crate) fn receive_announcement(&self, bytes: &[u8], from: Option<NodeId>) {
        let heard = lock(&self.flood).accept(bytes, self.cell, |n| self.is_member(n));
        let Some(heard) = heard else {
            return;
        };
        self.forward(&Bytes::copy_from_slice(bytes), [Some(heard.author), from]);
        self.events.emit(PeerEvent::Announce {
            author: heard.author,
            payload: heard.payload,
        });
    }

    /// Passes an announcement on, except to the members that are known to have it.
    fn forward(&self, bytes: &Bytes, holders: [Option<NodeId>; 2]) {
        let mut links = self.links();
        // A large cell has few links, and may need each of them.
        if !self.demand.is_large() {
            let place = links.partition_point(|link| link.node < self.me);
            let measure = |link: &PeerLink| {
                link.conn
                    .rtt()
                    .map_or(u128::MAX, |round_trip| round_trip.as_micros())
            };
            let peers: Vec<_> = links
                .into_iter()
                .map(|link| (measure(&link), link))
                .collect();
            links = flood::choose_recipients(&peers, place);
        }
        for link in links
            .iter()
            .filter(|link| !holders.contains(&Some(link.node)))
        {
            link.send_announce(bytes.clone());
        }
    }
}
