//! Three-way merge of lines, by gix with fixed options.

use cellfs_base::format::MergeRules;
use gix_diff::blob::{Algorithm, InternedInput};
use gix_merge::blob::Resolution;
use gix_merge::blob::builtin_driver::text::{Conflict, ConflictStyle, Labels, Options};
use gix_merge::blob::builtin_driver::{self};

use super::diff_bounds::choose_bounded_algorithm;
use crate::frozen::alignment::fastest_algorithm;

/// Merges by line. Returns `None` on conflict or if swapping the sides changes the result.
pub(crate) fn merge(rules: MergeRules, [a, base, b]: [&[u8]; 3]) -> Option<Vec<u8>> {
    let conflict = Conflict::Keep {
        style: ConflictStyle::Merge,
        marker_size: std::num::NonZeroU8::new(Conflict::DEFAULT_MARKER_SIZE)?,
    };
    let algorithm = choose_algorithm(rules, [a, base, b])?;
    let one = merge_once([a, base, b], algorithm, conflict)?;
    (one == merge_once([b, base, a], algorithm, conflict)?).then_some(one)
}

/// Merges by line, resolving a conflict with the lines of `a` followed by the lines of `b`.
pub(crate) fn union(rules: MergeRules, texts: [&[u8]; 3]) -> Option<Vec<u8>> {
    // Without a final newline, the last line of `a` would run into the lines of `b`.
    let [a, base, b] = texts.map(with_final_newline);
    let algorithm = choose_algorithm(rules, [&a, &base, &b])?;
    merge_once([&a, &base, &b], algorithm, Conflict::ResolveWithUnion)
}

/// Returns `None` if the merge would be too large.
fn choose_algorithm(rules: MergeRules, [a, base, b]: [&[u8]; 3]) -> Option<Algorithm> {
    if rules >= MergeRules::V4 {
        choose_bounded_algorithm(base, [a, b])
    } else {
        Some(fastest_algorithm(base, [a, b]))
    }
}

fn with_final_newline(text: &[u8]) -> Vec<u8> {
    let mut out = text.to_vec();
    if !out.is_empty() && !out.ends_with(b"\n") {
        out.push(b'\n');
    }
    out
}

fn merge_once(
    [a, base, b]: [&[u8]; 3],
    diff_algorithm: Algorithm,
    conflict: Conflict,
) -> Option<Vec<u8>> {
    let options = Options {
        diff_algorithm,
        conflict,
    };
    let mut out = Vec::new();
    let mut input = InternedInput::default();
    let resolution =
        builtin_driver::text(&mut out, &mut input, Labels::default(), a, base, b, options);
    match resolution {
        Resolution::Complete | Resolution::CompleteWithAutoResolvedConflict => Some(out),
        Resolution::Conflict => None,
    }
}
