//! Decodes the files in which git stores objects: loose objects, packs and their indexes.
//!
//! The functions take bytes and readers, and trust neither. Pure. Threads: any.

use std::io::{self, BufRead, Read, Write};

use cellfs_base::id::Oid;
use flate2::Compression;
use flate2::bufread::ZlibDecoder;
use flate2::write::ZlibEncoder;
use gix_pack::data::Entry;
use gix_pack::data::entry::Header;

use super::objects::{GitObject, ObjectKind};
use super::pack::delta;

/// git writes no longer chain of deltas.
pub(super) const DELTA_DEPTH_MAX: usize = 4096;

/// Reads and inflates the pack entry that begins at the offset `at`. Returns `None` if the entry
/// is damaged or longer than `len_max`.
pub(super) fn inflate_entry(
    from: &mut impl BufRead,
    at: u64,
    len_max: u64,
) -> Option<(Header, Vec<u8>)> {
    let entry = Entry::from_read(from, at, 20).ok()?;
    let size = entry.decompressed_size;
    if size > len_max {
        return None;
    }
    // A damaged size must not decide how much memory is reserved.
    let mut data = Vec::new();
    let mut inflated = ZlibDecoder::new(from).take(size.saturating_add(1));
    inflated.read_to_end(&mut data).ok()?;
    (data.len() as u64 == size).then_some((entry.header, data))
}

/// Parses a pack's index of version 2, without checking the checksum. Returns the offset of each
/// object, sorted by id.
#[must_use]
pub fn parse_pack_index(index: &[u8]) -> Option<Vec<(Oid, u64)>> {
    let (header, rest) = index.split_at_checked(8 + 256 * 4)?;
    let count = u32::from_be_bytes(*header.last_chunk()?) as usize;
    let (ids, rest) = rest.split_at_checked(count * 20)?;
    let (offsets, wide) = rest.get(count * 4..)?.split_at_checked(count * 4)?;
    let wide = wide.as_chunks::<8>().0;
    let rows = ids.as_chunks::<20>().0.iter();
    let rows = rows
        .zip(offsets.as_chunks::<4>().0)
        .filter_map(|(id, offset)| {
            let offset = u32::from_be_bytes(*offset);
            let offset = match offset.checked_sub(1 << 31) {
                Some(row) => u64::from_be_bytes(*wide.get(row as usize)?),
                None => offset.into(),
            };
            Some((Oid::from(*id), offset))
        });
    Some(rows.collect())
}

/// Reads the object `id` from a pack with the given index. `open` returns a reader that begins at
/// an offset of the pack. Returns `None` if the object is absent or damaged, or if its entries
/// together are longer than `len_max`.
pub fn read_from_pack<R: BufRead>(
    offsets: &[(Oid, u64)],
    open: impl Fn(u64) -> R,
    id: Oid,
    mut len_max: u64,
) -> Option<GitObject> {
    let offset_of = |id: Oid| {
        let row = offsets.binary_search_by_key(&id, |row| row.0).ok()?;
        Some(offsets[row].1)
    };
    let mut at = offset_of(id)?;
    let mut deltas: Vec<Vec<u8>> = Vec::new();
    while deltas.len() < DELTA_DEPTH_MAX {
        let (header, mut data) = inflate_entry(&mut open(at), at, len_max)?;
        len_max -= data.len() as u64;
        at = match header {
            Header::OfsDelta { base_distance } => at.checked_sub(base_distance)?,
            Header::RefDelta { base_id } => offset_of(base_id)?,
            whole => {
                for delta in deltas.iter().rev() {
                    data = delta::apply(&data, delta).ok()?;
                }
                return Some(GitObject::new(whole.as_kind()?, data));
            }
        };
        deltas.push(data);
    }
    None
}

/// Decodes the file of a loose object. Returns `None` if it is damaged or longer than `len_max`.
pub fn decode_loose(file: impl BufRead, len_max: u64) -> Option<GitObject> {
    let mut bytes = Vec::new();
    let mut inflated = ZlibDecoder::new(file).take(len_max);
    inflated.read_to_end(&mut bytes).ok()?;
    if inflated.limit() == 0 {
        return None;
    }
    let kind = ObjectKind::from_bytes(bytes.split(|byte| *byte == b' ').next()?).ok()?;
    bytes.drain(..=bytes.iter().position(|byte| *byte == 0)?);
    Some(GitObject::new(kind, bytes))
}

/// Returns the file of a loose object.
///
/// # Errors
/// Fails if the compression fails.
pub fn encode_loose(object: &GitObject) -> io::Result<Vec<u8>> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    write!(encoder, "{} {}\0", object.kind, object.data.len())?;
    encoder.write_all(&object.data)?;
    encoder.finish()
}

/// Inflates the zlib stream with which `bytes` begin, and advances `bytes` past it. Returns `None`
/// unless the stream holds exactly `len` bytes.
pub fn inflate_exactly(bytes: &mut &[u8], len: usize) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let mut inflated = ZlibDecoder::new(bytes).take((len as u64).saturating_add(1));
    inflated.read_to_end(&mut data).ok()?;
    (data.len() == len).then_some(data)
}

/// Returns the CRC-32 with which git guards some of its files.
#[must_use]
pub fn crc32(bytes: &[u8]) -> u32 {
    let mut checksum = flate2::Crc::new();
    checksum.update(bytes);
    checksum.sum()
}
