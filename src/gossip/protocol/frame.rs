//! The messages of the library's protocol, and their framing.
//!
//! A frame is a CRC-32 (little endian), a version byte, the sender's key (little endian) and one or
//! more postcard messages. The checksum covers the group's name and the rest of the frame. The
//! checksum and the version byte keep their place in every version.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::MemberIdentity;
use super::overlay::LinkClaim;
use crate::gossip::router::{BroadcastId, BroadcastPayload, LinkStatus};
use crate::gossip::table::{DeltaBatch, MemberDelta, PartialDigest, TableSummary};
use crate::gossip::transport::FRAME_BYTES_MAX;

pub(crate) const GOSSIP_FRAME_VERSION: u8 = 1;
const HEADER_BYTES: usize = 4 + 1 + 8;

/// A message from one node to another. Variants may only be appended.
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
}

/// The content of a broadcast.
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

/// Why a frame was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameRejection {
    Malformed,
    NewerVersion,
}

/// Encodes and decodes the frames of one group.
#[derive(Debug)]
pub(crate) struct FrameCodec {
    group_checksum: u32,
    own_key: u64,
}

impl FrameCodec {
    pub(crate) fn new(group: &str, own_key: u64) -> Self {
        Self {
            group_checksum: crc32fast::hash(group.as_bytes()),
            own_key,
        }
    }

    /// Packs messages into as few frames as possible.
    pub(crate) fn encode(&self, messages: &[GossipMessage]) -> Vec<Bytes> {
        let (mut frames, mut frame) = (Vec::new(), self.header());
        for message in messages {
            let start = frame.len();
            frame = encode_after(frame, message);
            if frame.len() > FRAME_BYTES_MAX && start > HEADER_BYTES {
                let mut next = self.header();
                next.extend(frame.drain(start..));
                frames.push(self.seal(std::mem::replace(&mut frame, next)));
            }
        }
        frames.push(self.seal(frame));
        frames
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
        let rest = match rest.split_first() {
            Some((&GOSSIP_FRAME_VERSION, rest)) => rest,
            Some((version, _)) if *version > GOSSIP_FRAME_VERSION => {
                return Err(FrameRejection::NewerVersion);
            }
            _ => return Err(malformed),
        };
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
pub(crate) fn encode_after(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Postcard fails only on sequences of unknown length, and no protocol type has any.
    postcard::to_extend(value, bytes).unwrap_or_default()
}
