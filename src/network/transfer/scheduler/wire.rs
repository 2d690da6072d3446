//! Wire format for transferring large-file content.
//!
//! A request is a single frame on a new stream: `length u32 le | kind | postcard`. The response
//! ends with the stream.
//!
//! | kind | request | response |
//! |---|---|---|
//! | 3 | availability: volume, manifest heads | a [`ChunkAvailability`] per file |
//! | 4 | chunk: volume, class, hash, delta bases | a status byte and a body |
//! | 33 | the same, and the bytes of the chunk that the requester has | the same, for the rest |
//!
//! After [`GIVEN`] the body is the chunk. After [`SPLICED`] the body is a [`DeltaHeader`] and a
//! delta. After [`PACKED`], which only kind 33 gets, it is a length as `u32` and a zstd frame. Kind 5 is the node's lookup by content id.
//!
//! Chunks are requested by hash, so the server needs no manifest. The hash costs 32 bytes for a
//! chunk of at least 64 KiB. Availability is encoded by chunk index, as a bitmap or as run lengths,
//! whichever is shorter.
//!
//! The requester holds the named delta bases. A server that also holds the bases sends a delta
//! (`chunk::splice`) if the delta is at most half the chunk's size.
//!
//! Invariant: untrusted input yields an error or a bounded value, never a panic or an allocation
//! out of proportion to the input.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::chunk_set::{ChunkAvailability, ChunkSet};
use super::{QUERY_FILES_MAX, RequestClass};
use crate::base::id::VolumeName;
use crate::storage::chunk::ChunkId;
use crate::storage::chunk::splice;
use crate::storage::chunk::splice::BASE_CHUNKS_MAX;

/// Request kind for an availability query.
pub const KIND_AVAILABILITY: u8 = 3;
/// Request kind for a chunk.
pub const KIND_CHUNK: u8 = 4;
/// Request kind for the rest of a chunk, which may be compressed. Release 0.1.0 does not know it.
pub const KIND_CHUNK_REST: u8 = 33;
/// Maximum request size, excluding the length prefix.
pub const REQUEST_BYTES_MAX: usize = 4096;

/// Response status: the chunk follows.
pub const GIVEN: u8 = 1;
/// Response status: the server does not have the chunk.
pub const ABSENT: u8 = 0;
/// Response status: the upload queue is full.
pub const BUSY: u8 = 2;

/// Response status: a delta follows.
pub const SPLICED: u8 = 3;
/// Response status: the compressed chunk follows.
pub const PACKED: u8 = 4;

const NOTHING: u8 = 0;
const WHOLE: u8 = 1;
const RUNS: u8 = 2;
const BITS: u8 = 3;

/// A malformed transfer message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not {0}")]
pub struct TransferDecodeError(&'static str);

/// Asks for a peer's chunks of several files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityQuery {
    /// The files' volume.
    pub volume: VolumeName,
    /// The files' manifest heads.
    pub heads: Vec<[u8; 20]>,
}

/// Asks for a chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRequest {
    /// The chunk's volume.
    pub volume: VolumeName,
    /// The priority, with 0 the most urgent.
    class: u8,
    name: [u8; 32],
    /// Delta bases held by the requester.
    bases: Vec<[u8; 32]>,
    /// The bytes that the requester has. `None` asks for the whole chunk, uncompressed.
    #[serde(skip)]
    pub offset: Option<u32>,
}

impl ChunkRequest {
    /// Creates a request without delta bases.
    #[must_use]
    pub fn new(volume: VolumeName, class: RequestClass, chunk: ChunkId) -> Self {
        let class = match class {
            RequestClass::Urgent => 0,
            RequestClass::Ahead => 1,
            RequestClass::Background => 2,
        };
        Self {
            volume,
            class,
            name: chunk.0,
            bases: Vec::new(),
            offset: None,
        }
    }

    /// Adds delta bases, up to [`BASE_CHUNKS_MAX`].
    #[must_use]
    pub fn with_bases(mut self, chunks: impl IntoIterator<Item = ChunkId>) -> Self {
        self.bases = chunks
            .into_iter()
            .map(|p| p.0)
            .take(BASE_CHUNKS_MAX)
            .collect();
        self
    }

    /// Returns the priority.
    #[must_use]
    pub fn class(&self) -> RequestClass {
        match self.class {
            0 => RequestClass::Urgent,
            1 => RequestClass::Ahead,
            _ => RequestClass::Background,
        }
    }

    /// Returns the requested chunk's id.
    #[must_use]
    pub fn chunk(&self) -> ChunkId {
        ChunkId(self.name)
    }

    /// Returns the delta bases.
    pub fn bases(&self) -> impl Iterator<Item = ChunkId> + use<> {
        self.bases.clone().into_iter().map(ChunkId)
    }
}

/// The header preceding a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaHeader {
    /// Bit mask of the offered bases used. The delta refers to the used bases concatenated in
    /// request order.
    pub used: u8,
    /// The length of the delta.
    pub len: u32,
}

impl DeltaHeader {
    /// The encoded size.
    pub const BYTES: usize = 5;

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let [a, b, c, d] = self.len.to_le_bytes();
        [self.used, a, b, c, d]
    }

    /// Decodes a header for a chunk of `chunk_len` bytes, requested with `base_count` delta bases.
    ///
    /// # Errors
    /// Fails if the delta uses a base that was not offered, or is too long.
    pub fn decode(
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

/// A request of the transfer protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransferRequest {
    /// An availability query.
    Availability(AvailabilityQuery),
    /// A chunk request.
    Chunk(ChunkRequest),
}

impl TransferRequest {
    /// Encodes the frame, including the length prefix.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Availability(r) => (KIND_AVAILABILITY, postcard::to_stdvec(r)),
            Self::Chunk(r) => match r.offset {
                None => (KIND_CHUNK, postcard::to_stdvec(r)),
                Some(offset) => (KIND_CHUNK_REST, postcard::to_stdvec(&(r, offset))),
            },
        };
        // Postcard fails only on sequences of unknown length, and requests have no such field.
        let body = body.unwrap_or_default();
        let len = u32::try_from(body.len() + 1).unwrap_or(u32::MAX);
        let mut out = len.to_le_bytes().to_vec();
        out.push(kind);
        out.extend_from_slice(&body);
        out
    }

    /// Decodes a frame without the length prefix.
    ///
    /// # Errors
    /// Fails if the request is malformed or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, TransferDecodeError> {
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(TransferDecodeError("a request: it is too long"));
        }
        match bytes.split_first() {
            Some((&KIND_AVAILABILITY, body)) => {
                let r: AvailabilityQuery = decode_exact(body)?;
                if r.heads.len() > QUERY_FILES_MAX {
                    return Err(TransferDecodeError("a request: it is about too many files"));
                }
                Ok(Self::Availability(r))
            }
            Some((&kind @ (KIND_CHUNK | KIND_CHUNK_REST), body)) => {
                let r: ChunkRequest = match kind {
                    KIND_CHUNK => decode_exact(body)?,
                    _ => decode_exact(body).map(|(r, offset)| ChunkRequest {
                        offset: Some(offset),
                        ..r
                    })?,
                };
                if r.bases.len() > BASE_CHUNKS_MAX {
                    return Err(TransferDecodeError(
                        "a request: it has too many delta bases",
                    ));
                }
                Ok(Self::Chunk(r))
            }
            _ => Err(TransferDecodeError("a request of a known kind")),
        }
    }
}

fn decode_exact<T: DeserializeOwned>(body: &[u8]) -> Result<T, TransferDecodeError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(TransferDecodeError("the body of a request")),
    }
}

/// Returns the maximum encoded availability size for a file with the given chunk count.
#[must_use]
pub fn availability_bytes_max(chunks: u32) -> usize {
    1 + (chunks as usize).div_ceil(8)
}

fn write_varint(out: &mut Vec<u8>, mut n: u32) {
    while n >= 0x80 {
        out.push(u8::try_from(n & 0x7f).unwrap_or(0) | 0x80);
        n >>= 7;
    }
    out.push(u8::try_from(n).unwrap_or(0));
}

fn read_varint(bytes: &mut &[u8]) -> Result<u32, TransferDecodeError> {
    const BAD: TransferDecodeError = TransferDecodeError("a number");
    let mut out = 0u64;
    for shift in [0, 7, 14, 21, 28] {
        let (first, rest) = bytes.split_first().ok_or(BAD)?;
        *bytes = rest;
        out |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return u32::try_from(out).map_err(|_| BAD);
        }
    }
    Err(BAD)
}

/// Appends a file's encoded availability to `out`.
pub fn write_availability(out: &mut Vec<u8>, held: &ChunkAvailability) {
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
        (end, count) = (first + n, count + 1);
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
pub fn read_availability(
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
                (first..end).for_each(|n| {
                    chunks.insert(n);
                });
            }
        }
        BITS => {
            let n = (len as usize).div_ceil(8);
            let (bits, rest) = bytes.split_at_checked(n).ok_or(BAD)?;
            *bytes = rest;
            for (at, byte) in (0u32..).step_by(8).zip(bits) {
                for bit in (0..8).filter(|b| byte & (1 << b) != 0) {
                    if at + bit >= len {
                        return Err(BAD);
                    }
                    chunks.insert(at + bit);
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

    fn volume() -> VolumeName {
        "cell".parse().unwrap()
    }

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), len in 0u32..2000) {
            let _ = TransferRequest::decode(&bytes);
            let mut rest = bytes.as_slice();
            if let Ok(ChunkAvailability::Some(p)) = read_availability(&mut rest, len) {
                prop_assert!(p.len() == len && p.next(0).is_some());
            }
        }

        #[test]
        fn damaged_requests_never_panic(at in 0usize..60, flip in any::<u8>(), cut in 0usize..60) {
            let plain = ChunkRequest::new(volume(), RequestClass::Ahead, ChunkId([7; 32]));
            for r in [
                TransferRequest::Chunk(plain.clone().with_bases([ChunkId([5; 32]), ChunkId([6; 32])])),
                TransferRequest::Chunk(plain),
                TransferRequest::Availability(AvailabilityQuery { volume: volume(), heads: vec![[3; 20]; 2] }),
            ] {
                let mut bytes = r.encode().split_off(4);
                let n = bytes.len();
                bytes[at % n] ^= flip;
                bytes.truncate(n - cut % n);
                let _ = TransferRequest::decode(&bytes);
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
    fn requests_round_trip_and_are_small() {
        let chunk = ChunkRequest::new(volume(), RequestClass::Background, ChunkId([8; 32]));
        assert_eq!(
            (chunk.class(), chunk.chunk()),
            (RequestClass::Background, ChunkId([8; 32]))
        );
        let like = |n| (0..n).map(|n| ChunkId([n; 32]));
        let spliced = chunk.clone().with_bases(like(3));
        assert!(spliced.bases().eq(like(3)));
        // Excess bases are dropped.
        let most = chunk.clone().with_bases(like(20));
        assert_eq!(most.bases().count(), BASE_CHUNKS_MAX);
        for r in [
            TransferRequest::Chunk(ChunkRequest {
                offset: Some(70_000),
                ..chunk.clone()
            }),
            TransferRequest::Chunk(chunk),
            TransferRequest::Chunk(spliced),
            TransferRequest::Chunk(most),
            TransferRequest::Availability(AvailabilityQuery {
                volume: volume(),
                heads: vec![[1; 20]; QUERY_FILES_MAX],
            }),
        ] {
            let bytes = r.encode();
            assert!(bytes.len() <= REQUEST_BYTES_MAX);
            let (len, body) = bytes.split_at(4);
            assert_eq!(len, u32::try_from(body.len()).unwrap().to_le_bytes());
            assert_eq!(TransferRequest::decode(body), Ok(r));
        }
        // Including the stream kind and the status byte, the overhead is at most 0.1 % of the
        // smallest chunk.
        let chunk = ChunkRequest::new(volume(), RequestClass::Urgent, ChunkId([8; 32]));
        assert!((TransferRequest::Chunk(chunk).encode().len() + 2) * 1000 <= 64 << 10);
    }

    #[test]
    fn out_of_bounds_messages_are_rejected() {
        let held = |n| AvailabilityQuery {
            volume: volume(),
            heads: vec![[1; 20]; n],
        };
        let many = TransferRequest::Availability(held(QUERY_FILES_MAX + 1))
            .encode()
            .split_off(4);
        assert!(TransferRequest::decode(&many).is_err());
        assert!(TransferRequest::decode(&vec![KIND_AVAILABILITY; REQUEST_BYTES_MAX + 1]).is_err());
        let mut chunk = ChunkRequest::new(volume(), RequestClass::Ahead, ChunkId([8; 32]));
        for (base_count, is_good) in [(BASE_CHUNKS_MAX, true), (BASE_CHUNKS_MAX + 1, false)] {
            chunk.bases = vec![[1; 32]; base_count];
            let bytes = TransferRequest::Chunk(chunk.clone()).encode().split_off(4);
            assert_eq!(TransferRequest::decode(&bytes).is_ok(), is_good);
        }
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
