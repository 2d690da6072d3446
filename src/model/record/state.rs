//! The state of a volume at a commit: records, names and refs.
//!
//! Invariant: `names` holds the [`Record::name_entry`] of every visible file, and the names of a
//! directory form a contiguous key range. The record commit contains the two tries, so any past
//! state can be browsed without a local index.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Mutex;

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::encoding::DecodeError;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use serde::{Deserialize, Serialize};

use crate::record::cache::TrieCache;
use crate::record::model::{FileKind, FileLocation, FileVersion, Record, oid_bytes};
use crate::record::trie::key::{DIGITS, PARENT_DIGITS, TrieKey};
use crate::record::trie::{TrieEntry, TrieNode};
use crate::record::{RecordResult, RecordStore, refs, skip, trie};

/// An entry of the name trie, linking a directory and a name to a file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct NameEntry {
    /// The directory.
    pub parent: FileId,
    /// The entry name. Concurrently created files may share a name.
    pub name: EntryName,
    /// The file.
    pub id: FileId,
}

impl TrieEntry for NameEntry {
    type Id = Self;

    fn id(&self) -> Self {
        self.clone()
    }

    fn scan(data: &[u8]) -> Option<(Self, usize)> {
        let (place, rest) = postcard::take_from_bytes(data).ok()?;
        Some((place, data.len() - rest.len()))
    }

    fn decode<'a>(id: &'a Self, _: &[u8]) -> Result<Cow<'a, Self>, DecodeError> {
        Ok(Cow::Borrowed(id))
    }

    fn key(id: &Self) -> TrieKey {
        TrieKey::of_name(id.parent, &id.name)
    }

    fn trie_key(&self) -> TrieKey {
        TrieKey::of_name(self.parent, &self.name)
    }

    fn node_cache(cache: &TrieCache) -> &Mutex<BytesLru<Oid, TrieNode<Self>>> {
        &cache.names
    }
}

impl TrieEntry for Record {
    type Id = FileId;

    fn id(&self) -> FileId {
        self.id
    }

    fn scan(data: &[u8]) -> Option<(FileId, usize)> {
        skip::record(data)
    }

    fn decode<'a>(_: &'a FileId, data: &[u8]) -> Result<Cow<'a, Self>, DecodeError> {
        postcard::from_bytes(data).map(Cow::Owned)
    }

    fn key(id: &FileId) -> TrieKey {
        TrieKey::of_id(*id)
    }

    fn node_cache(cache: &TrieCache) -> &Mutex<BytesLru<Oid, TrieNode<Self>>> {
        &cache.ids
    }
}

impl Record {
    /// Creates an empty record.
    #[must_use]
    pub fn new(id: FileId) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }

    /// Returns the derived location if present, otherwise the latest asserted location.
    #[must_use]
    pub fn visible_location(&self) -> Option<&FileLocation> {
        let derived = self.derived.location.as_deref();
        derived.or_else(|| self.location.first())
    }

    /// Returns the dot of the visible location.
    pub fn location_dot(&self) -> Option<Dot> {
        self.visible_location().map(|l| l.stamp.dot())
    }

    /// Returns the dots of all versions, asserted or derived.
    pub(crate) fn version_dots(&self) -> Vec<Dot> {
        let versions = self.content.iter().chain(&self.derived.content);
        versions.map(|version| version.stamp.dot()).collect()
    }

    /// Returns the dots of all locations, asserted or derived.
    #[must_use]
    pub fn location_dots(&self) -> Vec<Dot> {
        let locations = self.location.iter().chain(self.derived.location.as_deref());
        locations.map(|location| location.stamp.dot()).collect()
    }

    /// Returns the merged text, if it includes `version`.
    pub fn merged_blob(&self, version: &FileVersion) -> Option<Oid> {
        let text = self.derived.text.as_ref()?;
        text.versions
            .contains(&version.stamp.dot())
            .then_some(text.blob)
    }

    /// Returns the derived versions if present, otherwise the asserted versions.
    #[must_use]
    pub fn visible_versions(&self) -> &[FileVersion] {
        if self.derived.content.is_empty() {
            &self.content
        } else {
            &self.derived.content
        }
    }

    /// Returns the visible versions, followed by the asserted versions that are hidden.
    pub fn all_versions(&self) -> impl Iterator<Item = &FileVersion> {
        let derived = &self.derived.content;
        let is_derived = |blob| derived.iter().any(|version| version.blob == blob);
        let hidden = self
            .content
            .iter()
            .filter(move |version| !is_derived(version.blob));
        derived.iter().chain(hidden)
    }

    /// Returns the file type of the latest version.
    #[must_use]
    pub fn kind(&self) -> Option<FileKind> {
        self.visible_versions().first().map(|c| c.kind)
    }

    /// Returns whether the latest version is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind() == Some(FileKind::Dir)
    }

    /// Returns the file's entry in the name trie, if the file has a visible location.
    #[must_use]
    pub fn name_entry(&self) -> Option<NameEntry> {
        if self.id == FileId::ROOT || self.visible_versions().is_empty() {
            return None;
        }
        self.visible_location().map(|l| NameEntry {
            parent: l.parent,
            name: l.name.clone(),
            id: self.id,
        })
    }

    /// For a hard link, returns the entry in the target's link list.
    #[must_use]
    pub fn link_entry(&self) -> Option<NameEntry> {
        let target = self.kind()?.link_target()?;
        self.name_entry()?;
        Some(list_entry(link_list(target), self.id))
    }

    /// Whether several versions survive.
    #[must_use]
    pub fn has_multiple_versions(&self) -> bool {
        self.content.len() > 1
    }

    /// Returns whether the file is visible under any name.
    #[must_use]
    pub fn is_visible(&self) -> bool {
        self.name_entry().is_some()
            || (self.derived.links > 0 && !self.visible_versions().is_empty())
    }

    /// Returns the number of the file's names.
    pub fn count_names(&self) -> u32 {
        self.derived
            .links
            .saturating_add(self.name_entry().is_some().into())
    }

    /// Returns whether the record has an asserted version or location. Otherwise only children or
    /// hard links keep the file alive.
    #[must_use]
    pub fn is_asserted(&self) -> bool {
        !self.content.is_empty() || !self.location.is_empty()
    }
}

/// The root object ids of a volume's state. Cheap to copy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Debug)]
pub struct RecordState {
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

impl RecordState {
    /// Stores and returns the state of an empty volume.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub fn empty(src: RecordStore<'_>) -> RecordResult<Self> {
        Ok(Self {
            ids: trie::empty::<Record>(src)?,
            names: trie::empty::<NameEntry>(src)?,
            refs: refs::put(src.objs, &refs::VolumeRefs::default())?,
        })
    }

    /// Returns the record of a file.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn record(&self, src: RecordStore<'_>, id: FileId) -> RecordResult<Option<Record>> {
        trie::get(src, self.ids, &id)
    }

    /// Returns the path of a directory. The path of one that does not lead to the root begins at its topmost name.
    pub fn directory_path(
        &self,
        src: RecordStore<'_>,
        mut dir: FileId,
    ) -> RecordResult<VolumePath> {
        let mut names = Vec::new();
        let mut visited = BTreeSet::from([FileId::ROOT]);
        while visited.insert(dir)
            && let Some(place) = self.name_entry(src, dir)?
        {
            names.push(place.name);
            dir = place.parent;
        }
        names.reverse();
        Ok(VolumePath::from_names(&names))
    }

    /// Returns the primary name of a file, if the file has a visible location.
    pub fn name_entry(&self, src: RecordStore<'_>, id: FileId) -> RecordResult<Option<NameEntry>> {
        Ok(self.record(src, id)?.and_then(|r| r.name_entry()))
    }

    /// Returns the sorted ids of the files at `name` in `parent`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn files_at(
        &self,
        src: RecordStore<'_>,
        parent: FileId,
        name: &EntryName,
    ) -> RecordResult<Vec<FileId>> {
        let mut out = Vec::new();
        let key = TrieKey::of_name(parent, name);
        trie::visit(src, self.names, &key, DIGITS, &mut |p: &NameEntry| {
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
    pub fn children(
        &self,
        src: RecordStore<'_>,
        parent: FileId,
    ) -> RecordResult<Vec<(EntryName, FileId)>> {
        let mut out = Vec::new();
        self.visit_children(src, parent, &mut |p| out.push((p.name.clone(), p.id)))?;
        Ok(out)
    }

    /// Streaming form of [`Self::children`].
    pub fn visit_children(
        &self,
        src: RecordStore<'_>,
        parent: FileId,
        visit: &mut dyn FnMut(&NameEntry),
    ) -> RecordResult<()> {
        let mut in_parent = |entry: &NameEntry| {
            if entry.parent == parent {
                visit(entry);
            }
        };
        let key = TrieKey::of_id(parent);
        trie::visit(src, self.names, &key, PARENT_DIGITS, &mut in_parent)
    }

    /// Returns every name of a file: the primary name, then the hard links in id order.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn name_entries(
        &self,
        src: RecordStore<'_>,
        record: &Record,
    ) -> RecordResult<Vec<NameEntry>> {
        let mut out: Vec<NameEntry> = record.name_entry().into_iter().collect();
        if record.derived.links > 0 {
            for link in read_list(src, self, link_list(record.id))? {
                out.extend(self.name_entry(src, link)?);
            }
        }
        Ok(out)
    }

    /// Returns every record in id order. Reads the whole trie; meant for checks and exports.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn records(&self, src: RecordStore<'_>) -> RecordResult<Vec<Record>> {
        let mut out = Vec::new();
        trie::visit_all(src, self.ids, &mut |r: &Record| out.push(r.clone()))?;
        Ok(out)
    }

    /// Returns the branches and tags.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn refs(&self, src: RecordStore<'_>) -> RecordResult<refs::VolumeRefs> {
        refs::get(src.objs, &self.refs)
    }

    /// Returns the targets of the branches and tags.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn ref_values(&self, src: RecordStore<'_>) -> RecordResult<Vec<Oid>> {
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
pub const MULTI_VERSION: FileId = FileId {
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

/// Returns the entry for file `id` in the pseudo-directory `list`.
pub(crate) fn list_entry(list: FileId, id: FileId) -> NameEntry {
    let name = EntryName::new(format!("{:032x}", id.as_u128()));
    NameEntry {
        parent: list,
        name: name.unwrap_or_else(|_| unreachable!("digits are a name")),
        id,
    }
}

/// Returns the sorted ids in the pseudo-directory `list`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn read_list(
    src: RecordStore<'_>,
    state: &RecordState,
    list: FileId,
) -> RecordResult<Vec<FileId>> {
    let placed = state.children(src, list)?;
    let mut ids: Vec<FileId> = placed.into_iter().map(|(_, id)| id).collect();
    ids.sort_unstable();
    Ok(ids)
}
