//! Parses a segment file into entries, and classifies the bytes after the last valid frame.
//!
//! The remainder is empty, zeros, a torn write from a crash, or corruption. Corruption is
//! recognized by valid frames that follow.
//!
//! Invariants: no input causes a panic, and only a frame with a valid checksum yields an entry.
//! Pure functions; no threads.

use super::entry::JournalEntry;

pub(super) const MAGIC: &[u8; 8] = b"cellfsJ1";
const _: () = assert!(MAGIC[7] == b'0' + crate::base::format::JOURNAL);
/// Maximum size of a valid frame.
pub(super) const FRAME_BYTES_MAX: u32 = 64 << 20;
/// Limits for the search for frames after damage: the frame size, and the total bytes checksummed.
const SOUGHT_BYTES_MAX: u32 = 256 << 10;
const SEARCH_BYTES_MAX: u64 = 1 << 30;
/// Number of entry variants. An entry's first byte is the variant index.
const KINDS: u8 = 5;

/// The parsed contents of a segment file.
#[derive(Debug, Default)]
pub(super) struct JournalSegment {
    /// The valid entries at the start of the segment.
    pub(super) entries: Vec<JournalEntry>,
    /// Length of the valid prefix in bytes.
    pub(super) valid_len: u64,
    /// The remainder after the valid prefix.
    pub(super) rest: SegmentRemainder,
}

/// The bytes after the last valid entry of a segment.
#[derive(Debug, Default, PartialEq)]
pub(super) enum SegmentRemainder {
    /// Nothing, or zeros.
    #[default]
    Empty,
    /// An incomplete entry of the given size.
    Torn(u64),
    /// Invalid bytes, followed by the given valid entries.
    Damaged(Vec<JournalEntry>),
    /// The segment has an unsupported format version.
    UnknownVersion,
}

/// Parses the first frame. Returns the entry, the frame size and the remaining bytes, or `None` for
/// an invalid frame.
fn read_frame(bytes: &[u8], longest: u32) -> Option<(JournalEntry, u64, &[u8])> {
    let (len, after) = bytes.split_first_chunk::<4>()?;
    let (crc, after) = after.split_first_chunk::<4>()?;
    let len = u32::from_le_bytes(*len);
    // Length 0 marks preallocated space.
    if len == 0 || len > longest {
        return None;
    }
    let (payload, after) = after.split_at_checked(len as usize)?;
    if *payload.first()? >= KINDS || crc32fast::hash(payload) != u32::from_le_bytes(*crc) {
        return None;
    }
    let e = postcard::from_bytes(payload).ok()?;
    Some((e, 8 + u64::from(len), after))
}

/// Parses consecutive valid frames. Returns the entries, the total size and the remaining bytes.
fn read_frames(mut rest: &[u8]) -> (Vec<JournalEntry>, u64, &[u8]) {
    let (mut out, mut valid_len) = (Vec::new(), 0);
    while let Some((e, size, after)) = read_frame(rest, FRAME_BYTES_MAX) {
        out.push(e);
        valid_len += size;
        rest = after;
    }
    (out, valid_len, rest)
}

/// Reads a segment.
pub(super) fn read(bytes: &[u8]) -> JournalSegment {
    if bytes.iter().all(|b| *b == 0) {
        return JournalSegment::default();
    }
    let mut valid_len = 0;
    let mut entries = Vec::new();
    let mut rest = bytes;
    if let Some(after) = bytes.strip_prefix(MAGIC.as_slice()) {
        let (found, len, behind) = read_frames(after);
        (entries, valid_len, rest) = (found, MAGIC.len() as u64 + len, behind);
    } else if let Some(name) = MAGIC.split_last().map(|(_, name)| name)
        && bytes.len() >= MAGIC.len()
        && bytes.starts_with(name)
    {
        let rest = SegmentRemainder::UnknownVersion;
        return JournalSegment {
            entries,
            valid_len,
            rest,
        };
    }
    let zeros = rest.iter().rev().take_while(|b| **b == 0).count();
    let written = rest.len() - zeros;
    let rest = if written == 0 {
        SegmentRemainder::Empty
    } else {
        match entries_after_damage(rest) {
            Some(entries) => SegmentRemainder::Damaged(entries),
            None => SegmentRemainder::Torn(written as u64),
        }
    };
    JournalSegment {
        entries,
        valid_len,
        rest,
    }
}

/// Searches for valid entries after invalid bytes. Returns `None` if no entry follows, and a
/// possibly empty list if the search budget runs out.
fn entries_after_damage(mut bytes: &[u8]) -> Option<Vec<JournalEntry>> {
    let mut out = Vec::new();
    let mut work = 0;
    loop {
        match next_frame(bytes, &mut work) {
            FrameSearchResult::At(at) => {
                let (found, _, rest) = read_frames(bytes.get(at..).unwrap_or_default());
                out.extend(found);
                bytes = rest;
            }
            FrameSearchResult::TooLong => return Some(out),
            FrameSearchResult::None => return (!out.is_empty()).then_some(out),
        }
    }
}

enum FrameSearchResult {
    At(usize),
    None,
    TooLong,
}

/// Finds the next valid frame after an invalid frame.
fn next_frame(bytes: &[u8], work: &mut u64) -> FrameSearchResult {
    // The invalid frame's length field may be intact.
    if let Some(len) = bytes.first_chunk::<4>()
        && let Some(at) = (u32::from_le_bytes(*len) as usize).checked_add(8)
        && let Some(behind) = bytes.get(at..)
        && read_frame(behind, FRAME_BYTES_MAX).is_some()
    {
        return FrameSearchResult::At(at);
    }
    for at in 1..bytes.len() {
        let Some(here) = bytes.get(at..) else { break };
        let Some(len) = here.first_chunk::<4>().map(|l| u32::from_le_bytes(*l)) else {
            break;
        };
        if len == 0 || len > SOUGHT_BYTES_MAX || here.get(8).is_none_or(|kind| *kind >= KINDS) {
            continue;
        }
        *work += u64::from(len);
        if *work > SEARCH_BYTES_MAX {
            return FrameSearchResult::TooLong;
        }
        if read_frame(here, SOUGHT_BYTES_MAX).is_some() {
            return FrameSearchResult::At(at);
        }
    }
    FrameSearchResult::None
}
