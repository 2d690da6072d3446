//! Cuts the history where a policy asks for it, and has the repository pruned afterwards.
//!
//! Of the connected members, the one with the smallest id cuts. It needs the consent of all the
//! others, and of a majority, so that one wrong clock or one outdated policy removes nothing.
//! Tasks: one, with disk access on blocking threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_mirrors::{MirrorService, positions};
use cellfs_model::lifetime::{VersionVector, contains};
use cellfs_removal::{CutPlan, HistoryRule};
use cellfs_storage::git::gc;
use cellfs_volume::{Volume, VolumeResult};

use super::clocks::{ClockWatch, TICK};
use super::inquiry::CutInquiry;
use super::local_history::{RETRY_PAUSE_MAX, cut_pause};
use super::majority;
use super::prune::RepositoryPruner;
use super::reports::HistoryReport;

/// The pause after a look at the history is at least this many times as long as the look.
const PAUSE_PER_PLAN: u32 = 20;

/// Cuts the history where a policy asks for it.
pub(crate) struct HistoryCutter {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) clocks: Arc<ClockWatch>,
    pub(crate) inquiry: Arc<CutInquiry>,
    pub(crate) pruner: Arc<RepositoryPruner>,
}

/// When a volume is next examined.
#[derive(Debug, Default)]
struct RemovalSchedule {
    /// The rule of the last attempt to cut, and the time of the next one.
    next_cut: Option<(HistoryRule, Instant)>,
    /// After a failed prune, the time of the next attempt and the pause before it.
    next_prune: Option<(Instant, Duration)>,
}

impl HistoryCutter {
    /// Plans a cut that stops at the mirrors and at the `limits` of other members.
    async fn plan_cut(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        rule: &HistoryRule,
        now_ms: u64,
        limits: Vec<VersionVector>,
    ) -> CommandResult<CutPlan> {
        let rule = rule.clone();
        let planned = self.blocking_with(volume, move |this, volume| {
            let mirrors = positions::list(&this.mirrors, volume.name());
            Ok(volume.plan_cut(&rule, now_ms, &mirrors, &limits)?)
        });
        planned.await
    }

    /// Returns the plan to which the members consent, or why they consent to none.
    async fn agree_on_cut(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        rule: HistoryRule,
        now_ms: u64,
        mut plan: CutPlan,
    ) -> CommandResult<Result<CutPlan, String>> {
        let may_ask = majority::check(&self.members, &self.members.connected())
            .and_then(|()| self.clocks.check_own_clock(volume));
        if let Err(why) = may_ask {
            return Ok(Err(why));
        }

        // Commits reach the members at different times, so each member has a horizon of its own.
        let limits = self.inquiry.ask_for_expired_commits(volume.name()).await;
        let points = &plan.cut.points;
        let is_passed = |limit: &_| points.iter().any(|point| !contains(limit, &point.stamp));
        if let Some(&(member, _)) = limits.iter().find(|(_, limit)| is_passed(limit)) {
            let limits: Vec<_> = limits.into_iter().map(|(_, limit)| limit).collect();
            plan = self.plan_cut(volume, &rule, now_ms, limits).await?;
            if !plan.is_new {
                return Ok(Err(format!(
                    "node {} has not had the old commits for the whole period, or has another policy, \
                     or a clock that is behind",
                    self.members.name_of(member)
                )));
            }
        }

        let times = volume.repo.commit_times();
        let dates = plan
            .cut
            .points
            .iter()
            .map(|point| times.time_of(point.stamp).ms);
        let point_ms = dates.max().unwrap_or(0);
        let answer = self
            .inquiry
            .ask_to_cut(volume.name(), &rule, point_ms, now_ms)
            .await;
        Ok(answer.map(|()| plan))
    }

    /// Cuts and prunes until the node stops.
    pub(crate) async fn cut_and_prune(self: Arc<Self>) {
        let mut schedules = BTreeMap::<VolumeName, RemovalSchedule>::new();
        // Cuts wait for the first tick, by which the members have connected.
        let mut is_tick = false;
        loop {
            for volume in self.volumes.all() {
                let schedule = schedules.entry(volume.name().clone()).or_default();
                if is_tick {
                    self.cut_if_due(&volume, schedule).await;
                }
                // A new cut or purge is pruned at once, even while an earlier failure backs off.
                if !is_tick
                    || volume.remover.has_got_awaited_room()
                    || schedule
                        .next_prune
                        .is_none_or(|(due, _)| due <= Instant::now())
                {
                    let last = schedule.next_prune.map(|(_, pause)| pause);
                    let pause = Backoff::new(TICK, RETRY_PAUSE_MAX).next(last.unwrap_or_default());
                    let failure = format!("volume {}", volume.name());
                    let failed = jobs::try_round(&failure, self.pruner.remove_objects(&volume))
                        .await
                        .is_none();
                    schedule.next_prune = failed.then(|| (Instant::now() + pause / 2, pause));
                }
            }
            let changed = self.pruner.state.removals_changed.notified();
            is_tick = tokio::time::timeout(TICK, changed).await.is_err();
        }
    }

    async fn cut_if_due(self: &Arc<Self>, volume: &Arc<Volume>, schedule: &mut RemovalSchedule) {
        let Some(rule) = self.inventory.stored_history_rule(volume.name()) else {
            return;
        };
        // Only one node of a connected group cuts, so that the group makes no competing cuts.
        let goes_first = |node: &_| {
            *node < self.members.id()
                && self.members.may_administer(*node)
                && self.roles.hosts_volume(*node, volume.name())
        };
        let is_waiting = schedule
            .next_cut
            .as_ref()
            .is_some_and(|(planned_rule, due)| *planned_rule == rule && *due > Instant::now());
        if is_waiting
            || self.members.connected().iter().any(goes_first)
            || self.clocks.delays_automatic_work(volume)
        {
            return;
        }

        let began = Instant::now();
        let why = self
            .cut_history(volume)
            .await
            .unwrap_or_else(|error| Some(error.what));
        let mut pause = cut_pause(&rule);
        if let Some(why) = why {
            tracing::info!(volume = %volume.name(), "old commits stay for now: {why}");
            pause = pause.min(RETRY_PAUSE_MAX);
        }
        let pause = pause.max((began.elapsed() * PAUSE_PER_PLAN).min(RETRY_PAUSE_MAX));
        schedule.next_cut = Some((rule, Instant::now() + pause));
    }

    /// Cuts the history now, if the policy asks for that. Returns why old commits stay.
    pub(crate) async fn cut_history(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<Option<String>> {
        // The next review of the local history is due at once.
        lock(&self.inquiry.reviews).remove(volume.name());
        let rule = self.inventory.stored_history_rule(volume.name());
        let Some(rule) = rule.filter(|_| {
            self.members.may_administer(self.members.id()) && !volume.is_waiting_for_space()
        }) else {
            return Ok(None);
        };
        let settings = self.settings.current();
        let now_ms = clock::now_ms();
        let plan = self.plan_cut(volume, &rule, now_ms, Vec::new()).await?;
        let held = positions::describe_holds(&plan.held_by);
        if !plan.is_new {
            return Ok(held);
        }

        let plan = match self.agree_on_cut(volume, rule, now_ms, plan).await? {
            Ok(plan) => plan,
            Err(refusal) => return Ok(Some(refusal)),
        };
        // The plan knows only the mirrors that existed before the members were asked.
        if let Some(why) = cellfs_mirrors::consent::find_change(&self.mirrors, &settings) {
            return Ok(Some(why));
        }

        let commits = plan.expired_commits;
        let committed = self.blocking_with(volume, move |_, volume| Ok(volume.commit_cut(&plan)?));
        if committed.await? {
            tracing::info!(volume = %volume.name(), commits, "cut the history");
        }
        Ok(held)
    }

    /// Describes the effect of `rule` on this node's repository. Blocking.
    pub(crate) fn report_history(
        &self,
        volume: &Volume,
        rule: &HistoryRule,
    ) -> VolumeResult<HistoryReport> {
        let plan = volume.plan_cut(
            rule,
            clock::now_ms(),
            &positions::list(&self.mirrors, volume.name()),
            &[],
        )?;
        let usage = volume.measure_history(&plan)?;
        let unneeded = gc::size(volume.repo.path())?
            .bytes
            .saturating_sub(usage.kept_bytes + usage.ref_bytes);
        Ok(HistoryReport {
            held_by: positions::report_holds(&plan.held_by),
            refs: rule.ref_patterns.clone(),
            complete_from: volume
                .remover
                .complete_from_ms(&*volume.remover.removals()?)
                .map(|ms| ms / 1000),
            commits: plan.kept_commits,
            snapshots: plan
                .cut
                .snapshots
                .iter()
                .filter(|kept| kept.has_period())
                .count() as u64,
            bytes: usage.kept_bytes,
            ref_bytes: usage.ref_bytes,
            expired_commits: plan.expired_commits,
            expired_bytes: if plan.expired_commits > 0 {
                unneeded
            } else {
                0
            },
        })
    }
}
