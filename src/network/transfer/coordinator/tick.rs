//! The periodic work of the transfer task: tracks peers, ends overdue waits, closes idle files,
//! flushes received chunks, and publishes the status.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::lock;

use super::{
    FLUSH_AFTER, FLUSH_BYTES, IDLE_TIMEOUT_MS, TICK, TransferCoordinator, describe_stall, refuse,
};
use crate::peers::PeerNetwork;
use crate::transfer::scheduler::{DownloadId, SchedulerInput};
use crate::transfer::{DownloadStatus, FileDownloadStatus, TransferMessage};

impl TransferCoordinator<'_> {
    pub(super) fn tick(&mut self) {
        let Some(peers) = self.shared.peers.get().cloned() else {
            return;
        };
        if self.peers_due <= Instant::now() {
            self.peers_due = Instant::now() + peers.gathering_time() / 2;
            self.follow_peers(&peers);
        }

        let alive = std::mem::take(&mut *lock(&self.shared.alive));
        for peer in alive {
            self.dispatch(SchedulerInput::Alive(peer));
            self.extend_waits(peer);
        }
        self.expire_readers();
        self.dispatch(SchedulerInput::Tick);
        self.tasks.retain(|_, t| !t.is_finished());
        self.close_idle();
        self.start_queued();
        self.gather_small_files();
        self.finalize_next();
        self.flush();
        self.publish_status();
    }

    /// A tick is a pass over all members, so a large cell has fewer ticks unless a reader waits.
    pub(super) fn choose_tick_pause(&self) -> Duration {
        let peers = self.shared.peers.get().filter(|_| self.readers.is_empty());
        let share = if self.tasks.is_empty() { 2 } else { 4 };
        peers.map_or(TICK, |peers| TICK.max(peers.gathering_time() / share))
    }

    /// Tells the scheduler which members have come or gone.
    fn follow_peers(&mut self, peers: &PeerNetwork) {
        let up: BTreeSet<NodeId> = peers.connected().into_iter().map(|(n, _)| n).collect();
        self.scheduler.set_unlinked(peers.list_on_demand());
        let before = std::mem::replace(&mut self.connected, up.clone());
        for peer in before.difference(&up) {
            self.dispatch(SchedulerInput::Down(*peer));
        }
        for peer in up.difference(&before) {
            self.dispatch(SchedulerInput::Up(*peer));
        }
    }

    /// Whether ticks have nothing to do until the next message arrives.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
            && self.loading.is_empty()
            && self.small_files.count() == 0
            && self.queue.is_empty()
            && self.finalize_at.is_empty()
            && self.tasks.is_empty()
            && self.waiting.is_empty()
            && lock(&self.shared.unflushed)
                .values()
                .all(|u| u.since.is_none())
    }

    /// Starts the time again for the readers of files that `peer` is asked for, because it is sending.
    fn extend_waits(&mut self, peer: NodeId) {
        let files = self.scheduler.files_requested_from(peer);
        let now = self.now();
        for waiting in self
            .waiting
            .values()
            .filter(|reader| files.contains(&reader.file))
        {
            let silence_max = waiting.fetch.silence_max;
            *lock(&waiting.fetch.deadline) = Instant::now() + silence_max;
            let silence_ms = u64::try_from(silence_max.as_millis()).unwrap_or(u64::MAX);
            for reader in &waiting.readers {
                self.scheduler
                    .postpone(*reader, now.saturating_add(silence_ms));
            }
        }
    }

    fn expire_readers(&mut self) {
        let now = Instant::now();
        for read in self.take_reads(|read| *lock(&read.fetch.deadline) <= now) {
            for reader in &read.readers {
                self.dispatch(SchedulerInput::CancelReader(*reader));
            }
            let why = self.scheduler.explain_stall(read.file, self.now());
            refuse(
                &read.fetch,
                why.map_or("the download timed out", describe_stall),
            );
        }
    }

    fn close_idle(&mut self) {
        let now = self.now();
        let busy: HashSet<DownloadId> = self.waiting.values().map(|w| w.file).collect();
        let mut gone = Vec::new();
        for (file, o) in &mut self.open {
            if o.keep || o.is_finishing || busy.contains(file) {
                o.idle_since = None;
            } else if *o.idle_since.get_or_insert(now) + IDLE_TIMEOUT_MS <= now {
                gone.push(*file);
            }
        }
        for file in gone {
            self.close(file);
        }
    }

    /// Starts a flush for volumes whose unflushed chunks exceed the age or size limit.
    fn flush(&mut self) {
        let mut due = Vec::new();
        for (volume, u) in &mut *lock(&self.shared.unflushed) {
            let is_old = u.since.is_some_and(|s| s.elapsed() >= FLUSH_AFTER);
            if u.flushing.is_none() && (is_old || u.bytes >= FLUSH_BYTES) {
                u.flushing = Some(std::mem::take(&mut u.ids));
                u.bytes = 0;
                u.since = None;
                due.push(volume.clone());
            }
        }
        for volume in due {
            let name = volume.clone();
            self.shared.spawn_work(
                move |shared| shared.flush(&name),
                |ok| TransferMessage::Flushed(volume, ok == Some(true)),
            );
        }
    }

    pub(super) fn on_flushed(&mut self, volume: &VolumeName, ok: bool) {
        if let Some(u) = lock(&self.shared.unflushed).get_mut(volume) {
            u.flushing = None;
        }
        if ok {
            return;
        }
        // A failed flush may lose chunks. Reload the volume's files to find the missing chunks.
        let of = self.open.iter().filter(|(_, o)| o.entry.name.0 == *volume);
        for file in of.map(|(file, _)| *file).collect::<Vec<_>>() {
            self.postpone(file);
        }
    }

    pub(super) fn publish_status(&mut self) {
        let now = self.now();
        let starting = self
            .loading
            .keys()
            .filter(|key| self.orders.wanted.contains_key(key));
        let mut s = DownloadStatus {
            files: self.open.len() as u64,
            waiting: (self.queue.len() + starting.count() + self.small_files.count()) as u64,
            bytes_done: self.shared.received_bytes.load(Ordering::Relaxed),
            ..DownloadStatus::default()
        };
        let mut causes = Vec::new();
        for (file, o) in &self.open {
            let Some(p) = self.scheduler.progress(*file, now) else {
                continue;
            };
            if o.keep {
                s.bytes_left += p.left;
                causes.extend(p.stuck);
            }
            s.downloads.push(FileDownloadStatus {
                volume: o.entry.name.0.clone(),
                head: o.entry.name.1,
                total: p.total,
                left: p.left,
                rate: p.rate,
                stuck: p.stuck.map(describe_stall),
            });
            if let Some(why) = p.stuck.filter(|_| o.was_stuck).map(describe_stall) {
                let (volume, head) = &o.entry.name;
                s.stuck.push(format!(
                    "volume {volume}, incomplete large file {}: {why}",
                    head.to_hex_with_len(10)
                ));
            }
        }

        let stall = self.stall.observe(causes.into_iter(), now);
        let stall = stall.filter(|_| !self.orders.wanted.is_empty());
        s.stall = stall.map(|(time, why)| (time, describe_stall(why)));
        for p in self.scheduler.peer_stats() {
            let rate = if p.in_flight > 0 { p.rate } else { 0 };
            s.rate += rate;
            s.from
                .extend((p.bytes > 0).then_some((p.peer, p.bytes, rate)));
        }
        *lock(&self.shared.status) = s;
    }
}
