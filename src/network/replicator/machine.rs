//! The replication state machine: `handle(event, membership, now) -> effects`. The daemon and the
//! simulator supply network, disk and clock around it.
//!
//! Invariants: a peer's announcement has no effect before the signature and the author's membership
//! are checked. State received from peers is bounded. A single task owns the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use cellfs_base::id::{BranchId, NodeId, Oid, VolumeName};
use cellfs_base::limit::INLINE_PACK_BYTES_MAX;
use lru::LruCache;

use super::HeadAnnouncement;
use super::cover::{CoverSchedule, OrphanedHeads};
use super::volume_heads::{FetchSources, VolumeReplicationState};

/// Initial delay before re-announcing a head that too few peers gossip. Doubles with every repeat.
const REPEAT_MS: u64 = 5_000;
/// Maximum delay between repeats.
const REPEAT_MS_MAX: u64 = 80_000;
/// Repeats stop once this many peers, or every connected peer, gossip the head. A single peer is
/// not enough: the peer may lie, or share its key with a second machine that hides its gossip.
const CONFIRMATIONS: usize = 3;
/// Maximum number of announced packs cached until the next fetch.
const INLINE_PACKS_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("64");
/// Maximum number of remembered false announcements.
const REFUTED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("1024");

/// The current cell membership, as needed by replication.
pub trait MembershipOracle {
    /// Returns the local node's id.
    fn me(&self) -> NodeId;

    /// Whether a node is a member that may commit. A read-only member only passes heads on.
    fn is_member(&self, node: NodeId) -> bool;

    /// Returns whether `reporter` may pass on the heads of `author`, a former member. Only a reader may, because it cannot
    /// make a cover commit.
    fn may_pass_on(&self, _reporter: NodeId, _author: NodeId) -> bool {
        false
    }

    /// Returns whether the announcement has the author's valid signature.
    fn is_signed(&self, head: &HeadAnnouncement) -> bool;

    /// Returns the connected members for which a fetch must first make a link.
    fn list_unlinked(&self) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }

    /// Returns whether only some members store a volume.
    fn is_restricted(&self, _volume: &VolumeName) -> bool {
        false
    }
}

/// The heads and per-branch positions of a volume's view.
#[derive(Debug, Clone)]
pub struct VolumeFrontier {
    /// The volume.
    pub volume: VolumeName,
    /// The latest sequence number in the view, per branch.
    pub seen: Vec<(BranchId, u64)>,
    /// The heads, as (author, commit).
    pub heads: Vec<(NodeId, Oid)>,
}

/// An event for the replication state machine.
#[derive(Debug)]
pub enum ReplicationEvent {
    /// A local commit is durable. Includes the pack, if small.
    Committed(HeadAnnouncement, Option<Vec<u8>>),
    /// A volume was opened.
    Opened {
        /// The volume's frontier.
        shown: VolumeFrontier,
        /// Announcements of the node's own heads, and announcements saved by the last run.
        announcements: Vec<HeadAnnouncement>,
    },
    /// A volume was removed from this node.
    Removed(VolumeName),
    /// A peer announced a head.
    Announced {
        /// The announcing peer.
        from: NodeId,
        /// The head.
        head: HeadAnnouncement,
        /// The commit's new objects, if included.
        pack: Option<Vec<u8>>,
    },
    /// A node's gossiped state lists heads.
    Gossiped {
        /// The gossiping node.
        from: NodeId,
        /// The heads.
        heads: Vec<HeadAnnouncement>,
    },
    /// A connection to a peer is up.
    Up(NodeId),
    /// A peer disconnected.
    Down(NodeId),
    /// A fetch made progress.
    Alive(VolumeName),
    /// The peer of the running fetch with this number has none of the wanted heads.
    Denied(u64),
    /// A fetch ended.
    Fetched {
        /// The fetch number.
        fetch: u64,
        /// The volume's current frontier, if the volume is open.
        shown: Option<VolumeFrontier>,
        /// Whether the fetch succeeded.
        ok: bool,
        /// Announcements contradicted by the fetched commits.
        refuted: Vec<HeadAnnouncement>,
    },
    /// The periodic check for heads to re-announce or cover.
    CheckHeads {
        /// The volumes' frontiers.
        shown: Vec<VolumeFrontier>,
        /// Number of connected members with a smaller id than the local node.
        rank: usize,
    },
    /// Time passed.
    Tick,
}

/// A head whose closure is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedHead {
    /// The head.
    pub head: HeadAnnouncement,
    /// The pack included in the announcement, if any.
    pub pack: Option<Vec<u8>>,
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationEffect {
    /// Flood the announcement to the peers.
    Announce {
        /// The head.
        head: HeadAnnouncement,
        /// The pack to include, if any.
        pack: Option<Vec<u8>>,
    },
    /// Save the heads, and gossip as many leading heads as fit.
    Gossip {
        /// The volume.
        volume: VolumeName,
        /// The volume's heads.
        heads: Vec<HeadAnnouncement>,
    },
    /// Cancel the volume's fetch. A later result is ignored.
    CancelFetch(VolumeName),
    /// Add the heads to the view, from the included packs or else from the peer.
    Fetch {
        /// The fetch number, for [`ReplicationEvent::Fetched`].
        fetch: u64,
        /// The volume.
        volume: VolumeName,
        /// The peer to fetch from.
        from: NodeId,
        /// The wanted heads.
        want: Vec<WantedHead>,
    },
    /// Create an empty cover commit on top of the heads.
    Cover {
        /// The volume.
        volume: VolumeName,
        /// The heads.
        heads: Vec<Oid>,
        /// Why the heads need a cover commit.
        orphans: OrphanedHeads,
    },
}

/// The replication state machine of a node.
#[derive(Debug)]
pub struct ReplicationMachine {
    volumes: BTreeMap<VolumeName, VolumeReplicationState>,
    connected: BTreeSet<NodeId>,
    /// False announcements, remembered to avoid refetching on every repeat.
    refuted: LruCache<HeadAnnouncement, ()>,
    rng_state: u64,
    cover_schedule: CoverSchedule,
    /// Small packs that came with announcements, by head, until the next fetch.
    inline_packs: LruCache<Oid, Vec<u8>>,
    last_fetch: u64,
    /// Propagation state per current head.
    propagation: BTreeMap<Oid, HeadPropagation>,
}

/// How far a head has spread.
#[derive(Debug)]
struct HeadPropagation {
    /// The peers gossiping the head, up to [`CONFIRMATIONS`].
    confirmed_by: BTreeSet<NodeId>,
    /// The time of the next repeat, and the current delay.
    next_repeat: (u64, u64),
}

impl ReplicationMachine {
    /// Creates a state machine whose random choices follow from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            volumes: BTreeMap::new(),
            connected: BTreeSet::new(),
            refuted: LruCache::new(REFUTED_MAX),
            rng_state: seed | 1,
            cover_schedule: CoverSchedule::default(),
            inline_packs: LruCache::new(INLINE_PACKS_MAX),
            last_fetch: 0,
            propagation: BTreeMap::new(),
        }
    }

    /// Returns the number of a volume's branches with announced but unfetched heads.
    #[must_use]
    pub fn behind(&self, volume: &VolumeName) -> usize {
        self.volumes
            .get(volume)
            .map_or(0, VolumeReplicationState::behind)
    }

    /// Whether no head of any volume is wanted.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        self.volumes.values().all(|volume| volume.behind() == 0)
    }

    /// Handles an event at monotonic time `now`, in milliseconds, and returns the effects.
    pub fn handle(
        &mut self,
        event: ReplicationEvent,
        cell: &dyn MembershipOracle,
        now: u64,
    ) -> Vec<ReplicationEffect> {
        let mut out = Vec::new();
        match event {
            ReplicationEvent::Committed(head, pack) => {
                let name = head.volume.clone();
                self.volume(&name).record_commit(&head);
                out.push(ReplicationEffect::Announce { head, pack });
                out.extend(self.gossip(&name));
            }
            ReplicationEvent::Opened {
                shown,
                announcements,
            } => {
                self.volume(&shown.volume)
                    .record_view(&shown.seen, &shown.heads);
                for head in announcements {
                    self.record_report(cell.me(), head);
                }
                out.extend(self.gossip(&shown.volume));
            }
            ReplicationEvent::Removed(name) => {
                self.volumes.remove(&name);
                out.push(ReplicationEffect::CancelFetch(name));
            }
            ReplicationEvent::Announced { from, head, pack } => {
                if is_authentic(cell, from, &head) {
                    if let Some(pack) = pack.filter(|p| p.len() <= INLINE_PACK_BYTES_MAX) {
                        self.inline_packs.put(head.id, pack);
                    }
                    out.extend(self.record_news(from, head));
                }
            }
            ReplicationEvent::Gossiped { from, heads } => {
                for head in heads {
                    out.extend(self.record_gossip(from, head, cell));
                }
            }
            ReplicationEvent::Up(peer) => {
                self.connected.insert(peer);
                for volume in self.volumes.values_mut() {
                    volume.clear_backoff(peer);
                }
            }
            ReplicationEvent::Down(peer) => _ = self.connected.remove(&peer),
            ReplicationEvent::Alive(name) => self.volume(&name).record_progress(now),
            ReplicationEvent::Denied(fetch) => {
                for volume in self.volumes.values_mut() {
                    volume.record_denial(fetch);
                }
            }
            ReplicationEvent::Fetched {
                fetch,
                shown,
                ok,
                refuted,
            } => {
                refuted.into_iter().for_each(|head| self.refute(head));
                if let Some(view) = shown {
                    self.volume(&view.volume)
                        .record_view(&view.seen, &view.heads);
                    out.extend(self.gossip(&view.volume));
                }
                for volume in self.volumes.values_mut() {
                    volume.finish_fetch(fetch, ok, now);
                }
            }
            ReplicationEvent::CheckHeads { shown, rank } => {
                // Commits of a former member spread only through cover commits, and from readers.
                for volume in self.volumes.values_mut() {
                    volume.keep_wanted(|head, reporters| {
                        cell.is_member(head.node)
                            || reporters
                                .iter()
                                .any(|reporter| cell.may_pass_on(*reporter, head.node))
                    });
                }
                if cell.is_member(cell.me()) {
                    out.extend(self.reannounce(&shown, now));
                    out.extend(shown.iter().filter_map(|f| self.cover(f, cell, rank, now)));
                }
            }
            ReplicationEvent::Tick => {}
        }
        self.plan_fetches(cell, now, &mut out);
        out
    }

    fn volume(&mut self, name: &VolumeName) -> &mut VolumeReplicationState {
        self.volumes.entry(name.clone()).or_default()
    }

    fn gossip(&mut self, name: &VolumeName) -> Option<ReplicationEffect> {
        let heads = self.volume(name).take_gossip()?;
        let volume = name.clone();
        Some(ReplicationEffect::Gossip { volume, heads })
    }

    fn record_report(&mut self, from: NodeId, head: HeadAnnouncement) {
        if !self.refuted.contains(&head) {
            self.volume(&head.volume).record_report(from, head);
        }
    }

    fn record_gossip(
        &mut self,
        from: NodeId,
        head: HeadAnnouncement,
        cell: &dyn MembershipOracle,
    ) -> Option<ReplicationEffect> {
        let volume = self.volumes.get(&head.volume);
        // Count only the author's announcement. A forged announcement of the same commit does not
        // spread the head.
        if let Some(spread) = self.propagation.get_mut(&head.id)
            && spread.confirmed_by.len() < CONFIRMATIONS
            && volume.and_then(|v| v.announcement(&head.id)) == Some(&head)
        {
            spread.confirmed_by.insert(from);
        }
        let is_new = volume.is_none_or(|v| v.is_new_report(from, &head));
        if is_new && !self.refuted.contains(&head) && is_authentic(cell, from, &head) {
            self.record_news(from, head)
        } else {
            None
        }
    }

    /// Records a peer's report. After a crash the node can have a head without its announcement, and gossips that head
    /// only now.
    fn record_news(&mut self, from: NodeId, head: HeadAnnouncement) -> Option<ReplicationEffect> {
        let volume = head.volume.clone();
        self.record_report(from, head);
        self.gossip(&volume)
    }

    fn refute(&mut self, head: HeadAnnouncement) {
        let author = head.node.short();
        tracing::warn!(%author, head = %head.id, "commit does not match its signed announcement");
        self.volume(&head.volume).keep_wanted(|h, _| *h != head);
        self.refuted.put(head, ());
    }

    /// Re-announces heads gossiped by too few peers. The announcement may have been lost, and the
    /// local gossip may be hidden by a second machine with the same key. Includes remote heads,
    /// because the author may have reached only the local node.
    fn reannounce(&mut self, shown: &[VolumeFrontier], now: u64) -> Vec<ReplicationEffect> {
        let heads = || {
            shown
                .iter()
                .flat_map(|f| f.heads.iter().map(move |(_, id)| (f, *id)))
        };
        let ids: BTreeSet<Oid> = heads().map(|(_, id)| id).collect();
        self.propagation.retain(|id, _| ids.contains(id));
        let enough = self.connected.len().min(CONFIRMATIONS);
        let mut out = Vec::new();
        for (f, id) in heads() {
            let fresh = HeadPropagation {
                confirmed_by: BTreeSet::new(),
                next_repeat: (now + REPEAT_MS, REPEAT_MS),
            };
            let propagation = self.propagation.entry(id).or_insert(fresh);
            let (at, pause) = propagation.next_repeat;
            let volume = self.volumes.get(&f.volume);
            if propagation.confirmed_by.len() < enough
                && now >= at
                && let Some(head) = volume.and_then(|volume| volume.announcement(&id))
            {
                let pause = (2 * pause).min(REPEAT_MS_MAX);
                propagation.next_repeat = (now + pause, pause);
                let head = head.clone();
                out.push(ReplicationEffect::Announce { head, pack: None });
            }
        }
        out
    }

    /// Returns a cover effect if the volume has orphaned heads and the local node's turn has come.
    fn cover(
        &mut self,
        f: &VolumeFrontier,
        cell: &dyn MembershipOracle,
        rank: usize,
        now: u64,
    ) -> Option<ReplicationEffect> {
        let others = || f.heads.iter().filter(|(node, _)| *node != cell.me());
        let of_former_members = others().filter(|(node, _)| !cell.is_member(*node));
        let of_former_members: Vec<Oid> = of_former_members.map(|(_, id)| *id).collect();
        let volume = self.volumes.get(&f.volume);
        let lost = others().filter(|(_, id)| volume.is_none_or(|v| v.announcement(id).is_none()));
        let lost: Vec<Oid> = lost.map(|(_, id)| *id).collect();
        let (orphans, heads) = match (of_former_members.is_empty(), lost.is_empty()) {
            (false, _) => (OrphanedHeads::OfFormerMembers, of_former_members),
            (true, false) => (OrphanedHeads::OfMembers, lost),
            (true, true) => (OrphanedHeads::None, Vec::new()),
        };
        let due = self.cover_schedule.due(&f.volume, orphans, rank, now);
        due.then(|| ReplicationEffect::Cover {
            volume: f.volume.clone(),
            heads,
            orphans,
        })
    }

    /// Cancels dead fetches, and starts a fetch for every idle volume with wanted heads.
    fn plan_fetches(
        &mut self,
        cell: &dyn MembershipOracle,
        now: u64,
        out: &mut Vec<ReplicationEffect>,
    ) {
        for (name, volume) in &mut self.volumes {
            if volume.cancel_dead_fetch(&self.connected, now) {
                out.push(ReplicationEffect::CancelFetch(name.clone()));
            }
            let fetch = self.last_fetch + 1;
            let random = next_random(&mut self.rng_state);
            if !volume.needs_fetch() {
                continue;
            }
            let sources = FetchSources {
                connected: &self.connected,
                unlinked: cell.list_unlinked(),
                is_restricted: cell.is_restricted(name),
            };
            let Some((from, heads)) = volume.start_fetch(fetch, &sources, now, random) else {
                continue;
            };
            self.last_fetch = fetch;
            let with_pack = |head: HeadAnnouncement| {
                let pack = self.inline_packs.pop(&head.id);
                WantedHead { head, pack }
            };
            let want = heads.into_iter().map(with_pack).collect();
            out.push(ReplicationEffect::Fetch {
                fetch,
                volume: name.clone(),
                from,
                want,
            });
        }
    }
}

/// Advances an xorshift64* generator: enough to spread load, and the same in every run of a seed.
fn next_random(state: &mut u64) -> usize {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    usize::try_from(state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33).unwrap_or(0)
}

/// Returns whether the announcement is signed by its author and counts when `from` reports it.
fn is_authentic(cell: &dyn MembershipOracle, from: NodeId, head: &HeadAnnouncement) -> bool {
    let counts = cell.is_member(head.node) || cell.may_pass_on(from, head.node);
    let good = counts && cell.is_signed(head);
    if !good {
        tracing::debug!(author = %head.node.short(), "ignoring a head without a member's valid signature");
    }
    good
}

#[cfg(test)]
mod fetch_tests;

#[cfg(test)]
mod tests;
