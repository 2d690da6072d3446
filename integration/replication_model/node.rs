//! A simulated machine: a disk and, while running, the replication state machine and a model of the
//! volume worker. Production code makes the decisions; the module only reproduces the daemon's
//! order of calls.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::limit::INLINE_PACK_BYTES_MAX;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_commits::chain;
use cellfs_commits::chain::{
    CommitContext, CommitRequest, CommitStorage, DurableCommit, JournalCoverage, PreparedCommit,
};
use cellfs_commits::journal::{HeadRecord, JournalEntry};
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::FileKind;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::exchange;
use cellfs_network::replicator::exchange::{HaveSet, VerifiedHeads};
use cellfs_network::replicator::machine::{
    MembershipOracle, ReplicationEffect, ReplicationEvent, ReplicationMachine, VolumeFrontier,
    WantedHead,
};
use cellfs_storage::chunk::ChunkedFile;
use cellfs_storage::git::incoming;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use cellfs_volume::committing::journal_trim::segment_preamble;
use cellfs_volume::history::counters::BranchCounters;
use cellfs_volume::inodes::inode::InodeContent;
use cellfs_volume::recovery::recover::{self, ReplayInput};
use cellfs_volume::{AuthorIdentity, VolumeResult};
use testkit::SeededRng;

use super::author::{SimUser, UserAction};
use super::disk::SimDisk;
use super::plan::Ms;

/// Virtual time begins here: milliseconds since 1970.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// Minimum interval between checkpoint commits for git clients.
const CHECKPOINT_INTERVAL: Ms = 200;
/// Size of a machine's record cache in bytes.
const CACHE: usize = 512 << 10;

pub(super) fn volume() -> VolumeName {
    "cell".parse().expect("a volume's name")
}

/// A keyed hash that stands in for a signature. Liars never compute the hash for a peer's id.
pub(super) fn signature(of: NodeId, head: &HeadAnnouncement) -> Vec<u8> {
    let mut h = blake3::Hasher::new_derive_key("the secret of a simulated node");
    h.update(&of.0);
    h.update(&head.signed_bytes(&NodeId([0; 32])));
    let mut out = vec![0; 64];
    h.finalize_xof().fill(&mut out);
    out
}

/// A node's view of the membership.
#[derive(Debug, Clone)]
pub(super) struct SimMembership {
    pub(super) me: NodeId,
    pub(super) members: Arc<BTreeSet<NodeId>>,
    pub(super) gone: BTreeSet<NodeId>,
}

impl MembershipOracle for SimMembership {
    fn me(&self) -> NodeId {
        self.me
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.members.contains(&node) && !self.gone.contains(&node)
    }

    fn is_signed(&self, head: &HeadAnnouncement) -> bool {
        head.signature == signature(head.node, head)
    }
}

/// A node's gossiped heads, versioned by start count and update count.
#[derive(Debug, Clone)]
pub(super) struct SimGossipState {
    pub(super) version: (u64, u64),
    pub(super) heads: Arc<Vec<HeadAnnouncement>>,
}

/// A journaled action that is not committed yet.
#[derive(Debug, Clone)]
pub(super) struct PendingAction {
    pub(super) act: UserAction,
    entry: u64,
    stamp: Option<Stamp>,
}

/// The volatile state of a running node, lost in a crash.
pub(super) struct SimProcess {
    pub(super) machine: ReplicationMachine,
    pub(super) counters: BranchCounters,
    pub(super) view: View,
    pub(super) cache: TrieCache,
    pub(super) pending: Option<PendingAction>,
    last: Option<HeadRecord>,
    /// Fetches in progress, with the wanted heads and the known history.
    pub(super) fetches: BTreeMap<u64, (Vec<HeadAnnouncement>, HaveSet)>,
    pub(super) states: BTreeMap<NodeId, SimGossipState>,
    last_checkpoint: Option<Ms>,
}

/// A simulated machine. See the module documentation.
pub(super) struct SimMachine {
    pub(super) disk: Arc<SimDisk>,
    pub(super) author: AuthorIdentity,
    pub(super) membership: SimMembership,
    /// Clock offset in milliseconds.
    pub(super) skew: i64,
    pub(super) run: Option<SimProcess>,
    /// Counts starts.
    pub(super) starts: u64,
    pub(super) liar: bool,
    /// A liar that has stopped sending.
    pub(super) mute: bool,
    /// The node has left permanently.
    pub(super) left: bool,
    /// Attempted commits with the intended action, for the checks. `None` marks a recovery commit.
    pub(super) tried: Vec<(Dot, Option<UserAction>)>,
    /// Announcements found to be false.
    pub(super) lies: Vec<HeadAnnouncement>,
}

fn commit_context<'a>(
    disk: &'a Arc<SimDisk>,
    author: &'a AuthorIdentity,
    cache: &'a TrieCache,
) -> CommitContext<'a> {
    CommitContext {
        objects: disk.clone(),
        cache,
        author,
        disk: &**disk,
    }
}

pub(super) fn frontier(view: &View) -> VolumeFrontier {
    VolumeFrontier {
        volume: volume(),
        seen: view.seen(),
        heads: view.heads.iter().map(|h| (h.node, h.id)).collect(),
    }
}

fn in_memory(
    stage: &dyn ObjectStore,
    kind: FileKind,
    _threshold: Option<u64>,
    data: &InodeContent,
    _: Option<&ChunkedFile>,
) -> VolumeResult<(FileKind, Oid)> {
    match data {
        InodeContent::Memory(bytes) => {
            Ok((kind, stage.put(ObjectKind::Blob, bytes.as_ref().clone())?))
        }
        other => panic!("no such data here: {other:?}"),
    }
}

impl SimMachine {
    pub(super) fn new(
        disk: Arc<SimDisk>,
        membership: SimMembership,
        name: String,
        skew: i64,
    ) -> Self {
        Self {
            disk,
            author: AuthorIdentity {
                node: membership.me,
                name,
            },
            membership,
            skew,
            run: None,
            starts: 0,
            liar: false,
            mute: false,
            left: false,
            tried: Vec::new(),
            lies: Vec::new(),
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.membership.me
    }

    pub(super) fn is_up(&self) -> bool {
        self.run.is_some()
    }

    pub(super) fn wall(&self, now: Ms) -> u64 {
        (EPOCH_MS + now).saturating_add_signed(self.skew)
    }

    /// Signs an announcement with the node's key.
    fn sign_announcement(&self, h: &HeadInfo) -> HeadAnnouncement {
        let mut n = HeadAnnouncement {
            volume: volume(),
            node: h.node,
            branch: h.stamp.branch,
            seq: h.stamp.seq,
            id: h.id,
            signature: Vec::new(),
        };
        n.signature = signature(self.id(), &n);
        n
    }

    /// Feeds an event to the state machine, if the node is running.
    pub(super) fn handle_event(
        &mut self,
        event: ReplicationEvent,
        now: Ms,
    ) -> Vec<ReplicationEffect> {
        let Some(run) = &mut self.run else {
            return Vec::new();
        };
        run.machine.handle(event, &self.membership, now)
    }

    /// Starts the node, recovering from the disk.
    pub(super) fn start(
        &mut self,
        rng: &mut SeededRng,
        now: Ms,
    ) -> VolumeResult<Vec<ReplicationEffect>> {
        let cache = TrieCache::new(CACHE);
        let mut counters = BranchCounters::begin(rng.next_u64());
        let entries = self.disk.entries();
        let found = ReplayInput {
            entries: &entries,
            refs: Vec::new(),
            overlay: Path::new("/nowhere"),
            local: Path::new("/nowhere"),
            len_max: 0,
        };
        let now_ns = i64::try_from(self.wall(now)).expect("a date") * 1_000_000;
        self.tried.push((counters.peek_stamp(0).dot(), None));
        let d = commit_context(&self.disk, &self.author, &cache);
        let done = recover::replay(&d, found, &mut counters, now_ns, &in_memory)?;
        self.disk.flush_held(None);
        let own = done.view.heads.iter().filter(|h| h.node == self.id());
        let mut notices: Vec<HeadAnnouncement> = own.map(|h| self.sign_announcement(h)).collect();
        notices.extend(self.disk.announcements());
        let shown = frontier(&done.view);
        self.starts += 1;
        self.run = Some(SimProcess {
            machine: ReplicationMachine::new(rng.next_u64()),
            counters,
            view: done.view,
            cache,
            pending: None,
            last: done.committed,
            fetches: BTreeMap::new(),
            states: BTreeMap::new(),
            last_checkpoint: None,
        });
        Ok(self.handle_event(
            ReplicationEvent::Opened {
                shown,
                announcements: notices,
            },
            now,
        ))
    }

    /// Performs a random user action. Returns the action if fsynced.
    pub(super) fn act(
        &mut self,
        rng: &mut SeededRng,
        token: &mut u64,
        now: Ms,
        fsync: bool,
    ) -> VolumeResult<Option<UserAction>> {
        let now_ns = i64::try_from(self.wall(now)).expect("a date") * 1_000_000;
        let Some(run) = &mut self.run else {
            return Ok(None);
        };
        let act = SimUser {
            view: &run.view,
            cache: &run.cache,
            counters: &mut run.counters,
            rng,
            token,
            now_ns,
        }
        .act();
        let Some(act) = act else { return Ok(None) };
        let entry = self.disk.append(&JournalEntry::Op(act.patches.clone()))?;
        let run = self.run.as_mut().expect("it runs");
        run.pending = Some(PendingAction {
            act: act.clone(),
            entry,
            stamp: None,
        });
        if fsync {
            self.disk.sync(entry)?;
            return Ok(Some(act));
        }
        Ok(None)
    }

    /// Commits the pending action.
    pub(super) fn commit(&mut self, now: Ms) -> VolumeResult<Vec<ReplicationEffect>> {
        let wall = self.wall(now);
        let Some(run) = &mut self.run else {
            return Ok(Vec::new());
        };
        let Some(mut p) = run.pending.take() else {
            return Ok(Vec::new());
        };
        let stamp = p.stamp.unwrap_or_else(|| run.counters.peek_stamp(wall));
        run.counters.consume_stamp(stamp);
        p.stamp = Some(stamp);
        self.tried.push((stamp.dot(), Some(p.act.clone())));
        let done = Self::write(&self.disk, &self.author, run, &p, stamp);
        let durable = match done {
            Ok(durable) => durable,
            Err(e) => {
                run.pending = Some(p);
                return Err(e);
            }
        };
        Ok(self.publish(durable, now))
    }

    fn write(
        disk: &Arc<SimDisk>,
        author: &AuthorIdentity,
        run: &SimProcess,
        p: &PendingAction,
        stamp: Stamp,
    ) -> VolumeResult<DurableCommit> {
        let d = commit_context(disk, author, &run.cache);
        let stage = MemoryStore::over(run.view.stage.clone());
        for b in &p.act.blobs {
            stage.put(ObjectKind::Blob, b.clone())?;
        }
        let request = CommitRequest {
            stamp,
            births: run.counters.births,
            changes: &p.act.changes,
            message: &p.act.note,
        };
        let prepared = chain::prepare_commit(&d, &run.view, &stage, &request)?;
        let coverage = JournalCoverage {
            upto: p.entry,
            held: Vec::new(),
        };
        chain::make_durable(&d, &run.view, &stage, prepared, coverage)
    }

    fn publish(&mut self, durable: DurableCommit, now: Ms) -> Vec<ReplicationEffect> {
        let notice = self.sign_announcement(&durable.head);
        if let Some(run) = &mut self.run {
            run.view = durable.view;
            run.last = Some(durable.record);
        }
        self.handle_event(ReplicationEvent::Committed(notice, durable.pack), now)
    }

    /// Creates a checkpoint commit on the view.
    fn checkpoint(&mut self, now: Ms) -> VolumeResult<Vec<ReplicationEffect>> {
        let wall = self.wall(now);
        let Some(run) = &mut self.run else {
            return Ok(Vec::new());
        };
        let stamp = run.counters.peek_stamp(wall);
        run.counters.consume_stamp(stamp);
        self.tried.push((stamp.dot(), Some(UserAction::default())));
        let prepared = PreparedCommit::checkpoint(&run.view, stamp, run.counters.births);
        let stage = MemoryStore::over(run.view.stage.clone());
        let d = commit_context(&self.disk, &self.author, &run.cache);
        let coverage = JournalCoverage::of(run.last.as_ref());
        let durable = chain::make_durable(&d, &run.view, &stage, prepared, coverage)?;
        let before = &run.view;
        let after = &durable.view;
        let same = before.commit == after.commit && before.tree == after.tree;
        assert!(
            same && before.state == after.state,
            "a seal changed the view"
        );
        Ok(self.publish(durable, now))
    }

    /// Creates a cover commit if any of `heads` is still in the frontier.
    pub(super) fn cover(&mut self, heads: &[Oid], now: Ms) -> VolumeResult<Vec<ReplicationEffect>> {
        let mut out = self.commit(now)?;
        let shown = self.run.as_ref().map(|r| r.view.heads.clone());
        let shown = shown.unwrap_or_default();
        if shown.iter().any(|h| heads.contains(&h.id)) {
            out.extend(self.checkpoint(now)?);
        }
        Ok(out)
    }

    /// Simulates a git client fetching the view.
    pub(super) fn publish_main(&mut self, now: Ms) -> VolumeResult<Vec<ReplicationEffect>> {
        let mut out = self.commit(now)?;
        let Some(run) = &mut self.run else {
            return Ok(out);
        };
        let Some(commit) = run.view.commit else {
            return Ok(out);
        };
        let recent = run
            .last_checkpoint
            .is_some_and(|t| now < t + CHECKPOINT_INTERVAL);
        if !recent && !self.disk.has(&commit)? {
            run.last_checkpoint = Some(now);
            out.extend(self.checkpoint(now)?);
        }
        Ok(out)
    }

    /// Admits heads whose closure is present.
    fn admit(&mut self, heads: &[Oid], now: Ms) -> VolumeResult<Vec<ReplicationEffect>> {
        let out = self.commit(now)?;
        if let Some(run) = &mut self.run {
            let d = commit_context(&self.disk, &self.author, &run.cache);
            if let Some(view) = chain::admit_heads(&d, &run.view, heads)? {
                run.counters.observe_heads(&view.heads);
                run.view = view;
            }
        }
        Ok(out)
    }

    /// Admits the heads announced with a sufficient pack. Returns the heads still to fetch.
    pub(super) fn unpack(
        &mut self,
        want: Vec<WantedHead>,
        now: Ms,
    ) -> VolumeResult<(Vec<HeadAnnouncement>, Vec<ReplicationEffect>)> {
        let mut here = Vec::new();
        let mut rest = Vec::new();
        for WantedHead { head, pack } in want {
            if let Some(pack) = pack
                && let Some(judged) = self.verify_announced_pack(&pack, &head)?
            {
                here.extend(judged.valid);
                self.lies.extend(judged.refuted);
            } else {
                rest.push(head);
            }
        }
        let out = if here.is_empty() {
            Vec::new()
        } else {
            self.admit(&here, now)?
        };
        Ok((rest, out))
    }

    /// Verifies a head against the announced pack. Returns `None` if the pack is invalid or
    /// insufficient.
    fn verify_announced_pack(
        &mut self,
        pack: &[u8],
        head: &HeadAnnouncement,
    ) -> VolumeResult<Option<VerifiedHeads>> {
        let Some(run) = &self.run else {
            return Ok(None);
        };
        if self.disk.has(&head.id)? {
            return Ok(exchange::verify_heads(&*self.disk, &run.cache, &[head]).ok());
        }
        assert!(pack.len() <= INLINE_PACK_BYTES_MAX, "a bound");
        match exchange::verify_pack(pack, &*self.disk, &run.cache, &[head]) {
            Ok((objects, judged)) => {
                self.disk.hold(pack.to_vec(), objects)?;
                Ok(Some(judged))
            }
            Err(_) => Ok(None),
        }
    }

    /// Answers a fetch with the available heads and a pack.
    pub(super) fn answer(&self, want: &[Oid], have: &HaveSet) -> (Vec<Oid>, Vec<u8>) {
        let Some(run) = &self.run else {
            return Default::default();
        };
        let ids = exchange::filter_present(&*self.disk, want);
        let mut pack = Vec::new();
        if !ids.is_empty() {
            exchange::list_missing(&*self.disk, &run.cache, &ids, have, &|_| false)
                .and_then(|missing| incoming::send_listed(&*self.disk, &missing.ids, &mut pack))
                .expect("what is here is whole");
        }
        (ids, pack)
    }

    /// Processes a fetch response and returns whether the response was valid.
    pub(super) fn receive(
        &mut self,
        want: &[HeadAnnouncement],
        ids: &[Oid],
        pack: &[u8],
        now: Ms,
    ) -> VolumeResult<(bool, Vec<ReplicationEffect>)> {
        let Some(run) = &self.run else {
            return Ok((false, Vec::new()));
        };
        let Ok(exchange::MatchedHeads {
            heads,
            is_missing: missing,
        }) = exchange::match_offered_heads(&*self.disk, ids, want)
        else {
            return Ok((false, Vec::new()));
        };
        if ids.is_empty() {
            return Ok((false, Vec::new()));
        }
        let judged = if missing {
            match exchange::verify_pack(pack, &*self.disk, &run.cache, &heads) {
                Ok((objects, judged)) => {
                    chain::flush(&*self.disk, objects.into_objects())?;
                    judged
                }
                Err(_) => return Ok((false, Vec::new())),
            }
        } else {
            exchange::verify_heads(&*self.disk, &run.cache, &heads).expect("what is here is whole")
        };
        self.lies.extend(judged.refuted);
        match self.admit(&judged.valid, now) {
            Ok(out) => Ok((true, out)),
            Err(e) if self.disk.is_dead() => Err(e),
            Err(e) => panic!("heads that were checked cannot be taken in: {e}"),
        }
    }

    /// Packs and syncs pending data, and sometimes restarts the journal.
    pub(super) fn flush_held(&mut self, rng: &mut SeededRng) {
        let Some(run) = &self.run else { return };
        if !self.disk.needs_flush() {
            return;
        }
        let restart = run.pending.is_none() && rng.permille(300);
        let preamble =
            restart.then(|| segment_preamble(run.counters.branch, &run.view, run.last.as_ref()));
        self.disk.flush_held(preamble);
    }
}
