//! Runs real programs such as git and curl on the machines of a cell. Simulated machines have none.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::cell::Reply;
use super::ledger::Node;
use crate::net::TestNetwork;
use crate::{SOON, TestCluster};

/// The directories and the network namespaces of real machines.
#[derive(Debug)]
pub struct ProgramLab {
    pub cluster: TestCluster,
    pub net: TestNetwork,
}

/// Returns a command that is killed after a time.
pub fn limited(limit: Duration, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", &limit.as_secs().to_string()]);
    command.arg(program).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

impl ProgramLab {
    /// Returns a command that runs on the node's machine, without the user's settings or proxies.
    pub fn client(&self, node: Node, program: &str) -> Command {
        let [nsenter, namespace] = self.net.nsenter_prefix(node);
        let mut command = limited(SOON, nsenter);
        command.arg(namespace).arg(program).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("HOME", self.cluster.path(""));
        command
    }

    /// Returns a git command with git-lfs on the node's machine.
    pub fn git(&self, node: Node, directory: &Path, args: &[&str]) -> Reply {
        let mut git = self.client(node, "git");
        for setting in [
            "user.name=Test",
            "user.email=test@example.invalid",
            "filter.lfs.process=git-lfs filter-process",
            "filter.lfs.required=true",
            "lfs.locksverify=false",
            "lfs.transfer.maxretries=1",
        ] {
            git.args(["-c", setting]);
        }
        git.env("GIT_CONFIG_NOSYSTEM", "1");
        Reply::of(
            git.env("GIT_TERMINAL_PROMPT", "0")
                .current_dir(directory)
                .args(args),
        )
    }
}
