//! Pairs the removed and the added files of a push by their content, with git's measure.
//!
//! Two files are similar if their common lines make up half of the longer file. git compares every
//! pair, and gives up above a limit. Here each added file is compared with a few removed files: those
//! that share the most rare lines with it, and those whose paths end most alike. The work is thus
//! proportional to the content. Pure, except for reading blobs. Threads: any.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::memory;
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore};

use crate::merge::similarity::is_text;

/// Longer lines are compared in pieces of this length, as in git.
const SPAN_BYTES_MAX: usize = 64;
/// The least similarity of a rename, in thousandths.
const SCORE_MIN: usize = 500;
/// From this similarity on, git prefers a file of the same name to a more similar one.
const SAME_NAME_SCORE_MIN: usize = 750;
/// A line that more removed files have does not help to find a file.
const RARE_FILES_MAX: usize = 16;
/// How many of the files that share rare lines are compared in full.
const COMPARED_MAX: usize = 4;
/// The most content that is read of each side. Further files count as removed and added.
const SIDE_BYTES_MAX: usize = 256 << 20;

/// Returns a blob. Content that is gone reads as empty.
type ReadBlobFn<'a> = dyn Fn(&Oid) -> Result<Arc<Vec<u8>>, ObjectError> + 'a;

/// The [`ReadBlobFn`] of a store.
pub(in crate::merge) fn read_blob_or_nothing(
    objs: &dyn ObjectStore,
    blob: &Oid,
) -> Result<Arc<Vec<u8>>, ObjectError> {
    match objs.get(blob, ObjectKind::Blob) {
        Err(ObjectError::Missing(_) | ObjectError::Purged(_)) => Ok(Arc::default()),
        bytes => bytes,
    }
}

/// A removed or an added file.
#[derive(Clone, Copy)]
pub(in crate::merge) struct RenameCandidate<'a> {
    pub(in crate::merge) path: &'a [u8],
    pub(in crate::merge) blob: Oid,
}

impl RenameCandidate<'_> {
    fn name(&self) -> Option<&[u8]> {
        self.path.rsplit(|byte| *byte == b'/').next()
    }

    fn reversed_path(&self) -> impl Iterator<Item = &u8> {
        self.path.iter().rev()
    }
}

/// The lines of a file, without their order.
#[derive(Default)]
struct LineCounts {
    len: usize,
    /// The hash of each distinct line, and the bytes of all its occurrences. Sorted by hash.
    lines: Vec<(u32, u32)>,
}

impl LineCounts {
    fn of(bytes: &[u8]) -> Self {
        let is_text = is_text(bytes);
        let mut counts: BTreeMap<u32, u32> = BTreeMap::new();
        let mut add = |span: &[u8], end: &[u8]| {
            let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
            let hash = span.iter().chain(end).fold(0x811c_9dc5, mix);
            let count = counts.entry(hash).or_default();
            *count = count.saturating_add(u32::try_from(span.len() + end.len()).unwrap_or(0));
        };
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, end): (&[u8], &[u8]) = match line {
                [text @ .., b'\r', b'\n'] if is_text => (text, b"\n"),
                [text @ .., b'\n'] => (text, b"\n"),
                text => (text, b""),
            };
            let (spans, rest) = text.as_chunks::<SPAN_BYTES_MAX>();
            for span in spans {
                add(span, b"");
            }
            add(rest, end);
        }
        Self {
            len: bytes.len(),
            lines: counts.into_iter().collect(),
        }
    }

    /// Returns the common part of two files, in thousandths of the longer file.
    fn score(&self, other: &Self) -> usize {
        let mut common = 0;
        for (hash, bytes) in &self.lines {
            if let Ok(at) = other.lines.binary_search_by_key(hash, |line| line.0) {
                common += other.lines[at].1.min(*bytes) as usize;
            }
        }
        common.saturating_mul(1000) / self.len.max(other.len).max(1)
    }
}

/// Reads the files of one side, up to [`SIDE_BYTES_MAX`], or less on a node with little memory.
struct SideReader<'a> {
    read: &'a ReadBlobFn<'a>,
    bytes: usize,
}

impl SideReader<'_> {
    fn count_lines(&mut self, file: &RenameCandidate<'_>) -> Result<LineCounts, ObjectError> {
        if self.bytes > SIDE_BYTES_MAX || self.bytes as u64 > memory::whole_object_bytes_max() / 2 {
            return Ok(LineCounts::default());
        }
        let content = (self.read)(&file.blob)?;
        self.bytes += content.len();
        Ok(LineCounts::of(&content))
    }
}

/// Finds the removed files that are worth a comparison with an added file.
struct RemovedFileIndex<'a> {
    files: &'a [RenameCandidate<'a>],
    counts: Vec<LineCounts>,
    /// The hash of a line and a file that has the line. Sorted.
    by_line: Vec<(u32, u32)>,
    /// The files in the order of their reversed paths.
    by_path_end: Vec<usize>,
}

impl<'a> RemovedFileIndex<'a> {
    fn new(files: &'a [RenameCandidate<'a>], read: &ReadBlobFn<'_>) -> Result<Self, ObjectError> {
        let mut reader = SideReader { read, bytes: 0 };
        let mut counts = Vec::new();
        let mut by_line = Vec::new();
        for (number, file) in (0..=u32::MAX).zip(files) {
            let file_counts = reader.count_lines(file)?;
            by_line.extend(file_counts.lines.iter().map(|line| (line.0, number)));
            counts.push(file_counts);
        }
        by_line.sort_unstable();
        let mut by_path_end = Vec::from_iter(0..counts.len());
        by_path_end.sort_by(|a, b| files[*a].reversed_path().cmp(files[*b].reversed_path()));
        Ok(Self {
            files,
            counts,
            by_line,
            by_path_end,
        })
    }

    fn candidates(&self, file: &RenameCandidate<'_>, counts: &LineCounts) -> BTreeSet<usize> {
        let mut shared: BTreeMap<usize, usize> = BTreeMap::new();
        for (hash, bytes) in &counts.lines {
            let from = &self.by_line[self.by_line.partition_point(|line| line.0 < *hash)..];
            if from.get(RARE_FILES_MAX).is_some_and(|line| line.0 == *hash) {
                continue;
            }
            for (_, old) in from.iter().take_while(|line| line.0 == *hash) {
                *shared.entry(*old as usize).or_default() += *bytes as usize;
            }
        }
        // A much longer file may contain all the lines, and still is not similar.
        let share = |old: usize, bytes: usize| {
            bytes.saturating_mul(1000) / self.counts[old].len.max(counts.len).max(1)
        };
        let mut ranked = Vec::from_iter(shared);
        ranked.sort_by_key(|(old, bytes)| Reverse(share(*old, *bytes)));
        let by_content = ranked.into_iter().take(COMPARED_MAX).map(|(old, _)| old);

        let is_before = |old: &usize| self.files[*old].reversed_path().lt(file.reversed_path());
        let at = self.by_path_end.partition_point(is_before);
        let by_path = self.by_path_end.iter().skip(at.saturating_sub(1)).take(2);
        by_content.chain(by_path.copied()).collect()
    }
}

/// How well an added file continues a removed one. The greatest rank is paired first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RenameRank {
    is_equal: bool,
    is_close_namesake: bool,
    score: usize,
    /// The length of the common end of the two paths.
    path_end: usize,
}

/// Returns the renames as indices into `removed` and `added`. Each file occurs at most once, and an
/// empty file never.
///
/// # Errors
/// Passes on the error of `read`.
pub(in crate::merge) fn find_renames(
    removed: &[RenameCandidate<'_>],
    added: &[RenameCandidate<'_>],
    read: &ReadBlobFn<'_>,
) -> Result<Vec<(usize, usize)>, ObjectError> {
    if removed.is_empty() || added.is_empty() {
        return Ok(Vec::new());
    }

    let index = RemovedFileIndex::new(removed, read)?;
    let mut reader = SideReader { read, bytes: 0 };
    let mut matches = Vec::new();
    for (new, file) in added.iter().enumerate() {
        let counts = reader.count_lines(file)?;
        for old in index.candidates(file, &counts) {
            let score = counts.score(&index.counts[old]);
            let before = &removed[old];
            let path_ends = before.reversed_path().zip(file.reversed_path());
            let rank = RenameRank {
                is_equal: before.blob == file.blob,
                is_close_namesake: score >= SAME_NAME_SCORE_MIN && before.name() == file.name(),
                score,
                path_end: path_ends.take_while(|(a, b)| a == b).count(),
            };
            if score >= SCORE_MIN {
                matches.push((Reverse(rank), old, new));
            }
        }
    }

    matches.sort_unstable();
    let mut is_moved = vec![false; removed.len()];
    let mut is_placed = vec![false; added.len()];
    let mut renames = Vec::new();
    for (_, old, new) in matches {
        if !is_moved[old] && !is_placed[new] {
            is_moved[old] = true;
            is_placed[new] = true;
            renames.push((old, new));
        }
    }
    Ok(renames)
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;
    use testkit::SeededRng;

    use super::*;

    /// A path and a text.
    type TextFile = (String, String);

    fn store<'a>(objs: &MemoryStore, files: &'a [TextFile]) -> Vec<RenameCandidate<'a>> {
        let put = |file: &'a TextFile| RenameCandidate {
            path: file.0.as_bytes(),
            blob: objs.put(ObjectKind::Blob, file.1.clone().into()).unwrap(),
        };
        files.iter().map(put).collect()
    }

    fn renames(removed: &[TextFile], added: &[TextFile]) -> Vec<(usize, usize)> {
        let objs = MemoryStore::default();
        let read = |blob: &Oid| objs.get(blob, ObjectKind::Blob);
        let mut found = find_renames(&store(&objs, removed), &store(&objs, added), &read).unwrap();
        found.sort_unstable();
        found
    }

    fn lines(word: &str, numbers: std::ops::Range<usize>) -> String {
        numbers.map(|n| format!("{word} {n:04}\n")).collect()
    }

    #[test]
    fn half_of_the_longer_file_must_stay() {
        let old = lines("a", 0..10);
        for (new, is_rename) in [
            (lines("a", 5..15), true),
            (lines("a", 6..16), false),
            (lines("a", 0..20), true),
            (lines("a", 0..21), false),
            (old.replace('\n', "\r\n"), true),
            (String::new(), false),
        ] {
            let found = renames(&[("x".into(), old.clone())], &[("y".into(), new.clone())]);
            assert_eq!(found.len(), usize::from(is_rename), "{new}");
        }
        let empty = [("x".into(), String::new())];
        assert_eq!(renames(&empty, &empty), []);
    }

    #[test]
    fn equal_files_follow_their_paths() {
        let files = |top: &str| {
            Vec::from_iter((0..40).map(|n| (format!("{top}/{n}/LICENSE"), lines("a", 0..9))))
        };
        let expected = Vec::from_iter((0..40).map(|n| (n, n)));
        assert_eq!(renames(&files("old"), &files("new")), expected);
    }

    /// Comparing all pairs would take hours.
    #[test]
    fn many_edited_files_with_one_header_find_their_origin() {
        let mut rng = SeededRng::new(testkit::read_seed("CELLFS_TEST_SEED"));
        let header = lines("header", 0..12);
        let mut removed = Vec::new();
        let mut added = Vec::new();
        for n in 0..10_000 {
            let body = lines(&format!("file {n}"), 0..6);
            let line = format!(" {:04}\n", rng.below(6_usize));
            let edited = body.replace(&line, " edited\n");
            let path = rng.next_u64().to_string();
            removed.push((format!("old/{n}"), format!("{header}{body}")));
            added.push((path, format!("{header}{edited}")));
        }
        let expected = Vec::from_iter((0..10_000).map(|n| (n, n)));
        assert!(renames(&removed, &added) == expected);
    }
}
