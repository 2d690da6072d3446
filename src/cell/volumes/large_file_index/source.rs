//! Readers for the content of indexed large files.
//!
//! Invariant: every returned byte is verified, and a damaged chunk is fetched again. A
//! file whose SHA-256 is unverified is hashed during the read (`verify.rs`). Memory: the requested
//! range plus the last chunk, at most 1 MiB. Reads block until missing content arrives.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest::{ManifestCursor, ManifestHead, PositionedChunk};
use cellfs_storage::chunk::store::{ChunkError, OpenedContainer};
use cellfs_storage::chunk::{ChunkId, Sha256};
use cellfs_volume::VolumeResult;
use cellfs_volume::error::VolumeError;
use cellfs_volume::inodes::blobs::read_at;

use super::verify::VerifyingSource;
use super::{LargeFileIndex, LargeFileIndexError, head_id};

/// Reads a large file from its container, or else chunk by chunk, fetching missing chunks. Buffers the last chunk, at
/// most 1 MiB.
pub(crate) struct ChunkedSource {
    index: Arc<LargeFileIndex>,
    head: Oid,
    sha256: Sha256,
    len: u64,
    cursor: ManifestCursor,
    at: u64,
    chunk: Bytes,
    /// The file of the container, if that was complete at the start. After an eviction, or after a writer has taken the
    /// file over, it may still have chunks that the store lacks.
    container: Option<File>,
}

impl ChunkedSource {
    pub(crate) fn new(index: Arc<LargeFileIndex>, head: &ManifestHead) -> Self {
        Self {
            index,
            head: head_id(head),
            sha256: head.sha256,
            len: head.len,
            cursor: ManifestCursor::new(head, 0),
            at: 0,
            chunk: Bytes::new(),
            container: None,
        }
    }

    fn read_former_container(&self, place: &PositionedChunk) -> Option<Vec<u8>> {
        let file = self.container.as_ref()?;
        let len = place.chunk.len.into();
        let bytes = read_at(file, place.at, len).ok()?;
        (ChunkId::of(&bytes) == place.chunk.id).then_some(bytes)
    }

    /// Returns `None` if the file has no complete container any more.
    fn read_container(&self, at: u64, max_bytes: usize) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = &self.container else {
            return Ok(None);
        };
        let range = at..self.len.min(at.saturating_add(max_bytes as u64));
        let store = &self.index.chunks;
        let read = store.read_container(&self.sha256, &self.head, file, range);
        read.map_err(io::Error::other)
    }

    /// Fails with [`VolumeError::ContentMissing`] if this node has no intact copy of the chunk.
    fn read_chunk(&self, place: &PositionedChunk) -> VolumeResult<Vec<u8>> {
        let stored = match self.index.chunks.read(&place.chunk.id) {
            Err(ChunkError::Damaged(_)) => None,
            read => read?,
        };
        // The client waits for this chunk alone. Read-ahead fetches the next ones.
        let missing = || VolumeError::ContentMissing {
            head: self.head,
            range: place.at..place.end(),
        };
        stored
            .or_else(|| self.read_former_container(place))
            .ok_or_else(missing)
    }

    /// A failed fetch alone would not tell that the node had the whole file.
    fn explain_failure(&self, error: VolumeError) -> io::Error {
        if self.container.is_none() {
            return io::Error::other(error);
        }
        io::Error::other(format!(
            "the copy on this node is damaged or was removed during the read; {error}"
        ))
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
        if let Some(bytes) = self.read_container(at, max_bytes)? {
            return Ok(bytes.into());
        }

        if self.buffered(at).is_none() {
            self.cursor.seek(at);
            let index = &self.index;
            let next = self
                .cursor
                .next(&mut |id, kind| index.read_manifest_node(id, kind));
            let place = next.map_err(io::Error::other)?;
            let place = place.ok_or(io::ErrorKind::UnexpectedEof)?;
            let large = &index.volume.large;
            let bytes = large.retry_with_fetch(|| self.read_chunk(&place));
            let bytes = bytes.map_err(|error| self.explain_failure(error))?;
            if bytes.len() != place.chunk.len as usize {
                return Err(io::Error::other(ChunkError::Mismatch(place.chunk.id)));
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
        let container = self.chunks.container_matching(sha256, &head_id(&head))?;
        let container = container.and_then(OpenedContainer::into_complete);
        if container.is_none() && !may_wait && !self.has_all_chunks(&head)? {
            return Ok(None);
        }
        let source = Box::new(ChunkedSource {
            container,
            ..ChunkedSource::new(self.clone(), &head)
        });
        Ok(Some(VerifyingSource::wrap_if_unverified(
            self, &head, source,
        )))
    }
}
