//! Mount point handling for `mount` and `umount`: validation and dead mounts.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::args::UmountArgs;
use super::paths::{lexical, quoted};
use crate::base::dead_mount;
use crate::base::mount_table::{self, FS_TYPE};
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::lock::StateLock;

/// Timeout for the node's shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the process may take to end, after the node has shut down.
const EXIT_TIMEOUT: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};

/// Validates a mount point and returns the canonical path. Leaves a dead cellfs mount in place
/// until replaced, so applications cannot write to the underlying directory.
pub(super) fn prepare(dir: &Path) -> CommandResult<PathBuf> {
    let dir = canonical_mount_point(dir);
    while is_dead(&dir) {
        if !matches!(&mounts_on(&dir)[..], [.., below, _] if below == FS_TYPE) {
            return Ok(dir);
        }
        detach(&dir)?;
    }
    if is_cellfs_mount(&dir) {
        // A second mount would hide the first, and an unmount could hit the wrong mount.
        return Err(
            CommandError::failed(format!("{} is mounted already", dir.display()))
                .hint(format!("cellfs umount {}", quoted(&dir))),
        );
    }
    match std::fs::metadata(&dir) {
        Ok(m) if m.is_dir() => Ok(dir),
        Ok(_) => Err(
            CommandError::failed(format!("{} is not a directory", dir.display()))
                .hint("choose a directory to mount on"),
        ),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(CommandError::failed(format!(
            "{} does not exist",
            dir.display()
        ))
        .hint(format!("mkdir -p {}", quoted(&dir)))),
        Err(e) if is_not_connected(&e) => Err(CommandError::failed(format!(
            "a dead mount of another file system is on {}",
            dir.display()
        ))
        .hint(format!("umount -l {}", quoted(&dir)))),
        Err(e) => Err(CommandError::failed(format!("{}: {e}", dir.display()))),
    }
}

/// `cellfs umount`.
pub(super) fn umount(args: &UmountArgs) -> CommandResult<()> {
    let state = args.state.dir();
    let Some(dir) = &args.dir else {
        return stop_node(&state, ControlClient::shutdown);
    };
    let dir = canonical_mount_point(dir);
    let refused = match ControlClient::try_connect(&state)? {
        Some(mut client) => match client.detach(dir.clone()) {
            Ok(()) => return Ok(()),
            Err(failure) => failure,
        },
        None if is_cellfs_mount(&dir) => CommandError::new(
            CommandExitCode::Unreachable,
            format!(
                "{} belongs to a node on another state than {}",
                dir.display(),
                state.display()
            ),
        )
        .hint(format!("cellfs umount {} --state DIR", quoted(&dir))),
        None => CommandError::failed(format!("{} is not a cellfs mount", dir.display()))
            .hint("cellfs status lists the mounted folders"),
    };
    if !is_dead(&dir) {
        return Err(refused);
    }
    while is_dead(&dir) {
        detach(&dir)?;
    }
    Ok(())
}

/// Makes a request that stops the node, and waits until the node's process has ended.
pub(super) fn stop_node(
    state: &Path,
    request: impl FnOnce(&mut ControlClient) -> CommandResult<()>,
) -> CommandResult<()> {
    let mut client = ControlClient::connect(state)?;
    let pid = StateLock::holder(state).filter(|pid| *pid != std::process::id());
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    request(&mut client)?;
    drop(client);
    wait_for_lock_release(state)?;
    // The node's other files, such as its log, keep the disk busy until the process ends. A timeout
    // is no error, because the id names another process if the node has its own pid namespace.
    if let Some(process) = process {
        let _ = poll(
            &mut [PollFd::new(&process, PollFlags::IN)],
            Some(&EXIT_TIMEOUT),
        );
    }
    Ok(())
}

/// Waits until a stopping node has released the state directory, so that a new node can start.
fn wait_for_lock_release(state: &Path) -> CommandResult<()> {
    let begin = Instant::now();
    while let Some(pid) = StateLock::holder(state) {
        if begin.elapsed() > SHUTDOWN_TIMEOUT {
            return Err(CommandError::failed(format!(
                "the node (process {pid}) has not ended after {} s",
                SHUTDOWN_TIMEOUT.as_secs()
            ))
            .hint(format!("its log is {}/log", state.display())));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Canonicalizes a mount point, if possible without accessing the mounted file system.
pub(super) fn canonical_mount_point(dir: &Path) -> PathBuf {
    let dir = lexical(dir);
    let by_parent = match (dir.parent(), dir.file_name()) {
        (Some(parent), Some(name)) => parent.canonicalize().map(|p| p.join(name)).ok(),
        _ => None,
    };
    match by_parent {
        Some(p) if top_mount(&p).is_some() => p,
        other => dir
            .canonicalize()
            .unwrap_or_else(|_| other.unwrap_or_else(|| dir.clone())),
    }
}

/// Returns whether the topmost mount on `dir` is a cellfs mount.
fn is_cellfs_mount(dir: &Path) -> bool {
    top_mount(dir).is_some_and(|fs| fs == FS_TYPE)
}

/// Returns whether `dir` has a cellfs mount whose node has died.
fn is_dead(dir: &Path) -> bool {
    is_cellfs_mount(dir) && dead_mount::is_dead(dir)
}

fn is_not_connected(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED))
}

fn top_mount(dir: &Path) -> Option<String> {
    mounts_on(dir).pop()
}

/// File system types of the mounts on a folder, the topmost last.
fn mounts_on(dir: &Path) -> Vec<String> {
    let mounts = mount_table::mounts_on(dir).into_iter();
    mounts.map(|mount| mount.fs_type).collect()
}

/// Lazily unmounts the topmost mount, even if busy.
fn detach(dir: &Path) -> CommandResult<()> {
    let cannot = |why: &dyn std::fmt::Display| {
        CommandError::failed(format!(
            "the dead mount on {} cannot be detached: {why}",
            dir.display()
        ))
        .hint(format!("sudo umount -l {}", quoted(dir)))
    };
    match unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) => return Ok(()),
        Err(rustix::io::Errno::PERM) => {}
        Err(e) => return Err(cannot(&e)),
    }
    let done = Command::new("fusermount3")
        .args(["-u", "-z", "--"])
        .arg(dir)
        .stdin(Stdio::null())
        .output()
        .map_err(|e| cannot(&format_args!("fusermount3: {e}")))?;
    if done.status.success() {
        return Ok(());
    }
    Err(cannot(&String::from_utf8_lossy(&done.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_folder_says_how_to_make_it() {
        let dir = tempfile::tempdir().expect("tempdir");
        let missing = dir.path().join("x y");
        let f = prepare(&missing).expect_err("missing");
        let quoted = quoted(&dir.path().canonicalize().expect("there").join("x y"));
        assert_eq!(f.hint, Some(format!("mkdir -p {quoted}")));
        std::fs::write(&missing, "").expect("written");
        assert!(prepare(&missing).is_err_and(|f| f.what.ends_with("is not a directory")));
        assert!(prepare(dir.path()).is_ok());
    }
}
