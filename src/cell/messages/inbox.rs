//! The recent broadcasts that a node holds for `cellfs gossip receive`, in memory.
//!
//! Invariants: a broadcast enters once, however often it arrives. A reader that is too slow gets an
//! error, never a silent gap. Pure logic.

use std::collections::VecDeque;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_gossip::hash::hash_bytes;
use cellfs_gossip::router::{BroadcastId, SeenBroadcasts};
use serde::{Deserialize, Serialize};

/// The inbox drops its oldest messages above this weight.
const WEIGHT_MAX: usize = 32 << 20;
/// One page stays below the limit of a control line, also in base64.
const PAGE_WEIGHT_MAX: usize = 512 << 10;
/// The weight of a message is its body plus this, which covers the tag and the author in JSON.
const MESSAGE_WEIGHT: usize = 3 << 10;

/// Identifies a message among those of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MessageNumber {
    /// The sender's run.
    pub(super) run: u64,
    /// The number of earlier messages of that run.
    pub(super) serial: u64,
}

/// A broadcast as it travels between members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerBroadcast {
    /// The id of the author's run, and the count of broadcasts in that run.
    pub(super) number: MessageNumber,
    pub(super) tag: String,
    pub(super) body: bytes::Bytes,
}

impl PeerBroadcast {
    fn weight(&self) -> usize {
        MESSAGE_WEIGHT + self.body.len()
    }
}

/// Messages with their authors, and the position after the messages.
pub(super) type InboxPage = (Vec<(NodeId, PeerBroadcast)>, u64);

#[derive(Debug, Default)]
pub(super) struct MessageInbox {
    seen: SeenBroadcasts,
    messages: VecDeque<(NodeId, PeerBroadcast)>,
    /// The position of the oldest message.
    start: u64,
    weight: usize,
}

impl MessageInbox {
    pub(super) fn end(&self) -> u64 {
        self.start + self.messages.len() as u64
    }

    pub(super) fn insert(&mut self, author: NodeId, message: PeerBroadcast, now: Duration) {
        let generation = message.number.run;
        let number = message.number.serial;
        let stream = hash_bytes(&[&author.0[..], &generation.to_le_bytes()].concat());
        if !self.seen.insert(BroadcastId { stream, number }, now) {
            return;
        }
        self.weight += message.weight();
        self.messages.push_back((author, message));
        while self.weight > WEIGHT_MAX
            && let Some((_, oldest)) = self.messages.pop_front()
        {
            self.weight -= oldest.weight();
            self.start += 1;
        }
    }

    /// Returns the next messages with a tag, or else the number of messages that the reader missed.
    pub(super) fn read(&self, position: u64, tag: Option<&str>) -> Result<InboxPage, u64> {
        let skipped = position.checked_sub(self.start);
        let skipped = skipped.ok_or_else(|| self.start - position)?;
        let mut page = Vec::new();
        let mut end = position;
        let mut weight = 0;
        let unread = self.messages.iter();
        for entry in unread.skip(usize::try_from(skipped).unwrap_or(usize::MAX)) {
            if tag.is_none_or(|tag| tag == entry.1.tag) {
                weight += entry.1.weight();
                if weight > PAGE_WEIGHT_MAX {
                    break;
                }
                page.push(entry.clone());
            }
            end += 1;
        }
        Ok((page, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(inbox: &mut MessageInbox, run: u64, serial: u64, tag: &str) {
        let number = MessageNumber { run, serial };
        let tag = tag.to_owned();
        let body = vec![0; 29 << 10].into();
        let message = PeerBroadcast { number, tag, body };
        inbox.insert(NodeId([1; 32]), message, Duration::ZERO);
    }

    #[test]
    fn each_message_is_read_once_and_a_restarted_author_counts_anew() {
        let mut inbox = MessageInbox::default();
        for (run, serial) in [(1, 1), (1, 0), (1, 1), (2, 0), (1, 0)] {
            insert(&mut inbox, run, serial, "wanted");
        }
        insert(&mut inbox, 2, 1, "other");
        let (page, end) = inbox.read(0, Some("wanted")).unwrap();
        let numbers: Vec<_> = page
            .iter()
            .map(|(_, message)| (message.number.run, message.number.serial))
            .collect();
        assert_eq!((numbers, end), (vec![(1, 1), (1, 0), (2, 0)], 4));
    }

    #[test]
    fn a_slow_reader_learns_how_many_messages_it_missed() {
        let mut inbox = MessageInbox::default();
        for number in 0..1024 + 5 {
            insert(&mut inbox, 1, number, "tag");
        }
        assert_eq!(inbox.read(2, None), Err(3));
        assert_eq!(inbox.read(5, None).unwrap().1, 5 + 16);
    }
}
