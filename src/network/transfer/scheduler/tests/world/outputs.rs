//! Feeds inputs to a simulated node, checks its outputs, and turns them into events.

use super::{SchedulerSim, SchedulerSimEventKind, index};
use crate::transfer::scheduler::chunk_set::ChunkSet;
use crate::transfer::scheduler::{
    ChunkTask, IN_FLIGHT_BYTES_MAX, RequestClass, SchedulerInput, SchedulerOutput,
    URGENT_BYTES_MAX, peer,
};

impl SchedulerSim {
    pub(super) fn dispatch(&mut self, n: usize, input: SchedulerInput) {
        if self.watch {
            eprintln!("{:>12} {n} <- {input:?}", self.now);
        }
        let now = self.now / 1000;
        let outputs = self.nodes[n].scheduler.handle(input, now);
        let node = &mut self.nodes[n];
        let under_way = node.scheduler.in_flight;
        assert!(
            under_way <= IN_FLIGHT_BYTES_MAX + URGENT_BYTES_MAX,
            "{under_way} under way"
        );
        node.stats.under_way_max = node.stats.under_way_max.max(under_way);
        for output in outputs {
            self.execute(n, output);
        }
    }

    fn execute(&mut self, n: usize, output: SchedulerOutput) {
        if self.watch {
            eprintln!("{:>12} {n} -> {output:?}", self.now);
        }
        let late = self.now + self.latency;
        match output {
            SchedulerOutput::QueryAvailability { peer, files } => {
                let (conn, up) = self.conn(n, index(peer));
                assert!(up, "query to a disconnected peer");
                self.push(
                    late,
                    index(peer),
                    n,
                    conn,
                    SchedulerSimEventKind::Question(files),
                );
            }
            SchedulerOutput::Request(
                ChunkTask {
                    peer,
                    file,
                    chunk: piece,
                },
                class,
            ) => {
                let (conn, up) = self.conn(n, index(peer));
                assert!(up, "request to a disconnected peer");
                let node = &mut self.nodes[n];
                node.stats.asks += 1;
                let of = node.asked.entry((file, piece)).or_default();
                assert!(of.insert(index(peer)), "asked twice of one");
                let most = if class == RequestClass::Urgent { 2 } else { 1 };
                assert!(of.len() <= most, "{class:?} asked of {of:?}");
                let here = node.store.get(&file).is_some_and(|s| s.has(piece));
                assert!(!here, "asked for what is here");
                let of_one = node.asked.values().filter(|o| o.contains(&index(peer)));
                assert!(
                    of_one.count() <= peer::REQUESTS_MAX,
                    "too much asked of one"
                );
                self.push(
                    late,
                    index(peer),
                    n,
                    conn,
                    SchedulerSimEventKind::AskFor(file, piece, class as u8),
                );
            }
            SchedulerOutput::Cancel(ChunkTask {
                peer,
                file,
                chunk: piece,
            }) => {
                let (conn, up) = self.conn(n, index(peer));
                self.nodes[n].stats.cancels += 1;
                if let Some(of) = self.nodes[n].asked.get_mut(&(file, piece)) {
                    of.remove(&index(peer));
                }
                if up {
                    self.push(
                        late,
                        index(peer),
                        n,
                        conn,
                        SchedulerSimEventKind::Cancel(file, piece),
                    );
                }
            }
            SchedulerOutput::Ready(reader) => {
                if let Some((since, file, first)) = self.nodes[n].readers.remove(&reader) {
                    let here = self.nodes[n].store.get(&file).is_some_and(|s| s.has(first));
                    assert!(here, "ready, and not here");
                    let waited = self.now - since;
                    self.nodes[n].stats.waited.push(waited);
                }
            }
            SchedulerOutput::Done(file) => {
                let all = self.nodes[n].store.get(&file).is_some_and(ChunkSet::is_all);
                assert!(all, "done, and not all here");
                let now = self.now;
                self.nodes[n].stats.done_at.insert(file, now);
            }
            SchedulerOutput::Stuck(file, why) => {
                let now = self.now;
                self.nodes[n].stats.stuck.push((now, file, why));
            }
        }
    }
}
