//! Serves the readers of the event log, which wait for new entries. Threads: the runtime.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use tokio::time::{Instant, sleep_until};

use super::commands::{EventQuery, START_CURSOR};
use super::entry::EventCursor;
use super::log::{EventLogError, NumberedEntry};
use super::reports::EventPage;
use super::{EventQueryError, EventService, WATCHERS_MAX, render};
use crate::blocking::Blocking;

/// The longest wait of one query, which is below the timeout of the control client.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// Entries read from the log at once.
const PAGE_ENTRIES_MAX: usize = 256;

impl EventService {
    /// Returns the cursor that `since` stands for, and the next entries. Blocking.
    fn read_entries(
        &self,
        since: Option<&str>,
    ) -> Result<(EventCursor, Vec<NumberedEntry>), EventLogError> {
        let given = since.filter(|text| *text != START_CURSOR);
        let given = given.map(str::parse::<EventCursor>).transpose()?;
        let mut recorder = lock(&self.state.recorder);
        let log = self.log_changes(&mut recorder)?;
        let cursor = match (given, since) {
            (Some(cursor), _) => cursor,
            (None, Some(_)) => log.start(),
            (None, None) => log.sync()?,
        };
        Ok((cursor, log.read(cursor, PAGE_ENTRIES_MAX)?))
    }

    /// Answers a query of `cellfs volume watch`.
    pub(crate) async fn watch_events(
        self: &Arc<Self>,
        query: EventQuery,
    ) -> CommandResult<EventPage> {
        let _slot = self.state.watchers.try_acquire().map_err(|_| {
            CommandError::failed(format!("the node serves at most {WATCHERS_MAX} watchers"))
                .hint("end another `cellfs volume watch`, or use GET /v1/events")
        })?;
        if query.volume.is_some() && query.since.is_none() {
            self.volumes.require(query.volume.clone())?;
        }

        let page = self.next_events(query, None).await;
        page.map_err(|error| {
            if self.stop.is_cancelled() {
                // With this code, `cellfs volume watch` waits for the next start.
                CommandError::new(CommandExitCode::Unreachable, "the node is stopping")
            } else {
                error.into()
            }
        })
    }

    /// Returns the events that a query selects and a token may see, waiting for the first one.
    pub async fn next_events(
        self: &Arc<Self>,
        mut query: EventQuery,
        grant: Option<AccessGrant>,
    ) -> Result<EventPage, EventQueryError> {
        let deadline = Instant::now() + Duration::from_secs(query.wait_s).min(WAIT_MAX);
        let mut changes = self.subscribe();
        loop {
            let next_read = *lock(&self.state.next_read);
            sleep_until(next_read).await;
            changes.mark_unchanged();
            let asked = query.clone();
            let grant = grant.clone();
            let turn = self.state.renderers.acquire().await;
            let read = self.blocking(move |this| {
                let read = this.read_entries(asked.since.as_deref());
                Ok(read.map(|(cursor, entries)| {
                    let page = render::render_page(this, &asked, grant.as_ref(), cursor, &entries);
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
                    let events = Vec::new();
                    let cursor = since.clone();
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
