//! Chooses the diff algorithm of a line merge under version 4 of the merge rules, or refuses the merge.
//!
//! The histogram diff aligns lines as a person would, but scans the file again for each change. Myers' diff gives up
//! precision to stay fast, and needs about `n * sqrt(n)` steps for `n` shuffled lines. Only counts of lines decide
//! between the two, so all nodes choose alike.

use std::collections::HashSet;

use gix_imara_diff::{Algorithm, InternedInput, Token};

/// The histogram diff serves while the lines of both texts, times the added and removed lines, do not exceed this.
const HISTOGRAM_STEPS_MAX: usize = 1 << 24;
/// Myers' diff aligns at most this many elements of each sequence.
pub(super) const ALIGNED_MAX: usize = 1 << 17;

/// Returns the algorithm for the diffs from `base` to `sides`, or `None` if both would take too many steps.
pub(super) fn choose_bounded_algorithm(base: &[u8], sides: [&[u8]; 2]) -> Option<Algorithm> {
    let mut algorithm = Algorithm::Histogram;
    for side in sides {
        let InternedInput { before, after, .. } = InternedInput::new(base, side);
        let edits_max = HISTOGRAM_STEPS_MAX / (before.len() + after.len()).max(1);
        if is_within_edits(&before, &after, edits_max) {
            continue;
        }
        if count_lines_to_align(&before, &after) > ALIGNED_MAX {
            return None;
        }
        algorithm = Algorithm::Myers;
    }
    Some(algorithm)
}

/// Returns whether at most `edits_max` additions and removals turn `before` into `after`. Takes at most that many steps
/// for each line.
fn is_within_edits(before: &[Token], after: &[Token], edits_max: usize) -> bool {
    if before.len() + after.len() <= edits_max {
        return true;
    }

    // `reached[n]` is the furthest position in `before` to which the edits so far lead, if `n` of them are removals.
    let mut reached = vec![0];
    for edits in 0..=edits_max {
        for (removals, at) in reached.iter_mut().enumerate() {
            let additions = edits - removals;
            let rest_before = before.get(*at..).unwrap_or_default();
            let rest_after = after.get(*at - removals + additions..).unwrap_or_default();
            let common = count_equal(rest_before.iter(), rest_after.iter());
            if common == rest_before.len() && common == rest_after.len() {
                return true;
            }
            *at += common;
        }
        reached.push(0);
        for removals in (1..reached.len()).rev() {
            reached[removals] = reached[removals].max(reached[removals - 1] + 1);
        }
    }
    false
}

fn count_equal<'a>(
    one: impl Iterator<Item = &'a Token>,
    other: impl Iterator<Item = &'a Token>,
) -> usize {
    one.zip(other).take_while(|(x, y)| x == y).count()
}

/// Counts the lines among which Myers' diff searches, in the text that has more. It needs no search for a line that the
/// other text lacks, nor for the equal starts and ends of the remaining lines.
fn count_lines_to_align(before: &[Token], after: &[Token]) -> usize {
    let list_shared = |lines: &[Token], other: &[Token]| {
        let other = HashSet::<&Token>::from_iter(other);
        Vec::from_iter(lines.iter().copied().filter(|line| other.contains(line)))
    };
    let one = list_shared(before, after);
    let other = list_shared(after, before);
    let start = count_equal(one.iter(), other.iter());
    let end = count_equal(one[start..].iter().rev(), other[start..].iter().rev());
    one.len().max(other.len()) - start - end
}

#[cfg(test)]
mod tests {
    use gix_diff::blob::Diff;
    use testkit::SeededRng;

    use super::*;

    #[test]
    fn the_bound_on_edits_is_that_of_a_minimal_diff() {
        let mut rng = SeededRng::new(1);
        for _ in 0..5000 {
            let [before, after] = [(); 2].map(|()| {
                Vec::from_iter((0..rng.below(12_usize)).map(|_| Token(rng.below(3_u32))))
            });
            let mut diff = Diff::default();
            diff.compute_with(Algorithm::MyersMinimal, &before, &after, 3);
            let edits = (diff.count_additions() + diff.count_removals()) as usize;
            for bound in 0..=edits + 1 {
                let is_within = is_within_edits(&before, &after, bound);
                assert_eq!(is_within, bound >= edits, "{before:?} {after:?} {bound}");
            }
        }
    }

    #[test]
    fn the_algorithm_changes_at_fixed_counts() {
        let choose = |lines: usize, changed: usize| {
            let text = |new: usize| {
                String::from_iter((0..lines).map(|n| format!("{n} {}\n", n < new))).into_bytes()
            };
            choose_bounded_algorithm(&text(0), [&text(1), &text(changed)])
        };
        assert_eq!(choose(2048, 2048), Some(Algorithm::Histogram));
        assert_eq!(choose(4096, 1024), Some(Algorithm::Histogram));
        assert_eq!(choose(4096, 1025), Some(Algorithm::Myers));

        let swap_halves = |half: usize| {
            let [a, b] = ["a\n", "b\n"].map(|line| line.repeat(half));
            let base = format!("{a}{b}");
            choose_bounded_algorithm(base.as_bytes(), [b"", format!("{b}{a}").as_bytes()])
        };
        assert_eq!(swap_halves(ALIGNED_MAX / 2), Some(Algorithm::Myers));
        assert_eq!(swap_halves(ALIGNED_MAX / 2 + 1), None);
    }
}
