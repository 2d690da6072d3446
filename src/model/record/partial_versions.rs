//! Lets a commit state that earlier versions of a file were committed in the middle of a write.
//!
//! Only the next commit can tell, because a program may also close the file without writing more. The statement is a
//! header of that commit's keep-commit. No merge reads the header. Threads: any.

use std::collections::HashMap;
use std::ops::Range;

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_storage::git::objects::ObjectStore;

use super::RecordResult;
use super::ancestry::Ancestry;
use super::commit;
use super::git_commit::read_exact;

const CONTINUES_HEADER: &str = "cellfs-continues";
/// Further files of one commit get no mark, which bounds the size of the header.
const MARKED_FILES_MAX: usize = 1024;

/// Returns the keep-commit to use instead of `keep_commit`, so that the commit `stamp` marks `writes`. Each is a file,
/// with the first commit that took the file while the same write went on.
///
/// # Errors
/// Fails if the store does.
pub fn mark_continued_writes(
    objs: &dyn ObjectStore,
    keep_commit: Option<Oid>,
    stamp: Stamp,
    writes: &[(FileId, Dot)],
) -> RecordResult<Option<Oid>> {
    let own = writes
        .iter()
        .filter(|(_, first)| first.branch == stamp.branch);
    let words = own.map(|(id, first)| format!("{:x}:{:x}", id.as_u128(), first.seq));
    let words = Vec::from_iter(words.take(MARKED_FILES_MAX));
    if words.is_empty() {
        return Ok(keep_commit);
    }
    let unmarked = match keep_commit {
        Some(id) => id,
        None => commit::keep_alive(objs, [].into(), [].into(), stamp)?,
    };

    let mut marked = read_exact(objs, &unmarked)?;
    marked
        .extra
        .push((CONTINUES_HEADER.into(), words.join(" ").into()));
    marked.put(objs).map(Some)
}

fn parse_mark(word: &str) -> Option<(u128, u64)> {
    let (id, first) = word.split_once(':')?;
    let id = u128::from_str_radix(id, 16).ok()?;
    Some((id, u64::from_str_radix(first, 16).ok()?))
}

/// The versions that some commits have marked, as ranges of sequence numbers for a file and a branch.
#[derive(Debug, Default)]
pub struct PartialVersions(HashMap<(u128, BranchId), Vec<Range<u64>>>);

impl PartialVersions {
    /// Reads the marks in the history of `heads` that the version vector `seen` does not cover. A commit that cannot
    /// be read marks nothing.
    #[must_use]
    pub fn read_beyond(objs: &dyn ObjectStore, heads: Vec<Oid>, seen: &[(BranchId, u64)]) -> Self {
        let mut partial = Self::default();
        for record in Ancestry::beyond(objs, heads, seen).flatten() {
            let Dot { branch, seq } = record.head.stamp.dot();
            for tip in record.tips.iter().flat_map(|tip| read_exact(objs, tip)) {
                let header = tip.header(CONTINUES_HEADER).filter(|_| tip.is_internal());
                let words = String::from_utf8_lossy(header.unwrap_or_default());
                for (id, first) in words.split(' ').filter_map(parse_mark) {
                    partial.0.entry((id, branch)).or_default().push(first..seq);
                }
            }
        }
        partial
    }

    /// Returns whether the commit `version` took a file in the middle of a write.
    #[must_use]
    pub fn contains(&self, file: FileId, version: Dot) -> bool {
        let ranges = self.0.get(&(file.as_u128(), version.branch));
        ranges.is_some_and(|ranges| ranges.iter().any(|range| range.contains(&version.seq)))
    }
}
