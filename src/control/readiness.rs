//! Reports a starting node's progress and readiness to the starter.
//!
//! The starter is either a terminal (`-f`, `serve`) or the `cellfs mount` process that spawned a
//! background node. A background node sends JSON lines over a socket passed as standard input, and
//! reads a reply line after the user has compared the pairing code.
//!
//! Invariants: exactly one outcome, ready or failed, is reported. A slow or dead starter never
//! blocks the node. If the starter exits before the node is ready, the node stops.

use std::io::{self, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::failure::{CommandError, CommandResult};
use crate::lines::{LINE_BYTES_MAX, read_line};

/// Maximum number of lines queued for a slow starter. Further progress lines are dropped.
const LINES_QUEUED: usize = 64;
/// Timeout for writing the final line.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The progress of a fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncProgress {
    /// Objects received.
    pub objects_done: u64,
    /// Total objects, or 0 while unknown.
    pub objects_total: u64,
    /// Bytes received.
    pub bytes_done: u64,
    /// The serving node's id.
    pub from: String,
}

/// The details printed for a ready node or a newly mounted folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyInfo {
    /// The node's id.
    pub node: String,
    /// The volume's git URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The folder, if one is mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
}

/// A message from a starting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum StartupEvent {
    /// The node is ready and the folder responds.
    Ready(ReadyInfo),
    /// The start failed.
    Failed(CommandError),
    /// The user must compare the pairing code. The node waits for a reply.
    Confirm {
        /// The pairing code.
        code: String,
    },
    /// Progress of the initial sync.
    Sync(SyncProgress),
    /// A message for the user.
    Note {
        /// The line.
        text: String,
    },
}

/// The starter's reply to [`StartupEvent::Confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmReply {
    /// The user's answer, or `None` without a terminal.
    pub confirmed: Option<bool>,
}

/// Receives the events of a starting node.
pub trait StartupListener: Send + Sync {
    /// Shows an event; must not block for long.
    fn notify(&self, event: &StartupEvent);
    /// Shows a pairing code and waits for the user's answer. Returns `None` if no user can be
    /// asked.
    fn confirm_code(&self, code: &str) -> Option<bool>;
}

/// A node's channel to the starter, shared between clones.
#[derive(Clone)]
pub struct ReadinessReporter {
    starter: Arc<dyn StartupListener>,
    reported: Arc<AtomicBool>,
    yes: Option<String>,
}

cellfs_base::opaque_debug!(ReadinessReporter);

impl ReadinessReporter {
    /// Creates a reporter. A pairing code equal to `yes` is confirmed without asking.
    #[must_use]
    pub fn new(starter: Arc<dyn StartupListener>, yes: Option<String>) -> Self {
        Self {
            starter,
            reported: Arc::default(),
            yes,
        }
    }

    /// Reports readiness to the starter and to systemd.
    pub fn ready(&self, ready: ReadyInfo) {
        if !self.reported.swap(true, Ordering::SeqCst) {
            notify_systemd(&format!("READY=1\nSTATUS=node {}", ready.node));
            self.starter.notify(&StartupEvent::Ready(ready));
        }
    }

    /// Reports a failed start, unless an outcome was already reported.
    pub fn failed(&self, failure: CommandError) {
        if !self.reported.swap(true, Ordering::SeqCst) {
            self.starter.notify(&StartupEvent::Failed(failure));
        }
    }

    /// Whether [`Self::ready`] or [`Self::failed`] was called.
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.reported.load(Ordering::SeqCst)
    }

    /// Reports the progress of the initial sync. Safe to call often.
    pub fn sync(&self, progress: SyncProgress) {
        self.starter.notify(&StartupEvent::Sync(progress));
    }

    /// Shows a message to the waiting user.
    pub fn note(&self, text: impl Into<String>) {
        self.starter
            .notify(&StartupEvent::Note { text: text.into() });
    }

    /// Shows the pairing code and blocks, possibly for minutes, until the user has compared the
    /// code.
    ///
    /// # Errors
    /// Fails with a refusal if the codes differ or no user can be asked.
    pub fn confirm(&self, code: &str) -> CommandResult<()> {
        if let Some(yes) = &self.yes {
            if normalize_code(yes) == normalize_code(code) {
                self.note(format!(
                    "pairing code {code}, as given by --yes: let this node in with \
                     `cellfs node admit {code}` on a node of the cell"
                ));
                return Ok(());
            }
            return Err(CommandError::refused(format!(
                "the pairing code is {code}, not {yes} as --yes says"
            ))
            .hint("compare it with what `cellfs node list` shows on a node of the cell"));
        }
        match self.starter.confirm_code(code) {
            Some(true) => Ok(()),
            Some(false) => Err(CommandError::refused("the pairing code was not confirmed")
                .hint("compare it with what `cellfs node list` shows on a node of the cell, then mount again")),
            None => Err(CommandError::refused(format!(
                "pairing code {code} was not confirmed: there is no terminal to ask on"
            ))
            .hint(format!(
                "when `cellfs node list` on a node of the cell shows the same code, mount again with: --yes {code}"
            ))),
        }
    }
}

/// Reduces a code to lower-case letters and digits, for comparison.
fn normalize_code(code: &str) -> String {
    code.chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

/// Returns whether the node runs as a `Type=notify` service.
#[must_use]
pub fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Notifies systemd if the node runs as a `Type=notify` service.
fn notify_systemd(state: &str) {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let addr = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        name => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(name)),
    };
    let sent = addr.and_then(|addr| {
        let socket = UnixDatagram::unbound()?;
        socket.send_to_addr(state.as_bytes(), &addr)
    });
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// The background node's end of the socket to the starter.
#[derive(Debug)]
pub struct StartupPipe {
    lines: SyncSender<Vec<u8>>,
    written: Mutex<Receiver<()>>,
    replies: Mutex<Receiver<ConfirmReply>>,
    ended: Arc<AtomicBool>,
}

impl StartupPipe {
    /// Takes the socket from standard input.
    ///
    /// # Errors
    /// Fails if standard input is not a socket.
    pub fn from_stdin() -> io::Result<Self> {
        let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        Self::new(stream)
    }

    fn new(stream: UnixStream) -> io::Result<Self> {
        // Fails unless the descriptor is a socket.
        stream.local_addr()?;
        let ended = Arc::new(AtomicBool::new(false));
        let (reply, replies) = sync_channel(1);
        let read = stream.try_clone()?;
        let done = Arc::clone(&ended);
        thread("starter-in", move || read_replies(read, &reply, &done))?;
        let (lines, queue) = sync_channel(LINES_QUEUED);
        let (done, written) = sync_channel(1);
        thread("starter-out", move || write_lines(stream, &queue, &done))?;
        Ok(Self {
            lines,
            written: Mutex::new(written),
            replies: Mutex::new(replies),
            ended,
        })
    }
}

fn thread(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(run).map(drop)
}

/// Reads replies, and stops the node if the starter exits too early.
fn read_replies(stream: UnixStream, replies: &SyncSender<ConfirmReply>, ended: &AtomicBool) {
    let mut read = BufReader::new(stream);
    while let Ok(line) = read_line(&mut read, 4096)
        && !line.is_empty()
    {
        if let Ok(reply) = serde_json::from_slice(&line)
            && replies.try_send(reply).is_err()
        {
            break;
        }
    }
    if !ended.load(Ordering::SeqCst) {
        tracing::warn!("the command that started this node has exited; shutting down");
        let me = rustix::process::getpid();
        let _ = rustix::process::kill_process(me, rustix::process::Signal::TERM);
    }
}

/// Writes the queued lines at the starter's pace.
fn write_lines(mut stream: UnixStream, queue: &Receiver<Vec<u8>>, written: &SyncSender<()>) {
    while let Ok(line) = queue.recv() {
        // An empty line is the end.
        if line.is_empty() || stream.write_all(&line).is_err() {
            break;
        }
    }
    let _ = stream.shutdown(std::net::Shutdown::Both);
    let _ = written.try_send(());
}

impl Drop for StartupPipe {
    fn drop(&mut self) {
        // The node closes the socket, so the reader thread must not treat the close as a dead
        // starter.
        self.ended.store(true, Ordering::SeqCst);
    }
}

impl StartupListener for StartupPipe {
    fn notify(&self, event: &StartupEvent) {
        let last = matches!(event, StartupEvent::Ready(_) | StartupEvent::Failed(_));
        if self.ended.fetch_or(last, Ordering::SeqCst) {
            return;
        }
        let Ok(mut line) = serde_json::to_vec(event) else {
            return;
        };
        line.push(b'\n');
        if matches!(event, StartupEvent::Sync(_)) {
            // Progress lines may be dropped, since the next line supersedes them.
            let _ = self.lines.try_send(line);
            return;
        }

        // The remaining events matter, so wait a bounded time for queue space.
        let begin = Instant::now();
        while let Err(TrySendError::Full(back)) = self.lines.try_send(line) {
            if begin.elapsed() > FLUSH_TIMEOUT {
                return;
            }
            line = back;
            std::thread::sleep(Duration::from_millis(10));
        }
        if last
            && self.lines.try_send(Vec::new()).is_ok()
            && let Ok(written) = self.written.lock()
        {
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    fn confirm_code(&self, code: &str) -> Option<bool> {
        let replies = self.replies.lock().ok()?;
        self.notify(&StartupEvent::Confirm {
            code: code.to_owned(),
        });
        replies.recv().ok()?.confirmed
    }
}

/// The starter's end of the socket to a background node.
#[derive(Debug)]
pub struct StartupWatcher {
    stream: BufReader<UnixStream>,
}

impl StartupWatcher {
    /// Creates the socket pair: the starter's end, and the node's standard input.
    ///
    /// # Errors
    /// Fails if the system cannot create a socket pair.
    pub fn pair() -> io::Result<(Self, std::os::fd::OwnedFd)> {
        let (ours, theirs) = UnixStream::pair()?;
        let stream = BufReader::new(ours);
        Ok((Self { stream }, theirs.into()))
    }

    /// Reads the next event. Returns `None` at end of file or for a malformed line.
    ///
    /// # Errors
    /// Fails on a socket error.
    pub fn next_event(&mut self) -> io::Result<Option<StartupEvent>> {
        let line = read_line(&mut self.stream, LINE_BYTES_MAX)?;
        Ok(serde_json::from_slice(&line).ok())
    }

    /// Replies to [`StartupEvent::Confirm`].
    ///
    /// # Errors
    /// Fails on a socket error.
    pub fn reply(&mut self, confirmed: Option<bool>) -> io::Result<()> {
        let mut line = serde_json::to_vec(&ConfirmReply { confirmed })?;
        line.push(b'\n');
        self.stream.get_mut().write_all(&line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_node_sends_events_and_receives_replies() {
        let (mut watch, fd) = StartupWatcher::pair().expect("socketpair");
        let pipe = StartupPipe::new(UnixStream::from(fd)).expect("pipe");
        let line = ReadinessReporter::new(Arc::new(pipe), None);
        let node = std::thread::spawn({
            let line = line.clone();
            move || {
                line.sync(SyncProgress::default());
                let confirmed = [line.confirm("AB-12"), line.confirm("AB-12")];
                line.ready(ReadyInfo::default());
                line.failed(CommandError::failed("not told"));
                confirmed
            }
        });
        let mut events = Vec::new();
        let mut replies = [Some(true), None].into_iter();
        while let Some(event) = watch.next_event().expect("line") {
            if matches!(event, StartupEvent::Confirm { .. }) {
                watch.reply(replies.next().flatten()).expect("line");
            }
            events.push(event);
        }

        let [first, second] = node.join().expect("node");
        assert!(first.is_ok() && line.is_reported());
        assert!(second.is_err_and(|f| f.hint.is_some_and(|h| h.contains("--yes AB-12"))));
        assert_eq!(
            events.last(),
            Some(&StartupEvent::Ready(ReadyInfo::default()))
        );
        assert_eq!(events.len(), 4);
    }

    #[test]
    fn yes_compares_without_asking() {
        struct NullStartupListener;
        impl StartupListener for NullStartupListener {
            fn notify(&self, _: &StartupEvent) {}
            fn confirm_code(&self, _: &str) -> Option<bool> {
                None
            }
        }
        let line =
            ReadinessReporter::new(Arc::new(NullStartupListener), Some("ab12 cd34".to_owned()));
        assert!(line.confirm("AB12-CD34").is_ok());
        let refused = line.confirm("AB12-CD35").expect_err("another code");
        assert_eq!(refused.code, crate::failure::CommandExitCode::Refused);
    }
}
