//! Tracks whether the local content of a large file counts as a copy: whether it is retained or cached.
//!
//! A file is *retained* once the node has had the complete content, whether written, added or
//! fetched to keep. The content stays, even if partly damaged, until peers promise to keep a copy
//! (`docs/dev/chunks.md`). A file is *cached* after peers have promised, or if the file is unwanted
//! and was never complete locally. Cached content may be evicted at any time. The remaining files
//! have no state: the download is in progress, or finished before the state was recorded.
//!
//! Invariant: a file committed or added locally is durably marked as retained before the operation
//! is acknowledged. A crash may lose a transition to cached, which only restores the previous
//! state. Threads: any.
//!
//! Format of the file `away`: the magic `cellfsA1`, then 25-byte records. A record is a state byte
//! (0 no state, 1 cached, 2 retained), the id of the manifest head, and a CRC-32 of the two fields.
//! The next write truncates anything after the last valid record.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

use cellfs_base::format;
use cellfs_base::id::Oid;
use cellfs_base::record_file::RecordFile;
use cellfs_base::sync::lock;
use cellfs_storage::git::objects::ObjectStore;

use super::LargeFiles;
use crate::VolumeResult;

const MAGIC: &[u8; 8] = b"cellfsA1";
const _: () = assert!(MAGIC[7] == b'0' + format::COPY_STATES);
const BODY_BYTES: usize = 21;
/// The log is compacted when records outnumber files by more than this number.
const COMPACTION_SLACK: u64 = 4096;
/// The most changes that wait for their reader.
const CHANGES_MAX: usize = 1 << 18;

/// Whether the local content of a large file is evictable or counts as a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContentStatus {
    Cached = 1,
    Retained = 2,
}

const CACHED: Option<ContentStatus> = Some(ContentStatus::Cached);
const RETAINED: Option<ContentStatus> = Some(ContentStatus::Retained);

fn encode_record(head: &Oid, state: Option<ContentStatus>) -> [u8; BODY_BYTES] {
    let mut out = [state.map_or(0, |state| state as u8); BODY_BYTES];
    out[1..].copy_from_slice(head.as_slice());
    out
}

fn decode_record(body: &[u8; BODY_BYTES]) -> Option<(Oid, Option<ContentStatus>)> {
    let [first, id @ ..] = *body;
    let state = *[None, CACHED, RETAINED].get(usize::from(first))?;
    Some((Oid::from(id), state))
}

#[derive(Debug)]
struct RetainedFileTable {
    heads: HashMap<Oid, ContentStatus>,
    file: RecordFile<BODY_BYTES>,
    /// The files whose state has changed since [`RetainedFileLog::take_changes`], or `None` if they are too many.
    changed: Option<Vec<Oid>>,
}

impl RetainedFileTable {
    fn set(&mut self, head: Oid, state: Option<ContentStatus>) {
        match &mut self.changed {
            Some(changed) if changed.len() < CHANGES_MAX => changed.push(head),
            _ => self.changed = None,
        }
        match state {
            Some(state) => drop(self.heads.insert(head, state)),
            None => drop(self.heads.remove(&head)),
        }
    }
}

/// Persistent map from manifest head to `ContentStatus`. See the module documentation.
#[derive(Debug)]
pub(crate) struct RetainedFileLog(Mutex<RetainedFileTable>);

impl RetainedFileLog {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let mut records = Vec::new();
        let file = RecordFile::open_and_repair(path, *MAGIC, "the list of copies", |body| {
            decode_record(body).map(|r| records.push(r))
        })?;
        let heads = HashMap::new();
        let mut list = RetainedFileTable {
            heads,
            file,
            changed: None,
        };
        for (head, state) in records {
            list.set(head, state);
        }
        Ok(Self(Mutex::new(list)))
    }

    /// Takes over the marks of a store whose content has been added. A retained file stays retained.
    pub(crate) fn absorb(&self, other: &Self) -> io::Result<()> {
        self.set(&other.heads_in(ContentStatus::Retained), RETAINED, |_| true)?;
        self.set(&other.heads_in(ContentStatus::Cached), CACHED, |was| {
            was.is_none()
        })
    }

    /// Returns the files whose state has changed since the last call, or `None` if any may have.
    pub(super) fn take_changes(&self) -> Option<Vec<Oid>> {
        self.list().changed.replace(Vec::new())
    }

    /// Lists the retained files, also those whose manifest is not stored yet.
    pub(super) fn list_retained(&self) -> Vec<Oid> {
        self.heads_in(ContentStatus::Retained)
    }

    fn list(&self) -> MutexGuard<'_, RetainedFileTable> {
        lock(&self.0)
    }

    fn state_of(&self, head: &Oid) -> Option<ContentStatus> {
        self.list().heads.get(head).copied()
    }

    fn heads_in(&self, wanted: ContentStatus) -> Vec<Oid> {
        let list = self.list();
        let found = list.heads.iter().filter(|(_, state)| **state == wanted);
        found.map(|(head, _)| *head).collect()
    }

    /// Sets the state of every file in `heads` whose current state satisfies the predicate.
    fn set(
        &self,
        heads: &[Oid],
        state: Option<ContentStatus>,
        of: fn(Option<ContentStatus>) -> bool,
    ) -> io::Result<()> {
        let mut list = self.list();
        let mut new: Vec<Oid> = heads.to_vec();
        new.sort_unstable();
        new.dedup();
        new.retain(|h| {
            let previous = list.heads.get(h).copied();
            previous != state && of(previous)
        });
        if new.is_empty() {
            return Ok(());
        }

        // Update memory even if the write fails: a released copy must stop counting as a replica.
        if state == CACHED {
            new.iter().for_each(|h| list.set(*h, state));
        }
        write(&mut list, &new, state)?;
        new.iter().for_each(|h| list.set(*h, state));
        Ok(())
    }
}

fn write(
    list: &mut RetainedFileTable,
    new: &[Oid],
    state: Option<ContentStatus>,
) -> io::Result<()> {
    let mut records: Vec<_> = new.iter().map(|head| encode_record(head, state)).collect();
    let is_long = list.file.records() > list.heads.len() as u64 + COMPACTION_SLACK;
    // After a failed write, memory may hold changes that the file lacks.
    if !list.file.is_torn() && !is_long {
        return list.file.append(&records);
    }
    if state.is_none() {
        records.clear();
    }

    let unchanged = list
        .heads
        .iter()
        .filter(|(head, _)| new.binary_search(head).is_err());
    records.extend(unchanged.map(|(head, previous)| encode_record(head, Some(*previous))));
    list.file.replace(&records)
}

impl LargeFiles {
    /// Returns whether the local content of a large file is only cached and may be evicted.
    #[must_use]
    pub fn is_cached_only(&self, head: &Oid) -> bool {
        self.retained.state_of(head) == CACHED
    }

    /// Returns whether a large file counts as a replica and must stay until peers promise to keep a
    /// copy.
    #[must_use]
    pub fn is_retained(&self, head: &Oid) -> bool {
        self.retained.state_of(head) == RETAINED
    }

    /// Returns the manifest heads of the retained files. A commit marks a file before it stores the
    /// manifest, so this leaves out the marks of commits that are running or were interrupted.
    #[must_use]
    pub fn retained_files(&self) -> Vec<Oid> {
        let mut heads = self.retained.heads_in(ContentStatus::Retained);
        heads.retain(|head| self.repo.has(head).unwrap_or(true));
        heads
    }

    /// Returns the manifest heads of the cached-only files.
    #[must_use]
    pub fn cached_only_files(&self) -> Vec<Oid> {
        self.retained.heads_in(ContentStatus::Cached)
    }

    /// Marks large files that the caller found incomplete as cached. Skips files retained since,
    /// for example by a local write.
    ///
    /// # Errors
    /// Fails on an I/O error. The files then have no state after a restart.
    pub fn mark_cached_unless_retained(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.retained.set(heads, CACHED, |was| was.is_none())?)
    }

    /// Marks large files as cached. The caller must hold promises from peers to keep the files.
    ///
    /// # Errors
    /// Fails on an I/O error. The files are then retained again after a restart.
    pub fn mark_cached(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.retained.set(heads, CACHED, |_| true)?)
    }

    /// Clears the cached state of large files, so fetched content is no longer evicted.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the states unchanged.
    pub fn unmark_cached(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.retained.set(heads, None, |was| was == CACHED)?)
    }

    /// Durably marks complete large files as retained. Skips cached-only files.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the states unchanged.
    pub fn mark_retained_unless_cached(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.retained.set(heads, RETAINED, |was| was.is_none())?)
    }

    /// Durably marks a locally written or added large file as retained, regardless of the previous
    /// state.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the state unchanged.
    pub fn mark_retained(&self, head: &Oid) -> VolumeResult<()> {
        self.mark_all_retained(&[*head])
    }

    pub(super) fn mark_all_retained(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.retained.set(heads, RETAINED, |_| true)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_BYTES: usize = 25;

    fn head(n: u8) -> Oid {
        Oid::from([n; 20])
    }

    fn all(a: &RetainedFileLog, state: ContentStatus) -> Vec<Oid> {
        let mut all = a.heads_in(state);
        all.sort();
        all
    }

    fn any(_: Option<ContentStatus>) -> bool {
        true
    }

    #[test]
    fn states_survive_restart_and_torn_tail_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("away");
        let a = RetainedFileLog::open(path.clone()).unwrap();
        assert!(a.list().heads.is_empty() && !path.exists());
        a.set(&[head(1), head(2)], CACHED, any).unwrap();
        a.set(&[head(4), head(2)], RETAINED, any).unwrap();
        a.set(&[head(3), head(2)], CACHED, any).unwrap();
        a.set(&[head(1)], None, any).unwrap();
        let again = RetainedFileLog::open(path.clone()).unwrap();
        assert_eq!(all(&again, ContentStatus::Cached), [head(2), head(3)]);
        assert_eq!(all(&again, ContentStatus::Retained), [head(4)]);
        let whole = std::fs::read(&path).unwrap();
        for cut in 1..RECORD_BYTES {
            std::fs::write(&path, &whole[..whole.len() - cut]).unwrap();
            let cut = RetainedFileLog::open(path.clone()).unwrap();
            assert_eq!(
                all(&cut, ContentStatus::Cached),
                [head(1), head(2), head(3)]
            );
            // New records must not be appended after the torn record.
            cut.set(&[head(9)], RETAINED, any).unwrap();
            cut.set(&[head(3)], None, any).unwrap();
            let again = RetainedFileLog::open(path.clone()).unwrap();
            assert_eq!(all(&again, ContentStatus::Cached), [head(1), head(2)]);
            assert_eq!(all(&again, ContentStatus::Retained), [head(4), head(9)]);
        }
        let mut other = whole;
        other[7] = b'9';
        std::fs::write(&path, other).unwrap();
        assert!(RetainedFileLog::open(path).is_err());
    }

    #[test]
    fn log_size_stays_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("away");
        let a = RetainedFileLog::open(path.clone()).unwrap();
        a.set(&[head(7)], CACHED, any).unwrap();
        let many: Vec<Oid> = (0..200).map(head).filter(|h| *h != head(7)).collect();
        for _ in 0..50 {
            a.set(&many, CACHED, any).unwrap();
            a.set(&many, None, any).unwrap();
        }
        let most = (COMPACTION_SLACK + 600) * RECORD_BYTES as u64;
        assert!(std::fs::metadata(&path).unwrap().len() < most);
        assert_eq!(
            all(&RetainedFileLog::open(path).unwrap(), ContentStatus::Cached),
            [head(7)]
        );
    }

    #[test]
    fn failed_write_never_marks_a_file_retained() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("none/away");
        let a = RetainedFileLog::open(path.clone()).unwrap();
        assert!(a.set(&[head(1)], CACHED, any).is_err());
        assert_eq!(a.state_of(&head(1)), CACHED, "it does not count any more");
        for state in [None, RETAINED] {
            assert!(a.set(&[head(1), head(3)], state, any).is_err());
            assert_eq!(a.state_of(&head(1)), CACHED, "nothing says that it lasts");
            assert_eq!(a.state_of(&head(3)), None);
        }
        std::fs::create_dir(dir.path().join("none")).unwrap();
        a.set(&[head(1)], RETAINED, any).unwrap();
        a.set(&[head(2)], CACHED, any).unwrap();
        let again = RetainedFileLog::open(path).unwrap();
        assert_eq!(
            (again.state_of(&head(1)), again.state_of(&head(2))),
            (RETAINED, CACHED)
        );
    }
}
