//! Shows progress on standard error: in one redrawn line on a terminal, and otherwise in a line now and then.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use super::output::{CLEAR_LINE, print_note, sanitize};

/// The time before the first drawing, and between two drawings.
pub(super) const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// A line of progress. It is erased on drop.
#[derive(Debug)]
pub(super) struct ProgressLine {
    /// The time between two lines without a terminal.
    log_interval: Duration,
    last_shown: Instant,
    is_drawn: bool,
}

impl ProgressLine {
    pub(super) fn new(log_interval: Duration) -> Self {
        Self {
            log_interval,
            last_shown: Instant::now(),
            is_drawn: false,
        }
    }

    /// Shows the text, unless the last one is too recent.
    pub(super) fn show(&mut self, text: impl FnOnce() -> String) {
        let elapsed = self.last_shown.elapsed();
        if elapsed < REDRAW_INTERVAL {
            return;
        }
        if io::stderr().is_terminal() {
            let _ = write!(io::stderr(), "{CLEAR_LINE}{}", sanitize(&text()));
            self.is_drawn = true;
        } else if elapsed >= self.log_interval {
            print_note(text());
        } else {
            return;
        }
        self.last_shown = Instant::now();
    }

    /// Erases the line before further output.
    pub(super) fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            let _ = write!(io::stderr(), "{CLEAR_LINE}");
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}
