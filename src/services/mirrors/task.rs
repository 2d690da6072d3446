//! Runs a task for each mirror, which feeds the schedule and starts the rounds.
//!
//! The tasks wake only for a change of a view, of the members or of the settings, and for their
//! own deadlines. Ending a task kills its git processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::round::MirrorRound;
use super::schedule::{MirrorInput, MirrorSchedule, MirrorStep};
use super::{ConfiguredMirror, MirrorReport, MirrorService, STOPS_CUTS, positions};
use crate::base::jobs;
use crate::base::jobs::Jobs;
use crate::control::failure::CommandError;
use crate::network::peers::{MemberState, PeerNetwork};
use crate::services::blocking::Blocking;
use crate::services::members::state_keys::ABLE_KEY;
use crate::services::roles::tags;

/// How long a starting node waits to hear from the members, before it works without them.
const START_GRACE: Duration = Duration::from_secs(10);
/// A task looks at changes at most this often.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The length of a gossiped message. JSON can take six bytes for each character.
const MESSAGE_CHARS_MAX: usize = 600;

/// Keeps one task for each configured mirror until the node stops. The volumes must be open.
pub(crate) async fn run(service: Arc<MirrorService>, jobs: Jobs) {
    let Some(peers) = service.members.peers() else {
        return;
    };
    if let Err(error) = peers.set_state(ABLE_KEY, STOPS_CUTS) {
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
            is_current
        });
        for mirror in mirrors {
            tasks.entry(mirror.id.clone()).or_insert_with(|| {
                let (peers, own) = (peers.clone(), mirror.clone());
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
    let is_unheard = |member: &crate::network::peers::MemberInfo| match member.state {
        MemberState::Alive => peers.state_value(member.node, tags::KEY_KEEPS).is_none(),
        _ => member.state == MemberState::Unreachable,
    };
    while Instant::now() < grace_end && peers.members().iter().any(is_unheard) {
        let _ = timeout_at(grace_end, changes.changed()).await;
    }
    let started = Instant::now();
    let now_ms = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let mut schedule = MirrorSchedule::new(mirror.setting.pull);
    let mut round = MirrorRound::new(&service, &mirror);
    let (mut last_heads, mut last_hooks) = (None, BTreeMap::new());
    let mut saved_commit = None;
    loop {
        changes.mark_unchanged();
        if let Some(MirrorReport { commit, .. }) = positions::last_success(&service, &mirror)
            && saved_commit.replace(commit.clone()).as_ref() != Some(&commit)
        {
            save_position(&service, mirror.clone(), commit).await;
        }
        let members = service.reachable_members();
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
        }
        if is_worker && mirror.setting.push {
            let name = mirror.setting.volume.clone();
            let heads = service
                .blocking(move |service| Ok(service.volumes.get(&name).map(|it| it.view().heads)));
            let heads = heads.await.ok().flatten();
            if heads != last_heads || round.is_outdated {
                last_heads = heads;
                schedule.handle(MirrorInput::Changed, now_ms());
            }
        }
        match schedule.next_step(now_ms()) {
            MirrorStep::Run { must_ask } => {
                let result = jobs::round(round.run(must_ask)).await;
                schedule.handle(MirrorInput::Finished(result.is_ok()), now_ms());
                let is_failing = result.is_err();
                let message = result.map_or_else(|error| Some(error.0), |()| round.note.clone());
                let report = MirrorReport {
                    revision: mirror.setting.revision,
                    is_failing,
                    commit: round.remote_commit.map(|id| id.to_string()),
                    message: message.map(|text| text.chars().take(MESSAGE_CHARS_MAX).collect()),
                };
                publish_report(&peers, &mirror, &report);
            }
            MirrorStep::Wait(until) => {
                let deadline = started + Duration::from_millis(until.unwrap_or(0));
                tokio::select! {
                    _ = changes.changed() => sleep(LOOK_INTERVAL).await,
                    () = sleep_until(deadline), if until.is_some() => {}
                }
            }
        }
    }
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
    let (key, text) = (
        mirror.key(),
        serde_json::to_string(report).unwrap_or_default(),
    );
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
