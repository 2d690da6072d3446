//! `cellfs space`: what takes this node's disk space, and the removal of what the node has set aside.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count, format_names};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::space::commands::{RemoveSetAsideCommand, SpaceCommand};
use cellfs_plain::space::reports::{MovedOriginals, SetAsideRemoval, SpaceAdvice, SpaceReport};
use clap::{Args, Subcommand};

use super::args::OutputArgs;
use super::cells::hints;
use super::output::{
    TextTable, can_ask, confirm, format_time, or_text, print_line, print_note, print_omitted,
};

/// After this time, a person learns why the report takes long.
const PATIENCE: Duration = Duration::from_secs(2);
/// The characters of a bar that stands for all the space.
const BAR_WIDTH: u64 = 10;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct SpaceArgs {
    #[command(subcommand)]
    action: Option<SpaceSubcommand>,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Subcommand)]
enum SpaceSubcommand {
    /// Delete what this node has set aside (quarantined), which may be the only copy
    Remove(RemoveSetAsideArgs),
}

#[derive(Debug, Args)]
struct RemoveSetAsideArgs {
    /// What to delete, as `cellfs space` or a warning names it
    #[arg(value_name = "NAME", required = true)]
    names: Vec<OsString>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &SpaceArgs) -> CommandResult<()> {
    match &args.action {
        Some(SpaceSubcommand::Remove(removal)) => remove(removal),
        None => args.show.print(&ask_for_report(&args.show)?, print_report),
    }
}

fn ask_for_report(show: &OutputArgs) -> CommandResult<SpaceReport> {
    let (_answered, answer) = mpsc::sync_channel::<()>(0);
    if can_ask() {
        std::thread::spawn(move || {
            if answer.recv_timeout(PATIENCE) == Err(RecvTimeoutError::Timeout) {
                print_note(
                    "Reading the whole history. The next report reads only what has changed.",
                );
            }
        });
    }
    show.call(&SpaceCommand)
}

fn print_report(report: &SpaceReport) -> CommandResult<()> {
    print_total(report)?;
    for note in &report.notes {
        print_note(format!("Warning: {note}"));
    }
    print_parts(report)?;
    print_paths(report)?;
    print_set_aside(report)?;
    print_originals(report)?;
    print_advice(report)
}

fn print_total(report: &SpaceReport) -> CommandResult<()> {
    let places = report.disks.iter().map(|disk| {
        let free = disk.free_bytes.map(format_bytes);
        format!(
            "{} in {}{}",
            format_bytes(disk.bytes),
            disk.dir.display(),
            or_text(free.map(|free| format!(" ({free} free)")), "")
        )
    });
    let places = format_names(places);
    print_line(match report.disks.len() {
        1 => format!("This node takes {places}."),
        _ => format!("This node takes {}: {places}.", format_bytes(report.bytes)),
    })
}

fn print_parts(report: &SpaceReport) -> CommandResult<()> {
    let draw_bar = |bytes: u64| {
        let step = (report.bytes / BAR_WIDTH).max(1);
        String::from_iter((0..(bytes + step / 2) / step).map(|_| '#'))
    };
    let parts = Vec::from_iter(report.parts.iter().filter(|part| part.bytes > 0));
    TextTable::new(&parts)
        .column("PART", |row| &row.title)
        .column("SIZE", |row| format_bytes(row.bytes))
        .column("", |row| draw_bar(row.bytes))
        .column("WHAT", |row| &row.description)
        .print_as_section()?;

    let backups = format_count(report.backups, "backup", "backups");
    match report.backups_expire {
        _ if report.backups == 0 => Ok(()),
        Some(time) => print_line(format!(
            "This node has {backups}. The oldest expires at {}.",
            format_time(time)
        )),
        None => print_line(format!(
            "This node has {backups}, and none is due to expire."
        )),
    }
}

fn has_several_volumes(report: &SpaceReport) -> bool {
    let roots = report.directories.iter().filter(|dir| dir.path.is_root());
    roots.count() > 1
}

fn print_paths(report: &SpaceReport) -> CommandResult<()> {
    let name = |volume: &VolumeName, path: &VolumePath, is_directory: bool| {
        let mut text = if path.is_root() {
            "the whole folder".to_owned()
        } else {
            format!("{path}{}", if is_directory { "/" } else { "" })
        };
        if has_several_volumes(report) {
            text += &format!(" (volume {volume})");
        }
        text
    };
    let find_title = |part: &str| {
        let found = report.parts.iter().find(|row| row.part == part);
        found.map(|row| &row.title)
    };

    TextTable::new(&report.largest)
        .optional("PART", |row| find_title(&row.part))
        .column("SIZE", |row| format_bytes(row.bytes))
        .column("LARGEST PATHS", |row| {
            name(&row.volume, &row.path, row.is_directory)
        })
        .print_as_section()?;
    TextTable::new(&report.directories)
        .column("FILES", |row| row.contents.files)
        .column("LENGTH", |row| format_bytes(row.contents.bytes))
        .column("LARGEST DIRECTORIES", |row| {
            name(&row.volume, &row.path, true)
        })
        .print_as_section()
}

fn print_set_aside(report: &SpaceReport) -> CommandResult<()> {
    if let Some(state) = report
        .disks
        .first()
        .filter(|_| !report.set_aside.is_empty())
    {
        print_line("")?;
        print_line(format!("Set aside in {}:", state.dir.display()))?;
    }
    for item in &report.set_aside {
        let size = format_bytes(item.bytes);
        print_line(format!("  {}: {} ({size})", item.name, item.description))?;
        print_line(format!("    {}", hints::address(&item.command)))?;
    }
    print_omitted(report.more_set_aside, "more")
}

fn print_originals(report: &SpaceReport) -> CommandResult<()> {
    if !report.originals.is_empty() {
        print_line("")?;
        print_line("Originals beside the folders take further space.")?;
        print_line(MovedOriginals::CAUTION)?;
    }
    for originals in &report.originals {
        print_line(format!("  {} ({})", originals.dir, originals.format_size()))?;
        print_line(format!("    {}", originals.command))?;
    }
    Ok(())
}

fn print_advice(report: &SpaceReport) -> CommandResult<()> {
    // Several parts can share a piece of advice.
    let mut all: Vec<(&SpaceAdvice, Vec<String>)> = Vec::new();
    for part in &report.parts {
        for advice in &part.advice {
            let title = part.title.to_lowercase();
            match all.iter_mut().find(|(known, _)| *known == advice) {
                Some((_, titles)) => titles.push(title),
                None => all.push((advice, vec![title])),
            }
        }
    }

    for (heading, affects_all_machines) in [
        ("To free space on this machine only:", false),
        (
            "To free space on all machines, which then lose the content:",
            true,
        ),
    ] {
        let rows = all.iter();
        let rows = rows.filter(|(advice, _)| advice.affects_all_machines == affects_all_machines);
        for (position, (advice, titles)) in rows.enumerate() {
            if position == 0 {
                print_line("")?;
                print_line(heading)?;
            }
            print_line(format!("  {} ({}):", advice.effect, format_names(titles)))?;
            print_line(format!("    {}", hints::address(&advice.command)))?;
        }
    }

    // The advice is for the whole node, whereas these commands act on one volume.
    let is_for_volume = |advice: &SpaceAdvice| advice.command.starts_with("cellfs volume ");
    if has_several_volumes(report) && all.iter().any(|(advice, _)| is_for_volume(advice)) {
        print_line("")?;
        print_line(
            "This node has several volumes. Run `cellfs volume` commands in the right folder, or add --volume NAME.",
        )?;
    }
    Ok(())
}

fn remove(args: &RemoveSetAsideArgs) -> CommandResult<()> {
    if args.show.json && !args.yes {
        return Err(CommandError::usage("--json cannot ask for a confirmation").hint("add --yes"));
    }
    let mut command = RemoveSetAsideCommand {
        names: args.names.clone(),
        dry_run: !args.yes,
    };
    let mut removal = args.show.call(&command)?;
    if !args.yes {
        for item in &removal.items {
            let size = format_bytes(item.bytes);
            print_note(format!("{}: {} ({size})", item.name, item.description));
        }
        if !confirm("This may be the only copy. Delete it permanently?") {
            return Err(CommandError::failed("nothing was removed").hint("answer y, or add --yes"));
        }
        // The answer does not cover what has entered a named directory meanwhile.
        let listed = removal.items.iter().map(|item| item.name.as_bytes());
        command.names = listed.map(|name| OsStr::from_bytes(name).into()).collect();
        command.dry_run = false;
        removal = args.show.call(&command)?;
    }
    args.show.print(&removal, print_removal)
}

fn print_removal(removal: &SetAsideRemoval) -> CommandResult<()> {
    for item in &removal.items {
        let size = format_bytes(item.bytes);
        print_line(format!("Removed {}, which took {size}.", item.name))?;
    }
    Ok(())
}
