//! Three-way merge of sequences. Unlike the line merge, it combines changes of neighbouring elements.
//!
//! A caller turns its elements into tokens, and must check that the result makes sense.

use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Range;

use gix_diff::blob::{Algorithm, Diff, Token};

/// Numbers values in the order of their first use.
pub(super) struct TokenTable<T> {
    tokens: HashMap<T, Token>,
    values: Vec<T>,
}

impl<T: Copy + Eq + Hash> TokenTable<T> {
    pub(super) fn new() -> Self {
        Self {
            tokens: HashMap::new(),
            values: Vec::new(),
        }
    }

    pub(super) fn token(&mut self, value: T) -> Token {
        *self.tokens.entry(value).or_insert_with(|| {
            let number = u32::try_from(self.values.len()).expect("a merged file is small");
            self.values.push(value);
            Token(number)
        })
    }
}

/// An element of the merged sequence: its side (0 or 1), and its position there.
pub(super) type SidePosition = (usize, usize);

/// Replaces a range of the base with a range of one side.
struct SequenceEdit {
    side: usize,
    removed: Range<usize>,
    added: Range<usize>,
}

impl SequenceEdit {
    /// Returns whether it is unknown which added element stands for which removed one.
    fn is_uneven(&self) -> bool {
        !self.removed.is_empty() && self.added.len() > 1
    }
}

/// Lists the edits from `base` to `tokens`, split into single elements where that is possible.
fn list_edits(side: usize, base: &[Token], tokens: &[Token]) -> Vec<SequenceEdit> {
    let count = base.iter().chain(tokens).map(|token| token.0 + 1).max();
    let mut diff = Diff::default();
    diff.compute_with(Algorithm::Myers, base, tokens, count.unwrap_or(0));
    let widen = |range: Range<u32>| range.start as usize..range.end as usize;
    let mut hunks = Vec::from_iter(
        diff.hunks()
            .map(|hunk| (widen(hunk.before), widen(hunk.after))),
    );

    // Among equal elements, a diff may report a change in place as an insertion and a removal.
    if base.len() == tokens.len() {
        let changed = Vec::from_iter((0..base.len()).filter(|at| base[*at] != tokens[*at]));
        if changed.len() <= diff.count_removals() as usize {
            hunks = Vec::from_iter(changed.into_iter().map(|at| (at..at + 1, at..at + 1)));
        }
    }

    let mut edits = Vec::new();
    for (removed, added) in hunks {
        if added.is_empty() || added.len() == removed.len() {
            let step = usize::from(!added.is_empty());
            edits.extend(removed.enumerate().map(|(n, at)| SequenceEdit {
                side,
                removed: at..at + 1,
                added: added.start + n * step..added.start + (n + 1) * step,
            }));
        } else {
            edits.push(SequenceEdit {
                side,
                removed,
                added,
            });
        }
    }
    edits
}

/// Merges two sequences. Returns `None` if they change the same element differently, or insert
/// different elements at one place. An unchanged element comes from side 0.
pub(super) fn merge(base: &[Token], sides: [&[Token]; 2]) -> Option<Vec<SidePosition>> {
    let mut edits = list_edits(0, base, sides[0]);
    edits.extend(list_edits(1, base, sides[1]));
    edits.sort_by_key(|edit| (edit.removed.start, edit.removed.end, edit.side));
    let added = |edit: &SequenceEdit| &sides[edit.side][edit.added.clone()];
    edits.dedup_by(|next, first| {
        next.side != first.side && next.removed == first.removed && added(next) == added(first)
    });
    for pair in edits.windows(2) {
        let [first, next] = [&pair[0], &pair[1]];
        let is_insertion = [first, next].map(|edit| edit.removed.is_empty());
        let is_order_unknown = (is_insertion[0] && (is_insertion[1] || next.is_uneven()))
            || (is_insertion[1] && first.is_uneven());
        let touches = first.side != next.side && first.removed.end == next.removed.start;
        if first.removed.end > next.removed.start || (touches && is_order_unknown) {
            return None;
        }
    }

    let mut merged = Vec::new();
    let mut in_base = 0;
    let mut in_first = 0;
    for edit in edits {
        let kept = edit.removed.start - in_base;
        merged.extend((in_first..in_first + kept).map(|at| (0, at)));
        merged.extend(edit.added.clone().map(|at| (edit.side, at)));
        in_base = edit.removed.end;
        in_first += kept + [edit.added.len(), edit.removed.len()][edit.side];
    }
    merged.extend((in_first..sides[0].len()).map(|at| (0, at)));
    Some(merged)
}

/// Merges texts by line, also where the sides change neighbouring lines.
pub(super) fn merge_lines([a, base, b]: [&str; 3]) -> Option<String> {
    let mut table = TokenTable::new();
    let [a, base, b] = [a, base, b]
        .map(|text| Vec::from_iter(text.split_inclusive('\n').map(|line| table.token(line))));
    let sides = [a.as_slice(), b.as_slice()];
    let merged = merge(&base, sides)?.into_iter();
    Some(
        merged
            .map(|(side, at)| table.values[sides[side][at].0 as usize])
            .collect(),
    )
}
