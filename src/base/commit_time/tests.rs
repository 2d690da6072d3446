//! Tests of the dating of commits under wrong clocks.

use super::{ArrivalLog, ArrivingCommit, CommitTime};
use crate::id::BranchId;
use crate::stamp::Stamp;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const YEAR: u64 = 365 * DAY;
const START: u64 = 50 * YEAR;

/// A linear history, and the log of one node.
#[derive(Default)]
struct ObservedHistory {
    log: ArrivalLog,
    head: Option<Stamp>,
    undelivered: Vec<ArrivingCommit>,
    is_old_release: bool,
}

impl ObservedHistory {
    /// Makes a commit on a machine whose clock shows `clock_ms`.
    fn commit(&mut self, clock_ms: u64) -> Stamp {
        let before = self.head.unwrap_or_default();
        let stamp = Stamp {
            hlc: before.hlc.tick(clock_ms),
            branch: BranchId(1),
            seq: before.seq + 1,
        };
        self.undelivered.push(ArrivingCommit {
            stamp,
            parents: self.head.replace(stamp).into_iter().collect(),
            author_ms: (stamp.hlc.is_borrowed() && !self.is_old_release).then_some(clock_ms),
            skew_ms: None,
        });
        stamp
    }

    fn deliver(&mut self, now_ms: u64, is_catching_up: bool) {
        let commits = std::mem::take(&mut self.undelivered);
        self.log.record(&commits, &[], now_ms, is_catching_up);
    }

    /// Makes a commit that arrives at once.
    fn commit_live(&mut self, author_ms: u64, now_ms: u64) -> Stamp {
        let stamp = self.commit(author_ms);
        self.deliver(now_ms, false);
        stamp
    }

    fn restart(&mut self, now_ms: u64) {
        self.log.record_last_reading();
        for record in std::mem::take(&mut self.log).seal(0) {
            self.log.load(&record).unwrap();
        }
        self.log.note_clock(now_ms);
    }
}

#[test]
fn one_commit_from_the_future_moves_no_other_commit() {
    for is_old_release in [false, true] {
        let mut history = ObservedHistory {
            is_old_release,
            ..ObservedHistory::default()
        };
        let commits = [(0, 0), (1, 5 * YEAR), (2, 0), (3, 0)].map(|(day, error)| {
            let ms = START + day * DAY;
            (history.commit_live(ms + error, ms), ms)
        });
        // The times also hold once the wrong stamp is in the past.
        for year in 0..7 {
            history.restart(START + 4 * DAY + year * YEAR);
            for (stamp, ms) in commits {
                assert_eq!(history.log.time_of(stamp), CommitTime::exact(ms));
            }
        }
    }
}

#[test]
fn new_node_dates_a_wrong_commit_between_its_neighbours() {
    for wrong_ms in [START + 5 * YEAR, START - 25 * YEAR] {
        let mut history = ObservedHistory::default();
        let [_, wrong, next] = [START, wrong_ms, START + DAY].map(|ms| history.commit(ms));
        history.deliver(START + 9 * DAY, true);
        assert_eq!(history.log.time_of(next), CommitTime::exact(START + DAY));
        let time = history.log.time_of(wrong);
        assert_eq!((time.earliest_ms, time.ms), (START, START + DAY));
        let doubts = [START - 1, START + HOUR, START + DAY].map(|ms| time.is_in_doubt_at(ms));
        assert_eq!(doubts, [false, true, false]);
    }
}

#[test]
fn future_stamps_of_an_older_release_count_from_the_upgrade() {
    let mut history = ObservedHistory {
        is_old_release: true,
        ..ObservedHistory::default()
    };
    let [good, _, later] = [START, START + 5 * YEAR, START + DAY].map(|ms| history.commit(ms));
    history.deliver(START + 9 * DAY, true);
    history.restart(START + 50 * DAY);
    assert_eq!(history.log.time_of(good), CommitTime::exact(START));
    let time = history.log.time_of(later);
    assert_eq!(
        (time.earliest_ms, time.arrived_ms),
        (START, START + 9 * DAY)
    );
    assert!(!time.is_reliable);
}

#[test]
fn offline_commit_keeps_its_date_and_takes_effect_when_it_arrives() {
    let mut history = ObservedHistory::default();
    history.commit_live(START, START);
    let late = history.commit_live(START + DAY, START + 90 * DAY);
    let time = history.log.time_of(late);
    assert_eq!((time.ms, time.arrived_ms), (START + DAY, START + 90 * DAY));

    // The same claim is no offline commit if the author's clock is known to be behind.
    let skewed = history.commit(START + 2 * DAY);
    history.undelivered[0].skew_ms = Some(-89 * i64::try_from(DAY).unwrap());
    history.deliver(START + 91 * DAY, false);
    assert_eq!(history.log.time_of(skewed).ms, START + 91 * DAY);
}

#[test]
fn clock_that_was_set_back_for_good_leaves_later_commits_alone() {
    let mut history = ObservedHistory::default();
    history.commit_live(START, START);
    let wrong = history.commit_live(START + HOUR, START + HOUR);
    let mut later = Vec::new();
    for ms in (1..200).map(|minute| START + minute * MINUTE) {
        later.push((history.commit_live(ms, ms), ms));
    }
    assert_eq!(history.log.time_of(wrong).ms, START + MINUTE);
    for (stamp, ms) in later {
        assert_eq!(history.log.time_of(stamp), CommitTime::exact(ms));
    }
}

#[test]
fn reading_from_a_wrong_period_counts_from_the_end_of_that_period() {
    for wrong_ms in [START + 5 * YEAR, START - 25 * YEAR] {
        let mut history = ObservedHistory::default();
        history.restart(START);
        history.restart(wrong_ms);
        history.log.note_clock(wrong_ms + HOUR);
        history.restart(START + DAY);
        let correct = |ms| history.log.correct_reading(ms, START + 2 * DAY);
        assert_eq!(
            [correct(wrong_ms + MINUTE), correct(START)],
            [START + DAY, START]
        );
    }
}

#[test]
fn node_that_joined_with_a_clock_that_was_behind_recovers() {
    let mut history = ObservedHistory::default();
    let first = history.commit_live(START, START - 60 * DAY);
    let own = history.commit_live(START - 59 * DAY, START - 59 * DAY);
    history.restart(START + 2 * DAY);
    assert_eq!(history.log.time_of(first), CommitTime::exact(START));
    let time = history.log.time_of(own);
    assert_eq!(
        (time.earliest_ms, time.arrived_ms),
        (START, START + 2 * DAY)
    );
}

#[test]
fn ordinary_commits_share_an_entry() {
    let mut history = ObservedHistory::default();
    let stamps: Vec<_> = (START..START + 1000)
        .map(|ms| history.commit_live(ms, ms + 3))
        .collect();
    assert_eq!(history.log.time_of(stamps[7]), CommitTime::exact(START + 7));
    assert_eq!(history.log.seal(0).len(), 2);
}

#[test]
fn own_commits_are_never_dated_too_early_once_the_clock_is_right() {
    let mut repaired = 0;
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut history = ObservedHistory::default();
        let mut true_ms = START;
        let mut commits = vec![(history.commit_live(START, START), START, true)];
        for _ in 0..12 {
            true_ms += random.u64(MINUTE..9 * DAY);
            // A battery that is empty gives the same wrong time at each start.
            let wrong = [true_ms + 5 * YEAR, true_ms - 25 * YEAR, YEAR];
            let mut clock_ms = *wrong.get(random.usize(..6)).unwrap_or(&true_ms);
            history.restart(clock_ms);
            for _ in 0..random.usize(..4) {
                let pause_ms = random.u64(MINUTE..HOUR);
                true_ms += pause_ms;
                clock_ms += pause_ms;
                let stamp = history.commit_live(clock_ms, clock_ms);
                commits.push((stamp, true_ms, clock_ms == true_ms));
            }
        }
        history.restart(true_ms + HOUR);
        for (stamp, made_ms, was_right) in commits {
            let time = history.log.time_of(stamp);
            assert!(
                (time.earliest_ms..=time.arrived_ms).contains(&made_ms)
                    && time.arrived_ms <= true_ms + HOUR,
                "seed {seed}: {time:?} for {made_ms}"
            );
            assert!(!was_right || time == CommitTime::exact(made_ms), "{seed}");
            repaired += usize::from(!was_right);
        }
    }
    assert!(repaired > 1000, "{repaired}");
}
