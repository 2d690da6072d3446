//! Runs the command of `--before-accept`, which may refuse a push or an HTTP write.
//!
//! Invariants: only exit code 0 within the time limit accepts a write. Text from clients reaches
//! the command only as JSON on standard input. The command's process group never outlives the call.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::ref_update::RequestedRefUpdate;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::members::MemberService;

/// Time limit of the command, and of the wait for a free slot.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of commands that run at once.
const COMMANDS_MAX: usize = 16;
/// The client gets this much of the command's output.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// How long to read output after the command ends, in case a detached child holds the pipe.
const OUTPUT_GRACE: Duration = Duration::from_millis(200);

static COMMAND_SLOTS: Semaphore = Semaphore::const_new(COMMANDS_MAX);

/// Asks the command of `--before-accept`.
#[derive(Debug)]
pub struct ApprovalService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
}

/// A change that is not accepted yet. Absent fields are left out of the JSON.
#[derive(Debug, Clone, Serialize)]
pub struct WriteProposal {
    /// `push`, `put`, `delete`, `mkdir`, `rename`, `copy`, `symlink`, `attributes`, `put-object` or
    /// `delete-object`.
    pub action: &'static str,
    /// The volume that the change is for.
    pub volume: VolumeName,
    /// The name of the client's token.
    pub(crate) author: String,
    /// The changed path, or the source of a rename or copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<VolumePath>,
    /// The target of a rename or copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<VolumePath>,
    /// The id of an object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The length of the new content.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// A file with the new content, for the command to read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<PathBuf>,
    /// The ref updates of a push.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    refs: Vec<serde_json::Value>,
    /// Variables that let git read the objects of a push.
    #[serde(skip)]
    git_environment: Vec<(&'static str, PathBuf)>,
}

impl WriteProposal {
    /// Returns a proposal without the optional fields.
    pub fn new(action: &'static str, volume: &VolumeName, author: &str) -> Self {
        Self {
            action,
            volume: volume.clone(),
            author: author.to_owned(),
            path: None,
            to: None,
            id: None,
            size: None,
            content: None,
            refs: Vec::new(),
            git_environment: Vec::new(),
        }
    }

    /// Adds the updates of a push to `repo`. `quarantine` is the directory of the new objects, if
    /// the objects are not in the repository yet.
    pub fn with_refs(
        mut self,
        updates: &[RequestedRefUpdate],
        repo: &Path,
        quarantine: Option<&Path>,
    ) -> Self {
        let describe = |update: &RequestedRefUpdate| {
            let [old, new] = [update.old, update.new].map(|id| id.map(|id| id.to_string()));
            json!({ "name": update.name, "old": old, "new": new })
        };
        self.refs = updates.iter().map(describe).collect();
        self.git_environment = vec![("GIT_DIR", repo.to_owned())];
        if let Some(quarantine) = quarantine {
            // git splits this variable at colons unless the path is quoted.
            let path = quarantine.to_string_lossy();
            let quoted = format!("\"{}\"", path.replace('\\', "\\\\").replace('"', "\\\""));
            self.git_environment
                .push(("GIT_ALTERNATE_OBJECT_DIRECTORIES", quoted.into()));
        }
        self
    }
}

impl ApprovalService {
    /// Asks the command of `--before-accept`, if there is one. Dropping the future kills the
    /// command.
    ///
    /// # Errors
    /// Returns the message for the client if the command refuses, fails or takes too long.
    pub async fn before_accept(&self, proposal: &WriteProposal) -> Result<(), String> {
        let Some(script) = &self.options.before_accept else {
            return Ok(());
        };
        let Ok(Ok(_slot)) = timeout(TIME_LIMIT, COMMAND_SLOTS.acquire()).await else {
            return Err("too many writes wait for the node's before-accept command".to_owned());
        };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        for secret in ["CELLFS_JOIN", "CELLFS_TOKEN", "CELLFS_SECRET"] {
            command.env_remove(secret);
        }
        command.env("CELLFS_STATE", self.options.state.as_path());
        command.envs(proposal.git_environment.iter().cloned());
        command.current_dir(&self.options.before_accept_dir);
        let verdict = match self.encode_proposal(proposal) {
            Ok(input) => ask(command, &input, TIME_LIMIT).await,
            Err(error) => Err(format!("cannot describe the write: {error}")),
        };
        if let Err(message) = &verdict {
            let WriteProposal { action, author, .. } = proposal;
            tracing::info!(action, author, reason = ?message, "before-accept refused a write");
        }
        verdict
    }

    fn encode_proposal(&self, proposal: &WriteProposal) -> serde_json::Result<Vec<u8>> {
        let mut value = serde_json::to_value(proposal)?;
        if let Some(fields) = value.as_object_mut() {
            fields.insert("v".to_owned(), 1.into());
            fields.insert("node".to_owned(), self.members.id().to_string().into());
        }
        Ok(format!("{value}\n").into_bytes())
    }
}

/// Runs the command and turns its end into a verdict.
async fn ask(command: Command, input: &[u8], limit: Duration) -> Result<(), String> {
    let mut output = Vec::new();
    let ended = run(command, input, limit, &mut output).await;
    let is_shown = |c: &char| !c.is_control() || matches!(c, '\n' | '\t');
    let output: String = String::from_utf8_lossy(&output)
        .chars()
        .filter(is_shown)
        .collect();
    let cause = match ended {
        Ok(Some(status)) if status.success() => return Ok(()),
        Ok(Some(status)) if status.code().is_some() && !output.trim().is_empty() => {
            return Err(output.trim().to_owned());
        }
        Ok(Some(status)) => format!("ended with {status}"),
        Ok(None) => format!("did not finish within {} s", limit.as_secs()),
        Err(error) => format!("could not run: {error}"),
    };
    let message = format!("the node's before-accept command {cause}\n{output}");
    Err(message.trim().to_owned())
}

/// Returns the command's status, or `None` if the time ran out.
async fn run(
    mut command: Command,
    input: &[u8],
    limit: Duration,
    output: &mut Vec<u8>,
) -> io::Result<Option<ExitStatus>> {
    let (reader, writer) = io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let mut child = command.stdin(Stdio::piped()).process_group(0).spawn()?;
    let group = CommandGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    // The builder holds the writing end, which would keep the pipe open.
    drop(command);
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let stdin = child.stdin.take();
    let mut exchange = std::pin::pin!(async {
        let feed = async {
            // A command may decide without reading its input.
            let _ = stdin?.write_all(input).await;
            Some(())
        };
        let collect = async {
            (&mut reader)
                .take(MESSAGE_BYTES_MAX)
                .read_to_end(output)
                .await?;
            tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
        };
        let _ = tokio::join!(feed, collect);
    });
    let mut waiting = std::pin::pin!(timeout(limit, child.wait()));
    let ended = tokio::select! {
        () = &mut exchange => return waiting.await.ok().transpose(),
        ended = &mut waiting => ended,
    };
    drop(group);
    let _ = timeout(OUTPUT_GRACE, exchange).await;
    ended.ok().transpose()
}

/// Kills a command and its children when dropped.
struct CommandGroup(Option<Pid>);

impl Drop for CommandGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn verdict(script: &str, limit_s: u64) -> Result<(), String> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        // More than a pipe holds.
        ask(command, &vec![b'x'; 1 << 20], Duration::from_secs(limit_s)).await
    }

    #[tokio::test]
    async fn only_exit_code_zero_accepts_and_the_output_explains() {
        for script in ["true", "test $(wc -c) = 1048576", "cat", "sleep 600 & true"] {
            assert_eq!(verdict(script, 60).await, Ok(()), "{script}");
        }
        for (script, message) in [
            (r"echo one; printf 'two\033' >&2; exit 1", "one\ntwo"),
            ("exit 3", "exit status: 3"),
            ("kill -9 $$", "SIGKILL)"),
            ("/no/such/program", "not found"),
            ("cat; false", "xxx"),
        ] {
            let refusal = verdict(script, 60).await.unwrap_err();
            assert!(refusal.ends_with(message), "{script}: {refusal}");
            assert!(refusal.len() <= 4096);
        }
    }

    #[tokio::test]
    async fn a_slow_command_is_killed_with_its_children() {
        let refusal = verdict("sleep 600 & echo $!; wait", 2).await.unwrap_err();
        let (cause, child) = refusal.split_once('\n').unwrap();
        assert!(cause.ends_with("did not finish within 2 s"), "{cause}");
        let is_running = || {
            let command_line = std::fs::read(format!("/proc/{child}/cmdline"));
            command_line.is_ok_and(|line| line.starts_with(b"sleep"))
        };
        let ended = timeout(Duration::from_secs(60), async {
            while is_running() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        ended.await.unwrap();
    }
}
