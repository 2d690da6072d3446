//! The command-line side of `cellfs leave` and `forget`, and the wait of `cellfs drain`.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use super::args::ForgetArgs;
use super::folder::stop_node;
use super::membership::print_note;
use super::output::CommandOutput;
use crate::base::readable::{format_bytes, format_count};
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{HandoverProgress, LAST_MEMBER, LossReport, PlacementRequest};

/// The time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Asks a question on the terminal, and fails unless the answer is yes.
fn confirm(question: &str, otherwise: &str) -> CommandResult<()> {
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    (io::stdin().read_line(&mut answer)).map_err(CommandError::failed)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::failed(format!("not confirmed; {otherwise}"))),
    }
}

fn ask_progress(state: &Path, node: Option<&str>) -> CommandResult<Option<HandoverProgress>> {
    let node = node.map(str::to_owned);
    ControlClient::connect(state)?.placement(PlacementRequest::HandoverProgress { node })
}

fn describe_progress(progress: Option<&HandoverProgress>) -> String {
    let Some(progress) = progress else {
        return "waiting for the node to answer".to_owned();
    };
    let mut line = match (progress.files, progress.volumes) {
        (0, 0) => "checking what is left".to_owned(),
        (0, count) => format!(
            "handing over the commits of {}",
            format_count(count, "volume", "volumes")
        ),
        (count, _) => format!(
            "handing over: {} ({}) left",
            format_count(count, "copy", "copies"),
            format_bytes(progress.bytes)
        ),
    };
    line.extend(
        progress
            .obstacles
            .first()
            .map(|it| format!("; waiting for {it}")),
    );
    line
}

/// Runs `wait`, and meanwhile prints the progress of a node's handover.
pub(super) fn show_progress_during<T>(
    state: &Path,
    node: Option<&str>,
    wait: impl FnOnce() -> CommandResult<T>,
) -> CommandResult<T> {
    let (running, ended) = sync_channel::<()>(0);
    let (state, node) = (state.to_owned(), node.map(str::to_owned));
    // The command does not wait for this thread, whose question may wait for a silent node.
    std::thread::spawn(move || {
        let has_ended = |within| ended.recv_timeout(within) != Err(RecvTimeoutError::Timeout);
        while !has_ended(PROGRESS_INTERVAL) {
            if let Ok(progress) = ask_progress(&state, node.as_deref())
                && !has_ended(Duration::ZERO)
            {
                print_note(&describe_progress(progress.as_ref()));
            }
        }
    });
    let result = wait();
    drop(running);
    result
}

/// Prints what only a node has. Returns whether anything is lost with it.
fn print_losses(state: &Path, node: Option<&str>) -> CommandResult<bool> {
    let node = node.map(str::to_owned);
    let request = PlacementRequest::Losses { node };
    let report: LossReport = match ControlClient::connect(state)?.placement(request) {
        Err(failure) if failure.code == CommandExitCode::Usage => {
            print_note("Warning: the running node is too old to list the content that is lost");
            return Ok(false);
        }
        report => report?,
    };
    if !report.lost.is_empty() {
        let name = &report.name;
        print_note(&format!(
            "Warning: this content is lost with {name}, because no other reachable member has it:"
        ));
    }
    report
        .lost
        .iter()
        .for_each(|line| print_note(&format!("  {line}")));
    if report.more > 0 {
        print_note(&format!("  and {} more", report.more));
    }
    report
        .doubts
        .iter()
        .for_each(|line| print_note(&format!("Note: {line}")));
    Ok(!report.lost.is_empty())
}

/// Removes another node. On a terminal, asks first if content is lost with it.
pub(super) fn forget(args: &ForgetArgs) -> CommandResult<()> {
    let state = args.state.dir();
    if print_losses(&state, Some(&args.node))? && !args.yes && io::stdin().is_terminal() {
        confirm("Forget the node anyway?", "the node is still a member")?;
    }
    // A new connection, because the node closes one that stays idle during the question.
    let member = ControlClient::connect(&state)?.forget(args.node.clone())?;
    CommandOutput::new().line(format_args!("forgot {} ({})", member.node, member.name))
}

/// Leaves the cell. On a terminal, the last member asks first.
pub(super) fn leave(state: &Path, mut force: bool) -> CommandResult<()> {
    let members = ControlClient::connect(state)?.members()?;
    let is_last = members.iter().filter(|m| m.state == "member").count() == 1;
    if is_last && !force && io::stdin().is_terminal() {
        let question = format!("Warning: {LAST_MEMBER}.\nEnd the cell?");
        confirm(&question, "this node is still a member")?;
        force = true;
    }
    if force && !is_last {
        // A node that is no member, or is broken, must still be able to go.
        if let Err(failure) = print_losses(state, None) {
            print_note(&format!(
                "Warning: cannot list the content that is lost: {}",
                failure.what
            ));
        }
    } else if !force {
        // This fails on a running node of an earlier release, which would leave content behind.
        ask_progress(state, None)?;
    }
    let local_paths = ControlClient::connect(state)?.status()?.volumes;
    let local_paths: u64 = local_paths.iter().map(|it| it.local).sum();
    stop_node(state, |client| match force {
        true => client.leave(true),
        false => show_progress_during(state, None, || client.leave(false)),
    })?;
    if local_paths > 0 && !force {
        print_note(&format!(
            "no other member has this node's {}; `cellfs export` copies them out of {}",
            format_count(local_paths, "local path", "local paths"),
            state.display()
        ));
    }
    if is_last {
        print_note(&format!(
            "the last member left, so the cell has ended. To start a new cell with the same files, \
             remove {} and mount again",
            state.join("cell").display()
        ));
    }
    Ok(())
}
