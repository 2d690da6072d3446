//! An outline of every record commit, so that a query decodes only the commits that concern it.
//!
//! The index is a cache. Its file is not synced, and has neither names nor content. A prune changes the parents of
//! commits, so the index starts over after each one.
//!
//! Invariant: the rows of a commit follow those of its parents. Threads: the owner locks.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::record_file::RecordFile;
use cellfs_base::stamp::{Hlc, Stamp};

const MAGIC: [u8; 8] = *b"cellfsH1";
const ROW_BYTES: usize = 61;
const LACKS_PARENTS: u8 = 1;
const REMOVES_NAMES: u8 = 2;
const IS_FILLER: u8 = 4;

/// What a walk needs to know of a record commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexedCommit {
    pub(super) id: Oid,
    pub(super) stamp: Stamp,
    /// Number of file ids allocated on the branch.
    pub(super) births: u64,
    /// Whether the history is cut below the commit.
    pub(super) lacks_parents: bool,
    /// Whether a parent may have a name that the commit lacks.
    pub(super) removes_names: bool,
}

/// A commit with one of its parents. A commit with more parents has fillers before its own row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexRow {
    outline: IndexedCommit,
    parent: u32,
    parent_count: u32,
    is_filler: bool,
}

impl IndexRow {
    fn encode(&self) -> [u8; ROW_BYTES] {
        let IndexedCommit { id, stamp, .. } = self.outline;
        let numbers = [stamp.hlc.0, stamp.branch.0, stamp.seq, self.outline.births];
        let mut bytes = [0; ROW_BYTES];
        bytes[..20].copy_from_slice(id.as_slice());
        bytes[20..52].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        bytes[52..56].copy_from_slice(&self.parent.to_le_bytes());
        bytes[56..60].copy_from_slice(&self.parent_count.to_le_bytes());
        bytes[60] = (u8::from(self.outline.lacks_parents) * LACKS_PARENTS)
            | (u8::from(self.outline.removes_names) * REMOVES_NAMES)
            | (u8::from(self.is_filler) * IS_FILLER);
        bytes
    }

    fn decode(bytes: &[u8; ROW_BYTES]) -> Option<Self> {
        let long_at = |at: usize| Some(u64::from_le_bytes(*bytes[at..].first_chunk()?));
        let short_at = |at: usize| Some(u32::from_le_bytes(*bytes[at..].first_chunk()?));
        let flags = bytes[60];
        Some(Self {
            outline: IndexedCommit {
                id: Oid::from(*bytes.first_chunk::<20>()?),
                stamp: Stamp {
                    hlc: Hlc(long_at(20)?),
                    branch: BranchId(long_at(28)?),
                    seq: long_at(36)?,
                },
                births: long_at(44)?,
                lacks_parents: flags & LACKS_PARENTS != 0,
                removes_names: flags & REMOVES_NAMES != 0,
            },
            parent: short_at(52)?,
            parent_count: short_at(56)?,
            is_filler: flags & IS_FILLER != 0,
        })
    }
}

/// The rows of an index at one moment. A commit is named by the position of its own row.
#[derive(Clone, Debug, Default)]
pub(super) struct CommitTable(Arc<Vec<IndexRow>>);

impl CommitTable {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn outline(&self, position: u32) -> IndexedCommit {
        self.0[position as usize].outline
    }

    pub(super) fn parents(&self, position: u32) -> impl Iterator<Item = u32> {
        let end = position as usize + 1;
        let count = self.0[position as usize].parent_count as usize;
        self.0[end - count..end].iter().map(|row| row.parent)
    }

    /// Lists each commit with the number of its parents.
    pub(super) fn commits(&self) -> impl DoubleEndedIterator<Item = (IndexedCommit, usize)> {
        let own = self.0.iter().filter(|row| !row.is_filler);
        own.map(|row| (row.outline, row.parent_count as usize))
    }
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct CommitIndex {
    table: CommitTable,
    /// The positions of each branch's commits, by sequence number.
    by_branch: HashMap<BranchId, Vec<u32>>,
    /// `None` for an index that is kept only in memory.
    file: Option<RecordFile<ROW_BYTES>>,
}

impl CommitIndex {
    /// Loads the rows up to the first damaged one.
    pub(super) fn load(path: PathBuf) -> Self {
        let mut index = Self::default();
        let load_row = |bytes: &[u8; ROW_BYTES]| index.push(IndexRow::decode(bytes)?);
        match RecordFile::open(path.clone(), MAGIC, load_row) {
            Ok(file) => index.file = Some(file.without_sync()),
            Err(_) => return Self::start_over(path),
        }
        index
    }

    /// Returns an empty index that replaces the file.
    pub(super) fn start_over(path: PathBuf) -> Self {
        let removed = cellfs_base::io_error::ignore_not_found(std::fs::remove_file(&path));
        let file = removed.and_then(|()| RecordFile::open(path, MAGIC, |_| None));
        if let Err(error) = &file {
            tracing::warn!(%error, "cannot store the index of the history");
        }
        Self {
            file: file.ok().map(RecordFile::without_sync),
            ..Self::default()
        }
    }

    pub(super) fn table(&self) -> &CommitTable {
        &self.table
    }

    /// Returns the position of a commit.
    pub(super) fn find(&self, id: Oid, stamp: Stamp) -> Option<u32> {
        let positions = self.by_branch.get(&stamp.branch)?;
        let seq_at = |position: &u32| self.table.outline(*position).stamp.seq;
        let first = positions.partition_point(|position| seq_at(position) < stamp.seq);
        let candidates = positions[first..].iter();
        let mut candidates = candidates.take_while(|position| seq_at(position) == stamp.seq);
        let found = candidates.find(|position| self.table.outline(**position).id == id);
        found.copied()
    }

    /// Adds a commit with the positions of its parents. Returns `None` if the index is full.
    pub(super) fn insert(&mut self, outline: IndexedCommit, parents: &[u32]) -> Option<()> {
        let (last, others) = parents.split_last().unwrap_or((&0, &[]));
        for parent in others {
            self.push(IndexRow {
                outline,
                parent: *parent,
                parent_count: 1,
                is_filler: true,
            })?;
        }
        self.push(IndexRow {
            outline,
            parent: *last,
            parent_count: u32::try_from(parents.len()).ok()?,
            is_filler: false,
        })
    }

    /// Returns `None` for a row that refers to no earlier rows.
    fn push(&mut self, row: IndexRow) -> Option<()> {
        let position = u32::try_from(self.table.len()).ok()?;
        if row.parent_count > position || row.parent_count > 0 && row.parent >= position {
            return None;
        }
        Arc::make_mut(&mut self.table.0).push(row);
        if !row.is_filler {
            let stamp = row.outline.stamp;
            let positions = self.by_branch.entry(stamp.branch).or_default();
            let at = positions
                .partition_point(|other| self.table.outline(*other).stamp.seq <= stamp.seq);
            positions.insert(at, position);
        }
        Some(())
    }

    /// Appends the new rows to the file. After a failure, the next call tries again.
    pub(super) fn save(&mut self) {
        let Some(file) = &mut self.file else { return };
        let saved = usize::try_from(file.records()).unwrap_or(usize::MAX);
        let unsaved = self.table.0.iter().skip(saved);
        let rows: Vec<_> = unsaved.map(IndexRow::encode).collect();
        if !rows.is_empty()
            && let Err(error) = file.append(&rows)
        {
            tracing::debug!(%error, "cannot save the index of the history");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outline(rng: &mut fastrand::Rng) -> IndexedCommit {
        IndexedCommit {
            id: Oid::from([(); 20].map(|()| rng.u8(..))),
            stamp: Stamp {
                hlc: Hlc(rng.u64(..)),
                branch: BranchId(rng.u64(..3)),
                seq: rng.u64(..20),
            },
            births: rng.u64(..),
            lacks_parents: rng.bool(),
            removes_names: rng.bool(),
        }
    }

    #[test]
    fn a_file_that_is_cut_anywhere_keeps_its_earlier_commits_and_takes_the_rest_again() {
        for seed in 0..50 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("index");
            let mut commits: Vec<(IndexedCommit, Vec<IndexedCommit>)> = Vec::new();
            for count in 0..40 {
                let parents = (0..rng.usize(..4).min(count)).map(|_| commits[rng.usize(..count)].0);
                let parents = parents.collect();
                commits.push((outline(rng), parents));
            }
            let find =
                |index: &CommitIndex, commit: &IndexedCommit| index.find(commit.id, commit.stamp);
            let complete = |index: &mut CommitIndex| {
                for (commit, parents) in &commits {
                    if find(index, commit).is_none() {
                        let parents = parents.iter().map(|parent| find(index, parent).unwrap());
                        let parents: Vec<u32> = parents.collect();
                        index.insert(*commit, &parents).unwrap();
                    }
                }
                index.save();
            };
            complete(&mut CommitIndex::load(path.clone()));

            let bytes = std::fs::read(&path).unwrap();
            std::fs::write(&path, &bytes[..rng.usize(..bytes.len())]).unwrap();
            complete(&mut CommitIndex::load(path.clone()));

            let index = CommitIndex::load(path);
            for (commit, parents) in &commits {
                let position = find(&index, commit).unwrap();
                let table = index.table();
                let found: Vec<_> = table
                    .parents(position)
                    .map(|at| table.outline(at))
                    .collect();
                assert_eq!(
                    (table.outline(position), &found),
                    (*commit, parents),
                    "seed {seed}"
                );
            }
        }
    }
}
