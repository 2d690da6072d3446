//! Shows how far an adoption is: in one redrawn line on a terminal, and otherwise in a line now and then.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use cellfs_base::readable::format_bytes;

use crate::cli::output::{CLEAR_LINE, print_note};

const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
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
        let is_terminal = io::stderr().is_terminal();
        let interval = if is_terminal {
            REDRAW_INTERVAL
        } else {
            LINE_INTERVAL
        };
        let thread = std::thread::spawn(move || {
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let line = format!(
                    "{activity}: {} of {files} files, {} of {}",
                    progress.files.load(Ordering::Relaxed),
                    format_bytes(progress.bytes.load(Ordering::Relaxed).min(bytes)),
                    format_bytes(bytes)
                );
                if is_terminal {
                    let _ = write!(io::stderr(), "{CLEAR_LINE}{line}");
                } else {
                    print_note(line);
                }
            }
            if is_terminal {
                let _ = write!(io::stderr(), "{CLEAR_LINE}");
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
