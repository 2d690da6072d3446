//! Tells which run of the node wrote each part of the event log.
//!
//! A node that is restored from a backup uses the positions after the backup a second time, so a
//! position alone does not identify an event. Each run therefore logs under a new random id, and a
//! cursor has the id of the run that wrote the entry before the cursor. Entries from before the first
//! listed run have the id of the log itself.
//!
//! Invariant: a pair of id and position never stands for two different entries. Pure logic.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::entry::{CursorError, EventCursor};
use super::segment::{push_frame, read_frame};

const MAGIC: &[u8; 8] = b"cellfsR1";

/// The runs of one log.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EventRuns {
    log: u32,
    /// The id of each run and the position of its first entry, oldest first.
    starts: Vec<(u32, u64)>,
}

impl EventRuns {
    pub(super) fn new(log: u32) -> Self {
        let starts = Vec::new();
        Self { log, starts }
    }

    /// Decodes the runs of a log. If the bytes are damaged, all entries get `spare_id`, which
    /// invalidates the earlier cursors.
    pub(super) fn decode(bytes: &[u8], log: u32, spare_id: u32) -> Self {
        let frame = read_frame::<Self>(bytes, MAGIC.len());
        match frame.filter(|_| bytes.starts_with(MAGIC)) {
            Some((runs, _)) if runs.log == log => runs,
            Some(_) => Self::new(log),
            None => Self {
                log,
                starts: vec![(spare_id, 0)],
            },
        }
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = MAGIC.to_vec();
        push_frame(&mut bytes, self)?;
        Ok(bytes)
    }

    /// Begins a run after the `retained` entries, and forgets the runs that no usable cursor names.
    pub(super) fn begin(&mut self, id: u32, retained: Range<u64>) {
        self.starts.retain(|(_, start)| *start < retained.end);
        let earlier = self
            .starts
            .partition_point(|(_, start)| *start < retained.start);
        self.starts.drain(..earlier.saturating_sub(1));
        self.starts.push((id, retained.end));
    }

    /// Returns the cursor that follows `position` entries.
    pub(super) fn cursor_at(&self, position: u64) -> EventCursor {
        let earlier = self.starts.partition_point(|(_, start)| *start < position);
        let writer = self.starts[..earlier].last();
        let run = writer.map_or(self.log, |(id, _)| *id);
        EventCursor { run, position }
    }

    /// Fails unless a reader can continue at a cursor without a gap.
    pub(super) fn check(
        &self,
        cursor: EventCursor,
        retained: Range<u64>,
    ) -> Result<(), CursorError> {
        let is_known =
            || cursor.run == self.log || self.starts.iter().any(|(run, _)| *run == cursor.run);
        if cursor.position < retained.start {
            Err(CursorError::Expired)
        } else if cursor.position <= retained.end && cursor == self.cursor_at(cursor.position) {
            Ok(())
        } else if is_known() {
            Err(CursorError::Rewound)
        } else {
            Err(CursorError::Foreign)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(runs: &EventRuns, run: u32, position: u64) -> Result<(), CursorError> {
        runs.check(EventCursor { run, position }, 0..50)
    }

    #[test]
    fn cursors_of_an_earlier_release_hold_up_to_the_upgrade() {
        let mut runs = EventRuns::new(7);
        runs.begin(8, 0..20);
        assert_eq!([0, 20].map(|at| check(&runs, 7, at)), [Ok(()); 2]);
        assert_eq!(check(&runs, 7, 21), Err(CursorError::Rewound));
        assert_eq!(check(&runs, 8, 21), Ok(()));
    }

    #[test]
    fn damaged_list_invalidates_cursors() {
        let mut runs = EventRuns::new(7);
        runs.begin(8, 0..20);
        let mut bytes = runs.encode().unwrap();
        assert_eq!(check(&EventRuns::decode(&bytes, 7, 9), 8, 30), Ok(()));
        *bytes.last_mut().unwrap() ^= 1;
        let damaged = EventRuns::decode(&bytes, 7, 9);
        assert!(check(&damaged, 8, 30).is_err() && check(&damaged, 7, 30).is_err());
    }

    #[test]
    fn list_keeps_only_the_runs_of_usable_cursors() {
        let mut runs = EventRuns::new(0);
        for (id, end) in [(1, 0), (2, 10), (3, 20), (4, 20), (5, 30)] {
            runs.begin(id, 0..end);
        }
        runs.begin(6, 20..40);
        assert_eq!(runs.starts, [(2, 10), (4, 20), (5, 30), (6, 40)]);
        assert_eq!(runs.cursor_at(20).run, 2);
    }
}
