//! The commands `sync` and `locate`.

use std::io::Write;
use std::path::Path;

use super::args::keep::PlacementArgs;
use super::args::replicas::SyncArgs;
use super::history::resolve_path;
use super::output::{CommandOutput, sanitize};
use super::show::short_id;
use crate::base::consistency::ConsistencyDemand;
use crate::base::path::VolumePath;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{
    ControlRequest, LocateReport, LocatedVersion, ReplicaReport, SyncRequest,
};

pub(super) fn sync(args: &SyncArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let path = args.path.as_deref().unwrap_or_else(|| Path::new("."));
    let mut of = resolve_path(&mut client, path, &args.volume)?;
    if args.path.is_none() {
        // The current directory only selects the volume.
        of.path = VolumePath::default();
    }
    let demand = ConsistencyDemand {
        level: args.on,
        timeout: args.timeout,
    };
    let mut shown = String::new();
    let report = client.sync(SyncRequest { of, demand }, |progress| {
        let line = sanitize(&describe_progress(progress));
        if line != shown {
            let _ = writeln!(std::io::stderr(), "{line}");
            shown = line;
        }
    })?;
    let mut out = CommandOutput::new();
    if args.show.json {
        out.json(None, &report)?;
    } else if report.reached {
        out.line(format_args!(
            "durable on {} of {}",
            report.durable, report.nodes
        ))?;
    }
    if report.reached {
        return Ok(());
    }
    let what = format!(
        "{}: {}",
        report.describe_shortfall(),
        report.describe_lacking()
    );
    let hint = "run the command again, or with a longer --timeout; cellfs status shows the nodes";
    Err(CommandError::failed(sanitize(&what)).hint(hint))
}

pub(super) fn describe_progress(progress: Option<&ReplicaReport>) -> String {
    match progress {
        None => "committing the writes".to_owned(),
        Some(it) => format!(
            "durable on {} of {}, waiting for {}: {}",
            it.durable,
            it.nodes,
            it.required,
            it.describe_lacking()
        ),
    }
}

pub(super) fn locate(args: &PlacementArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let of = resolve_path(&mut client, &args.path, &args.volume)?;
    let report: LocateReport = client.call(ControlRequest::Locate(of))?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &report);
    }
    let row = |it: &LocatedVersion| {
        let content = match (it.reachable, &it.version) {
            (false, _) => "unreachable",
            (true, None) => "absent",
            (true, Some(_)) if report.holders.contains(&it.node) => "complete",
            (true, Some(_)) => "incomplete",
        };
        let is_owner = report.owner.as_ref() == Some(&it.node);
        vec![
            short_id(&it.node),
            it.name.clone(),
            if is_owner { "owner" } else { "" }.to_owned(),
            content.to_owned(),
            it.version.clone().unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = report.nodes.iter().map(row).collect();
    out.table(&["NODE", "NAME", "ROLE", "CONTENT", "VERSION"], &rows)?;
    report
        .placement
        .iter()
        .try_for_each(|it| out.line(sanitize(&it.summary)))
}
