//! The simulated uplink of a node: queues requests by class and sends at the link's bandwidth.

use std::collections::VecDeque;

use super::{SchedulerSim, SchedulerSimEventKind, SimUpload, SimUploadQueue, UploadBehavior};
use crate::transfer::scheduler::{DownloadId, RequestClass};

/// Bytes sent before the uplink is rescheduled.
const QUANTUM: u32 = 64 << 10;

fn class_of(n: u8) -> RequestClass {
    match n {
        0 => RequestClass::Urgent,
        1 => RequestClass::Ahead,
        _ => RequestClass::Background,
    }
}

impl SchedulerSim {
    /// Starts the next upload if the uplink is idle.
    pub(super) fn pump(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if node.sending.is_some() || !node.alive {
            return;
        }
        let last = node.last_client;
        let lines = node.queue.iter().filter_map(|(client, line)| {
            let (class, _) = line.iter().find(|(_, q)| !q.is_empty())?;
            Some((*class, *client <= last, *client))
        });
        let Some((class, _, client)) = lines.min() else {
            return;
        };
        let q = node.queue.get_mut(&client).and_then(|l| l.get_mut(&class));
        let Some((file, piece, sent)) = q.and_then(VecDeque::pop_front) else {
            return;
        };
        node.last_client = client;
        node.sending = Some(SimUpload {
            client,
            class,
            file,
            chunk: piece,
            sent,
        });
        self.send_quantum(n);
    }

    fn send_quantum(&mut self, n: usize) {
        let node = &self.nodes[n];
        let Some(s) = &node.sending else { return };
        let len = self.files[&s.file][s.chunk as usize];
        let part = QUANTUM.min(len - s.sent);
        let at = self.now + (u64::from(part) * 1000).div_ceil(node.up);
        self.push(at, n, n, node.life, SchedulerSimEventKind::Quantum);
    }

    pub(super) fn quantum(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(s) = &mut node.sending else {
            self.pump(n);
            return;
        };
        let len = self.files[&s.file][s.chunk as usize];
        let part = QUANTUM.min(len - s.sent);
        s.sent += part;
        node.stats.sent += u64::from(part);
        let client = s.client;
        let file = s.file;
        let piece = s.chunk;
        let is_all = s.sent == len;
        let lies = match node.behavior {
            UploadBehavior::Lies(n) => self.rng.one_in(n),
            _ => false,
        };
        let (conn, _) = self.conn(n, client);
        let there = &mut self.nodes[client];
        let begins = there.down_free.max(self.now + self.latency);
        there.down_free = begins + (u64::from(part) * 1000).div_ceil(there.down);
        let at = there.down_free;
        if is_all {
            self.nodes[n].sending = None;
            self.push(
                at,
                client,
                n,
                conn,
                SchedulerSimEventKind::Chunk(file, piece, !lies, part),
            );
            self.pump(n);
        } else {
            self.push(at, client, n, conn, SchedulerSimEventKind::Bytes(part));
            // Urgent requests preempt a chunk in progress.
            let node = &mut self.nodes[n];
            let has_urgent =
                |l: &SimUploadQueue| l.get(&RequestClass::Urgent).is_some_and(|q| !q.is_empty());
            if node.queue.values().any(has_urgent)
                && let Some(s) = node.sending.take()
            {
                let line = node.queue.entry(s.client).or_default();
                let rest = line.entry(s.class).or_default();
                rest.push_front((s.file, s.chunk, s.sent));
                self.pump(n);
            } else {
                self.send_quantum(n);
            }
        }
    }

    pub(super) fn queue(&mut self, n: usize, from: usize, file: DownloadId, piece: u32, class: u8) {
        let line = self.nodes[n].queue.entry(from).or_default();
        let of_class = line.entry(class_of(class)).or_default();
        of_class.push_back((file, piece, 0));
        self.pump(n);
    }
}
