//! Decides where one burst of an author's commits ends and the next begins. Pure.
//!
//! Invariant: no decision depends on a later commit, so a commit always names the same changes, also if its burst goes on.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use cellfs_base::id::FileId;

/// A longer pause ends a burst.
pub(super) const PAUSE_MS: u64 = 5_000;
/// After this pause, a further change of the same file is the next thing that a person does.
const REPEAT_PAUSE_MS: u64 = 1_000;

/// A change of a record that git does not see. The states are hashes.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnsignedChange {
    pub(super) id: FileId,
    pub(super) before: u64,
    pub(super) after: u64,
}

/// What the grouping needs to know of a commit. Commits are named by their positions in the list.
#[derive(Clone, Debug, Default)]
pub(super) struct BurstCommit {
    pub(super) time_ms: u64,
    /// The changed files, without directories and temporary files.
    pub(super) files: Vec<FileId>,
    /// Whether a file gets or loses content.
    pub(super) changes_content: bool,
    /// Whether a file arrives under the staging name of an adoption.
    pub(super) is_adoption: bool,
    /// The latest commit whose work this commit throws away.
    pub(super) discards: Option<usize>,
    /// The changes of a commit without a message. Such a commit may be a restore.
    pub(super) unsigned: Vec<UnsignedChange>,
}

/// The burst that the next commit may join.
#[derive(Default)]
struct OpenBurst {
    start: usize,
    last_ms: u64,
    files: HashSet<FileId>,
    is_adoption: bool,
    has_other_content: bool,
    first_states: HashMap<FileId, u64>,
}

impl OpenBurst {
    fn accepts(&self, commit: &BurstCommit) -> bool {
        let pause_ms = commit.time_ms.abs_diff(self.last_ms);
        let repeats = || commit.files.iter().any(|id| self.files.contains(id));
        let takes_back =
            |change: &UnsignedChange| self.first_states.get(&change.id) == Some(&change.after);
        let mixes_with_adoption = if commit.is_adoption {
            self.has_other_content
        } else {
            self.is_adoption && commit.changes_content
        };

        let ends = pause_ms > PAUSE_MS
            || pause_ms > REPEAT_PAUSE_MS && repeats()
            // The undo of a joint entry would skip the version that a person wants back.
            || commit.discards.is_some_and(|position| position >= self.start)
            || commit.unsigned.iter().any(takes_back)
            || mixes_with_adoption;
        !ends
    }

    fn add(&mut self, commit: &BurstCommit) {
        self.last_ms = commit.time_ms;
        self.files.extend(&commit.files);
        self.is_adoption |= commit.is_adoption;
        self.has_other_content |= commit.changes_content && !commit.is_adoption;
        for change in &commit.unsigned {
            self.first_states.entry(change.id).or_insert(change.before);
        }
    }
}

/// Splits the commits of one author, oldest first, into bursts.
pub(super) fn split_into_bursts(commits: &[BurstCommit]) -> Vec<Range<usize>> {
    let mut bursts = Vec::new();
    let mut open = OpenBurst::default();
    for (position, commit) in commits.iter().enumerate() {
        if position > 0 && !open.accepts(commit) {
            bursts.push(open.start..position);
            open = OpenBurst {
                start: position,
                ..OpenBurst::default()
            };
        }
        open.add(commit);
    }
    bursts.extend((!commits.is_empty()).then_some(open.start..commits.len()));
    bursts
}

#[cfg(test)]
mod tests {
    use testkit::SeededRng;

    use super::*;

    /// Parses commits of the form `MS:FILE`, with `!N` for discarding commit N, `+` for an adoption, and `~XY` for an
    /// unsigned change from state X to state Y.
    fn parse(text: &str) -> Vec<BurstCommit> {
        let parse_commit = |word: &str| {
            let (time, rest) = word.split_once(':').unwrap();
            let bytes = rest.as_bytes();
            let id = FileId {
                branch: 1,
                n: bytes[0].into(),
            };
            let unsigned = rest.contains('~').then(|| UnsignedChange {
                id,
                before: bytes[2].into(),
                after: bytes[3].into(),
            });
            BurstCommit {
                time_ms: time.parse().unwrap(),
                files: vec![id],
                changes_content: unsigned.is_none(),
                is_adoption: rest.ends_with('+'),
                discards: rest.split_once('!').map(|(_, n)| n.parse().unwrap()),
                unsigned: Vec::from_iter(unsigned),
            }
        };
        text.split(' ').map(parse_commit).collect()
    }

    #[test]
    fn a_burst_ends_where_a_person_would_see_the_next_action() {
        for (commits, lengths) in [
            ("0:a 4000:b 9000:c 14001:d", &[3, 1][..]),
            ("0:a 900:a 2000:b 3100:a", &[3, 1]),
            ("0:a 10:b 20:a!0 30:b!1", &[2, 2]),
            ("0:a 10:d~01 20:b+ 30:e~01 40:c+ 50:f", &[2, 3, 1]),
            ("0:d~01 10:a+", &[2]),
            ("0:a~01 10:a~12 20:a~20", &[2, 1]),
        ] {
            let bursts = split_into_bursts(&parse(commits));
            let found = Vec::from_iter(bursts.iter().map(Range::len));
            assert_eq!(found, lengths, "{commits}");
        }
    }

    #[test]
    fn later_commits_never_move_the_start_of_a_burst() {
        for seed in 0..200 {
            let mut rng = SeededRng::new(seed);
            let mut time_ms = 0;
            let words = (1..30_usize).map(|count| {
                time_ms += [10, 1_500, 3_000, 6_000][rng.below(4_usize)];
                let discard = format!("!{}", rng.below(count));
                let mark = ["", "", "", "+", "~01", "~10", &discard][rng.below(7_usize)];
                format!("{time_ms}:{}{mark}", rng.below(9_u8))
            });
            let commits = parse(&Vec::from_iter(words).join(" "));

            for burst in split_into_bursts(&commits) {
                for last in burst.clone() {
                    let named = split_into_bursts(&commits[..=last]).pop();
                    assert_eq!(named, Some(burst.start..last + 1), "seed {seed}");
                }
            }
        }
    }
}
