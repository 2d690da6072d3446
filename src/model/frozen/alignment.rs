//! Chooses the diff algorithm of a line merge under versions 2 and 3 of the merge rules.
//!
//! The histogram diff defines the result. It scans the rest of a file again for each of the longest
//! runs of unchanged lines, so evenly spaced changes take quadratic time. Myers' diff is linear for
//! such changes.
//!
//! Invariant: Myers' diff is chosen only if it gives the same hunks for both sides.

use std::collections::HashMap;

use gix_diff::blob::{Algorithm, Diff, InternedInput, Token};

/// With fewer runs of unchanged lines, the histogram diff is fast enough.
const RUNS_MIN: usize = 64;

type LinePair<'a> = InternedInput<&'a [u8]>;

/// Returns the faster algorithm among those that give the histogram diffs from `base` to `sides`.
pub(crate) fn fastest_algorithm(base: &[u8], sides: [&[u8]; 2]) -> Algorithm {
    let pairs = sides.map(|side| LinePair::new(base, side));
    let forced = pairs.each_ref().map(forced_runs);
    if !forced.iter().flatten().any(|runs| *runs >= RUNS_MIN) {
        return Algorithm::Histogram;
    }
    let mut each = pairs.iter().zip(forced);
    if each.all(|(pair, runs)| runs.is_some() || algorithms_agree(pair)) {
        Algorithm::Myers
    } else {
        Algorithm::Histogram
    }
}

fn algorithms_agree(pair: &LinePair<'_>) -> bool {
    let [one, other] =
        [Algorithm::Histogram, Algorithm::Myers].map(|algorithm| Diff::compute(algorithm, pair));
    one.hunks().eq(other.hunks())
}

/// Returns the number of runs of unchanged lines, if both algorithms are certain to find them.
///
/// The lines that occur in both texts must be the same sequence in each. A line that is unique in a
/// range then has only one possible partner. The histogram diff splits every range at a run with a
/// unique line if there is one, so it finds these runs if every range of runs has a unique line.
fn forced_runs(pair: &LinePair<'_>) -> Option<usize> {
    let before = count_lines(&pair.before);
    let after = count_lines(&pair.after);
    let kept = lines_found_in(&pair.before, &after);
    let partners = lines_found_in(&pair.after, &before);
    if !kept
        .iter()
        .map(|&(_, line)| line)
        .eq(partners.iter().map(|&(_, line)| line))
    {
        return None;
    }
    let matches: Vec<_> = kept
        .iter()
        .zip(&partners)
        .map(|(x, y)| (x.0, y.0))
        .collect();
    let runs = matches.chunk_by(|x, y| (x.0 + 1, x.1 + 1) == *y);
    let runs: Vec<&[Token]> = runs
        .map(|run| &pair.before[run[0].0..][..run.len()])
        .collect();

    // A range either includes a run with a line that is unique in the file, or lies between two such
    // runs. In the second case, a line that is unique between those two runs serves as well.
    let is_anchored = runs
        .split(|run| has_unique_line(run, &before))
        .all(|between| {
            let counts = count_lines(&between.concat());
            between.iter().all(|run| has_unique_line(run, &counts))
        });
    // Myers' diff may give up frequent lines in the midst of changed lines.
    let removed = || Diff::compute(Algorithm::Myers, pair).count_removals() as usize;
    (is_anchored && removed() + kept.len() == pair.before.len()).then_some(runs.len())
}

fn count_lines(lines: &[Token]) -> HashMap<Token, usize> {
    let mut counts = HashMap::new();
    for line in lines {
        *counts.entry(*line).or_default() += 1;
    }
    counts
}

/// Returns the lines that the other text has too, with their positions.
fn lines_found_in(lines: &[Token], other: &HashMap<Token, usize>) -> Vec<(usize, Token)> {
    let lines = lines.iter().copied().enumerate();
    lines.filter(|(_, line)| other.contains_key(line)).collect()
}

fn has_unique_line(run: &[Token], counts: &HashMap<Token, usize>) -> bool {
    run.iter().any(|line| counts.get(line) == Some(&1))
}

#[cfg(test)]
mod tests {
    use testkit::SeededRng;

    use super::*;

    #[test]
    fn both_algorithms_find_forced_runs() {
        let mut rng = SeededRng::new(1);
        let mut forced = 0;
        let mut disagreements = 0;
        for _ in 0..10_000 {
            let mut base = String::new();
            let mut side = String::new();
            let kinds: usize = 1 + rng.below(6_usize);
            let unique: usize = rng.below(60);
            for n in 0..rng.below(40_usize) {
                let line = if rng.percent(unique) {
                    format!("unique {n}\n")
                } else {
                    format!("frequent {}\n", rng.below(kinds))
                };
                let (old, new) = match rng.below(60_usize) {
                    0 => (line.as_str(), ""),
                    1 => ("", line.as_str()),
                    2..10 => ("old\n", ""),
                    10..18 => ("", "new\n"),
                    _ => (line.as_str(), line.as_str()),
                };
                base += old;
                side += new;
            }
            let pair = LinePair::new(base.as_bytes(), side.as_bytes());
            let is_forced = forced_runs(&pair).is_some();
            let agree = algorithms_agree(&pair);
            assert!(agree || !is_forced, "{base:?} {side:?}");
            forced += usize::from(is_forced);
            disagreements += usize::from(!agree);
        }
        assert!(
            forced > 1000 && disagreements > 100,
            "{forced} {disagreements}"
        );
    }

    #[test]
    fn evenly_spaced_changes_avoid_the_histogram_diff_unless_a_result_would_change() {
        let text = |value: &str, end: &str| {
            let record = |n| format!("{{\nid {n}\nx {value}\nsame\ny {value}\n}}\n");
            ((0..RUNS_MIN).map(record).collect::<String>() + end).into_bytes()
        };
        let end = "a\na\na\nb\n";
        let base = text("old", end);
        let changed = text("new", end);
        let choice = |other: Vec<u8>| fastest_algorithm(&base, [&changed, &other]);
        assert_eq!(choice(text("other", end)), Algorithm::Myers);
        assert_eq!(choice(text("old", "a\na\na\nb\n}\n")), Algorithm::Myers);
        // The histogram diff keeps the rare line, and Myers' diff keeps the three others.
        assert_eq!(choice(text("old", "b\na\na\na\n")), Algorithm::Histogram);
    }
}
