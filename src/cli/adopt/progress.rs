//! Shows how far an adoption is, from a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use cellfs_base::readable::format_bytes;

use crate::cli::progress_line::{ProgressLine, REDRAW_INTERVAL};

const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// The work that is done.
#[derive(Debug, Default)]
pub(super) struct AdoptionProgress {
    pub(super) files: AtomicU64,
    pub(super) bytes: AtomicU64,
}

/// Shows the progress until it is dropped.
pub(super) struct AdoptionProgressDisplay(Option<(SyncSender<()>, JoinHandle<()>)>);

impl AdoptionProgressDisplay {
    pub(super) fn start(
        activity: &'static str,
        progress: Arc<AdoptionProgress>,
        files: u64,
        bytes: u64,
    ) -> Self {
        let (running, ended) = sync_channel(0);
        let describe = move || {
            format!(
                "{activity}: {} of {files} files, {} of {}",
                progress.files.load(Ordering::Relaxed),
                format_bytes(progress.bytes.load(Ordering::Relaxed).min(bytes)),
                format_bytes(bytes)
            )
        };
        let thread = std::thread::spawn(move || {
            let mut line = ProgressLine::new(LINE_INTERVAL);
            while ended.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                line.show(&describe);
            }
        });
        Self(Some((running, thread)))
    }
}

impl Drop for AdoptionProgressDisplay {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            let _only_the_display_has_failed = thread.join();
        }
    }
}
