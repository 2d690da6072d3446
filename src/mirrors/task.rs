//! Runs a task for each mirror, which feeds the schedule and starts the rounds.
//!
//! The tasks wake only for a change of a view, of the members or of the settings, and for their
//! own deadlines. Ending a task kills its git processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::jobs::Jobs;
use cellfs_base::{clock, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::state_keys::ABLE_KEY;
use cellfs_cell::roles::tags;
use cellfs_control::failure::CommandError;
use cellfs_network::peers::{MemberInfo, MemberState, PeerNetwork};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::http_trace::RETRY_AFTER_MAX;
use super::round::MirrorRound;
use super::schedule::{MirrorInput, MirrorSchedule, MirrorStep, RoundOutcome, RoundPlan};
use super::{ConfiguredMirror, MirrorReport, MirrorService, positions, tracking};

/// How long a starting node waits to hear from the members, before it works without them.
const START_GRACE: Duration = Duration::from_secs(10);
/// A task looks at changes at most this often.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The length of a gossiped message. A printable character takes up to four bytes in JSON.
const MESSAGE_CHARS_MAX: usize = 600;

/// Keeps one task for each configured mirror until the node stops. The volumes must be open.
pub async fn run(service: Arc<MirrorService>, jobs: Jobs) {
    let Some(peers) = service.members.peers() else {
        return;
    };
    if let Err(error) = peers.set_state(ABLE_KEY, "") {
        tracing::warn!(%error, "cannot offer to work on mirrors");
    }

    let mut settings = service.settings.watch();
    let mut tasks: BTreeMap<String, (ConfiguredMirror, AbortOnDropHandle<()>)> = BTreeMap::new();
    let grace_end = Instant::now() + START_GRACE;
    loop {
        settings.mark_unchanged();
        let mirrors = service.configured_mirrors();
        tasks.retain(|_, (running, _)| {
            let is_current = mirrors.contains(running);
            if !is_current {
                let _ = peers.delete_state(&running.key());
                let _ = peers.delete_state(&running.hook_key());
                positions::remove(&service, running);
            }
            if mirrors.iter().all(|mirror| mirror.id != running.id) {
                tracking::remove(&service, running);
            }
            is_current
        });
        for mirror in mirrors {
            tasks.entry(mirror.id.clone()).or_insert_with(|| {
                let peers = peers.clone();
                let own = mirror.clone();
                let run = move |service| serve(service, peers.clone(), own.clone(), grace_end);
                let job = jobs.spawn_for(&format!("mirror-{}", mirror.id), &service, run);
                (mirror, AbortOnDropHandle::new(job))
            });
        }
        jobs::note_run();
        if settings.changed().await.is_err() {
            return;
        }
    }
}

async fn serve(
    service: Arc<MirrorService>,
    peers: Arc<PeerNetwork>,
    mirror: ConfiguredMirror,
    grace_end: Instant,
) {
    let mut changes = service.events.subscribe();
    let is_unheard = |member: &MemberInfo| match member.state {
        MemberState::Alive => peers.state_value(member.node, tags::KEY_KEEPS).is_none(),
        _ => member.state == MemberState::Unreachable,
    };
    while Instant::now() < grace_end && peers.members().iter().any(is_unheard) {
        let _ = timeout_at(grace_end, changes.changed()).await;
    }

    let started = Instant::now();
    let now_ms = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let setting = &mirror.setting;
    let mut settings = service.settings.watch();
    let interval_ms = setting.interval_s.map(|seconds| seconds * 1000);
    let mut schedule = MirrorSchedule::new(setting.pull, setting.push, interval_ms);
    let mut round = MirrorRound::new(&service, &mirror).await;
    let mut last_heads = None;
    let mut last_hooks = BTreeMap::new();
    let mut last_retry_at = 0;
    let mut saved_commit = None;
    let mut report = None::<MirrorReport>;
    loop {
        changes.mark_unchanged();
        settings.mark_unchanged();
        if setting.push {
            let name = setting.volume.clone();
            let heads = service.blocking(move |service| {
                Ok(service.volumes.get(&name).map(|volume| volume.view().heads))
            });
            let heads = heads.await.ok().flatten();
            if std::mem::take(&mut round.is_outdated) || heads != last_heads {
                last_heads = heads;
                schedule.handle(MirrorInput::Changed, now_ms());
            }
        }
        let members = service.reachable_members();
        if let Some(report) = &mut report {
            report.is_behind = schedule.is_behind();
            publish_report(&peers, &mirror, report);
        }
        if let Some(MirrorReport { commit, .. }) = positions::last_success(&service, &mirror)
            && saved_commit.replace(commit.clone()).as_ref() != Some(&commit)
        {
            save_position(&service, mirror.clone(), commit).await;
        }
        let is_worker = service
            .mirror_workers(&mirror, &members)
            .contains(&service.members.id());
        schedule.handle(MirrorInput::Turn(is_worker), now_ms());
        for member in members {
            if let Some(hook) = service.gossiped(member.node, &mirror.hook_key())
                && last_hooks.insert(member.node, hook.clone()) != Some(hook)
            {
                schedule.handle(MirrorInput::Hooked, now_ms());
            }
            let other = service.mirror_report(member.node, &mirror);
            if let Some(record) = other
                .and_then(|other| other.server)
                .filter(|_| !member.read_only)
            {
                round.guard.tracker.merge(record).await;
            }
        }
        let retry_at = round.guard.tracker.record().retry_at_ms;
        if std::mem::replace(&mut last_retry_at, retry_at) != retry_at {
            let pause = retry_at.saturating_sub(clock::now_ms());
            let pause = pause.min(RETRY_AFTER_MAX.as_secs() * 1000);
            schedule.handle(MirrorInput::Paused(pause), now_ms());
        }
        match schedule.next_step(now_ms()) {
            MirrorStep::Run(plan) => {
                let (outcome, next) = run_round(&mut round, plan, setting.revision).await;
                schedule.handle(MirrorInput::Finished(outcome), now_ms());
                report = Some(next);
            }
            MirrorStep::Wait(until) => {
                let deadline = started + Duration::from_millis(until.unwrap_or(0));
                tokio::select! {
                    _ = changes.changed() => sleep(LOOK_INTERVAL).await,
                    // The hosts of the volume are a setting.
                    Ok(()) = settings.changed() => {}
                    () = sleep_until(deadline), if until.is_some() => {}
                }
            }
        }
    }
}

async fn run_round(
    round: &mut MirrorRound<'_>,
    plan: RoundPlan,
    revision: u64,
) -> (RoundOutcome, MirrorReport) {
    let (outcome, message) = match jobs::round(round.run(plan)).await {
        Ok(outcome) => (outcome, round.note.clone()),
        Err(error) => (RoundOutcome::Failed, Some(error.0)),
    };
    round.store_pause().await;
    let shorten = |text: String| {
        let printable = text.chars().filter(|character| !character.is_control());
        printable.take(MESSAGE_CHARS_MAX).collect()
    };
    let report = MirrorReport {
        revision,
        is_failing: outcome == RoundOutcome::Failed,
        commit: round.remote_commit.map(|id| id.to_string()),
        message: message.map(shorten),
        is_behind: false,
        is_incomplete: round.is_incomplete,
        dispute: round.guard.dispute.take(),
        server: Some(round.guard.tracker.record().clone()),
    };
    (outcome, report)
}

async fn save_position(
    service: &Arc<MirrorService>,
    mirror: ConfiguredMirror,
    commit: Option<String>,
) {
    let save = move |service: &Arc<MirrorService>| {
        positions::save(service, &mirror, commit.as_deref()).map_err(CommandError::failed)
    };
    if let Err(error) = service.blocking(save).await {
        tracing::warn!(%error, "cannot store the commit of a mirror's server");
    }
}

fn publish_report(peers: &PeerNetwork, mirror: &ConfiguredMirror, report: &MirrorReport) {
    let key = mirror.key();
    let text = serde_json::to_string(report).unwrap_or_default();
    if peers.own_state(&key).as_ref() == Some(&text) {
        return;
    }
    if let Some(why) = report.message.as_ref().filter(|_| report.is_failing) {
        jobs::note_error(
            format!("mirror {} failed and is tried again", mirror.address),
            why,
        );
    }
    if let Err(error) = peers.set_state(&key, &text) {
        tracing::warn!(%error, "cannot gossip the state of a mirror");
    }
}
