//! The commands `log`, `diff` and `restore`.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::commit_time::CLOCK_WARNING_PREFIX;
use cellfs_base::git_program::install_hint;
use cellfs_base::readable::format_count;
use cellfs_base::{calendar, clock};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_services::events::commands::DescribeCommitsCommand;
use cellfs_services::health::commands::StatusCommand;
use cellfs_services::history::commands::{
    DiffCommand, LogCommand, PreviewRestoreCommand, RestoreCommand, RestoreDeletedCommand,
};
use cellfs_services::history::reports::{ChangeReport, LogEntry, SkippedPath};
use cellfs_services::volumes::commands::PathRequest;
use clap::Args;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::output::{
    TextTable, confirm, format_time, print_all, print_json_list, print_line, print_note, short_id,
    shows_colours,
};
use super::paths::quoted;
use super::volume_paths::{resolve_path, resolve_target, select_volume};

/// Stands for the version before the last change of a path's content.
const PREVIOUS: &str = "previous";
/// So many descriptions fit one answer, even with the longest paths.
const DESCRIBED_AT_ONCE: usize = 25;
/// What every release of the node says about a word that names no state.
const UNKNOWN_STATE: &str = "is not a time, commit, branch or tag";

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
        volume: select_volume(&mut client, &args.volume)?,
        path: None,
        limit: args.limit,
    };
    if let Some(path) = &args.path {
        let of = resolve_path(&mut client, path, &args.volume)?;
        what.volume = of.volume;
        what.path = Some(of.path);
    }

    let mut entries = client.call(&what)?;
    if args.show.json {
        return print_json_list("log", &entries);
    }
    name_changed_paths(&mut client, &what, &mut entries);
    let mut table = TextTable::new(&entries)
        .column("COMMIT", |row| short_id(&row.id))
        .column("TIME", |row| format_time(row.time))
        .column("AUTHOR", |row| &row.author);
    if entries.iter().any(|entry| entry.path.is_some()) {
        table = table.optional("PATH", |row| row.path.as_ref());
    }

    let describe = |entry: &LogEntry| match (entry.expired, entry.purged) {
        (true, _) => format!("{} (older than the retention policy)", entry.summary),
        (_, true) => format!("{} (purged)", entry.summary),
        _ => entry.summary.clone(),
    };
    table
        .column("WHAT", describe)
        .print_or("Nothing has been written yet.")
}

/// Replaces the subjects of a directory's commits with verbs and paths. An older node leaves the subjects.
fn name_changed_paths(client: &mut ControlClient, what: &LogCommand, entries: &mut [LogEntry]) {
    let mut commits = Vec::from_iter(entries.iter_mut().filter(|entry| entry.path.is_none()));
    for batch in commits.chunks_mut(DESCRIBED_AT_ONCE) {
        let Ok(lines) = client.call(&DescribeCommitsCommand {
            volume: what.volume.clone(),
            below: what.path.clone().unwrap_or_default(),
            ids: batch.iter().map(|entry| entry.id.clone()).collect(),
        }) else {
            return;
        };
        for (entry, line) in batch.iter_mut().zip(lines) {
            if let Some(line) = line {
                entry.summary = line;
            }
        }
    }
}

pub(super) fn print_change(done: &ChangeReport, verb: &str) -> CommandResult<()> {
    let path = if done.path.is_root() {
        "the whole folder".to_owned()
    } else {
        done.path.to_string()
    };
    match &done.commit {
        Some(c) => print_line(format!("{verb} {path}: commit {}", short_id(c))),
        None => print_line(format!("{path} is unchanged")),
    }
}

/// Removes the node's temporary directory on drop.
pub(super) struct ScratchDirGuard(pub(super) PathBuf);

impl Drop for ScratchDirGuard {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir_all(&self.0) {
            print_note(format!("{}: {e}", self.0.display()));
        }
    }
}

/// Prints the node's warnings about clocks if one of `revisions` is a time, and says if it is not a local time.
pub(super) fn warn_of_clocks<'a>(
    client: &mut ControlClient,
    revisions: impl IntoIterator<Item = &'a String>,
) -> CommandResult<()> {
    let now_ms = clock::now_ns() / 1_000_000;
    let mut has_time = false;
    for text in revisions {
        let Some(calendar::TimePeriod { last_ms, .. }) = calendar::parse(text, now_ms) else {
            continue;
        };
        has_time = true;
        let local = format_time(last_ms / 1000);
        if calendar::lacks_zone(text) && !local.ends_with('Z') {
            print_note(format!(
                "Note: {text} has no time zone, so it means UTC, which is {local} here."
            ));
        }
    }
    if has_time {
        for warning in client.call(&StatusCommand)?.warnings {
            if warning.starts_with(CLOCK_WARNING_PREFIX) {
                print_note(format!("warning: times may be wrong: {warning}"));
            }
        }
    }
    Ok(())
}

#[derive(Debug, Args)]
#[command(override_usage = "cellfs diff [OPTIONS] [FROM [TO]] <PATH>")]
pub(super) struct DiffArgs {
    /// A file or directory, after up to two states: a time, commit, branch or tag, such as previous, yesterday, 10min,
    /// 2026-11-21T10:00+01:00 or 1a2b3c4d
    #[arg(value_name = "PATH", required = true, num_args = 1..=3)]
    words: Vec<PathBuf>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn diff(args: &DiffArgs) -> CommandResult<()> {
    let (path, states) = args
        .words
        .split_last()
        .ok_or_else(|| CommandError::usage("name a path"))?;
    let states: Vec<_> = states
        .iter()
        .map(|state| state.to_string_lossy().into_owned())
        .collect();
    let mut client = args.state.connect()?;
    let of = resolve_path(&mut client, path, &args.volume)?;
    warn_of_clocks(&mut client, &states)?;
    let command = match states.as_slice() {
        [a, b] => DiffCommand {
            of,
            a: a.clone(),
            b: b.clone(),
        },
        [a] => DiffCommand {
            of,
            a: a.clone(),
            b: "0s".to_owned(),
        },
        _ => find_last_change(&mut client, of)?,
    };
    let compared = match client.call(&command) {
        Err(failure) if command.a == PREVIOUS && failure.what.contains(UNKNOWN_STATE) => {
            let a = find_last_change(&mut client, command.of.clone())?.a;
            client.call(&DiffCommand { a, ..command })?
        }
        outcome => outcome?,
    };
    let _scratch = ScratchDirGuard(compared.dir.clone());
    if compared.paths.is_empty() {
        print_note("The content is the same in both states.");
    }
    print_diff(&compared.dir)
}

/// Returns the comparison of the commits before and after the last change of a path's content.
fn find_last_change(client: &mut ControlClient, of: PathRequest) -> CommandResult<DiffCommand> {
    let mut log = client.call(&LogCommand {
        volume: of.volume.clone(),
        path: Some(of.path.clone()),
        limit: LogCommand::default_limit(),
    })?;
    let is_metadata = |what: &String| matches!(what.as_str(), "moved" | "mode" | "owner" | "time");
    log.retain(|entry| {
        !entry.id.is_empty() && (entry.what.is_empty() || !entry.what.iter().all(is_metadata))
    });
    // A save that removes the file first can take two commits, and has no version between them.
    let has_change = |entry: &LogEntry, word| entry.what.iter().any(|what| what == word);
    if matches!(&log[..], [after, before, ..] if has_change(after, "restored") && has_change(before, "deleted"))
    {
        log.remove(1);
    }
    match log.as_slice() {
        [after, before, ..] => Ok(DiffCommand {
            of,
            a: before.id.clone(),
            b: after.id.clone(),
        }),
        _ => Err(CommandError::failed(format!(
            "the history has no earlier version of /{}",
            of.path
        ))
        .hint("cellfs log PATH lists the changes")),
    }
}

/// Compares the directories `a` and `b` in `dir`. Given single paths, git would follow links.
fn print_diff(dir: &Path) -> CommandResult<()> {
    for side in ["a", "b"] {
        fs::create_dir_all(dir.join(side))?;
    }
    let color = if shows_colours(&io::stdout()) {
        "--color=always"
    } else {
        "--color=never"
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

const WHOLE_DIRECTORY: &str =
    "With --at, a directory becomes as it was then: files that were added since are removed, and stay in the history.
On a terminal, the command names those files and asks first.";

#[derive(Debug, Args)]
#[command(after_help = WHOLE_DIRECTORY)]
pub(super) struct RestoreArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    path: PathBuf,
    /// State to restore: previous, yesterday, 10min, 2026-11-21T10:00+01:00, a commit, a branch or a tag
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

pub(super) fn restore(args: &RestoreArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let of = resolve_target(&mut client, &args.path, &args.volume)?;
    warn_of_clocks(&mut client, &args.at)?;
    let done = match args.at.clone() {
        Some(at) if !args.yes && io::stdin().is_terminal() => {
            restore_state(&mut client, of, at, restore_after_question)?
        }
        Some(at) => restore_state(&mut client, of, at, |client, command| client.call(&command))?,
        None => client.call(&RestoreDeletedCommand(of))?,
    };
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

/// Restores the state `at`. A branch or a tag keeps its meaning, even if its name is the word for the previous version.
fn restore_state(
    client: &mut ControlClient,
    of: PathRequest,
    at: String,
    run: fn(&mut ControlClient, RestoreCommand) -> CommandResult<ChangeReport>,
) -> CommandResult<ChangeReport> {
    let command = RestoreCommand {
        of: of.clone(),
        at: at.clone(),
    };
    match run(client, command) {
        Err(failure) if at == PREVIOUS && failure.what.contains(UNKNOWN_STATE) => {
            let at = find_last_change(client, of.clone())?.a;
            run(client, RestoreCommand { of, at })
        }
        outcome => outcome,
    }
}

/// Names the entries that the restore removes, if there are any, and asks before it goes on.
fn restore_after_question(
    client: &mut ControlClient,
    mut command: RestoreCommand,
) -> CommandResult<ChangeReport> {
    let preview = match client.call(&PreviewRestoreCommand(command.clone())) {
        Ok(preview) => preview,
        // A node of an earlier release does not know the preview. The restore repeats any other mistake of usage.
        Err(failure) if failure.code == CommandExitCode::Usage => return client.call(&command),
        Err(failure) => return Err(failure),
    };
    // The logs that go with a restored database are not below the path, and need no question.
    if preview.removed_paths.is_empty() {
        return client.call(&command);
    }

    let count = format_count(preview.removed, "entry", "entries");
    print_note(format!(
        "The restore removes {count} that the directory did not have at {}:",
        command.at
    ));
    for path in &preview.removed_paths {
        print_note(format!("  {path}"));
    }
    if let more @ 1.. = preview
        .removed
        .saturating_sub(preview.removed_paths.len() as u64)
    {
        print_note(format!("  and {more} more"));
    }
    if !confirm("The present state stays in the history. Restore?") {
        return Err(CommandError::failed("nothing was restored").hint("answer y, or add --yes"));
    }

    // A relative time has moved on while the question waited.
    command.at = preview.at;
    client.call(&command)
}

fn print_restored(args: &RestoreArgs, done: &ChangeReport) -> CommandResult<()> {
    if let Some(at) = &args.at
        && done.commit.is_none()
        && done.skipped.is_empty()
    {
        let path = quoted(&args.path);
        return print_line(format!("{path} is as it was at {at}"));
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
