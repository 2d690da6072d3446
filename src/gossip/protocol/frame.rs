//! The messages of the library's protocol, and their framing.
//!
//! A frame is a CRC-32 (little endian), a version byte, the sender's key (little endian) and one or
//! more postcard messages. The checksum covers the group's name and the rest of the frame. The
//! checksum and the version byte keep their place in every version.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::MemberIdentity;
use super::fragments::{MessageFragment, split_message};
use super::overlay::LinkClaim;
use crate::router::{BroadcastId, BroadcastPayload, LinkStatus};
use crate::table::{DeltaBatch, MemberDelta, PartialDigest, TableSummary};
use crate::transport::FRAME_BYTES_MAX;

/// The only version that a node reads and writes. Any change of the messages raises it.
pub(crate) const GOSSIP_FRAME_VERSION: u8 = 3;
const HEADER_BYTES: usize = 4 + 1 + 8;
/// Upper bounds for an encoded heartbeat without its ids, and for an id.
const HEARTBEAT_BYTES: usize = 96;
const ID_BYTES: usize = 18;
/// An upper bound for the kind of a message and the length of its list.
const LIST_OVERHEAD_BYTES: usize = 4;

/// A message from one node to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum GossipMessage {
    Heartbeat {
        claim: LinkClaim,
        checksum: [u8; 4],
        status: LinkStatus,
    },
    Payload(BroadcastPayload),
    Fetch(Vec<BroadcastId>),
    Disconnect,
    Ping,
    Pong,
    /// The sender's whole record. The receiver broadcasts the record if it is news.
    Join(MemberDelta<MemberIdentity>),
    Summary(TableSummary),
    Digest(PartialDigest),
    Deltas(DeltaBatch<MemberIdentity>),
    /// A broadcast sent again by its author, to be acknowledged even if it is a duplicate.
    Reminder(BroadcastPayload),
    Ack(BroadcastId),
    /// Broadcasts that the sender had to fetch. The receiver should not wait for the tree.
    Overdue(Vec<BroadcastId>),
    Reply(ApplicationReply),
    ReplyAck(BroadcastId),
    /// A part of a batch that exceeds a frame. The last part is sent as `Deltas`.
    MoreDeltas(Vec<MemberDelta<MemberIdentity>>),
    Fragment(MessageFragment),
}

/// The content of a broadcast. If the author waits for replies, its waiting time follows, in
/// milliseconds (u32).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum BroadcastBody {
    Delta(MemberDelta<MemberIdentity>),
    Message(ApplicationMessage),
}

/// A broadcast of the application.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ApplicationMessage {
    pub(crate) author: String,
    pub(crate) ack_to: Option<SocketAddr>,
    pub(crate) tag: String,
    pub(crate) body: Bytes,
}

/// An application's answer to the broadcast `id`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ApplicationReply {
    pub(crate) id: BroadcastId,
    pub(crate) tag: String,
    pub(crate) body: Bytes,
}

/// Why a frame was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameRejection {
    Malformed,
    OtherVersion(u8),
}

/// Encodes and decodes the frames of one group.
#[derive(Debug)]
pub(crate) struct FrameCodec {
    group_checksum: u32,
    own_key: u64,
    frame_bytes_max: usize,
}

impl FrameCodec {
    pub(crate) fn new(group: &str, own_key: u64, frame_bytes_max: usize) -> Self {
        Self {
            group_checksum: crc32fast::hash(group.as_bytes()),
            own_key,
            frame_bytes_max,
        }
    }

    /// Returns the size of the largest message that needs no fragments.
    pub(super) fn message_bytes_max(&self) -> usize {
        self.frame_bytes_max - HEADER_BYTES
    }

    /// Returns the number of ids with which a heartbeat still fits in a frame.
    pub(super) fn ids_max(&self) -> usize {
        (self.message_bytes_max() - HEARTBEAT_BYTES) / ID_BYTES
    }

    /// Packs messages, in their order, into as few frames as possible.
    pub(crate) fn encode(&self, messages: Vec<GossipMessage>) -> Vec<Bytes> {
        let mut frames = Vec::new();
        for message in messages {
            self.pack(message, &mut frames);
        }
        frames.into_iter().map(|frame| self.seal(frame)).collect()
    }

    fn pack(&self, message: GossipMessage, frames: &mut Vec<Vec<u8>>) {
        let frame = encode_after(self.header(), &message);
        let bytes = &frame[HEADER_BYTES..];
        let has_room = |last: &&mut Vec<u8>| last.len() + bytes.len() <= self.frame_bytes_max;
        if let Some(last) = frames.last_mut().filter(has_room) {
            return last.extend_from_slice(bytes);
        }
        if frame.len() <= self.frame_bytes_max {
            return frames.push(frame);
        }

        let parts = match message {
            GossipMessage::Deltas(batch) if batch.deltas.len() > 1 => self.split_batch(batch),
            _ => {
                let fragments = split_message(&message, self.message_bytes_max());
                fragments.into_iter().map(GossipMessage::Fragment).collect()
            }
        };
        for part in parts {
            self.pack(part, frames);
        }
    }

    /// Splits a batch into parts that apply alone, so that a lost frame costs only one part. The
    /// delta of a member stays whole, because a new member must appear with all its keys.
    fn split_batch(&self, mut batch: DeltaBatch<MemberIdentity>) -> Vec<GossipMessage> {
        let mut parts = Vec::<Vec<_>>::new();
        let mut room = 0;
        for delta in batch.deltas.drain(..batch.deltas.len() - 1) {
            let size = delta.size();
            match parts.last_mut() {
                Some(part) if size <= room => part.push(delta),
                _ => {
                    parts.push(vec![delta]);
                    room = self.message_bytes_max() - LIST_OVERHEAD_BYTES;
                }
            }
            room = room.saturating_sub(size);
        }
        let parts = parts.into_iter().map(GossipMessage::MoreDeltas);
        parts.chain([GossipMessage::Deltas(batch)]).collect()
    }

    fn header(&self) -> Vec<u8> {
        let mut header = Vec::with_capacity(128);
        header.extend([0, 0, 0, 0, GOSSIP_FRAME_VERSION]);
        header.extend(self.own_key.to_le_bytes());
        header
    }

    /// Writes the checksum into the first four bytes.
    pub(crate) fn seal(&self, mut frame: Vec<u8>) -> Bytes {
        if let Some((checksum, rest)) = frame.split_first_chunk_mut() {
            *checksum = self.checksum(rest);
        }
        frame.into()
    }

    fn checksum(&self, bytes: &[u8]) -> [u8; 4] {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.group_checksum);
        hasher.update(bytes);
        hasher.finalize().to_le_bytes()
    }

    /// Returns the sender's key and the messages.
    pub(crate) fn decode(&self, frame: &[u8]) -> Result<(u64, Vec<GossipMessage>), FrameRejection> {
        let malformed = FrameRejection::Malformed;
        let (checksum, rest) = frame.split_first_chunk().ok_or(malformed)?;
        if frame.len() > FRAME_BYTES_MAX || *checksum != self.checksum(rest) {
            return Err(malformed);
        }

        let (&version, rest) = rest.split_first().ok_or(malformed)?;
        if version != GOSSIP_FRAME_VERSION {
            return Err(FrameRejection::OtherVersion(version));
        }
        let (sender, mut rest) = rest.split_first_chunk().ok_or(malformed)?;
        let mut messages = Vec::new();
        while !rest.is_empty() {
            let (message, after) = postcard::take_from_bytes(rest).map_err(|_| malformed)?;
            messages.push(message);
            rest = after;
        }
        Ok((u64::from_le_bytes(*sender), messages))
    }
}

/// Appends the encoding of a protocol value.
pub(crate) fn encode_after(mut bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Postcard fails only on sequences of unknown length, and no protocol type has any.
    postcard::to_extend(value, &mut bytes)
        .map(|()| bytes)
        .unwrap_or_default()
}
