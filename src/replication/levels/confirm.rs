//! Waits until a write is durable on as many nodes as its level asks for.
//!
//! The write spreads by ordinary replication. This file only asks every member, again and again,
//! until the tally is satisfied or the deadline passes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use cellfs_base::config::KeepPolicy;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::interrupt;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_cell::roles::tags;
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::ProgressSender;
use cellfs_model::record::model::FileKind;
use cellfs_network::peers::MemberInfo;
use cellfs_volume::fs::by_path::PathResult;
use cellfs_volume::fs::history_tip;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{LevelWaiter, Volume};
use tokio::runtime::Handle;
use tokio::time::{Duration, Instant, sleep, timeout_at};

use super::counting::{ExpectedKeepers, ReplicaState, ReplicaTally};
use super::reports::ReplicaReport;
use super::wire::{ITEMS_MAX, ReplicaClaim, ReplicaItem};
use super::{
    LevelService, REASON_BEHIND, REASON_FULL, REASON_SILENT, RETRY_DELAY, describe_failure,
    name_lacking,
};
use crate::wire::BacklogRequest;

/// Pause before a member is asked again whether it has become an owner.
const OWNER_RECHECK_DELAY: Duration = Duration::from_secs(1);

/// What a confirmation has heard so far.
struct ConfirmProgress {
    tally: ReplicaTally,
    reasons: BTreeMap<NodeId, String>,
    /// Whether a member cannot answer for all large files at once, which ends the confirmation.
    is_unsure: bool,
}

impl ConfirmProgress {
    fn is_over(&self) -> bool {
        self.is_unsure || self.tally.is_reached()
    }

    fn report(&self, level: ConsistencyLevel, members: &[MemberInfo]) -> ReplicaReport {
        let count = self.tally.count();
        let reached = self.tally.is_reached();
        let reason = |node| {
            let reason = self
                .reasons
                .get(&node)
                .map_or(REASON_SILENT, String::as_str);
            (!reached && self.tally.is_lacking(node)).then_some(reason)
        };
        ReplicaReport {
            level,
            reached,
            durable: count.durable,
            nodes: count.keepers,
            required: count.required,
            lacking: name_lacking(members, reason),
            has_sole_old_version: false,
        }
    }
}

impl LevelService {
    /// Returns the claim for a view and the large files at or below `path`. Blocking.
    pub fn claim_for(
        &self,
        volume: &Volume,
        view: &View,
        path: Option<&VolumePath>,
    ) -> PathResult<ReplicaClaim> {
        let snapshot = self
            .volumes
            .history(volume)
            .current_snapshot(&history_tip(view));
        let large = |path: &[u8], head| ReplicaItem::LargeFile {
            path: path.to_vec(),
            head,
        };
        let mut items = vec![ReplicaItem::Commits];
        if let Some(path) = path {
            match snapshot.find(path)? {
                Some(entry) if entry.kind == FileKind::Large => {
                    items = vec![large(path.as_bytes(), entry.blob)];
                }
                Some(entry) if entry.kind == FileKind::Dir => {
                    let mut paths = ViewPathResolver::new(&volume.store, view);
                    for file in paths.large_files_below(path)? {
                        items.extend(file.heads.iter().map(|head| large(&file.path, *head)));
                    }
                }
                _ => {}
            }
        }
        Ok(ReplicaClaim {
            volume: volume.name().clone(),
            heads: view.head_dots(),
            items,
        })
    }

    /// Like `Self::confirm`, for a write that this node has just made durable.
    pub async fn confirm_write(
        self: &Arc<Self>,
        claim: &ReplicaClaim,
        demand: ConsistencyDemand,
    ) -> ReplicaReport {
        let deadline = Instant::now() + demand.timeout;
        let mut report = self.confirm(claim, demand.level, deadline, None).await;
        if demand.level == ConsistencyLevel::Lazy {
            // The tally misses the copy of a guest, and a copy that has already gone to its owners.
            report.durable = report.durable.max(1);
        }
        report
    }

    /// Waits until every item of a claim has reached the level, or until the deadline. Reports the
    /// item that has spread least.
    pub(crate) async fn confirm(
        self: &Arc<Self>,
        claim: &ReplicaClaim,
        level: ConsistencyLevel,
        deadline: Instant,
        observer: Option<&ProgressSender<ReplicaReport>>,
    ) -> ReplicaReport {
        let mut worst: Option<ReplicaReport> = None;
        for items in claim.items.chunks(ITEMS_MAX) {
            let part = ReplicaClaim {
                volume: claim.volume.clone(),
                heads: claim.heads.clone(),
                items: items.to_vec(),
            };
            let report = self.confirm_part(Arc::new(part), level, deadline, observer);
            let report = report.await;
            if !report.reached {
                return report;
            }
            if worst
                .as_ref()
                .is_none_or(|worst| report.durable < worst.durable)
            {
                worst = Some(report);
            }
        }
        worst.unwrap_or_default()
    }

    /// Returns why a member that answers still lacks something.
    async fn ask_why_behind(self: &Arc<Self>, node: NodeId, claim: &Arc<ReplicaClaim>) -> String {
        if node == self.members.id() {
            let claim = claim.clone();
            let damage = self.blocking(move |this| Ok(this.describe_damage(&claim)?));
            return damage
                .await
                .ok()
                .flatten()
                .unwrap_or_else(|| REASON_BEHIND.to_owned());
        }

        let answer = self.members.call(node, &BacklogRequest).await;
        match answer.ok().and_then(|answer| answer.0) {
            Some(backlog) if backlog.lacks_room => REASON_FULL.to_owned(),
            _ => REASON_BEHIND.to_owned(),
        }
    }

    async fn confirm_part(
        self: &Arc<Self>,
        claim: Arc<ReplicaClaim>,
        level: ConsistencyLevel,
        deadline: Instant,
        observer: Option<&ProgressSender<ReplicaReport>>,
    ) -> ReplicaReport {
        let members = self.roles.hosts_of(&claim.volume);
        let ids: Vec<NodeId> = members.iter().map(|member| member.node).collect();
        let mut tally = ReplicaTally::new(level, &ids, claim.items.len());
        // This node's own answer counts however short the timeout is.
        let own = match claim.items.as_slice() {
            [ReplicaItem::Commits] if !level.waits() => vec![ReplicaState::Durable],
            _ => self.replica_states(&claim).await,
        };
        tally.record(self.members.id(), &own);
        tally.set_expected(self.expect_keepers(&claim).await);
        let mut reasons = BTreeMap::new();
        if tally.is_lacking(self.members.id()) {
            let reason = self.ask_why_behind(self.members.id(), &claim).await;
            reasons.insert(self.members.id(), reason);
        }
        let progress = Mutex::new(ConfirmProgress {
            tally,
            reasons,
            is_unsure: own.contains(&ReplicaState::Unsure),
        });
        let report = || lock(&progress).report(level, &members);
        let asked = FanOut::new(&ids, |node| {
            self.ask_until_durable(*node, &claim, &progress)
        });
        let waiting = asked.until(|| lock(&progress).is_over());
        let observing = async {
            while let Some(observer) = observer {
                sleep(RETRY_DELAY).await;
                observer.send_replace(Some(report()));
            }
            std::future::pending().await
        };
        tokio::select! {
            _ = timeout_at(deadline, waiting) => report(),
            never = observing => never,
        }
    }

    /// Asks a member until it lacks nothing and cannot replace an owner, or until the level is reached.
    async fn ask_until_durable(
        self: &Arc<Self>,
        node: NodeId,
        claim: &Arc<ReplicaClaim>,
        progress: &Mutex<ConfirmProgress>,
    ) {
        let is_lacking = || lock(progress).tally.is_lacking(node);
        let is_open = || {
            let progress = lock(progress);
            let tally = &progress.tally;
            let may_own = self.passes.is_active() && tally.could_stand_in(node);
            (tally.is_lacking(node) || may_own) && !progress.is_over()
        };
        let is_denying = || lock(progress).tally.is_denying(node);
        let earlier = lock(progress).reasons.get(&node).cloned();
        let mut behind = earlier.unwrap_or_else(|| REASON_BEHIND.to_owned());
        while is_open() {
            let answer = if node == self.members.id() {
                Ok(self.replica_states(claim).await)
            } else {
                self.members.call(node, &**claim).await
            };
            {
                let mut progress = lock(progress);
                match &answer {
                    Ok(states) => progress.tally.record(node, states),
                    Err(_) => progress.tally.record_absence(node),
                }
                progress.is_unsure |= answer
                    .as_ref()
                    .is_ok_and(|states| states.contains(&ReplicaState::Unsure));
                let reason = answer.as_ref().err().map(describe_failure);
                progress
                    .reasons
                    .insert(node, reason.unwrap_or_else(|| behind.clone()));
            }
            // The answer took a long poll, so one more question costs little.
            if answer.is_ok() && is_lacking() && !is_denying() {
                behind = self.ask_why_behind(node, claim).await;
                lock(progress).reasons.insert(node, behind.clone());
            }
            if is_open() && is_denying() {
                // The member may have declined the item, which its claims then say.
                self.placement.refresh_claims().await;
                let expected = self.expect_keepers(claim).await;
                lock(progress).tally.set_expected(expected);
            }
            match (is_open(), is_lacking()) {
                (true, false) => sleep(OWNER_RECHECK_DELAY).await,
                (true, true) if answer.is_err() || is_denying() => sleep(RETRY_DELAY).await,
                _ => {}
            }
        }
    }

    /// Judges by the layout, or else by their gossiped `--keep` and tags, which members are to keep
    /// each item. Their pins are unknown. An empty list expects everything of every member.
    async fn expect_keepers(self: &Arc<Self>, claim: &Arc<ReplicaClaim>) -> Vec<ExpectedKeepers> {
        if claim
            .items
            .iter()
            .all(|item| matches!(item, ReplicaItem::Commits))
        {
            return Vec::new();
        }

        let claim = claim.clone();
        let expected = self.blocking(move |this| {
            let volume = this.volumes.require(Some(claim.volume.clone()))?;
            let peers = this.members.require_peers()?;
            let view = volume.view();
            let mut paths = ViewPathResolver::new(&volume.store, &view);
            let mut keeps = |node: NodeId, item: &ReplicaItem| {
                let gossiped = |key: &str| {
                    if node == this.members.id() {
                        peers.own_state(key)
                    } else {
                        peers.state_value(node, key)
                    }
                };
                let policy = gossiped(tags::KEY_KEEPS);
                let is = |wanted: KeepPolicy| policy == Some(wanted.to_string());
                match item {
                    ReplicaItem::Commits => true,
                    ReplicaItem::Object(entry) if entry.fate == ObjectFate::Deleted => true,
                    ReplicaItem::LargeFile { path, .. } if is(KeepPolicy::Tagged) => {
                        let own_tags = tags::parse(&gossiped(tags::KEY).unwrap_or_default());
                        let wanted = paths.attribute(path, "keep").ok().flatten();
                        let wanted = tags::parse(&wanted.unwrap_or_default());
                        wanted.iter().any(|tag| own_tags.contains(tag))
                    }
                    _ => {
                        !(is(KeepPolicy::Pinned) || is(KeepPolicy::Tagged) || is(KeepPolicy::None))
                    }
                }
            };
            let hosts = this.roles.hosts_of(&claim.volume);
            let expect = |(item, owners): (&ReplicaItem, Option<Vec<NodeId>>)| ExpectedKeepers {
                are_owners: owners.is_some(),
                nodes: owners.unwrap_or_else(|| {
                    let hosts = hosts.iter().map(|host| host.node);
                    hosts.filter(|node| keeps(*node, item)).collect()
                }),
            };
            let owners = this.owners_of_items(&volume, &claim.items)?;
            Ok(claim.items.iter().zip(owners).map(expect).collect())
        });
        expected.await.unwrap_or_default()
    }

    /// Returns the owners of each item that has a number of copies. Blocking.
    fn owners_of_items(
        &self,
        volume: &Arc<Volume>,
        items: &[ReplicaItem],
    ) -> CommandResult<Vec<Option<Vec<NodeId>>>> {
        if !self.passes.is_active() && self.roles.cell_copies() == CopyNumber::All {
            return Ok(vec![None; items.len()]);
        }
        let cell = self.placement.cell_snapshot()?;
        let placement = self.placement.volume_placement(&cell, volume.name());
        let owners = |item: &ReplicaItem| {
            let item = match item {
                ReplicaItem::Commits | ReplicaItem::AllLargeFiles => Ok(None),
                ReplicaItem::LargeFile { path, head } => self.item_of_version(volume, path, head),
                ReplicaItem::Object(entry) if entry.fate == ObjectFate::Deleted => Ok(None),
                ReplicaItem::Object(entry) => self.keep.item_by_sha256(volume, entry.sha256),
                ReplicaItem::LfsFile(sha256) => self.keep.item_by_sha256(volume, *sha256),
            };
            Ok(item?.and_then(|item| placement.owners_of(&item)))
        };
        items.iter().map(owners).collect()
    }

    /// Refuses a level that asks for more nodes than the cell has.
    pub fn check_level(&self, level: ConsistencyLevel) -> CommandResult<()> {
        let ConsistencyLevel::Count(count) = level else {
            return Ok(());
        };
        let members = self.members.current().len();
        if usize::from(count) <= members {
            return Ok(());
        }
        let what = format!("the level asks for {count} nodes, but the cell has {members}");
        Err(CommandError::usage(what)
            .hint("use quorum, all or a smaller number; `cellfs node list` lists the nodes"))
    }
}

/// Lets a volume's `fsync` wait for other nodes.
#[derive(Debug)]
pub(crate) struct SyncWaiter {
    pub(crate) levels: Weak<LevelService>,
    pub(crate) volume: VolumeName,
    pub(crate) runtime: Handle,
}

impl LevelWaiter for SyncWaiter {
    fn wait(
        &self,
        file: Option<&VolumePath>,
        level: ConsistencyLevel,
        deadline: std::time::Instant,
    ) -> Result<(), String> {
        const STOPPING: &str = "the node is shutting down";
        let levels = self.levels.upgrade().ok_or(STOPPING)?;
        let volume = levels.volumes.get(&self.volume).ok_or(STOPPING)?;
        let claim = levels.claim_for(&volume, &volume.view(), file);
        let claim = claim.map_err(|error| error.to_string())?;
        let (done, wait) = std::sync::mpsc::sync_channel(1);
        let task = self.runtime.spawn(async move {
            let confirmed = levels.confirm(&claim, level, deadline.into(), None);
            // The program may have been killed meanwhile.
            let _ = done.send(levels.stop.run_until_cancelled(confirmed).await);
        });
        let left = deadline.saturating_duration_since(std::time::Instant::now());
        let report = interrupt::recv_timeout(&wait, left + RETRY_DELAY * 20);
        task.abort();
        let report = report
            .ok()
            .flatten()
            .ok_or("the wait for other nodes was interrupted")?;
        if report.reached {
            return Ok(());
        }
        let shortfall = report.describe_shortfall();
        let lacking = report.describe_lacking();
        Err(format!("level={level}: {shortfall}; {lacking}"))
    }
}
