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

use super::truth::Proving;
use super::{Shelf, ShelfError, id};
use crate::base::id::Oid;
use crate::chunk::Sha256;
use crate::chunk::manifest::{Cursor, Head};
use crate::doors::lfs::Source;

/// Bytes fetched per blocking step. Read-ahead fetches the following bytes in the background.
const STEP_BYTES: u64 = 4 << 20;

/// Reads a large file from its container.
struct Whole {
    file: File,
    len: u64,
}

impl Source for Whole {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, at: u64, most: usize) -> io::Result<Bytes> {
        let mut piece = vec![0; most];
        let n = self.file.read_at(&mut piece, at)?;
        piece.truncate(n);
        Ok(piece.into())
    }
}

/// Reads a large file chunk by chunk, fetching missing chunks. Buffers the last chunk, at most 1
/// MiB.
pub(super) struct Pieces {
    shelf: Arc<Shelf>,
    head: Oid,
    len: u64,
    cursor: Cursor,
    at: u64,
    piece: Bytes,
}

impl Pieces {
    pub(super) fn new(shelf: Arc<Shelf>, head: &Head) -> Self {
        Self {
            shelf,
            head: id(head),
            len: head.len,
            cursor: Cursor::new(head, 0),
            at: 0,
            piece: Bytes::new(),
        }
    }

    /// Returns the buffered bytes starting at file offset `at`.
    fn kept(&self, at: u64) -> Option<Bytes> {
        let skip = usize::try_from(at.checked_sub(self.at)?).ok()?;
        (skip < self.piece.len()).then(|| self.piece.slice(skip..))
    }
}

impl Source for Pieces {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, at: u64, most: usize) -> io::Result<Bytes> {
        if self.kept(at).is_none() {
            self.cursor.seek(at);
            let shelf = &self.shelf;
            let next = self.cursor.next(&mut |id, kind| shelf.node(id, kind));
            let place = next.map_err(io::Error::other)?;
            let place = place.ok_or(io::ErrorKind::UnexpectedEof)?;
            let read = || shelf.chunks.read(&place.piece.id).map_err(io::Error::other);
            let bytes = match read()? {
                Some(bytes) => bytes,
                None => {
                    let end = self.len.min(place.at.saturating_add(STEP_BYTES));
                    let came = shelf.volume.bring(&self.head, place.at..end);
                    came.map_err(io::Error::other)?;
                    read()?.unwrap_or_default()
                }
            };
            if bytes.len() != place.piece.len as usize {
                return Err(io::Error::other("a chunk was removed during the read"));
            }
            (self.at, self.piece) = (place.at, bytes.into());
        }
        let kept = self.kept(at).ok_or(io::ErrorKind::UnexpectedEof)?;
        let n = kept.len().min(most);
        Ok(kept.slice(..n))
    }
}

impl Shelf {
    /// Opens the file described by a local manifest. Reads fetch missing chunks.
    pub(in crate::node) fn listed(self: &Arc<Self>, head: &Head) -> Box<dyn Source> {
        let pieces = Box::new(Pieces::new(self.clone(), head));
        Proving::unless_proven(self, head, pieces)
    }

    /// Opens a large file. An incomplete file is opened only if `may_wait` allows fetching.
    pub(in crate::node) fn source(
        self: &Arc<Self>,
        sha256: &Sha256,
        may_wait: bool,
    ) -> Result<Option<Box<dyn Source>>, ShelfError> {
        let Some(head) = self.choose(sha256)? else {
            return Ok(None);
        };
        if let Some((file, true)) = self.chunks.container_of(sha256, &id(&head))? {
            let len = head.len;
            let whole = Box::new(Whole { file, len });
            return Ok(Some(Proving::unless_proven(self, &head, whole)));
        }
        let is_given = may_wait || self.has_pieces(&head)?;
        Ok(is_given.then(|| self.listed(&head)))
    }
}
