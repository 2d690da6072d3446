//! A process group that cannot outlive its owner.
//!
//! The group's leader is a shell that waits for the end of a pipe and then kills the group. The
//! pipe ends when the owner drops the group, and also when the owner is killed with SIGKILL.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// A group whose processes are killed on drop.
#[derive(Debug)]
pub struct OwnedProcessGroup(Child);

impl OwnedProcessGroup {
    /// Starts an empty group.
    ///
    /// # Errors
    /// Fails if the shell cannot be started.
    pub fn new() -> io::Result<Self> {
        let leader = Command::new("/bin/sh")
            .args(["-c", "read -r line; kill -s KILL 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self(leader))
    }

    /// Makes a command start in the group.
    pub fn adopt(&self, command: &mut Command) {
        command.process_group(self.0.id().cast_signed());
    }

    /// Lets the remaining processes of the group run on.
    pub fn release(mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for OwnedProcessGroup {
    fn drop(&mut self) {
        // The leader may be stopped, so the owner signals too. An unreaped leader keeps the id.
        if matches!(self.0.try_wait(), Ok(None)) {
            let group = rustix::process::Pid::from_child(&self.0);
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            let _ = self.0.wait();
        }
    }
}
