//! The replication state of a volume: current heads, wanted heads, and the choice of a peer.
//!
//! Invariant: the wanted heads are bounded per branch, per author and per volume.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::{BranchId, NodeId, Oid};
use cellfs_base::timeouts;

use super::{GOSSIPED_HEADS_MAX, HeadAnnouncement};

/// The pauses after failed fetches from a peer.
const RETRIES: Backoff = Backoff::from_millis(50, 5_000);
/// A fetch is cancelled after this time without progress. The total duration is unlimited.
pub(super) const SILENT_MS_MAX: u64 = timeouts::TRANSFER.as_secs() * 1000;
/// Backoff after a silent fetch. Long, because a second silent fetch would stall the volume again.
const SILENT_PAUSE_MS: u64 = 60_000;
/// In a large cell, the pause after a failed fetch before a peer is asked that has reported no wanted head.
const BLIND_PAUSE_MS: u64 = 250;
/// Maximum number of wanted heads per branch. The latest head suffices for an honest author, but a
/// nonexistent head must not hide real heads.
pub(super) const WANTED_OF_BRANCH_MAX: usize = 4;
/// Maximum number of wanted branches per volume.
const WANTED_MAX: usize = 4096;
/// Maximum number of wanted branches per author, so a lying author cannot crowd out the rest.
const WANTED_PER_AUTHOR_MAX: usize = 64;

#[derive(Debug, Clone)]
struct MissingHead {
    head: HeadAnnouncement,
    reported_by: BTreeSet<NodeId>,
    /// The author and the reporters that have answered since their report that they lack the head.
    denied_by: BTreeSet<NodeId>,
    /// Number of fetches that requested the head.
    attempts: u32,
}

impl MissingHead {
    /// Returns whether the commit is gone, as after its author went back to a backup before anyone fetched it.
    fn is_lost(&self) -> bool {
        self.denied_by.contains(&self.head.node) && self.reported_by.is_subset(&self.denied_by)
    }
}

#[derive(Debug, Default)]
pub(super) struct VolumeReplicationState {
    /// Announcements of the view's heads, including heads since covered by a local commit.
    announcements: BTreeMap<BranchId, HeadAnnouncement>,
    seen: BTreeMap<BranchId, u64>,
    heads: BTreeMap<Oid, NodeId>,
    /// Keyed by signer and branch, so a forged claim on a branch cannot displace the real author's
    /// heads.
    wanted: BTreeMap<(NodeId, BranchId), Vec<MissingHead>>,
    fetch: Option<RunningFetch>,
    /// Recently failed peers, with the consecutive failures and the retry time.
    failed: BTreeMap<NodeId, (u32, u64)>,
    last_failure: Option<u64>,
    gossiped: Vec<HeadAnnouncement>,
}

/// The peers from which a volume could be fetched.
pub(super) struct FetchSources<'a> {
    pub(super) connected: &'a BTreeSet<NodeId>,
    /// The connected peers that would need a dial. Only a large cell has any.
    pub(super) unlinked: BTreeSet<NodeId>,
    /// Whether only some members store the volume, so that it cannot spread along the links.
    pub(super) is_restricted: bool,
}

#[derive(Debug, Clone, Copy)]
struct RunningFetch {
    number: u64,
    peer: NodeId,
    last_progress: u64,
}

impl VolumeReplicationState {
    /// Iterates over the wanted heads, in sequence order per branch.
    fn wanted_heads(&self) -> impl Iterator<Item = &MissingHead> {
        self.wanted.values().flatten()
    }

    /// Keeps the wanted heads that `keep` accepts. It also gets the nodes that have reported the head.
    pub(super) fn keep_wanted(
        &mut self,
        keep: impl Fn(&HeadAnnouncement, &BTreeSet<NodeId>) -> bool,
    ) {
        self.wanted.retain(|_, of_branch| {
            of_branch.retain(|w| keep(&w.head, &w.reported_by));
            !of_branch.is_empty()
        });
    }

    /// Returns whether an announcement matches a head of the view and the head's author.
    fn is_current_head(&self, n: &HeadAnnouncement) -> bool {
        self.heads.get(&n.id) == Some(&n.node)
    }

    /// Records a failed fetch and backs off from the peer for at least `at_least` milliseconds.
    fn fail(&mut self, peer: NodeId, now: u64, at_least: u64) {
        let (n, _) = self.failed.get(&peer).copied().unwrap_or_default();
        let pause = RETRIES.after_ms(n).max(at_least);
        self.failed.insert(peer, (n + 1, now + pause));
        self.last_failure = Some(now);
    }

    /// Returns the number of branches with announced but unfetched heads.
    pub(super) fn behind(&self) -> usize {
        self.wanted.len()
    }

    /// Returns a head's signed announcement, if known.
    pub(super) fn announcement(&self, head: &Oid) -> Option<&HeadAnnouncement> {
        self.announcements.values().find(|n| n.id == *head)
    }

    /// Returns whether a report would change the state. Known gossip needs no signature check.
    pub(super) fn is_new_report(&self, from: NodeId, head: &HeadAnnouncement) -> bool {
        if self.seen.get(&head.branch).is_some_and(|n| *n >= head.seq) {
            return self.is_current_head(head)
                && self.announcements.get(&head.branch) != Some(head);
        }
        let of_branch = self.wanted.get(&(head.node, head.branch));
        let wanted = of_branch.and_then(|all| all.iter().find(|w| w.head == *head));
        wanted.is_none_or(|w| !w.reported_by.contains(&from))
    }

    /// Records a local commit, which descends from every earlier head.
    pub(super) fn record_commit(&mut self, head: &HeadAnnouncement) {
        self.announcements.insert(head.branch, head.clone());
        let at = self.seen.entry(head.branch).or_default();
        *at = (*at).max(head.seq);
        self.heads = BTreeMap::from([(head.id, head.node)]);
    }

    /// Records an authenticated head that `from` reported.
    pub(super) fn record_report(&mut self, from: NodeId, head: HeadAnnouncement) {
        let known = self.seen.get(&head.branch).copied().unwrap_or(0);
        if head.seq <= known {
            if self.is_current_head(&head) {
                self.announcements.insert(head.branch, head);
            }
            return;
        }

        let by_author = (head.node, BranchId(0))..=(head.node, BranchId(u64::MAX));
        let room = self.wanted.len() < WANTED_MAX
            && self.wanted.range(by_author).count() < WANTED_PER_AUTHOR_MAX;
        let key = (head.node, head.branch);
        if !room && !self.wanted.contains_key(&key) {
            return;
        }

        let of_branch = self.wanted.entry(key).or_default();
        if let Some(w) = of_branch.iter_mut().find(|w| w.head == head) {
            w.reported_by.insert(from);
            w.denied_by.remove(&from);
            return;
        }
        if of_branch.len() == WANTED_OF_BRANCH_MAX {
            // Evict the head with the most unsuccessful fetches, and the oldest head on a tie.
            let tried = of_branch.iter().map(|w| w.attempts).max().unwrap_or(0);
            if let Some(at) = of_branch.iter().position(|w| w.attempts == tried) {
                of_branch.remove(at);
            }
        }

        let at = of_branch.partition_point(|w| w.head.seq < head.seq);
        let wanted = MissingHead {
            head,
            reported_by: BTreeSet::from([from]),
            denied_by: BTreeSet::new(),
            attempts: 0,
        };
        of_branch.insert(at, wanted);
    }

    /// Records a new view, and stops wanting the heads that the view contains.
    pub(super) fn record_view(&mut self, seen: &[(BranchId, u64)], heads: &[(NodeId, Oid)]) {
        for &(b, n) in seen {
            let at = self.seen.entry(b).or_default();
            *at = (*at).max(n);
        }
        self.heads = heads.iter().map(|&(node, id)| (id, node)).collect();
        let seen = &self.seen;
        let heads = &self.heads;
        let got = |h: &HeadAnnouncement| seen.get(&h.branch).is_some_and(|n| *n >= h.seq);
        let shown = |n: &HeadAnnouncement| heads.get(&n.id) == Some(&n.node);
        for w in self.wanted.values().flatten() {
            if got(&w.head) && shown(&w.head) {
                self.announcements.insert(w.head.branch, w.head.clone());
            }
        }
        self.wanted.retain(|_, of_branch| {
            of_branch.retain(|w| !got(&w.head));
            !of_branch.is_empty()
        });
        self.announcements.retain(|_, n| shown(n));
    }

    /// Returns the heads to gossip, if they changed since the last call.
    pub(super) fn take_gossip(&mut self) -> Option<Vec<HeadAnnouncement>> {
        let current = self
            .announcements
            .values()
            .filter(|announcement| self.is_current_head(announcement));
        let heads: Vec<HeadAnnouncement> = current.take(GOSSIPED_HEADS_MAX).cloned().collect();
        if heads == self.gossiped || heads.is_empty() {
            return None;
        }
        self.gossiped.clone_from(&heads);
        Some(heads)
    }

    pub(super) fn clear_backoff(&mut self, peer: NodeId) {
        self.failed.remove(&peer);
    }

    pub(super) fn record_progress(&mut self, now: u64) {
        if let Some(fetch) = &mut self.fetch {
            fetch.last_progress = now;
        }
    }

    /// Records that the peer of a running fetch lacks its heads, and stops wanting the lost ones. A member that has
    /// such a head after all reports the head again.
    pub(super) fn record_denial(&mut self, number: u64) {
        let Some(RunningFetch { peer, .. }) = self.fetch.filter(|fetch| fetch.number == number)
        else {
            return;
        };
        self.wanted.retain(|_, of_branch| {
            for asked in of_branch.iter_mut().filter(|w| w.attempts > 0) {
                if asked.head.node == peer || asked.reported_by.contains(&peer) {
                    asked.denied_by.insert(peer);
                }
            }
            of_branch.retain(|w| !w.is_lost());
            !of_branch.is_empty()
        });
    }

    /// Ends the running fetch if it has this number. The result of a cancelled fetch is ignored.
    pub(super) fn finish_fetch(&mut self, number: u64, ok: bool, now: u64) {
        match self.fetch.take_if(|fetch| fetch.number == number) {
            Some(fetch) if ok => self.clear_backoff(fetch.peer),
            Some(fetch) => self.fail(fetch.peer, now, 0),
            None => {}
        }
    }

    /// Cancels a fetch from a silent or disconnected peer. Returns whether a fetch was cancelled.
    pub(super) fn cancel_dead_fetch(&mut self, up: &BTreeSet<NodeId>, now: u64) -> bool {
        let Some(fetch) = self.fetch else {
            return false;
        };
        if now.saturating_sub(fetch.last_progress) > SILENT_MS_MAX {
            self.fail(fetch.peer, now, SILENT_PAUSE_MS);
        } else if up.contains(&fetch.peer) {
            return false;
        }
        self.fetch = None;
        true
    }

    /// Returns whether heads are wanted and no fetch runs.
    pub(super) fn needs_fetch(&self) -> bool {
        self.fetch.is_none() && !self.wanted.is_empty()
    }

    /// Starts the fetch that the volume needs, if a peer is ready. Returns the peer and the heads.
    pub(super) fn start_fetch(
        &mut self,
        number: u64,
        sources: &FetchSources<'_>,
        now: u64,
        random: usize,
    ) -> Option<(NodeId, Vec<HeadAnnouncement>)> {
        let peer = choose_peer(self, sources, now, random)?;
        self.fetch = Some(RunningFetch {
            number,
            peer,
            last_progress: now,
        });
        for w in self.wanted.values_mut().flatten() {
            w.attempts = w.attempts.saturating_add(1);
        }
        Some((peer, self.wanted_heads().map(|w| w.head.clone()).collect()))
    }
}

/// Chooses the connected peer to fetch from: fewest recent failures first, then most wanted heads
/// authored or reported. Breaks ties randomly.
fn choose_peer(
    v: &VolumeReplicationState,
    sources: &FetchSources<'_>,
    now: u64,
    roll: usize,
) -> Option<NodeId> {
    let has_told = |p: &NodeId| {
        v.wanted_heads()
            .any(|w| w.head.node == *p || w.reported_by.contains(p))
    };
    let may_guess =
        sources.unlinked.is_empty() || v.last_failure.is_none_or(|at| at + BLIND_PAUSE_MS <= now);
    // All members of a large cell would dial the author at once, so commits go from neighbour to neighbour.
    let may_ask = |p: &&NodeId| {
        if sources.unlinked.contains(p) {
            sources.is_restricted && has_told(p)
        } else {
            may_guess || has_told(p)
        }
    };
    let rested = |p: &&NodeId| v.failed.get(p).is_none_or(|(_, at)| *at <= now);
    let score = |p: &NodeId| {
        let tellers = v.wanted_heads().filter(|w| w.reported_by.contains(p));
        let authored = v.wanted_heads().filter(|w| w.head.node == *p).count();
        // Rank peers with recent failures last.
        let failed = v.failed.get(p).map_or(0, |(n, _)| *n);
        (std::cmp::Reverse(failed), authored + tellers.count())
    };
    let rested = sources.connected.iter().filter(may_ask).filter(rested);
    let best = rested.clone().map(score).max()?;
    let equals: Vec<&NodeId> = rested.filter(|p| score(p) == best).collect();
    Some(*equals[roll % equals.len()])
}
