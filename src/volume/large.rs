//! Large (chunked) files: committing from overlay files, reading, and copying for a writer.
//!
//! [`LargeFiles`] owns the chunk store and all state about large files, and never sees the volume.
//! The steps that need the worker, the inode table or new overlay files belong to [`contents::FileContents`].
//!
//! A file above the volume's threshold is committed as a manifest in git plus chunks in the chunk
//! store. The whole content is never held in memory.
//!
//! A file without writers becomes a container in place (`containers.rs`), and so does one that only grows
//! (`in_place.rs`). Otherwise, new chunks are copied into packs while the file is hashed (`hashing.rs`).
//!
//! Invariants: a commit's chunks are durable before the head record is journaled. Reads never wait
//! for the network: missing data yields [`VolumeError::ContentMissing`], and callers that may block
//! then use the [`ContentFetcher`]. Threads: any, without the table lock unless noted.

pub(crate) mod chunk_room;
mod completeness;
pub(crate) mod container_check;
pub(crate) mod containers;
pub mod content_dir;
pub mod contents;
pub mod evict;
pub(crate) mod fetch_content;
pub(crate) mod hashing;
pub(crate) mod in_place;
pub mod large_file_list;
mod local_reader;
pub(crate) mod packed;
pub(crate) mod read_pages;
pub(crate) mod retained;
mod storing;
pub(crate) mod whole_read;
pub(crate) mod write_routes;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, RwLock, Weak};
use std::time::{Duration, Instant};

use bstr::ByteSlice;
use cellfs_base::copy_number::{COPIES_ATTRIBUTE, COPIES_XATTR};
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::FILE_BYTES_MAX;
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_base::sys;
use cellfs_base::thresholds::Thresholds;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::record::attributes::is_attributes_file;
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_storage::chunk::manifest::{
    self, ManifestCursor, ManifestHead, ManifestNodeKind, NODE_BYTES_MAX, PositionedChunk,
};
use cellfs_storage::chunk::pointer::{self, POINTER_BYTES_MAX};
use cellfs_storage::chunk::store::{ChunkError, ChunkStore};
use cellfs_storage::chunk::{self, ChunkId, ChunkRef, ChunkedFile, PACKED_BYTES_MAX, Sha256, cut};
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};
use cellfs_storage::git::repo::BareRepo;
use lru::LruCache;

use crate::VolumeResult;
use crate::error::{ContentFetchError, VolumeError, malformed_manifest};
use crate::history::paths::{manifest_heads, pair_directories};
use crate::inodes::blobs::{descriptor_cache, read_at};
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::overlay_file::OverlayFile;

/// A threshold that no file reaches.
pub const NEVER: u64 = u64::MAX;
/// Capacity of the cache of parsed manifest heads and open containers.
const OPEN_FILES_MAX: usize = 64;
/// Bytes requested per step when fetching a whole file.
pub(crate) const STEP_BYTES: u64 = 64 << 20;
/// A copy starts its writeback after each step of this size.
const WRITEBACK_BYTES: u64 = 16 << 20;
/// Maximum number of remembered fetch failures.
const FAILED_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// Fetches missing large-file content from peers.
pub trait ContentFetcher: Send + Sync {
    /// Blocks until `range` of the file with manifest `head` is in the chunk store.
    ///
    /// # Errors
    /// Fails if the content does not arrive, and nothing has for `silence_max`, or if the disk has no room for it.
    fn fetch(
        &self,
        head: Oid,
        range: Range<u64>,
        silence_max: Duration,
    ) -> Result<(), ContentFetchError>;

    /// Says that chunks which the fetcher has stored may be gone. Applies to each later [`Self::fetch`].
    fn note_removal(&self) {}

    /// Returns the content with a SHA-256 if all of it is on this node. For files that fit into memory.
    fn read_local(&self, _sha256: &Sha256) -> Option<Vec<u8>> {
        None
    }
}

/// A large file version that entered the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewLargeFile {
    /// The manifest head.
    pub head: Oid,
    /// Whether any chunk is missing locally.
    pub is_incomplete: bool,
    /// The manifest head of the replaced version, if any.
    pub replaces: Option<Oid>,
    /// The blob of the replaced version, if that was a small file.
    pub outgrows: Option<Oid>,
}

/// Changes to a volume's large files between two views.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LargeFileChanges {
    /// The versions that entered the view.
    pub added: Vec<NewLargeFile>,
    /// Changed files that are or were large, with the current manifest heads.
    pub files: Vec<(FileId, Vec<Oid>)>,
    /// The files whose hard links have changed.
    pub linked: Vec<FileId>,
    /// The paths or attributes of unlisted files may have changed too.
    pub paths_changed: bool,
    /// A changed `.gitattributes` file or extended attribute may set a number of copies.
    pub mentions_copies: bool,
    /// The removed directories whose large files have moved to a new directory, as in a pushed rename, each with the new one.
    pub continued_directories: BTreeMap<FileId, FileId>,
}

/// Cached state for reading a large file.
#[derive(Debug)]
pub(crate) struct OpenLargeFile {
    id: Oid,
    pub(crate) head: ManifestHead,
    /// The container, if complete and matching the manifest. Cleared before the container is
    /// removed.
    file: RwLock<Option<File>>,
    dropped: read_pages::DroppedSections,
}

/// The large files of one volume. See the module documentation.
pub struct LargeFiles {
    store: Arc<VolumeStore>,
    repo: Arc<BareRepo>,
    /// See [`content_dir`].
    content_dir: PathBuf,
    /// Files above this size in bytes are chunked.
    threshold: u64,
    chunk_store: Mutex<Option<Arc<ChunkStore>>>,
    fetcher: OnceLock<Arc<dyn ContentFetcher>>,
    open_files: Mutex<LruCache<Oid, Arc<OpenLargeFile>>>,
    chunk_cache: Mutex<LruCache<ChunkId, Arc<Vec<u8>>>>,
    /// Containers that are also overlay files or are open for passthrough. The key includes the
    /// manifest head, because a different manifest may claim the same SHA-256.
    claimed: Mutex<BTreeMap<(Sha256, Oid), Weak<OverlayFile>>>,
    /// Containers being removed, which must not be opened. An unclaimed container is inserted under
    /// the `claimed` lock, and `claim_container` checks the set under the same lock.
    removing: Mutex<HashSet<Sha256>>,
    /// Overlay files that hold the content of in-memory commits while the disk is full.
    provisional: Mutex<HashMap<Oid, Arc<OverlayFile>>>,
    /// Inodes queued for conversion to containers, with the time at which that is due.
    container_candidates: Mutex<BTreeMap<InodeNumber, Instant>>,
    /// Per inode, the versions superseded since the inode was last a container.
    superseded: Mutex<BTreeMap<InodeNumber, Vec<Oid>>>,
    /// The files that the running commit has put into packs.
    unflushed: Mutex<Vec<(Oid, ChunkedFile)>>,
    /// Set when packs may duplicate the chunks of a new container.
    has_duplicates: AtomicBool,
    /// Time and cause of recent fetch failures, by manifest head and offset.
    failed: Mutex<LruCache<(Oid, u64), (Instant, ContentFetchError)>>,
    /// The view at the last call of `take_large_file_changes`.
    reported_view: Mutex<Option<View>>,
    /// The manifest heads that had expired in a view.
    expired: Mutex<Option<(View, HashSet<Oid>)>>,
    retained: retained::RetainedFileLog,
    pub(crate) write_counts: write_routes::WriteCounts,
    file_list: Mutex<large_file_list::LargeFileList>,
    /// Write-locked during eviction. Read-locked while storing content that no commit references yet.
    eviction_lock: RwLock<()>,
}

impl std::fmt::Debug for LargeFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LargeFiles")
            .field("content_dir", &self.content_dir)
            .finish_non_exhaustive()
    }
}

impl LargeFiles {
    pub(crate) fn open(
        store: Arc<VolumeStore>,
        content_dir: PathBuf,
        threshold: u64,
    ) -> io::Result<Self> {
        let retained = retained::RetainedFileLog::open(content_dir.join("away"))?;
        Ok(Self {
            repo: store.repo.clone(),
            store,
            content_dir,
            threshold,
            chunk_store: Mutex::default(),
            fetcher: OnceLock::new(),
            open_files: Mutex::new(descriptor_cache(OPEN_FILES_MAX)),
            chunk_cache: Mutex::new(LruCache::new(Thresholds::current().cached_chunks)),
            claimed: Mutex::default(),
            removing: Mutex::default(),
            provisional: Mutex::default(),
            container_candidates: Mutex::default(),
            superseded: Mutex::default(),
            unflushed: Mutex::default(),
            has_duplicates: AtomicBool::new(false),
            failed: Mutex::new(LruCache::new(FAILED_MAX)),
            reported_view: Mutex::default(),
            expired: Mutex::default(),
            retained,
            write_counts: write_routes::WriteCounts::default(),
            file_list: Mutex::default(),
            eviction_lock: RwLock::default(),
        })
    }

    pub(crate) fn content_dir(&self) -> &Path {
        &self.content_dir
    }

    /// Returns the size above which files are chunked, unless an attribute sets another size.
    pub(crate) fn threshold(&self) -> u64 {
        self.threshold
    }

    /// Releases the overlay files of in-memory commits, once the chunk store has their content.
    pub(crate) fn clear_provisional(&self) {
        lock(&self.provisional).clear();
    }

    /// Like [`Self::clear_provisional`], for one file.
    pub(crate) fn forget_provisional(&self, head: &Oid) {
        lock(&self.provisional).remove(head);
    }

    /// Closes the cached descriptors of a container.
    pub(crate) fn close_container(&self, sha256: &Sha256) {
        let all: Vec<Arc<OpenLargeFile>> = {
            let known = lock(&self.open_files);
            let of = known.iter().filter(|(_, k)| k.head.sha256 == *sha256);
            of.map(|(_, k)| k.clone()).collect()
        };
        for k in all {
            *write_lock(&k.file) = None;
        }
    }
}

/// Returns the kind of git object that stores a node of a manifest.
pub fn object_kind(node: ManifestNodeKind) -> ObjectKind {
    match node {
        ManifestNodeKind::Blob => ObjectKind::Blob,
        ManifestNodeKind::Tree => ObjectKind::Tree,
    }
}

/// Writes a manifest's nodes to a stage and returns the id of the manifest head.
pub(crate) fn put_manifest(
    stage: &dyn ObjectStore,
    chunked_file: &ChunkedFile,
) -> Result<Oid, ObjectError> {
    let mut put = |kind, bytes| stage.put(object_kind(kind), bytes);
    Ok(manifest::write(chunked_file, &mut put)?.head)
}

/// Reads a manifest node.
pub(crate) fn read_manifest_node(
    objs: &dyn ObjectStore,
    id: &Oid,
    kind: ManifestNodeKind,
) -> Result<Arc<Vec<u8>>, ObjectError> {
    let bytes = objs.get(id, object_kind(kind))?;
    if bytes.len() > NODE_BYTES_MAX {
        return Err(malformed_manifest(
            *id,
            "the manifest node exceeds the size limit",
        ));
    }
    Ok(bytes)
}

/// Returns whether the change of a record can affect the paths or attributes of further files.
fn affects_other_paths([was, now]: [Option<&Record>; 2]) -> bool {
    let place = |record: Option<&Record>| record.map(|record| (record.name_entry(), record.kind()));
    [was, now].into_iter().flatten().any(|record| {
        let is_dir = record.content.iter().any(|c| c.kind == FileKind::Dir);
        // The files of a new or a deleted directory have changes of their own.
        is_dir
            && was.is_some()
            && now.is_some_and(|record| record.name_entry().is_some())
            && place(was) != place(now)
            || record.name_entry().is_some_and(|p| is_attributes_file(&p))
    })
}

/// Returns whether a record may set a number of copies.
fn sets_copies(objects: &dyn ObjectStore, record: &Record) -> bool {
    let mentions = |version: &FileVersion| {
        let text = objects.get(&version.blob, ObjectKind::Blob);
        text.is_ok_and(|text| text.contains_str(COPIES_ATTRIBUTE))
    };
    let has_attributes = || record.name_entry().is_some_and(|p| is_attributes_file(&p));
    record.fields.xattrs.contains_key(COPIES_XATTR)
        || has_attributes() && record.all_versions().any(mentions)
}

/// Computes the object id that the file's content gets when committed as `kind`.
pub(crate) fn content_id(kind: FileKind, file: &File) -> VolumeResult<Oid> {
    if kind == FileKind::Large {
        return Ok(manifest::head_id(&cut::chunk_file(file)?));
    }
    let len = file.metadata()?.len();
    if len > FILE_BYTES_MAX {
        return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
    }
    Ok(id_of(ObjectKind::Blob, &read_at(file, 0, len)?))
}

impl LargeFiles {
    /// Returns the chunk store. The store is opened lazily, because creation fails on a full disk.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn chunks(&self) -> VolumeResult<Arc<ChunkStore>> {
        let mut slot = lock(&self.chunk_store);
        let store = match &*slot {
            Some(store) => store,
            None => slot.insert(Arc::new(ChunkStore::open(
                &self.content_dir.join("chunks"),
            )?)),
        };
        if self.store.waits_for_backups() {
            store.use_only_packs();
        }
        Ok(store.clone())
    }

    /// Returns whether the chunk store has been created.
    #[must_use]
    pub fn has_chunks(&self) -> bool {
        lock(&self.chunk_store).is_some() || self.content_dir.join("chunks").exists()
    }

    /// Sets the fetcher for missing content. Only the first call has an effect.
    pub fn set_fetcher(&self, fetcher: Arc<dyn ContentFetcher>) {
        if self.fetcher.set(fetcher).is_err() {
            tracing::warn!(volume = %self.store.name, "the volume already has a content fetcher");
        }
    }

    /// Makes the next [`LargeFiles::take_large_file_changes`] report every large file.
    pub fn reset_large_file_changes(&self) {
        *lock(&self.reported_view) = None;
    }

    /// Starts the reports over if a prune has removed the heads of the last reported view.
    pub(crate) fn forget_reported_view(&self, is_kept: impl Fn(&Oid) -> bool) {
        let is_stale = |view: &mut View| {
            view.heads.len() > 1 || !view.heads.iter().all(|head| is_kept(&head.id))
        };
        lock(&self.reported_view).take_if(is_stale);
    }

    /// Returns the large files that entered the view since the last
    /// [`LargeFiles::take_large_file_changes`].
    pub(crate) fn unreported_large_files(&self) -> VolumeResult<BTreeSet<Oid>> {
        let reported = lock(&self.reported_view).clone();
        self.large_files_since(reported.as_ref())
    }

    /// Returns the manifest heads in the records that differ from `before`.
    pub(crate) fn large_files_since(&self, before: Option<&View>) -> VolumeResult<BTreeSet<Oid>> {
        let mut heads = BTreeSet::new();
        self.store
            .visit_changed_records(before, &self.store.view(), |_, _, record| {
                heads.extend(manifest_heads(record));
            })?;
        Ok(heads)
    }

    /// Returns the changes to large files since the previous call. The first call scans every file;
    /// later calls cost time proportional to the difference.
    ///
    /// # Errors
    /// Fails on a store error. The next call then reports the same changes.
    pub fn take_large_file_changes(&self) -> VolumeResult<LargeFileChanges> {
        let mut reported = lock(&self.reported_view);
        let view = self.store.view();
        let mut heads: BTreeMap<Oid, [Option<Oid>; 2]> = BTreeMap::new();
        let mut changes = LargeFileChanges::default();
        let mut moves = BTreeSet::new();
        self.store
            .visit_changed_records(reported.as_ref(), &view, |id, old, new| {
                changes.paths_changed |= affects_other_paths([old, new]);
                changes.mentions_copies |=
                    new.is_some_and(|record| sets_copies(&*view.stage, record));
                // A moved hard link leaves the record of its file as it is.
                changes
                    .linked
                    .extend(new.and_then(|record| record.kind()?.link_target()));
                let [was, now] = [old, new].map(manifest_heads);
                if !was.is_empty() || !now.is_empty() {
                    changes.files.push((id, now.clone()));
                    let [from, to] = [old, new].map(|record| Some(record?.name_entry()?.parent));
                    moves.extend(from.zip(to).filter(|(from, to)| from != to));
                }
                for head in now {
                    let over = was.first().filter(|_| !was.contains(&head)).copied();
                    let of = heads.entry(head).or_default();
                    let small = old.and_then(|record| {
                        record
                            .all_versions()
                            .find(|version| version.kind == FileKind::File)
                    });
                    *of = [of[0].or(over), of[1].or_else(|| Some(small?.blob))];
                }
            })?;
        for (head, [replaces, outgrows]) in heads {
            match self.is_complete(&head) {
                Ok(is_complete) => changes.added.push(NewLargeFile {
                    head,
                    is_incomplete: !is_complete,
                    replaces,
                    outgrows,
                }),
                // A faulty member wrote the record. Skip the file.
                Err(VolumeError::Objects(ObjectError::Malformed { why, .. })) => {
                    tracing::warn!(%head, why, "ignoring a large file with an invalid manifest");
                }
                Err(e) => return Err(e),
            }
        }
        if let Some(earlier) = &*reported {
            changes.continued_directories = pair_directories(&self.store, [earlier, &view], moves)?;
        }
        changes.paths_changed |= reported.replace(view).is_none();
        Ok(changes)
    }

    /// If `blob` is a git-lfs pointer to local content, stages the manifest and returns the
    /// manifest head.
    pub(crate) fn resolve_lfs_pointer(
        &self,
        stage: &dyn ObjectStore,
        blob: &Oid,
    ) -> VolumeResult<Option<Oid>> {
        let is_short = |object: GitObject| object.data.len() < POINTER_BYTES_MAX;
        if !stage.find(blob)?.is_some_and(is_short) {
            return Ok(None);
        }
        let text = stage.get(blob, ObjectKind::Blob)?;
        let Some((sha256, len)) = pointer::parse_pointer(&text) else {
            return Ok(None);
        };
        let chunks = self.chunks()?;
        let fetcher = self.fetcher.get().filter(|_| len <= PACKED_BYTES_MAX);
        let chunked_file = if let Some(container) = chunks.container(&sha256)?
            && let Some(file) = container.into_complete()
        {
            cut::chunk_file(&file)?
        } else if let Some(bytes) = fetcher.and_then(|fetcher| fetcher.read_local(&sha256)) {
            chunks.flush()?;
            cut::chunk_bytes_into(&bytes, &mut |_, _| Ok(()))?
        } else {
            return Ok(None);
        };
        let matches = (chunked_file.sha256, chunked_file.len) == (sha256, len);
        if !matches
            || self.threshold == NEVER
            || !chunks.missing_chunks(&chunked_file.chunks, 1).is_empty()
        {
            return Ok(None);
        }
        let head = put_manifest(stage, &chunked_file)?;
        self.mark_retained(&head)?;
        Ok(Some(head))
    }

    /// Returns whether a content fetcher is set.
    pub(crate) fn has_fetcher(&self) -> bool {
        self.fetcher.get().is_some()
    }

    /// Returns the maximum file size in bytes.
    pub(crate) fn file_bytes_max(&self) -> u64 {
        if self.threshold <= FILE_BYTES_MAX {
            chunk::FILE_BYTES_MAX
        } else {
            FILE_BYTES_MAX
        }
    }

    /// Returns whether the content is chunked on commit. `threshold` is the per-path override, if
    /// any.
    pub(crate) fn is_large(
        &self,
        kind: FileKind,
        threshold: Option<u64>,
        data: &InodeContent,
    ) -> bool {
        self.is_large_len(kind, threshold, data.len())
    }

    fn is_large_len(&self, kind: FileKind, threshold: Option<u64>, len: u64) -> bool {
        // An attribute cannot enable chunking on a volume that has chunking disabled.
        let threshold = threshold.filter(|_| self.threshold != NEVER);
        kind == FileKind::File && len > threshold.unwrap_or(self.threshold)
    }

    /// Returns whether the repository has the file's content, as a blob or as a manifest.
    pub(crate) fn is_content_stored(&self, file: &File) -> VolumeResult<bool> {
        let len = file.metadata()?.len();
        if len <= FILE_BYTES_MAX && self.repo.has(&content_id(FileKind::File, file)?)? {
            return Ok(true);
        }
        Ok(self.repo.has(&content_id(FileKind::Large, file)?)?)
    }

    /// Returns a parsed manifest head.
    ///
    /// # Errors
    /// Fails if the object is missing or is not a manifest head.
    pub fn manifest_head(&self, head: &Oid) -> VolumeResult<ManifestHead> {
        Ok(self.open_large(head)?.head)
    }

    /// Returns the chunks of the large file with this manifest, in file order.
    pub(crate) fn list_chunks(&self, head: &Oid) -> VolumeResult<Vec<ChunkRef>> {
        let mut get = |id: &Oid, kind| read_manifest_node(&*self.repo, id, kind);
        Ok(manifest::read(&self.manifest_head(head)?, &mut get)?.chunks)
    }

    /// Stores the manifest heads that have expired in a view, for [`LargeFiles::has_expired`].
    pub fn set_expired(&self, view: View, heads: HashSet<Oid>) {
        *lock(&self.expired) = Some((view, heads));
    }

    /// Returns whether content had expired at the latest decision, and has not returned to the view.
    #[must_use]
    pub fn has_expired(&self, head: &Oid) -> bool {
        let then = match &*lock(&self.expired) {
            Some((view, heads)) if heads.contains(head) => view.clone(),
            _ => return false,
        };
        let since = self.large_files_since(Some(&then));
        since.is_ok_and(|heads| !heads.contains(head))
    }

    pub(crate) fn open_large(&self, id: &Oid) -> VolumeResult<Arc<OpenLargeFile>> {
        if let Some(k) = lock(&self.open_files).get(id) {
            return Ok(k.clone());
        }
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let head = manifest::parse_head(&bytes).map_err(|e| malformed_manifest(*id, e))?;
        let k = Arc::new(OpenLargeFile {
            dropped: read_pages::DroppedSections::default(),
            id: *id,
            head,
            file: RwLock::default(),
        });
        lock(&self.open_files).put(*id, k.clone());
        Ok(k)
    }

    /// Lists the chunks of a large file from the one at offset `at`. Reads the manifest on demand.
    pub fn chunks_from(
        &self,
        head: &ManifestHead,
        at: u64,
    ) -> impl Iterator<Item = VolumeResult<PositionedChunk>> {
        let mut cursor = ManifestCursor::new(head, at);
        let mut get = |id: &Oid, kind| read_manifest_node(&*self.repo, id, kind);
        std::iter::from_fn(move || cursor.next(&mut get).map_err(Into::into).transpose())
    }

    /// Reads and verifies up to `len` bytes of a large file at offset `at`. Fails with
    /// [`VolumeError::ContentMissing`] if part of the range is damaged or not stored locally.
    pub fn read_large(&self, id: &Oid, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        if let Some(s) = lock(&self.provisional).get(id).cloned() {
            return read_at(&*s.file()?, at, len.into());
        }
        let k = self.open_large(id)?;
        let end = at.saturating_add(len.into()).min(k.head.len);
        if at >= end {
            return Ok(Vec::new());
        }
        let chunks = self.chunks()?;
        if let Some(bytes) = self.read_from_container(&chunks, &k, at..end)? {
            return Ok(bytes);
        }

        // There is no complete container, so assemble the range from chunks.
        let mut out = Vec::new();
        let mut places = self.chunks_from(&k.head, at);
        while at + (out.len() as u64) < end
            && let Some(p) = places.next().transpose()?
        {
            let head = *id;
            let range = at..end;
            let bytes = self.read_chunk(&chunks, &p).map_err(|e| match e {
                ChunkError::Missing(_) => VolumeError::ContentMissing { head, range },
                e => e.into(),
            })?;
            let from = usize::try_from(at + out.len() as u64 - p.at).unwrap_or(usize::MAX);
            let to = usize::try_from(end - p.at).unwrap_or(usize::MAX);
            let part = bytes.get(from..to.min(bytes.len())).unwrap_or_default();
            out.extend_from_slice(part);
        }
        Ok(out)
    }

    /// Returns `None` if the file has no complete container, or if the read has found damage there.
    fn read_from_container(
        &self,
        chunks: &ChunkStore,
        k: &OpenLargeFile,
        range: Range<u64>,
    ) -> VolumeResult<Option<Vec<u8>>> {
        if read_lock(&k.file).is_none() {
            self.with_container(k, |_| ())?;
        }
        let bytes = match &*read_lock(&k.file) {
            Some(file) => chunks.read_container(&k.head.sha256, &k.id, file, range)?,
            None => return Ok(None),
        };
        if bytes.is_none() {
            *write_lock(&k.file) = None;
        }
        Ok(bytes)
    }

    /// Returns whether a program may read the container of a large file past the node.
    pub(crate) fn is_verified(&self, head: &Oid) -> VolumeResult<bool> {
        Ok(self
            .chunks()?
            .is_verified(&self.manifest_head(head)?.sha256))
    }

    /// Runs `work` on the file's container, if complete and not being removed. A container with the
    /// same SHA-256 but different chunks is ignored.
    pub(crate) fn with_container<T>(
        &self,
        k: &OpenLargeFile,
        work: impl FnOnce(&File) -> T,
    ) -> VolumeResult<Option<T>> {
        let sha256 = k.head.sha256;
        let mut file = write_lock(&k.file);
        if file.is_none() && !lock(&self.removing).contains(&sha256) {
            let found = self.chunks()?.container_matching(&sha256, &k.id)?;
            *file = found.filter(|open| open.is_complete).map(|open| open.file);
        }
        Ok(file.as_ref().map(work))
    }

    /// Runs `work` while holding a file's container like a reader.
    #[cfg(test)]
    pub(crate) fn while_read<T>(&self, head: &Oid, work: impl FnOnce() -> T) -> T {
        let k = self.open_large(head).expect("it is here");
        let done = self
            .with_container(&k, |_| work())
            .expect("it can be opened");
        done.expect("it is a container")
    }

    fn read_chunk(
        &self,
        chunks: &ChunkStore,
        p: &PositionedChunk,
    ) -> Result<Arc<Vec<u8>>, ChunkError> {
        let id = p.chunk.id;
        if let Some(bytes) = lock(&self.chunk_cache).get(&id) {
            return Ok(bytes.clone());
        }
        let bytes = match chunks.read(&id) {
            Ok(Some(bytes)) => bytes,
            // A damaged chunk is fetched again like a missing chunk.
            Ok(None) | Err(ChunkError::Damaged(_)) => return Err(ChunkError::Missing(id)),
            Err(e) => return Err(e),
        };
        if bytes.len() != p.chunk.len as usize {
            return Err(ChunkError::Mismatch(id));
        }
        let bytes = Arc::new(bytes);
        lock(&self.chunk_cache).put(id, bytes.clone());
        Ok(bytes)
    }

    /// Copies a large file into the empty file `to`, leaving holes for zeros. Returns the length.
    ///
    /// # Errors
    /// Fails with [`VolumeError::ContentMissing`] if a chunk is missing, or on an I/O error.
    pub fn copy_large(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        if let Some(s) = lock(&self.provisional).get(id).cloned() {
            return Ok(io::copy(&mut s.file()?, &mut &*to)?);
        }
        let k = self.open_large(id)?;
        let chunks = self.chunks()?;
        to.set_len(k.head.len)?;
        for p in self.chunks_from(&k.head, 0) {
            let p = p?;
            let lacks = |e| match e {
                ChunkError::Missing(_) | ChunkError::Damaged(_) => VolumeError::ContentMissing {
                    head: *id,
                    range: p.at..k.head.len.min(p.at + STEP_BYTES),
                },
                e => e.into(),
            };
            chunks.copy_chunk(&p.chunk, p.at, to).map_err(lacks)?;
            // The writer waits for an fsync of the copy, so keep the disk busy meanwhile.
            if p.at / WRITEBACK_BYTES != p.end() / WRITEBACK_BYTES {
                sys::start_writeback(to, p.end().saturating_sub(2 * WRITEBACK_BYTES)..p.end());
            }
        }
        Ok(k.head.len)
    }

    /// Like [`LargeFiles::copy_large`], but fetches missing chunks first. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if a fetch fails, or on an I/O error.
    pub fn fetch_and_copy(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        self.fetch_all(id)?;
        self.retry_with_fetch(|| self.copy_large(id, to))
    }

    /// Like [`LargeFiles::fetch_and_copy`], but clones the container where the disk can. A clone is unverified, and so
    /// suits only a writer, whose chunks [`container_check`] verifies.
    pub(crate) fn copy_for_writer(&self, id: &Oid, to: &File) -> VolumeResult<()> {
        self.fetch_all(id)?;
        let clone = |from: &File| rustix::fs::ioctl_ficlone(to, from).is_ok();
        let is_cloned = !lock(&self.provisional).contains_key(id)
            && self.with_container(&*self.open_large(id)?, clone)? == Some(true);
        if !is_cloned {
            self.retry_with_fetch(|| self.copy_large(id, to))?;
        }
        Ok(())
    }
}
