//! The state that `settle.rs` keeps in the inode table. Plain data, under the table's lock.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use super::inode::InodeNumber;

/// The files with finished writes that no commit has taken yet.
#[derive(Debug, Default)]
pub(crate) struct FinishedWrites {
    /// When the oldest such write of each file was finished. Further writes leave the entry alone.
    pub(crate) since: HashMap<InodeNumber, Instant>,
    /// The files that the next commit takes as they are, even if open or not hashed.
    pub(crate) forced: BTreeSet<InodeNumber>,
}

impl FinishedWrites {
    /// Records that a program has finished writes to a dirty file.
    pub(crate) fn note(&mut self, ino: InodeNumber) {
        self.since.entry(ino).or_insert_with(Instant::now);
    }

    pub(crate) fn is_forced(&self, ino: InodeNumber) -> bool {
        self.forced.contains(&ino)
    }

    /// Forgets the files whose content was taken by a commit or deleted.
    pub(crate) fn retain_dirty(&mut self, dirty: &BTreeSet<InodeNumber>) {
        self.since.retain(|ino, _| dirty.contains(ino));
        self.forced.retain(|ino| dirty.contains(ino));
    }
}
