//! The command `sync`, and the sentences about consistency levels.

use std::path::PathBuf;
use std::time::Duration;

use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel, parse_timeout};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::health::commands::VerdictAge;
use cellfs_services::levels::commands::{CountHostsCommand, SyncCommand};
use cellfs_services::levels::reports::ReplicaReport;
use cellfs_services::volumes::commands::PathRequest;
use clap::Args;
use serde_json::json;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::cells::{self, LocalCell, hints};
use super::output::{print_json, print_line, print_note, sanitize};
use super::status::{ask_for_overview, describe_sole_copies};
use super::volume_paths::{resolve_path, select_volume};

#[derive(Debug, Args)]
pub(super) struct SyncArgs {
    /// File or directory whose large files must arrive too [default: the whole volume]
    path: Option<PathBuf>,
    /// The nodes that must have the writes on disk: a number, quorum or all
    #[arg(long, value_name = "LEVEL", default_value = "all", value_parser = parse_level)]
    level: ConsistencyLevel,
    /// Give up after this long; the writes stay and go on spreading
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

/// Parses `--level`. People often try the name of a node.
pub(super) fn parse_level(text: &str) -> Result<ConsistencyLevel, String> {
    ConsistencyLevel::parse_for_folder(text).map_err(|why| {
        format!(
            "{why}.\nHint: a level counts nodes and names none. To wait for one other node: --level 2. \
             To see whether a certain node has a file: cellfs info PATH"
        )
    })
}

pub(super) fn sync(args: &SyncArgs) -> CommandResult<()> {
    let covers_machine = args.path.is_none() && args.volume.name()?.is_none();
    let cells = cells::list_joined_unless_chosen(&args.show.state).filter(|_| covers_machine);
    match cells {
        Some(cells) if args.show.json => sync_as_json(args, &cells),
        Some(cells) => cells::run_for_each(&cells, |state| sync_cell(args, state)),
        None => sync_cell(args, &args.show.state),
    }
}

/// Prints the report of the first cell, with those of the others in a further field.
fn sync_as_json(args: &SyncArgs, cells: &[LocalCell]) -> CommandResult<()> {
    let mut reports = Vec::new();
    let mut failures = Vec::new();
    for cell in cells {
        let outcome = cell.to_args().connect().and_then(|mut client| {
            let of = resolve_subject(&mut client, args)?;
            let report = wait_for_level(&mut client, args, of)?;
            let mut value = json!(report);
            value["cell_name"] = json!(cell.name);
            reports.push(value);
            require_sync_level(&report)
        });
        failures.extend(
            outcome
                .err()
                .map(|failure| hints::attribute_failure(failure, &cell.name)),
        );
    }
    if let Some((first, others)) = reports.split_first() {
        let mut value = first.clone();
        value["other_cells"] = json!(others);
        print_json(&value)?;
    }
    super::fail_with_last(failures)
}

fn resolve_subject(client: &mut ControlClient, args: &SyncArgs) -> CommandResult<PathRequest> {
    match &args.path {
        Some(path) => resolve_path(client, path, &args.volume),
        None => Ok(PathRequest {
            volume: select_volume(client, &args.volume)?,
            path: VolumePath::default(),
        }),
    }
}

fn wait_for_level(
    client: &mut ControlClient,
    args: &SyncArgs,
    of: PathRequest,
) -> CommandResult<ReplicaReport> {
    let demand = ConsistencyDemand {
        level: args.level,
        timeout: args.timeout,
    };
    let mut shown = String::new();
    let command = SyncCommand {
        of,
        demand,
        spares_saves: false,
    };
    client.call_with_progress(&command, |progress| {
        let line = describe_progress(progress);
        if line != shown {
            print_note(&line);
            shown = line;
        }
    })
}

fn sync_cell(args: &SyncArgs, state: &StateArgs) -> CommandResult<()> {
    let mut client = state.connect()?;
    let of = resolve_subject(&mut client, args)?;
    let hosts = client.call(&CountHostsCommand(of.clone()))?;
    let report = wait_for_level(&mut client, args, of)?;
    if args.show.json {
        print_json(&report)?;
    } else if report.reached {
        let nodes = format_count(report.nodes as u64, "node", "nodes");
        print_line(format!("durable on {} of {nodes}", report.durable))?;
    }
    if report.reached && args.path.is_none() && hosts > 1 && !args.show.json {
        // The level counts only the nodes that are to keep something, so status has the last word.
        let overview = ask_for_overview(&mut client, VerdictAge::Fresh)?;
        let sole_copies = describe_sole_copies(&overview);
        if !sole_copies.is_empty() {
            print_note(format!("{}.", overview.summary.sentence));
        }
        for line in sole_copies {
            print_note(format!("Only here: {line}"));
        }
    }
    require_sync_level(&report)
}

fn require_sync_level(report: &ReplicaReport) -> CommandResult<()> {
    let hint = if report.lacking.is_empty() {
        "waiting does not help: ask for a lower --level, or for more copies"
    } else if report.names_damage() {
        "`cellfs log FILE` lists the versions that `cellfs restore` can go back to; `cellfs sync PATH` waits for other paths alone"
    } else {
        "run the command again, or with a longer --timeout; cellfs status shows the nodes"
    };
    require_level(report, hint)
}

/// Fails with `hint` unless the level is reached.
pub(super) fn require_level(report: &ReplicaReport, hint: &str) -> CommandResult<()> {
    if report.reached {
        return Ok(());
    }
    let shortfall = report.describe_shortfall();
    let lacking = report.describe_lacking();
    Err(CommandError::failed(sanitize(&format!("{shortfall}: {lacking}"))).hint(hint))
}

pub(super) fn describe_progress(progress: Option<&ReplicaReport>) -> String {
    match progress {
        None => "committing the writes".to_owned(),
        Some(reached) => format!(
            "durable on {} of {}, waiting for {}: {}",
            reached.durable,
            reached.nodes,
            reached.required,
            reached.describe_lacking()
        ),
    }
}
