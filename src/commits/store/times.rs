//! Records when commits arrive in the view, and supplies the time of this node's own commits.
//!
//! Lock order: `observed`, then the inode table. Threads: the worker after each step, and any
//! thread that asks for times.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::commit_time::{ArrivalLog, ArrivingCommit, CommitTimes};
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::merge::view::time_of_content;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::commit;
use cellfs_model::record::git_commit::GitCommit;

use super::VolumeStore;
use crate::VolumeResult;
use crate::view::View;

/// Commits that arrive this soon after a start were made while the node was off.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);
/// The number of own commits whose time is remembered for a retry.
const AUTHOR_TIMES_MAX: usize = 16;

/// What a volume needs to date commits.
#[derive(Debug)]
pub(super) struct ArrivalWatch {
    opened: Instant,
    /// The heads at the last observation. Held during an observation.
    observed: Mutex<Vec<Oid>>,
    /// The members whose clocks are off. The value is the member's clock minus this node's clock.
    skews_ms: Mutex<BTreeMap<NodeId, i64>>,
    author_times: Mutex<BTreeMap<Stamp, u64>>,
}

impl Default for ArrivalWatch {
    fn default() -> Self {
        Self {
            opened: Instant::now(),
            observed: Mutex::default(),
            skews_ms: Mutex::default(),
            author_times: Mutex::default(),
        }
    }
}

impl VolumeStore {
    /// Returns the times of the commits, including all commits of the current view.
    pub fn commit_times(&self) -> &CommitTimes {
        self.observe_arrivals();
        self.repo.commit_times()
    }

    /// Returns the time of a commit with files. A git client's commit has its own date, unless the date is in the
    /// future.
    pub fn content_time_ms(&self, commit: &GitCommit) -> u64 {
        let date_ms = u64::try_from(commit.seconds()).unwrap_or(0);
        let own = time_of_content(commit, self.repo.commit_times());
        own.map_or_else(
            || date_ms.saturating_mul(1000).min(clock::now_ms()),
            |time| time.ms,
        )
    }

    /// Names the members whose clocks are off. The value is the member's clock minus this node's clock.
    pub fn set_clock_skews(&self, skews_ms: BTreeMap<NodeId, i64>) {
        *lock(&self.arrivals.skews_ms) = skews_ms;
    }

    /// Returns this node's clock for a new commit, unless the stamp already shows the clock's time. A retry gets the
    /// same answer, and so produces the same commit.
    pub(super) fn own_commit_ms(&self, stamp: Stamp) -> Option<u64> {
        if !stamp.hlc.is_borrowed() {
            return None;
        }
        let mut times = lock(&self.arrivals.author_times);
        let now_ms = clock::now_ms().min(stamp.hlc.wall_ms());
        let ms = *times.entry(stamp).or_insert(now_ms);
        if times.len() > AUTHOR_TIMES_MAX {
            times.pop_first();
        }
        Some(ms)
    }

    /// Reads the clock, and records the commits that the view has gained.
    pub fn observe_arrivals(&self) {
        let mut observed = lock(&self.arrivals.observed);
        let view = self.view();
        let times = self.repo.commit_times();
        if view.heads.iter().map(|head| &head.id).eq(observed.iter()) {
            return times.update(|log| log.note_clock(clock::now_ms()));
        }
        // Even without details, the commits are recorded through the version vector.
        let commits = self.read_new_commits(&view).unwrap_or_else(|error| {
            tracing::warn!(volume = %self.name, %error, "cannot read the times of new commits");
            Vec::new()
        });
        let is_catching_up = self.arrivals.opened.elapsed() < CATCH_UP_TIME;
        let is_first = !times.read(ArrivalLog::has_commits);
        times.update(|log| log.record(&commits, &view.seen(), clock::now_ms(), is_catching_up));
        *observed = view.head_ids();

        // An empty log takes all commits for inherited ones, so a crash must not leave it empty.
        if is_first && let Err(error) = self.repo.save_commit_times() {
            tracing::warn!(volume = %self.name, %error, "cannot save the times of commits");
        }
    }

    /// Returns the commits of a view that have no time yet, in ascending stamp order.
    fn read_new_commits(&self, view: &View) -> VolumeResult<Vec<ArrivingCommit>> {
        let objs = &*view.stage;
        let times = self.repo.commit_times();
        let skews_ms = lock(&self.arrivals.skews_ms).clone();
        let mut walk = Ancestry::new(objs, view.head_ids(), AncestryOrder::DepthFirst);
        let mut stamps = HashMap::new();
        let mut found = Vec::new();
        while let Some(record) = walk.try_next()? {
            let stamp = record.head.stamp;
            stamps.insert(record.id, stamp);
            if times.read(|log| log.has(stamp.dot())) {
                walk.skip_parents();
            } else {
                let new = ArrivingCommit {
                    stamp,
                    parents: Vec::new(),
                    author_ms: commit::read_author_time(objs, &record)?,
                    skew_ms: skews_ms.get(&record.head.node).copied(),
                };
                found.push((new, record.frontier));
            }
        }
        found.sort_by_key(|(commit, _)| commit.stamp);
        let with_parents = |(new, frontier): (ArrivingCommit, Vec<Oid>)| ArrivingCommit {
            parents: frontier.iter().map(|id| stamps[id]).collect(),
            ..new
        };
        Ok(found.into_iter().map(with_parents).collect())
    }
}
