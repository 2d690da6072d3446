//! Scheduler state per peer: speed, outstanding requests and suspension.
//!
//! Invariant: only urgent requests may exceed a peer's window. The window is twice the
//! bandwidth-delay product at the best recent rate, plus a constant, and so doubles per round trip
//! while the rate doubles. Probing detects a peer whose disk or CPU latency exceeds the network
//! latency: the window is doubled periodically, and stays doubled if throughput rises.

use cellfs_base::backoff::Backoff;
use std::collections::{BTreeMap, VecDeque};

use super::{ChunkTask, DownloadId, RequestClass};

/// The initial window, also added to every computed window.
const WINDOW_BYTES_MIN: u64 = 512 << 10;
/// The largest window, matching the connection's send window.
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of outstanding requests per peer. A request uses a stream.
pub(super) const REQUESTS_MAX: usize = 64;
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
const PROBE_GAIN_PERCENT: u64 = 120;
/// Rounds between an unsuccessful probe and the next probe.
const PROBE_INTERVAL_ROUNDS: u32 = 16;
/// The suspensions after failures.
const RETRIES: Backoff = Backoff::from_millis(100, 10_000);
/// Consecutive advertised but absent chunks tolerated before counting a failure.
const ABSENT_MAX: u32 = 16;
/// The suspensions after corrupt data.
const CORRUPT_RETRIES: Backoff = Backoff::from_secs(30, 3_600);

/// An outstanding chunk request.
#[derive(Debug, Clone, Copy)]
pub(super) struct OutstandingRequest {
    pub(super) at: u64,
    pub(super) len: u32,
    pub(super) class: RequestClass,
    /// Sequence number per peer. Within a class, the peer responds in sequence order.
    pub(super) number: u64,
    /// The expected arrival time.
    pub(super) due: u64,
}

/// A peer is usable from [`Self::on_connected`] on.
#[derive(Debug, Default)]
pub(super) struct ScheduledPeer {
    pub(super) up: bool,
    pub(super) requests: BTreeMap<(DownloadId, u32), OutstandingRequest>,
    pub(super) in_flight: u64,
    urgent_in_flight: u64,
    next_number: u64,
    /// The time of the peer's last activity.
    pub(super) last_active: u64,
    /// The time at which the latest background request that has ended was sent.
    pub(super) latest_ended: u64,
    rtt: Option<u64>,
    /// The current rate sample: start time and bytes received.
    round: (u64, u64),
    rates: VecDeque<u64>,
    /// Like `round`, but spanning a full window of bytes.
    window_sample: (u64, u64),
    /// The window found by probing. `is_full` records whether requests filled the window during the
    /// current sample.
    probed_window: u64,
    is_full: bool,
    /// The running probe: the rate before doubling, and the rounds since.
    probe: Option<(u64, u32)>,
    rounds: u32,
    failures: u32,
    /// Advertised but absent chunks since the last received chunk.
    absent: u32,
    corrupt_responses: u32,
    pub(super) suspended_until: u64,
    /// The current run of consecutive chunks: file, next index and remaining count.
    pub(super) run: Option<(DownloadId, u32, u32)>,
    /// The last search found no chunk to request from the peer.
    pub(super) is_exhausted: bool,
    /// Total bytes received.
    pub(super) bytes: u64,
}

impl ScheduledPeer {
    pub(super) fn new(now: u64) -> Self {
        Self {
            round: (now, 0),
            window_sample: (now, 0),
            ..Self::default()
        }
    }

    pub(super) fn is_available(&self, now: u64) -> bool {
        self.up && self.suspended_until <= now
    }

    /// Returns whether the peer could take a request, and has none.
    pub(super) fn is_idle(&self, now: u64) -> bool {
        self.is_available(now) && self.requests.is_empty()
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
        let bandwidth_delay = self.rate().saturating_mul(rtt) / 1000;
        let estimated = 2 * bandwidth_delay + WINDOW_BYTES_MIN;
        estimated.max(self.probed_window).min(WINDOW_BYTES_MAX)
    }

    /// Returns whether a further request fits. The first request always fits, because a chunk can
    /// exceed the window.
    pub(super) fn has_capacity(&self, len: u32, class: RequestClass) -> bool {
        if self.requests.len() >= REQUESTS_MAX {
            return false;
        }
        if class == RequestClass::Urgent {
            self.urgent_in_flight == 0 || self.urgent_in_flight + u64::from(len) <= URGENT_BYTES_MAX
        } else {
            let other = self.in_flight - self.urgent_in_flight;
            other == 0 || other + u64::from(len) <= self.window()
        }
    }

    /// Estimates the time to transfer `bytes`.
    pub(super) fn transfer_ms(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(1000) / self.rate()
    }

    /// Estimates the latency of a new request. The peer sends urgent chunks first and the rest in
    /// order.
    pub(super) fn expected_ms(&self, len: u32, class: RequestClass) -> u64 {
        let before = if class == RequestClass::Urgent {
            self.urgent_in_flight
        } else {
            self.in_flight
        };
        self.rtt_ms() + self.transfer_ms(before + u64::from(len))
    }

    /// Returns the bytes queued before an outstanding request.
    pub(super) fn ahead_of(&self, request: &OutstandingRequest) -> u64 {
        let before =
            |a: &&OutstandingRequest| (a.class, a.number) < (request.class, request.number);
        let ahead = self.requests.values().filter(before);
        ahead.map(|chunk| u64::from(chunk.len)).sum()
    }

    pub(super) fn add_request(&mut self, task: ChunkTask, len: u32, class: RequestClass, now: u64) {
        if self.requests.is_empty() {
            self.last_active = now;
            self.round = (now, 0);
            self.window_sample = (now, 0);
        }

        let request = OutstandingRequest {
            at: now,
            len,
            class,
            number: self.next_number,
            due: now + self.expected_ms(len, class),
        };
        self.next_number += 1;
        self.in_flight += u64::from(len);
        if class == RequestClass::Urgent {
            self.urgent_in_flight += u64::from(len);
        }
        // The window counts as full if a further chunk of the same size would not fit.
        self.is_full |= self.in_flight + u64::from(len) > self.window();
        self.requests.insert((task.file, task.chunk), request);
    }

    /// Removes an outstanding request, regardless of the outcome.
    pub(super) fn remove_request(&mut self, task: ChunkTask) -> Option<OutstandingRequest> {
        let request = self.requests.remove(&(task.file, task.chunk))?;
        self.in_flight -= u64::from(request.len);
        if request.class == RequestClass::Urgent {
            self.urgent_in_flight -= u64::from(request.len);
        } else if request.class == RequestClass::Background {
            self.latest_ended = self.latest_ended.max(request.at);
        }
        Some(request)
    }

    /// Records a received chunk of length `len`, transmitted as `bytes` bytes.
    pub(super) fn on_received(&mut self, len: u32, bytes: u32, now: u64) {
        self.last_active = now;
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
        self.window_sample.1 += u64::from(len);
        let took = now.saturating_sub(self.window_sample.0);
        if took >= ROUND_MS && self.window_sample.1 >= self.window() {
            self.probe_window(self.window_sample.1 * 1000 / took);
            self.window_sample = (now, 0);
            self.is_full = false;
        }
    }

    /// Advances window probing after a round with the given rate.
    fn probe_window(&mut self, rate: u64) {
        if !self.is_full {
            return;
        }
        self.rounds += 1;
        match self.probe {
            // Skip the first round, whose chunks were requested with the old window.
            Some((before, 0)) => self.probe = Some((before, 1)),
            Some((before, _)) if rate * 100 < before * PROBE_GAIN_PERCENT => {
                self.probed_window = (self.probed_window / 2).max(WINDOW_BYTES_MIN);
                self.probe = None;
                self.rounds = 0;
            }
            None if self.rounds < PROBE_INTERVAL_ROUNDS => {}
            _ if self.window() >= WINDOW_BYTES_MAX => self.probe = None,
            _ => {
                self.probed_window = (self.window() * 2).min(WINDOW_BYTES_MAX);
                self.probe = Some((rate, 0));
            }
        }
    }

    fn reset_estimates(&mut self) {
        self.rates.clear();
        self.probed_window = WINDOW_BYTES_MIN;
        self.probe = None;
        self.rounds = PROBE_INTERVAL_ROUNDS;
    }

    /// Records a query's response time as a round-trip sample.
    pub(super) fn record_rtt(&mut self, took: u64) {
        self.rtt = Some(self.rtt.map_or(took, |r| r.min(took)));
    }

    /// Suspends the peer after a failed or late request.
    pub(super) fn on_failure(&mut self, now: u64) {
        if self.suspended_until > now {
            // An outage fails many requests. Count only the first.
            return;
        }
        let pause = RETRIES.after_ms(self.failures);
        self.failures += 1;
        self.suspend(now, pause);
        // Earlier measurements no longer apply.
        self.reset_estimates();
    }

    /// Records an advertised but absent chunk. Too many in a row count as a failure.
    pub(super) fn on_absent(&mut self, now: u64) {
        self.absent += 1;
        if self.absent > ABSENT_MAX {
            self.on_failure(now);
        }
    }

    pub(super) fn on_corrupt(&mut self, now: u64) {
        let pause = CORRUPT_RETRIES.after_ms(self.corrupt_responses);
        self.corrupt_responses += 1;
        self.suspend(now, pause);
    }

    /// Suspends the peer without counting a failure.
    pub(super) fn suspend(&mut self, now: u64, ms: u64) {
        self.suspended_until = self.suspended_until.max(now + ms);
    }

    /// Resets the state for a new connection. A suspension for corrupt data stays.
    pub(super) fn on_connected(&mut self, now: u64) {
        self.up = true;
        self.last_active = now;
        self.failures = 0;
        self.rtt = None;
        self.reset_estimates();
        if self.corrupt_responses == 0 {
            self.suspended_until = 0;
        }
        self.is_exhausted = false;
    }
}
