//! Starts, calls and ends the process of [`cellfs_base::event_helper`].
//!
//! Invariant: the script knows the helper's process id from before the first request until the
//! helper has exited. Threads: `fuse-events` and a restart; never a thread that answers requests.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cellfs_base::event_helper::HelperRequest;
use cellfs_base::sync::lock;

use crate::fuse::script::ReplayScript;

/// A helper that takes longer for one call is replaced.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The helper of one mount, started on demand.
#[derive(Debug, Default)]
pub(super) struct HelperProcess {
    running: Mutex<Option<(Child, UnixStream)>>,
    is_suspended: AtomicBool,
}

impl HelperProcess {
    pub(super) fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::SeqCst);
    }

    /// Has the helper make one call. Returns the call's error number, or 0.
    pub(super) fn call(&self, script: &ReplayScript, request: &HelperRequest) -> io::Result<u8> {
        let mut running = lock(&self.running);
        if self.is_suspended.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let (child, socket) = match &mut *running {
            Some(helper) => helper,
            none => none.insert(spawn()?),
        };
        script.set_helper(child.id());
        let answer = exchange(socket, request);
        drop(running);
        answer.inspect_err(|_| self.stop(script))
    }

    /// Returns when the helper has exited. The next call starts a new helper.
    pub(super) fn stop(&self, script: &ReplayScript) {
        let mut running = lock(&self.running);
        if let Some((mut child, _)) = running.take() {
            if let Err(error) = child.kill().and_then(|()| child.wait()) {
                tracing::warn!(%error, "cannot end the helper that raises inotify events");
            }
            script.set_helper(0);
        }
    }
}

fn spawn() -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(CALL_TIMEOUT))?;
    // This path leads to the running program even after an upgrade has replaced its file.
    let child = Command::new("/proc/self/exe")
        .arg0("cellfs")
        .args(["hook", "raise-events"])
        .current_dir("/")
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    Ok((child, ours))
}

fn exchange(socket: &mut UnixStream, request: &HelperRequest) -> io::Result<u8> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    socket.write_all(&line)?;
    let mut errno = [0];
    socket.read_exact(&mut errno)?;
    Ok(errno[0])
}
