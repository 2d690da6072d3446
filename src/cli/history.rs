//! The commands `log` and `diff`.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::git_program::install_hint;
use cellfs_cell::events::commands::DescribeCommitsCommand;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_history::commands::{DiffCommand, EntriesCommand, HistoryScope, LogCommand};
use cellfs_history::entries::reports::{HistoryEntry, HistoryEntryKind, HistoryEntryPage};
use cellfs_history::reports::{ChangeReport, LogEntry};
use clap::Args;
use serde_json::json;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::output::{
    TextTable, format_time, print_all, print_json, print_line, print_note, short_id, shows_colours,
};
use super::revisions::{find_last_change, is_unknown_state, translate};
use super::times::{complete_state, warn_of_clocks};
use super::volume_paths::{resolve_path, select_volume};

/// So many descriptions fit one answer, even with the longest paths.
const DESCRIBED_AT_ONCE: usize = 25;
const EMPTY_LOG: &str = "Nothing has been written yet.";
const OLDER_CHANGES: &str = "The list stops here. To see older changes, raise --limit.";

#[derive(Debug, Args)]
pub(super) struct LogArgs {
    /// File (followed across renames) or directory: a path in a mounted folder, or relative to the
    /// root of --volume
    path: Option<PathBuf>,
    /// Maximum number of entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    limit: u32,
    /// Show a burst of changes as one entry, as `cellfs undo` takes it [default on a terminal, without --json]
    #[arg(long)]
    entries: bool,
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
        // One more shows whether the list is complete.
        limit: args.limit.saturating_add(1),
    };
    if let Some(path) = &args.path {
        let of = resolve_path(&mut client, path, &args.volume)?;
        what.volume = of.volume;
        what.path = Some(of.path);
    }

    if args.entries || !args.show.json && io::stdout().is_terminal() {
        let command = EntriesCommand {
            scope: HistoryScope {
                volume: what.volume.clone(),
                below: what.path.clone().unwrap_or_default(),
                ..HistoryScope::default()
            },
            skip: 0,
            limit: what.limit,
        };
        if let Some(page) = client.call(&command)? {
            return print_entries(page, args);
        }
        if args.entries {
            let what = "the log of a file has its versions, and no entries";
            return Err(CommandError::usage(what).hint("name a directory, or leave out --entries"));
        }
    }

    let mut entries = client.call(&what)?;
    let has_more = entries.len() > args.limit as usize;
    entries.truncate(args.limit as usize);
    if args.show.json {
        return print_json(&json!({ "log": entries, "more": has_more }));
    }
    name_changed_paths(&mut client, &what, &mut entries);
    let mut table = TextTable::new(&entries)
        .column("COMMIT", |row| short_id(&row.id))
        .column("TIME", |row| format_time(row.time))
        .column("AUTHOR", |row| &row.author);
    if entries.iter().any(|entry| entry.path.is_some()) {
        table = table.optional("PATH", |row| row.path.as_ref());
    }

    table
        .column("WHAT", LogEntry::describe)
        .print_or(EMPTY_LOG)?;
    if has_more {
        print_note(OLDER_CHANGES);
    }
    Ok(())
}

/// Says in one line what an entry has changed, and what has made it.
pub(super) fn describe_entry(entry: &HistoryEntry) -> String {
    match (entry.kind, &entry.subject) {
        (HistoryEntryKind::Adoption, _) => format!("adoption: {}", entry.summary),
        (HistoryEntryKind::Push, Some(subject)) => format!("push \"{subject}\": {}", entry.summary),
        (HistoryEntryKind::Restore, _) => format!("restore: {}", entry.summary),
        (_, Some(subject)) => format!("{subject}: {}", entry.summary),
        (_, None) => entry.summary.clone(),
    }
}

fn print_entries(mut page: HistoryEntryPage, args: &LogArgs) -> CommandResult<()> {
    let is_at_limit = page.entries.len() > args.limit as usize;
    page.entries.truncate(args.limit as usize);
    let entries = &page.entries;
    if page.is_shortened {
        let count = entries.len();
        print_note(format!(
            "Note: only the latest {count} entries fit one answer. The log of a directory reaches further back."
        ));
    }
    if args.show.json {
        return print_json(
            &json!({ "entries": entries, "more": is_at_limit || page.is_shortened }),
        );
    }
    TextTable::new(entries)
        .column("ENTRY", |row| short_id(&row.id))
        .column("TIME", |row| format_time(row.time))
        .column("AUTHOR", |row| &row.author)
        .column("WHAT", describe_entry)
        .print_or(EMPTY_LOG)?;
    if is_at_limit {
        print_note(OLDER_CHANGES);
    }
    Ok(())
}

/// Replaces the subjects of a directory's commits with verbs and paths. A failure leaves the subjects.
pub(super) fn name_changed_paths(
    client: &mut ControlClient,
    what: &LogCommand,
    entries: &mut [LogEntry],
) {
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

#[derive(Debug, Args)]
#[command(override_usage = "cellfs diff [OPTIONS] [FROM [TO]] <PATH>")]
pub(super) struct DiffArgs {
    /// A file or directory, after up to two states: a time, commit, branch or tag, such as previous, yesterday, 10min, 14:30,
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
    let mut client = args.state.connect()?;
    let of = resolve_path(&mut client, path, &args.volume)?;
    let complete =
        |state: &PathBuf| complete_state(&mut client, of.volume.as_ref(), &state.to_string_lossy());
    let states: Vec<_> = states.iter().map(complete).collect::<CommandResult<_>>()?;
    warn_of_clocks(&mut client, &states)?;
    let command = match states.as_slice() {
        [] => find_last_change(&mut client, of)?,
        [a, others @ ..] => DiffCommand {
            of,
            a: a.clone(),
            b: others.first().map_or("0s", String::as_str).to_owned(),
            follows_file: false,
        },
    };
    let compared = match client.call(&command) {
        Err(failure) if is_unknown_state(&failure) => {
            let mut command = command;
            for state in [&mut command.a, &mut command.b] {
                if let Some(meant) = translate(&mut client, &command.of, state)? {
                    *state = meant.at;
                    command.follows_file |= meant.follows_file;
                }
            }
            client.call(&command)?
        }
        outcome => outcome?,
    };
    let _scratch = ScratchDirGuard(compared.dir.clone());
    if compared.paths.is_empty() {
        print_note("The content is the same in both states.");
    }
    print_diff(&compared.dir)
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
