//! Reads the response to a request for a chunk, and saves what has arrived of a slow one.
//!
//! Invariant: every received byte counts as progress. An interruption loses at most the last second.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::compression;
use cellfs_base::sync::{lock, read_lock};
use cellfs_base::tasks;
use cellfs_storage::chunk::ChunkRef;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout_at};

use super::{ChunkDownload, interrupted};
use crate::peers::RecvStream;
use crate::transfer::TransferContext;
use crate::transfer::scheduler::ChunkFailure;
use crate::transfer::wire::{ABSENT, BUSY, DeltaHeader, GIVEN, PACKED, SPLICED};

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A chunk as received from a peer.
pub(super) enum ReceivedChunk {
    Rest(ChunkRest),
    /// A delta against local chunks.
    Spliced {
        bases: Vec<ChunkRef>,
        splice: Vec<u8>,
    },
}

/// What earlier requests have brought of a chunk, and what this one has.
#[derive(Clone, Default)]
pub(super) struct ChunkRest {
    pub(super) beginning: Vec<u8>,
    pub(super) body: Vec<u8>,
    is_compressed: bool,
}

impl ChunkRest {
    /// Returns the chunk, or as much of its beginning as has arrived. Blocking.
    pub(super) fn into_content(self, chunk_len: u32) -> Vec<u8> {
        let mut content = self.beginning;
        if self.is_compressed {
            compression::decompress_prefix(&self.body, chunk_len as usize, &mut content);
        } else if content.is_empty() {
            return self.body;
        } else {
            content.extend_from_slice(&self.body);
        }
        content
    }
}

/// Returns what earlier requests have brought of the chunk.
pub(super) async fn read_beginning(
    shared: &TransferContext,
    of: &ChunkDownload,
) -> Option<Vec<u8>> {
    let chunks = shared.storage.chunks(&of.entry.name.0)?;
    let chunk = of.chunk;
    if !chunks.partial.has(&chunk.id) {
        return None;
    }
    let read = tasks::spawn_blocking(move || chunks.partial.read(&chunk.id));
    read.await
        .ok()
        .filter(|bytes| bytes.len() <= chunk.len as usize)
}

async fn save(shared: &Arc<TransferContext>, of: &ChunkDownload, rest: ChunkRest) {
    let shared = shared.clone();
    let name = of.entry.name.clone();
    let chunk = of.chunk;
    let work = move || {
        let chunks = shared.storage.chunks(&name.0);
        let discarded = read_lock(&shared.discarded);
        match chunks.filter(|store| !store.has(&chunk.id) && !discarded.contains(&name)) {
            Some(chunks) => chunks
                .partial
                .save(&chunk.id, &rest.into_content(chunk.len)),
            None => Ok(()),
        }
    };
    if let Ok(Err(error)) = tasks::spawn_blocking(work).await {
        tracing::debug!(%error, "cannot save the beginning of a chunk");
    }
}

/// Reads a body of `len` bytes. `to_save` turns a beginning of the body into what a later request can use.
async fn read_body(
    shared: &Arc<TransferContext>,
    of: &ChunkDownload,
    answer: &mut RecvStream,
    len: usize,
    to_save: impl Fn(&[u8]) -> ChunkRest,
) -> io::Result<Vec<u8>> {
    let mut body = vec![0; len];
    let mut filled = 0;
    let mut saved = 0;
    let mut save_at = Instant::now() + SAVE_INTERVAL;
    while filled < len {
        let failure = match timeout_at(save_at, answer.read(&mut body[filled..])).await {
            Ok(Ok(0)) => Some(io::ErrorKind::UnexpectedEof.into()),
            Ok(Ok(count)) => {
                filled += count;
                shared
                    .received_bytes
                    .fetch_add(count as u64, Ordering::Relaxed);
                lock(&shared.alive).insert(of.task.peer);
                None
            }
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };
        if failure.is_some() || Instant::now() >= save_at {
            if saved < filled && filled < len {
                save(shared, of, to_save(&body[..filled])).await;
            }
            saved = filled;
            save_at = Instant::now() + SAVE_INTERVAL;
        }
        if let Some(error) = failure {
            return Err(error);
        }
    }
    Ok(body)
}

/// Reads the response to a request that named `bases`, or had this `beginning` of the chunk.
pub(super) async fn read_response(
    shared: &Arc<TransferContext>,
    of: &ChunkDownload,
    bases: &[ChunkRef],
    beginning: Vec<u8>,
    mut answer: RecvStream,
) -> Result<ReceivedChunk, ChunkFailure> {
    let cut = |error: io::Error| interrupted(of.task.peer, &error);
    let missing_len = (of.chunk.len as usize).saturating_sub(beginning.len());
    let received = match answer.read_u8().await.map_err(cut)? {
        status @ (GIVEN | PACKED) => {
            let is_compressed = status == PACKED;
            let len = if is_compressed {
                answer.read_u32_le().await.map_err(cut)? as usize
            } else {
                missing_len
            };
            if len > missing_len {
                return Err(ChunkFailure::Corrupt);
            }
            if !bases.is_empty() {
                of.entry.delta_bases.record_miss();
            }
            let so_far = |body: &[u8]| ChunkRest {
                beginning: beginning.clone(),
                body: body.to_vec(),
                is_compressed,
            };
            let body = read_body(shared, of, &mut answer, len, so_far)
                .await
                .map_err(cut)?;
            ReceivedChunk::Rest(ChunkRest {
                beginning,
                body,
                is_compressed,
            })
        }
        SPLICED => {
            let mut head = [0; DeltaHeader::BYTES];
            answer.read_exact(&mut head).await.map_err(cut)?;
            let head = DeltaHeader::decode(head, bases.len(), of.chunk.len).map_err(|error| {
                tracing::debug!(peer = %of.task.peer.short(), %error, "invalid chunk response");
                ChunkFailure::Corrupt
            })?;
            let len = head.len as usize;
            let splice = read_body(shared, of, &mut answer, len, |_| ChunkRest::default());
            let splice = splice.await.map_err(cut)?;
            of.entry.delta_bases.record_use();
            let used = (0..bases.len()).filter(|n| head.used >> n & 1 == 1);
            let bases = used.map(|n| bases[n]).collect();
            ReceivedChunk::Spliced { bases, splice }
        }
        ABSENT => return Err(ChunkFailure::Absent),
        BUSY => return Err(ChunkFailure::Busy),
        _ => return Err(ChunkFailure::Corrupt),
    };
    match answer.read(&mut [0]).await.map_err(cut)? {
        0 => Ok(received),
        _ => Err(ChunkFailure::Corrupt),
    }
}
