//! Named, supervised background jobs. Every task that lives as long as the node is a job.
//!
//! A job is a loop that sleeps, and wraps each piece of work in `round`. After a panic the
//! supervisor logs the message, waits, and starts the job afresh.
//!
//! Invariant: a job counts as failing from a panic until it has finished a round again, or has run
//! for `RECOVERY_TIME`. Tasks: one for each job, on the caller's runtime.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::backoff::Backoff;
use crate::sync::lock;
use crate::{clock, operation_span, tasks};

/// The pauses before the restarts of a job that keeps panicking.
const RESTARTS: Backoff = Backoff::from_secs(1, 60);
/// A restarted job that has no work to prove itself with counts as recovered after this time.
const RECOVERY_TIME: Duration = Duration::from_secs(90);
/// A panic after this long a run counts as the first one.
const STABLE_TIME: Duration = Duration::from_secs(600);

/// Begins one run of a job.
type JobStart = Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>;

tokio::task_local! {
    static CURRENT_JOB: Arc<Mutex<JobRecord>>;
}

/// What a job is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// The job waits for work.
    #[default]
    Idle,
    /// The job is in a round.
    Busy,
    /// The job has panicked, and waits for its restart.
    Restarting,
    /// The job has been restarted, and has not finished a round yet.
    Recovering,
}

impl JobState {
    /// All states with their names for people and metrics.
    pub const NAMES: [(Self, &str); 4] = [
        (Self::Idle, "idle"),
        (Self::Busy, "busy"),
        (Self::Restarting, "restarting"),
        (Self::Recovering, "recovering"),
    ];

    /// Returns whether the job's last sign of life was a panic.
    #[must_use]
    pub fn is_failing(self) -> bool {
        matches!(self, Self::Restarting | Self::Recovering)
    }
}

impl Display for JobState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(Self::NAMES[*self as usize].1)
    }
}

/// One job in `cellfs status --jobs`. Times are in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobReport {
    /// The job's name, which is unique on the node.
    pub name: String,
    /// What the job is doing.
    pub state: JobState,
    /// When the last round ended.
    pub last_run: Option<u64>,
    /// The latest error or panic. It stays after later rounds have succeeded.
    pub last_error: Option<String>,
    /// When that error happened.
    pub last_error_time: Option<u64>,
    /// The number of rounds that ended with an error.
    pub errors: u64,
    /// The number of panics.
    pub panics: u64,
}

#[derive(Debug, Default)]
struct JobRecord {
    report: JobReport,
    /// When the job was restarted, until a round has ended.
    restarted: Option<Instant>,
}

impl JobRecord {
    fn note_error(&mut self, message: String) {
        self.report.last_error = Some(message);
        self.report.last_error_time = Some(clock::now_ms() / 1000);
    }

    fn report(&self) -> JobReport {
        let mut report = self.report.clone();
        if self
            .restarted
            .is_some_and(|at| at.elapsed() < RECOVERY_TIME)
        {
            report.state = JobState::Recovering;
        }
        report
    }
}

/// Starts and lists the jobs of a node. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Jobs {
    /// A job's task owns its record, so a job that has ended leaves the list.
    records: Arc<Mutex<BTreeMap<String, Weak<Mutex<JobRecord>>>>>,
    stop: CancellationToken,
}

impl Jobs {
    /// Returns a list whose [`Self::spawn_for`] jobs end at `stop`.
    #[must_use]
    pub fn new(stop: CancellationToken) -> Self {
        Self {
            stop,
            records: Arc::default(),
        }
    }

    /// Runs `start()` until it returns or the handle is aborted, and again after each panic.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(
        &self,
        name: &str,
        mut start: impl FnMut() -> F + Send + 'static,
    ) -> JoinHandle<()> {
        self.supervise(name, Box::new(move || start().map(drop).boxed()))
    }

    fn supervise(&self, name: &str, mut start: JobStart) -> JoinHandle<()> {
        let record = Arc::new(Mutex::new(JobRecord::default()));
        lock(&record).report.name = name.to_owned();
        let mut records = lock(&self.records);
        records.retain(|_, other| other.strong_count() > 0);
        records.insert(name.to_owned(), Arc::downgrade(&record));
        let name = name.to_owned();
        let stop = self.stop.clone();
        tokio::spawn(CURRENT_JOB.scope(record.clone(), async move {
            let mut pause = Duration::ZERO;
            loop {
                let began = Instant::now();
                let span = operation_span!("job", name);
                // `start` itself can panic too, so it runs inside the future.
                let run = AssertUnwindSafe(async { start().await }.instrument(span));
                let Err(panic) = run.catch_unwind().await else {
                    return;
                };
                pause = next_pause(pause, began.elapsed());
                let message = panic_message(&*panic);
                tracing::error!(job = name, ?pause, "a job panicked and restarts: {message}");
                {
                    let mut record = lock(&record);
                    record.note_error(format!("panic: {message}"));
                    record.report.panics += 1;
                    record.report.state = JobState::Restarting;
                    record.restarted = None;
                }
                // The shutdown waits for some jobs, and must not wait for their pause.
                if stop.run_until_cancelled(sleep(pause)).await.is_none() {
                    return;
                }
                let mut record = lock(&record);
                record.report.state = JobState::Idle;
                record.restarted = Some(Instant::now());
            }
        }))
    }

    /// Runs the job of a service until the node stops.
    pub fn spawn_for<S: Send + Sync + 'static, F: Future<Output: Send> + Send + 'static>(
        &self,
        name: &str,
        service: &Arc<S>,
        run: impl Fn(Arc<S>) -> F + Send + 'static,
    ) -> JoinHandle<()> {
        let service = service.clone();
        let stop = self.stop.clone();
        self.spawn(name, move || {
            stop.clone()
                .run_until_cancelled_owned(run(service.clone()).boxed())
        })
    }

    /// Lists the jobs by name.
    #[must_use]
    pub fn reports(&self) -> Vec<JobReport> {
        let records = lock(&self.records);
        let live = records.values().filter_map(Weak::upgrade);
        live.map(|record| lock(&record).report()).collect()
    }
}

/// Returns the pause before a restart, from the pause before and the length of the run between.
fn next_pause(previous: Duration, run_time: Duration) -> Duration {
    if run_time < STABLE_TIME {
        RESTARTS.next(previous)
    } else {
        RESTARTS.first
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("no message").to_owned()
}

/// Changes the record of the job that the calling task runs, if there is one.
fn update_current(change: impl FnOnce(&mut JobRecord)) {
    let _outside_a_job = CURRENT_JOB.try_with(|record| change(&mut lock(record)));
}

/// Runs one piece of a job's work. The job is busy meanwhile.
pub async fn round<T>(work: impl Future<Output = T>) -> T {
    update_current(|job| job.report.state = JobState::Busy);
    let result = work.await;
    note_run();
    result
}

/// Like [`round`]. An error is logged after the words `failure`, and gives `None`.
pub async fn try_round<T, E: Display>(
    failure: &str,
    work: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    let result = round(work).await;
    result.map_err(|error| note_error(failure, error)).ok()
}

/// Records a round that needed no waiting.
pub fn note_run() {
    update_current(|job| {
        job.report.state = JobState::Idle;
        job.restarted = None;
        job.report.last_run = Some(clock::now_ms() / 1000);
    });
}

/// Logs an error that the job outlasts, and keeps it as the job's last error.
pub fn note_error(failure: impl Display, error: impl Display) {
    let message = format!("{failure}: {error}");
    tracing::warn!("{message}");
    update_current(|job| {
        job.note_error(message);
        job.report.errors += 1;
    });
}

/// Runs blocking work on a thread of the runtime.
///
/// # Errors
/// Fails if the runtime shuts down, or if the work panics outside a job.
///
/// # Panics
/// In a job, a panic of the work becomes the job's own, so that the supervisor sees it.
pub fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, tokio::task::JoinError>> {
    run_boxed(Box::new(work))
}

async fn run_boxed<T: Send + 'static>(
    work: Box<dyn FnOnce() -> T + Send>,
) -> Result<T, tokio::task::JoinError> {
    match tasks::spawn_blocking(work).await {
        Err(error) if error.is_panic() && CURRENT_JOB.try_with(|_| ()).is_ok() => {
            std::panic::resume_unwind(error.into_panic())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn only_report(jobs: &Jobs) -> JobReport {
        let [report] = jobs.reports().try_into().unwrap();
        report
    }

    /// A job that panics at its first `panics` starts, and then runs `after`.
    fn spawn_flaky<F: Future<Output: Send> + Send + 'static>(
        jobs: &Jobs,
        panics: u32,
        after: fn() -> F,
    ) -> JoinHandle<()> {
        let starts = Arc::new(AtomicU32::new(0));
        jobs.spawn_for("flaky", &starts, move |starts| async move {
            let start = starts.fetch_add(1, Ordering::SeqCst);
            assert!(start >= panics, "start {start}");
            after().await;
            std::future::pending::<()>().await;
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_restarts_after_growing_pauses_and_recovers_with_a_round() {
        let jobs = Jobs::default();
        spawn_flaky(&jobs, 3, || round(sleep(Duration::from_secs(2))));
        sleep(Duration::from_millis(500)).await;
        let mut seen = Vec::new();
        for _ in 0..10 {
            let report = only_report(&jobs);
            seen.push((report.state.to_string(), report.panics));
            sleep(Duration::from_secs(1)).await;
        }

        let expected = [("restarting", 1)].into_iter();
        let expected = expected
            .chain([("restarting", 2); 2])
            .chain([("restarting", 3); 4])
            .chain([("recovering", 3); 2])
            .chain([("idle", 3)]);
        let expected: Vec<_> = expected.map(|job| (job.0.to_owned(), job.1)).collect();
        assert_eq!(seen, expected);
        let report = only_report(&jobs);
        assert_eq!(report.last_error.as_deref(), Some("panic: start 2"));
        assert!(report.last_run.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_without_work_recovers_with_time() {
        let jobs = Jobs::default();
        spawn_flaky(&jobs, 1, || async {});
        sleep(RECOVERY_TIME).await;
        assert_eq!(only_report(&jobs).state, JobState::Recovering);
        sleep(RESTARTS.first * 2).await;
        assert_eq!(only_report(&jobs).state, JobState::Idle);
    }

    #[test]
    fn the_pause_is_bounded_and_starts_over_after_a_long_run() {
        assert_eq!(
            next_pause(RESTARTS.longest, Duration::ZERO),
            RESTARTS.longest
        );
        assert_eq!(next_pause(RESTARTS.longest, STABLE_TIME), RESTARTS.first);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_is_kept_and_is_no_failure() {
        let jobs = Jobs::default();
        spawn_flaky(&jobs, 0, || async {
            try_round("cannot save", async { Err::<(), _>("disk full") }).await;
            try_round("cannot save", async { Ok::<_, String>(()) }).await
        });
        sleep(Duration::from_secs(1)).await;
        let report = only_report(&jobs);
        assert_eq!((report.state, report.errors), (JobState::Idle, 1));
        assert_eq!(report.last_error.as_deref(), Some("cannot save: disk full"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_on_a_blocking_thread_belongs_to_the_job() {
        assert!(run_blocking(|| panic!("outside")).await.is_err());
        let jobs = Jobs::default();
        spawn_flaky(&jobs, 0, || run_blocking(|| panic!("inside")));
        sleep(Duration::from_millis(500)).await;
        assert_eq!(only_report(&jobs).last_error.unwrap(), "panic: inside");
    }

    #[tokio::test(start_paused = true)]
    async fn stop_ends_a_job_also_during_its_pause() {
        for panics in [0, u32::MAX] {
            let stop = CancellationToken::new();
            let jobs = Jobs::new(stop.clone());
            let task = spawn_flaky(&jobs, panics, || async {});
            sleep(Duration::from_secs(100)).await;
            stop.cancel();
            let stopped = Instant::now();
            task.await.unwrap();
            assert_eq!(
                (stopped.elapsed(), jobs.reports()),
                (Duration::ZERO, vec![])
            );
        }
    }
}
