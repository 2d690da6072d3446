//! Reads the refs and logs of a checkout that stores them in reftables.
//!
//! The format is that of `Documentation/technical/reftable` in git. Threads: any.

use std::collections::BTreeMap;

use bstr::ByteSlice;
use cellfs_base::path::join_paths;
use cellfs_storage::git::object_files::inflate_exactly;
use data_encoding::HEXLOWER;

use super::directory::{RepositoryError, RepositoryResult, StateDirectory, decoded_bytes_max};
use super::index::read_offset_number;
use super::refs::{GitRefValues, SYMBOLIC_PREFIX};

pub(super) const REFTABLE_DIR: &[u8] = b"reftable";
pub(super) const TABLE_LIST: &[u8] = b"reftable/tables.list";

/// A key repeats a part of the previous key, so a short file could otherwise fill the memory.
const KEY_BYTES_MAX: usize = 4096;
/// What a record counts beside its key.
const RECORD_BYTES: usize = 32;

/// The content of all tables of a stack.
#[derive(Default)]
pub(super) struct ReftableStack {
    pub(super) refs: GitRefValues,
    pub(super) logs: ReftableLogs,
    /// The text of `tables.list`.
    pub(super) list: Vec<u8>,
    pub(super) last_update: u64,
    /// The bytes that the stack may still expand to. Logs are compressed, keys repeat each other, and the list can name
    /// a table again and again, so short files could otherwise fill the memory.
    room: usize,
}

/// For each ref, the entries of its log by their updates. An entry is the line of a log file.
pub(super) type ReftableLogs = BTreeMap<Vec<u8>, BTreeMap<u64, Vec<u8>>>;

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
    fn next_key(&mut self, room: &mut usize) -> Option<usize> {
        let kept_len = self.number()?;
        let len_and_type = self.number()?;
        self.key.truncate(kept_len);
        self.key
            .extend_from_slice(self.bytes.split_off(..len_and_type >> 3)?);
        *room = room.checked_sub(self.key.len() + RECORD_BYTES)?;
        (self.key.len() <= KEY_BYTES_MAX).then_some(len_and_type & 7)
    }

    fn read_refs(mut self, refs: &mut GitRefValues, room: &mut usize) -> Option<()> {
        while !self.bytes.is_empty() {
            let value_type = self.next_key(room)?;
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

    fn read_logs(mut self, logs: &mut ReftableLogs, room: &mut usize) -> Option<()> {
        while !self.bytes.is_empty() {
            let line = match self.next_key(room)? {
                0 => None,
                _ => Some(self.log_line()?),
            };
            let (name, inverted_update) = self.key.split_last_chunk::<8>()?;
            let update = !u64::from_be_bytes(*inverted_update);
            let entries = logs.entry(name.strip_suffix(b"\0")?.to_vec()).or_default();
            // An entry with two null ids only says that the log exists.
            let ids = ..self.id_len * 4 + 1;
            match line.filter(|line| line[ids].find_not_byteset("0 ").is_some()) {
                Some(line) => entries.insert(update, line),
                None => entries.remove(&update),
            };
        }
        Some(())
    }

    fn log_line(&mut self) -> Option<Vec<u8>> {
        let ids = [self.id()?, self.id()?].join(&b' ');
        let name = self.text()?;
        let address = self.text()?;
        let seconds = self.number()?;
        let zone = i16::from_be_bytes(self.bytes.split_off(..2)?.try_into().ok()?);
        let time = format!("{seconds} {zone:+05}");
        let mut line = [&ids[..], b" ", name, b" <", address, b"> ", time.as_bytes()].concat();

        let message = self.text()?.trim_ascii_end();
        if !message.is_empty() {
            line.push(b'\t');
            line.extend(message);
        }
        Some(line.replace("\n", " "))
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
            room: decoded_bytes_max(),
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
        self.room = self.room.checked_sub(table.len())?;
        let header = table.strip_prefix(b"REFT")?.get(..20)?;
        let header_len = if header[0] == 1 { 24 } else { 28 };
        let padded_len = usize::try_from(big_endian(&header[1..4])).ok()?;
        self.last_update = big_endian(&header[12..]);
        let is_sha256 = header_len == 28 && table.get(24..28)? == b"s256";
        let id_len = if is_sha256 { 32 } else { 20 };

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
                self.room = self.room.checked_sub(content_len)?;
                let content = inflate_exactly(&mut rest, content_len)?;
                ReftableRecords::new(&content, id_len)?
                    .read_logs(&mut self.logs, &mut self.room)?;
                start = blocks.len() - rest.len();
            } else {
                if block_type == b'r' {
                    let content = rest.get(..content_len)?;
                    ReftableRecords::new(content, id_len)?
                        .read_refs(&mut self.refs, &mut self.room)?;
                }
                let is_padded = blocks.get(start + len) == Some(&0);
                start += if is_padded { padded_len.max(len) } else { len };
            }
            offset = start;
        }
        Some(())
    }
}
