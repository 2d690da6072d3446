//! Stored records that end with the little-endian CRC-32 of their other bytes.

/// Appends a record that consists of `fields` and their checksum.
pub fn append_record(out: &mut Vec<u8>, fields: &[&[u8]]) {
    let start = out.len();
    fields.iter().for_each(|field| out.extend_from_slice(field));
    let checksum = crc32fast::hash(&out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
}

/// Returns whether a power loss can explain invalid `bytes` at `offset` of a file. A disk writes a sector wholly or not
/// at all, and a sector that an append has not reached reads as zeros.
#[must_use]
pub fn may_be_torn(offset: u64, bytes: &[u8]) -> bool {
    const SECTOR_BYTES: usize = 512;
    let in_sector = usize::try_from(offset % SECTOR_BYTES as u64).expect("below a sector");
    let (first, rest) = bytes.split_at(bytes.len().min(SECTOR_BYTES - in_sector));
    let mut parts = [first].into_iter().chain(rest.chunks(SECTOR_BYTES));
    parts.any(|part| part.iter().all(|byte| *byte == 0))
}

/// Returns a record without its checksum, or `None` if the checksum is wrong.
#[must_use]
pub fn verify_record(record: &[u8]) -> Option<&[u8]> {
    let (fields, checksum) = record.split_last_chunk()?;
    (crc32fast::hash(fields).to_le_bytes() == *checksum).then_some(fields)
}
