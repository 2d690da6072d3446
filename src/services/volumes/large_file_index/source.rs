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

use super::verify::VerifyingSource;
use super::{LargeFileIndex, LargeFileIndexError, head_id};
use crate::base::content::ContentReader;
use crate::base::id::Oid;
use crate::storage::chunk::Sha256;
use crate::storage::chunk::manifest::{ManifestCursor, ManifestHead};

/// Reads a large file from its container.
struct ContainerSource {
    file: File,
    len: u64,
}

impl ContentReader for ContainerSource {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, at: u64, max_bytes: usize) -> io::Result<Bytes> {
        let mut piece = vec![0; max_bytes];
        let n = self.file.read_at(&mut piece, at)?;
        piece.truncate(n);
        Ok(piece.into())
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
        }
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
            let bytes = match read()? {
                Some(bytes) => bytes,
                None => {
                    // The client waits for this chunk alone. Read-ahead fetches the next ones.
                    let fetched = index.volume.fetch_range(&self.head, place.at..place.end());
                    fetched.map_err(io::Error::other)?;
                    read()?.unwrap_or_default()
                }
            };
            if bytes.len() != place.chunk.len as usize {
                return Err(io::Error::other("a chunk was removed during the read"));
            }
            (self.at, self.chunk) = (place.at, bytes.into());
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

    /// Opens a large file. An incomplete file is opened only if `may_wait` allows fetching.
    pub(crate) fn source(
        self: &Arc<Self>,
        sha256: &Sha256,
        may_wait: bool,
    ) -> Result<Option<Box<dyn ContentReader>>, LargeFileIndexError> {
        let Some(head) = self.select_manifest(sha256)? else {
            return Ok(None);
        };
        if let Some((file, true)) = self.chunks.container_matching(sha256, &head_id(&head))? {
            let len = head.len;
            let whole = Box::new(ContainerSource { file, len });
            return Ok(Some(VerifyingSource::wrap_if_unverified(
                self, &head, whole,
            )));
        }
        let is_available = may_wait || self.has_all_chunks(&head)?;
        Ok(is_available.then(|| self.open_chunked(&head)))
    }
}
