//! The state of a volume at a commit: records, names and refs.
//!
//! Invariant: `names` holds the [`Record::name_entry`] of every visible file, and the names of a
//! directory form a contiguous key range. The record commit contains the two tries, so any past
//! state can be browsed without a local index.

use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use crate::base::bytes_lru::BytesLru;
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::record::cache::Cache;
use crate::record::model::{Kind, Record, oid_bytes};
use crate::record::refs;
use crate::record::skip;
use crate::record::trie::key::{DIGITS, Key, PARENT_DIGITS};
use crate::record::trie::{self, Entry, Node};
use crate::record::{Result, Source};

/// An entry of the name trie, linking a directory and a name to a file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct Placed {
    /// The directory.
    pub parent: FileId,
    /// The entry name. Concurrently created files may share a name.
    pub name: EntryName,
    /// The file.
    pub id: FileId,
}

impl Entry for Placed {
    type Id = Self;

    fn id(&self) -> Self {
        self.clone()
    }

    fn take(data: &[u8]) -> Option<(Self, usize)> {
        let (place, rest) = postcard::take_from_bytes(data).ok()?;
        Some((place, data.len() - rest.len()))
    }

    fn show(id: &Self, _: &[u8], f: &mut dyn FnMut(&Self)) -> postcard::Result<()> {
        f(id);
        Ok(())
    }

    fn key(id: &Self) -> Key {
        Key::of_name(id.parent, &id.name)
    }

    fn place(&self) -> Key {
        Key::of_name(self.parent, &self.name)
    }

    fn nodes(cache: &Cache) -> &Mutex<BytesLru<Oid, Node<Self>>> {
        &cache.names
    }
}

impl Entry for Record {
    type Id = FileId;

    fn id(&self) -> FileId {
        self.id
    }

    fn take(data: &[u8]) -> Option<(FileId, usize)> {
        skip::record(data)
    }

    fn show(_: &FileId, data: &[u8], f: &mut dyn FnMut(&Self)) -> postcard::Result<()> {
        f(&postcard::from_bytes(data)?);
        Ok(())
    }

    fn key(id: &FileId) -> Key {
        Key::of_id(*id)
    }

    fn nodes(cache: &Cache) -> &Mutex<BytesLru<Oid, Node<Self>>> {
        &cache.ids
    }
}

impl Record {
    /// Creates an empty record.
    #[must_use]
    pub fn new(id: FileId) -> Self {
        Self {
            id,
            content: Vec::new(),
            location: Vec::new(),
            fields: crate::record::model::Fields::default(),
            filled: crate::record::model::Filled::default(),
        }
    }

    /// Returns the derived location if present, otherwise the latest asserted location.
    #[must_use]
    pub fn shown_location(&self) -> Option<&crate::record::model::Location> {
        self.filled
            .location
            .as_deref()
            .or_else(|| self.location.first())
    }

    /// Returns the derived versions if present, otherwise the asserted versions.
    #[must_use]
    pub fn shown_content(&self) -> &[crate::record::model::Content] {
        if self.filled.content.is_empty() {
            &self.content
        } else {
            &self.filled.content
        }
    }

    /// Returns the file type of the latest version.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        self.shown_content().first().map(|c| c.kind)
    }

    /// Returns the file's entry in the name trie, if the file has a visible location.
    #[must_use]
    pub fn place(&self) -> Option<Placed> {
        if self.id == FileId::ROOT || self.shown_content().is_empty() {
            return None;
        }
        self.shown_location().map(|l| Placed {
            parent: l.parent,
            name: l.name.clone(),
            id: self.id,
        })
    }

    /// For a hard link, returns the entry in the target's link list.
    #[must_use]
    pub fn link_entry(&self) -> Option<Placed> {
        let target = self.kind()?.target()?;
        self.place()?;
        Some(crate::record::draft::mark(link_list(target), self.id))
    }

    /// Whether several versions survive.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.content.len() > 1
    }

    /// Returns whether the file is visible under any name.
    #[must_use]
    pub fn is_shown(&self) -> bool {
        self.place().is_some() || (self.filled.links > 0 && !self.shown_content().is_empty())
    }

    /// Returns whether the record has an asserted version or location. Otherwise only children or
    /// hard links keep the file alive.
    #[must_use]
    pub fn has_dots(&self) -> bool {
        !self.content.is_empty() || !self.location.is_empty()
    }
}

/// The root object ids of a volume's state. Cheap to copy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Debug)]
pub struct State {
    /// Trie of the records by file id.
    #[serde(with = "oid_bytes")]
    pub ids: Oid,
    /// Trie of the name entries by directory and name.
    #[serde(with = "oid_bytes")]
    pub names: Oid,
    /// Blob of the refs.
    #[serde(with = "oid_bytes")]
    pub refs: Oid,
}

impl State {
    /// Stores and returns the state of an empty volume.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub fn empty(src: Source<'_>) -> Result<Self> {
        Ok(Self {
            ids: trie::empty::<Record>(src)?,
            names: trie::empty::<Placed>(src)?,
            refs: refs::put(src.objs, &refs::Refs::default())?,
        })
    }

    /// Returns the record of a file.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn record(&self, src: Source<'_>, id: FileId) -> Result<Option<Record>> {
        trie::get(src, self.ids, &id)
    }

    /// Returns the sorted ids of the files at `name` in `parent`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn placed(&self, src: Source<'_>, parent: FileId, name: &EntryName) -> Result<Vec<FileId>> {
        let mut out = Vec::new();
        let key = Key::of_name(parent, name);
        trie::visit(src, self.names, &key, DIGITS, &mut |p: &Placed| {
            if p.parent == parent && p.name == *name {
                out.push(p.id);
            }
        })?;
        Ok(out)
    }

    /// Returns the names and ids of a directory's children, in name hash order.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn placed_in(&self, src: Source<'_>, parent: FileId) -> Result<Vec<(EntryName, FileId)>> {
        let mut out = Vec::new();
        let key = Key::of_id(parent);
        trie::visit(src, self.names, &key, PARENT_DIGITS, &mut |p: &Placed| {
            if p.parent == parent {
                out.push((p.name.clone(), p.id));
            }
        })?;
        Ok(out)
    }

    /// Returns every name of a file: the primary name, then the hard links in id order.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn places(&self, src: Source<'_>, record: &Record) -> Result<Vec<Placed>> {
        let mut out: Vec<Placed> = record.place().into_iter().collect();
        if record.filled.links > 0 {
            for link in listed(src, self, link_list(record.id))? {
                out.extend(self.record(src, link)?.and_then(|r| r.place()));
            }
        }
        Ok(out)
    }

    /// Returns every record in id order. Reads the whole trie; meant for checks and exports.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn records(&self, src: Source<'_>) -> Result<Vec<Record>> {
        let mut out = Vec::new();
        let key = Key::of_id(FileId::ROOT);
        trie::visit(src, self.ids, &key, 0, &mut |r: &Record| {
            out.push(r.clone());
        })?;
        Ok(out)
    }

    /// Returns the branches and tags.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn refs(&self, src: Source<'_>) -> Result<refs::Refs> {
        refs::get(src.objs, &self.refs)
    }

    /// Returns the targets of the branches and tags.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn ref_values(&self, src: Source<'_>) -> Result<Vec<Oid>> {
        let refs = self.refs(src)?;
        Ok(refs.0.values().flatten().map(|v| v.to).collect())
    }
}

/// Pseudo-directory listing the directories displaced to break a cycle. Saves merges a scan of
/// every directory.
pub const DISPLACED: FileId = FileId {
    branch: u64::MAX,
    n: u64::MAX,
};

/// Pseudo-directory listing the files with several surviving versions. The merged content of such a
/// file also depends on attributes and ancestors.
pub const CONTESTED: FileId = FileId {
    branch: u64::MAX,
    n: u64::MAX - 1,
};

/// Returns the id of the pseudo-directory listing the hard links to `file`.
#[must_use]
pub fn link_list(file: FileId) -> FileId {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"links\0");
    hasher.update(&file.as_u128().to_be_bytes());
    let mut halves = [[0; 8]; 2];
    let mut bytes = hasher.finalize_xof();
    halves.iter_mut().for_each(|h| bytes.fill(h));
    let [branch, n] = halves.map(u64::from_be_bytes);
    FileId { branch, n }
}

/// Returns the sorted ids in the pseudo-directory `list`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn listed(src: Source<'_>, state: &State, list: FileId) -> Result<Vec<FileId>> {
    let placed = state.placed_in(src, list)?;
    let mut ids: Vec<FileId> = placed.into_iter().map(|(_, id)| id).collect();
    ids.sort_unstable();
    Ok(ids)
}
