//! The command `restore`.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_history::commands::{
    FixRevisionCommand, PreviewRestoreCommand, RestoreCommand, RestoreDeletedCommand,
};
use cellfs_history::reports::{ChangeReport, SkippedPath};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::history::print_change;
use super::output::{confirm, print_json_list, print_line, print_note};
use super::paths::quoted;
use super::revisions::{is_unknown_state, translate};
use super::times::{complete_state, warn_of_clocks};
use super::volume_paths::resolve_target;

const WHOLE_DIRECTORY: &str =
    "With --at, a directory becomes as it was then: files that were added since are removed, and stay in the history.
On a terminal, the command names those files and asks first.";

#[derive(Debug, Args)]
#[command(after_help = WHOLE_DIRECTORY)]
pub(super) struct RestoreArgs {
    /// Files or directories: paths in a mounted folder, or relative to the root of --volume
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// State to restore: previous, yesterday, 10min, 14:30, 2026-11-21T10:00+01:00, a commit, a branch or a tag
    /// [default: the last state of a deleted file or directory]
    #[arg(long, value_name = "TIME|COMMIT")]
    at: Option<String>,
    /// Do not ask before newer files are removed
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

impl RestoreArgs {
    fn asks(&self) -> bool {
        !self.yes && io::stdin().is_terminal()
    }
}

pub(super) fn run(args: &RestoreArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let mut targets = Vec::new();
    for path in &args.paths {
        targets.push(resolve_target(
            &mut client,
            path,
            &args.volume,
            &args.show.state,
        )?);
    }
    let volume = targets.first().and_then(|of| of.volume.as_ref());
    let complete = |at| complete_state(&mut client, volume, at);
    let at = args.at.as_deref().map(complete).transpose()?;
    warn_of_clocks(&mut client, &at)?;

    let ([path], [of]) = (args.paths.as_slice(), targets.as_slice()) else {
        return restore_several(args, &mut client, targets, at);
    };
    let done = restore_path(args, &mut client, of.clone(), at)?;
    args.show
        .print(&done, |done| print_restored(args, path, done))?;
    require_complete(&done)
}

/// Restores each path in a commit of its own. A failure leaves only its own path as it is.
fn restore_several(
    args: &RestoreArgs,
    client: &mut ControlClient,
    targets: Vec<PathRequest>,
    mut at: Option<String>,
) -> CommandResult<()> {
    // A relative time would move on from one path to the next.
    if let (Some(at), Some(first)) = (&mut at, targets.first()) {
        let question = FixRevisionCommand {
            volume: first.volume.clone(),
            at: at.clone(),
        };
        *at = client.call(&question)?.unwrap_or(question.at);
    }

    let mut reports = Vec::new();
    let mut failures = 0;
    let mut earlier: Vec<PathRequest> = Vec::new();
    for (path, of) in args.paths.iter().zip(targets) {
        // A second `previous` would undo the first.
        if earlier.contains(&of) {
            continue;
        }
        earlier.push(of.clone());

        let outcome = restore_path(args, client, of, at.clone());
        if let Ok(done) = &outcome
            && !args.show.json
        {
            print_restored(args, path, done)?;
        }
        let outcome = outcome.and_then(|done| {
            let completeness = require_complete(&done);
            reports.push(done);
            completeness
        });
        if let Err(failure) = outcome {
            failures += 1;
            print_note(format!("{}: {}", quoted(path), failure.what));
        }
    }

    if args.show.json {
        print_json_list("restored", &reports)?;
    }
    if failures == 0 {
        return Ok(());
    }
    let what = format!(
        "{failures} of {} paths could not be restored in full",
        earlier.len()
    );
    Err(CommandError::failed(what).hint("restore such a path alone to see the remedy"))
}

fn restore_path(
    args: &RestoreArgs,
    client: &mut ControlClient,
    of: PathRequest,
    at: Option<String>,
) -> CommandResult<ChangeReport> {
    let Some(at) = at else {
        return client.call(&RestoreDeletedCommand(of));
    };

    let send = |client: &mut ControlClient, command: RestoreCommand| {
        if args.asks() {
            restore_after_question(args, client, command)
        } else {
            client.call(&command)
        }
    };

    let command = RestoreCommand::new(of, at);
    match send(client, command.clone()) {
        Err(failure) if is_unknown_state(&failure) => {
            let meant = translate(client, &command.of, &command.at)?;
            send(client, meant.ok_or(failure)?)
        }
        outcome => outcome,
    }
}

/// Names the files that a restore has left as they were, and fails if there are any.
fn require_complete(done: &ChangeReport) -> CommandResult<()> {
    let Some(first) = done.skipped.first() else {
        return Ok(());
    };
    for SkippedPath { path, reason } in &done.skipped {
        print_note(format!("not restored: {path}: {}", reason.describe()));
    }

    if done.more_skipped > 0 {
        print_note(format!("and {} more", done.more_skipped));
    }

    let count = done.skipped.len() as u64 + done.more_skipped;
    let count = format_count(count, "file", "files");
    let unlisted = match done.more_skipped {
        0 => "",
        _ => "; restore one directory at a time to list them all",
    };
    let what = format!("everything else is restored, but not {count}{unlisted}");
    Err(CommandError::failed(what).hint(first.reason.hint()))
}

/// Names the entries that the restore removes, if there are any, and asks before it goes on.
fn restore_after_question(
    args: &RestoreArgs,
    client: &mut ControlClient,
    mut command: RestoreCommand,
) -> CommandResult<ChangeReport> {
    let named = command.at.clone();
    loop {
        let preview = client.call(&PreviewRestoreCommand(command.clone()))?;
        // The logs that go with a restored database are not below the path, and need no question.
        let top = &command.of.path;
        if preview
            .removed_paths
            .iter()
            .any(|path| path.starts_with(top))
        {
            let count = format_count(preview.removed, "entry", "entries");
            print_note(format!(
                "The restore removes {count} that the directory did not have at {named}:"
            ));
            describe_removals("", &preview.removed_paths, preview.removed).for_each(print_note);
            if !confirm("The current state stays in the history. Restore?") {
                return Err(
                    CommandError::failed("nothing was restored").hint("answer y, or add --yes")
                );
            }
            // The node closes a connection that idles.
            *client = args.show.connect()?;
        }

        // A relative time has moved on while the question waited.
        command.at = preview.at;
        command.seen = Some(preview.seen);
        match client.call(&command) {
            Err(failure) if failure.what == RestoreCommand::OUTDATED => {
                print_note("The files have changed meanwhile, so nothing was restored yet.");
            }
            outcome => return outcome,
        }
    }
}

/// Returns a line for each of `count` removed entries, and one for those that did not fit the answer.
fn describe_removals(verb: &str, paths: &[VolumePath], count: u64) -> impl Iterator<Item = String> {
    let unlisted = count.saturating_sub(paths.len() as u64);
    let rest = (unlisted > 0).then(|| format!("  and {unlisted} more"));
    paths
        .iter()
        .map(move |path| format!("  {verb}{path}"))
        .chain(rest)
}

fn print_restored(args: &RestoreArgs, path: &Path, done: &ChangeReport) -> CommandResult<()> {
    if let Some(at) = &args.at
        && done.commit.is_none()
        && done.skipped.is_empty()
    {
        let path = quoted(path);
        return print_line(format!("{path} is as it was at {at}"));
    }
    if !args.asks() {
        describe_removals("removed ", &done.removed_paths, done.removed)
            .try_for_each(print_line)?;
    }
    print_change(done, "restored")?;
    let made = done.made;
    let changed = done.changed;
    let removed = done.removed;
    if made + changed <= 1 && removed == 0 {
        return Ok(());
    }
    print_line(format!(
        "{made} came back, {changed} changed, {removed} removed"
    ))
}
