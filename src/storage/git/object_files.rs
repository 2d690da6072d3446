//! Decodes the files in which git stores objects: loose objects, packs and their indexes.
//!
//! The functions take bytes and readers, and trust neither. Pure. Threads: any.

use std::cmp::Ordering;
use std::io::{self, BufRead, Read, Write};

use cellfs_base::id::Oid;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use gix_pack::data::Entry;
use gix_pack::data::entry::Header;

use super::inflater::InflatingReader;
use super::objects::{GitObject, ObjectKind};
use super::pack::delta;

/// git writes no longer chain of deltas.
pub(super) const DELTA_DEPTH_MAX: usize = 4096;
const SHA1_BYTES: usize = 20;
/// The results of a chain of deltas may together be this many times as long as the longest object.
const CHAIN_WORK_FACTOR: u64 = 32;
/// The two sizes with which a delta begins.
const DELTA_HEAD_BYTES_MAX: u64 = 10;

/// Reads and inflates the pack entry that begins at the offset `at`. Returns `None` if the entry
/// is damaged or longer than `len_max`.
pub(super) fn inflate_entry(
    from: &mut impl BufRead,
    at: u64,
    len_max: u64,
) -> Option<(Header, Vec<u8>)> {
    let entry = Entry::from_read(from, at, SHA1_BYTES).ok()?;
    Some((entry.header, inflate_data(from, &entry, len_max)?))
}

/// Inflates the data that follows the header of a pack entry.
fn inflate_data(from: &mut impl BufRead, entry: &Entry, len_max: u64) -> Option<Vec<u8>> {
    let size = entry.decompressed_size;
    if size > len_max {
        return None;
    }
    // A damaged size must not decide how much memory is reserved.
    let mut data = Vec::new();
    let mut inflated = InflatingReader::new(from).take(size.saturating_add(1));
    inflated.read_to_end(&mut data).ok()?;
    (data.len() as u64 == size).then_some(data)
}

/// Returns the length of the object whose pack entry begins at the offset `at`, without building the object.
pub(super) fn measure_entry(from: &mut impl BufRead, at: u64) -> io::Result<u64> {
    let entry = Entry::from_read(from, at, SHA1_BYTES)?;
    if !entry.header.is_delta() {
        return Ok(entry.decompressed_size);
    }

    let mut head = Vec::new();
    InflatingReader::new(from)
        .take(DELTA_HEAD_BYTES_MAX)
        .read_to_end(&mut head)?;
    Ok(delta::read_result_len(&head)
        .unwrap_or(u64::MAX)
        .max(entry.decompressed_size))
}

/// A pack's index of version 2, with ids of SHA-1 or SHA-256.
#[derive(Clone, Copy, Debug)]
pub struct PackIndexFile<'a> {
    id_len: usize,
    /// The sorted ids, one after another.
    ids: &'a [u8],
    offsets: &'a [[u8; 4]],
    wide_offsets: &'a [[u8; 8]],
}

impl<'a> PackIndexFile<'a> {
    /// Finds the tables of an index whose ids have `id_len` bytes, without checking the checksum.
    #[must_use]
    pub fn parse(index: &'a [u8], id_len: usize) -> Option<Self> {
        let (header, rest) = index.split_at_checked(8 + 256 * 4)?;
        let count = u32::from_be_bytes(*header.last_chunk()?) as usize;
        let (ids, rest) = rest.split_at_checked(count.checked_mul(id_len)?)?;
        let (offsets, wide) = rest.get(count * 4..)?.split_at_checked(count * 4)?;
        (id_len >= SHA1_BYTES).then_some(Self {
            id_len,
            ids,
            offsets: offsets.as_chunks().0,
            wide_offsets: wide.as_chunks().0,
        })
    }

    /// Lists the ids of the pack's objects, in order.
    pub fn ids(self) -> impl Iterator<Item = &'a [u8]> {
        self.ids.chunks_exact(self.id_len)
    }

    fn offset_in_row(self, row: usize) -> Option<u64> {
        let offset = u32::from_be_bytes(*self.offsets.get(row)?);
        Some(match offset.checked_sub(1 << 31) {
            Some(row) => u64::from_be_bytes(*self.wide_offsets.get(row as usize)?),
            None => offset.into(),
        })
    }

    /// Returns where the pack has an object.
    #[must_use]
    pub fn offset_of(self, id: &[u8]) -> Option<u64> {
        let mut rows = 0..self.offsets.len();
        while !rows.is_empty() {
            let row = rows.start.midpoint(rows.end);
            match self.ids[row * self.id_len..][..self.id_len].cmp(id) {
                Ordering::Less => rows.start = row + 1,
                Ordering::Equal => return self.offset_in_row(row),
                Ordering::Greater => rows.end = row,
            }
        }
        None
    }

    /// Reads the object `id` from the pack. `open` returns a reader that begins at an offset of the
    /// pack. Returns `None` if the object is absent or damaged, if it or its entries together are
    /// longer than `len_max`, or if its deltas describe far more work.
    pub fn read_object<R: BufRead>(
        self,
        open: impl Fn(u64) -> R,
        id: &[u8],
        mut len_max: u64,
    ) -> Option<GitObject> {
        let mut at = self.offset_of(id)?;
        let result_len_max = len_max;
        let mut work_left = len_max.saturating_mul(CHAIN_WORK_FACTOR);
        let mut deltas: Vec<Vec<u8>> = Vec::new();
        while deltas.len() < DELTA_DEPTH_MAX {
            let mut from = open(at);
            let entry = Entry::from_read(&mut from, at, SHA1_BYTES).ok()?;
            at = match entry.header {
                Header::OfsDelta { base_distance } => at.checked_sub(base_distance)?,
                Header::RefDelta { base_id } => {
                    // gitoxide has read only as much of the id as SHA-1 has.
                    let mut rest = vec![0; self.id_len - SHA1_BYTES];
                    from.read_exact(&mut rest).ok()?;
                    self.offset_of(&[base_id.as_slice(), &rest].concat())?
                }
                whole => {
                    let mut data = inflate_data(&mut from, &entry, len_max)?;
                    for delta in deltas.iter().rev() {
                        data = delta::apply(&data, delta).ok()?;
                    }
                    return Some(GitObject::new(whole.as_kind()?, data));
                }
            };
            let delta = inflate_data(&mut from, &entry, len_max)?;
            let result_len = delta::read_result_len(&delta).filter(|len| *len <= result_len_max)?;
            work_left = work_left.checked_sub(result_len)?;
            len_max -= delta.len() as u64;
            deltas.push(delta);
        }
        None
    }
}

/// Parses the index of a pack with SHA-1 ids. Returns the offset of each object, sorted by id.
pub(super) fn parse_pack_index(index: &[u8]) -> Option<Vec<(Oid, u64)>> {
    let index = PackIndexFile::parse(index, SHA1_BYTES)?;
    let rows = index.ids().enumerate();
    let rows =
        rows.filter_map(|(row, id)| Some((Oid::try_from(id).ok()?, index.offset_in_row(row)?)));
    Some(rows.collect())
}

/// Decodes the file of a loose object. Returns `None` if it is damaged or longer than `len_max`.
pub fn decode_loose(file: impl BufRead, len_max: u64) -> Option<GitObject> {
    let mut bytes = Vec::new();
    let mut inflated = InflatingReader::new(file).take(len_max);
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

/// Returns the zlib stream of some bytes.
///
/// # Errors
/// Fails if the compression fails.
pub fn deflate(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Inflates the zlib stream with which `bytes` begin, and advances `bytes` past it. Returns `None`
/// unless the stream holds exactly `len` bytes.
pub fn inflate_exactly(bytes: &mut &[u8], len: usize) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let mut inflated = InflatingReader::new(bytes).take((len as u64).saturating_add(1));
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
