//! Assigns chunk requests to peers, and handles timeouts.

use cellfs_base::timeouts;

use super::peer::ScheduledPeer;
use super::{
    ChunkScheduler, ChunkTask, DownloadId, IN_FLIGHT_BYTES_MAX, NodeId, QUERY_FILES_MAX,
    RequestClass, ScheduledFile, SchedulerOutput, StallReason, URGENT_BYTES_MAX,
};

/// Number of a reader's chunks requested as urgent at a time. The reader's further chunks are
/// treated as read-ahead.
const URGENT_CHUNKS: usize = 4;
/// Maximum number of urgent chunks across readers. Earlier deadlines go first.
const URGENT_CHUNKS_MAX: usize = 128;
/// Maximum number of read-ahead chunks per reader.
const AHEAD_CHUNKS: usize = 64;
/// A peer with outstanding requests is suspended after this much silence, and two round trips.
const SILENT_MS: u64 = timeouts::CHUNK_SOURCE.as_secs() * 1000;
/// A request overdue by this time is reassigned, if it was passed over or another peer is idle.
const LATE_MS: u64 = 30_000;
/// An urgent chunk is requested from a second peer after twice the expected time plus this slack.
const SLACK_MS: u64 = 50;
/// Minimum time gain for moving a request to an idle peer.
const STEAL_MS: u64 = 200;
/// An availability query counts as lost after this time, which exceeds the longest round trip.
const QUERY_TIMEOUT_MS: u64 = 2 * timeouts::ROUND_TRIP_MAX.as_secs() * 1000;
/// A stall is reported after this time.
const STUCK_MS: u64 = 2_000;
/// Query interval while a reader waits for a chunk without a known holder.
const URGENT_REQUERY_MS: u64 = 500;

impl ChunkScheduler {
    /// Issues as many queries and requests as the limits allow.
    pub(super) fn plan(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        if std::mem::take(&mut self.queries_due) {
            self.query_availability(now, out);
        }
        if !self.readers.is_empty() {
            self.pacer.note_reader(now);
            self.serve_readers(now, out);
        }
        self.pacer.refill(now);
        self.request_background(now, out);
        let is_running = |f: &ScheduledFile| f.is_paced && !f.requested.is_empty();
        self.pacer.has_requests = self.files.values().any(is_running);
    }

    /// Handles timeouts and periodic work.
    pub(super) fn tick(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        self.cancel_timed_out(now, out);
        self.readers.retain(|_, n| n.deadline > now);
        for f in self.files.values_mut() {
            f.update_rate(now);
            for (peer, h) in &mut f.holders {
                if h.asked_at.is_some_and(|at| at + QUERY_TIMEOUT_MS <= now) {
                    tracing::trace!(?peer, "availability query timed out");
                    h.asked_at = None;
                    h.next = now;
                }
            }
        }

        // Backoffs may have expired, so reconsider every peer.
        self.clear_exhausted();
        self.expedite_queries(now);
        self.widen_searches(now);
        self.query_availability(now, out);
        self.report_stalls(now, out);
        self.steal(now, out);
    }

    fn cancel_timed_out(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        let silent = |p: &ScheduledPeer| {
            !p.requests.is_empty() && p.last_active + SILENT_MS + 2 * p.rtt_ms() <= now
        };
        let all = self.peers.iter().filter(|(_, p)| silent(p));
        let silent: Vec<NodeId> = all.map(|(n, _)| *n).collect();
        for peer in silent {
            self.cancel_peer_requests(peer, out);
            if let Some(p) = self.peers.get_mut(&peer) {
                p.on_failure(now);
                p.suspend(now, SILENT_MS);
            }
        }

        let has_idle_holder = |(file, chunk): (DownloadId, u32)| {
            let mut idle = self.peers.iter().filter(|(_, p)| p.is_idle(now));
            idle.any(|(peer, _)| self.files.get(&file).is_some_and(|f| f.holds(*peer, chunk)))
        };
        let late = self.peers.iter().flat_map(|(&peer, p)| {
            let late = p.requests.iter().filter(|(chunk, a)| {
                // Requests that leave close together may reach the peer in any order.
                let was_passed_over = a.at + SILENT_MS + 2 * p.rtt_ms() < p.latest_ended;
                a.due + LATE_MS <= now && (was_passed_over || has_idle_holder(**chunk))
            });
            late.map(move |(&(file, chunk), _)| ChunkTask { peer, file, chunk })
        });
        for task in late.collect::<Vec<_>>() {
            self.cancel(task, out);
            if let Some(p) = self.peers.get_mut(&task.peer) {
                p.on_failure(now);
            }
        }
    }

    /// Shortens the query interval for files where a reader waits for a chunk without a known
    /// holder.
    fn expedite_queries(&mut self, now: u64) {
        for n in self.readers.values() {
            if let Some(f) = self.files.get_mut(&n.file)
                && let Some(first) = f.missing.next(n.chunks.start)
                && !f.holders.values().any(|h| h.held.has(first))
            {
                for h in f.holders.values_mut() {
                    h.next = h.next.min(now + URGENT_REQUERY_MS);
                }
            }
        }
    }

    fn query_availability(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        for (&peer, _) in self.peers.iter().filter(|(_, p)| p.is_available(now)) {
            let mut files = Vec::new();
            for (file, f) in &mut self.files {
                let is_left_out = self.unlinked.contains(&peer) && !f.holders.contains_key(&peer);
                if is_left_out || f.missing.is_empty() || files.len() == QUERY_FILES_MAX {
                    continue;
                }
                let h = f.holders.entry(peer).or_default();
                let is_whole = h.held == super::ChunkAvailability::Whole;
                if !is_whole && h.asked_at.is_none() && h.next <= now {
                    h.asked_at = Some(now);
                    files.push(*file);
                }
            }
            if !files.is_empty() {
                out.push(SchedulerOutput::QueryAvailability { peer, files });
            }
        }
    }

    fn serve_readers(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        let mut order: Vec<_> = self.readers.iter().map(|(r, n)| (n.deadline, *r)).collect();
        order.sort_unstable();
        let mut left = URGENT_CHUNKS_MAX;
        for (deadline, reader) in &order {
            let Some((file, chunks)) = self.urgent_chunks(*reader, now) else {
                continue;
            };
            for chunk in chunks.into_iter().take(left) {
                left -= 1;
                self.expedite(file, chunk, *deadline, now, out);
            }
        }
        for (_, reader) in &order {
            let Some((file, chunks)) = self.read_ahead_chunks(*reader, now) else {
                continue;
            };
            for chunk in chunks {
                let class = RequestClass::Ahead;
                let Some(task) = self.fastest_peer(file, chunk, class, None, now) else {
                    break;
                };
                self.request_chunk(task, class, now, out);
            }
        }
    }

    fn urgent_chunks(&self, reader: u64, now: u64) -> Option<(DownloadId, Vec<u32>)> {
        let n = self.readers.get(&reader)?;
        let f = self
            .files
            .get(&n.file)
            .filter(|f| f.reads_paused_until <= now)?;
        let wanted = f.missing.iter_in(&n.chunks).take(URGENT_CHUNKS);
        Some((n.file, wanted.collect()))
    }

    /// Returns a reader's unrequested chunks after the urgent chunks.
    fn read_ahead_chunks(&self, reader: u64, now: u64) -> Option<(DownloadId, Vec<u32>)> {
        let n = self.readers.get(&reader)?;
        let f = self
            .files
            .get(&n.file)
            .filter(|f| f.reads_paused_until <= now)?;
        let rest = f.missing.iter_in(&n.chunks).skip(URGENT_CHUNKS);
        let open = rest.chain(f.missing.iter_in(&n.ahead)).take(AHEAD_CHUNKS);
        Some((n.file, open.filter(|p| f.needs_request(*p)).collect()))
    }

    /// Requests an urgent chunk, or speeds up the existing request.
    fn expedite(
        &mut self,
        file: DownloadId,
        chunk: u32,
        deadline: u64,
        now: u64,
        out: &mut Vec<SchedulerOutput>,
    ) {
        let urgent = RequestClass::Urgent;
        let Some(asked) = self.requested_from.get(&(file, chunk)) else {
            if let Some(best) = self.fastest_peer(file, chunk, urgent, None, now) {
                self.request_chunk(best, urgent, now, out);
            }
            return;
        };
        // A chunk that is requested from two peers is left alone.
        let [peer] = asked[..] else {
            return;
        };
        let Some(p) = self.peers.get(&peer) else {
            return;
        };
        let Some(request) = p.requests.get(&(file, chunk)).copied() else {
            return;
        };
        let task = ChunkTask { peer, file, chunk };
        if request.class == urgent {
            let expected = request.due.saturating_sub(request.at);
            let is_late = now > request.due + expected + SLACK_MS;
            let is_near_deadline = deadline < now + 2 * expected && now > request.due;
            if is_late || is_near_deadline {
                self.hedge_request(task, now, out);
            }
            return;
        }

        let ahead = p.ahead_of(&request);
        if ahead == 0 {
            // The peer is already sending the chunk.
            if now > request.due + SLACK_MS {
                self.hedge_request(task, now, out);
            }
            return;
        }

        // The request is queued with a lower priority. Reissue it as urgent if that is clearly faster.
        let will_take = p.transfer_ms(ahead + u64::from(request.len));
        if let Some(best) = self.fastest_peer(file, chunk, urgent, None, now)
            && 2 * self.peers[&best.peer].expected_ms(request.len, urgent) + SLACK_MS < will_take
        {
            self.cancel(task, out);
            self.request_chunk(best, urgent, now, out);
        }
    }

    /// Requests a late chunk from a second peer, within the budget. Unlimited duplicates would
    /// worsen general congestion.
    fn hedge_request(&mut self, late: ChunkTask, now: u64, out: &mut Vec<SchedulerOutput>) {
        let ChunkTask { peer, file, chunk } = late;
        let len: u64 = self.files.get(&file).map_or(0, |f| f.len_of(chunk)).into();
        if self.hedge_budget >= len
            && let Some(other) =
                self.fastest_peer(file, chunk, RequestClass::Urgent, Some(peer), now)
        {
            self.hedge_budget -= len;
            self.request_chunk(other, RequestClass::Urgent, now, out);
        }
    }

    /// Returns the available holder expected to deliver a chunk soonest.
    fn fastest_peer(
        &self,
        file: DownloadId,
        chunk: u32,
        class: RequestClass,
        except: Option<NodeId>,
        now: u64,
    ) -> Option<ChunkTask> {
        let f = self.files.get(&file)?;
        let len = f.len_of(chunk);
        let most = match class {
            RequestClass::Urgent => IN_FLIGHT_BYTES_MAX + URGENT_BYTES_MAX,
            _ => IN_FLIGHT_BYTES_MAX,
        };
        if self.in_flight + u64::from(len) > most {
            return None;
        }

        let may = self.peers.iter().filter(|(n, p)| {
            Some(**n) != except
                && p.is_available(now)
                && p.has_capacity(len, class)
                && f.holds(**n, chunk)
        });
        let soonest = may.min_by_key(|(_, p)| p.expected_ms(len, class));
        soonest.map(|(&peer, _)| ChunkTask { peer, file, chunk })
    }

    fn request_chunk(
        &mut self,
        task: ChunkTask,
        class: RequestClass,
        now: u64,
        out: &mut Vec<SchedulerOutput>,
    ) {
        let ChunkTask { peer, file, chunk } = task;
        let (Some(p), Some(f)) = (self.peers.get_mut(&peer), self.files.get_mut(&file)) else {
            return;
        };
        let len = f.len_of(chunk);
        p.add_request(task, len, class, now);
        f.requested.insert(chunk);
        self.in_flight += u64::from(len);
        let asked = self.requested_from.entry((file, chunk)).or_default();
        asked.push(peer);
        out.push(SchedulerOutput::Request(task, class));
    }

    /// Fills the peers' windows with background requests, round-robin.
    fn request_background(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        let may = |p: &ScheduledPeer| p.is_available(now) && !p.is_exhausted;
        let up = self.peers.iter().filter(|(_, p)| may(p)).map(|(n, _)| *n);
        let mut peers: Vec<NodeId> = up.collect();
        if peers.len() > 1 {
            let first = self.next_random() as usize % peers.len();
            peers.rotate_left(first);
        }
        while !peers.is_empty() {
            peers.retain(|peer| {
                let Some(task) = self.next_background_chunk(*peer, now) else {
                    return false;
                };
                self.request_chunk(task, RequestClass::Background, now, out);
                true
            });
        }
    }

    /// Returns the next background chunk for a peer, if the window has capacity.
    fn next_background_chunk(&mut self, peer: NodeId, now: u64) -> Option<ChunkTask> {
        let random = self.next_random();
        let is_open = self.pacer.is_open();
        let is_due =
            |f: &ScheduledFile| f.keep && f.paused_until <= now && (is_open || !f.is_paced);
        let p = self.peers.get_mut(&peer)?;
        let current_run = p.run.and_then(|(file, chunk, left)| {
            let f = self.files.get(&file)?;
            let good = left > 0 && is_due(f);
            (good && f.needs_request(chunk) && f.holds(peer, chunk)).then_some((file, chunk, left))
        });
        let found = current_run.or_else(|| {
            let mut kept = self.files.iter().filter(|(_, f)| is_due(f));
            kept.find_map(|(file, f)| {
                let run = f.rarest(peer, random)?;
                Some((*file, run.first_chunk, run.count))
            })
        });
        let Some((file, chunk, left)) = found else {
            p.is_exhausted = true;
            p.run = None;
            return None;
        };
        p.run = Some((file, chunk, left));
        let len = self.files.get(&file)?.len_of(chunk);
        let fits = self.in_flight + u64::from(len) <= IN_FLIGHT_BYTES_MAX;
        if !fits || !p.has_capacity(len, RequestClass::Background) {
            return None;
        }
        p.run = Some((file, chunk + 1, left - 1));
        if self.files.get(&file)?.is_paced {
            self.pacer.spend(len);
        }
        Some(ChunkTask { peer, file, chunk })
    }

    /// Moves requests queued at slow peers to idle peers, to speed up the end of a download. A
    /// chunk in transmission moves only if the transfer has stalled.
    fn steal(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        // In a large cell nearly all peers are idle, so a pass over all of them for each would fill a core.
        let busy = self.peers.iter().filter(|(_, p)| !p.requests.is_empty());
        let busy: Vec<NodeId> = busy.map(|(peer, _)| *peer).collect();
        let idle = self.peers.iter().filter(|(_, p)| p.is_idle(now));
        let thieves = idle
            .map(|(peer, _)| *peer)
            .filter(|peer| self.files.values().any(|f| f.holders.contains_key(peer)));
        for peer in thieves.collect::<Vec<_>>() {
            if let Some(slow) = self.find_request_to_steal(peer, &busy, now) {
                self.cancel(slow, out);
                let task = ChunkTask { peer, ..slow };
                self.request_chunk(task, RequestClass::Background, now, out);
            }
        }
    }

    fn find_request_to_steal(&self, thief: NodeId, busy: &[NodeId], now: u64) -> Option<ChunkTask> {
        let t = self.peers.get(&thief)?;
        let mut best: Option<(u64, ChunkTask)> = None;
        for (&peer, p) in busy
            .iter()
            .filter_map(|peer| self.peers.get_key_value(peer))
        {
            let last = p.requests.iter().max_by_key(|(_, a)| (a.class, a.number));
            let last = last.filter(|(_, a)| a.class == RequestClass::Background);
            let Some((&(file, chunk), request)) = last else {
                continue;
            };
            let first = p.requests.values().map(|a| (a.class, a.number)).min();
            let is_sent_now = first == Some((request.class, request.number));
            let is_stalled = p.last_active + STEAL_MS < now && request.due + STEAL_MS < now;
            let asked = self.requested_from.get(&(file, chunk)).map_or(0, Vec::len);
            let can = self.files.get(&file).is_some_and(|f| f.holds(thief, chunk));
            if (is_sent_now && !is_stalled) || asked != 1 || !can {
                continue;
            }
            let queued_ms = p.transfer_ms(p.ahead_of(request) + u64::from(request.len));
            // A request that is overdue is expected to take that much longer again.
            let current_ms = queued_ms + now.saturating_sub(request.due);
            let thief_ms = t.expected_ms(request.len, RequestClass::Background);
            if current_ms > 2 * thief_ms + STEAL_MS
                && best.is_none_or(|(most, _)| current_ms > most)
            {
                best = Some((current_ms, ChunkTask { peer, file, chunk }));
            }
        }
        best.map(|(_, what)| what)
    }

    fn report_stalls(&mut self, now: u64, out: &mut Vec<SchedulerOutput>) {
        let mut found = Vec::new();
        for (file, f) in &self.files {
            let is_wanted = f.keep || self.readers.values().any(|n| n.file == *file);
            let is_idle = is_wanted && !f.missing.is_empty() && f.requested.is_empty();
            let why = is_idle.then(|| self.stall_reason(f, now)).flatten();
            found.push((*file, why));
        }
        for (file, why) in found {
            let Some(f) = self.files.get_mut(&file) else {
                continue;
            };
            let Some(why) = why else {
                f.stuck_since = None;
                f.stuck_reported = false;
                continue;
            };
            let since = *f.stuck_since.get_or_insert(now);
            if since + STUCK_MS <= now && !f.stuck_reported {
                f.stuck_reported = true;
                out.push(SchedulerOutput::Stuck(file, why));
            }
        }
    }

    /// Returns why no missing chunk can be requested, or `None` if a peer is available.
    pub(super) fn stall_reason(&self, f: &ScheduledFile, now: u64) -> Option<StallReason> {
        if f.paused_until > now {
            return Some(StallReason::Disk);
        }
        let mut up = self.peers.iter().filter(|(_, p)| p.up).peekable();
        if up.peek().is_none() {
            return Some(StallReason::NoPeer);
        }

        let is_unknown = |peer: &NodeId| {
            f.holders
                .get(peer)
                .map_or_else(|| !self.unlinked.contains(peer), |holder| !holder.is_known)
        };
        let lack = if up.clone().any(|(peer, _)| is_unknown(peer)) {
            StallReason::Unanswered
        } else {
            StallReason::NoHolder
        };
        let mut holders = up.filter(|(n, _)| f.can_supply(**n)).peekable();
        if holders.peek().is_none() {
            return (!self.is_searching(f)).then_some(lack);
        }
        let is_served = holders.any(|(_, p)| p.is_available(now));
        (!is_served).then_some(StallReason::HoldersSuspended)
    }
}
