//! The command `sync`, and the sentences about consistency levels.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel, parse_timeout};
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_count, format_names};
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::VerdictAge;
use cellfs_replication::levels::commands::{CountHostsCommand, SyncCommand};
use cellfs_replication::levels::reports::ReplicaReport;
use clap::Args;
use serde_json::json;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::cells::{self, LocalCell, hints};
use super::output::{print_json, print_line, print_note, sanitize};
use super::status::{ask_for_overview, describe_sole_copies};
use super::volume_choice::VolumeFallback;
use super::volume_paths::{resolve_path, select_volumes};

/// The time that a volume still gets if earlier ones have used up `--timeout`, so that its report is true.
const LAST_CHANCE: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct SyncArgs {
    /// File or directory whose large files must arrive too [default: the whole folder in which the command runs, or
    /// else all volumes]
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
        let cell_failures = match SyncOutcome::wait(args, &cell.to_args()) {
            Ok(outcome) => {
                if let Some(report) = outcome.summarize() {
                    let mut value = json!(report);
                    value["cell_name"] = json!(cell.name);
                    reports.push(value);
                }
                outcome.failures
            }
            Err(failure) => vec![failure],
        };
        let attribute = |failure| hints::attribute_failure(failure, &cell.name);
        failures.extend(cell_failures.into_iter().map(attribute));
    }
    if let Some((first, others)) = reports.split_first() {
        let mut value = first.clone();
        value["other_cells"] = json!(others);
        print_json(&value)?;
    }
    super::fail_with_last(failures)
}

/// What the volumes of one node have answered.
#[derive(Debug, Default)]
struct SyncOutcome {
    /// Each report with its volume, which is named only if there are several.
    reports: Vec<(Option<VolumeName>, ReplicaReport)>,
    /// A failure for each volume that has missed its level, or has given no report.
    failures: Vec<CommandError>,
    /// Whether another node stores one of the volumes.
    is_shared: bool,
}

impl SyncOutcome {
    /// Waits for one volume after the other. A failure does not keep the command from the next volume.
    fn wait(args: &SyncArgs, state: &StateArgs) -> CommandResult<Self> {
        let mut client = state.connect()?;
        let subjects = list_subjects(&mut client, args)?;
        let has_several = subjects.len() > 1;
        let began = Instant::now();
        let mut timeout = args.timeout;
        let mut outcome = Self::default();
        for of in subjects {
            let label = of.volume.clone().filter(|_| has_several);
            let answer = client
                .call(&CountHostsCommand(of.clone()))
                .and_then(|hosts| {
                    outcome.is_shared |= hosts > 1;
                    wait_for_level(&mut client, args.level, timeout, of)
                });
            let verdict = answer.and_then(|report| {
                let verdict = require_sync_level(&report);
                outcome.reports.push((label.clone(), report));
                verdict
            });
            outcome
                .failures
                .extend(verdict.err().map(|failure| match &label {
                    Some(volume) => hints::attribute_to_volume(failure, volume),
                    None => failure,
                }));

            let left = args.timeout.saturating_sub(began.elapsed());
            timeout = left.max(LAST_CHANCE.min(args.timeout));
        }
        Ok(outcome)
    }

    /// Returns one report that holds for all volumes: that of the volume which has spread least.
    fn summarize(&self) -> Option<ReplicaReport> {
        let reports = || self.reports.iter().map(|(_, report)| report);
        let worst = reports().min_by_key(|report| (report.reached, report.durable))?;
        Some(ReplicaReport {
            reached: self.failures.is_empty(),
            has_sole_old_version: reports().any(|report| report.has_sole_old_version),
            ..worst.clone()
        })
    }

    /// Returns the line for a success, which says if a single disk has some of the content.
    fn describe_success(&self, summary: &ReplicaReport, has_sole_copies: bool) -> String {
        let nodes = format_count(summary.nodes as u64, "node", "nodes");
        let line = format!("durable on {} of {nodes}", summary.durable);
        let single = self.reports.iter().filter(|(_, report)| report.durable < 2);
        let volumes = Vec::from_iter(single.filter_map(|(volume, _)| volume.as_ref()));
        let place = match volumes.len() {
            0 => String::new(),
            1 => format!(" in volume {}", volumes[0]),
            _ => format!(
                " in the volumes {}",
                format_names(volumes.iter().map(|name| name.as_str()))
            ),
        };

        if summary.durable > 1 {
            if has_sole_copies || summary.has_sole_old_version {
                format!("{line}, but some content has only a single replica")
            } else {
                line
            }
        } else if summary.nodes > 1 {
            format!("{line}: only a single replica so far{place}")
        } else if self.is_shared {
            format!(
                "{line}: only a single replica of some content{place}, which no second node keeps"
            )
        } else {
            format!("{line}: only a single replica, because no other node stores these files")
        }
    }
}

fn list_subjects(client: &mut ControlClient, args: &SyncArgs) -> CommandResult<Vec<PathRequest>> {
    if let Some(path) = &args.path {
        return Ok(vec![resolve_path(client, path, &args.volume)?]);
    }
    let volumes = select_volumes(client, &args.volume, VolumeFallback::All)?;
    if volumes.is_empty() {
        return Ok(vec![PathRequest::default()]);
    }
    let whole = |volume| PathRequest {
        volume: Some(volume),
        path: VolumePath::default(),
    };
    Ok(volumes.into_iter().map(whole).collect())
}

fn wait_for_level(
    client: &mut ControlClient,
    level: ConsistencyLevel,
    timeout: Duration,
    of: PathRequest,
) -> CommandResult<ReplicaReport> {
    let demand = ConsistencyDemand { level, timeout };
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
    let outcome = SyncOutcome::wait(args, state)?;
    match outcome.summarize() {
        Some(summary) if args.show.json => print_json(&summary)?,
        Some(summary) if summary.reached => {
            // The level counts only the nodes that are to keep something, so status has the last word.
            let ask = || ask_for_overview(&mut state.connect()?, VerdictAge::Fresh);
            let overview = (args.path.is_none() && outcome.is_shared)
                .then(ask)
                .transpose()?;
            let sole_copies = overview
                .as_ref()
                .map(describe_sole_copies)
                .unwrap_or_default();
            print_line(outcome.describe_success(&summary, !sole_copies.is_empty()))?;
            if let Some(overview) = overview.filter(|_| !sole_copies.is_empty()) {
                print_note(format!("{}.", overview.summary.sentence));
            }
            for line in sole_copies {
                print_note(format!("Only here: {line}"));
            }
        }
        _ => {}
    }
    let mut failures = outcome.failures;
    // The caller names the cell in the failure that it gets, and no other.
    if let Some(cell) = &state.cell
        && !args.show.state.is_chosen()
    {
        let last = failures.pop();
        let earlier = failures.into_iter();
        failures = earlier
            .map(|failure| hints::attribute_failure(failure, cell))
            .chain(last)
            .collect();
    }
    super::fail_with_last(failures)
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
