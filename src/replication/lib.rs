//! Announces the commits of this node, and fetches those of the others. `driver` runs the state machine.
//!
//! `levels` waits until a write has reached its consistency level, `leaders` answers at the level `leader`, and
//! `receipt` notices when a volume has arrived for the first time.

mod announcements;
pub mod driver;
mod fetch;
mod fetch_handle;
mod lag;
pub mod leaders;
pub mod levels;
mod pacing;
mod peer_fetch;
mod plans;
pub mod receipt;
pub mod reports;
mod room;
mod segments;
mod serve;
#[cfg(test)]
mod test_kit;
#[cfg(test)]
mod tests;
pub mod traffic;
pub mod wire;
pub mod wiring;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_base::encoding::encode_after;
use cellfs_base::id::VolumeName;
use cellfs_base::local_wait;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_cell::members::MemberService;
use cellfs_cell::messages::MessageService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_commits::view::HeadInfo;
use cellfs_content::old_downloads::OldVersionFetcher;
use cellfs_content::scan_queue::ScanQueue;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::transfer::TransferService;
use cellfs_volume::Volume;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::sync::mpsc;

use self::fetch_handle::FetchHandle;
use self::traffic::FetchStalls;

/// Capacity of the replicator's queue. Senders block when the queue is full.
pub const QUEUE_CAPACITY: usize = 1024;
/// Prefix of the gossip keys holding a volume's heads.
pub const GOSSIP_KEY: &str = cellfs_cell::members::state_keys::HEADS_PREFIX;
/// Format version of flooded and gossiped head announcements.
const VERSION: u8 = 1;

/// Announces the commits of this node, and fetches those of the others.
pub struct ReplicationService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) messages: Arc<MessageService>,
    pub(crate) transfers: TransferService,
    /// The volumes whose large files need a scan.
    pub scans: Arc<ScanQueue>,
    pub(crate) old_versions: Arc<OldVersionFetcher>,
    /// The way to the replicator.
    pub queue: mpsc::Sender<ReplicatorMessage>,
    pub(crate) state: FetchTable,
}

cellfs_base::opaque_debug!(ReplicationService);

/// What the node is fetching, per volume.
#[derive(Debug, Default)]
pub(crate) struct FetchTable {
    /// The number of announced heads that the node lacks.
    behind: Mutex<BTreeMap<VolumeName, usize>>,
    behind_changed: Notify,
    fetches: Mutex<BTreeMap<VolumeName, Arc<FetchHandle>>>,
    fetch_stalls: FetchStalls,
    without_room: room::FetchesWithoutRoom,
}

/// A message from the node to the replicator task.
#[derive(Debug)]
pub enum ReplicatorMessage {
    /// A local commit is durable. Includes the pack, if small.
    Committed(VolumeName, HeadInfo, Option<Vec<u8>>),
    /// The same for a commit that the voters have accepted, and so have stored already.
    Accepted(VolumeName, HeadInfo, Option<Vec<u8>>),
    /// A volume was opened, or has further heads of this node. Includes the announcements of the last run.
    Opened(VolumeName, Vec<HeadAnnouncement>),
    /// A volume was removed, and is not on this node.
    Removed(VolumeName),
    /// A fetch ended.
    Fetched {
        /// The volume of the fetch.
        volume: VolumeName,
        /// The number that the replicator gave the fetch.
        number: u64,
        /// The fetch that has ended.
        fetch: Arc<FetchHandle>,
        /// How the fetch has ended.
        outcome: FetchOutcome,
    },
}

/// How a fetch has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchOutcome {
    /// Heads have arrived.
    Done,
    /// The peer has none of the wanted heads.
    Denied,
    /// The fetch has failed for another reason.
    Failed,
}

/// Decodes the head announcements in a gossip value.
pub fn decode_gossiped_heads(value: &str) -> Vec<HeadAnnouncement> {
    let bytes = data_encoding::BASE64.decode(value.as_bytes());
    let heads = bytes.ok().and_then(|b| decode::<Vec<HeadAnnouncement>>(&b));
    heads.unwrap_or_default()
}

fn encode<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    encode_after(vec![VERSION], value).ok()
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, rest) = bytes.split_first()?;
    if *version != VERSION {
        return None;
    }
    postcard::from_bytes(rest).ok()
}

impl ReplicationService {
    /// Queues a message for the replicator. Blocks while the queue is full.
    pub fn send(&self, message: ReplicatorMessage) {
        if self.queue.blocking_send(message).is_err() {
            tracing::debug!("a message is dropped: the replicator has stopped");
        }
    }

    /// Returns the number of announced heads of a volume that this node lacks.
    pub fn behind(&self, volume: &VolumeName) -> usize {
        lock(&self.state.behind).get(volume).copied().unwrap_or(0)
    }

    /// Lists the volumes of which this node lacks an announced head.
    pub fn list_behind(&self) -> Vec<VolumeName> {
        let counts = lock(&self.state.behind);
        let behind = counts.iter().filter(|(_, count)| **count > 0);
        behind.map(|(volume, _)| volume.clone()).collect()
    }

    /// Returns whether this node lacks an announced head, also one that the replicator has yet to hear of.
    pub(crate) fn lacks_announced_head(&self, volume: &Volume) -> bool {
        let id = volume.name();
        let view = volume.view();
        let is_lacking = |head: &HeadAnnouncement| {
            let dot = Dot {
                branch: head.branch,
                seq: head.seq,
            };
            head.volume == *id && !view.contains(&[dot])
        };
        let key = format!("{GOSSIP_KEY}{id}");
        let gossips_more = |member| {
            let peers = self.members.peers();
            let value = peers.and_then(|peers| peers.state_value(member, &key));
            value.is_some_and(|value| decode_gossiped_heads(&value).iter().any(is_lacking))
        };
        self.behind(id) > 0 || self.members.connected().into_iter().any(gossips_more)
    }

    /// Returns whether a member gossips heads of a volume that this node is yet to open.
    pub fn lacks_gossiped_volume(&self) -> bool {
        let peers = self.members.peers();
        let gossip = peers.map(|peers| peers.state_values_below(GOSSIP_KEY));
        gossip.into_iter().flatten().any(|(node, value)| {
            decode_gossiped_heads(&value).iter().any(|head| {
                self.volumes.follows(&head.volume, node) && self.volumes.get(&head.volume).is_none()
            })
        })
    }

    /// Waits until this node has all announced heads of a volume.
    pub async fn await_announced_heads(&self, volume: &VolumeName) {
        local_wait::until(&self.state.behind_changed, || self.behind(volume) == 0).await;
    }

    /// Locks the table of running fetches.
    pub fn fetches(&self) -> MutexGuard<'_, BTreeMap<VolumeName, Arc<FetchHandle>>> {
        lock(&self.state.fetches)
    }
}
