//! Keeps the event log up to date, and lets readers wait for events.
//!
//! A commit only marks its volume. The marked volumes are logged by the next reader, or by a task
//! one second later. That task also reports the free disk space.
//!
//! Invariant: a commit is durable before the log names it. Lock order: `recorder` < `marks`, and
//! `recorder` < the locks of volumes and peers.

pub mod commands;
pub mod entry;
pub mod log;
mod readers;
mod render;
pub mod reports;
mod runs;
mod segment;
mod sightings;
mod summary;
#[cfg(test)]
mod tests;
mod tracing_lines;
pub mod tracker;
pub mod versions;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs};
use cellfs_control::failure::CommandError;
use cellfs_network::peers::PeerEvent;
use cellfs_volume::{Volume, VolumeResult};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::entry::{CursorError, EventLogEntry, LoggedHeads, VolumeTransition};
use self::log::{EVENT_LOG_BYTES_MAX, EventLog};
use self::tracker::MemberTracker;
use crate::blocking::Blocking;
use crate::members::MemberService;
use crate::members::state_keys::{DISK_KEY, ENTRY_PREFIX, VERSION_KEY, is_mirror_key};
use crate::roles::tags;
use crate::volumes::VolumeService;

/// Without readers, commits are logged in batches of this duration.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Readers wait this long after an append, so that their syncs do not compete with each commit.
const READ_PAUSE: Duration = Duration::from_millis(25);
/// The pause after the log could not be written.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often an idle node measures its disk.
const IDLE_CHECK: Duration = Duration::from_secs(30);

/// More commits than this, arriving at once, become a single event.
const LISTED_COMMITS_MAX: usize = 10_000;

/// Half of the control connections, so that watchers cannot lock other commands out.
const WATCHERS_MAX: usize = cellfs_control::CONNECTIONS_MAX / 2;
/// Readers that compute paths at the same time.
const RENDERERS_MAX: usize = 2;

/// The keys that make up the state in a member event, beside the entries of `cellfs gossip kv`.
const STATE_KEYS: [&str; 3] = [tags::KEY, tags::KEY_KEEPS, VERSION_KEY];

/// Logs what happens in the cell, and serves the readers of the log.
#[derive(Debug)]
pub struct EventService {
    pub(crate) options: Arc<NodeOptions>,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    /// The volumes of this node.
    pub volumes: Arc<VolumeService>,
    pub(crate) state: EventState,
}

/// The event log and what it lacks.
#[derive(Debug)]
pub(crate) struct EventState {
    recorder: Mutex<EventRecorder>,
    marks: Mutex<UnloggedChanges>,
    /// Why the last attempt to write the log failed.
    failure: Mutex<Option<String>>,
    next_read: Mutex<Instant>,
    /// Signals each new mark.
    changed: watch::Sender<()>,
    members_changed: Notify,
    watchers: Semaphore,
    renderers: Semaphore,
    started: Instant,
}

#[derive(Debug, Default)]
struct EventRecorder {
    /// Opened on first use, so that a full disk does not prevent a start.
    log: Option<EventLog>,
    tracker: MemberTracker,
    /// When the members must be compared again, even without a mark.
    members_due: Option<Instant>,
}

#[derive(Debug, Default)]
struct UnloggedChanges {
    volumes: BTreeSet<VolumeName>,
    members: bool,
}

/// Why a query has no answer.
#[derive(Debug)]
pub enum EventQueryError {
    /// The log cannot continue at the reader's cursor.
    Cursor(CursorError),
    /// The read has failed for another reason.
    Failed(CommandError),
}

impl From<CommandError> for EventQueryError {
    fn from(failure: CommandError) -> Self {
        Self::Failed(failure)
    }
}

impl From<EventQueryError> for CommandError {
    fn from(error: EventQueryError) -> Self {
        let hint = "--since start prints all retained events; without a cursor, watch starts now";
        match error {
            EventQueryError::Cursor(why @ CursorError::Malformed) => Self::usage(why).hint(hint),
            EventQueryError::Cursor(why) => Self::failed(why).hint(hint),
            EventQueryError::Failed(failure) => failure,
        }
    }
}

impl Default for EventState {
    fn default() -> Self {
        Self {
            recorder: Mutex::default(),
            marks: Mutex::new(UnloggedChanges {
                volumes: BTreeSet::new(),
                members: true,
            }),
            failure: Mutex::default(),
            next_read: Mutex::new(Instant::now()),
            changed: watch::Sender::new(()),
            members_changed: Notify::new(),
            watchers: Semaphore::new(WATCHERS_MAX),
            renderers: Semaphore::new(RENDERERS_MAX),
            started: Instant::now(),
        }
    }
}

impl EventService {
    /// Notes that a volume's view has changed.
    pub fn mark_volume(&self, volume: &VolumeName) {
        lock(&self.state.marks).volumes.insert(volume.clone());
        self.state.changed.send_replace(());
    }

    /// Notes that the members may have changed.
    pub fn mark_members(&self) {
        lock(&self.state.marks).members = true;
        self.state.members_changed.notify_one();
        self.state.changed.send_replace(());
    }

    /// Marks the members if a peer event concerns them.
    pub fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Announce { .. } => {}
            PeerEvent::State { key, .. } if !is_reported_key(key) && !is_mirror_key(key) => {}
            _ => self.mark_members(),
        }
    }

    /// Returns a receiver that wakes after each change of a view or of the members.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.state.changed.subscribe()
    }

    /// Returns why events are delayed, if they are.
    pub fn failure(&self) -> Option<String> {
        let failure = lock(&self.state.failure).clone();
        failure.map(|why| format!("events are delayed, because their log cannot be written: {why}"))
    }
}

/// Logs changes and measures the disk until the node stops.
pub(crate) async fn run(service: Arc<EventService>) {
    let mut changes = service.subscribe();
    loop {
        changes.mark_unchanged();
        let pass = service.blocking(|service| {
            service.report_disk_space();
            let mut recorder = lock(&service.state.recorder);
            let is_logged = service.log_changes(&mut recorder).is_ok();
            let is_done = is_logged && lock(&service.state.failure).is_none();
            Ok((is_done, recorder.members_due))
        });
        let pass = jobs::try_round("cannot log events", pass).await;
        let (is_done, members_due) = pass.unwrap_or_default();
        let due = Instant::now() + if is_done { IDLE_CHECK } else { RETRY_DELAY };
        let due = members_due.map_or(due, |members_due| members_due.min(due));
        let members_are_due = async {
            service.state.members_changed.notified().await;
            let gathering_time = service.members.gathering_time();
            if !gathering_time.is_zero() {
                sleep(5 * gathering_time).await;
            }
        };
        let batch_is_due = async {
            let _ = changes.changed().await;
            // A reader does not wait for this, but logs the changes by itself.
            sleep(BATCH_DELAY.max(5 * service.members.gathering_time())).await;
        };
        tokio::select! {
            // The links that close at shutdown are no lost members.
            biased;
            () = service.stop.cancelled() => return,
            () = members_are_due => {}
            () = batch_is_due => {}
            () = sleep_until(due) => {}
        }
    }
}

impl EventService {
    /// Appends the marked changes. Whatever fails stays marked. Blocking.
    fn log_changes<'a>(&self, recorder: &'a mut EventRecorder) -> io::Result<&'a mut EventLog> {
        let report = |error: &io::Error| *lock(&self.state.failure) = Some(error.to_string());
        let log = match &mut recorder.log {
            Some(log) => log,
            closed => {
                let log = EventLog::open(self.options.state.join("events"), EVENT_LOG_BYTES_MAX);
                closed.insert(log.inspect_err(report)?)
            }
        };
        let mut marks = std::mem::take(&mut *lock(&self.state.marks));
        let now = Instant::now();
        let started = self.state.started;
        marks.members |= recorder.members_due.is_some_and(|due| due <= now);
        let mut entries = Vec::new();
        let mut failure = None;
        if marks.members
            && !self.stop.is_cancelled()
            && let Some(sightings) = self.member_sightings()
        {
            let now_ms = u64::try_from((now - started).as_millis()).unwrap_or(u64::MAX);
            let logged = &log.summary().members;
            let (changes, due_ms) = recorder.tracker.compare(logged, &sightings, now_ms);
            entries = changes;
            recorder.members_due = due_ms.map(|ms| started + Duration::from_millis(ms));
        }
        for volume in marks
            .volumes
            .iter()
            .filter_map(|name| self.volumes.get(name))
        {
            let logged = log.summary().views.get(volume.name()).cloned();
            match volume_entries(&volume, logged.unwrap_or_default()) {
                Ok(new) => entries.extend(new),
                Err(error) => failure = Some(format!("volume {}: {error}", volume.name())),
            }
        }

        let appended = log.append(clock::now_ms() / 1000, &entries);
        if appended.is_ok() {
            tracing_lines::trace_entries(self, &entries);
        }
        if !entries.is_empty() {
            *lock(&self.state.next_read) = now + READ_PAUSE;
        }

        let failure = failure.or_else(|| appended.as_ref().err().map(ToString::to_string));
        if failure.is_some() {
            let mut again = lock(&self.state.marks);
            again.members |= marks.members;
            again.volumes.extend(marks.volumes);
        }

        let is_whole = failure.is_none();
        let earlier_failure = std::mem::replace(&mut *lock(&self.state.failure), failure);
        if appended.is_ok() && (!entries.is_empty() || is_whole && earlier_failure.is_some()) {
            // Readers must wake, although neither a deadline nor a recovery sets a mark.
            self.state.changed.send_replace(());
        }
        appended.map(|()| log)
    }
}

/// Returns the entries that lead from the heads `logged` to the volume's view.
fn volume_entries(volume: &Volume, logged: LoggedHeads) -> VolumeResult<Vec<EventLogEntry>> {
    let view = volume.view();
    let heads: Vec<Oid> = view.heads.iter().map(|head| head.id).collect();
    let whole = VolumeTransition {
        volume: volume.name().clone(),
        old: logged,
        new: LoggedHeads::new(&heads),
    };
    if whole.old == whole.new {
        return Ok(Vec::new());
    }
    volume.history().sync_heads(&view)?;
    let mut entries = Vec::new();
    let known = whole.old.ids();
    let history = volume.history();
    match history.commits_since(&view, &known, LISTED_COMMITS_MAX)? {
        Some(commits) => entries.extend(commits.into_iter().map(|(id, parents)| {
            EventLogEntry::Version(VolumeTransition {
                volume: whole.volume.clone(),
                old: LoggedHeads::new(&parents),
                new: LoggedHeads::new(&[id]),
            })
        })),
        None => entries.push(EventLogEntry::Version(whole.clone())),
    }
    entries.push(EventLogEntry::View(whole));
    Ok(entries)
}

/// Returns whether a change of a gossip key can cause an event.
pub(crate) fn is_reported_key(key: &str) -> bool {
    key == DISK_KEY || is_event_state(key)
}

fn is_event_state(key: &str) -> bool {
    STATE_KEYS.contains(&key) || key.starts_with(ENTRY_PREFIX)
}
