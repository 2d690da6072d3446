//! Runs a git process per request, piping the request to stdin and stdout to the response.
//!
//! git runs in a separate process group. If the client disconnects, stalls or fails, the gateway
//! closes stdin, refuses the hooks and then kills the group.

use std::io;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use super::body::GitRequestBody;
use super::session::PushSession;
use crate::http::{QUEUED_BUFFERS, STALL_TIMEOUT};

/// Delay between shutdown steps: closed stdin, SIGTERM, SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// Time spent draining the request after git has finished.
const LINGER: Duration = Duration::from_secs(10);
/// Size of a read from git.
const READ_BYTES: usize = 64 << 10;

/// The stdout of git, followed by an error if git fails.
pub(super) type GitOutput = Receiver<io::Result<Bytes>>;

/// Spawns git. Dropping the output terminates the process.
pub(super) fn start(
    command: std::process::Command,
    input: Option<GitRequestBody>,
    permit: OwnedSemaphorePermit,
    push: Option<PushSession>,
) -> io::Result<GitOutput> {
    let mut child = Command::from(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    if let Some(id) = child.id() {
        // If a request makes git exhaust the machine's memory, the kernel is to end git and not the node.
        let _is_preferred = std::fs::write(format!("/proc/{id}/oom_score_adj"), "1000");
    }
    if let Some(stderr) = child.stderr.take() {
        tasks::spawn(log(stderr));
    }

    let (send, output) = channel(QUEUED_BUFFERS);
    let group = GitProcessGroup { child, push };
    tasks::spawn(async move {
        if let Err(error) = drive(group, input, &send).await {
            tracing::debug!(%error, "git process failed or was aborted");
            let _ = timeout(LINGER, send.send(Err(error))).await;
        }
        drop(permit);
    });
    Ok(output)
}

/// A git process and any child processes.
struct GitProcessGroup {
    child: Child,
    push: Option<PushSession>,
}

impl GitProcessGroup {
    /// Terminates the group. The caller has already closed stdin.
    async fn terminate(mut self, mut stdout: ChildStdout) {
        let push = self.push.take().and_then(PushSession::stop);
        if push.is_some() {
            // receive-pack cleans up the quarantine after EOF or a refused hook, but not after a
            // signal. Drain stdout so git can report the failure and exit.
            let ended = async {
                let _ = tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await;
                drop(stdout);
                self.child.wait().await
            };
            let _ = timeout(GRACE, ended).await;
        }

        // The group has the id of git's process, which is not reused before git is reaped.
        if matches!(self.child.try_wait(), Ok(None))
            && let Some(id) = self.child.id()
            && let Some(group) = Pid::from_raw(id.cast_signed())
        {
            let _ = kill_process_group(group, Signal::TERM);
            if timeout(GRACE, self.child.wait()).await.is_err() {
                let _ = kill_process_group(group, Signal::KILL);
                let _ = self.child.wait().await;
            }
        }
        if let Some(push) = push {
            push.sweep();
        }
    }
}

/// Holds the time of the last byte in either direction.
struct StallDetector(Mutex<Instant>);

impl StallDetector {
    fn record_progress(&self) {
        *lock(&self.0) = Instant::now();
    }

    /// Resolves after [`STALL_TIMEOUT`] without progress.
    async fn stalled(&self) {
        let time_left = || STALL_TIMEOUT.checked_sub(lock(&self.0).elapsed());
        while let Some(left) = time_left() {
            tokio::time::sleep(left).await;
        }
    }
}

async fn drive(
    mut group: GitProcessGroup,
    input: Option<GitRequestBody>,
    send: &Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let stdin = group.child.stdin.take();
    let mut stdout = group.child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let done = {
        let activity = StallDetector(Mutex::new(Instant::now()));
        let feed = feed(input, stdin, &activity);
        let drain = drain(&mut stdout, send, &activity);
        tokio::pin!(feed, drain);
        let mut fed = false;
        let done = loop {
            tokio::select! {
                done = &mut feed, if !fed => match done {
                    Ok(()) => fed = true,
                    Err(e) => break Err(e),
                },
                done = &mut drain => break done,
                () = send.closed() => break Err(io::Error::other("the client disconnected")),
                () = activity.stalled() => break Err(io::ErrorKind::TimedOut.into()),
            }
        };
        if done.is_ok() && !fed {
            // A client still sending would miss the response if the connection closed now.
            let _ = timeout(LINGER, feed).await;
        }
        done
    };
    if let Err(e) = done {
        group.terminate(stdout).await;
        return Err(e);
    }

    let status = group.child.wait().await?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("git ended with {status}")))
    }
}

/// Copies the request to git, discarding the remainder once git closes stdin.
async fn feed(
    input: Option<GitRequestBody>,
    mut stdin: Option<ChildStdin>,
    activity: &StallDetector,
) -> io::Result<()> {
    let Some(mut input) = input else {
        return Ok(());
    };
    while let Some(data) = input.next().await? {
        activity.record_progress();
        if let Some(room) = &input.room
            && stdin.is_some()
            && let Err(refusal) = room.claim(data.len() as u64).await
        {
            // A client that is still sending would miss the response.
            let discard = async { while let Ok(Some(_)) = input.next().await {} };
            let _ = timeout(LINGER, discard).await;
            return Err(refusal);
        }
        if let Some(pipe) = &mut stdin
            && pipe.write_all(&data).await.is_err()
        {
            stdin = None;
        }
        activity.record_progress();
    }
    Ok(())
}

/// Copies git's output to the response.
async fn drain(
    stdout: &mut ChildStdout,
    send: &Sender<io::Result<Bytes>>,
    activity: &StallDetector,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        if stdout.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        activity.record_progress();
        send.send(Ok(buffer.split().freeze()))
            .await
            .map_err(|_| io::Error::other("the client disconnected"))?;
        activity.record_progress();
    }
}

/// Logs git's stderr in lines of bounded length.
async fn log(stderr: impl tokio::io::AsyncRead + Unpin) {
    let mut lines = BufReader::new(stderr);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut lines).take(4_096).read_until(b'\n', &mut line).await {
        tracing::info!(target: "cellfs::git", "{}", String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
}
