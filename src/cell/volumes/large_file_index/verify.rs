//! Verifies that a manifest matches the SHA-256 claimed by a member.
//!
//! Hashing the content locally either verifies or refutes a manifest. A sole manifest is used right
//! away and hashed during the read ([`VerifyingSource`]), so nothing is read twice. If several
//! manifests claim a hash, the manifests with complete local content are hashed first, once per run
//! of the node.
//!
//! Invariant: a sequential read of a forged file fails before returning the last bytes. A client
//! reading ranges must verify the hash itself, as git-lfs does.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::id::Oid;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::ManifestHead;
use cellfs_storage::chunk::store::ChunkError;

use super::{LargeFileIndex, LargeFileIndexError, LocalAvailability, failed, head_id};

impl LargeFileIndex {
    /// Durably indexes a manifest whose content was verified.
    pub(crate) fn insert_verified(&self, head: ManifestHead) -> Result<(), LargeFileIndexError> {
        let mut heads = self.heads();
        heads.refuted.remove(&head);
        heads.add([head]).map_err(failed("index a manifest"))?;
        heads.verified.insert(head.sha256, head);
        Ok(())
    }

    pub(crate) fn is_verified(&self, head: &ManifestHead) -> bool {
        self.heads().verified.get(&head.sha256) == Some(head)
    }

    pub(crate) fn record_verdict(&self, head: &ManifestHead, hash_matches: bool) {
        let mut heads = self.heads();
        if hash_matches {
            heads.verified.insert(head.sha256, *head);
            return;
        }
        let file = head.sha256;
        let list = head_id(head);
        tracing::warn!(%file, %list, "manifest does not match its claimed SHA-256");
        heads.refuted.insert(*head);
        if let Some(candidates) = heads.known.get_mut(&file) {
            candidates.retain(|h| h != head);
        }
    }

    /// Returns the verified or the only manifest for a SHA-256. With several candidates, hashes the
    /// candidates whose content is local.
    pub(crate) fn select_manifest(
        &self,
        sha256: &Sha256,
    ) -> Result<Option<ManifestHead>, LargeFileIndexError> {
        let mut candidates = {
            let heads = self.heads();
            if let Some(head) = heads.verified.get(sha256) {
                return Ok(Some(*head));
            }
            Vec::from_iter(heads.known.get(sha256).into_iter().flatten().copied())
        };
        // The manifest of a very recent commit may not be indexed yet.
        if let Some(list) = self.chunks.container_head(sha256)
            && !candidates.iter().any(|h| head_id(h) == list)
            && let Ok(head) = self.volume.large.manifest_head(&list)
            && !self.heads().refuted.contains(&head)
        {
            candidates.push(head);
        }
        if let [_, _, ..] = candidates.as_slice() {
            let mut left = Vec::new();
            for head in candidates {
                match self.verify(&head) {
                    Ok(true) => return Ok(Some(head)),
                    Ok(false) => {}
                    // Some chunks are missing or unreadable.
                    Err(e) => {
                        tracing::debug!(file = %sha256, error = %e, "cannot verify a manifest");
                        left.push(head);
                    }
                }
            }
            candidates = left;
        }
        Ok(candidates.last().copied())
    }

    /// Hashes a file and returns whether the SHA-256 matches `head`. Every chunk must be local.
    pub(crate) fn verify(&self, head: &ManifestHead) -> Result<bool, LargeFileIndexError> {
        let mut hash = Sha256Hasher::default();
        let mut get = |id: &Oid, kind| self.read_manifest_node(id, kind);
        if !self.has_all_chunks(head)? {
            return Err(failed("read the whole file")(
                io::ErrorKind::NotFound.into(),
            ));
        }
        for place in manifest::iter_chunks(head, &mut get) {
            let chunk = place?.chunk.id;
            let bytes = self.chunks.read(&chunk)?;
            hash.update(bytes.ok_or(ChunkError::Missing(chunk))?);
        }
        let hash_matches = Sha256(hash.finish()) == head.sha256;
        self.record_verdict(head, hash_matches);
        Ok(hash_matches)
    }

    /// Like [`LargeFileIndex::find`], for deciding whether a client may skip an upload. Hashes
    /// unverified content within the `hash_bytes` budget, and reports a file that stays unverified
    /// as unknown.
    pub fn find_verified(
        &self,
        sha256: &Sha256,
        hash_bytes: &mut u64,
    ) -> Result<LocalAvailability, LargeFileIndexError> {
        {
            // The client's push will rely on the content, even if the content has expired.
            let _eviction_guard = self.volume.large.block_eviction();
            self.volume.expiry.note_upload(*sha256);
        }
        while let Some(head) = self.select_manifest(sha256)? {
            if self.is_verified(&head) {
                return self.find(sha256);
            }
            let Some(left) = hash_bytes.checked_sub(head.len) else {
                break;
            };
            if !self.has_all_chunks(&head)? {
                break;
            }
            *hash_bytes = left;
            // If the manifest is refuted, the loop tries the next candidate.
            self.verify(&head)?;
        }
        Ok(LocalAvailability::Unknown)
    }
}

/// Hashes content during a sequential read and records the verdict in the index.
pub(crate) struct VerifyingSource {
    index: Arc<LargeFileIndex>,
    head: ManifestHead,
    bytes: Box<dyn ContentReader>,
    hash: Sha256Hasher,
    at: u64,
}

impl VerifyingSource {
    /// Wraps `bytes` unless the manifest is already verified.
    pub(crate) fn wrap_if_unverified(
        index: &Arc<LargeFileIndex>,
        head: &ManifestHead,
        bytes: Box<dyn ContentReader>,
    ) -> Box<dyn ContentReader> {
        if index.is_verified(head) {
            return bytes;
        }
        Box::new(Self {
            index: index.clone(),
            head: *head,
            bytes,
            hash: Sha256Hasher::default(),
            at: 0,
        })
    }
}

impl ContentReader for VerifyingSource {
    fn len(&self) -> u64 {
        self.head.len
    }

    fn read(&mut self, at: u64, max_bytes: usize) -> io::Result<Bytes> {
        let bytes = self.bytes.read(at, max_bytes)?;
        if at == 0 {
            self.hash = Sha256Hasher::default();
            self.at = 0;
        }
        if at != self.at || bytes.is_empty() {
            return Ok(bytes);
        }
        self.hash.update(&bytes);
        self.at += bytes.len() as u64;
        if self.at == self.head.len {
            let hash = std::mem::take(&mut self.hash).finish();
            let hash_matches = Sha256(hash) == self.head.sha256;
            self.index.record_verdict(&self.head, hash_matches);
            if !hash_matches {
                let wrong = LargeFileIndexError::HashMismatch(self.head.sha256);
                return Err(io::Error::other(wrong.to_string()));
            }
        }
        Ok(bytes)
    }
}
