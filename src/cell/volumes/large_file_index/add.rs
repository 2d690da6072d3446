//! Adds and looks up files by content hash.
//!
//! Small files go into chunk packs, because a container costs two files on disk. Large files become
//! containers without copying. In addition to the index's invariants, an incoming file stays in
//! `adding` until complete, and opening the index empties `adding`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use cellfs_base::content::ContentReader;
use cellfs_base::durable;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::thresholds::Thresholds;
use cellfs_storage::chunk::manifest::ManifestHead;
use cellfs_storage::chunk::{ChunkedFile, Sha256, manifest};
use cellfs_volume::Volume;
use tempfile::{NamedTempFile, TempPath};

use super::source::ChunkedSource;
use super::{LargeFileIndex, LargeFileIndexError, failed, head_id};

/// How much of a file is stored locally, in chunks and bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalChunkCounts {
    pub(crate) chunks: u64,
    pub(crate) local_chunks: u64,
    pub(crate) local_bytes: u64,
}

/// Removes incomplete files left by an earlier run.
pub(crate) fn sweep(volume: &Volume) -> io::Result<()> {
    let dir = volume.content_dir().join("adding");
    match std::fs::remove_dir_all(&dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    durable::create_dirs_with_mode(&dir, 0o700)
}

impl LargeFileIndex {
    /// Creates a temporary file for incoming content.
    pub fn create_temp_file(&self) -> Result<NamedTempFile, LargeFileIndexError> {
        let made = NamedTempFile::new_in(self.volume.content_dir().join("adding"));
        made.map_err(failed("store the incoming file"))
    }

    /// Durably stores a file under its hash. Returns the SHA-256 and the length.
    pub(crate) fn add(&self, path: TempPath) -> Result<(Sha256, u64), LargeFileIndexError> {
        let head = self.add_expecting(path, None)?;
        Ok((head.sha256, head.len))
    }

    /// Like `Self::add`, but stores nothing if the SHA-256 differs from `expected`.
    pub fn add_expecting(
        &self,
        path: TempPath,
        expected: Option<Sha256>,
    ) -> Result<ManifestHead, LargeFileIndexError> {
        let chunked_file = File::open(&path).and_then(|file| self.chunker.chunk_file(file));
        let chunked_file = chunked_file.map_err(failed("read the received file"))?;
        if let Some(expected) = expected.filter(|expected| *expected != chunked_file.sha256) {
            return Err(LargeFileIndexError::HashMismatch(expected));
        }
        self.add_chunked(path, &chunked_file)
    }

    /// Like `Self::add`, for a file whose chunks the node has computed itself.
    pub fn add_chunked(
        &self,
        path: TempPath,
        chunked_file: &ChunkedFile,
    ) -> Result<ManifestHead, LargeFileIndexError> {
        if chunked_file.len > Thresholds::current().large_file_bytes {
            return self.store_as_container(chunked_file, path);
        }
        let file = File::open(&path).map_err(failed("read the received file"))?;
        let _lease = self.volume.repo.lease();
        let head = self.store_manifest(chunked_file)?;
        let _eviction_guard = self.volume.large.block_eviction();
        self.volume.expiry.note_upload(head.sha256);
        self.insert_verified(head)?;
        self.mark_retained(&head)?;
        self.store_chunks(&file, chunked_file)?;
        Ok(head)
    }

    /// Durably writes a file's chunks to packs.
    fn store_chunks(
        &self,
        file: &File,
        chunked_file: &ChunkedFile,
    ) -> Result<(), LargeFileIndexError> {
        let mut at = 0;
        for piece in &chunked_file.chunks {
            let mut bytes = vec![0; piece.len as usize];
            let read = file.read_exact_at(&mut bytes, at);
            read.map_err(failed("read the received file"))?;
            self.chunks.put_or_mend(&piece.id, &bytes)?;
            at += u64::from(piece.len);
        }
        Ok(self.chunks.flush()?)
    }

    /// Counts the locally stored chunks and bytes of a file.
    pub(crate) fn count_local_chunks(
        &self,
        head: &ManifestHead,
    ) -> Result<LocalChunkCounts, LargeFileIndexError> {
        let mut part = LocalChunkCounts {
            chunks: 0,
            local_chunks: 0,
            local_bytes: 0,
        };
        let mut get = |id: &_, kind| self.read_manifest_node(id, kind);
        for place in manifest::iter_chunks(head, &mut get) {
            let piece = place?.chunk;
            part.chunks += 1;
            if self.chunks.has(&piece.id) {
                part.local_chunks += 1;
                part.local_bytes += u64::from(piece.len);
            }
        }
        Ok(part)
    }

    /// Fetches the first missing chunk, to confirm that a peer can serve the file.
    pub fn probe_peers(&self, head: &ManifestHead) -> Result<(), LargeFileIndexError> {
        let id = head_id(head);
        match self.volume.large.missing_chunks(&id, 1)?.first() {
            Some(p) => Ok(self
                .volume
                .large
                .fetch_range(&id, p.at..p.at + u64::from(p.chunk.len))?),
            None => Ok(()),
        }
    }

    /// Fetches and hashes a whole file, and durably indexes the untrusted `head` if the SHA-256
    /// matches. Hashing overlaps with the download.
    pub(crate) fn fetch_and_verify(
        self: &Arc<Self>,
        head: &ManifestHead,
    ) -> Result<(), LargeFileIndexError> {
        let mut bytes = ChunkedSource::new(self.clone(), head);
        let mut hash = Sha256Hasher::default();
        let mut at = 0;
        while at < head.len {
            let some = bytes.read(at, usize::MAX);
            let some = some.map_err(failed("fetch and read the whole file"))?;
            hash.update(&some);
            at += some.len() as u64;
        }

        let hash_matches = Sha256(hash.finish()) == head.sha256;
        self.record_verdict(head, hash_matches);
        if !hash_matches {
            return Err(LargeFileIndexError::HashMismatch(head.sha256));
        }
        self.chunks.flush()?;
        self.insert_verified(*head)
    }
}
