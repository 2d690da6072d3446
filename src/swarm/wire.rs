//! Wire format for transferring large-file content.
//!
//! A request is a single frame on a new stream: `length u32 le | kind | postcard`. The response
//! ends with the stream.
//!
//! | kind | request | response |
//! |---|---|---|
//! | 3 | availability: volume, manifest heads | a [`ChunkAvailability`] per file |
//! | 4 | chunk: volume, class, hash, delta bases | a status byte and a body |
//!
//! After [`GIVEN`] the body is the chunk. After [`SPLICED`] the body is a [`DeltaHeader`] and a
//! delta. Kind 5 is the node's lookup by content id.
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

use super::pieces::{Holding, Pieces};
use super::{ASK_FILES_MAX, Class};
use crate::base::id::VolumeName;
use crate::chunk::ChunkId;
use crate::chunk::splice::{self, LIKES_MAX};

/// Request kind for an availability query.
pub const KIND_HELD: u8 = 3;
/// Request kind for a chunk.
pub const KIND_PIECE: u8 = 4;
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

const NOTHING: u8 = 0;
const WHOLE: u8 = 1;
const STRETCHES: u8 = 2;
const BITS: u8 = 3;

/// A malformed transfer message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not {0}")]
pub struct BadWire(&'static str);

/// Asks for a peer's chunks of several files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskHeld {
    /// The files' volume.
    pub volume: VolumeName,
    /// The files' manifest heads.
    pub heads: Vec<[u8; 20]>,
}

/// Asks for a chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskPiece {
    /// The chunk's volume.
    pub volume: VolumeName,
    /// The priority, with 0 the most urgent.
    class: u8,
    name: [u8; 32],
    /// Delta bases held by the requester.
    like: Vec<[u8; 32]>,
}

impl AskPiece {
    /// Creates a request without delta bases.
    #[must_use]
    pub fn new(volume: VolumeName, class: Class, piece: ChunkId) -> Self {
        let class = match class {
            Class::Urgent => 0,
            Class::Ahead => 1,
            Class::Background => 2,
        };
        Self {
            volume,
            class,
            name: piece.0,
            like: Vec::new(),
        }
    }

    /// Adds delta bases, up to [`LIKES_MAX`].
    #[must_use]
    pub fn like(mut self, pieces: impl IntoIterator<Item = ChunkId>) -> Self {
        self.like = pieces.into_iter().map(|p| p.0).take(LIKES_MAX).collect();
        self
    }

    /// Returns the priority.
    #[must_use]
    pub fn class(&self) -> Class {
        match self.class {
            0 => Class::Urgent,
            1 => Class::Ahead,
            _ => Class::Background,
        }
    }

    /// Returns the requested chunk's id.
    #[must_use]
    pub fn piece(&self) -> ChunkId {
        ChunkId(self.name)
    }

    /// Returns the delta bases.
    pub fn likes(&self) -> impl Iterator<Item = ChunkId> + use<> {
        self.like.clone().into_iter().map(ChunkId)
    }
}

/// The header preceding a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplicedHead {
    /// Bit mask of the offered bases used. The delta refers to the used bases concatenated in
    /// request order.
    pub used: u8,
    /// The length of the delta.
    pub len: u32,
}

impl SplicedHead {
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
    pub fn decode(bytes: [u8; Self::BYTES], likes: usize, piece_len: u32) -> Result<Self, BadWire> {
        let [used, a, b, c, d] = bytes;
        let len = u32::from_le_bytes([a, b, c, d]);
        if u32::from(used) >> likes.min(8) != 0 {
            return Err(BadWire("a delta against the offered bases"));
        }
        if len as usize > splice::bytes_max(piece_len as usize) {
            return Err(BadWire("a delta: it is too long"));
        }
        Ok(Self { used, len })
    }
}

/// A request of the transfer protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// An availability query.
    Held(AskHeld),
    /// A chunk request.
    Piece(AskPiece),
}

impl Request {
    /// Encodes the frame, including the length prefix.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Held(r) => (KIND_HELD, postcard::to_stdvec(r)),
            Self::Piece(r) => (KIND_PIECE, postcard::to_stdvec(r)),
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
    pub fn decode(bytes: &[u8]) -> Result<Self, BadWire> {
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(BadWire("a request: it is too long"));
        }
        match bytes.split_first() {
            Some((&KIND_HELD, body)) => {
                let r: AskHeld = whole(body)?;
                if r.heads.len() > ASK_FILES_MAX {
                    return Err(BadWire("a request: it is about too many files"));
                }
                Ok(Self::Held(r))
            }
            Some((&KIND_PIECE, body)) => {
                let r: AskPiece = whole(body)?;
                if r.like.len() > LIKES_MAX {
                    return Err(BadWire("a request: it has too many delta bases"));
                }
                Ok(Self::Piece(r))
            }
            _ => Err(BadWire("a request of a known kind")),
        }
    }
}

fn whole<T: DeserializeOwned>(body: &[u8]) -> Result<T, BadWire> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(BadWire("the body of a request")),
    }
}

/// Returns the maximum encoded availability size for a file with the given chunk count.
#[must_use]
pub fn holding_bytes_max(pieces: u32) -> usize {
    1 + (pieces as usize).div_ceil(8)
}

fn put_number(out: &mut Vec<u8>, mut n: u32) {
    while n >= 0x80 {
        out.push(u8::try_from(n & 0x7f).unwrap_or(0) | 0x80);
        n >>= 7;
    }
    out.push(u8::try_from(n).unwrap_or(0));
}

fn number(bytes: &mut &[u8]) -> Result<u32, BadWire> {
    const BAD: BadWire = BadWire("a number");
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
pub fn put_holding(out: &mut Vec<u8>, what: &Holding) {
    let pieces = match what {
        Holding::Nothing => return out.push(NOTHING),
        Holding::Whole => return out.push(WHOLE),
        Holding::Some(pieces) => pieces,
    };
    let bits = (pieces.len() as usize).div_ceil(8);
    let mut stretches = Vec::new();
    let mut count = 0;
    let mut end = 0;
    for (first, n) in pieces.runs() {
        put_number(&mut stretches, first - end);
        put_number(&mut stretches, n);
        (end, count) = (first + n, count + 1);
        if stretches.len() >= bits {
            break;
        }
    }
    let mut head = Vec::new();
    put_number(&mut head, count);
    if head.len() + stretches.len() < bits {
        out.push(STRETCHES);
        out.extend_from_slice(&head);
        out.extend_from_slice(&stretches);
    } else {
        out.push(BITS);
        let byte = |n: usize| pieces.word(n / 8).to_le_bytes()[n % 8];
        out.extend((0..bits).map(byte));
    }
}

/// Consumes the availability of a file of `len` chunks from the front of `bytes`.
///
/// # Errors
/// Fails if the encoding is malformed.
pub fn take_holding(bytes: &mut &[u8], len: u32) -> Result<Holding, BadWire> {
    const BAD: BadWire = BadWire("a valid chunk availability list");
    let (kind, rest) = bytes.split_first().ok_or(BAD)?;
    *bytes = rest;
    let mut pieces = Pieces::none(len);
    match *kind {
        NOTHING => return Ok(Holding::Nothing),
        WHOLE => return Ok(Holding::Whole),
        STRETCHES => {
            let mut end = 0u32;
            for _ in 0..number(bytes)? {
                let first = end.checked_add(number(bytes)?).ok_or(BAD)?;
                end = first.checked_add(number(bytes)?).ok_or(BAD)?;
                if end > len || end == first {
                    return Err(BAD);
                }
                (first..end).for_each(|n| {
                    pieces.insert(n);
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
                    pieces.insert(at + bit);
                }
            }
        }
        _ => return Err(BAD),
    }
    Ok(Holding::of(pieces))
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
            let _ = Request::decode(&bytes);
            let mut rest = bytes.as_slice();
            if let Ok(Holding::Some(p)) = take_holding(&mut rest, len) {
                prop_assert!(p.len() == len && p.next(0).is_some());
            }
        }

        #[test]
        fn damaged_requests_never_panic(at in 0usize..60, flip in any::<u8>(), cut in 0usize..60) {
            let plain = AskPiece::new(volume(), Class::Ahead, ChunkId([7; 32]));
            for r in [
                Request::Piece(plain.clone().like([ChunkId([5; 32]), ChunkId([6; 32])])),
                Request::Piece(plain),
                Request::Held(AskHeld { volume: volume(), heads: vec![[3; 20]; 2] }),
            ] {
                let mut bytes = r.encode().split_off(4);
                let n = bytes.len();
                bytes[at % n] ^= flip;
                bytes.truncate(n - cut % n);
                let _ = Request::decode(&bytes);
            }
        }

        #[test]
        fn foreign_heads_of_splices_are_within_their_bounds(
            bytes in any::<[u8; SplicedHead::BYTES]>(), likes in 0usize..10, len in any::<u32>(),
        ) {
            if let Ok(head) = SplicedHead::decode(bytes, likes, len) {
                prop_assert!(head.len <= len / 2);
                prop_assert!((likes..8).all(|n| head.used >> n & 1 == 0));
                prop_assert_eq!(head.encode(), bytes);
            }
        }

        #[test]
        fn what_is_held_round_trips_and_is_short(len in 1u32..3000, runs in proptest::collection::vec((0u32..3000, 0u32..400), 0..20)) {
            let mut pieces = Pieces::none(len);
            for (first, n) in &runs {
                for p in *first..first + n {
                    pieces.insert(p);
                }
            }
            let what = Holding::of(pieces.clone());
            let mut bytes = vec![9, 9];
            put_holding(&mut bytes, &what);
            prop_assert!(bytes.len() - 2 <= holding_bytes_max(len));
            prop_assert!(bytes.len() - 2 <= 3 + 4 * pieces.runs().count());
            bytes.push(77);
            let mut rest = &bytes[2..];
            prop_assert_eq!(take_holding(&mut rest, len), Ok(what));
            prop_assert_eq!(rest, [77]);
        }
    }

    #[test]
    fn requests_round_trip_and_are_small() {
        let piece = AskPiece::new(volume(), Class::Background, ChunkId([8; 32]));
        assert_eq!(
            (piece.class(), piece.piece()),
            (Class::Background, ChunkId([8; 32]))
        );
        let like = |n| (0..n).map(|n| ChunkId([n; 32]));
        let spliced = piece.clone().like(like(3));
        assert!(spliced.likes().eq(like(3)));
        // Excess bases are dropped.
        let most = piece.clone().like(like(20));
        assert_eq!(most.likes().count(), LIKES_MAX);
        for r in [
            Request::Piece(piece),
            Request::Piece(spliced),
            Request::Piece(most),
            Request::Held(AskHeld {
                volume: volume(),
                heads: vec![[1; 20]; ASK_FILES_MAX],
            }),
        ] {
            let bytes = r.encode();
            assert!(bytes.len() <= REQUEST_BYTES_MAX);
            let (len, body) = bytes.split_at(4);
            assert_eq!(len, u32::try_from(body.len()).unwrap().to_le_bytes());
            assert_eq!(Request::decode(body), Ok(r));
        }
        // Including the stream kind and the status byte, the overhead is at most 0.1 % of the
        // smallest chunk.
        let piece = AskPiece::new(volume(), Class::Urgent, ChunkId([8; 32]));
        assert!((Request::Piece(piece).encode().len() + 2) * 1000 <= 64 << 10);
    }

    #[test]
    fn what_is_out_of_bounds_is_refused() {
        let held = |n| AskHeld {
            volume: volume(),
            heads: vec![[1; 20]; n],
        };
        let many = Request::Held(held(ASK_FILES_MAX + 1)).encode().split_off(4);
        assert!(Request::decode(&many).is_err());
        assert!(Request::decode(&vec![KIND_HELD; REQUEST_BYTES_MAX + 1]).is_err());
        let mut piece = AskPiece::new(volume(), Class::Ahead, ChunkId([8; 32]));
        for (likes, is_good) in [(LIKES_MAX, true), (LIKES_MAX + 1, false)] {
            piece.like = vec![[1; 32]; likes];
            let bytes = Request::Piece(piece.clone()).encode().split_off(4);
            assert_eq!(Request::decode(&bytes).is_ok(), is_good);
        }
        let head = |used, len: u32| SplicedHead { used, len }.encode();
        assert!(SplicedHead::decode(head(0b11, 50), 2, 100).is_ok());
        assert!(SplicedHead::decode(head(0b100, 50), 2, 100).is_err());
        assert!(SplicedHead::decode(head(0b11, 51), 2, 100).is_err());
        for (bytes, len) in [
            (&[STRETCHES, 1, 0, 9][..], 8),
            (&[STRETCHES, 2, 0, 1, 0, 0], 8),
            (&[STRETCHES, 1, 0xff, 0xff, 0xff, 0xff, 0x0f, 2], 8),
            (&[STRETCHES, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff], 8),
            (&[STRETCHES, 2, 0, 1], 8),
            (&[BITS, 0xff], 7),
            (&[BITS, 0xff], 9),
            (&[4], 9),
            (&[], 9),
        ] {
            assert!(take_holding(&mut &*bytes, len).is_err(), "{bytes:?}");
        }
        let none = take_holding(&mut &[STRETCHES, 0][..], 8);
        assert_eq!(none, Ok(Holding::Nothing));
    }
}
