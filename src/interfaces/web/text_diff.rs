//! Compares two texts by lines, and renders the differences with some lines around them. Pure.

use cellfs_base::readable::format_count;
use gix_diff::blob::{Algorithm, InternedInput, diff_with_slider_heuristics};
use maud::{Html, html};
use serde::{Deserialize, Serialize};

/// Equal lines before and after each difference.
const CONTEXT_LINES: usize = 3;
/// The most rows of one comparison.
const ROWS_MAX: usize = 600;
/// The most characters of one row.
const LINE_CHARS_MAX: usize = 2000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DiffSide {
    Old,
    New,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum DiffRow {
    /// The numbers in the old and the new text, and the line.
    Equal(usize, usize, String),
    /// A line that only one text has, and its number there.
    Only(DiffSide, usize, String),
    /// A number of equal lines that are left out.
    Gap(usize),
}

/// The rows that show how two texts differ.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TextComparison {
    rows: Vec<DiffRow>,
    is_truncated: bool,
}

fn shorten(line: &str) -> String {
    let line = line.trim_end_matches(['\r', '\n']);
    match line.char_indices().nth(LINE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}

/// Does the work of the decoder's child: takes a pair of texts, and returns their comparison.
pub(super) fn compare_encoded(input: &[u8]) -> Option<Vec<u8>> {
    let (old, new): (&str, &str) = postcard::from_bytes(input).ok()?;
    postcard::to_vec(&TextComparison::new(old, new)).ok()
}

impl TextComparison {
    /// Can take minutes for long texts, so only the decoder's child calls it.
    fn new(old: &str, new: &str) -> Self {
        let input = InternedInput::new(old, new);
        let diff = diff_with_slider_heuristics(Algorithm::Histogram, &input);
        let old_line = |index: usize| shorten(input.interner[input.before[index]]);
        let new_line = |index: usize| shorten(input.interner[input.after[index]]);
        let hunks = diff.hunks().map(|hunk| {
            [hunk.before, hunk.after].map(|range| range.start as usize..range.end as usize)
        });
        // An empty hunk at the end brings the equal lines after the last difference.
        let end = [input.before.len(), input.after.len()].map(|len| len..len);
        let mut rows = Vec::new();
        let mut old_at = 0;
        let mut new_at = 0;
        for [removed, added] in hunks.chain([end]) {
            let equal = removed.start - old_at;
            let lead = if rows.is_empty() { 0 } else { CONTEXT_LINES };
            let is_end = removed.is_empty() && added.is_empty();
            let hidden = equal.saturating_sub(lead + if is_end { 0 } else { CONTEXT_LINES });
            let row = |n| DiffRow::Equal(old_at + n + 1, new_at + n + 1, old_line(old_at + n));
            rows.extend((0..lead.min(equal)).map(row));
            rows.extend((hidden > 0).then_some(DiffRow::Gap(hidden)));
            rows.extend((lead + hidden..equal).map(row));
            old_at = removed.end;
            new_at = added.end;
            // Each side gets half of the rows, so that a rewritten text shows both versions.
            let is_long = removed.len().max(added.len()) > ROWS_MAX / 2;
            let removed = removed.take(ROWS_MAX / 2);
            let added = added.take(ROWS_MAX / 2);
            rows.extend(removed.map(|n| DiffRow::Only(DiffSide::Old, n + 1, old_line(n))));
            rows.extend(added.map(|n| DiffRow::Only(DiffSide::New, n + 1, new_line(n))));
            if is_long || rows.len() > ROWS_MAX && !is_end {
                return Self {
                    rows,
                    is_truncated: true,
                };
            }
        }
        Self {
            rows,
            is_truncated: false,
        }
    }

    /// Renders both texts in one column, or only one side with its own lines marked.
    pub(super) fn to_markup(&self, side: Option<DiffSide>) -> Html {
        html! {
            div.diff {
                @for row in &self.rows {
                    @match row {
                        DiffRow::Equal(old, new, line) => div {
                            span.number { (if side == Some(DiffSide::Old) { old } else { new }) }
                            span.line { (line) }
                        },
                        DiffRow::Only(owner, number, line) => @if side.is_none_or(|side| side == *owner) {
                            div {
                                span.number { (number) }
                                @match (side, owner) {
                                    (Some(_), _) => mark.line { (line) },
                                    (None, DiffSide::Old) => del.line { (line) },
                                    (None, DiffSide::New) => ins.line { (line) },
                                }
                            }
                        },
                        DiffRow::Gap(count) => p.gap {
                            (format_count(*count as u64, "equal line", "equal lines"))
                        },
                    }
                }
                @if self.is_truncated { p.gap { "The rest is not shown. Download the file to see it all." } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_come_with_their_context() {
        let old: String = (1..=20).map(|n| format!("{n}\n")).collect();
        let new = old.replace("\n10\n", "\nten\nmore\n");
        let equal = |old: usize, new| DiffRow::Equal(old, new, old.to_string());
        let only = |side, number, line: &str| DiffRow::Only(side, number, line.to_owned());
        let expected = [
            DiffRow::Gap(6),
            equal(7, 7),
            equal(8, 8),
            equal(9, 9),
            only(DiffSide::Old, 10, "10"),
            only(DiffSide::New, 10, "ten"),
            only(DiffSide::New, 11, "more"),
            equal(11, 12),
            equal(12, 13),
            equal(13, 14),
            DiffRow::Gap(7),
        ];
        assert_eq!(TextComparison::new(&old, &new).rows, expected);
    }

    #[test]
    fn long_comparisons_are_cut_and_say_so() {
        let comparison = TextComparison::new(&"a\n".repeat(5000), &"é".repeat(5000));
        assert!(comparison.is_truncated);
        assert_eq!(comparison.rows.len(), ROWS_MAX / 2 + 1);
        let last = DiffRow::Only(DiffSide::New, 1, "é".repeat(LINE_CHARS_MAX) + "…");
        assert_eq!(comparison.rows.last(), Some(&last));
        assert!(TextComparison::new("", "").rows.is_empty());
    }
}
