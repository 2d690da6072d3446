//! Feeds the retention ledger with what gossip tells of the members, and stores the ledger.
//!
//! Each node gossips the key `retention`. Its value lists
//! the node's last meeting with each absent member as `SHORT-ID:MILLISECONDS`, so that a node learns
//! of meetings that took place while the node was away.
//!
//! Invariant: the ledger's lock is not held while the file is written. Tasks: one.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, durable, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_commits::view::View;
use cellfs_model::record::commit;
use cellfs_network::peers::{MemberInfo, MemberState, PeerEvent};
use cellfs_network::replicator::GOSSIPED_HEADS_MAX;
use cellfs_replication::decode_gossiped_heads;
use cellfs_volume::Volume;
use tokio::sync::Notify;

use super::ledger::{HeadIds, RetentionLedger, SaveUrgency};

const GOSSIP_KEY: &str = "retention";
/// The most meetings in a gossip value, which has at most 4 KiB.
const GOSSIPED_MEETINGS_MAX: usize = 128;
/// A large cell rounds the times of meetings up to a multiple of this.
const MEETING_STEP_MS: u64 = 60_000;
/// Interval for reading the gossiped heads.
const INTERVAL: Duration = Duration::from_secs(10);
/// Collects the events of members that come or go together.
const EVENT_DELAY: Duration = Duration::from_millis(200);
/// Interval for saving changes that are not urgent.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// The gossiped keys and values of each node.
type GossipStates = BTreeMap<NodeId, BTreeMap<String, String>>;

/// Keeps track of the members that cannot be asked.
pub struct PresenceTracker {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) ledger: LedgerStore,
}

cellfs_base::opaque_debug!(PresenceTracker);

/// The ledger and its file.
#[derive(Debug)]
pub(crate) struct LedgerStore {
    path: PathBuf,
    ledger: Mutex<RetentionLedger>,
    /// The time of the last save. Held while the file is written.
    saved: Mutex<Instant>,
    /// Held during an observation, so that an older observation cannot follow a newer one.
    observing: Mutex<()>,
    members_changed: Notify,
}

impl LedgerStore {
    pub(crate) fn open(path: PathBuf) -> Self {
        let bytes = std::fs::read(&path).ok();
        let ledger = bytes.and_then(|bytes| RetentionLedger::decode(&bytes));
        if ledger.is_none() && path.exists() {
            tracing::warn!(path = %path.display(), "ignoring an unreadable file; old versions stay until absent members return");
        }
        Self {
            path,
            ledger: Mutex::new(ledger.unwrap_or_default()),
            saved: Mutex::new(Instant::now()),
            observing: Mutex::default(),
            members_changed: Notify::new(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, RetentionLedger> {
        lock(&self.ledger)
    }

    /// Saves changes of at least the given urgency. After a failure the next call tries again.
    pub(crate) fn save(&self, least: SaveUrgency) {
        let mut saved = lock(&self.saved);
        let least = if saved.elapsed() < SAVE_INTERVAL {
            least
        } else {
            SaveUrgency::Later
        };
        let bytes = {
            let mut ledger = self.lock();
            if ledger.urgency < least {
                return;
            }
            ledger.urgency = SaveUrgency::Saved;
            ledger.encode()
        };
        *saved = Instant::now();
        if let Err(error) = durable::replace(&self.path, &bytes, 0o600) {
            tracing::warn!(path = %self.path.display(), %error, "cannot save the retention ledger");
            self.lock().urgency = SaveUrgency::Now;
        }
    }
}

/// Returns the heads in a gossip value if `view` contains all of them.
fn contained_heads(view: &View, gossiped: &str) -> Option<HeadIds> {
    let heads = decode_gossiped_heads(gossiped);
    // A full list may have been cut off.
    if heads.len() >= GOSSIPED_HEADS_MAX {
        return None;
    }
    let dot_of = |id| Some(commit::decode(&*view.stage, id).ok()?.head.stamp.dot());
    let dots: Vec<_> = heads
        .iter()
        .map(|head| dot_of(&head.id))
        .collect::<Option<_>>()?;
    let ids = heads
        .iter()
        .filter_map(|head| head.id.as_slice().try_into().ok());
    view.contains(&dots).then(|| ids.collect())
}

impl PresenceTracker {
    /// Observes the members until the node stops.
    pub(crate) async fn track(self: Arc<Self>) {
        loop {
            let changed = self.ledger.members_changed.notified();
            let interval = INTERVAL.max(100 * self.members.gathering_time());
            let _either_way = tokio::time::timeout(interval, changed).await;
            // Every member gossips each absence, so those of a few seconds must pass unseen in a large cell.
            tokio::time::sleep(EVENT_DELAY.max(20 * self.members.gathering_time())).await;
            let observed = self.blocking(|this| {
                this.observe_members();
                Ok(())
            });
            jobs::try_round("cannot observe the members", observed).await;
        }
    }

    /// Records a meeting at once, because the member may be gone by the next observation.
    pub fn observe(&self, event: &PeerEvent) {
        let store = &self.ledger;
        match event {
            PeerEvent::Up { node, .. } | PeerEvent::Alive { node } => {
                store.lock().note_present(*node);
            }
            PeerEvent::Down { .. } | PeerEvent::Lost { .. } => {}
            PeerEvent::State { key, .. } if key == GOSSIP_KEY => {}
            _ => return,
        }
        store.members_changed.notify_one();
    }

    /// Gossips the last meetings with absent members.
    pub fn gossip_meetings(&self) {
        let mut meetings = self.ledger.lock().last_meetings();
        meetings.truncate(GOSSIPED_MEETINGS_MAX);
        let words = meetings
            .iter()
            .map(|(node, ms)| format!("{}:{ms}", node.short()));
        let value = words.collect::<Vec<_>>().join(" ");
        if let Some(peers) = self.members.peers()
            && peers.own_state(GOSSIP_KEY).as_ref() != Some(&value)
            && let Err(error) = peers.set_state(GOSSIP_KEY, &value)
        {
            tracing::warn!(%error, "cannot gossip the meetings with absent members");
        }
    }

    /// Updates the ledger from the gossip, and saves urgent changes. Blocking.
    pub(crate) fn observe_members(&self) {
        let Some(peers) = self.members.peers() else {
            return;
        };
        let store = &self.ledger;
        let _observing = lock(&store.observing);
        // One snapshot gives the meetings and the heads, so no head counts before an older meeting.
        let members = self.members.others();
        let states = peers.states_with_keys(|key| {
            key == GOSSIP_KEY || key.starts_with(cellfs_replication::GOSSIP_KEY)
        });
        self.note_presence(&members, &states);
        self.gossip_meetings();
        for volume in self.volumes.all() {
            self.note_heads(&volume, &members, &states);
        }
        store.save(SaveUrgency::Now);
    }

    /// Observes the members a last time and saves the whole ledger. Blocking.
    pub fn save_retention_ledger(&self) {
        self.observe_members();
        self.ledger.save(SaveUrgency::Later);
    }

    fn note_presence(&self, members: &[MemberInfo], states: &GossipStates) {
        let by_short_id: HashMap<_, _> = members
            .iter()
            .map(|member| (member.node.short(), member.node))
            .collect();
        // Stamps run ahead of this node's clock if the clock of any author does.
        let views: Vec<_> = self
            .volumes
            .all()
            .iter()
            .map(|volume| volume.view())
            .collect();
        let stamps = views.iter().flat_map(|view| view.heads.iter());
        let now_ms = stamps
            .map(|head| head.stamp.hlc.wall_ms())
            .fold(clock::now_ms(), u64::max);
        // With equal times, the members of a large cell need not gossip each other's again. A later time keeps more.
        let is_large = self
            .members
            .peers()
            .is_some_and(|peers| peers.is_large_cell());
        let now_ms = now_ms
            .checked_next_multiple_of(if is_large { MEETING_STEP_MS } else { 1 })
            .unwrap_or(u64::MAX);
        let mut ledger = self.ledger.lock();
        ledger.retain_members(|node| by_short_id.contains_key(&node.short()));
        for member in members {
            match member.state {
                MemberState::Alive => ledger.note_present(member.node),
                _ => ledger.note_absent(member.node, now_ms),
            }
        }
        for member in members {
            let Some(value) = states
                .get(&member.node)
                .and_then(|state| state.get(GOSSIP_KEY))
            else {
                continue;
            };
            for (id, ms) in value.split(' ').filter_map(|word| word.split_once(':')) {
                if let (Some(node), Ok(ms)) = (by_short_id.get(id), ms.parse()) {
                    ledger.note_meeting(*node, ms);
                }
            }
        }
    }

    fn note_heads(&self, volume: &Volume, members: &[MemberInfo], states: &GossipStates) {
        let key = format!("{}{}", cellfs_replication::GOSSIP_KEY, volume.name());
        let store = &self.ledger;
        let view = volume.view();
        // Most members gossip the same heads.
        let mut by_value = HashMap::new();
        for member in members {
            let Some(value) = states.get(&member.node).and_then(|state| state.get(&key)) else {
                continue;
            };
            let heads = by_value.entry(value);
            if let Some(heads) = heads.or_insert_with(|| contained_heads(&view, value)) {
                store
                    .lock()
                    .note_heads(volume.name(), member.node, heads.clone());
            }
        }
    }
}
