//! Derives a file's change time from the arrival of its commits on this node.
//!
//! An incremental backup takes the files whose change time follows its last run. Neither the modification time nor the
//! time of the commit will do for that, because a change can arrive long after both.
//! Threads: any, under the lock of the inode table.

use cellfs_base::clock;
use cellfs_base::stamp::Stamp;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::Record;

use super::inode_table::{InodeTable, LookupContext};
use crate::VolumeResult;

/// The commits that count for a change time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CountedCommits {
    All,
    /// An inode has the exact times of the changes through the mounts, and their commits must stay invisible.
    Foreign,
}

fn list_stamps(record: &Record) -> impl Iterator<Item = Stamp> {
    let fields = &record.fields;
    let numbers = [fields.mode, fields.uid, fields.gid].into_iter().flatten();
    let versions = record.content.iter().map(|version| version.stamp);
    versions
        .chain(record.location.iter().map(|location| location.stamp))
        .chain(numbers.map(|field| field.stamp))
        .chain(fields.mtime.map(|field| field.stamp))
        .chain(fields.xattrs.values().map(|field| field.stamp))
}

impl InodeTable {
    /// Returns when the latest change of an entry in the view has arrived, or its modification time if that is later.
    pub(super) fn derive_change_time(
        &self,
        cx: LookupContext<'_>,
        entry: &VisibleEntry,
        counted: CountedCommits,
    ) -> VolumeResult<i64> {
        let src = RecordStore::new(&*self.view.stage, cx.cache);
        let record = self.view.state.record(src, entry.id())?;
        let times = cx.repo.commit_times();
        let mut latest = entry.mtime;
        let mut previous = None;
        for stamp in record.iter().flat_map(list_stamps) {
            let is_repeated = previous.replace(stamp) == Some(stamp);
            if is_repeated
                || counted == CountedCommits::Foreign && self.is_branch_of_mounts(stamp.branch)
            {
                continue;
            }
            // The worker records an arrival just after the view has changed.
            let arrived_ms = if times.read(|log| log.has(stamp.dot())) {
                times.time_of(stamp).arrived_ms
            } else {
                clock::now_ms()
            };
            let arrived = i64::try_from(arrived_ms.saturating_mul(1_000_000));
            latest = latest.max(arrived.unwrap_or(i64::MAX));
        }
        Ok(latest)
    }
}
