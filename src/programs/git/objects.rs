//! Reads the objects of a repository in the folder, and those that it borrows from another one there.
//!
//! An object that is damaged, very long or not on this node counts as unknown. Callers then take
//! the choice that loses nothing. Threads: any.

use std::cell::OnceCell;
use std::collections::{HashSet, VecDeque};
use std::io::{self, BufReader, Read};
use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_tree::TREE;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::object_files::{PackIndexFile, decode_loose};
use cellfs_storage::git::objects::{GitObject, ObjectKind, split_mode};

use super::directory::StateDirectory;
use super::layout::list_alternates;
use super::object_ids::{GitObjectFormat, RepositoryObjectId};

/// Mostly commits and trees are read, which are far shorter.
const OBJECT_BYTES_MAX: u64 = 32 << 20;
/// A walk through the history gives up after this many commits.
const ANCESTORS_MAX: usize = 2_000;

/// Ends the walk through damaged tags that name each other.
const NESTED_TAGS_MAX: usize = 100;

/// What a commit refers to.
pub(super) struct RepositoryCommit {
    pub(super) tree: RepositoryObjectId,
    pub(super) parents: Vec<RepositoryObjectId>,
}

/// An entry of a tree.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct RepositoryTreeEntry {
    pub(super) mode: u32,
    pub(super) name: Vec<u8>,
    pub(super) id: RepositoryObjectId,
}

impl RepositoryTreeEntry {
    pub(super) fn is_tree(&self) -> bool {
        self.mode == TREE
    }
}

/// A pack and its index.
struct IndexedPack {
    entry: VisibleEntry,
    index: Arc<Vec<u8>>,
    /// The bytes of a pack that is no large file, once they are needed.
    small: OnceCell<Option<Arc<Vec<u8>>>>,
}

impl IndexedPack {
    fn index_for(&self, id: RepositoryObjectId) -> Option<PackIndexFile<'_>> {
        PackIndexFile::parse(&self.index, id.format.id_len())
    }
}

/// One directory `objects`.
struct ObjectDirectory<'a> {
    dir: StateDirectory<'a>,
    packs: OnceCell<Vec<IndexedPack>>,
}

/// The objects of a git directory in one state.
pub(super) struct RepositoryObjects<'a> {
    pub(super) format: GitObjectFormat,
    own: ObjectDirectory<'a>,
    alternates: OnceCell<Vec<ObjectDirectory<'a>>>,
}

/// Reads a pack from an offset.
struct FolderPackReader<'a, 'b> {
    dir: &'b StateDirectory<'a>,
    pack: &'b IndexedPack,
    offset: u64,
}

impl Read for FolderPackReader<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let entry = &self.pack.entry;
        let count = if entry.kind == FileKind::Large {
            let len = u32::try_from(buffer.len()).unwrap_or(u32::MAX);
            let bytes = self.dir.large.read(&entry.blob, self.offset, len);
            let bytes = bytes.ok_or(io::ErrorKind::NotFound)?;
            bytes.as_slice().read(buffer)?
        } else {
            let read_whole = || self.dir.content_of(entry).ok();
            let whole = self.pack.small.get_or_init(read_whole);
            let start = usize::try_from(self.offset).unwrap_or(usize::MAX);
            let rest = whole.as_ref().and_then(|whole| whole.get(start..));
            rest.ok_or(io::ErrorKind::NotFound)?.read(buffer)?
        };
        self.offset += count as u64;
        Ok(count)
    }
}

impl<'a> ObjectDirectory<'a> {
    fn new(dir: StateDirectory<'a>) -> Self {
        let packs = OnceCell::new();
        Self { dir, packs }
    }

    fn packs(&self) -> &[IndexedPack] {
        self.packs.get_or_init(|| {
            let listing = self.dir.subdirectory(b"pack").and_then(|dir| dir.list());
            let entries = listing.unwrap_or_default().into_iter();
            entries.filter_map(|entry| self.open_pack(entry)).collect()
        })
    }

    fn open_pack(&self, entry: VisibleEntry) -> Option<IndexedPack> {
        let stem = entry.name.as_bytes().strip_suffix(b".pack")?;
        Some(IndexedPack {
            index: self.dir.read(&[b"pack/", stem, b".idx"].concat()).ok()?,
            entry,
            small: OnceCell::new(),
        })
    }

    fn contains(&self, id: RepositoryObjectId) -> bool {
        let mut indexes = self.packs().iter().filter_map(|pack| pack.index_for(id));
        indexes.any(|index| index.offset_of(id.as_slice()).is_some())
            || matches!(self.dir.file(&id.loose_path()), Ok(Some(_)))
    }

    fn find(&self, id: RepositoryObjectId) -> Option<GitObject> {
        let dir = &self.dir;
        let loose = dir.read(&id.loose_path()).ok();
        let loose = loose.and_then(|bytes| decode_loose(bytes.as_slice(), OBJECT_BYTES_MAX));
        loose.or_else(|| {
            self.packs().iter().find_map(|pack| {
                let open = |offset| BufReader::new(FolderPackReader { dir, pack, offset });
                let index = pack.index_for(id)?;
                index.read_object(open, id.as_slice(), OBJECT_BYTES_MAX)
            })
        })
    }
}

impl<'a> RepositoryObjects<'a> {
    pub(super) fn new(git_dir: &StateDirectory<'a>, format: GitObjectFormat) -> RecordResult<Self> {
        Ok(Self {
            format,
            own: ObjectDirectory::new(git_dir.subdirectory(b"objects")?),
            alternates: OnceCell::new(),
        })
    }

    fn directories(&self) -> impl Iterator<Item = &ObjectDirectory<'a>> {
        let alternates = self.alternates.get_or_init(|| {
            let dirs = list_alternates(&self.own.dir).unwrap_or_default();
            dirs.into_iter().map(ObjectDirectory::new).collect()
        });
        std::iter::once(&self.own).chain(alternates)
    }

    /// Returns whether the git directory itself is known to have an object. An alternate does not
    /// count, because its absolute path may mean a directory outside the volume.
    pub(super) fn stores(&self, id: RepositoryObjectId) -> bool {
        self.own.contains(id)
    }

    pub(super) fn find(&self, id: RepositoryObjectId) -> Option<GitObject> {
        self.directories().find_map(|dir| dir.find(id))
    }

    fn find_data(&self, id: RepositoryObjectId, kind: ObjectKind) -> Option<Arc<Vec<u8>>> {
        Some(self.find(id).filter(|object| object.kind == kind)?.data)
    }

    /// Returns the object that an annotated tag names in the end. Returns `None` for any other object.
    pub(super) fn peel(&self, tag: RepositoryObjectId) -> Option<RepositoryObjectId> {
        let target_of = |id: &RepositoryObjectId| {
            let data = self.find_data(*id, ObjectKind::Tag)?;
            RepositoryObjectId::from_hex(data.lines().next()?.strip_prefix(b"object ")?)
        };
        std::iter::successors(target_of(&tag), target_of)
            .take(NESTED_TAGS_MAX)
            .last()
    }

    pub(super) fn commit(&self, id: RepositoryObjectId) -> Option<RepositoryCommit> {
        let data = self.find_data(id, ObjectKind::Commit)?;
        let mut lines = data.lines();
        let tree = RepositoryObjectId::from_hex(lines.next()?.strip_prefix(b"tree ")?)?;
        let parents = lines.map_while(|line| line.strip_prefix(b"parent "));
        let parents: Option<_> = parents.map(RepositoryObjectId::from_hex).collect();
        Some(RepositoryCommit {
            tree,
            parents: parents?,
        })
    }

    pub(super) fn tree(&self, id: RepositoryObjectId) -> Option<Vec<RepositoryTreeEntry>> {
        let data = self.find_data(id, ObjectKind::Tree)?;
        let mut rest = data.as_slice();
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let (mode, after_mode) = split_mode(rest)?;
            let (name, after_name) = after_mode.split_once_str("\0")?;
            rest = after_name;
            entries.push(RepositoryTreeEntry {
                mode,
                name: name.to_vec(),
                id: RepositoryObjectId::new(rest.split_off(..id.format.id_len())?)?,
            });
        }
        Some(entries)
    }

    /// Lists `starts` and their known ancestors, the nearest first. The walk does not go below a
    /// commit for which `is_floor` holds.
    fn walk_history(
        &self,
        starts: Vec<RepositoryObjectId>,
        is_floor: impl Fn(RepositoryObjectId) -> bool,
    ) -> impl Iterator<Item = RepositoryObjectId> {
        let mut visited: HashSet<_> = starts.iter().copied().collect();
        let mut pending = VecDeque::from(starts);
        std::iter::from_fn(move || {
            let id = pending.pop_front()?;
            if !is_floor(id) && visited.len() < ANCESTORS_MAX {
                let commit = self.commit(id).into_iter();
                let parents = commit.flat_map(|commit| commit.parents);
                pending.extend(parents.filter(|parent| visited.insert(*parent)));
            }
            Some(id)
        })
    }

    /// Returns whether `ancestor` is known to be `descendant` or in its history. The search does not
    /// go below `floor`. All three are ids in hex.
    pub(super) fn is_ancestor(
        &self,
        ancestor: &[u8],
        descendant: &[u8],
        floor: Option<&[u8]>,
    ) -> bool {
        let ids = [ancestor, descendant].map(RepositoryObjectId::from_hex);
        let [Some(wanted), Some(start)] = ids else {
            return ancestor == descendant;
        };
        let floor = floor.and_then(RepositoryObjectId::from_hex);
        let mut history = self.walk_history(vec![start], |id| Some(id) == floor);
        history.any(|id| id == wanted)
    }

    /// Returns whether a commit between `starts` and a boundary may be missing.
    pub(super) fn lacks_history(
        &self,
        starts: Vec<RepositoryObjectId>,
        is_boundary: impl Fn(RepositoryObjectId) -> bool,
    ) -> bool {
        let mut history = self.walk_history(starts, is_boundary);
        history.any(|id| !self.directories().any(|dir| dir.contains(id)))
    }
}
