//! Watches the clocks: which members differ from this node, and whether this node's clock has leapt.
//!
//! A handshake measures the difference between two clocks. A node whose clock is set while it runs
//! changes its gossip key `clock`, after which both sides measure again.
//! Tasks: one, which also saves the times of commits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::time_inquiry::read_clock;
use super::{RetentionService, TICK};
use crate::base::commit_time::{ArrivalLog, CLOCK_WARNING_PREFIX};
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::{clock, jobs};
use crate::network::peers::PeerEvent;
use crate::services::blocking::Blocking;
use crate::volume::Volume;

const GOSSIP_KEY: &str = "clock";
/// A clock that differs by more than this many seconds is off.
const SKEW_S_MAX: u64 = 300;
/// The clock was set if it has moved this far against the monotonic clock.
const STEP_MS: u64 = 30_000;
/// How long a node that is alone distrusts its clock after a leap.
const LEAP_DOUBT_MS: u64 = 86_400_000;

/// Watches the clocks until the node stops.
pub(crate) async fn run(service: Arc<RetentionService>) {
    let (mut before, mut measured) = ((Instant::now(), clock::now_ms()), BTreeMap::new());
    loop {
        tokio::time::sleep(TICK).await;
        let (then, then_ms) = std::mem::replace(&mut before, (Instant::now(), clock::now_ms()));
        let passed_ms = u64::try_from((before.0 - then).as_millis()).unwrap_or(u64::MAX);
        if before.1.abs_diff(then_ms.saturating_add(passed_ms)) > STEP_MS
            && let Some(peers) = service.members.peers()
            && let Err(error) = peers.set_state(GOSSIP_KEY, &before.1.to_string())
        {
            tracing::warn!(%error, "cannot gossip that the clock was set");
        }
        measure_after_steps(&service, &mut measured).await;
        let saved = service.blocking(|service| {
            share_skews(service);
            save_times(service, false);
            Ok(())
        });
        jobs::try_round("cannot save the times of commits", saved).await;
    }
}

/// `measured` has, for each member, the gossip values of both sides at the last measurement.
async fn measure_after_steps(
    service: &RetentionService,
    measured: &mut BTreeMap<NodeId, [Option<String>; 2]>,
) {
    let Some(peers) = service.members.peers() else {
        return;
    };
    let mut due = BTreeMap::new();
    for peer in service.members.connected() {
        let steps = [
            peers.own_state(GOSSIP_KEY),
            peers.state_value(peer, GOSSIP_KEY),
        ];
        if *measured.entry(peer).or_default() != steps {
            due.insert(peer, steps);
        }
    }
    for (peer, skew_ms) in read_clock(service, due.keys().copied().collect()).await {
        let mut skews = lock(&service.state.clock_skews);
        match (skew_ms / 1000).unsigned_abs() > SKEW_S_MAX {
            true => skews.insert(peer, skew_ms / 1000),
            false => skews.remove(&peer),
        };
        measured.extend(due.remove_entry(&peer));
    }
}

/// Makes the times of all volumes durable. Blocking.
pub(crate) fn save_times(service: &RetentionService, is_stopping: bool) {
    for volume in service.volumes.all() {
        let times = volume.commit_times();
        if is_stopping {
            times.update(ArrivalLog::record_last_reading);
        }
        if let Err(error) = volume.repo().save_commit_times() {
            tracing::warn!(volume = %volume.name(), %error, "cannot save the times of commits");
        }
    }
}

/// Follows the measurements of handshakes. A link that comes up without a skew has none.
pub(crate) fn note_event(service: &RetentionService, event: &PeerEvent) {
    match *event {
        PeerEvent::Up { node: peer, .. } => _ = lock(&service.state.clock_skews).remove(&peer),
        PeerEvent::Skew {
            node: peer,
            seconds,
        } => _ = lock(&service.state.clock_skews).insert(peer, seconds),
        _ => return,
    }
    share_skews(service);
}

fn share_skews(service: &RetentionService) {
    let mut skews = lock(&service.state.clock_skews).clone();
    skews
        .values_mut()
        .for_each(|it| *it = it.saturating_mul(1000));
    for volume in service.volumes.all() {
        volume.store().set_clock_skews(skews.clone());
    }
}

/// Formats a difference for people, such as `5 years`.
fn describe_span(seconds: u64) -> String {
    let units = [(31_536_000, "years"), (86_400, "days"), (3_600, "hours")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, name) = unit.unwrap_or((60, "minutes"));
    format!("{} {name}", (seconds + length / 2) / length)
}

/// Returns the warnings of `cellfs status` about clocks.
pub(crate) fn warnings(service: &RetentionService) -> Vec<String> {
    let skews = lock(&service.state.clock_skews).clone();
    let describe = |member: crate::network::peers::MemberInfo| {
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
    let members = service.members.others().into_iter().filter_map(describe);
    let leap =
        (service.volumes.all().iter()).find_map(|it| check_own_clock(service, it, false).err());
    members.chain(leap).collect()
}

/// Fails if this node's clock has just leapt forward, and no member is there to contradict it. The
/// only member of a cell obeys a command all the same.
pub(crate) fn check_own_clock(
    service: &RetentionService,
    volume: &Volume,
    is_command: bool,
) -> Result<(), String> {
    let leap_ms = volume.repo().commit_times().read(ArrivalLog::leap_ms);
    let age_ms = leap_ms.and_then(|ms| clock::now_ms().checked_sub(ms));
    if age_ms.is_none_or(|ms| ms >= LEAP_DOUBT_MS) || !service.members.connected().is_empty() {
        return Ok(());
    }
    let remedy = match (service.members.others().is_empty(), is_command) {
        (true, true) => return Ok(()),
        (true, false) => "run cellfs gc",
        (false, _) => "start another member",
    };
    Err(format!(
        "{CLOCK_WARNING_PREFIX}this node has moved forward by more than a year, so nothing expires \
         for a day. If the clock is right, {remedy}"
    ))
}
