//! Finds the periods in which this node's own clock was wrong, from the order of its readings.
//!
//! Time never runs backwards, so a step back proves that the readings on one side were wrong. The
//! later readings were wrong if the clock afterwards jumped forward again. Otherwise the earlier
//! readings were wrong.
//!
//! Invariant: the latest reading counts as right, and no reading is ever changed. A verdict that
//! rests on a wrong clock is therefore revised once the clock is set right. Pure.

use std::ops::Range;

/// A smaller step back is an ordinary adjustment.
const STEP_MS: u64 = 2_000;
/// A machine is rarely off for this long, so a larger step forward needs confirmation.
const LEAP_MS: u64 = 365 * 86_400_000;

/// The true time of a reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadingBounds {
    pub(super) earliest_ms: u64,
    pub(super) latest_ms: u64,
    pub(super) is_right: bool,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct ClockReadings {
    values: Vec<u64>,
    /// The positions of the readings that follow a step back.
    steps: Vec<usize>,
    /// The positions of the wrong readings, in ascending order.
    wrong: Vec<Range<usize>>,
    /// The reading that followed the latest leap.
    leap_ms: Option<u64>,
}

impl ClockReadings {
    pub(super) fn value(&self, at: usize) -> u64 {
        self.values[at]
    }

    pub(super) fn last(&self) -> Option<u64> {
        self.values.last().copied()
    }

    pub(super) fn leap_ms(&self) -> Option<u64> {
        self.leap_ms
    }

    /// Returns whether two consecutive readings can change a verdict, or are a leap.
    pub(super) fn is_notable(&self, from_ms: u64, to_ms: u64) -> bool {
        to_ms.saturating_add(STEP_MS) < from_ms
            || to_ms > from_ms.saturating_add(LEAP_MS)
            || self
                .setbacks(self.values.len(), from_ms, to_ms)
                .next()
                .is_some()
    }

    /// Adds a reading. The reading of another node's clock is no leap of this node's clock.
    pub(super) fn push(&mut self, ms: u64, is_own: bool) {
        let last_ms = self.last().unwrap_or(ms);
        let is_notable = self.is_notable(last_ms, ms);
        if ms.saturating_add(STEP_MS) < last_ms {
            self.steps.push(self.values.len());
        } else if is_own && ms > last_ms.saturating_add(LEAP_MS) {
            self.leap_ms = Some(ms);
        }
        self.values.push(ms);
        if is_notable {
            self.find_wrong_readings();
        }
    }

    /// Replaces the last reading by a later one, where the step between them is not notable.
    pub(super) fn advance_last(&mut self, ms: u64) {
        if let Some(last) = self.values.last_mut() {
            *last = ms.max(*last);
        }
    }

    /// Lists the steps back, before position `end`, from a reading between two times. Each item is
    /// the size of the step.
    fn setbacks(&self, end: usize, from_ms: u64, to_ms: u64) -> impl Iterator<Item = u64> {
        let starts = std::iter::once(&0).chain(&self.steps);
        let runs = starts
            .zip(&self.steps)
            .take_while(move |(_, step)| **step <= end);
        runs.filter_map(move |(start, step)| {
            let run = &self.values[*start..*step];
            let reached = run.partition_point(|ms| *ms <= to_ms.saturating_add(STEP_MS));
            let peak_ms = *run[..reached].last()?;
            (peak_ms > from_ms.saturating_add(STEP_MS))
                .then(|| peak_ms.saturating_sub(self.values[*step]))
        })
    }

    fn find_wrong_readings(&mut self) {
        let mut wrong = Vec::<Range<usize>>::new();
        let mut next_ms = self.last().unwrap_or(0);
        for (at, &ms) in self.values.iter().enumerate().rev() {
            let was_ahead = ms > next_ms.saturating_add(STEP_MS);
            // A clock that ran through the earlier readings by itself had been set back correctly.
            let jump_ms = next_ms.saturating_sub(ms);
            let was_behind = self
                .setbacks(at, ms, next_ms)
                .any(|setback| setback / 2 <= jump_ms);
            match wrong.last_mut() {
                _ if !was_ahead && !was_behind => next_ms = ms.min(next_ms),
                Some(range) if range.start == at + 1 => range.start = at,
                _ => wrong.push(at..at + 1),
            }
        }
        wrong.reverse();
        self.wrong = wrong;
    }

    fn bounds_of_wrong(&self, range: &Range<usize>) -> ReadingBounds {
        let latest_ms = self.values[range.end];
        let before = range.start.checked_sub(1);
        ReadingBounds {
            earliest_ms: before.map_or(0, |at| self.values[at]).min(latest_ms),
            latest_ms,
            is_right: false,
        }
    }

    pub(super) fn bounds(&self, at: usize) -> ReadingBounds {
        match self
            .wrong
            .get(self.wrong.partition_point(|range| range.end <= at))
        {
            Some(range) if range.contains(&at) => self.bounds_of_wrong(range),
            _ => ReadingBounds {
                earliest_ms: self.values[at],
                latest_ms: self.values[at],
                is_right: true,
            },
        }
    }

    /// Returns the latest true time at which the clock can have shown `ms`.
    pub(super) fn correct(&self, ms: u64, now_ms: u64) -> u64 {
        let showed_it = |range: &&Range<usize>| {
            let values = &self.values[(*range).clone()];
            values.iter().any(|value| *value <= ms) && values.iter().any(|value| *value >= ms)
        };
        let periods = self.wrong.iter().filter(showed_it);
        let ends = periods.map(|range| self.bounds_of_wrong(range).latest_ms);
        let latest = ends.chain((ms <= now_ms).then_some(ms)).max();
        latest.unwrap_or(ms)
    }
}
