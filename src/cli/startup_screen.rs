//! Terminal output and prompts while a node starts.

use std::collections::VecDeque;
use std::io::{self, IsTerminal};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::readable::format_bytes;
use cellfs_base::sync::lock;
use cellfs_control::failure::CommandResult;
use cellfs_control::readiness::{ReadyInfo, StartupEvent, StartupListener, SyncProgress};

use super::cells::hints;
use super::output::{Tone, confirm, print_line, print_note, print_raw};
use super::progress_line::ProgressLine;
use super::service::has_systemd;

/// The averaging window for the rate.
const RATE_WINDOW: Duration = Duration::from_secs(4);

/// Shows startup events to the user. Draws progress only on a terminal.
#[derive(Debug)]
pub(super) struct StartupScreen {
    line: Mutex<ProgressLine>,
    meter: Mutex<RateMeter>,
}

/// Measures bytes per second over a sliding window.
#[derive(Debug, Default)]
struct RateMeter(VecDeque<(Instant, u64)>);

impl RateMeter {
    /// Records the byte total. Returns the rate once time has passed since the first sample.
    fn record(&mut self, now: Instant, bytes: u64) -> Option<u64> {
        if self.0.back().is_some_and(|(_, b)| *b > bytes) {
            // A lower total means a new fetch has started.
            self.0.clear();
        }
        while self.0.len() > 1 && self.0.front().is_some_and(|(t, _)| now - *t > RATE_WINDOW) {
            self.0.pop_front();
        }
        if self
            .0
            .back()
            .is_none_or(|(t, _)| now - *t >= RATE_WINDOW / 16)
        {
            self.0.push_back((now, bytes));
        }
        let (first, before) = *self.0.front()?;
        let ms = u64::try_from((now - first).as_millis()).ok()?;
        (bytes - before).saturating_mul(1000).checked_div(ms)
    }
}

impl StartupScreen {
    pub(super) fn new() -> Self {
        Self {
            line: Mutex::new(ProgressLine::new(Duration::MAX)),
            meter: Mutex::default(),
        }
    }

    fn draw(&self, progress: &SyncProgress) {
        let rate = lock(&self.meter).record(Instant::now(), progress.bytes_done);
        lock(&self.line).show(|| format!("syncing: {}", describe_fetch(progress, rate)));
    }

    /// Erases the progress line before further output.
    pub(super) fn clear(&self) {
        lock(&self.line).clear();
    }
}

/// Formats a fetch's progress. `rate` is in bytes per second.
pub(super) fn describe_fetch(p: &SyncProgress, rate: Option<u64>) -> String {
    let done = p.objects_done.min(p.objects_total);
    let Some(percent) = (done * 100).checked_div(p.objects_total) else {
        return "waiting for the object count".to_owned();
    };
    let rate = rate.map_or_else(String::new, |r| format!(", {}/s", format_bytes(r)));
    let total = p.objects_total;
    let bytes = format_bytes(p.bytes_done);
    format!("{percent}%, {done} of {total} objects, {bytes}{rate}")
}

impl StartupListener for StartupScreen {
    fn notify(&self, event: &StartupEvent) {
        if let StartupEvent::Sync(progress) = event {
            return self.draw(progress);
        }
        self.clear();
        match event {
            StartupEvent::Note { text } => print_note(text),
            StartupEvent::Ready(ready) => _ = print_ready_info(ready),
            // The command prints a failure on exit.
            _ => {}
        }
    }

    fn confirm_code(&self, code: &str) -> Option<bool> {
        self.clear();
        if !io::stdin().is_terminal() {
            // The refusal that follows shows the code.
            return None;
        }
        print_note(format!("pairing code: {code}"));
        print_note(format!(
            "`cellfs status` on a member must show the same code. Let this node in there with: cellfs node admit {code}"
        ));
        let is_confirmed = confirm("The same code there?");
        if is_confirmed {
            print_note("Waiting until a member admits this node.");
        }
        Some(is_confirmed)
    }
}

fn remove_credentials(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    Some(format!("{scheme}://{}", rest.rsplit('@').next()?))
}

fn find_volume(ready: &ReadyInfo) -> Option<&str> {
    ready
        .url
        .as_deref()?
        .rsplit('/')
        .next()?
        .strip_suffix(".git")
}

/// Says on a terminal what has happened and what to do next. Scripts get labelled lines: the node id and, last, the git URL.
/// Neither gets a secret, because the output of a start ends in logs.
pub(super) fn print_ready_info(ready: &ReadyInfo) -> CommandResult<()> {
    if !io::stdout().is_terminal() {
        print_line(format!("node {}", ready.node))?;
        if let Some(url) = ready.url.as_deref().and_then(remove_credentials) {
            print_line(format!("git {url}"))?;
        }
        return Ok(());
    }
    match (&ready.dir, find_volume(ready)) {
        (Some(dir), Some(volume)) => {
            let rest = format!(" {}, which shows the volume {volume}.", dir.display());
            Tone::Good.print("Mounted", &rest)?;
        }
        (Some(dir), None) => Tone::Good.print("Mounted", &format!(" {}.", dir.display()))?,
        (None, _) => Tone::Good.print("The node is running.", "")?,
    }
    let mut steps = vec!["To invite another machine into this cell: cellfs invite"];
    if ready.dir.is_some() && has_systemd() {
        steps.push("To get the folder back after a reboot: cellfs service enable");
    }
    steps.push("To see how things stand: cellfs status, or cellfs web");
    print_raw(format!("\n{}", hints::address(&steps.join("\n"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_one_short_line() {
        let mut p = SyncProgress {
            objects_done: 50,
            objects_total: 200,
            bytes_done: 12_345_678,
            from: String::new(),
        };
        assert_eq!(
            describe_fetch(&p, Some(345_000)),
            "25%, 50 of 200 objects, 11.8 MiB, 336.9 KiB/s"
        );
        p.objects_total = 0;
        assert_eq!(describe_fetch(&p, None), "waiting for the object count");
    }

    #[test]
    fn rate_covers_only_the_recent_window() {
        let mut meter = RateMeter::default();
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        assert_eq!(meter.record(at(0), 0), None);
        assert_eq!(meter.record(at(1_000), 1_000_000), Some(1_000_000));
        for s in 2..=60 {
            meter.record(at(s * 1_000), 1_000_000 + (s - 1) * 5_000);
        }
        let rate = meter.record(at(61_000), 1_300_000).expect("a rate");
        assert!((4_900..5_100).contains(&rate), "{rate}");
        assert!(meter.0.len() < 40);
        assert_eq!(meter.record(at(62_000), 10), None, "another fetch");
    }
}
