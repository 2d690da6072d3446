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
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Instant;

use lru::LruCache;

use super::blobs::read_at;
use super::error::{Lacking, VolumeError};
use super::inode::{Data, Ino};
use super::spill::Spill;
use super::view::View;
use super::{Volume, VolumeResult};
use crate::base::descriptors;
use crate::base::id::{FileId, Oid};
use crate::base::limit::FILE_BYTES_MAX;
use crate::chunk::manifest::{self, Cursor, Head, NODE_BYTES_MAX, NodeKind, Place};
use crate::chunk::pointer::{self, POINTER_BYTES_MAX};
use crate::chunk::store::{ChunkError, Chunks};
use crate::chunk::{self, ChunkId, Sha256, Survey, cut};
use crate::record::attributes::names_drivers;
use crate::record::model::{Kind, Record};
use crate::record::trie;
use crate::store::objects::{Both, ObjectError, ObjectKind, Objects, id_of};

/// A threshold that no file reaches.
pub const NEVER: u64 = u64::MAX;
/// Capacity of the cache of parsed manifest heads and open containers.
const KNOWN_MAX: usize = 64;
/// Capacity of the cache of recently read chunks, which serves sequential reads.
const PIECES_MAX: usize = 8;
/// Bytes requested per step when fetching a whole file.
pub(super) const STEP_BYTES: u64 = 64 << 20;
/// Maximum number of remembered fetch failures.
const FAILED_MAX: usize = 256;

/// Fetches missing large-file content from peers.
pub trait Supply: Send + Sync {
    /// Blocks until `range` of the file with manifest `head` is in the chunk store.
    ///
    /// # Errors
    /// Fails if the content does not arrive by `deadline`.
    fn fetch(&self, head: Oid, range: Range<u64>, deadline: Instant) -> Result<(), Lacking>;
}

/// A file's kind, and the large-file threshold set for the file's path, if any.
pub(super) type Cut = (Kind, Option<u64>);

/// A large file version that entered the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Met {
    /// The manifest head.
    pub head: Oid,
    /// Whether any chunk is missing locally.
    pub lacks: bool,
    /// The manifest head of the replaced version, if any.
    pub over: Option<Oid>,
}

/// Changes to a volume's large files between two views.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meeting {
    /// The versions that entered the view.
    pub met: Vec<Met>,
    /// Changed files that are or were large, with the current manifest heads.
    pub files: Vec<(FileId, Vec<Oid>)>,
    /// The paths or attributes of unlisted files may have changed too.
    pub is_moved: bool,
}

/// Cached state for reading a large file.
#[derive(Debug)]
pub(super) struct Known {
    id: Oid,
    pub(super) head: Head,
    /// The container, if complete and matching the manifest. Cleared before the container is
    /// removed.
    file: RwLock<Option<File>>,
}

/// A volume's state for large files. See the module documentation.
pub(super) struct Large {
    /// Files above this size in bytes are chunked.
    pub(super) above: u64,
    pub(super) store: Mutex<Option<Arc<Chunks>>>,
    pub(super) supply: OnceLock<Arc<dyn Supply>>,
    pub(super) known: Mutex<LruCache<Oid, Arc<Known>>>,
    pub(super) pieces: Mutex<LruCache<ChunkId, Arc<Vec<u8>>>>,
    /// Containers that are also overlay files or are open for passthrough. The key includes the
    /// manifest head, because a different manifest may claim the same SHA-256.
    pub(super) held: Mutex<BTreeMap<(Sha256, Oid), Weak<Spill>>>,
    /// Containers being removed, which must not be opened. An unclaimed container is inserted under
    /// the `claimed` lock, and `claim_container` checks the set under the same lock.
    pub(super) leaving: Mutex<HashSet<Sha256>>,
    /// Overlay files that hold the content of in-memory commits while the disk is full.
    pub(super) instead: Mutex<HashMap<Oid, Arc<Spill>>>,
    /// Inodes queued for conversion to containers, with the time of last use.
    pub(super) waiting: Mutex<BTreeMap<Ino, Instant>>,
    /// Per inode, the versions superseded since the inode was last a container.
    pub(super) replaced: Mutex<BTreeMap<Ino, Vec<Oid>>>,
    /// Set when packs may duplicate the chunks of a new container.
    pub(super) repeats: AtomicBool,
    /// Time and cause of recent fetch failures, by manifest head and offset.
    pub(super) failed: Mutex<LruCache<(Oid, u64), (Instant, Lacking)>>,
    /// The view at the last call of `take_large_file_changes`.
    pub(super) told: Mutex<Option<View>>,
}

impl std::fmt::Debug for Large {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Large").finish_non_exhaustive()
    }
}

pub(super) fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Large {
    pub(super) fn new(above: u64) -> Self {
        let n = |n| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
        Self {
            above,
            store: Mutex::default(),
            supply: OnceLock::new(),
            known: Mutex::new(LruCache::new(n(descriptors::cache_capacity(KNOWN_MAX)))),
            pieces: Mutex::new(LruCache::new(n(PIECES_MAX))),
            held: Mutex::default(),
            leaving: Mutex::default(),
            instead: Mutex::default(),
            waiting: Mutex::default(),
            replaced: Mutex::default(),
            repeats: AtomicBool::new(false),
            failed: Mutex::new(LruCache::new(n(FAILED_MAX))),
            told: Mutex::default(),
        }
    }

    /// Closes the cached descriptors of a container.
    pub(super) fn let_go(&self, sha256: &Sha256) {
        let all: Vec<Arc<Known>> = {
            let known = lock(&self.known);
            let of = known.iter().filter(|(_, k)| k.head.sha256 == *sha256);
            of.map(|(_, k)| k.clone()).collect()
        };
        for k in all {
            *k.file.write().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}

/// Writes a manifest's nodes to a stage and returns the id of the manifest head.
fn put_manifest(stage: &dyn Objects, survey: &Survey) -> Result<Oid, ObjectError> {
    let mut put = |kind, bytes| match kind {
        NodeKind::Blob => stage.put(ObjectKind::Blob, bytes),
        NodeKind::Tree => stage.put(ObjectKind::Tree, bytes),
    };
    Ok(manifest::write(survey, &mut put)?.0)
}

/// Reads a manifest node.
pub(super) fn node(
    objs: &dyn Objects,
    id: &Oid,
    kind: NodeKind,
) -> Result<Arc<Vec<u8>>, ObjectError> {
    let bytes = objs.get(
        id,
        match kind {
            NodeKind::Blob => ObjectKind::Blob,
            NodeKind::Tree => ObjectKind::Tree,
        },
    )?;
    if bytes.len() > NODE_BYTES_MAX {
        return Err(malformed(*id, "the manifest node exceeds the size limit".to_owned()));
    }
    Ok(bytes)
}

fn malformed(id: Oid, why: String) -> ObjectError {
    ObjectError::Malformed {
        id,
        expected: "a manifest",
        why,
    }
}

/// Returns whether a change to the record can affect the paths or attributes of further files.
fn moves_others(r: &Record) -> bool {
    let is_dir = r.content.iter().any(|c| c.kind == Kind::Dir);
    is_dir || r.place().is_some_and(|p| names_drivers(&p))
}

/// Returns the manifest heads of a record's large versions, starting with the visible version.
pub(super) fn large_of(record: Option<&Record>) -> Vec<Oid> {
    let all = record.into_iter().flat_map(|r| &r.content);
    let large = all.filter(|c| c.kind == Kind::Large);
    large.map(|c| c.blob).collect()
}

/// Computes the object id that the file's content gets when committed as `kind`.
pub(super) fn name_of(kind: Kind, file: &File) -> VolumeResult<Oid> {
    if kind == Kind::Large {
        return Ok(manifest::name(&cut::survey(file)?));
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
    pub fn chunks(&self) -> VolumeResult<Arc<Chunks>> {
        let mut store = lock(&self.large.store);
        if let Some(c) = &*store {
            return Ok(c.clone());
        }
        let opened = Arc::new(Chunks::open(&self.dir.join("chunks"))?);
        *store = Some(opened.clone());
        Ok(opened)
    }

    /// Returns whether the chunk store has been created.
    #[must_use]
    pub fn has_chunks(&self) -> bool {
        lock(&self.large.store).is_some() || self.dir.join("chunks").exists()
    }

    /// Sets the fetcher for missing content. Only the first call has an effect.
    pub fn set_supply(&self, supply: Arc<dyn Supply>) {
        if self.large.supply.set(supply).is_err() {
            tracing::warn!(volume = %self.name, "the volume already has a content fetcher");
        }
    }

    /// Visits the records that differ between `before` and `view`, or every record if `before` is
    /// `None`.
    pub(super) fn visit_news(
        &self,
        before: Option<&View>,
        view: &View,
        visit: &mut dyn FnMut(FileId, &[Option<&Record>]),
    ) -> VolumeResult<()> {
        let stage = before.unwrap_or(view).stage.clone();
        let both = Both::new(stage, view.stage.clone());
        let both: &dyn Objects = &both;
        let src = self.source_of(both);
        let was = match before {
            Some(before) => before.state.ids,
            None => trie::empty::<Record>(src)?,
        };
        trie::visit_differing(src, &[was, view.state.ids], &mut |id, row| {
            visit(id, row);
            Ok(())
        })?;
        Ok(())
    }

    /// Makes the next [`Volume::take_large_file_changes`] report every large file.
    pub fn meet_anew(&self) {
        *lock(&self.large.told) = None;
    }

    /// Returns the large files that entered the view since the last
    /// [`Volume::take_large_file_changes`].
    pub(super) fn not_met(&self) -> VolumeResult<BTreeSet<Oid>> {
        let told = lock(&self.large.told).clone();
        let mut heads = BTreeSet::new();
        self.visit_news(told.as_ref(), &self.view(), &mut |_, row| {
            heads.extend(large_of(row.last().copied().flatten()));
        })?;
        Ok(heads)
    }

    /// Returns the changes to large files since the previous call. The first call scans every file;
    /// later calls cost time proportional to the difference.
    ///
    /// # Errors
    /// Fails on a store error. The next call then reports the same changes.
    pub fn meet(&self) -> VolumeResult<Meeting> {
        let mut told = lock(&self.large.told);
        let view = self.view();
        let mut heads: BTreeMap<Oid, Option<Oid>> = BTreeMap::new();
        let (mut files, mut is_moved) = (Vec::new(), told.is_none());
        self.visit_news(told.as_ref(), &view, &mut |id, row| {
            let rows = [row.first(), row.last()].map(|r| r.copied().flatten());
            is_moved |= rows.iter().flatten().any(|r| moves_others(r));
            let [was, now] = rows.map(large_of);
            if !was.is_empty() || !now.is_empty() {
                files.push((id, now.clone()));
            }
            for head in now {
                let over = was.first().filter(|_| !was.contains(&head)).copied();
                let of = heads.entry(head).or_default();
                *of = of.or(over);
            }
        })?;
        let mut out = Vec::new();
        for (head, over) in heads {
            match self.lacks(&head, 1) {
                Ok(lacking) => out.push(Met {
                    head,
                    lacks: !lacking.is_empty(),
                    over,
                }),
                // A faulty member wrote the record. Skip the file.
                Err(VolumeError::Objects(ObjectError::Malformed { why, .. })) => {
                    tracing::warn!(%head, why, "ignoring a large file with an invalid manifest");
                }
                Err(e) => return Err(e),
            }
        }
        *told = Some(view);
        Ok(Meeting {
            met: out,
            files,
            is_moved,
        })
    }

    /// If `blob` is a git-lfs pointer to a local container, stages the manifest and returns the
    /// manifest head.
    pub(super) fn meant_by(&self, stage: &dyn Objects, blob: &Oid) -> VolumeResult<Option<Oid>> {
        if stage
            .find(blob)?
            .is_none_or(|o| o.data.len() >= POINTER_BYTES_MAX)
        {
            return Ok(None);
        }
        let text = stage.get(blob, ObjectKind::Blob)?;
        let Some((sha256, len)) = pointer::parse_pointer(&text) else {
            return Ok(None);
        };
        let chunks = self.chunks()?;
        let Some((file, true)) = chunks.container(&sha256)? else {
            return Ok(None);
        };
        let survey = cut::survey(&file)?;
        let is_it = (survey.sha256, survey.len) == (sha256, len);
        if !is_it || self.large.above == NEVER || !chunks.lacks(&survey.pieces, 1).is_empty() {
            return Ok(None);
        }
        let head = put_manifest(stage, &survey)?;
        self.has_written(&head)?;
        Ok(Some(head))
    }

    /// Returns whether a content fetcher is set.
    pub(crate) fn is_supplied(&self) -> bool {
        self.large.supply.get().is_some()
    }

    /// Returns the maximum file size in bytes.
    pub(crate) fn file_bytes_max(&self) -> u64 {
        match self.large.above <= FILE_BYTES_MAX {
            true => chunk::FILE_BYTES_MAX,
            false => FILE_BYTES_MAX,
        }
    }

    /// Returns whether the content is chunked on commit. `threshold` is the per-path override, if
    /// any.
    pub(super) fn is_large(&self, kind: Kind, above: Option<u64>, data: &Data) -> bool {
        // An attribute cannot enable chunking on a volume that has chunking disabled.
        let above = above.filter(|_| self.large.above != NEVER);
        kind == Kind::File && data.len() > above.unwrap_or(self.large.above)
    }

    /// Stores content for the next commit, in the stage or in the chunk store. Returns the kind and
    /// the object id.
    ///
    /// # Errors
    /// Fails on an I/O or store error. The call can be retried.
    pub(super) fn keep(
        &self,
        stage: &dyn Objects,
        (kind, above): Cut,
        data: &Data,
        made_of: Option<&Survey>,
    ) -> VolumeResult<(Kind, Oid)> {
        match data {
            Data::Blob { id, chunked, .. } if *chunked => return Ok((Kind::Large, *id)),
            Data::Spilled(s) if self.is_large(kind, above, data) => {
                return Ok((Kind::Large, self.keep_large(stage, s, made_of)?));
            }
            // Large content can be in memory, for example after a merge.
            Data::Memory(_) if self.is_large(kind, above, data) => {
                let s = self.spill(data)?;
                return Ok((Kind::Large, self.keep_large(stage, &s, None)?));
            }
            _ => {}
        }
        if data.len() > FILE_BYTES_MAX {
            return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
        }
        let bytes = self.snapshot(data)?;
        Ok((kind, stage.put(ObjectKind::Blob, bytes)?))
    }

    /// Stores a large file and marks the file as retained, even if cached-only before: no peer has
    /// promised to keep a local write.
    fn keep_large(
        &self,
        stage: &dyn Objects,
        s: &Arc<Spill>,
        made_of: Option<&Survey>,
    ) -> VolumeResult<Oid> {
        let head = self.put_large(stage, s, made_of)?;
        self.has_written(&head)?;
        Ok(head)
    }

    fn put_large(
        &self,
        stage: &dyn Objects,
        s: &Arc<Spill>,
        made_of: Option<&Survey>,
    ) -> VolumeResult<Oid> {
        // Eviction may have removed shared chunks since the prehash.
        if let Some(survey) = made_of
            && self.chunks()?.lacks(&survey.pieces, 1).is_empty()
        {
            return Ok(put_manifest(stage, survey)?);
        }
        if let Some((_, head)) = s.contained()
            && self.repo.has(&head)?
        {
            return Ok(head);
        }
        if s.is_sealed() {
            let turn = s.turn();
            let survey = match s.survey() {
                Some(known) => known,
                None => Arc::new(cut::survey(&*s.file()?)?),
            };
            match self.contain(s, turn, &survey) {
                Ok(true) => {
                    self.large.repeats.store(true, Ordering::Relaxed);
                    return Ok(put_manifest(stage, &survey)?);
                }
                Ok(false) => {}
                Err(e) if e.is_full() => return Err(e),
                Err(e) => tracing::warn!(error = %e, "cannot create a container; storing the large file in packs"),
            }
        }
        Ok(put_manifest(stage, &self.put_pieces(s, &|| true)?)?)
    }

    /// Durably copies the chunks of a possibly changing overlay file into the store. Aborts when
    /// `should_continue` returns false.
    pub(super) fn put_pieces(&self, s: &Spill, goes_on: &dyn Fn() -> bool) -> VolumeResult<Survey> {
        if s.is_watched() {
            s.begin_snapshot()?;
        }
        let chunks = self.chunks()?;
        // Store exactly the bytes that were hashed. Concurrent writes go into the next commit.
        let mut failed = None;
        let survey = cut::survey_into(&*s.file()?, &mut |piece, bytes| {
            if !goes_on() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            chunks.put(&piece.id, bytes).map(drop).map_err(|e| {
                failed = Some(e);
                io::Error::other("cannot store a chunk")
            })
        });
        let survey = match (survey, failed) {
            (_, Some(e)) => return Err(e.into()),
            (survey, None) => survey?,
        };
        chunks.flush()?;
        Ok(survey)
    }

    /// Returns whether the repository has the file's content, as a blob or as a manifest.
    pub(super) fn has_bytes_of(&self, file: &File) -> VolumeResult<bool> {
        let len = file.metadata()?.len();
        if len <= FILE_BYTES_MAX && self.is_stored(&name_of(Kind::File, file)?)? {
            return Ok(true);
        }
        self.is_stored(&name_of(Kind::Large, file)?)
    }

    /// Returns a parsed manifest head.
    ///
    /// # Errors
    /// Fails if the object is missing or is not a manifest head.
    pub fn large_head(&self, head: &Oid) -> VolumeResult<Head> {
        Ok(self.known(head)?.head)
    }

    pub(super) fn known(&self, id: &Oid) -> VolumeResult<Arc<Known>> {
        if let Some(k) = lock(&self.large.known).get(id) {
            return Ok(k.clone());
        }
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let head = manifest::head(&bytes).map_err(|e| malformed(*id, e.to_string()))?;
        let k = Arc::new(Known {
            id: *id,
            head,
            file: RwLock::default(),
        });
        lock(&self.large.known).put(*id, k.clone());
        Ok(k)
    }

    /// Reads up to `len` bytes of a large file at offset `at`. Fails with
    /// [`VolumeError::ContentMissing`] if part of the range is not stored locally.
    pub(super) fn read_large(&self, id: &Oid, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        if let Some(s) = lock(&self.large.instead).get(id).cloned() {
            return read_at(&*s.file()?, at, len.into());
        }
        let k = self.known(id)?;
        let end = at.saturating_add(len.into()).min(k.head.len);
        if at >= end {
            return Ok(Vec::new());
        }
        {
            let file = k.file.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(f) = &*file {
                return read_at(f, at, end - at);
            }
        }
        let chunks = self.chunks()?;
        if let Some(bytes) = self.by_container(&k, |f| read_at(f, at, end - at))? {
            return bytes;
        }
        // There is no complete container, so assemble the range from chunks.
        let mut out = Vec::new();
        let mut cursor = Cursor::new(&k.head, at);
        let mut get = |id: &Oid, kind| node(&*self.repo, id, kind);
        while at + (out.len() as u64) < end {
            let place = cursor.next(&mut get).map_err(VolumeError::from)?;
            let Some(p) = place else { break };
            let bytes = self.piece(&chunks, &p).map_err(|e| match e {
                VolumeError::Chunks(ChunkError::Lacking(_)) => VolumeError::Lacking {
                    head: *id,
                    range: at..end,
                },
                e => e,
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
    pub(super) fn by_container<T>(
        &self,
        k: &Known,
        work: impl FnOnce(&File) -> T,
    ) -> VolumeResult<Option<T>> {
        let sha256 = k.head.sha256;
        let mut file = k.file.write().unwrap_or_else(PoisonError::into_inner);
        if file.is_none() && !lock(&self.large.leaving).contains(&sha256) {
            let found = self.chunks()?.container_of(&sha256, &k.id)?;
            *file = found.filter(|(_, is_whole)| *is_whole).map(|(f, _)| f);
        }
        Ok(file.as_ref().map(work))
    }

    /// Runs `work` while holding a file's container like a reader.
    #[cfg(test)]
    pub(crate) fn while_read<T>(&self, head: &Oid, work: impl FnOnce() -> T) -> T {
        let k = self.known(head).expect("it is here");
        let done = self.by_container(&k, |_| work()).expect("it can be opened");
        done.expect("it is a container")
    }

    fn piece(&self, chunks: &Chunks, p: &Place) -> VolumeResult<Arc<Vec<u8>>> {
        let id = p.piece.id;
        if let Some(bytes) = lock(&self.large.pieces).get(&id) {
            return Ok(bytes.clone());
        }
        let bytes = match chunks.read(&id) {
            Ok(Some(bytes)) => bytes,
            // A damaged chunk is fetched again like a missing chunk.
            Ok(None) | Err(ChunkError::Damaged(_)) => return Err(ChunkError::Lacking(id).into()),
            Err(e) => return Err(e.into()),
        };
        if bytes.len() != p.piece.len as usize {
            return Err(ChunkError::Mismatch(id).into());
        }
        let bytes = Arc::new(bytes);
        lock(&self.large.pieces).put(id, bytes.clone());
        Ok(bytes)
    }

    /// Copies a large file into the empty file `to`, leaving holes for zeros. Returns the length.
    ///
    /// # Errors
    /// Fails with [`VolumeError::ContentMissing`] if a chunk is missing, or on an I/O error.
    pub fn copy_large(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        if let Some(s) = lock(&self.large.instead).get(id).cloned() {
            return Ok(io::copy(&mut s.file()?, &mut &*to)?);
        }
        let k = self.known(id)?;
        let chunks = self.chunks()?;
        let cloned = self.by_container(&k, |from| rustix::fs::ioctl_ficlone(to, from).is_ok())?;
        if cloned == Some(true) {
            return Ok(k.head.len);
        }
        to.set_len(k.head.len)?;
        let mut cursor = Cursor::new(&k.head, 0);
        let mut get = |id: &Oid, kind| node(&*self.repo, id, kind);
        while let Some(p) = cursor.next(&mut get).map_err(VolumeError::from)? {
            let lacks = |e| match e {
                ChunkError::Lacking(_) | ChunkError::Damaged(_) => VolumeError::Lacking {
                    head: *id,
                    range: p.at..k.head.len.min(p.at + STEP_BYTES),
                },
                e => e.into(),
            };
            chunks.copy_piece(&p.piece, p.at, to).map_err(lacks)?;
        }
        Ok(k.head.len)
    }

    /// Like [`Volume::copy_large`], but fetches missing chunks first. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if a fetch fails, or on an I/O error.
    pub fn write_out(&self, id: &Oid, to: &File) -> VolumeResult<u64> {
        self.bring_all(id)?;
        self.supplied(|| self.copy_large(id, to))
    }

    /// Returns the first `limit` chunks of a large file that are missing locally.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn lacks(&self, head: &Oid, most: usize) -> VolumeResult<Vec<Place>> {
        let k = self.known(head)?;
        let chunks = self.chunks()?;
        let mut out = Vec::new();
        if let Some((_, true)) = chunks.container_of(&k.head.sha256, head)? {
            return Ok(out);
        }
        let mut cursor = Cursor::new(&k.head, 0);
        let mut get = |id: &Oid, kind| node(&*self.repo, id, kind);
        while out.len() < most
            && let Some(p) = cursor.next(&mut get).map_err(VolumeError::from)?
        {
            if !chunks.has(&p.piece.id) {
                out.push(p);
            }
        }
        Ok(out)
    }

    /// Like `store_content`, for a full disk: computes the object id but leaves large content in
    /// the overlay file.
    pub(super) fn keep_in_mind(
        &self,
        stage: &dyn Objects,
        (kind, above): Cut,
        data: &Data,
    ) -> VolumeResult<(Kind, Oid)> {
        let s = match data {
            Data::Spilled(s) if self.is_large(kind, above, data) => s,
            // There is no disk space for an overlay file to chunk.
            Data::Memory(bytes) => {
                return Ok((kind, stage.put(ObjectKind::Blob, bytes.as_ref().clone())?));
            }
            _ => return self.keep(stage, (kind, above), data, None),
        };
        let head = put_manifest(stage, &cut::survey(&*s.file()?)?)?;
        lock(&self.large.instead).insert(head, s.clone());
        Ok((Kind::Large, head))
    }

    /// Drops the entries of [`Self::store_provisionally`] once the chunk store has the content.
    pub(super) fn out_of_mind(&self) {
        lock(&self.large.instead).clear();
    }
}

impl From<manifest::ReadError<ObjectError>> for VolumeError {
    fn from(e: manifest::ReadError<ObjectError>) -> Self {
        match e {
            manifest::ReadError::Get(e) => e.into(),
            manifest::ReadError::Bad(id, e) => malformed(id, e.to_string()).into(),
        }
    }
}
