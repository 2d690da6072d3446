//! Copies the content of one store into another, for a move to a second disk.
//!
//! Invariant: every chunk is checked against its id on the way, and a damaged chunk is left out.

use super::{ChunkError, ChunkStore};
use crate::chunk::{ChunkId, ChunkRef, Sha256};

impl ChunkStore {
    fn read_if_intact(&self, id: &ChunkId) -> Result<Option<Vec<u8>>, ChunkError> {
        match self.read(id) {
            Err(ChunkError::Damaged(_)) => Ok(None),
            read => read,
        }
    }

    /// Durably adds all chunks of `other`. Complete containers stay containers. `progress` gets the bytes so far.
    ///
    /// # Errors
    /// Fails on I/O errors. A repetition skips what has arrived.
    pub fn absorb(&self, other: &Self, progress: &mut dyn FnMut(u64)) -> Result<(), ChunkError> {
        let mut bytes = 0;
        let containers: Vec<(Sha256, Vec<ChunkRef>)> = other
            .table()
            .containers
            .values()
            .filter(|container| container.is_complete() && !container.is_lent)
            .map(|container| {
                (
                    container.sha256,
                    container.chunks.iter().map(|(chunk, _)| *chunk).collect(),
                )
            })
            .collect();
        for (sha256, chunks) in containers {
            if !self.create_container(sha256, &chunks)? {
                continue;
            }
            for (index, chunk) in (0..).zip(&chunks) {
                let is_present = self.locate_in_container(&sha256, index)?.is_present;
                if !is_present && let Some(content) = other.read_if_intact(&chunk.id)? {
                    self.fill(&sha256, index, &content)?;
                }
                bytes += u64::from(chunk.len);
                progress(bytes);
            }
        }

        let ids = Vec::from_iter(other.table().chunks.keys().copied());
        for id in ids.iter().filter(|id| !self.has(id)) {
            if let Some(content) = other.read_if_intact(id)? {
                self.put(id, &content)?;
                bytes += content.len() as u64;
                progress(bytes);
            }
        }
        self.flush()
    }
}
