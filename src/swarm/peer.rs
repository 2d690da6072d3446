//! Scheduler state per peer: speed, outstanding requests and suspension.
//!
//! Invariant: only urgent requests may exceed a peer's window. The window is twice the
//! bandwidth-delay product at the best recent rate, plus a constant, and so doubles per round trip
//! while the rate doubles. Probing detects a peer whose disk or CPU latency exceeds the network
//! latency: the window is doubled periodically, and stays doubled if throughput rises.

use std::collections::{BTreeMap, VecDeque};

use super::{Class, File};

/// The initial window, also added to every computed window.
const WINDOW_BYTES_MIN: u64 = 512 << 10;
/// The largest window, matching the connection's send window.
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of outstanding requests per peer. A request uses a stream.
pub(super) const ASKS_MAX: usize = 64;
/// Urgent bytes allowed in flight beyond the window.
const URGENT_BYTES_MAX: u64 = 4 << 20;
/// The rate assumed before the first measurement, in bytes per second.
const FIRST_RATE: u64 = 4 << 20;
/// Minimum duration of a rate sample.
const ROUND_MS: u64 = 50;
/// Number of rate samples kept. The estimate is the maximum.
const ROUNDS: usize = 8;
/// The round-trip time assumed before the first measurement. Windows are sized for at least
/// `SHORTEST_RTT_MS`, to cover disk and scheduling latency.
const FIRST_RTT_MS: u64 = 100;
const SHORTEST_RTT_MS: u64 = 20;
/// A doubled window is kept if throughput reaches this percentage of the previous rate.
const WORTH: u64 = 120;
/// Rounds between an unsuccessful probe and the next probe.
const TRY_AGAIN: u32 = 16;
/// Initial suspension after a failure. Doubles up to the maximum.
const REST_MS: u64 = 100;
const REST_MS_MAX: u64 = 10_000;
/// Consecutive advertised but absent chunks tolerated before counting a failure.
const ABSENT_MAX: u32 = 16;
/// Initial suspension after corrupt data. Doubles up to the maximum.
const LIE_REST_MS: u64 = 30_000;
const LIE_REST_MS_MAX: u64 = 3_600_000;

/// An outstanding chunk request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asked {
    pub(super) at: u64,
    pub(super) len: u32,
    pub(super) class: Class,
    /// Sequence number per peer. Within a class, the peer responds in sequence order.
    pub(super) number: u64,
    /// The expected arrival time.
    pub(super) due: u64,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) up: bool,
    pub(super) asked: BTreeMap<(File, u32), Asked>,
    pub(super) under_way: u64,
    urgent_under_way: u64,
    next_number: u64,
    /// The time of the peer's last activity.
    pub(super) heard: u64,
    rtt: Option<u64>,
    /// The current rate sample: start time and bytes received.
    round: (u64, u64),
    rates: VecDeque<u64>,
    /// Like `round`, but spanning a full window of bytes.
    windowful: (u64, u64),
    /// The window found by probing. `is_full` records whether requests filled the window during the
    /// current sample.
    tried: u64,
    is_full: bool,
    /// The running probe: the rate before doubling, and the rounds since.
    trial: Option<(u64, u32)>,
    rounds: u32,
    failures: u32,
    /// Advertised but absent chunks since the last received chunk.
    absent: u32,
    lies: u32,
    pub(super) rests_until: u64,
    /// The current run of consecutive chunks: file, next index and remaining count.
    pub(super) stretch: Option<(File, u32, u32)>,
    /// The last search found no chunk to request from the peer.
    pub(super) is_dry: bool,
    /// Total bytes received.
    pub(super) bytes: u64,
}

impl Peer {
    pub(super) fn new(now: u64) -> Self {
        Self {
            up: false,
            asked: BTreeMap::new(),
            under_way: 0,
            urgent_under_way: 0,
            next_number: 0,
            heard: now,
            rtt: None,
            round: (now, 0),
            rates: VecDeque::new(),
            windowful: (now, 0),
            tried: WINDOW_BYTES_MIN,
            is_full: false,
            trial: None,
            rounds: TRY_AGAIN,
            failures: 0,
            absent: 0,
            lies: 0,
            rests_until: 0,
            stretch: None,
            is_dry: false,
            bytes: 0,
        }
    }

    pub(super) fn serves(&self, now: u64) -> bool {
        self.up && self.rests_until <= now
    }

    /// Returns whether the peer is suspended after sending corrupt data.
    pub(super) fn is_put_aside(&self, now: u64) -> bool {
        self.lies > 0 && self.rests_until > now
    }

    /// Returns the best recent rate, in bytes per second.
    pub(super) fn rate(&self) -> u64 {
        let best = self.rates.iter().copied().max();
        best.unwrap_or(FIRST_RATE).max(1)
    }

    pub(super) fn measured_rate(&self) -> u64 {
        self.rates.back().copied().unwrap_or(0)
    }

    pub(super) fn rtt_ms(&self) -> u64 {
        self.rtt.unwrap_or(FIRST_RTT_MS)
    }

    pub(super) fn window(&self) -> u64 {
        if self.rates.is_empty() {
            return WINDOW_BYTES_MIN;
        }
        let rtt = self.rtt_ms().max(SHORTEST_RTT_MS);
        let on_the_way = self.rate().saturating_mul(rtt) / 1000;
        let by_the_way = 2 * on_the_way + WINDOW_BYTES_MIN;
        by_the_way.max(self.tried).min(WINDOW_BYTES_MAX)
    }

    /// Returns whether a further request fits. The first request always fits, because a chunk can
    /// exceed the window.
    pub(super) fn has_room(&self, len: u32, class: Class) -> bool {
        if self.asked.len() >= ASKS_MAX {
            return false;
        }
        if class == Class::Urgent {
            self.urgent_under_way == 0 || self.urgent_under_way + u64::from(len) <= URGENT_BYTES_MAX
        } else {
            let other = self.under_way - self.urgent_under_way;
            other == 0 || other + u64::from(len) <= self.window()
        }
    }

    /// Estimates the time to transfer `bytes`.
    pub(super) fn takes_ms(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(1000) / self.rate()
    }

    /// Estimates the latency of a new request. The peer sends urgent chunks first and the rest in
    /// order.
    pub(super) fn expected_ms(&self, len: u32, class: Class) -> u64 {
        let before = if class == Class::Urgent {
            self.urgent_under_way
        } else {
            self.under_way
        };
        self.rtt_ms() + self.takes_ms(before + u64::from(len))
    }

    /// Returns the bytes queued before an outstanding request.
    pub(super) fn ahead_of(&self, asked: &Asked) -> u64 {
        let before = |a: &&Asked| (a.class, a.number) < (asked.class, asked.number);
        self.asked
            .values()
            .filter(before)
            .map(|a| u64::from(a.len))
            .sum()
    }

    pub(super) fn ask(&mut self, file: File, piece: u32, len: u32, class: Class, now: u64) {
        if self.asked.is_empty() {
            self.heard = now;
            self.round = (now, 0);
            self.windowful = (now, 0);
        }
        let asked = Asked {
            at: now,
            len,
            class,
            number: self.next_number,
            due: now + self.expected_ms(len, class),
        };
        self.next_number += 1;
        self.under_way += u64::from(len);
        if class == Class::Urgent {
            self.urgent_under_way += u64::from(len);
        }
        // The window counts as full if a further chunk of the same size would not fit.
        self.is_full |= self.under_way + u64::from(len) > self.window();
        self.asked.insert((file, piece), asked);
    }

    /// Removes an outstanding request, regardless of the outcome.
    pub(super) fn forget(&mut self, file: File, piece: u32) -> Option<Asked> {
        let asked = self.asked.remove(&(file, piece))?;
        self.under_way -= u64::from(asked.len);
        if asked.class == Class::Urgent {
            self.urgent_under_way -= u64::from(asked.len);
        }
        Some(asked)
    }

    /// Records a received chunk of length `len`, transmitted as `bytes` bytes.
    pub(super) fn came(&mut self, len: u32, bytes: u32, now: u64) {
        self.heard = now;
        self.failures = 0;
        self.absent = 0;
        self.bytes += u64::from(bytes);
        self.round.1 += u64::from(len);
        let took = now.saturating_sub(self.round.0);
        if took >= ROUND_MS.max(self.rtt_ms()) {
            self.rates.push_back(self.round.1 * 1000 / took);
            if self.rates.len() > ROUNDS {
                self.rates.pop_front();
            }
            self.round = (now, 0);
        }
        self.windowful.1 += u64::from(len);
        let took = now.saturating_sub(self.windowful.0);
        if took >= ROUND_MS && self.windowful.1 >= self.window() {
            self.try_more(self.windowful.1 * 1000 / took);
            (self.windowful, self.is_full) = ((now, 0), false);
        }
    }

    /// Advances window probing after a round with the given rate.
    fn try_more(&mut self, rate: u64) {
        if !self.is_full {
            return;
        }
        self.rounds += 1;
        match self.trial {
            // Skip the first round, whose chunks were requested with the old window.
            Some((_, 0)) => self.trial = self.trial.map(|(before, _)| (before, 1)),
            Some((before, _)) if rate * 100 < before * WORTH => {
                self.tried = (self.tried / 2).max(WINDOW_BYTES_MIN);
                (self.trial, self.rounds) = (None, 0);
            }
            None if self.rounds < TRY_AGAIN => {}
            _ if self.window() >= WINDOW_BYTES_MAX => self.trial = None,
            _ => {
                self.tried = (self.window() * 2).min(WINDOW_BYTES_MAX);
                self.trial = Some((rate, 0));
            }
        }
    }

    fn is_new_to_us(&mut self) {
        self.rates.clear();
        self.tried = WINDOW_BYTES_MIN;
        (self.trial, self.rounds) = (None, TRY_AGAIN);
    }

    /// Records a query's response time as a round-trip sample.
    pub(super) fn answered(&mut self, took: u64) {
        self.rtt = Some(self.rtt.map_or(took, |r| r.min(took)));
    }

    /// Suspends the peer after a failed or late request.
    pub(super) fn fails(&mut self, now: u64) {
        if self.rests_until > now {
            // An outage fails many requests. Count only the first.
            return;
        }
        let pause = (REST_MS << self.failures.min(10)).min(REST_MS_MAX);
        self.failures += 1;
        self.rests_until = self.rests_until.max(now + pause);
        // Earlier measurements no longer apply.
        self.is_new_to_us();
    }

    /// Records an advertised but absent chunk. Too many in a row count as a failure.
    pub(super) fn has_not(&mut self, now: u64) {
        self.absent += 1;
        if self.absent > ABSENT_MAX {
            self.fails(now);
        }
    }

    pub(super) fn lies(&mut self, now: u64) {
        let pause = (LIE_REST_MS << self.lies.min(10)).min(LIE_REST_MS_MAX);
        self.lies += 1;
        self.rests_until = self.rests_until.max(now + pause);
    }

    /// Suspends the peer without counting a failure.
    pub(super) fn rests(&mut self, now: u64, ms: u64) {
        self.rests_until = self.rests_until.max(now + ms);
    }

    /// Resets the state for a new connection. A suspension for corrupt data stays.
    pub(super) fn comes_up(&mut self, now: u64) {
        self.up = true;
        self.heard = now;
        self.failures = 0;
        self.rtt = None;
        self.is_new_to_us();
        if self.lies == 0 {
            self.rests_until = 0;
        }
        self.is_dry = false;
    }
}
