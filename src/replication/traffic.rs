//! Pauses and limits the traffic with other nodes, and finds out what each node has yet to receive.
//!
//! The file `paused` in the state directory makes a pause outlast a restart. Members are asked on
//! demand, so an idle cell sends nothing. Threads: the runtime.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::durable;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::lock;

use super::ReplicationService;
use super::reports::{Backlog, PeerStatus};

const PAUSED_FILE: &str = "paused";
/// Fetches and downloads that bring nothing for this long turn the health yellow.
const STALL_TIME: Duration = Duration::from_secs(300);
/// With less room, a download stops at its next chunks.
const DOWNLOAD_ROOM_MIN: u64 = 1 << 20;

/// The status warning and the health reason of a paused node.
pub const PAUSE_WARNING: &str =
    "this node is paused and exchanges nothing with other nodes; run: cellfs node resume";

/// For each volume whose fetches fail without progress: since when, and the latest peer and cause.
#[derive(Debug, Default)]
pub(crate) struct FetchStalls(Mutex<BTreeMap<VolumeName, (Instant, NodeId, String)>>);

impl FetchStalls {
    /// Takes the end of a fetch. `failure` is `None` if the fetch has made progress.
    pub(crate) fn note(
        &self,
        volume: &VolumeName,
        failure: Option<(NodeId, String)>,
        now: Instant,
    ) {
        let mut stalls = lock(&self.0);
        let since = stalls.remove(volume).map_or(now, |(since, ..)| since);
        stalls.extend(failure.map(|(peer, why)| (volume.clone(), (since, peer, why))));
    }

    /// Returns the peer and the cause if a volume has been stalled for long.
    fn find(&self, volume: &VolumeName, now: Instant) -> Option<(NodeId, String)> {
        let (since, peer, why) = lock(&self.0).get(volume).cloned()?;
        (now.saturating_duration_since(since) >= STALL_TIME).then_some((peer, why))
    }
}

/// Returns whether the node of a state directory is paused.
pub fn was_paused(state: &Path) -> bool {
    state.join(PAUSED_FILE).exists()
}

/// Stores durably whether the replication is paused.
pub fn store_pause(state: &Path, is_paused: bool) -> io::Result<()> {
    let path = state.join(PAUSED_FILE);
    if is_paused {
        return durable::replace(&path, b"", 0o600);
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| std::fs::File::open(state)?.sync_all()),
    }
}

/// Returns what this node has yet to receive, or `None` if it lacks nothing that it knows of.
pub fn own_backlog(service: &ReplicationService) -> Option<Backlog> {
    let downloads = service.transfers.status();
    let mut backlog = Backlog {
        bytes_left: downloads.bytes_left,
        // The download for a reader has a rate too, but is no backlog.
        rate: if downloads.bytes_left > 0 {
            downloads.rate
        } else {
            0
        },
        files_waiting: downloads.waiting,
        more_may_follow: false,
        stall: None,
        lacks_room: false,
    };
    let behind = service.list_behind();
    let without_room = &service.state.without_room;
    let has_downloads = downloads.bytes_left > 0 || downloads.waiting > 0;
    backlog.lacks_room = behind.iter().any(|volume| without_room.has(volume))
        || has_downloads
            && !service
                .volumes
                .reserve
                .claim(RoomUse::Download, DOWNLOAD_ROOM_MIN);
    let fetches = service.fetches().clone();
    let connected = service.members.connected();
    for fetch in fetches.values() {
        let rest = fetch.estimate_rest();
        backlog.bytes_left = backlog.bytes_left.saturating_add(rest.bytes_left);
        backlog.rate = backlog.rate.saturating_add(rest.bytes_per_second);
    }
    backlog.stall = behind.iter().find_map(|volume| {
        let (peer, why) = service.state.fetch_stalls.find(volume, Instant::now())?;
        let is_arriving = fetches
            .get(volume)
            .is_some_and(|fetch| fetch.has_long_stream());
        (connected.contains(&peer) && !is_arriving).then(|| {
            let peer = service.members.name_of(peer);
            format!(
                "volume {volume}: no changes have arrived from {peer} for over five minutes: {why}"
            )
        })
    });
    if let Some((_, why)) = downloads
        .stall
        .filter(|(duration, _)| *duration >= STALL_TIME)
    {
        let stall = format!("no part of a large file has arrived for over five minutes: {why}");
        backlog.stall.get_or_insert(stall);
    }
    backlog.more_may_follow = !fetches.is_empty();
    let is_busy = backlog != Backlog::default();
    (is_busy || !behind.is_empty() && !connected.is_empty()).then_some(backlog)
}

/// Like [`own_backlog`], but also counts the old versions that this node has yet to fetch.
pub async fn full_backlog(service: &ReplicationService) -> Option<Backlog> {
    // The download of a new large file begins only with the scan.
    let is_unscanned = service.scans.is_busy();
    let old_versions = service.old_versions.count_awaited().await;
    let backlog = own_backlog(service);
    if backlog.is_none() && !is_unscanned && old_versions == Some(0) {
        return None;
    }

    let mut backlog = backlog.unwrap_or_default();
    // The transfers count the old versions whose download has begun.
    let begun = service.transfers.status().files + backlog.files_waiting;
    backlog.files_waiting += old_versions.unwrap_or(0).saturating_sub(begun);
    Some(backlog)
}

/// Returns whether a member may be waiting for commits or content of this node.
pub fn may_be_receiving(service: &ReplicationService, peer: &PeerStatus) -> bool {
    // A member repeats the requests of a stalled download.
    let has_asked = |id| service.transfers.was_asked_by(id, 2 * STALL_TIME);
    peer.lag > Some(0) || peer.node.parse().is_ok_and(has_asked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_counts_from_the_first_failure_after_progress() {
        let stalls = FetchStalls::default();
        let start = Instant::now();
        let volume = "cell".parse().unwrap();
        let peer = NodeId([1; 32]);
        let at = |seconds| start + Duration::from_secs(seconds);
        stalls.note(&volume, Some((peer, "silent".to_owned())), at(0));
        stalls.note(&volume, Some((peer, "invalid".to_owned())), at(200));
        assert_eq!(stalls.find(&volume, at(299)), None);
        assert_eq!(
            stalls.find(&volume, at(300)),
            Some((peer, "invalid".to_owned()))
        );
        stalls.note(&volume, None, at(301));
        stalls.note(&volume, Some((peer, "silent".to_owned())), at(302));
        assert_eq!(stalls.find(&volume, at(600)), None);
    }
}
