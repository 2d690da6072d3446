//! Stored records that end with the little-endian CRC-32 of their other bytes.

/// Appends a record that consists of `fields` and their checksum.
pub fn append_record(out: &mut Vec<u8>, fields: &[&[u8]]) {
    let start = out.len();
    fields.iter().for_each(|field| out.extend_from_slice(field));
    let checksum = crc32fast::hash(&out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
}

/// Returns a record without its checksum, or `None` if the checksum is wrong.
#[must_use]
pub fn verify_record(record: &[u8]) -> Option<&[u8]> {
    let (fields, checksum) = record.split_last_chunk()?;
    (crc32fast::hash(fields).to_le_bytes() == *checksum).then_some(fields)
}
