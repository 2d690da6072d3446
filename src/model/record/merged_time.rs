//! Gives merged content a modification time that none of its inputs had (merge rule 17).
//!
//! An editor compares times to learn whether a file has changed. With the time of the later writer,
//! an editor on that node would overwrite the other node's edit without a question.
//!
//! Invariant: the time follows from the merged records alone. Pure. Threads: any.

use cellfs_base::format::MergeRules;
use cellfs_base::id::Oid;
use cellfs_base::stamp::{Dot, Stamp};

use crate::record::model::{MergedText, Record};

const SECOND_NS: i64 = 1_000_000_000;

/// Returns the modification time of a version whose writer has set none.
pub(crate) fn default_mtime(written: Stamp) -> i64 {
    let ms = i64::try_from(written.hlc.wall_ms()).unwrap_or(0);
    ms.saturating_mul(1_000_000)
}

impl MergedText {
    /// Returns the modification time of the content, if it has one of its own.
    ///
    /// Each version adds a second, so a late version with an early time changes the result too.
    /// Two seconds also exceed what some editors tolerate. The fraction comes from the content, and
    /// tells merges of equally many versions apart.
    #[must_use]
    pub fn mtime(&self) -> Option<i64> {
        let count = i64::try_from(self.versions.len()).ok()?;
        let seconds = self.inputs_mtime?.div_euclid(SECOND_NS) + count;
        let digits = self.blob.as_slice().iter().take(3);
        let fraction = digits.fold(0, |sum, byte| sum * 256 + i64::from(*byte));
        Some(seconds.saturating_mul(SECOND_NS).saturating_add(fraction))
    }
}

impl Record {
    /// Returns the time of the merged content, if that content is `blob` and has a time of its own.
    pub(crate) fn merged_mtime(&self, blob: Oid) -> Option<i64> {
        let text = self.derived.text.as_ref()?;
        text.mtime().filter(|_| text.blob == blob)
    }

    /// Returns the time that the record contributes to a merge of `versions`.
    fn input_mtime(&self, versions: &[Dot]) -> Option<i64> {
        let mut own = self.content.iter().map(|version| version.stamp);
        let latest = own.find(|stamp| versions.contains(&stamp.dot()))?;
        let set = self.fields.mtime.map(|field| field.value);
        let shown = set.unwrap_or_else(|| default_mtime(latest));
        let merged = self.derived.text.as_ref();
        Some(shown).max(merged.and_then(|text| text.inputs_mtime))
    }
}

/// A merge of the content of one file.
pub(super) struct ContentMerge<'a> {
    /// The record after the join or the change.
    pub(super) record: &'a Record,
    /// The merged versions, latest first.
    pub(super) versions: &'a [Dot],
    /// The file's records in the joined heads, or in the state before the change.
    pub(super) inputs: &'a [Record],
    /// The commit under construction, if any.
    pub(super) own: Option<Dot>,
    pub(super) rules: MergeRules,
}

impl ContentMerge<'_> {
    /// Returns the value of [`MergedText::inputs_mtime`].
    pub(super) fn inputs_mtime(&self) -> Option<i64> {
        if self.rules == MergeRules::V2 || self.inputs.iter().any(|input| self.keeps_field(input)) {
            return None;
        }
        let all = self.inputs.iter().chain([self.record]);
        all.filter_map(|input| input.input_mtime(self.versions))
            .max()
    }

    /// Returns whether `input` has this merge already, and the field `mtime` applies to it.
    fn keeps_field(&self, input: &Record) -> bool {
        let text = input.derived.text.as_ref();
        let Some(text) = text.filter(|text| text.versions == self.versions) else {
            return false;
        };
        let field = self.record.fields.mtime;
        let setter = field.map(|field| field.stamp.dot());
        // The time that comes with a write belongs to an input.
        let is_set_now =
            setter.is_some_and(|dot| self.own == Some(dot) && !self.versions.contains(&dot));
        is_set_now || (text.inputs_mtime.is_none() && input.fields.mtime == field)
    }
}
