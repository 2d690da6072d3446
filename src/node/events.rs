//! Keeps the event log up to date, and lets readers wait for events.
//!
//! A commit only marks its volume. The marked volumes are logged by the next reader, or by a task
//! one second later. That task also reports the free disk space.
//!
//! Invariant: a commit is durable before the log names it. Lock order: `recorder` < `marks`, and
//! `recorder` < the locks of volumes and peers.

mod render;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::NodeInner;
use super::member_state::is_reported_key;
use super::mirrors::is_mirror_key;
use crate::base::access::AccessGrant;
use crate::base::clock;
use crate::base::id::{Oid, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{EventPage, EventQuery, START_CURSOR};
use crate::network::peers::PeerEvent;
use crate::services::events::entry::{
    CursorError, EventCursor, EventLogEntry, LoggedHeads, VolumeTransition,
};
use crate::services::events::log::{EVENT_LOG_BYTES_MAX, EventLog, EventLogError, NumberedEntry};
use crate::services::events::members::MemberTracker;
use crate::volume::{Volume, VolumeResult};

/// Without readers, commits are logged in batches of this duration.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Readers wait this long after an append, so that their syncs do not compete with each commit.
const READ_PAUSE: Duration = Duration::from_millis(25);
/// The pause after the log could not be written.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often an idle node measures its disk.
const IDLE_CHECK: Duration = Duration::from_secs(30);
/// The longest wait of one query, which is below the timeout of the control client.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// More commits than this, arriving at once, become a single event.
const LISTED_COMMITS_MAX: usize = 10_000;
/// Entries read from the log at once.
const PAGE_ENTRIES_MAX: usize = 256;
/// Half of the control connections, so that watchers cannot lock other commands out.
const WATCHERS_MAX: usize = crate::control::CONNECTIONS_MAX / 2;
/// Readers that compute paths at the same time.
const RENDERERS_MAX: usize = 2;

/// The event log and what it lacks.
#[derive(Debug)]
pub(super) struct EventService {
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
pub(super) enum EventQueryError {
    Cursor(CursorError),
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

impl Default for EventService {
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
    pub(super) fn mark_volume(&self, volume: &VolumeName) {
        lock(&self.marks).volumes.insert(volume.clone());
        self.changed.send_replace(());
    }

    /// Notes that the members may have changed.
    pub(super) fn mark_members(&self) {
        lock(&self.marks).members = true;
        self.members_changed.notify_one();
        self.changed.send_replace(());
    }

    /// Marks the members if a peer event concerns them.
    pub(super) fn note_peer_event(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Announce { .. } => {}
            PeerEvent::State { key, .. } if !is_reported_key(key) && !is_mirror_key(key) => {}
            _ => self.mark_members(),
        }
    }

    /// Returns a receiver that wakes after each change of a view or of the members.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns why events are delayed, if they are.
    pub(super) fn failure(&self) -> Option<String> {
        let failure = lock(&self.failure).clone();
        failure.map(|why| format!("events are delayed, because their log cannot be written: {why}"))
    }
}

/// Logs changes and measures the disk until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    let mut changes = node.events.subscribe();
    loop {
        changes.mark_unchanged();
        let pass = node.blocking(|node| {
            node.report_disk_space();
            let mut recorder = lock(&node.events.recorder);
            let is_logged = node.log_changes(&mut recorder).is_ok();
            let is_done = is_logged && lock(&node.events.failure).is_none();
            Ok((is_done, recorder.members_due))
        });
        let (is_done, members_due) = pass.await.unwrap_or_default();
        let due = Instant::now() + if is_done { IDLE_CHECK } else { RETRY_DELAY };
        let due = members_due.map_or(due, |members_due| members_due.min(due));
        let batch_is_due = async {
            let _ = changes.changed().await;
            sleep(BATCH_DELAY).await;
        };
        tokio::select! {
            // The links that close at shutdown are no lost members.
            biased;
            () = node.stop.cancelled() => return,
            () = node.events.members_changed.notified() => {}
            () = batch_is_due => {}
            () = sleep_until(due) => {}
        }
    }
}

impl NodeInner {
    /// Appends the marked changes. Whatever fails stays marked. Blocking.
    fn log_changes<'a>(&self, recorder: &'a mut EventRecorder) -> io::Result<&'a mut EventLog> {
        let report = |error: &io::Error| *lock(&self.events.failure) = Some(error.to_string());
        let log = match &mut recorder.log {
            Some(log) => log,
            closed => {
                let log = EventLog::open(self.state_dir().join("events"), EVENT_LOG_BYTES_MAX);
                closed.insert(log.inspect_err(report)?)
            }
        };
        let mut marks = std::mem::take(&mut *lock(&self.events.marks));
        let (now, started) = (Instant::now(), self.events.started);
        marks.members |= recorder.members_due.is_some_and(|due| due <= now);
        let (mut entries, mut failure) = (Vec::new(), None);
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
        for volume in marks.volumes.iter().filter_map(|name| self.volume(name)) {
            let logged = log.summary().views.get(volume.name()).cloned();
            match volume_entries(&volume, logged.unwrap_or_default()) {
                Ok(new) => entries.extend(new),
                Err(error) => failure = Some(format!("volume {}: {error}", volume.name())),
            }
        }
        let appended = log.append(clock::now_ms() / 1000, &entries);
        if !entries.is_empty() {
            *lock(&self.events.next_read) = now + READ_PAUSE;
        }
        let failure = failure.or_else(|| appended.as_ref().err().map(ToString::to_string));
        if failure.is_some() {
            let mut again = lock(&self.events.marks);
            again.members |= marks.members;
            again.volumes.extend(marks.volumes);
        }
        let is_whole = failure.is_none();
        let earlier_failure = std::mem::replace(&mut *lock(&self.events.failure), failure);
        if appended.is_ok() && (!entries.is_empty() || is_whole && earlier_failure.is_some()) {
            // Readers must wake, although neither a deadline nor a recovery sets a mark.
            self.events.changed.send_replace(());
        }
        appended.map(|()| log)
    }

    /// Returns the cursor that `since` stands for, and the next entries. Blocking.
    fn read_entries(
        &self,
        since: Option<&str>,
    ) -> Result<(EventCursor, Vec<NumberedEntry>), EventLogError> {
        let given = since.filter(|text| *text != START_CURSOR);
        let given = given.map(str::parse::<EventCursor>).transpose()?;
        let mut recorder = lock(&self.events.recorder);
        let log = self.log_changes(&mut recorder)?;
        let cursor = match (given, since) {
            (Some(cursor), _) => cursor,
            (None, Some(_)) => log.start(),
            (None, None) => log.sync()?,
        };
        Ok((cursor, log.read(cursor, PAGE_ENTRIES_MAX)?))
    }

    /// Answers a query of `cellfs watch`.
    pub(super) async fn watch_events(&self, query: EventQuery) -> CommandResult<EventPage> {
        let _slot = self.events.watchers.try_acquire().map_err(|_| {
            CommandError::failed(format!("the node serves at most {WATCHERS_MAX} watchers"))
                .hint("end another `cellfs watch`, or use GET /v1/events")
        })?;
        if query.volume.is_some() && query.since.is_none() {
            self.require_volume(query.volume.clone())?;
        }
        let page = self.next_events(query, None).await;
        page.map_err(|error| match self.stop.is_cancelled() {
            // With this code, `cellfs watch` waits for the next start.
            true => CommandError::new(CommandExitCode::Unreachable, "the node is stopping"),
            false => error.into(),
        })
    }

    /// Returns the events that a query selects and a token may see, waiting for the first one.
    pub(super) async fn next_events(
        &self,
        mut query: EventQuery,
        grant: Option<AccessGrant>,
    ) -> Result<EventPage, EventQueryError> {
        let deadline = Instant::now() + Duration::from_secs(query.wait_s).min(WAIT_MAX);
        let mut changes = self.events.subscribe();
        loop {
            let next_read = *lock(&self.events.next_read);
            sleep_until(next_read).await;
            changes.mark_unchanged();
            let (asked, grant) = (query.clone(), grant.clone());
            let turn = self.events.renderers.acquire().await;
            let read = self.blocking(move |node| {
                let read = node.read_entries(asked.since.as_deref());
                Ok(read.map(|(cursor, entries)| {
                    let page = render::render_page(node, &asked, grant.as_ref(), cursor, &entries);
                    (page, entries.is_empty())
                }))
            });
            let read = read.await?;
            drop(turn);
            let (page, is_at_end) = match (read, &query.since) {
                (Ok(read), _) => read,
                (Err(EventLogError::Cursor(why)), _) => return Err(EventQueryError::Cursor(why)),
                (Err(error), None) => return Err(CommandError::failed(error).into()),
                // A reader with a cursor outlasts a full disk. The task signals the recovery.
                (Err(error), Some(since)) => {
                    tracing::debug!(%error, "a reader of events waits");
                    let (events, cursor) = (Vec::new(), since.clone());
                    (EventPage { events, cursor }, true)
                }
            };
            if !page.events.is_empty() || query.since.is_none() || Instant::now() >= deadline {
                return Ok(page);
            }
            query.since = Some(page.cursor.clone());
            if is_at_end {
                tokio::select! {
                    _ = changes.changed() => {}
                    () = sleep_until(deadline) => return Ok(page),
                    () = self.stop.cancelled() => return Ok(page),
                }
            }
        }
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
    volume.sync_heads(&view)?;
    let mut entries = Vec::new();
    match volume.commits_since(&view, &whole.old.ids(), LISTED_COMMITS_MAX)? {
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
