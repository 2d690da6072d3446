//! Remembers the traffic and the disk use of the last hour, for the charts. In memory only.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;

const KEPT_MS: u64 = 3_600_000;
/// The time between samples while nobody looks at the charts.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between samples, which bounds their number.
const INTERVAL_MIN_MS: u64 = 1_500;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UsageSample {
    pub(super) time_ms: u64,
    /// The bytes from the members so far.
    pub(super) received: u64,
    /// The bytes to the members so far.
    pub(super) sent: u64,
    /// The used and the total bytes of the disk with the state directory.
    pub(super) disk: Option<(u64, u64)>,
}

pub(crate) struct UsageHistory {
    members: Arc<MemberService>,
    /// Oldest first.
    samples: Mutex<VecDeque<UsageSample>>,
}

impl UsageHistory {
    pub(crate) fn new(members: Arc<MemberService>) -> Self {
        Self {
            members,
            samples: Mutex::default(),
        }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            jobs::try_round(
                "cannot sample the traffic",
                self.blocking(|usage| Ok(usage.sample())),
            )
            .await;
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
    }

    /// Takes a sample if one is due, and returns all samples. Blocking.
    pub(super) fn sample(&self) -> Vec<UsageSample> {
        let disk = self.members.measure_disk().ok();
        let mut new = UsageSample {
            disk: disk.map(|disk| {
                let used_bytes = disk.total_bytes.saturating_sub(disk.free_bytes);
                (used_bytes, disk.total_bytes)
            }),
            ..UsageSample::default()
        };
        if let Some(peers) = self.members.peers() {
            for traffic in peers
                .members()
                .iter()
                .filter_map(|member| peers.traffic_bytes(member.node))
            {
                new.received += traffic.received;
                new.sent += traffic.sent;
            }
        }

        let mut samples = lock(&self.samples);
        new.time_ms = clock::now_ms();
        // After the clock was set back, samples lie in the future.
        samples.retain(|sample| {
            new.time_ms
                .checked_sub(sample.time_ms)
                .is_some_and(|age| age <= KEPT_MS)
        });
        if samples
            .back()
            .is_none_or(|last| new.time_ms - last.time_ms >= INTERVAL_MIN_MS)
        {
            samples.push_back(new);
        }
        samples.iter().copied().collect()
    }
}
