//! Reads and writes git's index, in the format that `gitformat-index(5)` describes.
//!
//! Entries keep their raw `stat` data, so git need not hash the files of a rewritten index again.
//! Pure. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::id::Oid;

const SIGNATURE: &[u8] = b"DIRC";
const SHA1_BYTES: usize = 20;
const SHA256_BYTES: usize = 32;
/// Ten numbers precede the object id of an entry: two times, device, inode, mode, owners and size.
const STAT_BYTES: usize = 40;
/// The position of the mode among the numbers of the `stat` data.
const MODE_FIELD: usize = 6;
const NAME_LENGTH_MASK: u16 = 0x0fff;
const HAS_EXTENDED_FLAGS: u16 = 0x4000;
const INTENT_TO_ADD: u16 = 0x2000;
const SKIP_WORKTREE: u16 = 0x4000;
/// Version 4 repeats a part of the previous path, so a short file could otherwise fill the memory.
const PATH_BYTES_MAX: usize = 4096;

/// What an entry of the index says, without its `stat` data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedObject {
    pub(crate) mode: u32,
    pub(crate) id: Vec<u8>,
    /// The stage of a merge and the flags, without the length of the name.
    flags: u16,
    extended_flags: u16,
}

impl StagedObject {
    /// Returns the object as a checkout of a tree's entry stages it.
    pub(crate) fn from_tree(mode: u32, id: Oid) -> Self {
        Self {
            mode,
            id: id.as_slice().to_vec(),
            flags: 0,
            extended_flags: 0,
        }
    }

    /// Returns 0, or 1 to 3 for the base and the two sides of an unmerged path.
    pub(crate) fn stage(&self) -> u16 {
        (self.flags >> 12) & 3
    }

    /// Returns whether `git add -N` made the entry, which then belongs to no tree.
    pub(crate) fn is_intent_to_add(&self) -> bool {
        self.extended_flags & INTENT_TO_ADD != 0
    }

    /// Returns whether a sparse checkout leaves the file out.
    pub(crate) fn skips_working_tree(&self) -> bool {
        self.extended_flags & SKIP_WORKTREE != 0
    }
}

/// One entry of the index.
#[derive(Clone, Debug)]
pub(crate) struct GitIndexEntry {
    pub(crate) object: StagedObject,
    stat: [u8; STAT_BYTES],
}

impl GitIndexEntry {
    /// Returns whether git last saw the staged content in a file of this time and length.
    pub(crate) fn has_stat(&self, mtime_ns: i64, len: u64) -> bool {
        let seconds = i64::from(stat_field(&self.stat, 2));
        let nanoseconds = i64::from(stat_field(&self.stat, 3));
        seconds * 1_000_000_000 + nanoseconds == mtime_ns && self.has_len(len)
    }

    /// Returns whether git last saw the staged content in a file of this length.
    pub(crate) fn has_len(&self, len: u64) -> bool {
        u64::from(stat_field(&self.stat, 9)) == len % (1 << 32)
    }
}

fn stat_field(stat: &[u8; STAT_BYTES], position: usize) -> u32 {
    u32::from_be_bytes(stat.as_chunks::<4>().0[position])
}

/// The entries of an index.
#[derive(Clone, Debug, Default)]
pub(crate) struct GitIndex {
    /// The entries of each path. Only an unmerged path has several.
    pub(crate) paths: BTreeMap<Vec<u8>, Vec<GitIndexEntry>>,
    /// The index names the tree of all its entries, as it does after a commit or a checkout.
    pub(crate) knows_its_tree: bool,
    /// The index has a part that [`Self::encode`] would lose.
    is_read_only: bool,
}

/// The bytes of an index that are still to be read.
struct IndexCursor<'a>(&'a [u8]);

impl<'a> IndexCursor<'a> {
    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.bytes(2)?.try_into().ok()?))
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(4)?.try_into().ok()?))
    }

    /// Reads a text and the zero byte that ends it.
    fn text(&mut self) -> Option<&'a [u8]> {
        let text = self.bytes(self.0.iter().position(|byte| *byte == 0)?)?;
        self.bytes(1)?;
        Some(text)
    }

    /// Reads an entry. `path` holds the previous entry's path, and then this entry's.
    fn entry(&mut self, version: u32, id_len: usize, path: &mut Vec<u8>) -> Option<GitIndexEntry> {
        let remaining_before = self.0.len();
        let stat: [u8; STAT_BYTES] = self.bytes(STAT_BYTES)?.try_into().ok()?;
        let id = self.bytes(id_len)?.to_vec();
        let flags = self.u16()?;
        let extended_flags = if flags & HAS_EXTENDED_FLAGS == 0 {
            0
        } else {
            self.u16()?
        };

        if version == 4 {
            let removed = usize::try_from(read_offset_number(&mut self.0)?).ok()?;
            path.truncate(path.len().checked_sub(removed)?);
            path.extend_from_slice(self.text()?);
        } else {
            *path = self.text()?.to_vec();
            let len = remaining_before - self.0.len();
            self.bytes(len.next_multiple_of(8) - len)?;
        }
        let stated_len = usize::from(flags & NAME_LENGTH_MASK);
        if path.len() > PATH_BYTES_MAX || stated_len != path.len().min(NAME_LENGTH_MASK.into()) {
            return None;
        }

        let object = StagedObject {
            mode: stat_field(&stat, MODE_FIELD),
            id,
            flags: flags & !NAME_LENGTH_MASK & !HAS_EXTENDED_FLAGS,
            extended_flags,
        };
        Some(GitIndexEntry { object, stat })
    }
}

/// Reads a number in the encoding that git uses for the offsets of deltas.
pub(crate) fn read_offset_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut byte = *bytes.split_off_first()?;
    let mut number = u64::from(byte & 0x7f);
    while byte & 0x80 != 0 {
        byte = *bytes.split_off_first()?;
        number = number.checked_add(1)?.checked_mul(0x80)? | u64::from(byte & 0x7f);
    }
    Some(number)
}

impl GitIndex {
    /// Parses an index. A missing file, and so no bytes, is an empty index. Returns `None` for a
    /// damaged index, and for a split index, whose entries are in another file.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        // The file does not name its hash function, but only one length of ids fits.
        Self::parse_with(bytes, SHA1_BYTES).or_else(|| Self::parse_with(bytes, SHA256_BYTES))
    }

    fn parse_with(bytes: &[u8], id_len: usize) -> Option<Self> {
        let without_checksum = &bytes[..bytes.len().checked_sub(id_len)?];
        let mut cursor = IndexCursor(without_checksum.strip_prefix(SIGNATURE)?);
        let version = cursor.u32().filter(|version| (2..=4).contains(version))?;
        let mut index = Self {
            is_read_only: id_len != SHA1_BYTES,
            ..Self::default()
        };

        let mut path = Vec::new();
        for _ in 0..cursor.u32()? {
            let entry = cursor.entry(version, id_len, &mut path)?;
            index.paths.entry(path.clone()).or_default().push(entry);
        }

        while !cursor.0.is_empty() {
            let name = cursor.bytes(4)?;
            let len = usize::try_from(cursor.u32()?).ok()?;
            let data = cursor.bytes(len)?;
            match name {
                b"link" => return None,
                // The root comes first, with an empty name. A count of -1 marks it as outdated.
                b"TREE" => index.knows_its_tree = !data.starts_with(b"\0-"),
                // Only extensions with a capital letter are optional.
                _ => index.is_read_only |= !name[0].is_ascii_uppercase(),
            }
        }
        Some(index)
    }

    /// Returns what the index says about a path.
    pub(crate) fn objects_at(&self, path: &[u8]) -> Vec<StagedObject> {
        let entries = self.paths.get(path).into_iter().flatten();
        entries.map(|entry| entry.object.clone()).collect()
    }

    /// Gives a path the objects of a commit. Without `stat` data, git compares the file's content.
    pub(crate) fn reset(&mut self, path: &[u8], objects: &[StagedObject]) {
        self.paths.remove(path);
        for object in objects {
            let mut stat = [0; STAT_BYTES];
            stat.as_chunks_mut::<4>().0[MODE_FIELD] = object.mode.to_be_bytes();
            let entry = GitIndexEntry {
                object: object.clone(),
                stat,
            };
            self.paths.entry(path.to_vec()).or_default().push(entry);
        }
    }

    /// Lists the paths at which two indexes differ in more than `stat` data.
    pub(crate) fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a [u8]> {
        let only_other = other
            .paths
            .keys()
            .filter(|path| !self.paths.contains_key(*path));
        let paths = self.paths.keys().chain(only_other).map(Vec::as_slice);
        paths.filter(|path| self.objects_at(path) != other.objects_at(path))
    }

    /// Returns whether a file at `path` would be a directory of another entry, or lie below one.
    pub(crate) fn has_obstacle(&self, path: &[u8]) -> bool {
        let as_directory = [path, b"/"].concat();
        let next = self.paths.range(as_directory.clone()..).next();
        let mut ancestors = (0..path.len()).filter(|end| path[*end] == b'/');
        next.is_some_and(|(other, _)| other.starts_with(&as_directory))
            || ancestors.any(|end| self.paths.contains_key(&path[..end]))
    }

    /// Encodes the entries without extensions, which are caches. Returns `None` if that would lose
    /// a part of the index.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        if self.is_read_only {
            return None;
        }
        let entries = self.paths.values().flatten();
        let is_extended = |entry: &GitIndexEntry| entry.object.extended_flags != 0;
        let version: u32 = if entries.clone().any(is_extended) {
            3
        } else {
            2
        };
        let mut out = SIGNATURE.to_vec();
        out.extend(version.to_be_bytes());
        out.extend(u32::try_from(entries.count()).ok()?.to_be_bytes());

        for (path, entries) in &self.paths {
            let path_len = u16::try_from(path.len()).ok()?.min(NAME_LENGTH_MASK);
            for entry in entries {
                let start = out.len();
                let flags = entry.object.flags | path_len;
                out.extend(entry.stat);
                out.extend(&entry.object.id);
                if is_extended(entry) {
                    out.extend((flags | HAS_EXTENDED_FLAGS).to_be_bytes());
                    out.extend(entry.object.extended_flags.to_be_bytes());
                } else {
                    out.extend(flags.to_be_bytes());
                }
                out.extend(path);
                let padded_len = (out.len() + 1 - start).next_multiple_of(8);
                out.resize(start + padded_len, 0);
            }
        }

        let mut hasher = gix_hash::hasher(gix_hash::Kind::Sha1);
        hasher.update(&out);
        out.extend(hasher.try_finalize().ok()?.as_slice());
        Some(out)
    }
}
