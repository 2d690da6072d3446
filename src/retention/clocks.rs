//! Watches the clocks: which members differ from this node, and whether this node's clock has leapt.
//!
//! A handshake measures the difference between two clocks. If the clock of a running node is set, the node changes the
//! gossip key `clock`. Both sides then measure again. Tasks: one, which also saves the times of commits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::commit_time::{ArrivalLog, CLOCK_WARNING_PREFIX};
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs, timeouts};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_network::peers::PeerEvent;
use cellfs_network::request::{PeerRequest, RequestKind};
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};

/// The interval of the jobs of retention. A volume is quiet if its view has not changed for one tick.
pub(super) const TICK: Duration = Duration::from_secs(10);
const GOSSIP_KEY: &str = "clock";
/// A clock that differs by more than this many seconds is off.
const SKEW_S_MAX: u64 = 300;
/// The clock counts as set after moving this far against the monotonic clock.
const STEP_MS: u64 = 30_000;
/// How long a node without connected members distrusts its clock after a leap.
const LEAP_DOUBT_MS: u64 = 86_400_000;
/// How long its automatic work waits after a smaller leap, so that NTP can correct the clock.
const GAP_DOUBT_MS: u64 = 3_600_000;

/// How the only member of a cell treats its clock after a leap forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoneClock {
    /// The clock counts as right, as it does for a command.
    Trusted,
    /// The clock may be wrong, so automatic work waits.
    Doubted,
}

/// Why a node saves the times of its commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveOccasion {
    /// The regular interval has passed.
    Tick,
    /// The node stops, so it also records the last reading of its clock.
    Shutdown,
}

/// Watches the clocks on which retention depends.
pub struct ClockWatch {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    /// The members whose clocks are off, and by how many seconds.
    pub(crate) skews: Mutex<BTreeMap<NodeId, i64>>,
}

cellfs_base::opaque_debug!(ClockWatch);

/// Formats a difference for people, such as `5 years`.
fn describe_span(seconds: u64) -> String {
    let units = [(31_536_000, "years"), (86_400, "days"), (3_600, "hours")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, name) = unit.unwrap_or((60, "minutes"));
    format!("{} {name}", (seconds + length / 2) / length)
}

/// Asks for the member's clock, in milliseconds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClockRequest;

impl PeerRequest for ClockRequest {
    type Answer = u64;
    const KIND: RequestKind = RequestKind::Clock;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

impl ClockWatch {
    /// Watches the clocks until the node stops.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut before = (Instant::now(), clock::now_ms());
        let mut measured = BTreeMap::new();
        loop {
            tokio::time::sleep(TICK).await;
            let (then, then_ms) = std::mem::replace(&mut before, (Instant::now(), clock::now_ms()));
            let passed_ms = u64::try_from((before.0 - then).as_millis()).unwrap_or(u64::MAX);
            if before.1.abs_diff(then_ms.saturating_add(passed_ms)) > STEP_MS
                && let Some(peers) = self.members.peers()
                && let Err(error) = peers.set_state(GOSSIP_KEY, &before.1.to_string())
            {
                tracing::warn!(%error, "cannot gossip that the clock was set");
            }
            self.measure_after_steps(&mut measured).await;
            let saved = self.blocking(|this| {
                this.share_skews();
                this.save_times(SaveOccasion::Tick);
                Ok(())
            });
            jobs::try_round("cannot save the times of commits", saved).await;
        }
    }

    /// `measured` has, for each member, the gossip values of both sides at the last measurement.
    async fn measure_after_steps(&self, measured: &mut BTreeMap<NodeId, [Option<String>; 2]>) {
        let Some(peers) = self.members.peers() else {
            return;
        };
        let mut due = BTreeMap::new();
        let own = peers.own_state(GOSSIP_KEY);
        for peer in self.members.connected() {
            let steps = [own.clone(), peers.state_value(peer, GOSSIP_KEY)];
            if *measured.entry(peer).or_default() != steps {
                due.insert(peer, steps);
            }
        }
        for (peer, skew_ms) in self.read_clock(due.keys().copied().collect()).await {
            let mut skews = lock(&self.skews);
            if (skew_ms / 1000).unsigned_abs() > SKEW_S_MAX {
                skews.insert(peer, skew_ms / 1000)
            } else {
                skews.remove(&peer)
            };
            measured.extend(due.remove_entry(&peer));
        }
    }

    /// Makes the times of all volumes durable. Blocking.
    pub fn save_times(&self, occasion: SaveOccasion) {
        for volume in self.volumes.all() {
            let times = volume.store.commit_times();
            if occasion == SaveOccasion::Shutdown {
                times.update(ArrivalLog::record_last_reading);
            }
            if let Err(error) = volume.repo.save_commit_times() {
                tracing::warn!(volume = %volume.name(), %error, "cannot save the times of commits");
            }
        }
    }

    /// Follows the measurements of handshakes. A new link clears the member's skew, until a skew is reported.
    pub fn note_handshake(&self, event: &PeerEvent) {
        match *event {
            PeerEvent::Up { node: peer, .. } => _ = lock(&self.skews).remove(&peer),
            PeerEvent::Skew {
                node: peer,
                seconds,
            } => _ = lock(&self.skews).insert(peer, seconds),
            _ => return,
        }
        self.share_skews();
    }

    fn share_skews(&self) {
        let mut skews = lock(&self.skews).clone();
        skews
            .values_mut()
            .for_each(|skew| *skew = skew.saturating_mul(1000));
        for volume in self.volumes.all() {
            volume.store.set_clock_skews(skews.clone());
        }
    }

    /// Returns the warnings of `cellfs status` about clocks.
    pub fn list_warnings(&self) -> Vec<String> {
        let skews = lock(&self.skews).clone();
        let describe = |member: cellfs_network::peers::MemberInfo| {
            let seconds = *skews.get(&member.node)?;
            Some(format!(
                "{CLOCK_WARNING_PREFIX}node {} ({}) {} {} {} the clock of this node; set both by NTP",
                member.name,
                member.node.short(),
                if member.connected { "is" } else { "was" },
                describe_span(seconds.unsigned_abs()),
                if seconds > 0 { "ahead of" } else { "behind" },
            ))
        };
        let members = self.members.others().into_iter().filter_map(describe);
        let leap = self
            .volumes
            .all()
            .iter()
            .find_map(|volume| self.check_leap(volume, LoneClock::Doubted).err());
        members.chain(leap).collect()
    }

    /// Returns whether automatic expiry and cuts must wait, because no member is connected to confirm a leap of the clock.
    /// Every weekend is such a leap, so only one of more than a year causes a warning.
    pub(crate) fn delays_automatic_work(&self, volume: &Volume) -> bool {
        let now_ms = clock::now_ms();
        // After a suspend, this may be the first task to see the clock.
        let gap_end_ms = volume.store.commit_times().update(|log| {
            log.note_clock(clock::now_ms());
            log.gap_end_ms()
        });
        let is_recent = gap_end_ms.is_some_and(|ms| ms.abs_diff(now_ms) < GAP_DOUBT_MS);
        is_recent && self.members.connected().is_empty()
            || self.check_leap(volume, LoneClock::Doubted).is_err()
    }

    /// Fails if this node's clock has just leapt forward, and no member is connected to contradict the clock. The only
    /// member of a cell still obeys a command.
    pub(crate) fn check_own_clock(&self, volume: &Volume) -> Result<(), String> {
        self.check_leap(volume, LoneClock::Trusted)
    }

    fn check_leap(&self, volume: &Volume, lone_clock: LoneClock) -> Result<(), String> {
        let leap_ms = volume.repo.commit_times().read(ArrivalLog::leap_ms);
        let age_ms = leap_ms.and_then(|ms| clock::now_ms().checked_sub(ms));
        if age_ms.is_none_or(|ms| ms >= LEAP_DOUBT_MS) || !self.members.connected().is_empty() {
            return Ok(());
        }

        let remedy = if !self.members.others().is_empty() {
            "start another member"
        } else if lone_clock == LoneClock::Doubted {
            "run cellfs node gc"
        } else {
            return Ok(());
        };
        Err(format!(
            "{CLOCK_WARNING_PREFIX}this node has moved forward by more than a year, so nothing expires \
             for a day. If the clock is right, {remedy}"
        ))
    }

    /// Returns the clock of each member that answers, minus this node's clock, in milliseconds.
    pub(crate) async fn read_clock(&self, members: Vec<NodeId>) -> Vec<(NodeId, i64)> {
        let answers = self.members.call_each(members, &ClockRequest).await;
        let now_ms = clock::now_ms();
        let skew = |ms: u64| i64::try_from(i128::from(ms) - i128::from(now_ms)).ok();
        let answers = answers.into_iter();
        answers
            .filter_map(|(peer, ms)| Some((peer, skew(ms?)?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        assert_request_bytes(&ClockRequest, &[b"\x1f\0"]);
        assert_answer_bytes::<ClockRequest>(300, &[b"\xac\x02"]);
    }
}
