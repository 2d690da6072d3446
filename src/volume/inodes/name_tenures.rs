//! Decides whether a file that comes to a name continues the tenure of the file that was there, and so keeps its links.
//!
//! The rule is stricter than that for a file's history, because a wrong yes shows a file to strangers. Threads: any.

use std::num::NonZeroUsize;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::record::tenure::Tenure;
use cellfs_programs::saves::SaveStart;
use lru::LruCache;

use super::inode::InodeNumber;

/// The most names that are remembered.
const NAMES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("1024");
/// How long the process that has removed a file may take to write the name again. A busy machine must not
/// change the outcome of a unit test.
const AT_ONCE_MS: u64 = if cfg!(test) { 200_000 } else { 2000 };
/// How long a file that was prepared before the removal may take to come to the name.
const PREPARED_MS: u64 = 5 * AT_ONCE_MS;

/// A file that was removed, or renamed to something that may be a backup.
#[derive(Clone, Debug)]
pub(crate) struct InterruptedTenure {
    pub(crate) tenure: Tenure,
    pub(crate) start: SaveStart,
    /// The thread that has made the call, or 0 if the node cannot see it.
    pub(crate) thread: u32,
    pub(crate) at_ms: u64,
    /// The files that were created later have greater inode numbers than this.
    pub(crate) last_ino: InodeNumber,
}

impl InterruptedTenure {
    /// Returns whether a file that comes to the name now completes a save. `is_prepared` says that the file existed before
    /// the removal, and is named like the next version. `is_same_process` is asked about the removing thread.
    pub(crate) fn is_resumed(
        &self,
        now_ms: u64,
        is_prepared: bool,
        is_same_process: impl FnOnce(u32) -> bool,
    ) -> bool {
        let elapsed_ms = now_ms.abs_diff(self.at_ms);
        is_prepared && elapsed_ms <= PREPARED_MS
            || elapsed_ms <= AT_ONCE_MS && is_same_process(self.thread)
    }
}

#[derive(Debug)]
pub(crate) enum NameTenure {
    Interrupted(InterruptedTenure),
    /// The file continues the tenure, which the view may not show yet.
    Continued(FileId, Tenure),
}

/// What the last change of each name has meant for its tenure.
#[derive(Debug)]
pub(crate) struct NameTenures(LruCache<(InodeNumber, EntryName), NameTenure>);

impl Default for NameTenures {
    fn default() -> Self {
        Self(LruCache::new(NAMES_MAX))
    }
}

impl NameTenures {
    /// Notes the last change of a name. Without a value, the name has no tenure to pass on.
    pub(crate) fn note(&mut self, key: (InodeNumber, EntryName), value: Option<NameTenure>) {
        match value {
            Some(value) => self.0.put(key, value),
            None => self.0.pop(&key),
        };
    }

    pub(crate) fn find_interrupted(
        &self,
        key: &(InodeNumber, EntryName),
    ) -> Option<&InterruptedTenure> {
        match self.0.peek(key)? {
            NameTenure::Interrupted(left) => Some(left),
            NameTenure::Continued(..) => None,
        }
    }

    /// Returns the tenure that a file with an uncommitted location continues.
    pub(crate) fn find_continued(
        &self,
        key: &(InodeNumber, EntryName),
        file: FileId,
    ) -> Option<Tenure> {
        match self.0.peek(key)? {
            NameTenure::Continued(id, tenure) if *id == file => Some(*tenure),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prepared_file_or_the_same_process_at_once_resumes() {
        let left = InterruptedTenure {
            tenure: Tenure([0; 16]),
            start: SaveStart::Removal,
            thread: 7,
            at_ms: 2 * PREPARED_MS,
            last_ino: 1,
        };
        for (now_ms, is_prepared, thread, expected) in [
            (left.at_ms + 1, false, 7, true),
            (left.at_ms + 1, false, 8, false),
            (left.at_ms + AT_ONCE_MS + 1, false, 7, false),
            (left.at_ms + PREPARED_MS, true, 8, true),
            (left.at_ms + PREPARED_MS + 1, true, 7, false),
            (0, true, 7, false),
        ] {
            let is_resumed = left.is_resumed(now_ms, is_prepared, |remover| remover == thread);
            assert_eq!(is_resumed, expected, "{now_ms} {is_prepared} {thread}");
        }
    }
}
