//! Writes one table that changes the refs and logs of a [stack](super::reftable).
//!
//! The table has one block of refs and at most one block of logs. Its bytes depend only on the
//! arguments, so nodes that plan the same change write the same file. Pure. Threads: any.

use std::collections::BTreeMap;

use bstr::ByteSlice;
use cellfs_base::path::join_paths;
use cellfs_storage::git::object_files::{crc32, deflate};
use data_encoding::HEXLOWER;

use super::object_ids::{GitObjectFormat, RepositoryObjectId};
use super::objects::RepositoryObjects;
use super::ref_storage::WantedTexts;
use super::refs::SYMBOLIC_PREFIX;
use super::reftable::{REFTABLE_DIR, ReftableStack, TABLE_LIST};

/// git shortens a longer message, so that each record fits its blocks when it compacts the stack.
const MESSAGE_BYTES_MAX: usize = 2047;

/// The values of log records by their keys. `None` deletes a record of an earlier table.
type LogRecords = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Returns the files that give a stack the `values` and the `logs`, by their paths in the checkout.
/// `objects` has the annotated tags among the values.
/// Returns `None` if a value is no id of the format, or if the changes exceed one block of 16 MiB.
pub(super) fn plan_files(
    stack: &ReftableStack,
    format: GitObjectFormat,
    mut values: WantedTexts,
    logs: &WantedTexts,
    objects: &[RepositoryObjects<'_>],
) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    values.retain(|name, value| stack.refs.get(name) != value.as_ref());
    let first = stack.last_update.checked_add(1)?;
    let mut last = first;
    let mut records = LogRecords::new();
    for (name, log) in logs {
        let log = log.as_deref().unwrap_or_default();
        last = last.max(add_log_records(stack, format, name, log, &mut records)?);
    }
    if values.is_empty() && records.is_empty() {
        return Some(Vec::new());
    }
    // A table that begins with its logs has another layout.
    if values.is_empty() {
        values.insert(b"HEAD".to_vec(), stack.refs.get(&b"HEAD"[..]).cloned());
    }

    let table = encode_table(format, [first, last], &values, &records, objects)?;
    let suffix = &blake3::hash(&table).to_hex()[..8];
    let name = format!("0x{first:012x}-0x{last:012x}-{suffix}.ref");
    let list = [stack.list.as_slice(), name.as_bytes(), b"\n"].concat();
    Some(vec![
        (join_paths(REFTABLE_DIR, name.as_bytes()), table),
        (TABLE_LIST.to_vec(), list),
    ])
}

/// Adds the records that turn the stack's log of a ref into the text `log`. Returns the last update
/// that they use.
fn add_log_records(
    stack: &ReftableStack,
    format: GitObjectFormat,
    name: &[u8],
    log: &[u8],
    records: &mut LogRecords,
) -> Option<u64> {
    let key = |update: u64| [name, b"\0", &(!update).to_be_bytes()].concat();
    let mut old = stack.logs.get(name).into_iter().flatten().peekable();
    let mut lines = log.lines().peekable();
    // Updates order the entries, so everything after the first difference is written again.
    while old
        .next_if(|(_, line)| lines.peek() == Some(&line.as_slice()))
        .is_some()
    {
        lines.next();
    }
    records.extend(old.map(|(update, _)| (key(*update), None)));

    let mut update = stack.last_update;
    // git skips a damaged line too.
    for value in lines.filter_map(|line| encode_log_line(line, format)) {
        update = update.checked_add(1)?;
        records.insert(key(update), Some(value));
    }
    Some(update)
}

fn decode_id(hex: &[u8], format: GitObjectFormat) -> Option<Vec<u8>> {
    let id = HEXLOWER.decode(hex).ok()?;
    (id.len() == format.id_len()).then_some(id)
}

fn encode_log_line(line: &[u8], format: GitObjectFormat) -> Option<Vec<u8>> {
    let (head, message) = line.split_once_str("\t").unwrap_or((line, b""));
    let (old, rest) = head.split_once_str(" ")?;
    let (new, rest) = rest.split_once_str(" ")?;
    let (name, rest) = rest.split_once_str(" <")?;
    let (address, rest) = rest.rsplit_once_str("> ")?;
    let (seconds, zone) = rest.to_str().ok()?.split_once(' ')?;

    let mut out = [decode_id(old, format)?, decode_id(new, format)?].concat();
    write_text(name, &mut out);
    write_text(address, &mut out);
    write_offset_number(seconds.parse().ok()?, &mut out);
    out.extend(zone.parse::<i16>().ok()?.to_be_bytes());
    let message = &message[..message.len().min(MESSAGE_BYTES_MAX)];
    write_text(&[message, b"\n"].concat(), &mut out);
    Some(out)
}

fn encode_table(
    format: GitObjectFormat,
    updates: [u64; 2],
    values: &WantedTexts,
    logs: &LogRecords,
    objects: &[RepositoryObjects<'_>],
) -> Option<Vec<u8>> {
    let (version, hash_name): (u8, &[u8]) = match format {
        GitObjectFormat::Sha1 => (1, b""),
        GitObjectFormat::Sha256 => (2, b"s256"),
    };
    let header_len = 24 + hash_name.len();

    let mut records = Vec::new();
    for (name, value) in values {
        encode_ref(name, value.as_deref(), format, objects, &mut records)?;
    }
    let mut blocks = encode_block(b'r', header_len, &records)?;

    let mut log_position = 0;
    if !logs.is_empty() {
        let mut records = Vec::new();
        for (key, value) in logs {
            write_key(key, value.is_some().into(), &mut records);
            records.extend(value.iter().flatten());
        }
        let block = encode_block(b'g', 0, &records)?;
        log_position = (header_len + blocks.len()) as u64;
        blocks.extend(&block[..4]);
        blocks.extend(deflate(&block[4..]).ok()?);
    }

    // git reads the stated size of a block at once, and compressed logs can be longer than their text.
    let block_size = three_bytes(header_len + blocks.len())?;
    let [first, last] = updates.map(u64::to_be_bytes);
    let header = [
        b"REFT",
        &[version][..],
        &block_size,
        &first,
        &last,
        hash_name,
    ]
    .concat();
    // The footer has five positions, and the table has no indexes and no blocks of objects.
    let footer = [&header[..], &[0; 24], &log_position.to_be_bytes(), &[0; 8]].concat();
    let checksum = crc32(&footer).to_be_bytes();
    Some([&header[..], &blocks, &footer, &checksum].concat())
}

/// Encodes a block with one restart point. The first block counts the `header_len` bytes before it.
fn encode_block(block_type: u8, header_len: usize, records: &[u8]) -> Option<Vec<u8>> {
    let first_record = header_len + 4;
    let restarts = [&three_bytes(first_record)?[..], &1_u16.to_be_bytes()].concat();
    let len = three_bytes(first_record + records.len() + restarts.len())?;
    Some([&[block_type][..], &len, records, &restarts].concat())
}

fn three_bytes(number: usize) -> Option<[u8; 3]> {
    let [high, rest @ ..] = u32::try_from(number).ok()?.to_be_bytes();
    (high == 0).then_some(rest)
}

fn encode_ref(
    name: &[u8],
    value: Option<&[u8]>,
    format: GitObjectFormat,
    objects: &[RepositoryObjects<'_>],
    out: &mut Vec<u8>,
) -> Option<()> {
    let mut encoded_value = Vec::new();
    let value_type = match value.map(|value| (value, value.strip_prefix(SYMBOLIC_PREFIX))) {
        None => 0,
        Some((id, None)) => {
            encoded_value = decode_id(id, format)?;
            // git takes a record without the peeled id for proof that the ref is no annotated tag.
            let id = RepositoryObjectId::from_hex(id)?;
            let peeled = objects.iter().find_map(|objects| objects.peel(id));
            encoded_value.extend(peeled.iter().flat_map(RepositoryObjectId::as_slice));
            1 + u64::from(peeled.is_some())
        }
        Some((_, Some(target))) => {
            write_text(target, &mut encoded_value);
            3
        }
    };

    write_key(name, value_type, out);
    // The record belongs to the table's first update.
    write_offset_number(0, out);
    out.extend(encoded_value);
    Some(())
}

/// Writes a key that shares no prefix with the previous one.
fn write_key(key: &[u8], value_type: u64, out: &mut Vec<u8>) {
    write_offset_number(0, out);
    write_offset_number((key.len() as u64) << 3 | value_type, out);
    out.extend_from_slice(key);
}

fn write_text(text: &[u8], out: &mut Vec<u8>) {
    write_offset_number(text.len() as u64, out);
    out.extend_from_slice(text);
}

fn write_offset_number(mut number: u64, out: &mut Vec<u8>) {
    let low_bits = |number: u64| number.to_le_bytes()[0] & 0x7f;
    let mut reversed = vec![low_bits(number)];
    while number >= 0x80 {
        number = (number >> 7) - 1;
        reversed.push(0x80 | low_bits(number));
    }
    out.extend(reversed.iter().rev());
}
