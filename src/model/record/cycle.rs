//! Breaks directory cycles caused by concurrent moves (merge rule 8).
//!
//! The most recently moved directory of a cycle falls back to the next surviving location, then to
//! the location before the move, and finally to a conflict name in the root. Every run starts from
//! the latest locations, so the outcome depends only on the surviving dots. The cycles of a round
//! are disjoint and are broken together.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;

use crate::record::RecordResult;
use crate::record::draft::StateDraft;
use crate::record::fill::orphan_location;
use crate::record::model::{FileLocation, Record};

impl StateDraft<'_> {
    pub(crate) fn break_cycles(&mut self) -> RecordResult<()> {
        loop {
            let cycles = self.find_cycles()?;
            if cycles.is_empty() {
                return Ok(());
            }
            for cycle in cycles {
                if let Some((_, id)) = self.latest_placed(&cycle)? {
                    self.fall_back(id)?;
                }
            }
        }
    }

    /// Finds the cycles among the visible locations. Every cycle contains a moved directory.
    fn find_cycles(&self) -> RecordResult<Vec<Vec<FileId>>> {
        let mut done: BTreeSet<FileId> = BTreeSet::new();
        let mut cycles = Vec::new();
        for start in &self.moved {
            let (mut path, cycle_start) = self.walk_ancestors(*start, &done)?;
            done.extend(path.iter().copied());
            if let Some(at) = cycle_start {
                cycles.push(path.split_off(at));
            }
        }
        Ok(cycles)
    }

    /// Walks up from `start` to the root or to a directory in `done`. Returns the path and the
    /// start index of a cycle, if any.
    fn walk_ancestors(
        &self,
        start: FileId,
        done: &BTreeSet<FileId>,
    ) -> RecordResult<(Vec<FileId>, Option<usize>)> {
        let mut path: Vec<FileId> = Vec::new();
        let mut index: BTreeMap<FileId, usize> = BTreeMap::new();
        let mut at = start;
        while at != FileId::ROOT && !done.contains(&at) {
            if let Some(i) = index.get(&at) {
                return Ok((path, Some(*i)));
            }
            index.insert(at, path.len());
            path.push(at);
            match self.name_entry(at)? {
                Some(place) => at = place.parent,
                None => break,
            }
        }
        Ok((path, None))
    }

    fn fall_back(&mut self, id: FileId) -> RecordResult<()> {
        let Some(mut record) = self.record(id)? else {
            return Ok(());
        };
        let times = self.fallbacks.entry(id).or_insert(0);
        *times += 1;
        let place = fallback_location(&record, *times);
        let mut parents: BTreeSet<FileId> =
            record.name_entry().map(|p| p.parent).into_iter().collect();
        parents.extend(place.as_ref().map(|l| l.parent));
        record.derived.location = place.map(Box::new);
        self.displaced.insert(id);
        self.set(id, Some(record))?;
        self.keep_for_children(parents)
    }
}

/// Returns the location to use after `times` fallbacks.
fn fallback_location(record: &Record, times: usize) -> Option<FileLocation> {
    if let Some(next) = record.location.get(times) {
        return Some(next.clone());
    }
    let shown = record.visible_location()?;
    let Some(first) = record.location.first() else {
        return Some(orphan_location(record.id, shown.stamp, Some(shown)));
    };
    match &first.prev {
        Some((parent, name)) if times == record.location.len() => Some(FileLocation {
            stamp: first.stamp,
            parent: *parent,
            name: name.clone(),
            prev: None,
        }),
        _ => Some(orphan_location(record.id, first.stamp, Some(first))),
    }
}
