//! Ends a background git and its children together with the node, even if the node is killed. A repack that outlived
//! its node could install a pack after the next node has purged some of its objects.
//!
//! Threads: any that may block.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

/// A process group that ends when this value is dropped, or when the node's process ends.
#[derive(Debug)]
pub(super) struct TetheredGroup {
    /// Leads the group, and ends it when the kernel closes the node's end of its input.
    watcher: Child,
}

impl TetheredGroup {
    pub(super) fn start() -> io::Result<Self> {
        let watcher = Command::new("/bin/sh")
            .args(["-c", "read -r line; kill -s TERM 0"])
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self { watcher })
    }

    /// Starts a command as a member of the group.
    pub(super) fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        let group = Pid::from_child(&self.watcher).as_raw_nonzero();
        command.process_group(group.get()).spawn()
    }
}

impl Drop for TetheredGroup {
    fn drop(&mut self) {
        // Both calls fail only if the group has ended already.
        let _ = kill_process_group(Pid::from_child(&self.watcher), Signal::TERM);
        let _ = self.watcher.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn the_end_of_the_node_ends_children_and_grandchildren() {
        let mut group = TetheredGroup::start().unwrap();
        let script = "(echo; sleep 60; echo grandchild) & wait; echo child";
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdout(Stdio::piped());
        let mut child = group.spawn(&mut command).unwrap();
        let output = child.stdout.as_mut().unwrap();
        output.read_exact(&mut [0]).unwrap();

        drop(group.watcher.stdin.take());
        let output = child.wait_with_output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "");
    }
}
