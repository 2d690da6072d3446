//! Read-only snapshots of a volume's tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::escape::unescape;
use cellfs_model::merge::visible;
use cellfs_model::merge::visible::{VisibleEntry, default_mode};
use cellfs_model::record::git_tree;
use cellfs_model::record::git_tree::EXECUTABLE;
use cellfs_model::record::model::{FileKind, NO_BLOB, XattrName};
use cellfs_model::record::state::RecordState;
use cellfs_storage::chunk::{manifest, pointer};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use lru::LruCache;

use super::change_time::change_time;
use super::{HistoryResult, VolumeHistory};

/// Total entries in cached listings. The cache serves the lookups that follow a listing.
const LISTED_MAX: usize = 1 << 17;

/// A snapshot's key and a directory in the snapshot.
pub(super) type ListingCacheKey = ([u8; 32], SnapshotDirId);

/// A directory's entries by name.
type SnapshotListing = Arc<BTreeMap<EntryName, SnapshotEntry>>;

/// LRU cache of listings, limited by the total number of entries.
#[derive(Debug)]
pub(super) struct ListingCache {
    kept: LruCache<ListingCacheKey, SnapshotListing>,
    entries: usize,
}

impl Default for ListingCache {
    fn default() -> Self {
        Self {
            kept: LruCache::unbounded(),
            entries: 0,
        }
    }
}

impl ListingCache {
    fn insert(&mut self, cache_key: ListingCacheKey, names: SnapshotListing) {
        // Charge a fixed overhead, so empty directories count too.
        let weight = |n: &SnapshotListing| n.len() + 16;
        self.entries += weight(&names);
        if let Some(old) = self.kept.put(cache_key, names) {
            self.entries -= weight(&old);
        }
        while self.entries > LISTED_MAX
            && let Some((_, old)) = self.kept.pop_lru()
        {
            self.entries -= weight(&old);
        }
    }
}

/// A volume's tree at some point in history. Cheap to clone.
#[derive(Clone, Debug)]
pub struct VolumeSnapshot {
    history: VolumeHistory,
    stage: Arc<MemoryStore>,
    source: SnapshotSource,
    /// The record commits that were merged, or the git commit of a plain tree.
    commits: Arc<[Oid]>,
    key: [u8; 32],
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SnapshotSource {
    /// A state, with full metadata.
    Records(RecordState),
    /// The tree of a plain git commit, with only names, content and executable bits. The commit
    /// time serves as every mtime.
    Tree(Oid, i64),
}

/// Identifies a directory in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SnapshotDirId {
    /// The directory's file ids.
    Ids(Vec<FileId>),
    /// The directory's git tree.
    Tree(Oid),
}

/// A directory entry in a snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotEntry {
    /// The name.
    pub name: EntryName,
    /// The file type.
    pub kind: FileKind,
    /// The content's id, or the null id for a directory.
    pub blob: Oid,
    /// Permission bits.
    pub mode: u32,
    /// Modification time, nanoseconds since 1970.
    pub mtime: i64,
    /// Owner, if set.
    pub uid: Option<u32>,
    /// Group, if set.
    pub gid: Option<u32>,
    /// Extended attributes in stored form.
    pub xattrs: BTreeMap<XattrName, Vec<u8>>,
    /// The file id, if the snapshot has records.
    pub id: Option<FileId>,
    /// For a directory, the id to pass to lookups.
    pub dir: Option<SnapshotDirId>,
    /// The commits that wrote or placed the entry, if the snapshot has records.
    pub dots: Vec<Dot>,
}

impl From<VisibleEntry> for SnapshotEntry {
    fn from(s: VisibleEntry) -> Self {
        let id = Some(s.id());
        Self {
            dots: super::version::dots_of(&s),
            kind: s.kind,
            blob: s.blob,
            mode: s.mode,
            mtime: s.mtime,
            uid: s.uid,
            gid: s.gid,
            xattrs: s.xattrs,
            id,
            dir: (s.kind == FileKind::Dir).then_some(SnapshotDirId::Ids(s.dirs)),
            name: s.name,
        }
    }
}

impl SnapshotEntry {
    /// Returns an entry with only the attributes that git has. `seconds` serves as the mtime.
    fn plain(name: EntryName, kind: FileKind, blob: Oid, seconds: i64) -> Self {
        Self {
            name,
            kind,
            blob,
            mode: default_mode(kind),
            mtime: seconds.saturating_mul(1_000_000_000),
            uid: None,
            gid: None,
            xattrs: BTreeMap::new(),
            id: None,
            dir: None,
            dots: Vec::new(),
        }
    }
}

impl VolumeSnapshot {
    pub(super) fn new(
        history: VolumeHistory,
        source: SnapshotSource,
        stage: Arc<MemoryStore>,
        commits: &[Oid],
    ) -> Self {
        let mut h = blake3::Hasher::new();
        match source {
            SnapshotSource::Records(s) => h.update(s.ids.as_slice()).update(s.names.as_slice()),
            SnapshotSource::Tree(t, at) => h.update(t.as_slice()).update(&at.to_le_bytes()),
        };
        Self {
            history,
            stage,
            source,
            commits: commits.into(),
            key: *h.finalize().as_bytes(),
        }
    }

    /// Returns a hash that differs between snapshots with different contents.
    #[must_use]
    pub fn key(&self) -> [u8; 32] {
        self.key
    }

    /// Returns the commits whose state the snapshot shows.
    pub fn commits(&self) -> &[Oid] {
        &self.commits
    }

    /// Returns the git commit of a snapshot that has no records.
    #[must_use]
    pub fn plain_commit(&self) -> Option<Oid> {
        let commit = self.commits.first().copied();
        commit.filter(|_| self.state().is_none())
    }

    /// Replaces the tree of a plain commit. `convert` may add objects to the snapshot's stage.
    ///
    /// # Errors
    /// Passes on the error of `convert`.
    pub fn map_tree<E>(
        self,
        convert: impl FnOnce(&MemoryStore, Oid) -> Result<Oid, E>,
    ) -> Result<Self, E> {
        let SnapshotSource::Tree(tree, seconds) = self.source else {
            return Ok(self);
        };
        let source = SnapshotSource::Tree(convert(&self.stage, tree)?, seconds);
        Ok(Self::new(self.history, source, self.stage, &self.commits))
    }

    /// Returns the content commits behind the snapshot's records.
    ///
    /// # Errors
    /// Fails if a record commit cannot be read.
    pub fn content_commits(&self) -> HistoryResult<Vec<Oid>> {
        let mut contents = Vec::new();
        for head in self.commits.iter().filter(|_| self.state().is_some()) {
            contents.extend(self.history.load_commit(head)?.content);
        }
        Ok(contents)
    }

    /// Returns the state, if the snapshot has records.
    pub(super) fn state(&self) -> Option<RecordState> {
        match self.source {
            SnapshotSource::Records(s) => Some(s),
            SnapshotSource::Tree(..) => None,
        }
    }

    /// Returns the stage for reading the snapshot's objects.
    pub fn stage(&self) -> &Arc<MemoryStore> {
        &self.stage
    }

    /// Returns the content of a file or symlink.
    ///
    /// # Errors
    /// Fails if the blob is missing.
    pub fn bytes(&self, blob: &Oid) -> HistoryResult<Arc<Vec<u8>>> {
        Ok(self.stage.get(blob, ObjectKind::Blob)?)
    }

    /// Returns the content as seen by git: a git-lfs pointer for a large file.
    ///
    /// # Errors
    /// Fails if the blob is missing.
    pub fn git_bytes(&self, e: &SnapshotEntry) -> HistoryResult<Arc<Vec<u8>>> {
        let bytes = self.bytes(&e.blob)?;
        match manifest::parse_head(&bytes) {
            Ok(head) if e.kind == FileKind::Large => Ok(Arc::new(pointer::pointer(&head))),
            _ => Ok(bytes),
        }
    }

    /// Returns the content of a merge result that exists only in the snapshot's stage.
    #[must_use]
    pub fn staged(&self, blob: &Oid) -> Option<Arc<Vec<u8>>> {
        self.stage.staged(blob).map(|o| o.data)
    }

    /// Returns the size of a file or symlink.
    ///
    /// # Errors
    /// Fails if the blob is missing.
    pub fn size(&self, e: &SnapshotEntry) -> HistoryResult<u64> {
        self.history.content_size(&self.stage, (e.kind, e.blob))
    }

    /// The root directory.
    #[must_use]
    pub fn root(&self) -> SnapshotDirId {
        match self.source {
            SnapshotSource::Records(_) => SnapshotDirId::Ids(vec![FileId::ROOT]),
            SnapshotSource::Tree(t, _) => SnapshotDirId::Tree(t),
        }
    }

    /// Returns the root directory's attributes.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn root_entry(&self) -> HistoryResult<SnapshotEntry> {
        let name = EntryName::new(b"root").unwrap_or_else(|_| unreachable!("a name"));
        let mut e = SnapshotEntry::plain(name, FileKind::Dir, NO_BLOB, self.tree_seconds());
        e.id = Some(FileId::ROOT);
        e.dir = Some(self.root());
        if let Some(state) = self.state() {
            let f = visible::root_fields(self.history.source(&*self.stage), &state)?;
            e.mode = f.mode.map_or(e.mode, |m| m.value & 0o7777);
            e.mtime = f.mtime.map_or(0, |m| m.value);
            e.uid = f.owner();
            e.gid = f.group();
            e.xattrs = f.into_xattrs();
        }
        Ok(e)
    }

    /// Returns the time of a plain commit, or 0 for a snapshot with records.
    fn tree_seconds(&self) -> i64 {
        match self.source {
            SnapshotSource::Tree(_, seconds) => seconds,
            SnapshotSource::Records(_) => 0,
        }
    }

    /// Looks up a name in a directory. Submodules are hidden.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn lookup(
        &self,
        dir: &SnapshotDirId,
        name: &EntryName,
    ) -> HistoryResult<Option<SnapshotEntry>> {
        let cache_key = (self.key, dir.clone());
        if let Some(names) = self.history.listings().kept.get(&cache_key) {
            return Ok(names.get(name).cloned());
        }
        match (self.source, dir) {
            (SnapshotSource::Records(state), SnapshotDirId::Ids(ids)) => {
                let src = self.history.source(&*self.stage);
                let found = visible::lookup(src, &state, ids, name)?;
                let shown = found.filter(|s| s.kind != FileKind::Gitlink);
                Ok(shown.map(SnapshotEntry::from))
            }
            // A git tree has no name index, so list the whole directory.
            (_, SnapshotDirId::Tree(_)) => Ok(self.names(dir)?.get(name).cloned()),
            (SnapshotSource::Tree(..), SnapshotDirId::Ids(_)) => Ok(None),
        }
    }

    /// Lists a directory, sorted by name. Submodules are hidden.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn list(&self, dir: &SnapshotDirId) -> HistoryResult<Vec<SnapshotEntry>> {
        Ok(self.names(dir)?.values().cloned().collect())
    }

    fn names(&self, dir: &SnapshotDirId) -> HistoryResult<SnapshotListing> {
        let cache_key = (self.key, dir.clone());
        if let Some(names) = self.history.listings().kept.get(&cache_key) {
            return Ok(names.clone());
        }
        let mut all: Vec<SnapshotEntry> = match (self.source, dir) {
            (SnapshotSource::Records(state), SnapshotDirId::Ids(ids)) => {
                let src = self.history.source(&*self.stage);
                let shown = visible::list(src, &state, ids)?;
                shown.into_iter().map(SnapshotEntry::from).collect()
            }
            (_, SnapshotDirId::Tree(tree)) => self.read_git_tree(*tree)?,
            (SnapshotSource::Tree(..), SnapshotDirId::Ids(_)) => Vec::new(),
        };
        all.retain(|e| e.kind != FileKind::Gitlink);
        let names = all.into_iter().map(|e| (e.name.clone(), e));
        let names: SnapshotListing = Arc::new(names.collect());
        self.history.listings().insert(cache_key, names.clone());
        Ok(names)
    }

    fn read_git_tree(&self, tree: Oid) -> HistoryResult<Vec<SnapshotEntry>> {
        let mut out = Vec::new();
        for e in git_tree::read(&*self.stage, &tree)? {
            let Ok(name) = EntryName::new(unescape(&e.name)) else {
                continue;
            };
            let mut entry = SnapshotEntry::plain(name, e.kind(), e.id, self.tree_seconds());
            entry.dir = e.is_tree().then_some(SnapshotDirId::Tree(e.id));
            if e.mode == EXECUTABLE {
                entry.mode = 0o755;
            }
            out.push(entry);
        }
        Ok(out)
    }

    /// Returns the [`change_time`] of a path, if the snapshot has records.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn change_time(&self, path: &VolumePath) -> HistoryResult<Option<i64>> {
        let Some(state) = self.state() else {
            return Ok(None);
        };
        let src = self.history.source(&*self.stage);
        change_time(src, &state, self.history.repo.commit_times(), path)
    }

    /// Looks up a path. The empty path is the root.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn find(&self, path: &VolumePath) -> HistoryResult<Option<SnapshotEntry>> {
        let mut at = self.root_entry()?;
        for name in path.names() {
            let Some(dir) = &at.dir else {
                return Ok(None);
            };
            match self.lookup(dir, &name)? {
                Some(e) => at = e,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Returns whether an entry is one of several names of its file.
    pub(super) fn is_linked(&self, entry: &SnapshotEntry) -> HistoryResult<bool> {
        let (Some(state), Some(id)) = (self.state(), entry.id) else {
            return Ok(false);
        };
        let record = state.record(self.history.source(&*self.stage), id)?;
        Ok(record.is_some_and(|record| record.count_names() > 1))
    }

    /// Looks up a file by its id, whatever its name was then.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn find_file(&self, id: FileId) -> HistoryResult<Option<SnapshotEntry>> {
        let src = self.history.source(&*self.stage);
        let Some(state) = self.state() else {
            return Ok(None);
        };
        Ok(visible::find_file(src, &state, id)?.map(SnapshotEntry::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_cache_is_bounded_by_entry_count() {
        let names = |n: usize| -> SnapshotListing {
            let name = |i: usize| EntryName::new(i.to_string()).expect("a name");
            let e = SnapshotEntry::plain(name(0), FileKind::File, NO_BLOB, 0);
            Arc::new((0..n).map(|i| (name(i), e.clone())).collect())
        };
        let cache_key = |n: u8| ([n; 32], SnapshotDirId::Ids(Vec::new()));
        let mut all = ListingCache::default();
        let third = LISTED_MAX / 3;
        for n in 0..10 {
            all.insert(cache_key(n), names(third));
            all.insert(cache_key(n), names(third));
            assert!(all.entries <= LISTED_MAX);
        }
        assert_eq!(all.kept.len(), 2);
        assert!(all.kept.contains(&cache_key(9)) && !all.kept.contains(&cache_key(0)));
        all.insert(cache_key(0), names(LISTED_MAX));
        assert_eq!((all.kept.len(), all.entries), (0, 0));
    }
}
