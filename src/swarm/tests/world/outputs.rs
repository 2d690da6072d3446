//! Feeds inputs to a simulated node, checks its outputs, and turns them into events.

use super::{What, World, index};
use crate::swarm::pieces::Pieces;
use crate::swarm::{Class, Input, Output, UNDER_WAY_BYTES_MAX, URGENT_BYTES_MAX, peer};

impl World {
    pub(super) fn give(&mut self, n: usize, input: Input) {
        if self.watch {
            eprintln!("{:>12} {n} <- {input:?}", self.now);
        }
        let now = self.now / 1000;
        let outputs = self.nodes[n].swarm.handle(input, now);
        let node = &mut self.nodes[n];
        let under_way = node.swarm.under_way();
        assert!(
            under_way <= UNDER_WAY_BYTES_MAX + URGENT_BYTES_MAX,
            "{under_way} under way"
        );
        node.seen.under_way_max = node.seen.under_way_max.max(under_way);
        for output in outputs {
            self.carry_out(n, output);
        }
    }

    fn carry_out(&mut self, n: usize, output: Output) {
        if self.watch {
            eprintln!("{:>12} {n} -> {output:?}", self.now);
        }
        let late = self.now + self.latency;
        match output {
            Output::AskHolds { peer, files } => {
                let (conn, up) = self.conn(n, index(peer));
                assert!(up, "query to a disconnected peer");
                self.push(late, index(peer), n, conn, What::Question(files));
            }
            Output::Ask {
                peer,
                file,
                piece,
                class,
            } => {
                let (conn, up) = self.conn(n, index(peer));
                assert!(up, "request to a disconnected peer");
                let node = &mut self.nodes[n];
                node.seen.asks += 1;
                let of = node.asked.entry((file, piece)).or_default();
                assert!(of.insert(index(peer)), "asked twice of one");
                let most = if class == Class::Urgent { 2 } else { 1 };
                assert!(of.len() <= most, "{class:?} asked of {of:?}");
                let here = node.store.get(&file).is_some_and(|s| s.has(piece));
                assert!(!here, "asked for what is here");
                let of_one = node.asked.values().filter(|o| o.contains(&index(peer)));
                assert!(of_one.count() <= peer::ASKS_MAX, "too much asked of one");
                self.push(
                    late,
                    index(peer),
                    n,
                    conn,
                    What::AskFor(file, piece, class as u8),
                );
            }
            Output::Cancel { peer, file, piece } => {
                let (conn, up) = self.conn(n, index(peer));
                self.nodes[n].seen.cancels += 1;
                if let Some(of) = self.nodes[n].asked.get_mut(&(file, piece)) {
                    of.remove(&index(peer));
                }
                if up {
                    self.push(late, index(peer), n, conn, What::Cancel(file, piece));
                }
            }
            Output::Ready(reader) => {
                if let Some((since, file, first)) = self.nodes[n].readers.remove(&reader) {
                    let here = self.nodes[n].store.get(&file).is_some_and(|s| s.has(first));
                    assert!(here, "ready, and not here");
                    let waited = self.now - since;
                    self.nodes[n].seen.waited.push(waited);
                }
            }
            Output::Done(file) => {
                let all = self.nodes[n].store.get(&file).is_some_and(Pieces::is_all);
                assert!(all, "done, and not all here");
                let now = self.now;
                self.nodes[n].seen.done_at.insert(file, now);
            }
            Output::Stuck(file, why) => {
                let now = self.now;
                self.nodes[n].seen.stuck.push((now, file, why));
            }
        }
    }
}
