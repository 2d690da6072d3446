//! Reads the refs and stashes of a repository that stores them in reftables, and writes one table.
//!
//! The format is that of `Documentation/technical/reftable` in git. Threads: any.

use std::collections::BTreeMap;

use bstr::ByteSlice;
use cellfs_storage::git::object_files::{crc32, inflate_exactly};
use data_encoding::HEXLOWER;

use super::directory::{RepositoryError, RepositoryResult, StateDirectory, join_paths};
use super::index::read_offset_number;
use super::refs::{GitRefValues, SYMBOLIC_PREFIX};

pub(super) const REFTABLE_DIR: &[u8] = b"reftable";
pub(super) const TABLE_LIST: &[u8] = b"reftable/tables.list";
const STASH_LOG_KEY: &[u8] = b"refs/stash\0";
/// A key repeats a part of the previous key, so a short file could otherwise fill the memory.
const KEY_BYTES_MAX: usize = 4096;

/// The content of all tables of a stack.
#[derive(Default)]
pub(super) struct ReftableStack {
    pub(super) refs: GitRefValues,
    /// The commits of the stash, by the keys of their log records.
    pub(super) stashes: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The text of `tables.list`.
    list: Vec<u8>,
    last_update: u64,
    is_sha256: bool,
}

/// Reads the records of one block.
struct ReftableRecords<'a> {
    bytes: &'a [u8],
    key: Vec<u8>,
    id_len: usize,
}

fn big_endian(bytes: &[u8]) -> u64 {
    let append = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
    bytes.iter().fold(0, append)
}

impl<'a> ReftableRecords<'a> {
    /// Starts on the content of a block, which ends with the table of restart points.
    fn new(content: &'a [u8], id_len: usize) -> Option<Self> {
        let (rest, restart_count) = content.split_last_chunk::<2>()?;
        let restarts_len = usize::from(u16::from_be_bytes(*restart_count)) * 3;
        Some(Self {
            bytes: &rest[..rest.len().checked_sub(restarts_len)?],
            key: Vec::new(),
            id_len,
        })
    }

    fn number(&mut self) -> Option<usize> {
        usize::try_from(read_offset_number(&mut self.bytes)?).ok()
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        let len = self.number()?;
        self.bytes.split_off(..len)
    }

    fn id(&mut self) -> Option<Vec<u8>> {
        let id = self.bytes.split_off(..self.id_len)?;
        Some(HEXLOWER.encode(id).into_bytes())
    }

    /// Reads the next key, and returns the type of its value.
    fn next_key(&mut self) -> Option<usize> {
        let kept_len = self.number()?;
        let len_and_type = self.number()?;
        self.key.truncate(kept_len);
        self.key
            .extend_from_slice(self.bytes.split_off(..len_and_type >> 3)?);
        (self.key.len() <= KEY_BYTES_MAX).then_some(len_and_type & 7)
    }

    fn read_refs(mut self, refs: &mut GitRefValues) -> Option<()> {
        while !self.bytes.is_empty() {
            let value_type = self.next_key()?;
            let _update = self.number()?;
            let value = match value_type {
                0 => {
                    refs.remove(&self.key);
                    continue;
                }
                1 => self.id()?,
                2 => {
                    let tag = self.id()?;
                    let _peeled = self.id()?;
                    tag
                }
                3 => [SYMBOLIC_PREFIX, self.text()?].concat(),
                _ => return None,
            };
            refs.insert(self.key.clone(), value);
        }
        Some(())
    }

    fn read_stashes(mut self, stashes: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> Option<()> {
        while !self.bytes.is_empty() {
            if self.next_key()? == 0 {
                stashes.remove(&self.key);
                continue;
            }
            let _old = self.id()?;
            let new = self.id()?;
            let _name = self.text()?;
            let _address = self.text()?;
            let _seconds = self.number()?;
            let _zone = self.bytes.split_off(..2)?;
            let _message = self.text()?;
            if self.key.starts_with(STASH_LOG_KEY) && new.iter().any(|digit| *digit != b'0') {
                stashes.insert(self.key.clone(), new);
            }
        }
        Some(())
    }
}

impl ReftableStack {
    /// Returns `None` if the directory has no reftable.
    pub(super) fn read(dir: &StateDirectory<'_>) -> RepositoryResult<Option<Self>> {
        let Some(list) = dir.file(TABLE_LIST)? else {
            return Ok(None);
        };
        let list = dir.content_of(&list)?;
        let mut stack = Self {
            list: list.to_vec(),
            ..Self::default()
        };
        for name in list.lines() {
            let table = dir.read(&join_paths(REFTABLE_DIR, name))?;
            // Without all refs a plan could drop a commit, so the repository stays as it was joined.
            stack.add_table(&table).ok_or(RepositoryError::NotHere)?;
        }
        Ok(Some(stack))
    }

    fn add_table(&mut self, table: &[u8]) -> Option<()> {
        let header = table.strip_prefix(b"REFT")?.get(..20)?;
        let header_len = if header[0] == 1 { 24 } else { 28 };
        let padded_len = usize::try_from(big_endian(&header[1..4])).ok()?;
        self.last_update = big_endian(&header[12..]);
        self.is_sha256 = header_len == 28 && table.get(24..28)? == b"s256";
        let id_len = if self.is_sha256 { 32 } else { 20 };

        let footer_start = table.len().checked_sub(header_len + 44)?;
        let blocks = &table[..footer_start];
        // The first block begins with the header of the file.
        let mut start = 0;
        let mut offset = header_len;
        while let Some((&[block_type, ref len @ ..], mut rest)) = blocks
            .get(offset..)
            .and_then(<[u8]>::split_first_chunk::<4>)
        {
            let len = usize::try_from(big_endian(len)).ok()?;
            let content_len = (start + len).checked_sub(offset + 4)?;
            if block_type == b'g' {
                let content = inflate_exactly(&mut rest, content_len)?;
                ReftableRecords::new(&content, id_len)?.read_stashes(&mut self.stashes)?;
                start = blocks.len() - rest.len();
            } else {
                if block_type == b'r' {
                    let content = rest.get(..content_len)?;
                    ReftableRecords::new(content, id_len)?.read_refs(&mut self.refs)?;
                }
                let is_padded = blocks.get(start + len) == Some(&0);
                start += if is_padded { padded_len.max(len) } else { len };
            }
            offset = start;
        }
        Some(())
    }

    /// Returns the files that apply `updates` to the stack, by their paths in the git directory. An
    /// update without a value deletes its ref. Returns `None` if the updates exceed one block.
    pub(super) fn files_for(
        &self,
        updates: &BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    ) -> Option<[(Vec<u8>, Vec<u8>); 2]> {
        let update = self.last_update.checked_add(1)?;
        let table = self.encode_table(update, updates)?;
        let suffix = &blake3::hash(&table).to_hex()[..8];
        let name = format!("0x{update:012x}-0x{update:012x}-{suffix}.ref");
        let list = [self.list.as_slice(), name.as_bytes(), b"\n"].concat();
        Some([
            (join_paths(REFTABLE_DIR, name.as_bytes()), table),
            (TABLE_LIST.to_vec(), list),
        ])
    }

    fn encode_table(
        &self,
        update: u64,
        updates: &BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let mut records = Vec::new();
        for (name, value) in updates {
            encode_ref(name, value.as_deref(), &mut records)?;
        }

        let header_len = if self.is_sha256 { 28 } else { 24 };
        // The block has a head of four bytes, and ends with one restart point and their count.
        let block_len = u32::try_from(header_len + 4 + records.len() + 5).ok()?;
        let [0, block_len @ ..] = block_len.to_be_bytes() else {
            return None;
        };
        let mut header = b"REFT".to_vec();
        header.push(if self.is_sha256 { 2 } else { 1 });
        header.extend(block_len);
        header.extend(update.to_be_bytes());
        header.extend(update.to_be_bytes());
        if self.is_sha256 {
            header.extend(b"s256");
        }

        // The table has no index, objects or logs, so their five positions are zero.
        let footer = [header.as_slice(), &[0; 40]].concat();
        let first_record = u8::try_from(header_len + 4).ok()?;
        let restarts = [0, 0, first_record, 0, 1];
        let checksum = crc32(&footer).to_be_bytes();
        let parts: [&[u8]; 7] = [
            &header, b"r", &block_len, &records, &restarts, &footer, &checksum,
        ];
        Some(parts.concat())
    }
}

fn encode_ref(name: &[u8], value: Option<&[u8]>, out: &mut Vec<u8>) -> Option<()> {
    let mut encoded_value = Vec::new();
    let value_type = match value.map(|value| (value, value.strip_prefix(SYMBOLIC_PREFIX))) {
        None => 0,
        Some((id, None)) => {
            encoded_value = HEXLOWER.decode(id).ok()?;
            1
        }
        Some((_, Some(target))) => {
            write_offset_number(target.len(), &mut encoded_value);
            encoded_value.extend_from_slice(target);
            3
        }
    };

    // The record shares no prefix with the previous one, and belongs to the table's only update.
    write_offset_number(0, out);
    write_offset_number(name.len() << 3 | value_type, out);
    out.extend_from_slice(name);
    write_offset_number(0, out);
    out.extend(encoded_value);
    Some(())
}

fn write_offset_number(mut number: usize, out: &mut Vec<u8>) {
    let low_bits = |number: usize| number.to_le_bytes()[0] & 0x7f;
    let mut reversed = vec![low_bits(number)];
    while number >= 0x80 {
        number = (number >> 7) - 1;
        reversed.push(0x80 | low_bits(number));
    }
    out.extend(reversed.iter().rev());
}
