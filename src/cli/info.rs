//! `cellfs info`: gathers what several commands know about a path or an object, and explains it.

use std::path::PathBuf;

use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::tokens::links::{FindLinksCommand, PathLinks};
use cellfs_cell::volumes::commands::{DefaultBranchCommand, PathRequest};
use cellfs_content::commands::WhereCommand;
use cellfs_content::reports::{FilePlacement, PlacementReport};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_history::commands::{ConflictsCommand, DeletedFilesCommand, LogCommand};
use cellfs_history::reports::{ConflictPage, LogEntry};
use cellfs_plain::space::commands::DirectorySizesCommand;
use cellfs_plain::space::reports::DirectorySizes;
use cellfs_replication::levels::commands::{LocateCommand, StatPathCommand};
use cellfs_replication::levels::reports::{EarlierState, LocateReport, LocatedVersion, PathFacts};
use clap::Args;
use serde::Serialize;

use super::args::{OutputArgs, VolumeArgs};
use super::cells::hints;
use super::history::name_changed_paths;
use super::output::{TextTable, Tone, format_time, or_text, print_line, print_note, print_omitted};
use super::paths::quoted;
use super::volume_paths::{lies_in_folder, resolve_path};
use super::{copies, large_files};

/// The most subdirectories that are listed with their sizes.
const SUBDIRECTORIES_MAX: usize = 20;

#[derive(Debug, Args)]
pub(super) struct InfoArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume. Or the id of an object
    #[arg(default_value = ".")]
    path: PathBuf,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Default, Serialize)]
struct PathInfo {
    path: VolumePath,
    #[serde(flatten)]
    facts: PathFacts,
    /// This node's version.
    version: Option<String>,
    changed: Option<LogEntry>,
    #[serde(flatten)]
    conflicts: PathConflicts,
    /// The version on each node. Absent for a directory.
    locate: Option<LocateReport>,
    /// Absent without large files.
    large: Option<PlacementReport>,
    /// Absent for a file.
    contents: Option<DirectorySizes>,
    /// Absent for a local path.
    #[serde(flatten)]
    shared: Option<PathLinks>,
}

#[derive(Debug, Default, Serialize)]
struct PathConflicts {
    conflicts: u64,
    conflict_copies: Vec<VolumePath>,
}

impl From<ConflictPage> for PathConflicts {
    fn from(page: ConflictPage) -> Self {
        let copies = page
            .conflicts
            .into_iter()
            .flat_map(|conflict| conflict.copies);
        Self {
            conflicts: page.total,
            conflict_copies: copies.map(|copy| copy.path).collect(),
        }
    }
}

/// Returns why a deleted file cannot be restored, if the node knows of a reason.
fn find_obstacle(client: &mut ControlClient, of: PathRequest) -> Option<&'static str> {
    let list = DeletedFilesCommand {
        volume: of.volume,
        below: of.path,
        since: None,
        limit: 1,
    };
    let files = client.call(&list).ok()?.files;
    files
        .iter()
        .find(|file| file.path == list.below)?
        .obstacle()
}

pub(super) fn run(args: &InfoArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let id = args.path.to_str().and_then(|text| text.parse().ok());
    if let Some(id) = id.filter(|_| args.path.symlink_metadata().is_err()) {
        return copies::print_object_slot(args.volume.object(&mut client, id)?, &args.show);
    }
    let of = resolve_path(&mut client, &args.path, &args.volume)?;
    let info = gather(&mut client, of.clone(), &args.show)?;
    let is_shown = info.conflicts.conflicts > 0 || info.facts.shown.is_some();
    if info.facts.kind == "absent" && !is_shown {
        let path = quoted(&args.path);
        let failure = CommandError::failed(format!("{path} does not exist"));
        // Without a folder or the flag, `restore` would refuse the path.
        let volume = match args.volume.name()? {
            Some(named) => Some(named.to_string()),
            None if lies_in_folder(&args.path) => None,
            None => {
                let question = DefaultBranchCommand {
                    volume: of.volume.clone(),
                    branch: None,
                };
                Some(client.call(&question)?.name)
            }
        };
        let flag = or_text(volume.map(|volume| format!(" --volume {volume}")), "");
        return Err(match &info.changed {
            Some(last) => failure.hint(match find_obstacle(&mut client, of) {
                Some(why) => format!("{}; its content is {why}", describe_change(last)),
                None => format!(
                    "{}; to bring it back: cellfs restore {path}{flag}",
                    describe_change(last)
                ),
            }),
            None => failure.hint("cellfs deleted lists the files that can be restored"),
        });
    }
    args.show.print(&info, print_info)
}

fn gather(
    client: &mut ControlClient,
    of: PathRequest,
    show: &OutputArgs,
) -> CommandResult<PathInfo> {
    let volume = of.volume.clone();
    let path = of.path.clone();
    let mut info = PathInfo {
        path: path.clone(),
        facts: client.call(&StatPathCommand(of.clone()))?,
        ..PathInfo::default()
    };
    if info.facts.local.is_some() {
        return Ok(info);
    }

    info.shared = Some(client.call(&FindLinksCommand(of.clone()))?);
    let last = LogCommand {
        volume: volume.clone(),
        path: Some(path.clone()),
        limit: 1,
    };
    // A conflict copy has no history of its own, and a directory has none without git.
    let mut entries = client.call(&last).unwrap_or_default();
    // As in the log, programs get the subject of a directory's commit.
    if !show.json {
        name_changed_paths(client, &last, &mut entries);
    }
    info.changed = entries.pop();
    info.conflicts = client
        .call(&ConflictsCommand {
            volume,
            below: path,
            skip: 0,
        })?
        .into();
    if !matches!(info.facts.kind.as_str(), "directory" | "absent") {
        let report = client.call(&LocateCommand(of.clone()))?;
        let own = client.call(&StatusCommand)?.node;
        info.version = report
            .nodes
            .iter()
            .find(|node| node.node == own)
            .and_then(|node| node.version.clone());
        info.locate = Some(report);
    }
    if info.facts.kind == "directory" {
        let command = DirectorySizesCommand {
            of: of.clone(),
            limit: SUBDIRECTORIES_MAX,
        };
        // Everything else is worth showing without the size.
        let sizes = client.call(&command).inspect_err(|failure| {
            print_note(format!("The size is unknown: {}", failure.what));
        });
        info.contents = sizes.ok();
    }
    if info.facts.large_files > 0 {
        info.large = Some(client.call(&WhereCommand(of))?);
    }
    Ok(info)
}

fn describe_change(last: &LogEntry) -> String {
    format!(
        "{} by {} at {}",
        last.summary,
        last.author,
        format_time(last.time)
    )
}

fn print_links(shared: &PathLinks, path: &VolumePath) -> CommandResult<()> {
    for link in shared.links.iter().chain(&shared.links_below) {
        let target = if link.path == *path {
            String::new()
        } else {
            format!(" to /{}", link.path)
        };
        let use_of_link = if link.upload_only {
            ", for uploads only"
        } else {
            ""
        };
        Tone::Notice.print(
            "Shared",
            &format!(" by the link {}{target}{use_of_link}.", link.name),
        )?;
    }
    Ok(())
}

fn print_info(info: &PathInfo) -> CommandResult<()> {
    let facts = &info.facts;
    let name = &info.path;
    if let Some(local) = &facts.local {
        return large_files::print_local(local);
    }
    print_line(match (facts.size, facts.kind.as_str()) {
        (Some(size), _) => format!("{name} is a file of {}.", format_bytes(size)),
        (_, "directory") if info.path.is_root() => match facts.large_files {
            0 => "The folder has no large files.".to_owned(),
            count => format!(
                "The folder has {}.",
                format_count(count, "large file", "large files")
            ),
        },
        (_, "directory") => match facts.large_files {
            0 => format!("{name} is a directory without large files."),
            count => format!(
                "{name} is a directory with {}.",
                format_count(count, "large file", "large files")
            ),
        },
        (_, "symlink") => format!("{name} is a symbolic link."),
        (_, "absent") if facts.shown.is_some() => format!("{name} is deleted."),
        (_, "absent") => format!("{name} is deleted, but was edited elsewhere."),
        _ => format!("{name} is a special file."),
    })?;
    if let Some(shown) = facts.shown {
        Tone::Notice.print(describe_earlier_state(shown), "")?;
    }
    if let count @ 1.. = info.conflicts.conflicts {
        let label = format_count(count, "conflict", "conflicts");
        Tone::Notice.print(
            &label,
            &hints::address(" to resolve; see: cellfs conflicts"),
        )?;
    }

    if let Some(shared) = &info.shared {
        print_links(shared, &info.path)?;
    }

    let file = info
        .large
        .iter()
        .flat_map(|large| &large.files)
        .find(|file| file.path == info.path);
    let leader = info.locate.as_ref().and_then(|report| {
        let is_leader = |node: &&LocatedVersion| Some(&node.node) == report.owner.as_ref();
        Some(report.nodes.iter().find(is_leader)?.name.clone())
    });
    let contents = info.contents.as_ref();
    let size = contents.map(|sizes| {
        let files = format_count(sizes.total.files, "file", "files");
        format!("{} in {files}", format_bytes(sizes.total.bytes))
    });
    let rows = [
        ("Size", size),
        ("Last change", info.changed.as_ref().map(describe_change)),
        ("Version", info.version.clone()),
        ("On this node", file.map(describe_keeping)),
        (
            "Copies",
            file.and_then(|file| Some(file.placement.as_ref()?.summary.clone())),
        ),
        (
            "Leader",
            leader.filter(|_| info.locate.iter().any(|report| report.nodes.len() > 1)),
        ),
    ];
    let rows: Vec<_> = rows
        .into_iter()
        .filter_map(|(label, text)| Some((label, text?)))
        .collect();
    let table = TextTable::new(&rows).column("", |(label, _)| label);
    table.column("", |(_, text)| text).print_as_section()?;
    contents.map_or(Ok(()), print_subdirectories)?;
    match (&info.locate, &info.large) {
        (Some(report), _) => TextTable::new(&report.nodes)
            .column("NODE", |row| &row.name)
            .column("HAS", |row| describe_copy(row, info, report, file))
            .print_as_section(),
        (None, Some(large)) => {
            large_files::tabulate(large).print_as_section()?;
            print_omitted(large.more, "more")
        }
        (None, None) => Ok(()),
    }
}

fn print_subdirectories(sizes: &DirectorySizes) -> CommandResult<()> {
    TextTable::new(&sizes.subdirectories)
        .column("DIRECTORY", |row| &row.name)
        .column("SIZE", |row| format_bytes(row.contents.bytes))
        .column("FILES", |row| row.contents.files)
        .print_as_section()?;
    print_omitted(sizes.more, "more")
}

fn describe_earlier_state(shown: EarlierState) -> &'static str {
    match shown {
        EarlierState::LastCompleteVersion => {
            "The folder shows the last complete version, because the newer version has not arrived \
             and no connected node has it. An edit now makes a conflict."
        }
        EarlierState::EarlierGroup => {
            "The folder shows the earlier state, until all files that belong with this one have arrived."
        }
    }
}

fn describe_keeping(file: &FilePlacement) -> String {
    let kept = if file.kept { "kept" } else { "not required" };
    let coming = or_text(file.coming.as_ref().map(|coming| format!("; {coming}")), "");
    format!("{kept}, because {}{coming}", file.because)
}

fn describe_copy(
    node: &LocatedVersion,
    info: &PathInfo,
    report: &LocateReport,
    file: Option<&FilePlacement>,
) -> String {
    let holder = file.and_then(|file| {
        Some((
            file.nodes.iter().find(|holder| holder.node == node.node)?,
            file.length,
        ))
    });
    match (&node.version, holder) {
        _ if !node.reachable => "unknown: it does not answer".to_owned(),
        (None, _) => "no such file".to_owned(),
        (version, _) if *version != info.version => "another version".to_owned(),
        (_, Some((holder, length))) if holder.bytes < length => {
            format!("{} of it", format_bytes(holder.bytes))
        }
        (_, Some((holder, _))) if !holder.keeps => "this version, in its cache".to_owned(),
        _ if report.holders.contains(&node.node) => "this version".to_owned(),
        _ => "only the name; it fetches the content when needed".to_owned(),
    }
}
