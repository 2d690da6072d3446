//! Cuts the history where a policy asks for it, and prunes the repository after cuts and purges.
//!
//! Of the connected members, the one with the smallest id cuts. It needs the consent of all the
//! others, and of a majority, so that one wrong clock or one outdated policy removes nothing. Every
//! node prunes for itself, and spares what its own clock and policy keep.
//! Tasks: one, with disk access on blocking threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::inquiry::ask_to_cut;
use super::reports::HistoryReport;
use super::time_inquiry::ask_for_expired_commits;
use super::{RetentionService, TICK, clocks, local_history, majority};
use crate::base::id::VolumeName;
use crate::base::sync::lock;
use crate::base::{clock, jobs};
use crate::control::failure::{CommandError, CommandResult};
use crate::model::lifetime::contains;
use crate::model::record::local_history::LocalHistory;
use crate::model::record::removal::HistoryRemovals;
use crate::services::blocking::Blocking;
use crate::services::mirrors;
use crate::services::mirrors::positions;
use crate::storage::git::gc;
use crate::volume::removal::{CutPlan, HistoryRule};
use crate::volume::{Volume, VolumeResult};

/// Each cut makes every node repack, so cuts are this many times rarer than the kept period.
const CUTS_PER_PERIOD: u32 = 8;
const CUT_PAUSE_MAX: Duration = Duration::from_secs(86_400);
/// The pause after a look at the history is at least this many times as long as the look.
const PAUSE_PER_PLAN: u32 = 20;
/// The longest pause after a failure, or after a member's refusal.
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// When a volume is next examined.
#[derive(Debug, Default)]
struct RemovalSchedule {
    /// The rule of the last attempt to cut, and the time of the next one.
    next_cut: Option<(HistoryRule, Instant)>,
    /// After a failed prune, the time of the next attempt and the pause before it.
    next_prune: Option<(Instant, Duration)>,
}

pub(crate) fn cut_pause(rule: &HistoryRule) -> Duration {
    (Duration::from_secs(rule.policy.keep_within) / CUTS_PER_PERIOD).min(CUT_PAUSE_MAX)
}

/// Returns the plan to which the members consent, or why they consent to none.
async fn agree_on_cut(
    service: &Arc<RetentionService>,
    volume: &Arc<Volume>,
    (rule, now_ms): (HistoryRule, u64),
    mut plan: CutPlan,
) -> CommandResult<Result<CutPlan, String>> {
    let may_ask = majority::check(service, &service.members.connected())
        .and_then(|()| clocks::check_own_clock(service, volume, true));
    if let Err(why) = may_ask {
        return Ok(Err(why));
    }
    // Commits reach the members at different times, so each member has a horizon of its own.
    let limits = ask_for_expired_commits(service, volume.name()).await;
    let points = &plan.cut.points;
    let is_passed = |limit: &_| points.iter().any(|point| !contains(limit, &point.stamp));
    if let Some(&(member, _)) = limits.iter().find(|it| is_passed(&it.1)) {
        let (v, rule) = (volume.clone(), rule.clone());
        let limits: Vec<_> = limits.into_iter().map(|it| it.1).collect();
        let limited = move |service: &Arc<RetentionService>| {
            v.plan_cut(
                &rule,
                now_ms,
                &positions::list(&service.mirrors, v.name()),
                &limits,
            )
            .map_err(CommandError::failed)
        };
        plan = service.blocking(limited).await?;
        if !plan.is_new {
            return Ok(Err(format!(
                "node {} has not had the old commits for the whole period, or has another policy, \
                 or a clock that is behind",
                service.members.name_of(member)
            )));
        }
    }
    let times = volume.repo().commit_times();
    let dates = plan.cut.points.iter().map(|it| times.time_of(it.stamp).ms);
    let point_ms = dates.max().unwrap_or(0);
    let answer = ask_to_cut(service, (volume.name(), &rule), point_ms, now_ms).await;
    Ok(answer.map(|()| plan))
}

/// Tells the user how to finish the purges that have missed versions in the local history.
fn warn_of_unfinished_purges(volume: &Volume, removals: &HistoryRemovals) {
    let notes = volume.remover().local_history().unfinished_purges;
    let unfinished = removals.purges.iter().find(|it| notes.contains(&it.0.to));
    let warning = unfinished.map(|(_, order)| {
        format!(
            "this node keeps commits that the other nodes have cut, with versions of the purged \
             path {} that those nodes could not list. Run the same cellfs purge on this node",
            String::from_utf8_lossy(&order.label)
        )
    });
    volume.warnings().set("local-history", warning);
}

/// Cuts and prunes until the node stops.
pub(crate) async fn run(service: Arc<RetentionService>) {
    let mut schedules = BTreeMap::<VolumeName, RemovalSchedule>::new();
    // Cuts wait for the first tick, by which the members have connected.
    let mut is_tick = false;
    loop {
        for volume in service.volumes.all() {
            let schedule = schedules.entry(volume.name().clone()).or_default();
            if is_tick {
                service.cut_if_due(&volume, schedule).await;
            }
            if !is_tick || schedule.next_prune.is_none_or(|it| it.0 <= Instant::now()) {
                let pause = schedule
                    .next_prune
                    .map_or(TICK, |it| (it.1 * 2).min(RETRY_PAUSE_MAX));
                let failure = format!("volume {}", volume.name());
                let failed = jobs::try_round(&failure, service.remove_objects(&volume))
                    .await
                    .is_none();
                schedule.next_prune = failed.then(|| (Instant::now() + pause / 2, pause));
            }
        }
        let changed = service.state.removals_changed.notified();
        is_tick = tokio::time::timeout(TICK, changed).await.is_err();
    }
}

impl RetentionService {
    /// Wakes the task, because a volume has got a cut or a purge.
    pub(crate) fn note_removals(&self) {
        self.state.has_removals.store(true, Ordering::Relaxed);
        self.state.removals_changed.notify_one();
    }

    async fn cut_if_due(self: &Arc<Self>, volume: &Arc<Volume>, schedule: &mut RemovalSchedule) {
        let Some(rule) = self.inventory.stored_history_rule(volume.name()) else {
            return;
        };
        let goes_first = |node: &_| {
            *node < self.members.id()
                && self.members.may_write(*node)
                && self.roles.hosts_volume(*node, volume.name())
        };
        let is_waiting =
            (schedule.next_cut.as_ref()).is_some_and(|it| it.0 == rule && it.1 > Instant::now());
        if is_waiting
            || self.members.connected().iter().any(goes_first)
            || clocks::check_own_clock(self, volume, false).is_err()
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
        self.state.reviews.reset(volume.name());
        let rule = self.inventory.stored_history_rule(volume.name());
        let Some(rule) =
            rule.filter(|_| !self.members.is_read_only && !volume.is_waiting_for_space())
        else {
            return Ok(None);
        };
        let settings = self.settings.current();
        let (v, now_ms) = (volume.clone(), clock::now_ms());
        let basis = (rule.clone(), now_ms);
        let plan = move |this: &Arc<Self>| {
            let mirrors = positions::list(&this.mirrors, v.name());
            v.plan_cut(&rule, now_ms, &mirrors, &[])
                .map_err(CommandError::failed)
        };
        let plan = self.blocking(plan).await?;
        let held = positions::describe_holds(&plan.held_by);
        if !plan.is_new {
            return Ok(held);
        }
        let plan = match agree_on_cut(self, volume, basis, plan).await? {
            Ok(plan) => plan,
            Err(refusal) => return Ok(Some(refusal)),
        };
        if let Some(why) = mirrors::consent::find_change(&self.mirrors, &settings) {
            return Ok(Some(why));
        }
        let (v, commits) = (volume.clone(), plan.expired_commits);
        if self
            .blocking(move |_| v.commit_cut(&plan).map_err(CommandError::failed))
            .await?
        {
            tracing::info!(volume = %volume.name(), commits, "cut the history");
        }
        Ok(held)
    }

    /// Removes from the disk what the volume's cuts and purges allow to go.
    pub(crate) async fn remove_objects(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<()> {
        if !self.state.has_removals.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (_one_at_a_time, v) = (self.state.removal.lock().await, volume.clone());
        let removed = async {
            self.prune_if_needed(volume).await?;
            self.blocking(move |this| this.erase_purged_files(&v)).await
        };
        let removed = removed.await.map_err(|error| {
            CommandError::failed(format!(
                "cannot remove old or purged content yet: {}",
                error.what
            ))
        });
        let warning =
            removed
                .as_ref()
                .err()
                .map(|error| match volume.remover().has_applied_purges() {
                    true => error.what.clone(),
                    false => format!(
                        "{}. Until then, git and HTTP clients must use another node",
                        error.what
                    ),
                });
        volume.warnings().set("prune", warning);
        removed
    }

    async fn prune_if_needed(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        let v = volume.clone();
        let inspect = move || -> VolumeResult<_> {
            let (is_needed, removals) = (v.needs_prune()?, v.removals()?);
            warn_of_unfinished_purges(&v, &removals);
            Ok((is_needed, removals, v.remover().local_history()))
        };
        let inspected = self.blocking(move |_| inspect().map_err(CommandError::failed));
        let (is_needed, removals, local) = inspected.await?;
        let is_needed = is_needed || local.awaits_prune;
        if !is_needed && (local.is_empty() || !local_history::is_review_due(self, volume.name())) {
            return Ok(());
        }
        let rule = match removals.points.is_empty() {
            true => None,
            false => local_history::confirmed_rule(self, volume).await,
        };
        let (v, unchanged) = (volume.clone(), (!is_needed).then_some(local));
        self.blocking(move |this| {
            this.prune_by_rule(&v, (removals, rule.as_ref()), unchanged)
                .map_err(CommandError::failed)
        })
        .await
    }

    /// Prunes for `removals`, and spares what `rule` keeps. Does nothing if that is `unchanged`.
    fn prune_by_rule(
        &self,
        volume: &Arc<Volume>,
        (removals, rule): (Arc<HistoryRemovals>, Option<&HistoryRule>),
        unchanged: Option<LocalHistory>,
    ) -> VolumeResult<()> {
        let spared = volume
            .remover()
            .plan_local_history(&removals, rule, clock::now_ms())?;
        let local = &spared.history;
        if unchanged
            .is_some_and(|it| (it.commits, &it.snapshots) == (local.commits, &local.snapshots))
        {
            return Ok(());
        }
        self.keep.scan_now(volume)?;
        let known = self.placement.known_files(volume)?;
        if !removals.points.is_empty() && !known().is_empty() {
            let slot = self.inventory.state.index(volume.name());
            let mut slot = lock(&slot);
            let mut index = std::mem::take(&mut *slot);
            index.update(volume, &volume.view())?;
            index.save(volume)?;
            *slot = index;
        }
        let began = Instant::now();
        if volume.prune(removals.clone(), known, &spared)? {
            tracing::info!(volume = %volume.name(), took = ?began.elapsed(), spared = local.commits, "pruned the repository");
            warn_of_unfinished_purges(volume, &removals);
            self.scans.request(volume.name());
        }
        Ok(())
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
        let unneeded = gc::size(volume.repo().path())?
            .bytes
            .saturating_sub(usage.kept_bytes + usage.ref_bytes);
        Ok(HistoryReport {
            held_by: positions::report_holds(&plan.held_by),
            refs: rule.ref_patterns.clone(),
            complete_from: volume
                .remover()
                .complete_from_ms(&*volume.removals()?)
                .map(|ms| ms / 1000),
            commits: plan.kept_commits,
            snapshots: plan.cut.snapshots.len() as u64,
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
