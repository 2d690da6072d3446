//! Reads and writes git's index, in the format that `gitformat-index(5)` describes.
//!
//! Entries keep their raw `stat` data, so git need not hash the files of a rewritten index again.
//! A split index is read as one, and written as one file, which git splits again. Threads: any.

use std::collections::BTreeMap;

use cellfs_model::record::git_tree::TREE;

use super::directory::{RepositoryResult, StateDirectory, decoded_bytes_max};
use super::object_ids::{GitObjectFormat, OBJECT_FORMATS, RepositoryObjectId};
use super::other_files::SHARED_INDEX_PREFIX;

pub(super) const SIGNATURE: &[u8] = b"DIRC";
/// Ten numbers precede the object id of an entry: two times, device, inode, mode, owners and size.
pub(super) const STAT_BYTES: usize = 40;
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
    pub(crate) id: RepositoryObjectId,
    /// The stage of a merge and the flags, without the length of the name.
    flags: u16,
    extended_flags: u16,
}

impl StagedObject {
    /// Returns the object as a checkout of a tree's entry stages it.
    pub(crate) fn from_tree(mode: u32, id: RepositoryObjectId) -> Self {
        Self {
            mode,
            id,
            flags: 0,
            extended_flags: 0,
        }
    }

    /// Returns the object as a sparse checkout stages it without a file.
    pub(super) fn left_out(mut self) -> Self {
        self.extended_flags |= SKIP_WORKTREE;
        self
    }

    /// Returns whether a commit would get the same from both entries.
    fn has_same_content(&self, other: &Self) -> bool {
        let content = |entry: &Self| {
            (
                entry.mode,
                entry.id,
                entry.stage(),
                entry.is_intent_to_add(),
            )
        };
        content(self) == content(other)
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
    pub(super) stat: [u8; STAT_BYTES],
}

impl GitIndexEntry {
    /// Returns whether git last saw the staged content in a file of this length.
    pub(crate) fn has_len(&self, len: u64) -> bool {
        u64::from(stat_field(&self.stat, 9)) == len % (1 << 32)
    }
}

pub(super) fn stat_field(stat: &[u8; STAT_BYTES], position: usize) -> u32 {
    u32::from_be_bytes(stat.as_chunks::<4>().0[position])
}

/// The entries of an index.
#[derive(Clone, Debug, Default)]
pub(crate) struct GitIndex {
    /// The entries of each path. Only an unmerged path has several.
    pub(crate) paths: BTreeMap<Vec<u8>, Vec<GitIndexEntry>>,
    /// The index names the tree of all its entries, as it does after a commit or a checkout.
    pub(crate) knows_its_tree: bool,
    /// The index has an extension that git needs and [`Self::encode`] would lose.
    has_unknown_part: bool,
}

/// The content of one file, which may be a part of a split index.
struct GitIndexFile<'a> {
    /// The entries in their order. An entry that replaces one of the shared file has no path.
    entries: Vec<(Vec<u8>, GitIndexEntry)>,
    /// The id of the shared file, and the bitmaps of its deleted and its replaced entries.
    link: Option<(RepositoryObjectId, &'a [u8])>,
    knows_its_tree: bool,
    has_unknown_part: bool,
}

/// The bytes of an index that are still to be read.
pub(super) struct IndexCursor<'a>(pub(super) &'a [u8]);

impl<'a> IndexCursor<'a> {
    pub(super) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.bytes(2)?.try_into().ok()?))
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(4)?.try_into().ok()?))
    }

    /// Reads a text and the zero byte that ends it.
    fn text(&mut self) -> Option<&'a [u8]> {
        let text = self.bytes(self.0.iter().position(|byte| *byte == 0)?)?;
        self.bytes(1)?;
        Some(text)
    }

    /// Reads an entry. `path` holds the previous entry's path, and then this entry's.
    pub(super) fn entry(
        &mut self,
        version: u32,
        id_len: usize,
        path: &mut Vec<u8>,
    ) -> Option<GitIndexEntry> {
        let remaining_before = self.0.len();
        let stat: [u8; STAT_BYTES] = self.bytes(STAT_BYTES)?.try_into().ok()?;
        let id = RepositoryObjectId::new(self.bytes(id_len)?)?;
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
            path.clear();
            path.extend_from_slice(self.text()?);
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

impl<'a> GitIndexFile<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        // The file does not name its hash function, but only one length of ids fits.
        let mut formats = OBJECT_FORMATS.into_iter();
        formats.find_map(|format| Self::parse_with(bytes, format.id_len()))
    }

    fn parse_with(bytes: &'a [u8], id_len: usize) -> Option<Self> {
        let without_checksum = &bytes[..bytes.len().checked_sub(id_len)?];
        let mut cursor = IndexCursor(without_checksum.strip_prefix(SIGNATURE)?);
        let version = cursor.u32().filter(|version| (2..=4).contains(version))?;
        let mut file = Self {
            entries: Vec::new(),
            link: None,
            knows_its_tree: false,
            has_unknown_part: false,
        };

        let mut path = Vec::new();
        let mut room = decoded_bytes_max();
        for _ in 0..cursor.u32()? {
            let entry = cursor.entry(version, id_len, &mut path)?;
            room = room.checked_sub(path.len())?;
            file.entries.push((path.clone(), entry));
        }

        while !cursor.0.is_empty() {
            let name = cursor.bytes(4)?;
            let len = usize::try_from(cursor.u32()?).ok()?;
            let data = cursor.bytes(len)?;
            match name {
                b"link" => {
                    let (id, bitmaps) = data.split_at_checked(id_len)?;
                    if id.iter().any(|byte| *byte != 0) {
                        file.link = Some((RepositoryObjectId::new(id)?, bitmaps));
                    }
                }
                // A sparse index names its tree after `git add` too. `TREE` comes earlier.
                b"sdir" => file.knows_its_tree = false,
                // The root comes first, with an empty name. A count of -1 marks it as outdated.
                b"TREE" => file.knows_its_tree = !data.starts_with(b"\0-"),
                // Only extensions with a capital letter are optional.
                _ => file.has_unknown_part |= !name[0].is_ascii_uppercase(),
            }
        }
        Some(file)
    }

    /// Adds the entries of the `shared` file, as the `bitmaps` say.
    fn join_shared(mut self, shared: &[u8], bitmaps: &[u8]) -> Option<Self> {
        let shared = GitIndexFile::parse(shared).filter(|shared| shared.link.is_none())?;
        let mut rows = Vec::from_iter(shared.entries.into_iter().map(Some));
        let mut own = self.entries.into_iter();
        if !bitmaps.is_empty() {
            let (deleted, rest) = gix_bitmap::ewah::decode(bitmaps).ok()?;
            let (replaced, _) = gix_bitmap::ewah::decode(rest).ok()?;
            replaced.for_each_set_bit(|row| {
                rows.get_mut(row)?.as_mut()?.1 = own.next()?.1;
                Some(())
            })?;
            deleted.for_each_set_bit(|row| rows.get_mut(row)?.take().map(drop))?;
        }

        self.entries = rows.into_iter().flatten().chain(own).collect();
        self.link = None;
        Some(self)
    }

    /// Returns `None` if entries are in another file.
    fn into_index(self) -> Option<GitIndex> {
        let mut paths: BTreeMap<_, Vec<GitIndexEntry>> = BTreeMap::new();
        for (path, entry) in self.entries {
            let stages = paths.entry(path).or_default();
            // An entry of a split index's own file wins over the shared one.
            stages.retain(|other| other.object.stage() != entry.object.stage());
            stages.push(entry);
            stages.sort_by_key(|entry| entry.object.stage());
        }
        self.link.is_none().then_some(GitIndex {
            paths,
            knows_its_tree: self.knows_its_tree,
            has_unknown_part: self.has_unknown_part,
        })
    }
}

impl GitIndex {
    /// Parses an index. A missing file, and so no bytes, is an empty index. Returns `None` for a
    /// damaged index, and for a split index, whose entries are in another file.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        GitIndexFile::parse(bytes)?.into_index()
    }

    /// Reads the index of a checkout, split or not. Returns `None` if it is damaged.
    pub(crate) fn read(checkout: &StateDirectory<'_>) -> RepositoryResult<Option<Self>> {
        let bytes = checkout.read(b"index")?;
        if bytes.is_empty() {
            return Ok(Some(Self::default()));
        }
        let mut file = GitIndexFile::parse(&bytes);
        if let Some((id, bitmaps)) = file.as_ref().and_then(|file| file.link) {
            let shared = checkout.read(&[SHARED_INDEX_PREFIX, &id.to_hex()].concat())?;
            file = file.and_then(|file| file.join_shared(&shared, bitmaps));
        }
        Ok(file.and_then(GitIndexFile::into_index))
    }

    /// Returns whether an entry can have a path.
    pub(super) fn can_hold(path: &[u8]) -> bool {
        path.len() <= PATH_BYTES_MAX
    }

    /// Lists the entries of a sparse index that stand for whole trees.
    pub(super) fn sparse_directories(&self) -> impl Iterator<Item = (Vec<u8>, RepositoryObjectId)> {
        self.paths.iter().filter_map(|(path, entries)| {
            let object = &entries.first()?.object;
            (object.mode == TREE).then(|| (path.clone(), object.id))
        })
    }

    /// Returns whether the index has an entry for each file, and nothing else that git needs.
    pub(super) fn is_plain(&self) -> bool {
        !self.has_unknown_part && self.sparse_directories().next().is_none()
    }

    /// Returns whether two indexes stage the same at a path, apart from marks such as that of a
    /// sparse checkout.
    pub(super) fn stages_the_same(&self, other: &Self, path: &[u8]) -> bool {
        let [own, other] = [self, other].map(|index| index.objects_at(path));
        let mut pairs = own.iter().zip(&other);
        own.len() == other.len() && pairs.all(|(own, other)| own.has_same_content(other))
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
    pub(crate) fn encode(&self, format: GitObjectFormat) -> Option<Vec<u8>> {
        let entries = self.paths.values().flatten();
        let is_foreign = |entry: &GitIndexEntry| entry.object.id.format != format;
        if !self.is_plain() || entries.clone().any(is_foreign) {
            return None;
        }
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
                out.extend(entry.object.id.as_slice());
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

        let mut hasher = format.hasher();
        hasher.update(&out);
        out.extend(hasher.finish()?.as_slice());
        Some(out)
    }
}
