//! Ends the processes, mounts and threads of a test that fails or is killed.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a stop flag when dropped, so that a panic cannot leave `thread::scope` waiting forever.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A process id with its start time. The id alone may be reused by another test's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackedProcess {
    pub pid: u32,
    start_ticks: u64,
}

impl TrackedProcess {
    /// Returns the process that has this id now.
    pub fn find(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, fields) = stat.rsplit_once(") ")?;
        let start_ticks = fields.split(' ').nth(19)?.parse().ok()?;
        Some(Self { pid, start_ticks })
    }

    /// Returns whether the id still belongs to the same process.
    pub fn exists(self) -> bool {
        Self::find(self.pid) == Some(self)
    }
}

/// Reads `PID:START` lines until the test process dies, then kills those processes.
const KILL_TRACKED: &str = r#"
for process in $(cat); do
    pid=${process%:*}
    start=$(sed 's/.*) //' "/proc/$pid/stat" | cut -d' ' -f20)
    [ "$pid:$start" = "$process" ] && kill -KILL "$pid"
done
"#;

const REMOVE_DIRECTORY: &str = r#"
findmnt --list --noheadings --output TARGET | tac | while IFS= read -r target; do
    case $target in "${1:?}"/*) umount --force --lazy --no-canonicalize --internal-only "$target" ;; esac
done
rm -rf --one-file-system "${1:?}"
"#;

/// A shell that cleans up if the test process dies without running destructors.
///
/// Dropping the guard cancels the cleanup.
#[derive(Debug)]
pub struct OrphanGuard(Child);

impl OrphanGuard {
    /// Starts a guard that runs `script` with `arguments` after it kills the tracked processes.
    pub fn spawn(script: &str, arguments: &[impl AsRef<OsStr>]) -> Self {
        let shell = Command::new("sh")
            .args(["-c", &format!("{KILL_TRACKED}{script}"), "cleanup"])
            .args(arguments)
            // Test runners and terminals signal the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Self(shell.expect("sh starts"))
    }

    /// Starts a guard that unmounts everything below `directory` and deletes the directory.
    pub fn for_directory(directory: &Path) -> Self {
        let directory = directory.canonicalize().expect("the directory exists");
        Self::spawn(REMOVE_DIRECTORY, &[directory])
    }

    /// Adds a process to kill.
    pub fn track(&mut self, process: TrackedProcess) {
        let input = self.0.stdin.as_mut().expect("stdin is piped");
        writeln!(input, "{}:{}", process.pid, process.start_ticks).expect("the guard is running");
    }
}

impl Drop for OrphanGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
