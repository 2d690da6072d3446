//! Parses a segment file into entries, and classifies the bytes after the last valid frame.
//!
//! The remainder is empty, zeros, a torn write from a crash, or corruption. Corruption is
//! recognized by valid frames that follow, or by a last frame that differs from a valid one in one bit.
//!
//! Invariants: no input causes a panic, and only a frame with a valid checksum yields an entry.
//! Pure functions; no threads.

use super::entry::JournalEntry;

pub(super) const MAGIC: &[u8; 8] = b"cellfsJ1";
const _: () = assert!(MAGIC[7] == b'0' + cellfs_base::format::JOURNAL);
/// Maximum size of a valid frame.
pub(super) const FRAME_BYTES_MAX: u32 = 64 << 20;
/// Limits for the search for frames after damage: the frame size, and the total bytes checksummed.
const SOUGHT_BYTES_MAX: u32 = 256 << 10;
const SEARCH_BYTES_MAX: u64 = 1 << 30;
/// Number of entry variants. An entry's first byte is the variant index.
const KINDS: u8 = 7;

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

/// Parses the first frame. Returns the entry and the remaining bytes, unless the frame is invalid.
fn read_frame(bytes: &[u8], longest: u32) -> Option<(JournalEntry, &[u8])> {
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
    Some((postcard::from_bytes(payload).ok()?, after))
}

/// Appends the entries of consecutive valid frames to `out`. Returns the remaining bytes.
fn read_frames<'a>(mut rest: &'a [u8], out: &mut Vec<JournalEntry>) -> &'a [u8] {
    while let Some((entry, after)) = read_frame(rest, FRAME_BYTES_MAX) {
        out.push(entry);
        rest = after;
    }
    rest
}

/// Reads a segment.
pub(super) fn read(bytes: &[u8]) -> JournalSegment {
    let mut segment = JournalSegment::default();
    let mut rest = bytes;
    if let Some(frames) = bytes.strip_prefix(MAGIC.as_slice()) {
        rest = read_frames(frames, &mut segment.entries);
        segment.valid_len = (bytes.len() - rest.len()) as u64;
    } else if bytes.len() >= MAGIC.len() && bytes.starts_with(&MAGIC[..MAGIC.len() - 1]) {
        // Only the last byte of the magic number differs, which is the version.
        segment.rest = SegmentRemainder::UnknownVersion;
        return segment;
    }
    if let Some(last_written) = rest.iter().rposition(|byte| *byte != 0) {
        segment.rest = match entries_after_damage(rest) {
            Some(entries) => SegmentRemainder::Damaged(entries),
            None if has_one_wrong_bit(rest) => SegmentRemainder::Damaged(Vec::new()),
            None => SegmentRemainder::Torn(last_written as u64 + 1),
        };
    }
    segment
}

/// Returns whether one flipped bit would make the first frame valid. A torn write lacks more than that.
fn has_one_wrong_bit(bytes: &[u8]) -> bool {
    const POLYNOMIAL: u32 = 0xedb8_8320;
    let ([len, crc, ..], _) = bytes.as_chunks::<4>() else {
        return false;
    };
    let len = u32::from_le_bytes(*len);
    let crc = u32::from_le_bytes(*crc);
    let compare = |len: u32| {
        let payload = bytes[8..].get(..len as usize)?;
        let is_sought = (1..=SOUGHT_BYTES_MAX).contains(&len);
        is_sought.then(|| crc32fast::hash(payload) ^ crc)
    };
    if (0..32).any(|bit| compare(len ^ (1 << bit)) == Some(0)) {
        return true;
    }

    // A wrong bit changes the checksum by a value that depends only on the bit's distance from the end. The first 32
    // values are those of the checksum's own bits.
    let Some(difference) = compare(len) else {
        return false;
    };
    let advance = |value: &u32| Some((value >> 1) ^ ((value & 1) * POLYNOMIAL));
    let values = std::iter::successors(Some(1_u32 << 31), advance);
    values
        .take(32 + 8 * len as usize)
        .any(|value| value == difference)
}

/// Searches for valid entries after invalid bytes. Returns `None` if no entry follows, and a
/// possibly empty list if the search budget runs out.
fn entries_after_damage(mut bytes: &[u8]) -> Option<Vec<JournalEntry>> {
    let mut out = Vec::new();
    let mut work = 0;
    while let Some(frames) = next_frame(bytes, &mut work) {
        bytes = read_frames(frames, &mut out);
    }
    (!out.is_empty() || work > SEARCH_BYTES_MAX).then_some(out)
}

/// Returns the bytes from the next valid frame after an invalid frame. Gives up once `work`, the
/// count of checksummed bytes, exceeds its limit.
fn next_frame<'a>(bytes: &'a [u8], work: &mut u64) -> Option<&'a [u8]> {
    // The invalid frame's length field may be intact.
    if let Some(len) = bytes.first_chunk::<4>()
        && let Some(at) = (u32::from_le_bytes(*len) as usize).checked_add(8)
        && let Some(behind) = bytes.get(at..)
        && read_frame(behind, FRAME_BYTES_MAX).is_some()
    {
        return Some(behind);
    }
    for at in 1..bytes.len() {
        let here = &bytes[at..];
        let len = u32::from_le_bytes(*here.first_chunk()?);
        if len == 0 || len > SOUGHT_BYTES_MAX || here.get(8).is_none_or(|kind| *kind >= KINDS) {
            continue;
        }
        *work += u64::from(len);
        if *work > SEARCH_BYTES_MAX {
            return None;
        }
        if read_frame(here, SOUGHT_BYTES_MAX).is_some() {
            return Some(here);
        }
    }
    None
}
