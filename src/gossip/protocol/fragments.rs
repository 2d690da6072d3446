//! Cuts a message that exceeds the transport's largest frame into fragments, and joins the fragments again.
//!
//! A hash of the content identifies a message. When the protocol repeats a message, the fragments
//! of all tries and all senders therefore add up, and a long message gets through a lossy link.
//!
//! Invariant: incomplete messages take at most [`WEIGHT_MAX`]. Pure logic.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::frame::{GossipMessage, encode_after};
use crate::hash::{hash_bytes, hash_numbers};
use crate::transport::FRAME_BYTES_MAX;

/// An upper bound for an encoded fragment without its `bytes`.
const OVERHEAD_BYTES: usize = 52;
/// Above this weight, the messages that have waited longest for a fragment are dropped.
const WEIGHT_MAX: usize = 4 << 20;
/// A fragment weighs its length plus this constant.
const FRAGMENT_WEIGHT: usize = 128;

/// A part of a message. The encoded message is `head`, followed by the `bytes` of all fragments.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MessageFragment {
    #[serde(with = "postcard::fixint::le")]
    message: u64,
    index: u16,
    count: u16,
    /// The fields of a payload before its body. The hops and the age differ from try to try.
    head: Bytes,
    bytes: Bytes,
}

/// Returns fragments that each encode to at most `bytes_max`.
pub(super) fn split_message(message: &GossipMessage, bytes_max: usize) -> Vec<MessageFragment> {
    let mut tail = Bytes::from(encode_after(Vec::new(), message));
    let (head, id) = match message {
        GossipMessage::Payload(payload) | GossipMessage::Reminder(payload) => (
            tail.split_to(tail.len() - payload.body.len()),
            hash_numbers(&[payload.id.stream, payload.id.number]),
        ),
        _ => (Bytes::new(), 0),
    };
    let size = bytes_max - OVERHEAD_BYTES;
    let message = hash_numbers(&[id, hash_bytes(&tail), size as u64]);
    let count = u16::try_from(tail.len().div_ceil(size)).unwrap_or(0);
    let fragment = |(index, bytes)| MessageFragment {
        message,
        index,
        count,
        head: head.clone(),
        bytes: tail.slice_ref(bytes),
    };
    (0..count).zip(tail.chunks(size)).map(fragment).collect()
}

/// Identifies the message that a fragment belongs to.
type FragmentedMessageKey = (u64, u16);

#[derive(Debug, Default)]
struct PartialMessage {
    fragments: BTreeMap<u16, Bytes>,
    bytes: usize,
    /// The message's key in `FragmentAssembly::order`.
    arrival: u64,
}

impl PartialMessage {
    fn weight(&self) -> usize {
        self.bytes + FRAGMENT_WEIGHT * self.fragments.len()
    }
}

/// The fragments of incomplete messages.
#[derive(Debug, Default)]
pub(super) struct FragmentAssembly {
    /// By hash and number of fragments.
    messages: BTreeMap<FragmentedMessageKey, PartialMessage>,
    /// The messages in the order of their latest fragments.
    order: BTreeMap<u64, FragmentedMessageKey>,
    arrivals: u64,
    weight: usize,
}

impl FragmentAssembly {
    /// Takes a fragment, and returns the encoded message if the message is now complete.
    pub(super) fn insert(&mut self, fragment: MessageFragment) -> Option<Vec<u8>> {
        if fragment.index >= fragment.count {
            return None;
        }
        let key = (fragment.message, fragment.count);
        let mut partial = self.remove(key).unwrap_or_default();
        partial.bytes += fragment.bytes.len();
        let repeated = partial.fragments.insert(fragment.index, fragment.bytes);
        partial.bytes -= repeated.map_or(0, |bytes| bytes.len());
        if partial.bytes > FRAME_BYTES_MAX {
            return None;
        }
        if partial.fragments.len() == usize::from(fragment.count) {
            let parts = std::iter::once(&fragment.head).chain(partial.fragments.values());
            return Some(parts.map(|part| &part[..]).collect::<Vec<_>>().concat());
        }
        self.arrivals += 1;
        partial.arrival = self.arrivals;
        self.weight += partial.weight();
        self.order.insert(partial.arrival, key);
        self.messages.insert(key, partial);
        while self.weight > WEIGHT_MAX {
            self.remove(*self.order.values().next()?);
        }
        None
    }

    fn remove(&mut self, key: FragmentedMessageKey) -> Option<PartialMessage> {
        let partial = self.messages.remove(&key)?;
        self.order.remove(&partial.arrival);
        self.weight -= partial.weight();
        Some(partial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::{BroadcastId, BroadcastPayload};

    fn payload(number: u64, hops: u16) -> GossipMessage {
        let id = BroadcastId { stream: 1, number };
        let body = (0..=u8::MAX).cycle().take(60_000).collect();
        let mut payload = BroadcastPayload::new(id, body);
        payload.hops = hops;
        GossipMessage::Payload(payload)
    }

    #[test]
    fn the_fragments_of_two_tries_add_up() {
        let mut assembly = FragmentAssembly::default();
        let tries = [payload(u64::MAX, 1), payload(u64::MAX, u16::MAX)];
        let mut complete = Vec::new();
        for (lost, message) in tries.iter().enumerate() {
            for fragment in split_message(message, 500)
                .into_iter()
                .skip(lost)
                .step_by(2)
            {
                let sent = GossipMessage::Fragment(fragment.clone());
                assert!(encode_after(Vec::new(), &sent).len() <= 500);
                complete.extend(assembly.insert(fragment));
            }
        }
        assert_eq!(complete, [encode_after(Vec::new(), &tries[1])]);
        assert_eq!(assembly.weight, 0);
    }

    #[test]
    fn incomplete_messages_give_way_to_later_messages() {
        let mut assembly = FragmentAssembly::default();
        let fragments = |number| split_message(&payload(number, 0), 10_000);
        for fragment in (0..100).flat_map(|number| fragments(number).split_off(1)) {
            assert_eq!(assembly.insert(fragment), None);
            assert!(assembly.weight <= WEIGHT_MAX);
        }
        assert!(assembly.insert(fragments(99).remove(0)).is_some());
        assert!(assembly.insert(fragments(0).remove(0)).is_none());
    }
}
