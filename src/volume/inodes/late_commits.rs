//! Remembers when the folders first showed the commits that a hold has delayed, for the change times of their files.
//!
//! The file `late-commits` has a line for each such commit: its branch, its number, and the time in milliseconds.
//! Threads: any, under the lock of the inode table. Only the worker writes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use cellfs_base::id::BranchId;
use cellfs_base::stamp::Dot;
use cellfs_base::state_text;

const FILE_NAME: &str = "late-commits";
/// Beyond this number, the commit that was shown first goes back to the time of its arrival.
const COMMITS_MAX: usize = 4096;

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LateCommits {
    shown_ms: BTreeMap<Dot, u64>,
}

fn parse_line(line: &str) -> Option<(Dot, u64)> {
    let mut numbers = line.split(' ').map(|number| number.parse().ok());
    let dot = Dot {
        branch: BranchId(numbers.next()??),
        seq: numbers.next()??,
    };
    Some((dot, numbers.next()??))
}

impl LateCommits {
    /// Reads the file in a volume's directory. A damaged file counts as empty.
    pub(crate) fn read(volume_dir: &Path) -> Self {
        let text = state_text::read_or_empty(&volume_dir.join(FILE_NAME));
        Self {
            shown_ms: text.lines().filter_map(parse_line).collect(),
        }
    }

    /// Replaces the file durably.
    pub(crate) fn write(&self, volume_dir: &Path) -> io::Result<()> {
        let lines = self.shown_ms.iter();
        let lines = lines.map(|(dot, ms)| format!("{} {} {ms}\n", dot.branch.0, dot.seq));
        state_text::write(&volume_dir.join(FILE_NAME), &String::from_iter(lines))
    }

    /// Returns when the folders last showed a further part of a commit, if that was late.
    pub(super) fn shown_ms(&self, dot: Dot) -> Option<u64> {
        self.shown_ms.get(&dot).copied()
    }

    pub(super) fn note_shown(&mut self, dots: impl IntoIterator<Item = Dot>, now_ms: u64) {
        let new = dots.into_iter().map(|dot| (dot, now_ms));
        self.shown_ms.extend(new);

        if self.shown_ms.len() > COMMITS_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.shown_ms));
            all.sort_by_key(|(_, ms)| *ms);
            self.shown_ms = all.into_iter().rev().take(COMMITS_MAX).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_commits_outlast_a_start() {
        let dot = |seq| Dot {
            branch: BranchId(u64::MAX),
            seq,
        };
        let mut commits = LateCommits::default();
        commits.note_shown([dot(u64::MAX)], 1);
        commits.note_shown((1..).take(COMMITS_MAX).map(dot), 2);
        assert_eq!(commits.shown_ms(dot(u64::MAX)), None);
        assert_eq!(commits.shown_ms(dot(1)), Some(2));

        let dir = tempfile::tempdir().unwrap();
        commits.write(dir.path()).unwrap();
        assert_eq!(LateCommits::read(dir.path()), commits);
    }
}
