//! The commands `log`, `diff` and `restore`.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::output::{
    TextTable, format_time, print_all, print_json_list, print_line, print_note, short_id,
};
use super::paths::quoted;
use super::volume_paths::{resolve_path, resolve_target};
use crate::base::commit_time::CLOCK_WARNING_PREFIX;
use crate::base::git_program::install_hint;
use crate::base::readable::format_count;
use crate::base::{calendar, clock};
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::services::health::commands::StatusCommand;
use crate::services::history::commands::{DiffCommand, LogCommand, RestoreCommand};
use crate::services::history::reports::{ChangeReport, LogEntry, SkippedPath};

#[derive(Debug, Args)]
pub(super) struct LogArgs {
    /// File (followed across renames) or directory: a path in a mounted folder, or relative to the
    /// root of --volume
    path: Option<PathBuf>,
    /// Maximum number of entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    limit: u32,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn log(args: &LogArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let mut what = LogCommand {
        volume: args.volume.name()?,
        path: None,
        limit: args.limit,
    };
    if let Some(path) = &args.path {
        let of = resolve_path(&mut client, path, &args.volume)?;
        what.volume = of.volume;
        what.path = Some(of.path);
    }
    let entries = client.call(&what)?;
    if args.show.json {
        return print_json_list("log", &entries);
    }
    let mut table = TextTable::new(&entries)
        .column("COMMIT", |it| short_id(&it.id))
        .column("TIME", |it| format_time(it.time))
        .column("AUTHOR", |it| &it.author);
    if entries.iter().any(|it| it.path.is_some()) {
        table = table.optional("PATH", |it| it.path.as_ref());
    }
    let describe = |it: &LogEntry| match (it.expired, it.purged) {
        (true, _) => format!("{} (older than the retention policy)", it.summary),
        (_, true) => format!("{} (purged)", it.summary),
        _ => it.summary.clone(),
    };
    table.column("WHAT", describe).print()
}

pub(super) fn print_change(done: &ChangeReport, verb: &str) -> CommandResult<()> {
    let path = match done.path.is_root() {
        true => "the whole folder".to_owned(),
        false => done.path.to_string(),
    };
    match &done.commit {
        Some(c) => print_line(format!("{verb} {path}: commit {}", short_id(c))),
        None => print_line(format!("{path} is unchanged")),
    }
}

/// Removes the node's temporary export directory on drop.
pub(super) struct ExportDirGuard(pub(super) PathBuf);

impl Drop for ExportDirGuard {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir_all(&self.0) {
            print_note(format!("{}: {e}", self.0.display()));
        }
    }
}

/// Prints the node's warnings about clocks if one of `revisions` is a time.
pub(super) fn warn_of_clocks<'a>(
    client: &mut ControlClient,
    revisions: impl IntoIterator<Item = &'a String>,
) -> CommandResult<()> {
    let now_ms = clock::now_ns() / 1_000_000;
    if (revisions.into_iter()).any(|it| calendar::parse(it, now_ms).is_some()) {
        for warning in client.call(&StatusCommand)?.warnings {
            if warning.starts_with(CLOCK_WARNING_PREFIX) {
                print_note(format!("warning: times may be wrong: {warning}"));
            }
        }
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(super) struct DiffArgs {
    /// Time, commit, branch or tag: 2026-11-21T10:00 (UTC), 10min, 1a2b3c4d, main
    #[arg(value_name = "A")]
    a: String,
    /// The state to compare with, in the same forms as A
    #[arg(value_name = "B")]
    b: String,
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    path: PathBuf,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn diff(args: DiffArgs) -> CommandResult<()> {
    let mut client = args.state.connect()?;
    let of = resolve_path(&mut client, &args.path, &args.volume)?;
    warn_of_clocks(&mut client, [&args.a, &args.b])?;
    let (a, b) = (args.a, args.b);
    let export = client.call(&DiffCommand { of, a, b })?;
    let _scratch = ExportDirGuard(export.dir.clone());
    print_diff(&export.dir)
}

/// Compares the directories `a` and `b` in `dir`. Given single paths, git would follow links.
fn print_diff(dir: &Path) -> CommandResult<()> {
    for side in ["a", "b"] {
        fs::create_dir_all(dir.join(side))?;
    }
    let color = match io::stdout().is_terminal() {
        true => "--color=always",
        false => "--color=never",
    };
    let mut child = Command::new("git")
        .args(["--no-pager", "diff", "--no-index", "--no-prefix"])
        .args(["--no-ext-diff", "--no-renames", color, "--", "a", "b"])
        .current_dir(dir)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CEILING_DIRECTORIES", dir)
        .stdin(Stdio::null())
        // git does not report a failed write, so this program prints the output.
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| {
            CommandError::failed(format!("git cannot be run: {e}")).hint(install_hint())
        })?;
    let printed = child.stdout.take().map_or(Ok(()), print_all);
    let status = child.wait()?;
    printed?;
    match status.code() {
        // Exit code 1 means the files differ.
        Some(0 | 1) => Ok(()),
        _ => Err(CommandError::failed(format!(
            "git diff ended with {status}"
        ))),
    }
}

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    path: PathBuf,
    /// State to restore: 2026-11-21T10:00 (UTC), 10min, a commit, a branch or a tag
    #[arg(long, value_name = "TIME|COMMIT")]
    at: String,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn restore(args: &RestoreArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let of = resolve_target(&mut client, &args.path, &args.volume)?;
    warn_of_clocks(&mut client, [&args.at])?;
    let at = args.at.clone();
    let done = client.call(&RestoreCommand { of, at })?;
    args.show.print(&done, |done| print_restored(args, done))?;
    let Some(first) = done.skipped.first() else {
        return Ok(());
    };
    for SkippedPath { path, reason } in &done.skipped {
        print_note(format!("not restored: {path}: {}", reason.describe()));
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

fn print_restored(args: &RestoreArgs, done: &ChangeReport) -> CommandResult<()> {
    if done.commit.is_none() && done.skipped.is_empty() {
        let (path, at) = (quoted(&args.path), &args.at);
        return print_line(format!("{path} is as it was at {at}"));
    }
    print_change(done, "restored")?;
    let (made, changed, removed) = (done.made, done.changed, done.removed);
    match made + changed + removed {
        0 | 1 => Ok(()),
        _ => print_line(format!(
            "{made} came back, {changed} changed, {removed} removed"
        )),
    }
}
