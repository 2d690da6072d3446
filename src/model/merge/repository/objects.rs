//! Reads the objects of a repository in the folder, and keeps those that a concurrent `git gc` removed.
//!
//! An object that is damaged, very long or not on this node counts as unknown. Callers then take
//! the choice that loses nothing. Threads: any.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashSet};
use std::io::{self, BufReader, Read};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_storage::git::object_files::{decode_loose, parse_pack_index, read_from_pack};
use cellfs_storage::git::objects::{GitObject, ObjectKind};

use super::directory::{StateDirectory, if_here, join_paths, split_last_name};
use super::patch::TreePatch;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides};
use crate::merge::visible::VisibleEntry;
use crate::record::RecordResult;
use crate::record::git_commit::{self, GitCommit};
use crate::record::model::FileKind;

/// Only commits and trees are read, which are far shorter.
const OBJECT_BYTES_MAX: u64 = 32 << 20;
/// The search for an ancestor gives up after this many commits.
const ANCESTORS_MAX: usize = 2_000;

/// A pack and its index.
struct IndexedPack {
    entry: VisibleEntry,
    offsets: Vec<(Oid, u64)>,
    /// The bytes of a pack that is no large file, once they are needed.
    small: OnceCell<Option<Arc<Vec<u8>>>>,
}

/// The objects of a git directory in one state.
pub(super) struct RepositoryObjects<'a> {
    dir: StateDirectory<'a>,
    packs: OnceCell<Vec<IndexedPack>>,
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

pub(super) fn parse_id(hex: &[u8]) -> Option<Oid> {
    Oid::from_hex(hex).ok()
}

/// Returns the path of a loose object below `objects`.
pub(super) fn loose_path(id: Oid) -> Vec<u8> {
    let mut path = id.to_string().into_bytes();
    path.insert(2, b'/');
    path
}

impl<'a> RepositoryObjects<'a> {
    pub(super) fn new(git_dir: &StateDirectory<'a>) -> RecordResult<Self> {
        Ok(Self {
            dir: git_dir.subdirectory(b"objects")?,
            packs: OnceCell::new(),
        })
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
        let index = self.dir.read(&[b"pack/", stem, b".idx"].concat()).ok()?;
        Some(IndexedPack {
            offsets: parse_pack_index(&index)?,
            entry,
            small: OnceCell::new(),
        })
    }

    /// Returns whether the repository is known to have an object.
    pub(super) fn contains(&self, id: Oid) -> bool {
        let is_in =
            |pack: &IndexedPack| pack.offsets.binary_search_by_key(&id, |row| row.0).is_ok();
        self.packs().iter().any(is_in) || matches!(self.dir.file(&loose_path(id)), Ok(Some(_)))
    }

    pub(super) fn find(&self, id: Oid) -> Option<GitObject> {
        let loose = self.dir.read(&loose_path(id)).ok();
        let loose = loose.and_then(|bytes| decode_loose(bytes.as_slice(), OBJECT_BYTES_MAX));
        loose.or_else(|| {
            self.packs().iter().find_map(|pack| {
                let dir = &self.dir;
                let open = |offset| BufReader::new(FolderPackReader { dir, pack, offset });
                read_from_pack(&pack.offsets, open, id, OBJECT_BYTES_MAX)
            })
        })
    }

    pub(super) fn commit(&self, id: Oid) -> Option<GitCommit> {
        let object = self.find(id)?;
        git_commit::parse(&object.data).filter(|_| object.kind == ObjectKind::Commit)
    }

    /// Returns whether `ancestor` is known to be `descendant` or in its history. The search does not
    /// go below `floor`. All three are ids in hex.
    pub(super) fn is_ancestor(
        &self,
        ancestor: &[u8],
        descendant: &[u8],
        floor: Option<&[u8]>,
    ) -> bool {
        let (Some(wanted), Some(start)) = (parse_id(ancestor), parse_id(descendant)) else {
            return ancestor == descendant;
        };
        let floor = floor.and_then(parse_id);
        let mut visited = HashSet::from([start]);
        let mut pending = std::collections::VecDeque::from([start]);
        while let Some(id) = pending.pop_front() {
            if id == wanted {
                return true;
            }
            if Some(id) != floor && visited.len() < ANCESTORS_MAX {
                let parents = self
                    .commit(id)
                    .into_iter()
                    .flat_map(|commit| commit.parents);
                pending.extend(parents.filter(|parent| visited.insert(*parent)));
            }
        }
        false
    }
}

/// Brings back the files that one side removed from `objects`, if the other side has worked and
/// the merged repository does not have their objects in another pack. That side may use any of them.
pub(super) fn keep_needed(repo: &RepositorySides<'_>, patch: &mut TreePatch) -> RecordResult<()> {
    let merged = RepositoryObjects::new(&repo.merged)?;
    for side in BOTH_SIDES {
        let mut removed = BTreeSet::new();
        for path in repo.changed_below(b"objects") {
            if repo.merged.file(path)?.is_none() && repo.sides[side].file(path)?.is_some() {
                removed.insert(path);
            }
        }
        if removed.is_empty() || !repo.has_worked_below(b"", side)? {
            continue;
        }

        let mut needed_packs = BTreeSet::new();
        for path in &removed {
            if let Some(id) = loose_id(path) {
                if !parse_id(&id).is_some_and(|id| merged.contains(id)) {
                    repo.take(path, side, patch)?;
                }
            } else if let Some(stem) = pack_stem(path)
                && (path.ends_with(b".pack") || path.ends_with(b".idx"))
                && !is_pack_replaced(repo, side, stem, &merged)?
            {
                needed_packs.insert(stem);
            }
        }
        for path in removed {
            // A repository may have one bitmap only, and the new pack has it.
            let is_needed = pack_stem(path).is_some_and(|stem| needed_packs.contains(stem));
            if is_needed && !path.ends_with(b".bitmap") {
                repo.take(path, side, patch)?;
            }
        }
    }
    Ok(())
}

/// Returns whether a path of the git directory is a loose object or belongs to a pack.
pub(super) fn is_object_path(path: &[u8]) -> bool {
    loose_id(path).is_some() || pack_stem(path).is_some()
}

/// Returns the id in hex of the loose object at a path of the git directory.
fn loose_id(path: &[u8]) -> Option<Vec<u8>> {
    let (dir, name) = split_last_name(path.strip_prefix(b"objects/")?);
    let id = [dir, name].concat();
    (dir.len() == 2 && id.iter().all(u8::is_ascii_hexdigit)).then_some(id)
}

/// Returns the path of a pack's file without its extension.
fn pack_stem(path: &[u8]) -> Option<&[u8]> {
    let dot = path.iter().rposition(|byte| *byte == b'.')?;
    let is_in_packs = path.starts_with(&join_paths(b"objects/pack", b"pack-"));
    is_in_packs.then_some(&path[..dot])
}

fn is_pack_replaced(
    repo: &RepositorySides<'_>,
    side: RepositorySide,
    stem: &[u8],
    merged: &RepositoryObjects<'_>,
) -> RecordResult<bool> {
    let index = if_here(repo.sides[side].read(&[stem, b".idx"].concat()))?;
    let offsets = index.and_then(|index| parse_pack_index(&index));
    Ok(offsets.is_some_and(|offsets| offsets.iter().all(|row| merged.contains(row.0))))
}
