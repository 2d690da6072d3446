//! One daemon per state directory: `<state>/lock`, held with `flock` for the daemon's life.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cellfs_base::durable;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::failure::CommandError;

/// A shared lock that lasts longer is another program's.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Exclusive ownership of a state directory. Released on drop or process exit, so no stale lock
/// remains.
#[derive(Debug)]
pub struct StateLock {
    dir: PathBuf,
    _file: File,
}

/// Why a state directory cannot be locked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateLockError {
    /// A running daemon holds the lock.
    #[error("state {} is in use by process {}", dir.display(), pid.map_or_else(|| "unknown".to_owned(), |p| p.to_string()))]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The holder's process id, according to the lock file.
        pid: Option<u32>,
    },
    /// The directory cannot be created or opened.
    #[error("state {} cannot be used: {source}", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl From<StateLockError> for CommandError {
    fn from(e: StateLockError) -> Self {
        let f = Self::failed(&e);
        match e {
            StateLockError::InUse { dir, .. } => f.hint(format!(
                "cellfs status --state {0} shows that node; choose another --state DIR for a second one",
                dir.display()
            )),
            StateLockError::Io { .. } => f.hint(cellfs_base::container::state_hint()),
        }
    }
}

impl StateLock {
    /// Locks the directory, creating the directory with mode 0700 if necessary.
    ///
    /// # Errors
    /// Fails if the lock is held or the directory cannot be created.
    pub fn acquire(dir: &Path) -> Result<Self, StateLockError> {
        let io = |source| StateLockError::Io {
            dir: dir.to_owned(),
            source,
        };
        durable::create_dirs_with_mode(dir, 0o700).map_err(io)?;
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(dir.join("lock"))
            .map_err(io)?;
        if !lock_exclusively(&mut file).map_err(|errno| io(errno.into()))? {
            let dir = dir.to_owned();
            let pid = read_pid(&mut file);
            return Err(StateLockError::InUse { dir, pid });
        }

        // Emptying the file first would free its block, which a full disk may not give back.
        let line = format!("{}\n", std::process::id());
        file.write_all_at(line.as_bytes(), 0).map_err(io)?;
        file.set_len(line.len() as u64).map_err(io)?;
        Ok(Self {
            dir: dir.to_owned(),
            _file: file,
        })
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns whether a process holds the lock. It may not have written its id yet.
    #[must_use]
    pub fn is_held(dir: &Path) -> bool {
        File::open(dir.join("lock")).is_ok_and(|file| has_owner(&file))
    }

    /// Returns whether the lock is held, but by no other process that runs here. The holder is then a node in another
    /// process namespace, a node that is dying, or a former node's child that has not started its program yet.
    #[must_use]
    pub fn has_unknown_holder(dir: &Path) -> bool {
        Self::holder(dir).is_some_and(|pid| !is_other_process(pid))
    }

    /// Returns the id of the process holding the lock, if any.
    #[must_use]
    pub fn holder(dir: &Path) -> Option<u32> {
        read_pid(&mut File::open(dir.join("lock")).ok().filter(has_owner)?)
    }
}

/// Takes a shared lock for a moment, which only an owner prevents.
fn has_owner(file: &File) -> bool {
    let probe = flock(file, FlockOperation::NonBlockingLockShared);
    probe.and_then(|()| flock(file, FlockOperation::Unlock)) == Err(Errno::WOULDBLOCK)
}

/// Returns whether the lock has an owner, and the file names another process that runs.
fn has_living_owner(file: &mut File) -> bool {
    has_owner(file) && read_pid(file).is_none_or(is_other_process)
}

/// Returns whether `pid` is another process that still runs a program. A node that restarts in place keeps its id, and
/// a killed one stays listed until its last thread has ended.
fn is_other_process(pid: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe"));
    pid != std::process::id() && !program.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Returns false if the lock has an owner. Waits for the processes that only ask whether it has one, and for the child
/// of a former node, which shares the lock until it has started its program.
fn lock_exclusively(file: &mut File) -> Result<bool, Errno> {
    let began = Instant::now();
    loop {
        match flock(&*file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) if has_living_owner(file) || began.elapsed() > PROBE_TIMEOUT => {
                return Ok(false);
            }
            Err(Errno::WOULDBLOCK) => std::thread::sleep(Duration::from_millis(1)),
            done => return done.map(|()| true),
        }
    }
}

fn read_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.rewind().ok()?;
    file.take(32).read_to_string(&mut text).ok()?;
    text.lines().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_question_for_the_holder_keeps_nobody_out() {
        let dir = tempfile::tempdir().expect("tempdir");
        let probe = File::create(dir.path().join("lock")).expect("made");
        flock(&probe, FlockOperation::LockShared).expect("locked");
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(probe);
        });
        let _lock = StateLock::acquire(dir.path()).expect("free");
        assert!(StateLock::is_held(dir.path()));
    }

    #[test]
    fn the_child_of_a_killed_or_restarted_node_keeps_nobody_out() {
        let mut dying = std::process::Command::new("true").spawn().expect("started");
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&dying)), options).expect("ended");
        for former in [4_000_000_000, dying.id(), std::process::id()] {
            let dir = tempfile::tempdir().expect("tempdir");
            let path = dir.path().join("lock");
            std::fs::write(&path, format!("{former}\n")).expect("written");
            let inherited = File::open(path).expect("opened");
            flock(&inherited, FlockOperation::LockExclusive).expect("locked");
            assert!(StateLock::has_unknown_holder(dir.path()));
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(100));
                drop(inherited);
            });
            let _lock = StateLock::acquire(dir.path()).expect("free");
            assert_eq!(StateLock::holder(dir.path()), Some(std::process::id()));
        }
        dying.wait().expect("reaped");
    }

    #[test]
    fn lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().expect("tempdir");
        let state = dir.path().join("a/b");
        let first = StateLock::acquire(&state).expect("free");
        let again = StateLock::acquire(&state).expect_err("taken");
        let me = std::process::id();
        assert_eq!(
            again.to_string(),
            format!("state {} is in use by process {me}", state.display())
        );
        assert_eq!(StateLock::holder(&state), Some(me));
        drop(first);
        assert_eq!(StateLock::holder(&state), None);
        std::fs::write(state.join("lock"), "4000000000\n").expect("written");
        let _second = StateLock::acquire(&state).expect("free");
        let text = std::fs::read_to_string(state.join("lock")).expect("read");
        assert_eq!(text, format!("{me}\n"));
    }
}
