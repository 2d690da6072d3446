//! Serves members' requests for chunks and chunk availability.
//!
//! Invariants: [`UploadQueue`] decides when a chunk is read and sent. A connection sends urgent
//! chunks first and the rest in request order, so a broken connection leaves at most one partial
//! chunk. If the requester names delta bases that are also stored locally, the chunk is sent as a
//! delta when worthwhile, without an extra round trip. Other chunks are compressed, unless they do not
//! shrink or the link is faster than compression. Control and gossip streams have priority
//! over chunks.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::compression::CompressionEffort;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::splice;
use cellfs_storage::splice::BASE_BYTES_MAX;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;

use super::entry::{for_each_batch, read_head};
use super::repeats::RepeatLimiter;
use super::{TransferContext, TransferService};
use crate::peers::limit_silence;
use crate::request::{RequestStreams, RequestTable};
use crate::transfer::scheduler::RequestClass;
use crate::transfer::scheduler::chunk_set::{ChunkAvailability, ChunkSet};
use crate::transfer::scheduler::upload_queue::{UploadQueue, UploadTicket};
use crate::transfer::wire::{
    ABSENT, AvailabilityQuery, BUSY, ChunkRequest, DeltaHeader, GIVEN, PACKED, SPLICED,
    write_availability,
};

/// While this many bytes are served in each [`LOAD_PERIOD`], compression would be the limit.
const FAST_BYTES: u64 = 8 << 20;
const LOAD_PERIOD: Duration = Duration::from_millis(100);
/// Width of the range of stream priorities per request class.
const BAND: u64 = 1 << 28;
/// The stream priority between the chunks for which a program waits, and all other chunks.
pub const PRIORITY_BELOW_READERS: i32 = -(1 << 28);

/// Limits concurrent uploads and queues the remaining requests.
#[derive(Debug, Default)]
pub(super) struct UploadLimiter {
    waiters: Mutex<UploadWaiters>,
    next: AtomicU64,
    /// When each of the latest chunks was served, and its size. Has at most [`FAST_BYTES`] and a chunk.
    recent: Mutex<(VecDeque<(Instant, u64)>, u64)>,
    /// The time of each member's latest request.
    asked_at: Mutex<HashMap<NodeId, Instant>>,
    repeats: Mutex<RepeatLimiter>,
}

#[derive(Debug, Default)]
struct UploadWaiters {
    queue: UploadQueue,
    waiting: HashMap<UploadTicket, oneshot::Sender<()>>,
}

/// A queued or running upload, released on drop.
struct UploadSlot<'a> {
    limiter: &'a UploadLimiter,
    peer: NodeId,
    ticket: UploadTicket,
}

impl Drop for UploadSlot<'_> {
    fn drop(&mut self) {
        let mut waiters = lock(&self.limiter.waiters);
        // A request cancelled after being woken still holds a running slot.
        if waiters.waiting.remove(&self.ticket).is_none() {
            waiters.queue.finish(self.peer);
        } else {
            waiters.queue.withdraw(self.peer, self.ticket);
        }
        waiters.wake_ready();
    }
}

impl UploadWaiters {
    fn wake_ready(&mut self) {
        while let Some(ticket) = self.queue.start_next() {
            if let Some(waits) = self.waiting.remove(&ticket) {
                // A cancelled request releases the slot on drop.
                let _is_heard = waits.send(());
            }
        }
    }
}

impl UploadLimiter {
    /// Counts a chunk. Returns whether chunks leave faster than they could be compressed.
    fn count_chunk(&self, len: u64, now: Instant) -> bool {
        let (chunks, bytes) = &mut *lock(&self.recent);
        chunks.push_back((now, len));
        *bytes += len;
        while let Some((at, len)) = chunks.front().copied()
            && (now.saturating_duration_since(at) > LOAD_PERIOD || *bytes - len >= FAST_BYTES)
        {
            chunks.pop_front();
            *bytes -= len;
        }
        *bytes >= FAST_BYTES
    }

    /// Waits for an upload slot. Returns `None` if the queue is full.
    async fn acquire(&self, peer: NodeId, class: RequestClass) -> Option<UploadSlot<'_>> {
        let ticket = self.next.fetch_add(1, Ordering::Relaxed);
        let (tell, called) = oneshot::channel();
        {
            let mut waiters = lock(&self.waiters);
            if !waiters.queue.enqueue(peer, class, ticket) {
                return None;
            }
            waiters.waiting.insert(ticket, tell);
            waiters.wake_ready();
        }
        let slot = UploadSlot {
            limiter: self,
            peer,
            ticket,
        };
        called.await.ok().map(|()| slot)
    }
}

impl TransferService {
    /// Returns whether a member has asked for content within this time.
    pub fn was_asked_by(&self, peer: NodeId, within: Duration) -> bool {
        lock(&self.shared.uploads.asked_at)
            .get(&peer)
            .is_some_and(|at| at.elapsed() < within)
    }

    /// Adds the handlers of the requests for chunks.
    pub fn serve_requests(&self, table: &mut RequestTable) {
        table.serve_streams(&self.shared, serve_availability);
        table.serve_streams(&self.shared, serve_chunk);
    }
}

pub(super) async fn serve_availability(
    shared: Arc<TransferContext>,
    peer: NodeId,
    ask: AvailabilityQuery,
    RequestStreams { to: mut reply, .. }: RequestStreams,
) -> io::Result<()> {
    lock(&shared.uploads.asked_at).insert(peer, Instant::now());
    if shared
        .peers
        .get()
        .is_some_and(|peers| peers.is_large_cell())
    {
        let names = ask
            .heads
            .iter()
            .map(|head| (ask.volume.clone(), Oid::from(*head)));
        shared
            .send(super::TransferMessage::WantedBy(peer, names.collect()))
            .await;
    }
    let work = tasks::spawn_blocking(move || {
        let mut out = Vec::new();
        for head in &ask.heads {
            let held = durable_chunks(&shared, &ask.volume, &Oid::from(*head));
            let held = ChunkAvailability::from_set(held.unwrap_or_default());
            write_availability(&mut out, &held);
        }
        out
    });
    let answer = work.await?;
    limit_silence(timeouts::TRANSFER, reply.write_all(&answer)).await??;
    reply.finish();
    Ok(())
}

/// Returns the chunks of a file that are durable locally.
fn durable_chunks(shared: &TransferContext, volume: &VolumeName, head: &Oid) -> Option<ChunkSet> {
    let objs = shared.storage.objects(volume)?;
    let chunks = shared.storage.chunks(volume)?;
    let head = read_head(&*objs, head).ok()?;
    let mut missing = Vec::new();
    let count = for_each_batch(&*objs, &head, |first, batch| {
        let number = |n: usize| first + u32::try_from(n).unwrap_or(0);
        let absent = chunks.missing_chunks(batch, batch.len());
        missing.extend(absent.into_iter().map(number));
        if let Some(u) = lock(&shared.unflushed).get(volume)
            && (u.since.is_some() || u.flushing.is_some())
        {
            for (n, p) in batch.iter().enumerate() {
                let is_flushing = u.flushing.as_ref().is_some_and(|f| f.contains(&p.id));
                if is_flushing || u.ids.contains(&p.id) {
                    missing.push(number(n));
                }
            }
        }
    });
    let mut held = ChunkSet::all(count.ok()?);
    for n in missing {
        held.remove(n);
    }
    Some(held)
}

/// Returns the stream priority: below non-chunk traffic, then by class, then in request order.
fn priority(class: RequestClass, ticket: UploadTicket) -> i32 {
    let below = 1 + class as u64 * BAND + ticket % BAND;
    i32::try_from(below).map_or(i32::MIN, |n| -n)
}

/// Sends what the requester lacks of a chunk.
pub(super) async fn serve_chunk(
    shared: Arc<TransferContext>,
    peer: NodeId,
    ask: ChunkRequest,
    RequestStreams { to: mut reply, .. }: RequestStreams,
) -> io::Result<()> {
    lock(&shared.uploads.asked_at).insert(peer, Instant::now());
    let id = ask.chunk();
    let class = ask.class();
    // In a cell of 200 members that is a minute, and in a small cell it is zero.
    let count_lasts = shared
        .peers
        .get()
        .map_or(Duration::ZERO, |peers| 60 * peers.gathering_time());
    let is_limited = class == RequestClass::Background && ask.offset == 0 && !count_lasts.is_zero();
    let may_send =
        || !is_limited || lock(&shared.uploads.repeats).admit(id, Instant::now(), count_lasts);
    let Some(slot) = shared
        .uploads
        .acquire(peer, class)
        .await
        .filter(|_| may_send())
    else {
        limit_silence(timeouts::TRANSFER, reply.write_all(&[BUSY])).await??;
        reply.finish();
        return Ok(());
    };
    let chunks = shared.storage.chunks(&ask.volume);
    let find = move || chunks.and_then(|store| Some((read(&store, &id)?, store)));
    let found = tasks::spawn_blocking(find).await?;
    let start = ask.offset as usize;
    let (head, body, skipped) = match found.filter(|(bytes, ..)| start <= bytes.len()) {
        None => (vec![ABSENT], Arc::default(), 0),
        Some((bytes, chunks)) => {
            let len_of = |body: &[u8]| u32::try_from(body.len()).map_err(io::Error::other);
            // Only a plain chunk can go on from an offset.
            let bases = if start == 0 { ask.bases() } else { Vec::new() };
            if let Some((used, delta)) = splice(&shared, chunks, bases, &bytes).await? {
                let len = len_of(&delta)?;
                let head = DeltaHeader { used, len }.encode();
                ([&[SPLICED], &head[..]].concat(), Arc::new(delta), 0)
            } else if let Some(frame) = compress(&shared, peer, start, &bytes).await? {
                let head = len_of(&frame)?.to_le_bytes();
                ([&[PACKED], &head[..]].concat(), Arc::new(frame), 0)
            } else {
                (vec![GIVEN], bytes, start)
            }
        }
    };
    reply.set_priority(priority(class, slot.ticket));
    let writing = async {
        reply.write_all(&head).await?;
        reply.write_all(&body[skipped..]).await
    };
    limit_silence(timeouts::TRANSFER, writing).await??;
    drop((slot, body));
    reply.finish_unless_cancelled().await;
    Ok(())
}

/// Compresses what the requester lacks of a chunk, if that saves time.
async fn compress(
    shared: &TransferContext,
    peer: NodeId,
    start: usize,
    chunk: &Arc<Vec<u8>>,
) -> io::Result<Option<Vec<u8>>> {
    let Some(peers) = shared.peers.get() else {
        return Ok(None);
    };
    let effort = peers.compression_effort(peer);
    let is_fast = shared
        .uploads
        .count_chunk(chunk.len() as u64, Instant::now());
    if is_fast && effort == CompressionEffort::Low {
        return Ok(None);
    }
    let _permit = shared.splicers.acquire().await.map_err(io::Error::other)?;
    let chunk = chunk.clone();
    let work = move || effort.compress_if_smaller(chunk.get(start..)?);
    Ok(tasks::spawn_blocking(work).await?)
}

/// Reads a chunk, if stored locally. Blocking.
fn read(chunks: &ChunkStore, id: &ChunkId) -> Option<Arc<Vec<u8>>> {
    let read = chunks.read(id).unwrap_or_else(|e| {
        tracing::warn!(chunk = %id, error = %e, "cannot read a chunk requested by a peer");
        None
    });
    read.map(Arc::new)
}

/// Encodes a chunk against the requester's delta bases that are stored locally. Returns a bit mask
/// of the bases used and the delta, or `None` if a delta saves too little.
async fn splice(
    shared: &TransferContext,
    chunks: Arc<ChunkStore>,
    bases: Vec<ChunkId>,
    chunk: &Arc<Vec<u8>>,
) -> io::Result<Option<(u8, Vec<u8>)>> {
    if bases.is_empty() {
        return Ok(None);
    }
    let permit = shared.splicers.acquire().await;
    let _permit = permit.map_err(io::Error::other)?;
    let chunk = chunk.clone();
    let work = tasks::spawn_blocking(move || {
        let mut used = 0;
        let mut base_bytes = Vec::new();
        for (n, id) in bases.into_iter().enumerate() {
            let found = read(&chunks, &id);
            if let Some(l) = found.filter(|l| base_bytes.len() + l.len() <= BASE_BYTES_MAX) {
                base_bytes.extend_from_slice(&l);
                used |= 1 << n;
            }
        }
        let most = splice::bytes_max(chunk.len());
        let made = (used != 0).then(|| splice::encode(&base_bytes, &chunk, most));
        made.flatten().map(|made| (used, made))
    });
    Ok(work.await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::scheduler::upload_queue::{QUEUED_PER_PEER_MAX, SERVED_PER_PEER_MAX};

    #[tokio::test]
    async fn cancelled_requests_release_their_slots() {
        let limiter = UploadLimiter::default();
        let peer = NodeId([1; 32]);
        for _ in 0..3 {
            let mut served = Vec::new();
            for _ in 0..SERVED_PER_PEER_MAX {
                served.push(
                    limiter
                        .acquire(peer, RequestClass::Background)
                        .await
                        .expect("room"),
                );
            }
            let mut waits: Vec<_> = (0..QUEUED_PER_PEER_MAX)
                .map(|_| Box::pin(limiter.acquire(peer, RequestClass::Background)))
                .collect();
            for w in &mut waits {
                assert!(futures::poll!(w).is_pending());
            }
            assert!(
                limiter.acquire(peer, RequestClass::Urgent).await.is_none(),
                "too many wait"
            );
            // Wake a waiter, then drop the waiter before the next poll.
            drop(served.pop());
            drop(waits);
            drop(served);
            let waiters = lock(&limiter.waiters);
            assert!(waiters.waiting.is_empty());
            assert!(waiters.queue.is_empty(), "{:?}", waiters.queue);
        }
    }

    #[test]
    fn only_a_fast_succession_of_chunks_counts_as_fast() {
        let limiter = UploadLimiter::default();
        let start = Instant::now();
        let count = |ms: u64| limiter.count_chunk(1 << 20, start + Duration::from_millis(ms));
        assert!((0..20).all(|n| !count(n * 20)));
        assert_eq!((0..20).filter(|n| count(1000 + n)).count(), 13);
        assert!(!count(2000));
    }

    #[test]
    fn priority_orders_by_class_then_arrival() {
        let order = [
            (RequestClass::Urgent, 0),
            (RequestClass::Urgent, 7),
            (RequestClass::Ahead, 1),
            (RequestClass::Background, 0),
            (RequestClass::Background, 99),
        ];
        let all = order.map(|(class, n)| priority(class, n));
        assert!(all.is_sorted_by(|a, b| a > b) && all[0] < 0, "{all:?}");
        assert!(all[1] > PRIORITY_BELOW_READERS && PRIORITY_BELOW_READERS > all[2]);
    }
}
