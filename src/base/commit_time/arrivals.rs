//! This node's record of when it first had each commit, and the dating of commits from that record.
//!
//! An entry holds observations and no verdict, because the node's own clock may be the wrong one.
//! One entry stands for a run of commits on a branch. Pure.

use std::collections::{BTreeMap, HashMap};

use super::CommitTime;
use super::readings::ClockReadings;
use crate::id::BranchId;
use crate::stamp::{Dot, Stamp};

/// The size of an encoded entry.
pub const ARRIVAL_BYTES: usize = 50;
/// Clocks that differ by less than this agree.
const TOLERANCE_MS: u64 = 60_000;
/// A commit that arrives this soon after its stamp took effect at its stamp.
const PROMPT_MS: u64 = 1_000;

/// The first commit of a history casts doubt on this node's clock if it is dated this much later.
const FIRST_COMMIT_DOUBT_MS: u64 = 86_400_000;
/// The same for any other commit.
const ANY_COMMIT_DOUBT_MS: u64 = 2 * 365 * 86_400_000;

/// A step forward by more than this is a *gap*: the machine was off, or its clock is wrong.
const GAP_MS: u64 = 86_400_000;

/// A commit that this node has not had before.
#[derive(Clone, Debug, Default)]
pub struct ArrivingCommit {
    /// The commit's stamp.
    pub stamp: Stamp,
    /// The stamps of the parents that the node has.
    pub parents: Vec<Stamp>,
    /// The author's clock, if the commit states it apart from the stamp.
    pub author_ms: Option<u64>,
    /// The author's clock minus this node's clock, if the two are known to differ.
    pub skew_ms: Option<i64>,
}

/// What a commit says about its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeClaim {
    /// The stamp is a reading of the author's clock.
    Stamp,
    /// The stamp only exceeds an earlier stamp. The commit says no more than that.
    Borrowed,
    /// The author's clock showed this time.
    Stated(u64),
}

/// The circumstances of an arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrivalKind {
    /// The history that the node had when the log began: after an upgrade, or its first download.
    Inherited,
    /// Just after a start, so the commit can be as old as the node's absence.
    CatchingUp,
    Running,
    /// Within [`PROMPT_MS`] after the stamp.
    Prompt,
    /// Just made, by an author whose clock is known to differ. An entry without commits has the
    /// reading of such a clock.
    Skewed,
}

/// The commits of a branch after the previous entry of that branch, up to `last`.
#[derive(Clone, Copy, Debug)]
struct ArrivalEntry {
    /// The default value marks an entry that holds only a reading of the clock.
    last: Dot,
    claim: TimeClaim,
    kind: ArrivalKind,
    /// The latest plausible time of an ancestor.
    floor_ms: u64,
    /// The earliest plausible time of a descendant that arrived at the same moment.
    ceiling_ms: u64,
}

impl ArrivalEntry {
    const READING: Self = Self {
        last: Dot {
            branch: BranchId(0),
            seq: 0,
        },
        claim: TimeClaim::Stamp,
        kind: ArrivalKind::Running,
        floor_ms: 0,
        ceiling_ms: u64::MAX,
    };

    fn claimed_ms(&self, stamp: Stamp) -> u64 {
        match self.claim {
            TimeClaim::Stated(ms) => ms,
            TimeClaim::Stamp | TimeClaim::Borrowed => stamp.hlc.wall_ms(),
        }
    }
}

fn is_gap(from_ms: u64, to_ms: u64) -> bool {
    to_ms > from_ms.saturating_add(GAP_MS)
}

fn is_plausible(claimed_ms: u64, floor_ms: u64, arrived_ms: u64) -> bool {
    floor_ms <= claimed_ms.saturating_add(TOLERANCE_MS)
        && claimed_ms <= arrived_ms.saturating_add(TOLERANCE_MS)
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct ArrivalLog {
    entries: Vec<ArrivalEntry>,
    /// The node's clock at each entry.
    readings: ClockReadings,
    /// The positions of each branch's entries.
    branches: BTreeMap<BranchId, Vec<usize>>,
    /// The latest reading of this run, which may have no entry.
    clock_ms: Option<u64>,
    /// The reading that followed the latest gap.
    gap_end_ms: Option<u64>,
    /// Whether this run has recorded the reading of another clock.
    has_foreign_reading: bool,
    /// This many entries are on their way to the disk, and cannot change.
    sealed: usize,
}

impl ArrivalLog {
    /// Returns whether the log has an entry for a commit.
    #[must_use]
    pub fn has(&self, dot: Dot) -> bool {
        dot.seq <= self.last_seq(dot.branch)
    }

    /// Returns whether the log has an entry for any commit.
    #[must_use]
    pub fn has_commits(&self) -> bool {
        !self.branches.is_empty()
    }

    fn last_seq(&self, branch: BranchId) -> u64 {
        let last = self.branches.get(&branch).and_then(|all| all.last());
        last.map_or(0, |at| self.entries[*at].last.seq)
    }

    fn push(&mut self, entry: ArrivalEntry, clock_ms: u64) {
        if entry.last.seq > 0 {
            let positions = self.branches.entry(entry.last.branch).or_default();
            positions.push(self.entries.len());
        }
        self.entries.push(entry);
        let is_own = entry.last.seq > 0 || entry.kind != ArrivalKind::Skewed;
        // The time between two commits says nothing about the clock.
        if is_own
            && entry.last.seq == 0
            && self
                .readings
                .last()
                .is_some_and(|last| is_gap(last, clock_ms))
        {
            self.gap_end_ms = Some(clock_ms);
        }
        self.readings.push(clock_ms, is_own);
    }

    /// Takes a reading of the clock. Only the first reading of a run and steps get an entry.
    pub fn note_clock(&mut self, now_ms: u64) {
        if self
            .clock_ms
            .is_none_or(|before| is_gap(before, now_ms) || self.readings.is_notable(before, now_ms))
        {
            self.record_last_reading();
            self.push(ArrivalEntry::READING, now_ms);
        }
        self.clock_ms = Some(now_ms);
    }

    /// Gives the latest reading an entry, as at the end of a run.
    pub fn record_last_reading(&mut self) {
        if let Some(ms) = self.clock_ms.filter(|ms| Some(*ms) != self.readings.last()) {
            self.push(ArrivalEntry::READING, ms);
        }
    }

    /// Returns the first reading after the clock last moved forward by more than a year.
    #[must_use]
    pub fn leap_ms(&self) -> Option<u64> {
        self.readings.leap_ms()
    }

    /// Returns the first reading after the clock last moved forward by more than a day.
    #[must_use]
    pub fn gap_end_ms(&self) -> Option<u64> {
        self.gap_end_ms
    }

    /// Returns the latest true time at which this node's clock can have shown `reading_ms`.
    #[must_use]
    pub fn correct_reading(&self, reading_ms: u64, now_ms: u64) -> u64 {
        self.readings.correct(reading_ms, now_ms)
    }

    /// Records the commits by which the view has grown, in ascending stamp order. `seen` is the
    /// view's version vector, which also covers commits that a cut has removed.
    pub fn record(
        &mut self,
        commits: &[ArrivingCommit],
        seen: &[(BranchId, u64)],
        now_ms: u64,
        is_catching_up: bool,
    ) {
        self.note_clock(now_ms);
        let kind = match (self.branches.is_empty(), is_catching_up) {
            (true, _) => ArrivalKind::Inherited,
            (false, true) => ArrivalKind::CatchingUp,
            (false, false) => ArrivalKind::Running,
        };
        let unread = |branch, seq| ArrivalEntry {
            last: Dot { branch, seq },
            kind,
            ..ArrivalEntry::READING
        };
        self.note_later_clock(commits, now_ms);
        let batch_start = self.entries.len();
        for (commit, entry) in commits.iter().zip(self.describe(commits, kind, now_ms)) {
            let Dot { branch, seq } = entry.last;
            if seq > self.last_seq(branch) + 1 {
                self.push(unread(branch, seq - 1), now_ms);
            }
            if !self.has(entry.last) && !self.extend_entry(commit.stamp, entry, batch_start, now_ms)
            {
                self.push(entry, now_ms);
            }
        }
        for &(branch, seq) in seen {
            if seq > self.last_seq(branch) {
                self.push(unread(branch, seq), now_ms);
            }
        }
    }

    /// Records the clock of an author that is far ahead of this node's clock. A node that has had a
    /// wrong clock from its first start has no other evidence when its clock is set right.
    fn note_later_clock(&mut self, commits: &[ArrivingCommit], now_ms: u64) {
        let mut clocks = commits.iter().filter_map(|commit| {
            let hlc = commit.stamp.hlc;
            commit
                .author_ms
                .or_else(|| (!hlc.is_borrowed()).then(|| hlc.wall_ms()))
        });
        let first = clocks.clone().next().filter(|_| self.branches.is_empty());
        let later = first
            .filter(|ms| ms.saturating_sub(now_ms) > FIRST_COMMIT_DOUBT_MS)
            .or_else(|| clocks.find(|ms| ms.saturating_sub(now_ms) > ANY_COMMIT_DOUBT_MS));
        if let Some(ms) = later.filter(|_| !self.has_foreign_reading) {
            self.has_foreign_reading = true;
            let foreign = ArrivalEntry {
                kind: ArrivalKind::Skewed,
                ..ArrivalEntry::READING
            };
            self.push(foreign, ms);
            self.push(ArrivalEntry::READING, now_ms);
        }
    }

    /// Returns an entry for each commit.
    fn describe(
        &self,
        commits: &[ArrivingCommit],
        kind: ArrivalKind,
        now_ms: u64,
    ) -> Vec<ArrivalEntry> {
        let mut entries = Vec::with_capacity(commits.len());
        let mut floors = HashMap::<Stamp, u64>::new();
        for commit in commits {
            let floor_of = |parent: &Stamp| {
                let known = || self.time_of(*parent).earliest_ms;
                floors.get(parent).copied().unwrap_or_else(known)
            };
            let mut entry = ArrivalEntry {
                last: commit.stamp.dot(),
                claim: match commit.author_ms {
                    Some(ms) => TimeClaim::Stated(ms),
                    None if commit.stamp.hlc.is_borrowed() => TimeClaim::Borrowed,
                    None => TimeClaim::Stamp,
                },
                kind,
                floor_ms: commit.parents.iter().map(floor_of).max().unwrap_or(0),
                ceiling_ms: u64::MAX,
            };
            let claimed_ms = entry.claimed_ms(commit.stamp);
            let is_authors_present =
                |skew| claimed_ms.abs_diff(now_ms.saturating_add_signed(skew)) <= TOLERANCE_MS;
            let is_prompt = now_ms
                .checked_sub(claimed_ms)
                .is_some_and(|ms| ms <= PROMPT_MS);
            if commit.skew_ms.is_some_and(is_authors_present) {
                entry.kind = ArrivalKind::Skewed;
            } else if is_prompt && entry.claim == TimeClaim::Stamp {
                entry.kind = ArrivalKind::Prompt;
            }
            let own_floor_ms = if is_plausible(claimed_ms, entry.floor_ms, now_ms) {
                claimed_ms.min(now_ms).max(entry.floor_ms)
            } else {
                entry.floor_ms
            };
            floors.insert(commit.stamp, own_floor_ms);
            entries.push(entry);
        }

        let mut ceilings = HashMap::<Stamp, u64>::new();
        for (commit, entry) in commits.iter().zip(&mut entries).rev() {
            entry.ceiling_ms = ceilings.remove(&commit.stamp).unwrap_or(u64::MAX);
            let claimed_ms = entry.claimed_ms(commit.stamp);
            let is_dated = entry.claim != TimeClaim::Borrowed
                && entry.kind != ArrivalKind::Skewed
                && is_plausible(claimed_ms, entry.floor_ms, now_ms);
            let own_ceiling_ms = if is_dated {
                claimed_ms.max(entry.floor_ms).min(entry.ceiling_ms)
            } else {
                entry.ceiling_ms
            };
            for parent in &commit.parents {
                let ceiling_ms = ceilings.entry(*parent).or_insert(u64::MAX);
                *ceiling_ms = own_ceiling_ms.min(*ceiling_ms);
            }
        }
        entries
    }

    /// Adds a commit to the last entry of its branch, if that changes no time by more than a second.
    fn extend_entry(
        &mut self,
        stamp: Stamp,
        new: ArrivalEntry,
        batch_start: usize,
        now_ms: u64,
    ) -> bool {
        let positions = self.branches.get(&new.last.branch);
        let Some(&at) = positions.and_then(|all| all.last()) else {
            return false;
        };
        let old = self.entries[at];
        let is_last = at >= self.sealed && at + 1 == self.entries.len();
        let is_same_moment = at >= batch_start
            || is_last
                && (new.kind == ArrivalKind::Prompt
                    || self.readings.value(at) / 1000 == now_ms / 1000);
        let is_same_claim = match (old.claim, new.claim) {
            (TimeClaim::Stated(a), TimeClaim::Stated(b)) => a / 1000 == b / 1000,
            // The bounds of a commit that is dated by its stamp matter only if the stamp is wrong.
            (TimeClaim::Stamp, TimeClaim::Stamp) => stamp.hlc.wall_ms() <= now_ms,
            (a, b) => a == b && old.ceiling_ms == new.ceiling_ms,
        };
        let fits = is_same_moment && is_same_claim && old.kind == new.kind;
        if fits {
            self.entries[at] = ArrivalEntry {
                floor_ms: old.floor_ms,
                ..new
            };
            if at < batch_start {
                self.readings.advance_last(now_ms);
            }
        }
        fits
    }

    /// Dates a commit. A commit without an entry has the time of its stamp.
    pub(super) fn time_of(&self, stamp: Stamp) -> CommitTime {
        let positions = self.branches.get(&stamp.branch);
        let found = positions.and_then(|all| {
            all.get(all.partition_point(|at| self.entries[*at].last.seq < stamp.seq))
        });
        let Some(&at) = found else {
            return CommitTime::exact(stamp.hlc.wall_ms());
        };
        let entry = &self.entries[at];
        let arrival = self.readings.bounds(at);
        let claimed_ms = entry.claimed_ms(stamp);
        let arrived_ms = arrival.latest_ms;
        // A claim that agrees with a wrong reading is wrong as well. The node's own commits are such.
        let shares_wrong_clock = !arrival.is_right
            && (entry.kind == ArrivalKind::Prompt
                || claimed_ms.abs_diff(self.readings.value(at)) <= TOLERANCE_MS);
        // A floor after the arrival is the date of an ancestor by the wrong clock, so the commit is of that period too.
        let has_plausible_floor = is_plausible(entry.floor_ms, 0, arrived_ms);
        let is_of_wrong_period = shares_wrong_clock || !arrival.is_right && !has_plausible_floor;
        let floors = [
            has_plausible_floor.then_some(entry.floor_ms),
            is_of_wrong_period.then_some(arrival.earliest_ms),
        ];
        let floor_ms = floors
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(0)
            .min(arrived_ms);
        let latest_ms = if entry.ceiling_ms < floor_ms {
            arrived_ms
        } else {
            entry.ceiling_ms.min(arrived_ms)
        };
        let is_credible = !shares_wrong_clock && is_plausible(claimed_ms, floor_ms, arrived_ms);
        let was_watched = arrival.is_right && entry.kind == ArrivalKind::Running;
        let ms = claimed_ms.clamp(floor_ms, arrived_ms);
        let mut time = match entry.claim {
            _ if arrival.is_right && entry.kind == ArrivalKind::Skewed => {
                CommitTime::exact(arrived_ms)
            }
            TimeClaim::Stamp | TimeClaim::Stated(_) if is_credible => CommitTime::exact(ms),
            // The author's clock was behind the stamp, by an unknown amount.
            TimeClaim::Borrowed
                if is_credible
                    && !(was_watched
                        && entry.ceiling_ms == u64::MAX
                        && arrived_ms - ms > TOLERANCE_MS) =>
            {
                CommitTime {
                    latest_ms: latest_ms.max(ms),
                    ..CommitTime::exact(ms)
                }
            }
            _ if was_watched => CommitTime::exact(latest_ms),
            _ => CommitTime {
                earliest_ms: floor_ms,
                is_reliable: false,
                ..CommitTime::exact(latest_ms)
            },
        };
        time.arrived_ms = match entry.kind {
            ArrivalKind::Inherited | ArrivalKind::Prompt => time.latest_ms,
            _ => arrived_ms,
        };
        time
    }

    /// Encodes the entries from position `from` on. No entry changes afterwards.
    pub fn seal(&mut self, from: usize) -> Vec<[u8; ARRIVAL_BYTES]> {
        self.sealed = self.entries.len();
        let encode = |at: usize| {
            let entry = &self.entries[at];
            let (claim, stated_ms) = match entry.claim {
                TimeClaim::Stamp => (0, 0),
                TimeClaim::Borrowed => (1, 0),
                TimeClaim::Stated(ms) => (2, ms),
            };
            let numbers = [
                entry.last.branch.0,
                entry.last.seq,
                self.readings.value(at),
                stated_ms,
                entry.floor_ms,
                entry.ceiling_ms,
            ];
            let mut record = [0; ARRIVAL_BYTES];
            record[..2].copy_from_slice(&[claim, entry.kind as u8]);
            record[2..].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
            record
        };
        (from..self.sealed).map(encode).collect()
    }

    /// Appends an entry that [`Self::seal`] has encoded. Returns `None` for an invalid record.
    pub fn load(&mut self, record: &[u8; ARRIVAL_BYTES]) -> Option<()> {
        use ArrivalKind::{CatchingUp, Inherited, Prompt, Running, Skewed};
        let ([claim, kind], numbers) = record.split_first_chunk::<2>()?;
        let numbers: [[u8; 8]; 6] = numbers.as_chunks::<8>().0.try_into().ok()?;
        let [branch, seq, clock_ms, stated_ms, floor_ms, ceiling_ms] =
            numbers.map(u64::from_le_bytes);
        let claims = [
            TimeClaim::Stamp,
            TimeClaim::Borrowed,
            TimeClaim::Stated(stated_ms),
        ];
        let entry = ArrivalEntry {
            last: Dot {
                branch: BranchId(branch),
                seq,
            },
            claim: *claims.get(usize::from(*claim))?,
            kind: *[Inherited, CatchingUp, Running, Prompt, Skewed].get(usize::from(*kind))?,
            floor_ms,
            ceiling_ms,
        };
        self.push(entry, clock_ms);
        self.sealed = self.entries.len();
        Some(())
    }
}
