//! One pass of a handover: the commits of each volume, then the volume's large content.
//!
//! The promises come from the promise machine, as for any dropped copy. Content stays on the disk as a cache.
//! Invariant: only a pass that has found nothing to do is complete, so writes during a pass are not overlooked.
//! Threads: the runtime, with disk access on blocking threads.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::config::NodeOptions;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::{ContentKind, CopyHolding};
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_content::keep::KeepService;
use cellfs_content::pass_trigger::PassTrigger;
use cellfs_content::placement::PlacementService;
use cellfs_content::promises::{DropCopyError, DropTerms, PromiseService};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::MemberInfo;
use cellfs_network::replicator::GOSSIPED_HEADS_MAX;
use cellfs_network::replicator::exchange::oid_to_bytes;
use cellfs_volume::{Volume, VolumeResult};
use futures::StreamExt;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::holdings::{HoldingCheck, HoldingFinder, MemberHoldings};
use super::reports::HandoverStatus;
use super::rules::{HandoverCandidate, HandoverObstacle, HandoverStep, PassEnd, next_step};
use super::survivors::{FileSelection, SurvivorFinder};
use super::wire::{BATCH_MAX, CommitHolding, CommitsRequest, ContentName, TakeAnswer, TakeOffer};

/// The files whose versions are handed over at the same time.
const FILES_AT_ONCE: usize = 8;
/// The pause before a member is asked again.
const RETRIES: Backoff = Backoff::from_millis(250, 1000);
/// How often a pass asks for the promises for one piece of content.
const PROMISE_ATTEMPTS: u32 = 4;
/// The pieces of content that a sentence names, and the sentences in a report.
const EXAMPLES_MAX: usize = 3;
const OBSTACLES_MAX: usize = 8;
/// A command counts as waiting for this long after the command's last question.
const AWAITED_TIME: Duration = Duration::from_secs(60);

/// Gives this node's content to other members.
pub(crate) struct ContentGiver {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) holdings: Arc<HoldingFinder>,
    pub(crate) survivors: Arc<SurvivorFinder>,
    pub(crate) state: HandoverState,
}

/// The node's state for its handover.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    /// Set when `cellfs node leave` begins. A copy may have rotted since a drain got the promise for the copy.
    pub(super) needs_new_promises: AtomicBool,
    pub(super) wake: Notify,
    /// When a command last asked for the state.
    pub(super) asked: Mutex<Option<Instant>>,
    pub(super) status: Mutex<HandoverStatus>,
}

impl HandoverState {
    fn is_awaited(&self) -> bool {
        lock(&self.asked).is_some_and(|at| at.elapsed() < AWAITED_TIME)
    }
}

/// Why something stays on this node. A report lists obstacles in the order of their reasons.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PassObstacle {
    reason: String,
    is_transient: bool,
}

impl PassObstacle {
    /// Creates an obstacle whose cause may pass by itself.
    fn transient(reason: String) -> Self {
        Self {
            reason,
            is_transient: true,
        }
    }

    /// Creates an obstacle that stays until the user acts.
    fn lasting(reason: String) -> Self {
        Self {
            reason,
            is_transient: false,
        }
    }
}

/// The items that one obstacle holds up.
#[derive(Debug, Default)]
struct BlockedItems {
    count: u64,
    /// The names of the first items.
    examples: Vec<String>,
}

/// The signs that a pass makes progress.
#[derive(Debug)]
struct PassActivity {
    /// When anything last moved.
    moved_at: Instant,
    /// Each member's count of received bytes.
    received_bytes: BTreeMap<NodeId, u64>,
}

/// A version of a file that waits for its turn in a pass.
struct QueuedVersion<'a> {
    copy: &'a HeldCopy,
    /// The manifest head of the next newer version.
    base: Option<Oid>,
    answers: MemberHoldings,
}

/// A copy on this node that other members have not promised to keep.
#[derive(Debug)]
struct HeldCopy {
    item: InventoryItem,
    head: Oid,
    /// The owners by the layout, if this copy counts for a number of copies.
    owners: Option<Vec<NodeId>>,
    /// The members that must keep the content.
    needed: u32,
}

/// A running pass.
struct HandoverPass<'a> {
    service: &'a Arc<ContentGiver>,
    status: &'a Mutex<HandoverStatus>,
    handed: &'a Mutex<HandedCopies>,
    activity: Mutex<PassActivity>,
    obstacles: Mutex<BTreeMap<PassObstacle, BlockedItems>>,
}

impl HandoverPass<'_> {
    fn forget_stale_promises(&self) {
        let state = &self.service.state;
        if state.needs_new_promises.swap(false, Ordering::SeqCst) {
            *lock(self.handed) = HandedCopies::default();
        }
        let members = self.service.members.current();
        let members: Vec<NodeId> = members.into_iter().map(|member| member.node).collect();
        let before = std::mem::replace(&mut lock(self.handed).members, members.clone());
        if !before.iter().all(|member| members.contains(member)) {
            lock(self.handed).heads.clear();
        }
    }

    async fn list_volumes(&self) -> Vec<(Arc<Volume>, Vec<HeldCopy>)> {
        let unopened = self.service.volumes.open_failures().clone();
        for (name, why) in unopened {
            self.note(PassObstacle::lasting(why), || format!("volume {name}"));
        }

        let mut all = Vec::new();
        for volume in self.service.volumes.all() {
            let listed = self.service.blocking_with(&volume, |this, volume| {
                let copies = this.list_held_copies(volume)?;
                let name = this.volumes.name_of(volume.name());
                Ok((copies, this.survivors.describe_local_history(volume, &name)))
            });
            match listed.await {
                Ok((mut copies, local_history)) => {
                    if let Some(line) = local_history {
                        let why = "no other member can take them; `cellfs volume export --at` saves a state";
                        self.note(PassObstacle::lasting(why.to_owned()), || line);
                    }
                    let handed = lock(self.handed);
                    copies.retain(|copy| {
                        let key = (volume.name().clone(), copy.head);
                        volume.large.is_retained(&copy.head) || !handed.heads.contains(&key)
                    });
                    all.push((volume, copies));
                }
                Err(error) => self.note(PassObstacle::transient(error.what), || {
                    format!("volume {}", volume.name())
                }),
            }
        }

        let progress = &mut lock(self.status).progress;
        let copies = all.iter().flat_map(|(_, copies)| copies);
        progress.volumes = all.len() as u64;
        progress.files = copies.clone().count() as u64;
        progress.bytes = copies
            .filter_map(|copy| copy.item.len)
            .fold(0, u64::saturating_add);
        all
    }

    fn note(&self, obstacle: PassObstacle, name: impl FnOnce() -> String) {
        let mut obstacles = lock(&self.obstacles);
        let blocked = obstacles.entry(obstacle).or_default();
        blocked.count += 1;
        if blocked.examples.len() < EXAMPLES_MAX {
            blocked.examples.push(name());
        }
    }

    /// Records progress, so that waiting commands go on waiting.
    fn advance(&self) {
        lock(&self.activity).moved_at = Instant::now();
        if let Some((_, end @ (PassEnd::Delayed | PassEnd::Refused))) =
            &mut lock(self.status).finished
        {
            *end = PassEnd::Advanced;
        }
    }

    /// Takes a member's count of received bytes.
    fn observe_count(&self, peer: NodeId, count: u64) {
        let before = lock(&self.activity).received_bytes.insert(peer, count);
        if before.is_some_and(|before| before != count) {
            self.advance();
        }
    }

    /// Fails if nothing has moved for too long, or the node is to stay after all.
    fn check_activity(&self, peer: NodeId) -> Result<(), PassObstacle> {
        if lock(&self.activity).moved_at.elapsed() < timeouts::HANDOVER
            && self.service.roles.is_going()
        {
            return Ok(());
        }

        let name = self.service.members.name_of(peer);
        Err(PassObstacle::transient(format!(
            "{name} receives nothing: the link may be down, or this node's copy damaged (cellfs node scrub)"
        )))
    }

    /// `found` is the number of copies at the beginning of the pass.
    fn finish(&self, number: u64, found: u64) {
        let obstacles = std::mem::take(&mut *lock(&self.obstacles));
        let is_silent = lock(&self.activity).moved_at.elapsed() >= timeouts::HANDOVER;
        let mut status = lock(self.status);
        let has_moved = status.progress.files < found && !is_silent;
        let are_transient = obstacles.keys().map(|obstacle| obstacle.is_transient);
        let end = PassEnd::judge(found, has_moved, are_transient);

        let describe = |(obstacle, blocked): (PassObstacle, BlockedItems)| {
            let BlockedItems { count, examples } = blocked;
            let more = match count - examples.len() as u64 {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!("{}{more}: {}", examples.join(", "), obstacle.reason)
        };
        status.progress.obstacles = obstacles
            .into_iter()
            .take(OBSTACLES_MAX)
            .map(describe)
            .collect();
        status.finished = Some((number, end));
    }

    /// Waits until a member that stays has the view's commits and the catalog of objects.
    async fn hand_over_commits(&self, volume: &Arc<Volume>) -> Result<(), PassObstacle> {
        let node = self.service;
        let name = volume.name();
        ContentDisk(&node.options.state)
            .require_presence()
            .map_err(|error| PassObstacle::lasting(error.what))?;
        let has_objects = node.objects.catalog.has_objects(name);
        if volume.view().heads.is_empty() && !has_objects {
            return Ok(());
        }

        self.cover_many_heads(volume).await;
        let mut members = node.members.others();
        // Only a member that may write can cover the heads of a former member.
        members.retain(|member| {
            (node.members.is_read_only || !member.read_only) && !node.roles.is_draining(member.node)
        });

        let dots = volume.view().head_dots();
        loop {
            let peers = members.iter().map(|member| member.node);
            let mut asks = FanOut::new(peers, |peer| self.ask_for_commits(volume, peer, &dots));
            let mut fetching = None;
            let mut away = None;
            let mut damaged = None;
            while let Some((peer, answer)) = asks.next().await {
                match answer {
                    Some(CommitHolding::Durable) => return Ok(()),
                    Some(CommitHolding::Fetching(count)) => {
                        self.observe_count(peer, count);
                        fetching = Some(peer);
                    }
                    Some(CommitHolding::Damaged) => damaged = Some(node.members.name_of(peer)),
                    None if node.roles.hosts_volume(peer, name) => away = Some(peer),
                    None | Some(CommitHolding::NotStored | CommitHolding::Going) => {}
                }
            }

            match (fetching, away) {
                (Some(peer), _) => self.check_activity(peer)?,
                (None, Some(peer)) => {
                    return Err(self.explain(HandoverObstacle::TakerAway(peer), 1));
                }
                (None, None) => {
                    let why = match (damaged, node.roles.volume_hosts(name)) {
                        (Some(peer), _) => {
                            format!("{peer} has damaged packs; see `cellfs node scrub` there")
                        }
                        (None, Some(_)) => format!(
                            "no member that stays stores it (choose one with `cellfs volume create \
                             {name} --nodes LIST`)"
                        ),
                        (None, None) => "all other members that may write are going too".to_owned(),
                    };
                    return Err(PassObstacle::lasting(why));
                }
            }
            sleep(RETRIES.first).await;
        }
    }

    /// Replaces more heads than gossip can carry with a single cover commit.
    async fn cover_many_heads(&self, volume: &Arc<Volume>) {
        let heads: Vec<Oid> = volume.view().heads.iter().map(|head| head.id).collect();
        if heads.len() <= GOSSIPED_HEADS_MAX / 2 || self.service.members.is_read_only {
            return;
        }
        let covered = self
            .service
            .blocking_with(volume, |_, volume| Ok(volume.cover(heads)?));
        if let Err(error) = covered.await {
            tracing::warn!(volume = %volume.name(), %error, "cannot create a cover commit");
        }
    }

    async fn ask_for_commits(
        &self,
        volume: &Volume,
        peer: NodeId,
        dots: &[Dot],
    ) -> Option<CommitHolding> {
        let node = self.service;
        let name = volume.name();
        let key = (name.clone(), peer);
        let query = CommitsRequest {
            volume: name.clone(),
            heads: dots.to_vec(),
            verifies: !lock(self.handed).verifiers.contains(&key),
        };
        let holding = node.members.call(peer, &query).await.ok();
        if holding == Some(CommitHolding::Durable) {
            lock(self.handed).verifiers.insert(key);
        }
        holding
    }

    async fn hand_over_copies(&self, volume: &Arc<Volume>, copies: &[HeldCopy]) {
        let mut base = None;
        for batch in copies.chunks(BATCH_MAX) {
            let names: Vec<_> = batch
                .iter()
                .map(|copy| ContentName::of(&copy.item))
                .collect();
            let connected = self.service.members.connected();
            let answers =
                self.service
                    .holdings
                    .ask_members(volume, &names, HoldingCheck::LookUp, &connected);
            let mut files: Vec<Vec<_>> = Vec::new();
            for (copy, answers) in batch.iter().zip(answers.await) {
                // The versions of a file go one by one, so that a version needs only the chunks that differ.
                let file = copy.item.file.map(|(id, _)| id);
                let later = std::mem::replace(&mut base, file.zip(Some(copy.head)));
                let later = later
                    .filter(|(id, _)| Some(*id) == file)
                    .map(|(_, head)| head);
                let version = QueuedVersion {
                    copy,
                    base: later,
                    answers,
                };
                match files.last_mut().filter(|_| later.is_some()) {
                    Some(versions) => versions.push(version),
                    None => files.push(vec![version]),
                }
            }

            let work = files
                .into_iter()
                .map(|versions| self.hand_over_file(volume, versions));
            let work: Vec<_> = work.collect();
            futures::stream::iter(work)
                .buffer_unordered(FILES_AT_ONCE)
                .count()
                .await;
        }
    }

    async fn hand_over_file(&self, volume: &Arc<Volume>, versions: Vec<QueuedVersion<'_>>) {
        let mut keepers = Vec::new();
        for version in versions {
            let QueuedVersion {
                copy,
                base,
                answers,
            } = version;
            let handed = self.hand_over_copy(volume, copy, base, &keepers, answers);
            match handed.await {
                Ok(promisers) => {
                    keepers = promisers;
                    lock(self.handed)
                        .heads
                        .insert((volume.name().clone(), copy.head));
                    self.advance();
                    let progress = &mut lock(self.status).progress;
                    progress.files -= 1;
                    progress.bytes = progress.bytes.saturating_sub(copy.item.len.unwrap_or(0));
                }
                Err(obstacle) => self.note(obstacle, || {
                    copy.item
                        .describe(volume, &self.service.volumes.name_of(volume.name()))
                }),
            }
        }
    }

    /// `base` is the next newer version, and `keepers` have `base`. Returns the members that were asked to keep `copy`.
    async fn hand_over_copy(
        &self,
        volume: &Arc<Volume>,
        copy: &HeldCopy,
        base: Option<Oid>,
        keepers: &[NodeId],
        mut answers: MemberHoldings,
    ) -> Result<Vec<NodeId>, PassObstacle> {
        let node = self.service;
        let name = [ContentName::of(&copy.item)];
        let offer = TakeOffer {
            volume: volume.name().clone(),
            content: name[0],
            base: base.as_ref().map(oid_to_bytes),
            is_current: copy.item.kind.rules().is_current,
            is_upload: copy.item.kind == ContentKind::Upload,
        };

        let mut refusals = BTreeMap::new();
        let mut attempts = 0;

        // The placement also gives away the copies that count for a number of copies, with the same promises.
        while copy.owners.is_none() || volume.large.is_retained(&copy.head) {
            if !node.roles.is_going() {
                return Err(PassObstacle::transient(
                    "the handover was cancelled".to_owned(),
                ));
            }

            let candidates = self.list_candidates(volume, copy, &answers, keepers, &refusals);
            match next_step(&candidates, copy.needed as usize) {
                HandoverStep::Promise(mut peers) => {
                    // Each member that is asked reads the whole content.
                    if attempts == 0 {
                        peers.truncate(copy.needed as usize);
                    }
                    let terms = DropTerms {
                        promises: copy.needed,
                        peers: peers.clone(),
                        counts_for_number: copy.owners.is_some(),
                    };
                    let dropped = node
                        .promises
                        .drop_copy(volume, copy.head, Some(terms))
                        .await;
                    attempts += 1;
                    match dropped {
                        Ok(()) => return Ok(peers),
                        Err(DropCopyError(why)) if attempts >= PROMISE_ATTEMPTS => {
                            return Err(PassObstacle::transient(why));
                        }
                        Err(_) => sleep(RETRIES.after(attempts - 1)).await,
                    }
                }
                HandoverStep::Offer(takers) => {
                    let offers = FanOut::new(&takers, |peer| self.make_offer(*peer, &offer));
                    for (peer, refusal) in offers.all().await {
                        refusals.extend(refusal?.map(|why| (*peer, why)));
                    }
                }
                HandoverStep::Blocked(obstacle) => {
                    return Err(match refusals.pop_first() {
                        Some((peer, why)) => PassObstacle::transient(format!(
                            "{} refuses: {why}",
                            node.members.name_of(peer)
                        )),
                        None => self.explain(obstacle, copy.needed),
                    });
                }
            }

            let connected = node.members.connected();
            let fresh = node
                .holdings
                .ask_members(volume, &name, HoldingCheck::LookUp, &connected);
            answers = fresh.await.pop().unwrap_or_default();
        }
        Ok(Vec::new())
    }

    /// Returns the reason if the member refuses.
    async fn make_offer(
        &self,
        peer: NodeId,
        offer: &TakeOffer,
    ) -> Result<Option<String>, PassObstacle> {
        match self.service.members.call(peer, offer).await {
            Ok(TakeAnswer::Refused(why)) => return Ok(Some(why)),
            Ok(TakeAnswer::Kept) => {}
            Ok(TakeAnswer::Fetching(count)) => self.observe_count(peer, count),
            Err(_) => sleep(RETRIES.longest).await,
        }
        self.check_activity(peer).map(|()| None)
    }

    fn list_candidates(
        &self,
        volume: &Volume,
        copy: &HeldCopy,
        answers: &MemberHoldings,
        keepers: &[NodeId],
        refusals: &BTreeMap<NodeId, String>,
    ) -> Vec<HandoverCandidate> {
        let node = self.service;
        let mut members = self.service.members.others();
        members.retain(|member| {
            copy.owners
                .as_ref()
                .is_none_or(|all| all.contains(&member.node))
        });

        // The versions of a file meet on one node, and different files spread over all nodes.
        let file = copy.item.file.map(|(id, _)| id.branch ^ id.n);
        let key = file.map_or_else(
            || copy.item.sha256.0.to_vec(),
            |file| file.to_le_bytes().to_vec(),
        );
        members.sort_by_cached_key(|member| *blake3::keyed_hash(&member.node.0, &key).as_bytes());

        let describe = |member: MemberInfo| {
            let id = member.node;
            let keeps_all = !member.read_only && node.roles.keeps_everything(id, volume.name());
            HandoverCandidate {
                node: id,
                holding: answers
                    .iter()
                    .find(|(peer, _)| *peer == id)
                    .and_then(|(_, holding)| *holding),
                is_going: node.roles.is_draining(id),
                may_take: (copy.owners.is_some() || keeps_all) && !refusals.contains_key(&id),
                has_base: keepers.contains(&id),
            }
        };
        members.into_iter().map(describe).collect()
    }

    fn explain(&self, obstacle: HandoverObstacle, needed: u32) -> PassObstacle {
        match obstacle {
            HandoverObstacle::TakerAway(peer) => PassObstacle::transient(format!(
                "{} is not connected",
                self.service.members.name_of(peer)
            )),
            HandoverObstacle::NoTaker => {
                let copies = format_count(needed.into(), "copy", "copies");
                let why = format!(
                    "too few nodes remain for {copies} (start a member with --keep share or \
                     --keep all, or add one)"
                );
                PassObstacle::lasting(why)
            }
        }
    }
}

/// The copies for which other members have given their promises.
#[derive(Debug, Default)]
pub(super) struct HandedCopies {
    /// The members at the time of the promises. The promises of a member that goes are worth nothing.
    members: Vec<NodeId>,
    heads: HashSet<(VolumeName, Oid)>,
    /// The members that have verified their git objects of a volume.
    verifiers: HashSet<(VolumeName, NodeId)>,
}

impl ContentGiver {
    /// Runs a pass and publishes the result. Returns the time that listing the content took.
    pub(super) async fn run_pass(self: &Arc<Self>, handed: &Mutex<HandedCopies>) -> Duration {
        let pass = HandoverPass {
            service: self,
            status: &self.state.status,
            handed,
            activity: Mutex::new(PassActivity {
                moved_at: Instant::now(),
                received_bytes: BTreeMap::new(),
            }),
            obstacles: Mutex::default(),
        };
        let number = {
            let mut status = lock(pass.status);
            status.passes_begun += 1;
            status.passes_begun
        };

        pass.forget_stale_promises();
        let began = Instant::now();
        let volumes = pass.list_volumes().await;
        let listing_time = began.elapsed();
        let found = lock(pass.status).progress.files;

        for (volume, copies) in &volumes {
            match pass.hand_over_commits(volume).await {
                Ok(()) => {
                    lock(pass.status).progress.volumes -= 1;
                    pass.hand_over_copies(volume, copies).await;
                }
                Err(obstacle) => pass.note(obstacle, || format!("volume {}", volume.name())),
            }
        }
        pass.finish(number, found);
        listing_time
    }

    /// Lists the copies that may be the last in the cell, or that count for a number of copies. Blocking.
    fn list_held_copies(&self, volume: &Arc<Volume>) -> CommandResult<Vec<HeldCopy>> {
        // A flush also commits files that may be about to become local, so the flush needs a waiting command.
        if self.state.is_awaited() {
            (volume.flush_path(&VolumePath::default()))?;
        }

        let items = self.survivors.list_survivors(volume, FileSelection::With)?;
        let cell = self.placement.cell_snapshot()?;
        let placement = self.placement.volume_placement(&cell, volume.name());
        let describe = |item: InventoryItem| -> VolumeResult<Option<HeldCopy>> {
            let Some(head) = item.head else {
                return Ok(None);
            };
            // A damaged copy may have chunks that no other node has.
            let is_retained = volume.large.is_retained(&head);
            if !is_retained && item.own_holding(volume) == CopyHolding::Incomplete {
                return Ok(None);
            }

            let placed = if is_retained && self.roles.is_draining(self.members.id()) {
                self.keep.item_by_head(volume, &head)?
            } else {
                None
            };
            let number = placed
                .as_ref()
                .and_then(|placed| placed.copies)
                .map(u32::from);
            Ok(Some(HeldCopy {
                item,
                head,
                owners: placed.and_then(|placed| placement.owners_of(&placed)),
                needed: if is_retained {
                    self.options.copies.max(number.unwrap_or(1))
                } else {
                    1
                },
            }))
        };

        let copies = items
            .into_iter()
            .filter_map(|item| describe(item).transpose());
        copies
            .collect::<VolumeResult<_>>()
            .map_err(CommandError::failed)
    }
}
