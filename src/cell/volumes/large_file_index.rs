//! Index from SHA-256 to manifest, for the large files of a volume: files in the mounted folder,
//! git-lfs uploads, and files stored with `cellfs object add`.
//!
//! Content lives in the chunk store. Manifests are git objects, possibly unreferenced by any
//! commit. `lfs/heads` persists the index.
//!
//! Invariants: a manifest is durable before being indexed, and indexed before the content is
//! stored, so stored content can always be found again. An index entry proves neither that the
//! content is local nor that the manifest matches the SHA-256, because members may lie. If several
//! manifests claim the same SHA-256, the node hashes the manifests whose chunks are on disk.
//! Content of an unverified manifest is hashed while being read (`verify.rs`). Threads: any, plus a
//! dedicated thread for chunking and hashing.
//!
//! `lfs/heads` holds `cellfsL1`, then 66-byte records: a manifest head and its CRC-32. The next
//! write truncates anything after the last valid record.

mod add;
pub(super) mod chunker;
mod source;
mod verify;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_base::id::Oid;
use cellfs_base::limit::JOURNALED_COMMIT_BYTES_MAX;
use cellfs_base::record_file::RecordFile;
use cellfs_base::sync::lock;
use cellfs_base::{durable, format};
use cellfs_commits::chain;
use cellfs_commits::chain::CommitStorage;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::{HEAD_BYTES, ManifestHead, ManifestNodeKind, NODE_BYTES_MAX};
use cellfs_storage::chunk::store::{ChunkError, ChunkStore};
use cellfs_storage::chunk::{ChunkedFile, Sha256};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use cellfs_volume::large::object_kind;
use cellfs_volume::removal::versions::VersionIndex;
use indexmap::IndexMap;
use smallvec::SmallVec;
use tempfile::TempPath;

const MAGIC: [u8; 8] = [
    b'c',
    b'e',
    b'l',
    b'l',
    b'f',
    b's',
    b'L',
    b'0' + format::LFS_HEADS,
];

/// An error storing or reading a large file.
#[derive(Debug, thiserror::Error)]
pub enum LargeFileIndexError {
    /// The chunk store has failed.
    #[error("chunk store: {0}")]
    Chunks(#[from] ChunkError),
    /// An operation on the volume has failed.
    #[error("the volume: {0}")]
    Volume(#[from] VolumeError),
    /// A manifest cannot be read.
    #[error("a manifest cannot be read: {0}")]
    Manifest(#[from] manifest::ManifestReadError<ObjectError>),
    /// The named file operation has failed.
    #[error("could not {0}: {1}")]
    Io(&'static str, #[source] io::Error),
    /// The content does not have the expected SHA-256.
    #[error("the content does not match SHA-256 {0}")]
    HashMismatch(Sha256),
}

impl LargeFileIndexError {
    /// Returns whether the disk is full or the quota is exceeded.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Chunks(e) => matches!(e, ChunkError::Full),
            Self::Volume(e) => e.is_full(),
            Self::Io(_, e) => matches!(
                e.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ),
            _ => false,
        }
    }
}

fn failed(what: &'static str) -> impl Fn(io::Error) -> LargeFileIndexError {
    move |e| LargeFileIndexError::Io(what, e)
}

/// How much of a large file is stored locally, with the file's total length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalAvailability {
    /// This node has all chunks.
    Complete(u64),
    /// This node has a manifest, but lacks chunks.
    Partial(u64),
    /// This node knows no manifest of the file.
    Unknown,
}

/// The known manifest heads and the file storing them.
#[derive(Debug)]
struct ManifestHeadLog {
    file: RecordFile<HEAD_BYTES>,
    /// The manifests claiming a SHA-256. Several claims mean that a member lied.
    known: IndexMap<Sha256, SmallVec<ManifestHead, 1>>,
    /// The keys of `known` that the history may not name, and the count of prunes for which that holds.
    unnamed: Option<(Vec<Sha256>, u64)>,
    /// Manifests whose content matched the SHA-256, as hashed since the node started.
    verified: HashMap<Sha256, ManifestHead>,
    /// Manifests whose content did not match.
    refuted: HashSet<ManifestHead>,
}

impl ManifestHeadLog {
    fn open(path: &Path) -> io::Result<Self> {
        let mut found = Vec::new();
        let file = RecordFile::open_and_repair(
            path.to_owned(),
            MAGIC,
            "the index of large files",
            |record: &[u8; HEAD_BYTES]| {
                manifest::parse_head(record)
                    .ok()
                    .map(|head| found.push(head))
            },
        )?;
        let mut heads = Self {
            file,
            known: IndexMap::with_capacity(found.len()),
            unnamed: None,
            verified: HashMap::new(),
            refuted: HashSet::new(),
        };
        for head in found {
            heads.insert(head);
        }
        Ok(heads)
    }

    fn insert(&mut self, head: ManifestHead) {
        let all = self.known.entry(head.sha256).or_default();
        if let Some((unnamed, _)) = self.unnamed.as_mut().filter(|_| all.is_empty()) {
            unnamed.push(head.sha256);
        }
        if !all.contains(&head) {
            all.push(head);
        }
    }

    /// Durably appends the manifest heads not yet known.
    fn add(&mut self, heads: impl IntoIterator<Item = ManifestHead>) -> io::Result<()> {
        let is_known = |h: &ManifestHead| {
            let all = self.known.get(&h.sha256);
            all.is_some_and(|all| all.contains(h)) || self.refuted.contains(h)
        };
        let is_news = |h: &ManifestHead| !is_known(h);
        let new: Vec<ManifestHead> = heads.into_iter().filter(is_news).collect();
        if new.is_empty() {
            return Ok(());
        }
        let encode =
            |head: &ManifestHead| head.encode().try_into().expect("a head has a fixed size");
        self.file
            .append(&new.iter().map(encode).collect::<Vec<_>>())?;
        for head in new {
            self.insert(head);
        }
        Ok(())
    }
}

/// Maps SHA-256 hashes to the manifests of a volume's large files.
#[derive(Debug)]
pub struct LargeFileIndex {
    volume: Arc<Volume>,
    chunks: Arc<ChunkStore>,
    heads: Mutex<ManifestHeadLog>,
    chunker: Arc<chunker::FileChunker>,
}

/// Returns the volume's git-lfs directory.
pub fn lfs_dir(volume: &Volume) -> PathBuf {
    volume.dir().join("lfs")
}

impl LargeFileIndex {
    /// Opens the index. Must be called only once per volume.
    pub(crate) fn open(
        volume: Arc<Volume>,
        chunker: Arc<chunker::FileChunker>,
    ) -> Result<Self, LargeFileIndexError> {
        let dir = lfs_dir(&volume);
        let what = "open the large-file index";
        durable::create_dirs_with_mode(&dir, 0o700).map_err(failed(what))?;
        let heads = ManifestHeadLog::open(&dir.join("heads")).map_err(failed(what))?;
        add::sweep(&volume).map_err(failed(what))?;
        Ok(Self {
            chunks: volume.chunks()?,
            volume,
            heads: Mutex::new(heads),
            chunker,
        })
    }

    fn heads(&self) -> MutexGuard<'_, ManifestHeadLog> {
        lock(&self.heads)
    }

    /// Returns the verified manifest head, or else the latest claim. Hashes nothing.
    pub fn head(&self, sha256: &Sha256) -> Option<ManifestHead> {
        let heads = self.heads();
        let proven = heads.verified.get(sha256);
        let last = || heads.known.get(sha256)?.last();
        proven.or_else(last).copied()
    }

    /// Returns the ids of the known manifest heads.
    pub fn head_ids(&self) -> Vec<Oid> {
        let heads = self.heads();
        let all = heads.known.values().flatten();
        all.map(|h| id_of(ObjectKind::Blob, &h.encode())).collect()
    }

    /// Returns the ids of the head and the top node of each manifest whose head `is_wanted` accepts. The repository
    /// need not have them.
    pub fn list_manifest_roots(&self, is_wanted: impl Fn(&Oid) -> bool) -> Vec<Oid> {
        let known = Vec::from_iter(self.heads().known.values().flatten().copied());
        let roots = known.iter().map(|head| [head_id(head), head.top]);
        roots.filter(|[id, _]| is_wanted(id)).flatten().collect()
    }

    /// Returns the ids of the manifest heads that claim a SHA-256.
    pub fn heads_of(&self, sha256: &Sha256) -> Vec<Oid> {
        let heads = self.heads();
        let claims = heads.known.get(sha256).into_iter().flatten();
        claims.map(head_id).collect()
    }

    /// Lists the content that `versions` does not name, at the cost of that content and of the new entries.
    pub fn list_unnamed(&self, versions: &VersionIndex) -> Vec<Sha256> {
        let mut heads = self.heads();
        let prunes = versions.prune_count();
        let mut unnamed = match heads.unnamed.take() {
            Some((unnamed, count)) if count == prunes => unnamed,
            _ => heads.known.keys().copied().collect(),
        };
        unnamed.retain(|sha256| !versions.contents().contains_key(sha256));
        heads.unnamed = Some((unnamed.clone(), prunes));
        unnamed
    }

    /// Returns whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.heads().known.is_empty()
    }

    /// Indexes files of the volume's folder, given the ids of the manifest heads.
    pub fn insert_heads(
        &self,
        heads: impl Iterator<Item = Oid>,
    ) -> Result<(), LargeFileIndexError> {
        let heads = heads.map(|id| Ok(self.volume.large.manifest_head(&id)?));
        let heads: Vec<ManifestHead> = heads.collect::<Result<_, LargeFileIndexError>>()?;
        self.heads().add(heads).map_err(failed("index manifests"))
    }

    /// Reads a manifest node.
    fn read_manifest_node(
        &self,
        id: &Oid,
        kind: ManifestNodeKind,
    ) -> Result<Arc<Vec<u8>>, ObjectError> {
        let repo = &self.volume.repo;
        let malformed = |why: String| ObjectError::Malformed {
            id: *id,
            expected: "a node of a manifest",
            why,
        };
        if repo.has(id)? {
            let size = repo.size(id)?;
            if size > NODE_BYTES_MAX as u64 {
                return Err(malformed(format!("it has {size} bytes")));
            }
        }
        repo.get(id, object_kind(kind))
    }

    /// Returns how much of a file is stored locally. Checks every chunk if the file has no complete
    /// container.
    pub fn find(&self, sha256: &Sha256) -> Result<LocalAvailability, LargeFileIndexError> {
        let Some(head) = self.select_manifest(sha256)? else {
            return Ok(LocalAvailability::Unknown);
        };
        Ok(
            if self.has_complete_container(&head)? || self.has_all_chunks(&head)? {
                LocalAvailability::Complete(head.len)
            } else {
                LocalAvailability::Partial(head.len)
            },
        )
    }

    /// Returns whether the file has a complete container.
    fn has_complete_container(&self, head: &ManifestHead) -> Result<bool, LargeFileIndexError> {
        let found = self
            .chunks
            .container_matching(&head.sha256, &head_id(head))?;
        Ok(found.is_some_and(|container| container.is_complete))
    }

    fn has_all_chunks(&self, head: &ManifestHead) -> Result<bool, LargeFileIndexError> {
        let mut get = |id: &Oid, kind| self.read_manifest_node(id, kind);
        for place in manifest::iter_chunks(head, &mut get) {
            if !self.chunks.has(&place?.chunk.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies an upload against `sha256` and stores the upload durably.
    pub fn store_upload(&self, sha256: &Sha256, path: TempPath) -> Result<(), LargeFileIndexError> {
        // Store the upload even if the hash is indexed: the existing entry may be a member's false
        // claim.
        let file = File::open(&path).map_err(failed("read an upload"))?;
        let chunked_file = self
            .chunker
            .chunk_file(file)
            .map_err(failed("read an upload"))?;
        if chunked_file.sha256 != *sha256 {
            return Err(LargeFileIndexError::HashMismatch(*sha256));
        }
        self.store_as_container(&chunked_file, path).map(drop)
    }

    /// Durably turns a chunked and hashed file into a container.
    fn store_as_container(
        &self,
        chunked_file: &ChunkedFile,
        path: TempPath,
    ) -> Result<ManifestHead, LargeFileIndexError> {
        let _lease = self.volume.repo.lease();
        let head = self.store_manifest(chunked_file)?;
        let _eviction_guard = self.volume.large.block_eviction();
        self.volume.expiry.note_upload(head.sha256);
        self.insert_verified(head)?;
        self.mark_retained(&head)?;
        let as_container = true;
        self.chunks.adopt(&path, chunked_file, as_container)?;
        // The file was renamed. Do not unlink the old name, since a new upload may use the name by
        // now.
        let _moved = path.keep();
        Ok(head)
    }

    /// Marks an added file as retained, because no peer has promised to keep a copy.
    fn mark_retained(&self, head: &ManifestHead) -> Result<(), LargeFileIndexError> {
        let id = id_of(ObjectKind::Blob, &head.encode());
        Ok(self.volume.large.mark_retained(&id)?)
    }

    /// Durably indexes files whose chunks the caller is about to store.
    pub fn insert_files(&self, files: &[ChunkedFile]) -> Result<(), LargeFileIndexError> {
        let _lease = self.volume.repo.lease();
        let heads = self.store_manifests(files)?;
        self.heads().add(heads).map_err(failed("index manifests"))
    }

    /// Like [`Self::store_manifests`], for one file.
    fn store_manifest(
        &self,
        chunked_file: &ChunkedFile,
    ) -> Result<ManifestHead, LargeFileIndexError> {
        Ok(self.store_manifests(std::slice::from_ref(chunked_file))?[0])
    }

    /// Durably writes the missing objects of the files' manifests to the repository. Returns one head for each file.
    fn store_manifests(
        &self,
        files: &[ChunkedFile],
    ) -> Result<Vec<ManifestHead>, LargeFileIndexError> {
        let mut objects = Vec::new();
        let mut ids = HashSet::new();
        let mut bytes = 0;
        let mut heads = Vec::new();
        for file in files {
            let mut head = None;
            let mut put = |kind: ManifestNodeKind, data: Vec<u8>| {
                let kind = object_kind(kind);
                let id = id_of(kind, &data);
                // The head comes last.
                head = manifest::parse_head(&data).ok();
                if ids.insert(id) && !self.volume.repo.has(&id)? {
                    bytes += data.len();
                    let data = Arc::new(data);
                    objects.push((id, GitObject { kind, data }));
                }
                Ok(id)
            };
            manifest::write(file, &mut put).map_err(VolumeError::Objects)?;
            let no_head = || failed("store a manifest")(io::Error::other("it has no head"));
            heads.push(head.ok_or_else(no_head)?);
        }
        let volume = &*self.volume;
        if bytes > JOURNALED_COMMIT_BYTES_MAX {
            chain::flush(&*volume.store, objects)?;
        } else {
            if !objects.is_empty() {
                let mut batch = ObjectBatch::from(objects);
                let pack = batch.encode().map_err(failed("store a manifest"))?;
                volume.store.hold(pack, batch)?;
            }
            volume.store.sync(volume.store.last())?;
        }
        Ok(heads)
    }
}

/// Returns the git object id of a manifest head.
pub fn head_id(head: &ManifestHead) -> Oid {
    id_of(ObjectKind::Blob, &head.encode())
}

#[cfg(test)]
mod tests;
