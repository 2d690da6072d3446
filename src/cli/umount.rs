//! `cellfs umount`, and waiting for the end of a node.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cellfs_base::container::log_hint;
use cellfs_cell::lifecycle::{DetachCommand, ShutdownCommand};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::lock::StateLock;
use clap::Args;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::args::StateArgs;
use super::cells;
use super::cells::folders::read_known;
use super::export::in_place::{NodeExport, export_folder, export_folders};
use super::mount_point::{canonical_mount_point, detach_dead_mount, is_cellfs_mount, is_dead};
use super::output::{print_line, print_note};
use super::paths::quoted;

/// Timeout for the node's shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the process may take to end, after the node has shut down.
const EXIT_TIMEOUT: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};

#[derive(Debug, Args)]
#[command(override_usage = "cellfs umount [--export] <DIR>\n       cellfs umount [--export] --all")]
pub(super) struct UmountArgs {
    /// Folder to unmount
    #[arg(value_name = "DIR", required_unless_present = "all")]
    dir: Option<PathBuf>,
    /// Unmount every folder and stop the node; outside a folder, those of all cells
    #[arg(long, conflicts_with = "dir")]
    all: bool,
    /// Leave the current files in the folder's place, as plain files that no longer sync
    #[arg(long)]
    export: bool,
    /// Print the result of --export as JSON
    #[arg(long, requires = "export", conflicts_with = "all")]
    json: bool,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn run(args: &UmountArgs) -> CommandResult<()> {
    let state = args.state.dir();
    let Some(dir) = &args.dir else {
        return match cells::list_unless_chosen(&args.state) {
            Some(all) => cells::run_for_each(&all, |cell| stop_if_running(cell, args.export)),
            None if args.export => export_and_stop(&args.state),
            None => stop(&args.state),
        };
    };
    let dir = canonical_mount_point(dir);
    if args.export {
        export_folder(&state, &dir, args.json)?;
        if StateLock::is_held(&state) {
            note_running_node();
        }
        return Ok(());
    }

    let refused = match ControlClient::try_connect(&state)? {
        Some(mut client) => match client.call(&DetachCommand { dir: dir.clone() }) {
            Ok(()) => {
                note_running_node();
                return Ok(());
            }
            Err(failure) => failure,
        },
        None if is_cellfs_mount(&dir) => {
            let shown = dir.display();
            let state = state.display();
            let what = format!("{shown} belongs to a node on another state than {state}");
            let hint = format!("cellfs umount {} --state DIR", quoted(&dir));
            CommandError::new(CommandExitCode::Unreachable, what).hint(hint)
        }
        None => CommandError::failed(format!("{} is not a cellfs mount", dir.display()))
            .hint("cellfs status lists the mounted folders"),
    };
    if !is_dead(&dir) {
        return Err(refused);
    }
    while is_dead(&dir) {
        detach_dead_mount(&dir)?;
    }
    Ok(())
}

fn note_running_node() {
    if io::stderr().is_terminal() {
        print_note("The node keeps running and syncing. To stop it: cellfs node stop");
    }
}

fn stop_if_running(state: &StateArgs, exports: bool) -> CommandResult<()> {
    let is_running = StateLock::holder(&state.dir()).is_some();
    if is_running && exports {
        export_and_stop(state)?;
    } else if is_running {
        stop(state)?;
    } else if exports {
        for folder in read_known(&state.dir())? {
            let dir = quoted(folder.dir());
            print_note(format!(
                "{dir} is not mounted, so it is not exported; `cellfs umount --export {dir}` does that."
            ));
        }
    }
    print_line("stopped")
}

fn export_and_stop(state: &StateArgs) -> CommandResult<()> {
    // This failure has the better hints.
    drop(state.connect()?);
    let dir = state.dir();
    let plan = NodeExport::plan(&dir)?;
    plan.omissions.iter().for_each(print_note);
    export_folders(&dir, &plan.folders, false)?;
    stop(&pin_state(dir))
}

/// Names a node by the absolute path of its state, which still holds when the working directory was in a former folder.
pub(super) fn pin_state(dir: PathBuf) -> StateArgs {
    StateArgs {
        state: Some(dir),
        cell: None,
    }
}

pub(super) fn stop(state: &StateArgs) -> CommandResult<()> {
    stop_node(state, |client| {
        client.call_in_any_protocol(&ShutdownCommand)
    })
}

/// Makes a request that stops the node, and waits until the node's process has ended.
pub(super) fn stop_node(
    state: &StateArgs,
    request: impl FnOnce(&mut ControlClient) -> CommandResult<()>,
) -> CommandResult<()> {
    let mut client = state.connect()?;
    let state = &state.dir();
    let pid = StateLock::holder(state).filter(|pid| *pid != std::process::id());
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    request(&mut client)?;
    drop(client);
    wait_for_lock_release(state)?;
    // The node's other files, such as its log, keep the disk busy until the process ends. A timeout
    // is no error, because the id names another process if the node has its own pid namespace.
    if let Some(process) = process {
        let exit = PollFd::new(&process, PollFlags::IN);
        let _ = poll(&mut [exit], Some(&EXIT_TIMEOUT));
    }
    Ok(())
}

/// Waits until a stopping node has released the state directory, so that a new node can start.
fn wait_for_lock_release(state: &Path) -> CommandResult<()> {
    let begin = Instant::now();
    while let Some(pid) = StateLock::holder(state) {
        if begin.elapsed() > SHUTDOWN_TIMEOUT {
            let seconds = SHUTDOWN_TIMEOUT.as_secs();
            let what = format!("the node (process {pid}) has not ended after {seconds} s");
            return Err(CommandError::failed(what).hint(log_hint(state)));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
