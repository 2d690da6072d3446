//! Large (chunked) files: committing from overlay files, reading, and copying for a writer.
//!
//! A file above the volume's threshold is committed as a manifest in git plus chunks in the chunk
//! store. The whole content is never held in memory.
//!
//! A file without writers becomes a container in place (`containers.rs`). Otherwise, new chunks are
//! copied into packs while the file is hashed.
//!
//! Invariants: a commit's chunks are durable before the head record is journaled. Reads never wait
//! for the network: missing data yields [`VolumeError::ContentMissing`], and callers that may block
//! then use the [`ContentFetcher`]. Threads: any, without the table lock unless noted.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, Weak};
use std::time::{Duration, Instant};

use gix::bstr::ByteSlice;
use lru::LruCache;

use super::blobs::{descriptor_cache, read_at};
use super::error::{ContentUnavailable, VolumeError};
use super::inode::{InodeContent, InodeNumber};
use super::overlay_file::OverlayFile;
use super::view::View;
use super::{Volume, VolumeResult};
use crate::base::copy_number::{COPIES_ATTRIBUTE, COPIES_XATTR};
use crate::base::id::{FileId, Oid};
use crate::base::limit::FILE_BYTES_MAX;
use crate::base::sync::{lock, read_lock, write_lock};
use crate::base::sys;
use crate::model::record::attributes::is_attributes_file;
use crate::model::record::model::{FileKind, FileVersion, Record};
use crate::storage::chunk::manifest::{
    self, ManifestCursor, ManifestHead, ManifestNodeKind, NODE_BYTES_MAX, PositionedChunk,
};
use crate::storage::chunk::pointer::{self, POINTER_BYTES_MAX};
use crate::storage::chunk::store::{ChunkError, ChunkStore};
use crate::storage::chunk::{self, ChunkId, ChunkedFile, PACKED_BYTES_MAX, Sha256, cut};
use crate::storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};

/// A threshold that no file reaches.
pub const NEVER: u64 = u64::MAX;
/// Capacity of the cache of parsed manifest heads and open containers.
const OPEN_FILES_MAX: usize = 64;
/// Capacity of the cache of recently read chunks, which serves sequential reads.
const CACHED_CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(8).expect("not zero");
/// Bytes requested per step when fetching a whole file.
pub(super) const STEP_BYTES: u64 = 64 << 20;
/// A copy starts its writeback after each step of this size.
const WRITEBACK_BYTES: u64 = 16 << 20;
/// Maximum number of remembered fetch failures.
const FAILED_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// Fetches missing large-file content from peers.
pub trait ContentFetcher: Send + Sync {
    /// Blocks until `range` of the file with manifest `head` is in the chunk store.
    ///
    /// # Errors
    /// Fails if the content does not arrive, and nothing has for `silence_max`.
    fn fetch(
        &self,
        head: Oid,
        range: Range<u64>,
        silence_max: Duration,
    ) -> Result<(), ContentUnavailable>;

    /// Returns the content with a SHA-256 if all of it is on this node. For files that fit into memory.
    fn read_local(&self, _sha256: &Sha256) -> Option<Vec<u8>> {
        None
    }
}

/// A file's kind, and the large-file threshold set for the file's path, if any.
pub(super) type KindAndThreshold = (FileKind, Option<u64>);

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
    /// The paths or attributes of unlisted files may have changed too.
    pub paths_changed: bool,
    /// A changed `.gitattributes` file or extended attribute may set a number of copies.
    pub mentions_copies: bool,
}

/// Cached state for reading a large file.
#[derive(Debug)]
pub(super) struct OpenLargeFile {
    id: Oid,
    pub(super) head: ManifestHead,
    /// The container, if complete and matching the manifest. Cleared before the container is
    /// removed.
    file: RwLock<Option<File>>,
}

/// A volume's state for large files. See the module documentation.
pub(super) struct LargeFileState {
    /// Files above this size in bytes are chunked.
    pub(super) threshold: u64,
    pub(super) store: Mutex<Option<Arc<ChunkStore>>>,
    pub(super) fetcher: OnceLock<Arc<dyn ContentFetcher>>,
    pub(super) open_files: Mutex<LruCache<Oid, Arc<OpenLargeFile>>>,
    pub(super) chunk_cache: Mutex<LruCache<ChunkId, Arc<Vec<u8>>>>,
    /// Containers that are also overlay files or are open for passthrough. The key includes the
    /// manifest head, because a different manifest may claim the same SHA-256.
    pub(super) claimed: Mutex<BTreeMap<(Sha256, Oid), Weak<OverlayFile>>>,
    /// Containers being removed, which must not be opened. An unclaimed container is inserted under
    /// the `claimed` lock, and `claim_container` checks the set under the same lock.
    pub(super) removing: Mutex<HashSet<Sha256>>,
    /// Overlay files that hold the content of in-memory commits while the disk is full.
    pub(super) provisional: Mutex<HashMap<Oid, Arc<OverlayFile>>>,
    /// Inodes queued for conversion to containers, with the time of last use.
    pub(super) container_candidates: Mutex<BTreeMap<InodeNumber, Instant>>,
    /// Per inode, the versions superseded since the inode was last a container.
    pub(super) superseded: Mutex<BTreeMap<InodeNumber, Vec<Oid>>>,
    /// The files that the running commit has put into packs.
    pub(super) unflushed: Mutex<Vec<(Oid, ChunkedFile)>>,
    /// Set when packs may duplicate the chunks of a new container.
    pub(super) has_duplicates: AtomicBool,
    /// Time and cause of recent fetch failures, by manifest head and offset.
    pub(super) failed: Mutex<LruCache<(Oid, u64), (Instant, ContentUnavailable)>>,
    /// The view at the last call of `take_large_file_changes`.
    pub(super) reported_view: Mutex<Option<View>>,
}

impl LargeFileState {
    pub(super) fn new(threshold: u64) -> Self {
        Self {
            threshold,
            store: Mutex::default(),
            fetcher: OnceLock::new(),
            open_files: Mutex::new(descriptor_cache(OPEN_FILES_MAX)),
            chunk_cache: Mutex::new(LruCache::new(CACHED_CHUNKS_MAX)),
            claimed: Mutex::default(),
            removing: Mutex::default(),
            provisional: Mutex::default(),
            container_candidates: Mutex::default(),
            superseded: Mutex::default(),
            unflushed: Mutex::default(),
            has_duplicates: AtomicBool::new(false),
            failed: Mutex::new(LruCache::new(FAILED_MAX)),
            reported_view: Mutex::default(),
        }
    }

    /// Closes the cached descriptors of a container.
    pub(super) fn close_container(&self, sha256: &Sha256) {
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

fn object_kind(node: ManifestNodeKind) -> ObjectKind {
    match node {
        ManifestNodeKind::Blob => ObjectKind::Blob,
        ManifestNodeKind::Tree => ObjectKind::Tree,
    }
}

/// Writes a manifest's nodes to a stage and returns the id of the manifest head.
pub(super) fn put_manifest(
    stage: &dyn ObjectStore,
    chunked_file: &ChunkedFile,
) -> Result<Oid, ObjectError> {
    let mut put = |kind, bytes| stage.put(object_kind(kind), bytes);
    Ok(manifest::write(chunked_file, &mut put)?.0)
}

/// Reads a manifest node.
pub(super) fn read_manifest_node(
    objs: &dyn ObjectStore,
    id: &Oid,
    kind: ManifestNodeKind,
) -> Result<Arc<Vec<u8>>, ObjectError> {
    let bytes = objs.get(id, object_kind(kind))?;
    if bytes.len() > NODE_BYTES_MAX {
        return Err(malformed(*id, "the manifest node exceeds the size limit"));
    }
    Ok(bytes)
}

fn malformed(id: Oid, why: impl ToString) -> ObjectError {
    ObjectError::Malformed {
        id,
        expected: "a manifest",
        why: why.to_string(),
    }
}

/// Returns whether the change of a record can affect the paths or attributes of further files.
fn affects_other_paths([was, now]: [Option<&Record>; 2]) -> bool {
    let place = |record: Option<&Record>| record.map(|it| (it.name_entry(), it.kind()));
    [was, now].into_iter().flatten().any(|record| {
        let is_dir = record.content.iter().any(|c| c.kind == FileKind::Dir);
        // The files of a new or a deleted directory have changes of their own.
        is_dir
            && was.is_some()
            && now.is_some_and(|it| it.name_entry().is_some())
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

/// Returns the manifest heads of a record's large versions, starting with the visible version.
pub(super) fn manifest_heads(record: Option<&Record>) -> Vec<Oid> {
    let all = record.into_iter().flat_map(Record::all_versions);
    let large = all.filter(|c| c.kind == FileKind::Large);
    large.map(|c| c.blob).collect()
}

/// Computes the object id that the file's content gets when committed as `kind`.
pub(super) fn content_id(kind: FileKind, file: &File) -> VolumeResult<Oid> {
    if kind == FileKind::Large {
        return Ok(manifest::head_id(&cut::chunk_file(file)?));
    }
    let len = file.metadata()?.len();
    if len > FILE_BYTES_MAX {
        return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
    }
    Ok(id_of(ObjectKind::Blob, &read_at(file, 0, len)?))
}

impl Volume {
    /// Returns the chunk store. The store is opened lazily, because creation fails on a full disk.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn chunks(&self) -> VolumeResult<Arc<ChunkStore>> {
        let mut store = lock(&self.large.store);
        if let Some(c) = &*store {
            return Ok(c.clone());
        }
        let opened = Arc::new(ChunkStore::open(&self.content_dir().join("chunks"))?);
        *store = Some(opened.clone());
        Ok(opened)
    }

    /// Returns whether the chunk store has been created.
    #[must_use]
    pub fn has_chunks(&self) -> bool {
        lock(&self.large.store).is_some() || self.content_dir().join("chunks").exists()
    }

    /// Sets the fetcher for missing content. Only the first call has an effect.
    pub fn set_fetcher(&self, fetcher: Arc<dyn ContentFetcher>) {
        if self.large.fetcher.set(fetcher).is_err() {
            tracing::warn!(volume = %self.name(), "the volume already has a content fetcher");
        }
    }

    /// Makes the next [`Volume::take_large_file_changes`] report every large file.
    pub fn reset_large_file_changes(&self) {
        *lock(&self.large.reported_view) = None;
    }

    /// Starts the reports over if a prune has removed the heads of the last reported view.
    pub(super) fn forget_reported_view(&self, is_kept: impl Fn(&Oid) -> bool) {
        let is_stale =
            |view: &mut View| view.heads.len() > 1 || !view.heads.iter().all(|it| is_kept(&it.id));
        lock(&self.large.reported_view).take_if(is_stale);
    }

    /// Returns the large files that entered the view since the last
    /// [`Volume::take_large_file_changes`].
    pub(super) fn unreported_large_files(&self) -> VolumeResult<BTreeSet<Oid>> {
        let reported = lock(&self.large.reported_view).clone();
        self.large_files_since(reported.as_ref())
    }

    /// Returns the manifest heads in the records that differ from `before`.
    pub(super) fn large_files_since(&self, before: Option<&View>) -> VolumeResult<BTreeSet<Oid>> {
        let mut heads = BTreeSet::new();
        self.store
            .visit_changed_records(before, &self.view(), |_, _, record| {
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
        let mut reported = lock(&self.large.reported_view);
        let view = self.view();
        let mut heads: BTreeMap<Oid, [Option<Oid>; 2]> = BTreeMap::new();
        let mut changes = LargeFileChanges::default();
        self.store
            .visit_changed_records(reported.as_ref(), &view, |id, old, new| {
                changes.paths_changed |= affects_other_paths([old, new]);
                changes.mentions_copies |= new.is_some_and(|it| sets_copies(&*view.stage, it));
                let [was, now] = [old, new].map(manifest_heads);
                if !was.is_empty() || !now.is_empty() {
                    changes.files.push((id, now.clone()));
                }
                for head in now {
                    let over = was.first().filter(|_| !was.contains(&head)).copied();
                    let of = heads.entry(head).or_default();
                    let small =
                        old.and_then(|it| it.all_versions().find(|it| it.kind == FileKind::File));
                    *of = [of[0].or(over), of[1].or_else(|| Some(small?.blob))];
                }
            })?;
        for (head, [replaces, outgrows]) in heads {
            match self.missing_chunks(&head, 1) {
                Ok(missing) => changes.added.push(NewLargeFile {
                    head,
                    is_incomplete: !missing.is_empty(),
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
        changes.paths_changed |= reported.replace(view).is_none();
        Ok(changes)
    }

    /// If `blob` is a git-lfs pointer to local content, stages the manifest and returns the
    /// manifest head.
    pub(super) fn resolve_lfs_pointer(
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
        let fetcher = self.large.fetcher.get().filter(|_| len <= PACKED_BYTES_MAX);
        let chunked_file = if let Some((file, true)) = chunks.container(&sha256)? {
            cut::chunk_file(&file)?
        } else if let Some(bytes) = fetcher.and_then(|it| it.read_local(&sha256)) {
            chunks.flush()?;
            cut::chunk_bytes_into(&bytes, &mut |_, _| Ok(()))?
        } else {
            return Ok(None);
        };
        let matches = (chunked_file.sha256, chunked_file.len) == (sha256, len);
        if !matches
            || self.large.threshold == NEVER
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
        self.large.fetcher.get().is_some()
    }

    /// Returns the maximum file size in bytes.
    pub(crate) fn file_bytes_max(&self) -> u64 {
        match self.large.threshold <= FILE_BYTES_MAX {
            true => chunk::FILE_BYTES_MAX,
            false => FILE_BYTES_MAX,
        }
    }

    /// Returns whether the content is chunked on commit. `threshold` is the per-path override, if
    /// any.
    pub(super) fn is_large(
        &self,
        kind: FileKind,
        threshold: Option<u64>,
        data: &InodeContent,
    ) -> bool {
        // An attribute cannot enable chunking on a volume that has chunking disabled.
        let threshold = threshold.filter(|_| self.large.threshold != NEVER);
        kind == FileKind::File && data.len() > threshold.unwrap_or(self.large.threshold)
    }

    /// Stores content for the next commit, in the stage or in the chunk store. Returns the kind and
    /// the object id.
    ///
    /// # Errors
    /// Fails on an I/O or store error. The call can be retried.
    pub(super) fn store_content(
        &self,
        stage: &dyn ObjectStore,
        (kind, threshold): KindAndThreshold,
        data: &InodeContent,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<(FileKind, Oid)> {
        match data {
            InodeContent::Blob { id, chunked, .. } if *chunked => {
                return Ok((FileKind::Large, *id));
            }
            InodeContent::Overlay(_) | InodeContent::Memory(_)
                if self.is_large(kind, threshold, data) && data.len() <= PACKED_BYTES_MAX =>
            {
                return Ok((
                    FileKind::Large,
                    self.store_packed(stage, &self.snapshot(data)?)?,
                ));
            }
            InodeContent::Overlay(s) if self.is_large(kind, threshold, data) => {
                return Ok((FileKind::Large, self.store_and_retain(stage, s, prehashed)?));
            }
            // Large content can be in memory, for example after a merge.
            InodeContent::Memory(_) if self.is_large(kind, threshold, data) => {
                let s = self.copy_to_overlay(data)?;
                return Ok((FileKind::Large, self.store_and_retain(stage, &s, None)?));
            }
            _ => {}
        }
        if data.len() > FILE_BYTES_MAX {
            return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
        }
        let id = stage.put(ObjectKind::Blob, self.snapshot(data)?)?;
        // The stage drops content that the repository has, even if that copy has rotted.
        if !matches!(data, InodeContent::Blob { .. }) && self.repo.is_unreadable(&id) {
            self.repo.add_spare_blob(&self.snapshot(data)?)?;
        }
        Ok((kind, id))
    }

    /// Stores a large file and marks the file as retained, even if cached-only before: no peer has
    /// promised to keep a local write.
    fn store_and_retain(
        &self,
        stage: &dyn ObjectStore,
        s: &Arc<OverlayFile>,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<Oid> {
        let head = self.put_large(stage, s, prehashed)?;
        self.mark_retained(&head)?;
        Ok(head)
    }

    fn put_large(
        &self,
        stage: &dyn ObjectStore,
        s: &Arc<OverlayFile>,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<Oid> {
        // Eviction may have removed shared chunks since the prehash.
        if let Some(chunked_file) = prehashed
            && self
                .chunks()?
                .missing_chunks(&chunked_file.chunks, 1)
                .is_empty()
        {
            return Ok(put_manifest(stage, chunked_file)?);
        }
        if let Some((_, head)) = s.container_id()
            && self.repo.has(&head)?
        {
            return Ok(head);
        }
        if s.is_frozen() {
            let generation = s.prehash_generation();
            let chunked_file = match s.prehash_result() {
                Some(known) => known,
                None => Arc::new(super::prehash::hash_overlay(s, &|| true)?),
            };
            match self.make_container(s, generation, &chunked_file) {
                Ok(true) => {
                    self.large.has_duplicates.store(true, Ordering::Relaxed);
                    return Ok(put_manifest(stage, &chunked_file)?);
                }
                Ok(false) => {}
                Err(e) if e.is_full() => return Err(e),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot create a container; storing the large file in packs");
                }
            }
        }
        Ok(put_manifest(stage, &self.store_chunks(s, &|| true)?)?)
    }

    /// Durably copies the chunks of a possibly changing overlay file into the store. Aborts when
    /// `should_continue` returns false.
    pub(super) fn store_chunks(
        &self,
        s: &OverlayFile,
        should_continue: &dyn Fn() -> bool,
    ) -> VolumeResult<ChunkedFile> {
        if s.is_watched() {
            s.begin_snapshot()?;
        }
        let chunks = self.chunks()?;
        // Store exactly the bytes that were hashed. Concurrent writes go into the next commit.
        let mut failed = None;
        let chunked_file = cut::chunk_file_into(&*s.file()?, &mut |chunk, bytes| {
            if !should_continue() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            // The unchanged chunks of an edited copy have just come from the store.
            let stored = match s.is_derived() {
                true => chunks.put(&chunk.id, bytes).map(drop),
                false => chunks.put_or_mend(&chunk.id, bytes),
            };
            stored.map_err(|e| {
                failed = Some(e);
                io::Error::other("cannot store a chunk")
            })
        });
        failed.map_or(Ok(()), Err)?;
        let chunked_file = chunked_file?;
        chunks.flush()?;
        Ok(chunked_file)
    }

    /// Returns whether the repository has the file's content, as a blob or as a manifest.
    pub(super) fn is_content_stored(&self, file: &File) -> VolumeResult<bool> {
        let len = file.metadata()?.len();
        if len <= FILE_BYTES_MAX && self.is_stored(&content_id(FileKind::File, file)?)? {
            return Ok(true);
        }
        self.is_stored(&content_id(FileKind::Large, file)?)
    }

    /// Returns a parsed manifest head.
    ///
    /// # Errors
    /// Fails if the object is missing or is not a manifest head.
    pub fn manifest_head(&self, head: &Oid) -> VolumeResult<ManifestHead> {
        Ok(self.open_large(head)?.head)
    }

    pub(super) fn open_large(&self, id: &Oid) -> VolumeResult<Arc<OpenLargeFile>> {
        if let Some(k) = lock(&self.large.open_files).get(id) {
            return Ok(k.clone());
        }
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let head = manifest::parse_head(&bytes).map_err(|e| malformed(*id, e))?;
        let k = Arc::new(OpenLargeFile {
            id: *id,
            head,
            file: RwLock::default(),
        });
        lock(&self.large.open_files).put(*id, k.clone());
        Ok(k)
    }

    /// Lists the chunks of a large file from the one at offset `at`. Reads the manifest on demand.
    pub(crate) fn chunks_from(
        &self,
        head: &ManifestHead,
        at: u64,
    ) -> impl Iterator<Item = VolumeResult<PositionedChunk>> {
        let mut cursor = ManifestCursor::new(head, at);
        let mut get = |id: &Oid, kind| read_manifest_node(&*self.repo, id, kind);
        std::iter::from_fn(move || cursor.next(&mut get).map_err(Into::into).transpose())
    }

    /// Reads up to `len` bytes of a large file at offset `at`. Fails with
    /// [`VolumeError::ContentMissing`] if part of the range is not stored locally.
    pub(super) fn read_large(&self, id: &Oid, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        if let Some(s) = lock(&self.large.provisional).get(id).cloned() {
            return read_at(&*s.file()?, at, len.into());
        }
        let k = self.open_large(id)?;
        let end = at.saturating_add(len.into()).min(k.head.len);
        if at >= end {
            return Ok(Vec::new());
        }
        if let Some(file) = &*read_lock(&k.file) {
            return read_at(file, at, end - at);
        }
        let chunks = self.chunks()?;
        if let Some(bytes) = self.with_container(&k, |f| read_at(f, at, end - at))? {
            return bytes;
        }
        // There is no complete container, so assemble the range from chunks.
        let mut out = Vec::new();
        let mut places = self.chunks_from(&k.head, at);
        while at + (out.len() as u64) < end
            && let Some(p) = places.next().transpose()?
        {
            let (head, range) = (*id, at..end);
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

    /// Runs `work` on the file's container, if complete and not being removed. A container with the
    /// same SHA-256 but different chunks is ignored.
    pub(super) fn with_container<T>(
        &self,
        k: &OpenLargeFile,
        work: impl FnOnce(&File) -> T,
    ) -> VolumeResult<Option<T>> {
        let sha256 = k.head.sha256;
        let mut file = write_lock(&k.file);
        if file.is_none() && !lock(&self.large.removing).contains(&sha256) {
            let found = self.chunks()?.container_matching(&sha256, &k.id)?;
            *file = found.filter(|(_, is_whole)| *is_whole).map(|(f, _)| f);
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
        if let Some(bytes) = lock(&self.large.chunk_cache).get(&id) {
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
        lock(&self.large.chunk_cache).put(id, bytes.clone());
        Ok(bytes)
    }

    /// Copies a large file into the empty file `to`, leaving holes for zeros. Returns the length.
    ///
    /// # Errors
    /// Fails with [`VolumeError::ContentMissing`] if a chunk is missing, or on an I/O error.
    pub fn copy_large(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        if let Some(s) = lock(&self.large.provisional).get(id).cloned() {
            return Ok(io::copy(&mut s.file()?, &mut &*to)?);
        }
        let k = self.open_large(id)?;
        let chunks = self.chunks()?;
        let cloned = self.with_container(&k, |from| rustix::fs::ioctl_ficlone(to, from).is_ok())?;
        if cloned == Some(true) {
            return Ok(k.head.len);
        }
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

    /// Like [`Volume::copy_large`], but fetches missing chunks first. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if a fetch fails, or on an I/O error.
    pub fn fetch_and_copy(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        self.fetch_all(id)?;
        self.retry_with_fetch(|| self.copy_large(id, to))
    }

    /// Returns the first `limit` chunks of a large file that are missing locally.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn missing_chunks(&self, head: &Oid, limit: usize) -> VolumeResult<Vec<PositionedChunk>> {
        let k = self.open_large(head)?;
        let chunks = self.chunks()?;
        if let Some((_, true)) = chunks.container_matching(&k.head.sha256, head)? {
            return Ok(Vec::new());
        }
        let all = self.chunks_from(&k.head, 0);
        let missing = all.filter(|p| !p.as_ref().is_ok_and(|p| chunks.has(&p.chunk.id)));
        missing.take(limit).collect()
    }

    /// Like `store_content`, for a full disk: computes the object id but leaves large content in
    /// the overlay file.
    pub(super) fn store_provisionally(
        &self,
        stage: &dyn ObjectStore,
        (kind, threshold): KindAndThreshold,
        data: &InodeContent,
    ) -> VolumeResult<(FileKind, Oid)> {
        let s = match data {
            InodeContent::Overlay(s) if self.is_large(kind, threshold, data) => s,
            // There is no disk space for an overlay file to chunk.
            InodeContent::Memory(bytes) => {
                return Ok((kind, stage.put(ObjectKind::Blob, bytes.as_ref().clone())?));
            }
            _ => return self.store_content(stage, (kind, threshold), data, None),
        };
        let head = put_manifest(stage, &cut::chunk_file(&*s.file()?)?)?;
        lock(&self.large.provisional).insert(head, s.clone());
        Ok((FileKind::Large, head))
    }
}

impl From<manifest::ManifestReadError<ObjectError>> for VolumeError {
    fn from(e: manifest::ManifestReadError<ObjectError>) -> Self {
        match e {
            manifest::ManifestReadError::Get(e) => e.into(),
            manifest::ManifestReadError::Bad(id, e) => malformed(id, e).into(),
        }
    }
}
