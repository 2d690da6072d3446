//! Merges the content of concurrent file versions (merge rule 10).
//!
//! Versions are folded in stamp order, using the driver selected by the merged tree's
//! `.gitattributes`. The base of a step is the recursive merge of the latest common ancestor
//! versions. If any step has no base or conflicts, the versions stay unmerged.
//!
//! The latest rules under which any of the versions was written apply (merge rule 16). The switch to
//! new rules writes no version, and so changes no result.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::format::MergeRules;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_storage::git::objects::{ObjectError, ObjectKind};

use crate::merge_drivers::MergeDriver;
use crate::record::draft::StateDraft;
use crate::record::merged_time::ContentMerge;
use crate::record::model::{FileKind, FileVersion, MergedText, Record};
use crate::record::{RecordResult, commit};

/// Maximum number of versions visited in the search for a merge base.
const STEPS_MAX: usize = 10_000;
/// Maximum number of recursively computed bases per merge.
const BASES_MAX: usize = 64;

/// Caches a driver's merge results by version set.
struct TextMergeMemo {
    driver: MergeDriver,
    results: HashMap<Vec<Dot>, Option<Oid>>,
}

impl StateDraft<'_> {
    /// Updates the derived merged content of a file.
    pub(crate) fn merge_text(&mut self, id: FileId) -> RecordResult<()> {
        let Some(mut record) = self.record(id)? else {
            return Ok(());
        };
        if !record.has_multiple_versions() {
            return Ok(());
        }
        let was = record.derived.text.take();
        let free = unmarked(&record);
        if free.windows(2).any(|pair| pair[0].blob != pair[1].blob) {
            record.derived.text = self.merge_versions(&record, free)?.map(Box::new);
        }
        if record.derived.text == was {
            return Ok(());
        }
        self.set(id, Some(record))
    }

    /// Merges `versions` with the file's driver. Returns `None` on conflict.
    fn merge_versions(
        &mut self,
        record: &Record,
        versions: Vec<FileVersion>,
    ) -> RecordResult<Option<MergedText>> {
        let dots: Vec<Dot> = versions.iter().map(|c| c.stamp.dot()).collect();
        let text = |blob, inputs_mtime| MergedText {
            blob,
            versions: dots.clone(),
            inputs_mtime,
        };
        let driver = self.driver_of(record)?;
        match &driver {
            // The result is one writer's content, and keeps that writer's time.
            MergeDriver::Lww => return Ok(versions.first().map(|v| text(v.blob, None))),
            MergeDriver::Binary => return Ok(None),
            MergeDriver::Unknown(name) => {
                tracing::warn!(driver = name, id = %record.id, "no such merge driver: all versions are kept");
                return Ok(None);
            }
            _ => {}
        }

        let mut memo = TextMergeMemo {
            driver,
            results: HashMap::new(),
        };
        let rules = self.rules_of(&versions)?;
        let Some(blob) = self.fold(record.id, versions, &mut memo)? else {
            return Ok(None);
        };

        let mut inputs = Vec::new();
        for state in std::iter::once(&self.base).chain(&self.merged_states) {
            inputs.extend(state.record(self.src, record.id)?);
        }
        let merge = ContentMerge {
            record,
            versions: &dots,
            inputs: &inputs,
            own: self.own,
            rules,
        };
        Ok(Some(text(blob, merge.inputs_mtime())))
    }

    /// Returns the rules by which `versions` merge.
    fn rules_of(&mut self, versions: &[FileVersion]) -> RecordResult<MergeRules> {
        let mut rules = MergeRules::V2;
        for version in versions {
            // A lookup can walk the history, and no version has later rules than the volume.
            if rules < self.dots.rules() {
                rules = rules.max(self.rules_at(version.stamp.dot())?);
            }
        }
        Ok(rules)
    }

    /// Merges `versions` pairwise. The list must be sorted latest first.
    fn fold(
        &mut self,
        id: FileId,
        versions: Vec<FileVersion>,
        memo: &mut TextMergeMemo,
    ) -> RecordResult<Option<Oid>> {
        if versions.iter().any(|v| v.kind != FileKind::File) {
            return Ok(None);
        }
        let key: Vec<Dot> = versions.iter().map(|v| v.stamp.dot()).collect();
        if let Some(known) = memo.results.get(&key) {
            return Ok(*known);
        }

        // Peers can send an overly complex or cyclic history, so bound the recursion.
        if memo.results.len() >= BASES_MAX {
            return Ok(None);
        }
        memo.results.insert(key.clone(), None);
        let merged = match self.fold_uncached(id, versions, memo)? {
            None => self.earlier_result(id, &key)?,
            merged => merged,
        };
        memo.results.insert(key, merged);
        Ok(merged)
    }

    /// Returns the text that an input state or a cut point has for the same versions. A file thus
    /// stays merged when a cut or a purge removes the base.
    fn earlier_result(&self, id: FileId, versions: &[Dot]) -> RecordResult<Option<Oid>> {
        let Some(removals) = self.dots.removals()? else {
            return Ok(None);
        };
        let mut states = [&[self.base][..], &self.merged_states].concat();
        for point in &removals.points {
            states.push(commit::state_of(self.src.objs, &point.commit)?);
        }
        for state in states {
            if let Some(text) = state
                .record(self.src, id)?
                .and_then(|record| record.derived.text)
                && text.versions == versions
                && !removals.objects.blobs.contains(&text.blob)
            {
                return Ok(Some(text.blob));
            }
        }
        Ok(None)
    }

    fn fold_uncached(
        &mut self,
        id: FileId,
        versions: Vec<FileVersion>,
        memo: &mut TextMergeMemo,
    ) -> RecordResult<Option<Oid>> {
        if let [only] = versions.as_slice() {
            return Ok(Some(only.blob));
        }
        let rules = self.rules_of(&versions)?;
        let mut earliest_first = versions.into_iter().rev();
        let Some(first) = earliest_first.next() else {
            return Ok(None);
        };
        let mut merged = first.blob;
        let mut folded = vec![first];
        for next in earliest_first {
            let bases = self.merge_bases(id, &folded, &next)?;
            if !bases.is_empty()
                && let Some(base) = self.fold(id, bases, memo)?
                && let Some(blob) =
                    self.merge_bytes(&memo.driver, rules, [merged, base, next.blob])?
            {
                merged = blob;
                folded.push(next);
            } else {
                return Ok(None);
            }
        }
        Ok(Some(merged))
    }

    /// Returns the latest common ancestors of `next` and any of `others`, latest first.
    fn merge_bases(
        &mut self,
        id: FileId,
        others: &[FileVersion],
        next: &FileVersion,
    ) -> RecordResult<Vec<FileVersion>> {
        let mut todo: BTreeMap<Stamp, (FileVersion, MergeBaseFlags)> = BTreeMap::new();
        let starts = others.iter().map(|c| (c, FROM_OTHERS));
        for (c, mark) in starts.chain([(next, FROM_NEXT)]) {
            todo.entry(c.stamp).or_insert_with(|| (c.clone(), 0)).1 |= mark;
        }

        let mut found = Vec::new();
        for _ in 0..STEPS_MAX {
            if todo.values().all(|(_, seen)| seen & BELOW_BASE != 0) {
                return Ok(found);
            }
            // Stamp order respects causality, so descendants are popped before ancestors.
            let Some((_, (content, mut seen))) = todo.pop_last() else {
                return Ok(found);
            };
            if seen == FROM_OTHERS | FROM_NEXT {
                found.push(content.clone());
                seen |= BELOW_BASE;
            }
            for dot in &content.replaces {
                if let Some(before) = self.version_at(id, *dot)? {
                    todo.entry(before.stamp).or_insert((before, 0)).1 |= seen;
                }
            }
        }
        Ok(Vec::new())
    }

    fn version_at(&mut self, id: FileId, dot: Dot) -> RecordResult<Option<FileVersion>> {
        let then = self.record_at(dot, id)?;
        Ok(then.and_then(|r| r.content.into_iter().find(|c| c.stamp.dot() == dot)))
    }

    fn merge_bytes(
        &self,
        driver: &MergeDriver,
        rules: MergeRules,
        [a, base, b]: [Oid; 3],
    ) -> RecordResult<Option<Oid>> {
        // The result must not depend on whether this node has erased the content yet.
        let purged = self
            .dots
            .removals()?
            .map(|removals| &removals.objects.blobs);
        if purged.is_some_and(|purged| [a, base, b].iter().any(|id| purged.contains(id))) {
            return Ok(None);
        }
        let objs = self.src.objs;
        let get = |id| objs.get(&id, ObjectKind::Blob);
        let inputs = get(a).and_then(|a| Ok([a, get(base)?, get(b)?]));
        let [a, base, b] = match inputs {
            // The heads of an earlier merge do not know a later purge.
            Err(ObjectError::Purged(_)) => return Ok(None),
            inputs => inputs?,
        };
        let Some(merged) = driver.merge_under(rules, &a, &base, &b) else {
            return Ok(None);
        };
        Ok(Some(objs.put(ObjectKind::Blob, merged)?))
    }
}

type MergeBaseFlags = u8;
const FROM_OTHERS: MergeBaseFlags = 1;
const FROM_NEXT: MergeBaseFlags = 2;
const BELOW_BASE: MergeBaseFlags = 4;

/// Returns the versions not marked as conflict copies at the visible location. Returns every
/// version for a file with only hard links.
fn unmarked(record: &Record) -> Vec<FileVersion> {
    let at = record.location_dot();
    let is_free = |c: &&FileVersion| at.is_none_or(|at| !c.copy_at.contains(&at));
    let shown = record.visible_versions();
    shown.iter().filter(is_free).cloned().collect()
}
