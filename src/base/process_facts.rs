//! Facts about processes, read from `/proc`. A process that the node cannot see has none.

use std::os::fd::RawFd;
use std::{fs, io};

use procfs::process::Stat;
use procfs::{FromRead, ProcError, ProcResult};

/// The longest line of parents that is followed.
const ANCESTORS_MAX: usize = 64;

fn read_stat(pid: u32) -> ProcResult<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat"))
}

/// Returns whether all threads have ended, and the parent has yet to collect the process.
fn is_zombie(stat: &Stat) -> bool {
    stat.state == 'Z' && stat.num_threads == 1
}

/// Names one process, also after its id is used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessIdentity {
    /// The process id.
    pub pid: u32,
    started_at: u64,
}

impl ProcessIdentity {
    /// Returns the process that has an id now.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        let started_at = read_stat(pid).ok()?.starttime;
        Some(Self { pid, started_at })
    }

    /// Returns whether the process has certainly ended.
    #[must_use]
    pub fn has_ended(self) -> bool {
        match read_stat(self.pid) {
            Ok(now) => is_zombie(&now) || now.starttime != self.started_at,
            Err(error) => matches!(error, ProcError::NotFound(_)),
        }
    }
}

/// Returns whether two threads belong to one process. The id 0 stands for a thread that the node cannot see.
#[must_use]
pub fn are_one_process(first: u32, second: u32) -> bool {
    let is_sibling = || fs::exists(format!("/proc/{second}/task/{first}")).unwrap_or(false);
    first != 0 && (first == second || is_sibling())
}

/// Lists a process, its parent, and so on.
#[must_use]
pub fn list_lineage(pid: u32) -> Vec<u32> {
    let parent_of = |child: &u32| u32::try_from(read_stat(*child).ok()?.ppid).ok();
    let lineage = std::iter::successors(Some(pid), parent_of).take_while(|pid| *pid != 0);
    lineage.take(ANCESTORS_MAX).collect()
}

/// Lists the inode numbers of the files that a process has open. Sends no request to any file system.
#[must_use]
pub fn list_open_inodes(pid: u32) -> Vec<u64> {
    let read_inode = |entry: fs::DirEntry| {
        let text = fs::read_to_string(entry.path()).ok()?;
        let number = text.lines().find_map(|line| line.strip_prefix("ino:"))?;
        number.trim().parse().ok()
    };
    let entries = fs::read_dir(format!("/proc/{pid}/fdinfo"));
    let entries = entries.into_iter().flatten().flatten();
    entries.filter_map(read_inode).collect()
}

/// Lists this process's descriptors of `/dev/fuse`.
///
/// # Errors
/// Fails if `/proc/self/fd` cannot be read. procfs would skip a descriptor that it cannot inspect.
pub fn list_fuse_devices() -> io::Result<Vec<RawFd>> {
    let mut devices = Vec::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == "/dev/fuse") {
            devices.extend(entry.file_name().to_string_lossy().parse::<RawFd>());
        }
    }
    Ok(devices)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_child_is_known_until_it_ends() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let identity = ProcessIdentity::of(child.id()).unwrap();
        assert!(!identity.has_ended());
        assert_eq!(
            list_lineage(child.id())[..2],
            [child.id(), std::process::id()]
        );
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(identity.has_ended());
    }

    #[test]
    fn a_process_lives_while_any_thread_does() {
        let mut stat = read_stat(std::process::id()).unwrap();
        stat.state = 'Z';
        for (threads, has_ended) in [(1, true), (2, false)] {
            stat.num_threads = threads;
            assert_eq!(is_zombie(&stat), has_ended);
        }
    }
}
