//! Wire format for transferring large-file content.
//!
//! Each response ends with its stream.
//!
//! | kind | request | response |
//! |---|---|---|
//! | 3 | availability: volume, manifest heads | a [`ChunkAvailability`] per file |
//! | 33 | chunk: volume, class, hash, delta bases, and the bytes that the requester has | a status byte and a body |
//!
//! After [`GIVEN`] the body is the rest of the chunk. After [`SPLICED`] the body is a [`DeltaHeader`] and a
//! delta. After [`PACKED`] it is a length as `u32` and a zstd frame.
//!
//! Chunks are requested by hash, so the server needs no manifest. The hash costs 32 bytes for a
//! chunk of at least 64 KiB. Availability is encoded by chunk index, as a bitmap or as run lengths,
//! whichever is shorter.
//!
//! The requester holds the named delta bases. A server that also holds the bases sends a delta
//! (`splice`) if the delta is at most half the chunk's size.
//!
//! Invariant: untrusted input yields an error or a bounded value, never a panic or an allocation
//! out of proportion to the input.

use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::timeouts;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::splice::{self, BASE_CHUNKS_MAX};
use serde::{Deserialize, Serialize};

use super::scheduler::chunk_set::{ChunkAvailability, ChunkSet};
use super::scheduler::{QUERY_FILES_MAX, RequestClass};
use crate::frame;
use crate::request::{NAME_BYTES_MAX, PeerRequest, RequestKind, RequestStreams};

/// Response status: the chunk follows.
pub(crate) const GIVEN: u8 = 1;
/// Response status: the server does not have the chunk.
pub(crate) const ABSENT: u8 = 0;
/// Response status: the upload queue is full.
pub(crate) const BUSY: u8 = 2;

/// Response status: a delta follows.
pub(crate) const SPLICED: u8 = 3;
/// Response status: the compressed chunk follows.
pub(crate) const PACKED: u8 = 4;

const NOTHING: u8 = 0;
const WHOLE: u8 = 1;
const RUNS: u8 = 2;
const BITS: u8 = 3;

/// A malformed transfer message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not {0}")]
pub(crate) struct TransferDecodeError(&'static str);

/// Asks for a peer's chunks of several files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AvailabilityQuery {
    /// The files' volume.
    pub volume: VolumeName,
    /// The files' manifest heads.
    pub heads: Vec<[u8; 20]>,
}

impl PeerRequest for AvailabilityQuery {
    // The length of the answer depends on the chunk counts, which only the caller knows.
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::Availability;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 1 + 20 * QUERY_FILES_MAX;
    const TIMEOUT: Duration = timeouts::CONTENT_QUERY;
    const SERVED_MAX: usize = 2;
}

/// Asks for a chunk, which may come compressed or as a delta.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkRequest {
    /// The chunk's volume.
    pub volume: VolumeName,
    /// The priority, with 0 the most urgent.
    class: u8,
    name: [u8; 32],
    /// Delta bases held by the requester.
    bases: Vec<[u8; 32]>,
    /// The number of bytes at the beginning that the requester has.
    pub offset: u32,
}

impl PeerRequest for ChunkRequest {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::ChunkRest;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 7 + 32 * (1 + BASE_CHUNKS_MAX);
    const TIMEOUT: Duration = timeouts::TRANSFER;
}

impl ChunkRequest {
    /// Creates a request with up to [`BASE_CHUNKS_MAX`] of the given delta bases.
    #[must_use]
    pub(crate) fn new(
        volume: VolumeName,
        class: RequestClass,
        chunk: ChunkId,
        bases: &[ChunkId],
    ) -> Self {
        Self {
            volume,
            class: class as u8,
            name: chunk.0,
            bases: bases.iter().take(BASE_CHUNKS_MAX).map(|id| id.0).collect(),
            offset: 0,
        }
    }

    /// Returns the priority.
    #[must_use]
    pub(crate) fn class(&self) -> RequestClass {
        match self.class {
            0 => RequestClass::Urgent,
            1 => RequestClass::Ahead,
            _ => RequestClass::Background,
        }
    }

    /// Returns the requested chunk's id.
    #[must_use]
    pub(crate) fn chunk(&self) -> ChunkId {
        ChunkId(self.name)
    }

    /// Returns the delta bases. A server ignores those beyond [`BASE_CHUNKS_MAX`].
    pub(crate) fn bases(&self) -> Vec<ChunkId> {
        let bases = self.bases.iter().take(BASE_CHUNKS_MAX);
        bases.copied().map(ChunkId).collect()
    }
}

/// The header preceding a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeltaHeader {
    /// Bit mask of the offered bases used. The delta refers to the used bases concatenated in
    /// request order.
    pub used: u8,
    /// The length of the delta.
    pub len: u32,
}

impl DeltaHeader {
    /// The encoded size.
    pub(crate) const BYTES: usize = 5;

    /// Encodes the header.
    #[must_use]
    pub(crate) fn encode(&self) -> [u8; Self::BYTES] {
        let [a, b, c, d] = self.len.to_le_bytes();
        [self.used, a, b, c, d]
    }

    /// Decodes a header for a chunk of `chunk_len` bytes, requested with `base_count` delta bases.
    ///
    /// # Errors
    /// Fails if the delta uses a base that was not offered, or is too long.
    pub(crate) fn decode(
        bytes: [u8; Self::BYTES],
        base_count: usize,
        chunk_len: u32,
    ) -> Result<Self, TransferDecodeError> {
        let [used, a, b, c, d] = bytes;
        let len = u32::from_le_bytes([a, b, c, d]);
        if u32::from(used) >> base_count.min(8) != 0 {
            return Err(TransferDecodeError("a delta against the offered bases"));
        }
        if len as usize > splice::bytes_max(chunk_len as usize) {
            return Err(TransferDecodeError("a delta: it is too long"));
        }
        Ok(Self { used, len })
    }
}

/// Returns the maximum encoded availability size for a file with the given chunk count.
#[must_use]
pub(crate) fn availability_bytes_max(chunks: u32) -> usize {
    1 + (chunks as usize).div_ceil(8)
}

fn write_varint(out: &mut Vec<u8>, n: u32) {
    out.extend(frame::encode_body(&[], &n));
}

fn read_varint(bytes: &mut &[u8]) -> Result<u32, TransferDecodeError> {
    let (n, rest) = postcard::take_from_bytes(bytes).or(Err(TransferDecodeError("a number")))?;
    *bytes = rest;
    Ok(n)
}

/// Appends a file's encoded availability to `out`.
pub(crate) fn write_availability(out: &mut Vec<u8>, held: &ChunkAvailability) {
    let chunks = match held {
        ChunkAvailability::Nothing => return out.push(NOTHING),
        ChunkAvailability::Whole => return out.push(WHOLE),
        ChunkAvailability::Some(chunks) => chunks,
    };
    let bits = (chunks.len() as usize).div_ceil(8);
    let mut encoded_runs = Vec::new();
    let mut count = 0;
    let mut end = 0;
    for (first, n) in chunks.runs() {
        write_varint(&mut encoded_runs, first - end);
        write_varint(&mut encoded_runs, n);
        end = first + n;
        count += 1;
        if encoded_runs.len() >= bits {
            break;
        }
    }

    let mut head = Vec::new();
    write_varint(&mut head, count);
    if head.len() + encoded_runs.len() < bits {
        out.push(RUNS);
        out.extend_from_slice(&head);
        out.extend_from_slice(&encoded_runs);
    } else {
        out.push(BITS);
        let byte = |n: usize| chunks.word(n / 8).to_le_bytes()[n % 8];
        out.extend((0..bits).map(byte));
    }
}

/// Consumes the availability of a file of `len` chunks from the front of `bytes`.
///
/// # Errors
/// Fails if the encoding is malformed.
pub(crate) fn read_availability(
    bytes: &mut &[u8],
    len: u32,
) -> Result<ChunkAvailability, TransferDecodeError> {
    const BAD: TransferDecodeError = TransferDecodeError("a valid chunk availability list");
    let (kind, rest) = bytes.split_first().ok_or(BAD)?;
    *bytes = rest;
    let mut chunks = ChunkSet::none(len);
    match *kind {
        NOTHING => return Ok(ChunkAvailability::Nothing),
        WHOLE => return Ok(ChunkAvailability::Whole),
        RUNS => {
            let mut end = 0u32;
            for _ in 0..read_varint(bytes)? {
                let first = end.checked_add(read_varint(bytes)?).ok_or(BAD)?;
                end = first.checked_add(read_varint(bytes)?).ok_or(BAD)?;
                if end > len || end == first {
                    return Err(BAD);
                }
                for n in first..end {
                    chunks.insert(n);
                }
            }
        }
        BITS => {
            let n = (len as usize).div_ceil(8);
            let (bits, rest) = bytes.split_at_checked(n).ok_or(BAD)?;
            *bytes = rest;
            for (at, byte) in (0u32..).step_by(8).zip(bits) {
                for bit in (0..8).filter(|b| byte & (1 << b) != 0) {
                    // The set refuses an index beyond the file.
                    chunks.insert(at + bit).then_some(()).ok_or(BAD)?;
                }
            }
        }
        _ => return Err(BAD),
    }
    Ok(ChunkAvailability::from_set(chunks))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::request::{assert_request_bytes, encode_request};

    fn volume() -> VolumeName {
        "cell".parse().unwrap()
    }

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), len in 0u32..2000) {
            let mut rest = bytes.as_slice();
            if let Ok(ChunkAvailability::Some(p)) = read_availability(&mut rest, len) {
                prop_assert!(p.len() == len && p.next(0).is_some());
            }
        }

        #[test]
        fn decoded_delta_headers_are_bounded(
            bytes in any::<[u8; DeltaHeader::BYTES]>(), likes in 0usize..10, len in any::<u32>(),
        ) {
            if let Ok(head) = DeltaHeader::decode(bytes, likes, len) {
                prop_assert!(head.len <= len / 2);
                prop_assert!((likes..8).all(|n| head.used >> n & 1 == 0));
                prop_assert_eq!(head.encode(), bytes);
            }
        }

        #[test]
        fn availability_round_trips_and_is_compact(len in 1u32..3000, runs in proptest::collection::vec((0u32..3000, 0u32..400), 0..20)) {
            let mut chunks = ChunkSet::none(len);
            for (first, n) in &runs {
                for p in *first..first + n {
                    chunks.insert(p);
                }
            }
            let what = ChunkAvailability::from_set(chunks.clone());
            let mut bytes = vec![9, 9];
            write_availability(&mut bytes, &what);
            prop_assert!(bytes.len() - 2 <= availability_bytes_max(len));
            prop_assert!(bytes.len() - 2 <= 3 + 4 * chunks.runs().count());
            bytes.push(77);
            let mut rest = &bytes[2..];
            prop_assert_eq!(read_availability(&mut rest, len), Ok(what));
            prop_assert_eq!(rest, [77]);
        }
    }

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = volume();
        let heads = vec![[7; 20]];
        let chunk = ChunkRequest::new(
            volume.clone(),
            RequestClass::Background,
            ChunkId([8; 32]),
            &[ChunkId([9; 32])],
        );
        let body = [&b"\x04cell\x02"[..], &[8; 32], &[1], &[9; 32]].concat();
        assert_request_bytes(
            &ChunkRequest {
                offset: 300,
                ..chunk
            },
            &[&[33], &body, b"\xac\x02"],
        );
        let query = AvailabilityQuery { volume, heads };
        assert_request_bytes(&query, &[b"\x03\x04cell\x01", &[7; 20]]);
    }

    #[test]
    fn released_answers_keep_their_bytes() {
        assert_eq!([ABSENT, GIVEN, BUSY, SPLICED, PACKED], [0, 1, 2, 3, 4]);
        assert_eq!(DeltaHeader { used: 3, len: 258 }.encode(), [3, 2, 1, 0, 0]);
        let mut bytes = Vec::new();
        for (len, held) in [(9, 0..0), (9, 0..9), (999, 300..302), (9, 1..3)] {
            let mut chunks = ChunkSet::none(len);
            for index in held {
                chunks.insert(index);
            }
            write_availability(&mut bytes, &ChunkAvailability::from_set(chunks));
        }
        assert_eq!(bytes, [0, 1, 2, 1, 0xac, 2, 2, 3, 0b110, 0]);
    }

    #[test]
    fn longest_requests_fit_and_a_plain_one_is_small() {
        let longest: VolumeName = "v".repeat(NAME_BYTES_MAX - 1).parse().unwrap();
        let class = RequestClass::Ahead;
        let id = ChunkId([8; 32]);
        let most = ChunkRequest::new(longest.clone(), class, id, &[id; 20]);
        assert_eq!((most.class(), most.chunk()), (class, id));
        assert_eq!(most.bases(), [id; BASE_CHUNKS_MAX]);
        assert!(
            encode_request(&ChunkRequest {
                offset: u32::MAX,
                ..most
            })
            .is_ok()
        );
        for (files, fits) in [(QUERY_FILES_MAX, true), (QUERY_FILES_MAX + 1, false)] {
            let volume = longest.clone();
            let heads = vec![[1; 20]; files];
            let query = AvailabilityQuery { volume, heads };
            assert_eq!(encode_request(&query).is_ok(), fits);
        }
        // Including the stream kind and the status byte, the overhead is at most 0.1 % of the
        // smallest chunk.
        let plain = encode_request(&ChunkRequest::new(volume(), class, id, &[])).unwrap();
        assert!((plain.len() + 2) * 1000 <= 64 << 10);
    }

    #[test]
    fn out_of_bounds_answers_are_rejected() {
        let head = |used, len: u32| DeltaHeader { used, len }.encode();
        assert!(DeltaHeader::decode(head(0b11, 50), 2, 100).is_ok());
        assert!(DeltaHeader::decode(head(0b100, 50), 2, 100).is_err());
        assert!(DeltaHeader::decode(head(0b11, 51), 2, 100).is_err());
        for (bytes, len) in [
            (&[RUNS, 1, 0, 9][..], 8),
            (&[RUNS, 2, 0, 1, 0, 0], 8),
            (&[RUNS, 1, 0xff, 0xff, 0xff, 0xff, 0x0f, 2], 8),
            (&[RUNS, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff], 8),
            (&[RUNS, 2, 0, 1], 8),
            (&[BITS, 0xff], 7),
            (&[BITS, 0xff], 9),
            (&[4], 9),
            (&[], 9),
        ] {
            assert!(read_availability(&mut &*bytes, len).is_err(), "{bytes:?}");
        }
        let none = read_availability(&mut &[RUNS, 0][..], 8);
        assert_eq!(none, Ok(ChunkAvailability::Nothing));
    }
}
