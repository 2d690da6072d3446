//! The command `undo`.

use cellfs_base::readable::format_count;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_history::commands::UndoCommand;
use cellfs_history::entries::reports::{FileChangeKind, UndoObstacle, UndoReport};
use cellfs_history::reports::SkipReason;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::history::describe_entry;
use super::output::{
    can_ask, confirm, format_time, print_advice, print_line, print_note, print_omitted, short_id,
};
use super::volume_choice::VolumeFallback;
use super::volume_paths::select_volume_or;

/// The most lines of each list above the question. The removals are listed in full.
const ASKED_LINES_MAX: usize = 20;

const EXAMPLES: &str =
    "A file with later changes is merged, or named and left alone. The exit code is then 1.
The undo is an entry too, so you can undo it.

Examples:
  cellfs undo                  Show what the latest entry has changed, ask, and revert it
  cellfs log --entries         List the entries
  cellfs undo 1a2b3c4d5e       Revert that entry. In a script, this does not ask.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct UndoArgs {
    /// The entry, by its id in `cellfs log --entries`. A script must name it [default: the latest]
    entry: Option<String>,
    /// Only show what would be reverted
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long, requires = "entry")]
    yes: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &UndoArgs) -> CommandResult<()> {
    let asks = !args.yes && !args.dry_run && can_ask();
    if args.entry.is_none() && !asks && !args.dry_run {
        // Another node can make a newer entry at any moment.
        let what = "without a terminal, the command needs the id of the entry";
        return Err(CommandError::usage(what).hint(
            "`cellfs undo --dry-run` shows the latest entry, and `cellfs log --entries` lists all",
        ));
    }

    let mut command = UndoCommand {
        volume: select_volume_or(
            &mut args.show.connect()?,
            &args.volume,
            VolumeFallback::for_change(!args.dry_run),
        )?,
        entry: args.entry.clone(),
        is_preview: asks || args.dry_run,
        seen: None,
    };
    let mut report = args.show.call(&command)?;
    if args.dry_run {
        let print = |report: &_| {
            describe_plan(report, usize::MAX)
                .into_iter()
                .try_for_each(print_line)
        };
        return args.show.print(&report, print);
    }

    while !report.done && report.count_changes() > 0 {
        if command.seen.is_some() {
            print_note("The files have changed meanwhile, so nothing was undone yet.");
        }
        describe_plan(&report, ASKED_LINES_MAX)
            .into_iter()
            .for_each(print_note);
        if !confirm("The current state stays in the history. Undo?") {
            return Err(CommandError::failed("nothing was undone")
                .hint("for an earlier entry, give its id from `cellfs log`"));
        }
        // The id still means the same changes if the burst has gone on, or another entry has followed.
        command.entry = Some(report.entry.id);
        command.seen = Some(report.seen);
        command.is_preview = false;
        report = args.show.call(&command)?;
    }
    if !asks && !args.show.json {
        print_removals(&report)?;
    }
    args.show.print(&report, print_outcome)?;
    if let Some(limit) = report.describe_local_limit() {
        print_note(limit);
    }
    require_complete(&report)
}

/// Returns the lines that say what an undo would do. Each list has its removals, and at most `lines_max` further lines.
fn describe_plan(report: &UndoReport, lines_max: usize) -> Vec<String> {
    let entry = &report.entry;
    let id = short_id(&entry.id);
    let mut lines = vec![
        format!(
            "Entry {id}, by {} at {}:",
            entry.author,
            format_time(entry.time)
        ),
        format!("  {}", describe_entry(entry)),
    ];
    let mut add_list = |title: String, count: u64, items: Vec<String>, removals: usize| {
        let shown = items.len().min(lines_max.saturating_add(removals));
        lines.push(title);
        lines.extend(items.into_iter().take(shown));
        if let more @ 1.. = count - shown as u64 {
            let rest = if lines_max < usize::MAX {
                "; --dry-run lists more"
            } else {
                ""
            };
            lines.push(format!("  and {more} more{rest}"));
        }
    };

    let changes = report.changes.iter().map(|change| {
        let verb = match change.change {
            FileChangeKind::Renamed => "move back",
            FileChangeKind::Created => "bring back",
            FileChangeKind::Edited => "revert",
            FileChangeKind::Merged => "merge",
            FileChangeKind::Deleted => "remove",
            FileChangeKind::Attributes => "attributes",
        };
        format!("  {verb:<10}  {}", change.describe_paths())
    });
    let count = report.count_changes();
    let title = match count {
        0 => "The undo would change nothing.".to_owned(),
        _ if report.removals > 0 => format!(
            "The undo makes {}, and removes {}:",
            format_count(count, "change", "changes"),
            format_count(report.removals, "path", "paths")
        ),
        _ => format!(
            "The undo makes {}:",
            format_count(count, "change", "changes")
        ),
    };
    add_list(
        title,
        count,
        changes.collect(),
        report.split_changes().0.len(),
    );

    if let count @ 1.. = report.count_skipped() {
        let skipped = report.skipped.iter();
        let skipped = skipped.map(|left| format!("  {}: {}", left.path, left.reason.describe()));
        let title = format!("It leaves {} alone:", format_count(count, "path", "paths"));
        add_list(title, count, skipped.collect(), 0);
    }
    lines
}

/// Names what an undo without a question has removed.
fn print_removals(report: &UndoReport) -> CommandResult<()> {
    let (removals, _) = report.split_changes();
    for change in removals {
        print_line(format!("  removed {}", change.describe_paths()))?;
    }
    print_omitted(report.removals - removals.len() as u64, "more")
}

fn print_outcome(report: &UndoReport) -> CommandResult<()> {
    let id = short_id(&report.entry.id);
    let count = format_count(report.count_changes(), "change", "changes");
    match &report.commit {
        Some(commit) => print_advice(&format!(
            "Undid {id} with {count}. To take that back: cellfs undo {}",
            short_id(commit)
        )),
        None if report.count_changes() > 0 => print_line(format!("Undid {id} with {count}.")),
        None if report.count_skipped() > 0 => Ok(()),
        None => print_line(format!("The changes of {id} are gone already.")),
    }
}

/// Names the files that the undo has left alone, and fails if there are any.
fn require_complete(report: &UndoReport) -> CommandResult<()> {
    let Some(first) = report.skipped.first() else {
        return Ok(());
    };
    for left in &report.skipped {
        print_note(format!(
            "left alone: {}: {}",
            left.path,
            left.reason.describe()
        ));
    }

    if report.more_skipped > 0 {
        print_note(format!("and {} more", report.more_skipped));
    }

    let count = format_count(report.count_skipped(), "path", "paths");
    let what = match report.count_changes() {
        0 => format!("nothing was undone, and {count} had to stay"),
        _ => format!("everything else is undone, but {count} had to stay"),
    };
    let hint = match (first.reason, &report.entry.before) {
        (UndoObstacle::Content(SkipReason::Unprotected), _) => {
            "let a .gitignore name the new path, or move the hidden file away, and undo the entry again"
                .to_owned()
        }
        (UndoObstacle::Content(reason), _) => reason.hint().to_owned(),
        (UndoObstacle::InUse, _) => "end that program, and undo the entry again".to_owned(),
        (UndoObstacle::IgnoreRules, _) => "edit or remove such a file yourself".to_owned(),
        (UndoObstacle::NameTaken, _) => {
            "move the other file away, and undo the entry again".to_owned()
        }
        (_, Some(before)) if !before.contains('.') => format!(
            "undo the later entries first, or give up a path's later changes: cellfs restore PATH --at {}",
            short_id(before)
        ),
        _ => "undo the later entries first; `cellfs log PATH` shows the later changes".to_owned(),
    };
    Err(CommandError::failed(what).hint(hint))
}
