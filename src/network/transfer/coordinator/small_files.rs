//! Finishes the downloads of small files in batches, so that many files share one flush and one mark.
//!
//! A file that has arrived is readable at once, and leaves the scheduler to make room for the next one.
//!
//! Invariant: such a file stays wanted, and counts in the status, until its batch is durable.

use std::collections::HashSet;
use std::sync::Arc;

use super::TransferCoordinator;
use crate::transfer::entry::DownloadEntry;
use crate::transfer::scheduler::DownloadId;
use crate::transfer::{TransferKey, TransferMessage, download};

/// While other downloads run, a batch waits this long for their files.
const GATHERING_MS: u64 = 400;

/// The small files whose chunks have all arrived.
#[derive(Default)]
pub(super) struct ArrivedFiles {
    /// The files that are still open.
    open: Vec<DownloadId>,
    /// The next batch, and when it began.
    waiting: Vec<Arc<DownloadEntry>>,
    waiting_since: u64,
    /// The batch that is being flushed.
    flushing: Vec<TransferKey>,
}

impl ArrivedFiles {
    pub(super) fn add(&mut self, file: DownloadId) {
        self.open.push(file);
    }

    /// Returns the number of closed files that are not durable yet.
    pub(super) fn count(&self) -> usize {
        self.waiting.len() + self.flushing.len()
    }

    pub(super) fn has(&self, name: &TransferKey) -> bool {
        self.flushing.contains(name) || self.waiting.iter().any(|entry| entry.name == *name)
    }
}

impl TransferCoordinator<'_> {
    /// Closes the small files that have arrived, and flushes them if it is time.
    pub(super) fn gather_small_files(&mut self) {
        let now = self.now();
        let arrived = std::mem::take(&mut self.small_files.open);
        if self.small_files.waiting.is_empty() {
            self.small_files.waiting_since = now;
        }
        for file in &arrived {
            let entry = self.open.get(file).map(|open| open.entry.clone());
            self.small_files.waiting.extend(entry);
            self.close(*file);
        }
        if !arrived.is_empty() {
            self.start_queued();
        }

        let files = &mut self.small_files;
        let may_grow = !self.loading.is_empty() || self.open.values().any(|open| open.keep);
        let is_due = !may_grow || files.waiting_since + GATHERING_MS <= now;
        if files.waiting.is_empty() || !files.flushing.is_empty() || !is_due {
            return;
        }
        let batch = std::mem::take(&mut files.waiting);
        files.flushing = batch.iter().map(|entry| entry.name.clone()).collect();
        self.shared.spawn_work(
            move |shared| download::finish_packed(shared, batch),
            |whole| TransferMessage::BatchFinished(whole.unwrap_or_default()),
        );
    }

    pub(super) fn on_batch_finished(&mut self, whole: &HashSet<TransferKey>) {
        for name in std::mem::take(&mut self.small_files.flushing) {
            let is_complete = whole.contains(&name);
            self.end_download(name, is_complete);
        }
        if self.orders.wanted.is_empty() {
            self.orders.wanted.shrink_to_fit();
        }
    }
}
