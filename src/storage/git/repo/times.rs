//! Stores the times of a repository's commits in the file `cellfs-times`.
//!
//! Invariant: losing entries loses no content. Their commits arrive anew at the next start, which
//! only makes periods end later. Threads: any that may block.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use cellfs_base::commit_time::{ARRIVAL_BYTES, CommitTimes};
use cellfs_base::record_file::RecordFile;
use cellfs_base::sync::lock;

use super::BareRepo;

const TIMES_FILE: &str = "cellfs-times";
const MAGIC: [u8; 8] = *b"cellfsT1";

#[derive(Debug)]
pub(super) struct RepoTimes {
    times: CommitTimes,
    /// `None` while an unreadable file is in the way.
    file: Mutex<Option<RecordFile<ARRIVAL_BYTES>>>,
}

impl RepoTimes {
    pub(super) fn load(repo: &Path) -> Self {
        let times = CommitTimes::default();
        let path = repo.join(TIMES_FILE);
        let file = times.update(|log| RecordFile::open(path, MAGIC, |record| log.load(record)));
        if let Err(error) = &file {
            tracing::warn!(%error, "ignoring the recorded times of commits");
        }
        Self {
            times,
            file: Mutex::new(file.ok()),
        }
    }
}

impl BareRepo {
    /// Returns the times of the commits.
    #[must_use]
    pub fn commit_times(&self) -> &CommitTimes {
        &self.times.times
    }

    /// Makes the times of the commits durable.
    ///
    /// # Errors
    /// Fails on an I/O error. The next call writes the same entries again.
    pub fn save_commit_times(&self) -> io::Result<()> {
        let mut slot = lock(&self.times.file);
        let file = match &mut *slot {
            Some(file) => file,
            None => {
                let path = self.path.join(TIMES_FILE);
                std::fs::remove_file(&path)?;
                slot.insert(RecordFile::open(path, MAGIC, |_| None)?)
            }
        };
        let saved = usize::try_from(file.records()).unwrap_or(usize::MAX);
        let records = self.commit_times().update(|log| log.seal(saved));
        if records.is_empty() {
            Ok(())
        } else {
            file.append(&records)
        }
    }
}
