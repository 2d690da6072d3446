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

use super::{Found, Shelf, ShelfError, failed, id};
use crate::base::id::Oid;
use crate::base::sha256::Sha256Hasher;
use crate::chunk::Sha256;
use crate::chunk::manifest::{self, Head};
use crate::chunk::store::ChunkError;
use crate::doors::lfs::Source;

impl Shelf {
    /// Durably indexes a manifest whose content was verified.
    pub(super) fn note_proven(&self, head: Head) -> Result<(), ShelfError> {
        let mut heads = self.heads();
        heads.refuted.remove(&head);
        heads.add([head]).map_err(failed("index a manifest"))?;
        heads.proven.insert(head.sha256, head);
        Ok(())
    }

    pub(super) fn is_proven(&self, head: &Head) -> bool {
        self.heads().proven.get(&head.sha256) == Some(head)
    }

    pub(super) fn judge(&self, head: &Head, is_true: bool) {
        let mut heads = self.heads();
        if is_true {
            heads.proven.insert(head.sha256, *head);
            return;
        }
        let (file, list) = (head.sha256, id(head));
        tracing::warn!(%file, %list, "manifest does not match its claimed SHA-256");
        heads.refuted.insert(*head);
        if let Some(all) = heads.known.get_mut(&file) {
            all.retain(|h| h != head);
        }
    }

    /// Returns the verified or the only manifest for a SHA-256. With several candidates, hashes the
    /// candidates whose content is local.
    pub(in crate::node) fn choose(&self, sha256: &Sha256) -> Result<Option<Head>, ShelfError> {
        let mut all = {
            let heads = self.heads();
            if let Some(head) = heads.proven.get(sha256) {
                return Ok(Some(*head));
            }
            heads.known.get(sha256).cloned().unwrap_or_default()
        };
        // The manifest of a very recent commit may not be indexed yet.
        if let Some(list) = self.chunks.head_of(sha256)
            && !all.iter().any(|h| id(h) == list)
            && let Ok(head) = self.volume.large_head(&list)
            && !self.heads().refuted.contains(&head)
        {
            all.push(head);
        }
        if let [_, _, ..] = all.as_slice() {
            let mut left = Vec::new();
            for head in all {
                match self.check(&head) {
                    Ok(true) => return Ok(Some(head)),
                    Ok(false) => {}
                    // Some chunks are missing or unreadable.
                    Err(e) => {
                        tracing::debug!(file = %sha256, error = %e, "cannot verify a manifest");
                        left.push(head);
                    }
                }
            }
            all = left;
        }
        Ok(all.last().copied())
    }

    /// Hashes a file and returns whether the SHA-256 matches `head`. Every chunk must be local.
    pub(super) fn check(&self, head: &Head) -> Result<bool, ShelfError> {
        let mut hash = Sha256Hasher::default();
        let mut get = |id: &Oid, kind| self.node(id, kind);
        if !self.has_pieces(head)? {
            return Err(failed("read the whole file")(io::ErrorKind::NotFound.into()));
        }
        for place in manifest::pieces(head, &mut get) {
            let piece = place?.piece.id;
            let bytes = self.chunks.read(&piece)?;
            hash.update(bytes.ok_or(ChunkError::Lacking(piece))?);
        }
        let is_true = Sha256(hash.finish()) == head.sha256;
        self.judge(head, is_true);
        Ok(is_true)
    }

    /// Like [`LargeFileIndex::find`], for deciding whether a client may skip an upload. Hashes
    /// unverified content within the `hash_bytes` budget, and reports a file that stays unverified
    /// as unknown.
    pub(in crate::node) fn find_proven(
        &self,
        sha256: &Sha256,
        hash_bytes: &mut u64,
    ) -> Result<Found, ShelfError> {
        while let Some(head) = self.choose(sha256)? {
            if self.is_proven(&head) {
                return self.find(sha256);
            }
            let Some(left) = hash_bytes.checked_sub(head.len) else {
                break;
            };
            if !self.has_pieces(&head)? {
                break;
            }
            *hash_bytes = left;
            // If the manifest is refuted, the loop tries the next candidate.
            self.check(&head)?;
        }
        Ok(Found::Nothing)
    }
}

/// Hashes content during a sequential read and records the verdict in the index.
pub(super) struct Proving {
    shelf: Arc<Shelf>,
    head: Head,
    bytes: Box<dyn Source>,
    hash: Sha256Hasher,
    at: u64,
}

impl Proving {
    /// Wraps `bytes` unless the manifest is already verified.
    pub(super) fn unless_proven(
        shelf: &Arc<Shelf>,
        head: &Head,
        bytes: Box<dyn Source>,
    ) -> Box<dyn Source> {
        if shelf.is_proven(head) {
            return bytes;
        }
        Box::new(Self {
            shelf: shelf.clone(),
            head: *head,
            bytes,
            hash: Sha256Hasher::default(),
            at: 0,
        })
    }
}

impl Source for Proving {
    fn len(&self) -> u64 {
        self.head.len
    }

    fn read(&mut self, at: u64, most: usize) -> io::Result<Bytes> {
        let bytes = self.bytes.read(at, most)?;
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
            let is_true = Sha256(hash) == self.head.sha256;
            self.shelf.judge(&self.head, is_true);
            if !is_true {
                let wrong = ShelfError::Wrong(self.head.sha256);
                return Err(io::Error::other(wrong.to_string()));
            }
        }
        Ok(bytes)
    }
}
