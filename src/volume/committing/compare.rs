//! Compares passed-through files with their last commit, to find stores that changed no file time.
//!
//! Invariant: a file stays bound in the journal until its content is verified, so recovery makes
//! the same comparison after a crash. Threads: the volume's reader thread; the volume's own thread
//! when everything has to be committed.

use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::manifest;

use crate::VolumeResult;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::OverlayFile;
use crate::large::contents::FileContents;
use crate::large::hashing::PassLimits;
use crate::large::{self, LargeFiles};

/// Files above this size are compared only after a pause, because the next edit often follows.
const DELAYED_ABOVE_BYTES: u64 = 32 << 20;
const DELAY: Duration = Duration::from_secs(10);
/// Polling pauses this many times as long as it runs, which bounds it to about 5 % of a core.
const PAUSE_FACTOR: u32 = 20;

/// Whether a comparison may wait for its delay and the polling interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ComparisonUrgency {
    Background,
    Now,
}

/// Returns the committed content of an inode, unless a commit is about to read the inode anyway.
fn committed_content(table: &InodeTable, ino: InodeNumber) -> Option<(FileKind, Oid)> {
    let inode = table.inodes.get(&ino)?;
    let is_pending =
        table.is_dirty(ino) || inode.is_new || table.uncommitted.is_committing_content(ino);
    (!is_pending && !inode.removed).then_some((inode.shown.kind, inode.shown.blob))
}

fn hash_content(
    files: &LargeFiles,
    file: &OverlayFile,
    kind: FileKind,
    goes_on: &dyn Fn() -> bool,
) -> VolumeResult<Oid> {
    match kind {
        FileKind::Large => {
            let limits = PassLimits::in_background(goes_on);
            Ok(manifest::head_id(&files.hash_overlay(file, limits)?))
        }
        _ => large::content_id(kind, &*file.file()?),
    }
}

impl FileContents {
    /// Lists the files whose comparison is due.
    pub(super) fn due_comparisons(&self, urgency: ComparisonUrgency) -> Vec<InodeNumber> {
        let is_urgent = urgency == ComparisonUrgency::Now;
        let table = self.handles.table.lock();
        let is_due = |ino: &InodeNumber| {
            let Some(file) = table.inodes.overlay_of(*ino) else {
                return false;
            };
            let delay = || DELAY * u32::from(file.len() > DELAYED_ABOVE_BYTES);
            file.detector.is_comparison_due(None)
                && committed_content(&table, *ino).is_some()
                && (is_urgent || file.detector.is_comparison_due(Some(delay())))
        };
        let all = table.uncommitted.passthrough_inodes();
        all.filter(is_due).collect()
    }

    /// Compares files with their commits. A difference is reported as a write at the next check.
    pub(super) fn compare(&self, inos: &[InodeNumber], goes_on: &dyn Fn() -> bool) {
        let start = Instant::now();
        let mut compared = Vec::new();
        for &ino in inos.iter().take_while(|_| goes_on()) {
            let table = self.handles.table.lock();
            let file = table.inodes.overlay_of(ino).cloned();
            let content = committed_content(&table, ino);
            // The reference to the overlay file keeps the inode bound until the result is in.
            let (Some(file), Some((kind, blob))) = (file, content) else {
                continue;
            };
            file.detector.begin_read();
            let writes = file.write_count();
            drop(table);
            let is_wanted = || goes_on() && file.write_count() == writes;
            let found = hash_content(&self.large, &file, kind, &is_wanted);
            // A detected write leads to a commit of its own. An unreadable file counts as changed,
            // so that the commit reports the error.
            if is_wanted() && found.ok() != Some(blob) {
                file.detector.force_write();
            }
            compared.push((file, goes_on()));
        }
        for (file, is_complete) in compared {
            let pause = start.elapsed() * PAUSE_FACTOR;
            file.detector.end_comparison(is_complete, pause);
        }
    }
}
