//! Starts a node as a child process, and relays its events until it is ready.

use std::ffi::OsString;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use cellfs_base::config::{NodeOptions, SECRET_KEYS};
use cellfs_base::container::{self, log_hint};
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::readiness::{StartupEvent, StartupListener, StartupWatcher};

use super::{DETACHED, MAY_CHANGE_CELL, ProcessContext, report_ready};
use crate::cli::configuration::NodeArgs;
use crate::cli::output::or_text;
use crate::cli::startup_screen::StartupScreen;

/// A larger log is rotated when a node starts.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// How long a node whose start has failed may take to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Spawns the node as a child process and waits for readiness.
pub(super) fn spawn_background(
    options: &NodeOptions,
    args: &NodeArgs,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let log = log_file(&options.state)?;
    let cannot = |e: io::Error| CommandError::failed(format!("the node cannot be started: {e}"));
    let (mut watch, line) = StartupWatcher::pair().map_err(cannot)?;
    let mut command = (process.respawn)(&child_args(process.args)).map_err(cannot)?;
    // Pass secrets through the environment, because every local user can read arguments.
    if let Some(token) = &options.token {
        command.env("CELLFS_TOKEN", token);
    }
    if let Some(secret) = &args.flags.secret {
        command.env("CELLFS_SECRET", &secret.0);
    }
    if let Some(proxy) = &args.flags.tcp_proxy {
        command.env("CELLFS_TCP_PROXY", &proxy.0);
    }
    if !options.join.is_empty() {
        command.env("CELLFS_JOIN", options.join.join(","));
    } else if let Some(join) = args
        .flags
        .join
        .as_ref()
        .filter(|_| options.is_join_withheld)
    {
        // The node is yellow only as long as it has the setting.
        command.env("CELLFS_JOIN", join.join(","));
    }
    if options.may_change_cell {
        command.env(MAY_CHANGE_CELL, "1");
    } else {
        command.env_remove(MAY_CHANGE_CELL);
    }
    command.stdout(log.try_clone().map_err(cannot)?).stderr(log);
    let mut child = command.stdin(line).spawn().map_err(cannot)?;
    // The command holds the child's end of the socket, which would hide the child's exit.
    drop(command);
    let screen = StartupScreen::new();
    while let Some(event) = watch.next_event().map_err(cannot)? {
        if let StartupEvent::Ready(ready) = event {
            screen.clear();
            // The node runs, whether or not anybody reads the result.
            let _ = report_ready(&ready, process.caller);
            return Ok(());
        }
        screen.notify(&event);
        match event {
            StartupEvent::Failed(mut failure) => {
                wait_for_exit(&mut child);
                failure.hint.get_or_insert_with(|| log_hint(&options.state));
                return Err(failure);
            }
            StartupEvent::Confirm { code } => {
                watch.reply(screen.confirm_code(&code)).map_err(cannot)?;
            }
            _ => {}
        }
    }
    Err(early_exit_error(&mut child).hint(log_hint(&options.state)))
}

/// Returns the child's arguments, without secrets, tokens and tickets.
fn child_args(args: &[OsString]) -> Vec<OsString> {
    let is_secret = |flag: &str| {
        flag.strip_prefix("--")
            .is_some_and(|key| SECRET_KEYS.contains(&key))
    };
    let mut copy: Vec<OsString> = Vec::new();
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if word == "--" {
            copy.push(word.clone());
            copy.extend(words.cloned());
            break;
        }
        let text = word.to_string_lossy();
        match text.split_once('=') {
            // The value is the next word.
            None if is_secret(&text) => _ = words.next(),
            Some((flag, _)) if is_secret(flag) => {}
            // The flag is the command's own, and a restart must not repeat it.
            None if text == "--move-originals" || text == "--bring-files" => {}
            _ => copy.push(word.clone()),
        }
    }
    copy.insert(copy.len().min(1), DETACHED.into());
    copy
}

/// Builds the error for a node that exited without reporting an outcome.
fn early_exit_error(child: &mut Child) -> CommandError {
    let status = wait_for_exit(child);
    let how = or_text(status, "it closed the startup socket");
    let code = status.and_then(|status| status.code());
    let code = code.and_then(|n| u8::try_from(n).ok()).filter(|n| *n != 0);
    let code = code.map_or(CommandExitCode::Failed, CommandExitCode::from);
    CommandError::new(code, format!("the node ended before it was ready ({how})"))
}

fn wait_for_exit(child: &mut Child) -> Option<ExitStatus> {
    let begin = Instant::now();
    while child.try_wait().ok()?.is_none() && begin.elapsed() < EXIT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
    child.try_wait().ok()?
}

fn log_file(state: &Path) -> CommandResult<File> {
    let cannot = |e: io::Error| {
        CommandError::failed(format!("state {} cannot be used: {e}", state.display()))
            .hint(container::state_hint())
    };
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(state)
        .map_err(cannot)?;
    let path = state.join("log");
    if std::fs::metadata(&path).is_ok_and(|m| m.len() > LOG_BYTES_MAX) {
        std::fs::rename(&path, state.join("log.old")).map_err(cannot)?;
    }
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(cannot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_arguments_contain_no_secrets() {
        let copy = |words: &str| {
            let args: Vec<OsString> = words.split(' ').map(Into::into).collect();
            let copy = child_args(&args);
            let words: Vec<_> = copy.iter().filter_map(|w| w.to_str()).collect();
            words.join(" ")
        };
        assert_eq!(
            copy("mount --join T1 --join=T2 /mnt --token X --token=Y --name n"),
            "mount --detached /mnt --name n"
        );
        assert_eq!(copy("mount -- --join"), "mount --detached -- --join");
        assert_eq!(copy("mount d --move-originals"), "mount --detached d");
        assert_eq!(copy("serve"), "serve --detached");
    }
}
