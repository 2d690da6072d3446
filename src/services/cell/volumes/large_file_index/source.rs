//! Readers for the content of indexed large files.
//!
//! Invariant: chunks are hashed when read, and a container's chunks were hashed when written. A
//! file whose SHA-256 is unverified is hashed during the read (`verify.rs`). Memory: the requested
//! range plus the last chunk, at most 1 MiB. Reads block until missing content arrives.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest::{ManifestCursor, ManifestHead, PositionedChunk};
use cellfs_storage::chunk::{ChunkId, Sha256};
use cellfs_volume::inodes::blobs::read_at;

use super::verify::VerifyingSource;
use super::{LargeFileIndex, LargeFileIndexError, head_id};

/// Reads a large file from its container. A writer can take the container's file over, so the reader goes
/// on chunk by chunk once the container is gone.
struct ContainerSource {
    sha256: Sha256,
    number: u32,
    file: Arc<File>,
    chunks: ChunkedSource,
}

impl ContentReader for ContainerSource {
    fn len(&self) -> u64 {
        self.chunks.len
    }

    fn read(&mut self, at: u64, max_bytes: usize) -> io::Result<Bytes> {
        let store = &self.chunks.index.chunks;
        let is_intact = || store.container_number(&self.sha256) == Some(self.number);
        if is_intact() {
            let mut piece = vec![0; max_bytes];
            let n = self.file.read_at(&mut piece, at)?;
            piece.truncate(n);
            if is_intact() {
                return Ok(piece.into());
            }
        }
        self.chunks.read(at, max_bytes)
    }
}

/// Reads a large file chunk by chunk, fetching missing chunks. Buffers the last chunk, at most 1
/// MiB.
pub(crate) struct ChunkedSource {
    index: Arc<LargeFileIndex>,
    head: Oid,
    len: u64,
    cursor: ManifestCursor,
    at: u64,
    chunk: Bytes,
    /// The file of a former container, which may still have chunks that the store has evicted.
    former_container: Option<Arc<File>>,
}

impl ChunkedSource {
    pub(crate) fn new(index: Arc<LargeFileIndex>, head: &ManifestHead) -> Self {
        Self {
            index,
            head: head_id(head),
            len: head.len,
            cursor: ManifestCursor::new(head, 0),
            at: 0,
            chunk: Bytes::new(),
            former_container: None,
        }
    }

    fn read_former_container(&self, place: &PositionedChunk) -> Option<Vec<u8>> {
        let file = self.former_container.as_ref()?;
        let len = place.chunk.len.into();
        let bytes = read_at(file, place.at, len).ok()?;
        (ChunkId::of(&bytes) == place.chunk.id).then_some(bytes)
    }

    /// Returns the buffered bytes starting at file offset `at`.
    fn buffered(&self, at: u64) -> Option<Bytes> {
        let skip = usize::try_from(at.checked_sub(self.at)?).ok()?;
        (skip < self.chunk.len()).then(|| self.chunk.slice(skip..))
    }
}

impl ContentReader for ChunkedSource {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, at: u64, max_bytes: usize) -> io::Result<Bytes> {
        if self.buffered(at).is_none() {
            self.cursor.seek(at);
            let index = &self.index;
            let next = self
                .cursor
                .next(&mut |id, kind| index.read_manifest_node(id, kind));
            let place = next.map_err(io::Error::other)?;
            let place = place.ok_or(io::ErrorKind::UnexpectedEof)?;
            let read = || index.chunks.read(&place.chunk.id).map_err(io::Error::other);
            let bytes = match read()?.or_else(|| self.read_former_container(&place)) {
                Some(bytes) => bytes,
                None => {
                    // The client waits for this chunk alone. Read-ahead fetches the next ones.
                    let fetched = index
                        .volume
                        .large_files()
                        .fetch_range(&self.head, place.at..place.end());
                    fetched.map_err(io::Error::other)?;
                    read()?.unwrap_or_default()
                }
            };
            if bytes.len() != place.chunk.len as usize {
                return Err(io::Error::other("a chunk was removed during the read"));
            }
            self.at = place.at;
            self.chunk = bytes.into();
        }
        let buffered = self.buffered(at).ok_or(io::ErrorKind::UnexpectedEof)?;
        let n = buffered.len().min(max_bytes);
        Ok(buffered.slice(..n))
    }
}

impl LargeFileIndex {
    /// Opens the file described by a local manifest. Reads fetch missing chunks.
    pub(crate) fn open_chunked(self: &Arc<Self>, head: &ManifestHead) -> Box<dyn ContentReader> {
        let pieces = Box::new(ChunkedSource::new(self.clone(), head));
        VerifyingSource::wrap_if_unverified(self, head, pieces)
    }

    /// Opens a large file if this node has all of its content.
    pub fn local_source(
        self: &Arc<Self>,
        sha256: &Sha256,
    ) -> Result<Option<Box<dyn ContentReader>>, LargeFileIndexError> {
        let may_wait = false;
        self.source(sha256, may_wait)
    }

    /// Opens a large file. An incomplete file is opened only if `may_wait` allows fetching.
    pub fn source(
        self: &Arc<Self>,
        sha256: &Sha256,
        may_wait: bool,
    ) -> Result<Option<Box<dyn ContentReader>>, LargeFileIndexError> {
        let Some(head) = self.select_manifest(sha256)? else {
            return Ok(None);
        };
        if let Some(number) = self.chunks.container_number(sha256)
            && let Some(container) = self.chunks.container_matching(sha256, &head_id(&head))?
            && let Some(file) = container.into_complete()
        {
            let file = Arc::new(file);
            let chunks = ChunkedSource {
                former_container: Some(file.clone()),
                ..ChunkedSource::new(self.clone(), &head)
            };
            let whole = Box::new(ContainerSource {
                sha256: *sha256,
                number,
                file,
                chunks,
            });
            return Ok(Some(VerifyingSource::wrap_if_unverified(
                self, &head, whole,
            )));
        }
        let is_available = may_wait || self.has_all_chunks(&head)?;
        Ok(is_available.then(|| self.open_chunked(&head)))
    }
}
