//! Widens the search for a file to peers that have no link yet.
//!
//! In a large cell, a query to every peer would link every node to every other. Content usually spreads along the
//! existing links, so a file asks other peers only while it starves: ever more of them, and fast if a reader waits.
//!
//! Dials cost bandwidth and processor time, whose lack makes more files starve. A background search therefore waits
//! for the answers of the peers that it has asked, and slows down once the content is on its way. That is so if a peer
//! has a part of the file, or if most neighbours want the file too.

use std::collections::BTreeSet;

use super::{ChunkAvailability, ChunkScheduler, DownloadId, NodeId, ScheduledFile};

/// The number of asked peers doubles in this time while a reader lacks a holder.
const READER_DOUBLING_MS: u64 = 100;
/// The same for a background download.
const DOUBLING_MS: u64 = 5_000;
/// The same while a peer has a part of the file, and so probably gets more.
const SPREADING_DOUBLING_MS: u64 = 30_000;
/// While content is on its way, a starving file asks one of its neighbours again after this time.
const POLL_MS: u64 = 1_500;
/// More than any cell needs.
const DOUBLINGS_MAX: u64 = 16;
const MICRO: u64 = 1_000_000;

impl ChunkScheduler {
    /// Sets the connected peers for which a query must first make a link.
    pub(crate) fn set_unlinked(&mut self, peers: BTreeSet<NodeId>) {
        self.unlinked = peers;
    }

    /// Records that a peer has asked this node for a file.
    pub(crate) fn note_wanted_by(&mut self, peer: NodeId, file: DownloadId) {
        if let Some(file) = self.files.get_mut(&file) {
            file.search.wanted_by.insert(peer);
        }
    }

    /// Lets each starving file query further peers.
    pub(super) fn widen_searches(&mut self, now: u64) {
        if self.unlinked.is_empty() {
            return;
        }
        for id in self.files.keys().copied().collect::<Vec<_>>() {
            let doubling_ms = self.judge_starvation(id, now);
            let random = self.next_random() as usize;
            let first = random % self.unlinked.len();
            let Some(file) = self.files.get_mut(&id) else {
                continue;
            };
            let elapsed = now - std::mem::replace(&mut file.search.checked_at, now).min(now);
            let Some(doubling_ms) = doubling_ms else {
                continue;
            };
            if doubling_ms == SPREADING_DOUBLING_MS && file.search.polled_at + POLL_MS <= now {
                file.search.polled_at = now;
                let holders = file.holders.iter_mut();
                let linked = holders.filter(|&(peer, _)| !self.unlinked.contains(peer));
                let mut linked = Vec::from_iter(linked.map(|(_, holder)| holder));
                if let Some(chosen) = random.checked_rem(linked.len()) {
                    linked[chosen].next = linked[chosen].next.min(now);
                }
            }
            let doublings_before = file.search.microdoublings / MICRO;
            file.search.microdoublings += elapsed * MICRO / doubling_ms;
            let doublings = file.search.microdoublings / MICRO;
            let due = (1 << doublings.min(DOUBLINGS_MAX)) - 1;
            if doublings_before < doublings.min(DOUBLINGS_MAX) {
                // A peer that had nothing may have chunks by now, and needs no dial.
                let linked = file
                    .holders
                    .iter_mut()
                    .filter(|&(peer, _)| !self.unlinked.contains(peer));
                linked.for_each(|(_, holder)| holder.next = holder.next.min(now));
            }
            let peers = self.unlinked.iter().cycle().skip(first);
            for peer in peers.take(self.unlinked.len()) {
                if file.search.asked < due && !file.holders.contains_key(peer) {
                    file.holders.entry(*peer).or_default();
                    file.search.asked += 1;
                }
            }
        }
    }

    /// Returns the time in which the search for a file doubles, or `None` if the file does not starve.
    fn judge_starvation(&self, id: DownloadId, now: u64) -> Option<u64> {
        let file = self.files.get(&id)?;
        let readers = self
            .readers
            .values()
            .filter(|reader| reader.file == id && !reader.is_ready);
        let mut awaited = readers.filter_map(|reader| file.missing.next(reader.chunks.start));
        if awaited.any(|chunk| !file.holders.values().any(|holder| holder.held.has(chunk))) {
            return Some(READER_DOUBLING_MS);
        }

        let mut ready = self
            .peers
            .iter()
            .filter(|(_, state)| state.is_available(now));
        let mut holders = file.holders.values();
        let awaits_answer = holders
            .clone()
            .any(|holder| holder.asked_at.is_some() && !holder.is_known);
        let is_linked = |peer: &&NodeId| !self.unlinked.contains(*peer);
        let neighbours = file.holders.keys().filter(is_linked).count();
        let is_popular = 2 * file.search.wanted_by.iter().filter(is_linked).count() > neighbours;
        let has_part = holders.any(|holder| matches!(holder.held, ChunkAvailability::Some(_)));
        let doubling_ms = if is_popular || has_part {
            SPREADING_DOUBLING_MS
        } else {
            DOUBLING_MS
        };
        let starves = file.keep && !ready.any(|(peer, _)| file.can_supply(*peer));
        (starves && !awaits_answer).then_some(doubling_ms)
    }

    /// Returns whether a file has yet to query some peers.
    pub(super) fn is_searching(&self, file: &ScheduledFile) -> bool {
        self.unlinked
            .iter()
            .any(|member| !file.holders.contains_key(member))
    }
}

/// How far the search for a file has gone since its last chunk arrived.
#[derive(Debug, Default)]
pub(super) struct HolderSearch {
    checked_at: u64,
    pub(super) microdoublings: u64,
    pub(super) asked: u32,
    polled_at: u64,
    /// The peers that have asked for the file.
    wanted_by: BTreeSet<NodeId>,
}

impl HolderSearch {
    pub(super) fn new(now: u64) -> Self {
        Self {
            checked_at: now,
            polled_at: now,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ChunkSet, SchedulerInput, SchedulerOutput};
    use super::*;

    fn only_chunk(chunk: u32) -> ChunkSet {
        let mut set = ChunkSet::none(9);
        set.insert(chunk);
        set
    }

    /// Returns the number of peers, of 200, that a download queries in some time. Only peer 0 has a link.
    /// The download lacks chunk 0, and all peers give the same answer, if any.
    fn count_queried(answer: Option<&ChunkAvailability>, has_reader: bool, time_ms: u64) -> usize {
        count_queried_while_asked(answer, has_reader, time_ms, &[])
    }

    /// The peers with the numbers `askers` want the file too.
    fn count_queried_while_asked(
        answer: Option<&ChunkAvailability>,
        has_reader: bool,
        time_ms: u64,
        askers: &[usize],
    ) -> usize {
        let mut scheduler = ChunkScheduler::new(7);
        let peers: Vec<_> = (0..200).map(|byte| NodeId([byte; 32])).collect();
        scheduler.set_unlinked(peers[1..].iter().copied().collect());
        let mut inputs: Vec<_> = peers.iter().copied().map(SchedulerInput::Up).collect();
        let file = 1;
        let lens = [1000; 9].into();
        let missing = only_chunk(0);
        inputs.push(SchedulerInput::Open {
            file,
            lens,
            missing,
            keep: true,
        });
        inputs.extend(has_reader.then_some(SchedulerInput::Need {
            reader: 1,
            file,
            chunks: 0..1,
            ahead: 1..1,
            deadline: 30_000,
        }));
        let mut queried = BTreeSet::new();
        for now in (0..time_ms).step_by(50) {
            inputs.push(SchedulerInput::Tick);
            for input in std::mem::take(&mut inputs) {
                for output in scheduler.handle(input, now) {
                    if let SchedulerOutput::QueryAvailability { peer, .. } = output {
                        queried.insert(peer);
                        let answer = answer.cloned().map(|held| SchedulerInput::Availability {
                            peer,
                            file,
                            held,
                        });
                        inputs.extend(answer);
                    }
                }
            }
            for asker in askers {
                scheduler.note_wanted_by(peers[*asker], file);
            }
            assert!(queried.len() == 200 || scheduler.progress(file, now).unwrap().stuck.is_none());
        }
        queried.len()
    }

    #[test]
    fn only_a_starving_file_asks_peers_without_a_link() {
        let whole = Some(&ChunkAvailability::Whole);
        let nothing = Some(&ChunkAvailability::Nothing);
        assert_eq!(count_queried(whole, true, 7_000), 1);
        assert_eq!(count_queried(nothing, false, 4_900), 1);
        assert_eq!(count_queried(nothing, false, 17_000), 8);
        assert_eq!(count_queried(nothing, false, 45_000), 200);
        assert_eq!(count_queried(nothing, true, 1_000), 200);
    }

    #[test]
    fn a_peer_that_has_not_answered_is_not_said_to_lack_the_content() {
        use super::super::StallReason;

        let mut scheduler = ChunkScheduler::new(7);
        let peer = NodeId([1; 32]);
        let file = 1;
        let lens = [1000; 9].into();
        let missing = only_chunk(0);
        let keep = true;
        scheduler.handle(SchedulerInput::Up(peer), 0);
        scheduler.handle(
            SchedulerInput::Open {
                file,
                lens,
                missing,
                keep,
            },
            0,
        );
        let reason = |scheduler: &ChunkScheduler| scheduler.explain_stall(file, 10);
        assert_eq!(reason(&scheduler), Some(StallReason::Unanswered));
        let held = ChunkAvailability::Nothing;
        scheduler.handle(SchedulerInput::Availability { peer, file, held }, 5);
        assert_eq!(reason(&scheduler), Some(StallReason::NoHolder));
    }

    #[test]
    fn a_background_search_waits_for_late_answers_and_for_spreading_content() {
        assert_eq!(count_queried(None, false, 7_000), 1);
        let part = ChunkAvailability::Some(only_chunk(5));
        assert_eq!(count_queried(Some(&part), false, 45_000), 2);
        let nothing = Some(&ChunkAvailability::Nothing);
        assert_eq!(count_queried_while_asked(nothing, false, 45_000, &[0]), 2);
        assert_eq!(
            count_queried_while_asked(nothing, false, 45_000, &[1, 2]),
            200
        );
    }
}
