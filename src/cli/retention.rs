//! The command `cellfs retention`.

use clap::Args as Group;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize};
use super::screen::size;
use crate::base::duration;
use crate::base::retention_policy::RetentionPolicy;
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;
use crate::control::wire::{KeptContent, PolicyChange, RetentionReport, RetentionRequest};

#[derive(Debug, Group)]
pub(super) struct RetentionArgs {
    /// Keep every version of this last period, such as 30d, 12h or "1 month"
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    keep_within: Option<u64>,
    /// Before that period, keep the state at the end of N days
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Before that period, keep the state at the end of N months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Keep every version forever
    #[arg(long, conflicts_with_all = ["keep_within", "keep_daily", "keep_monthly"])]
    keep_all: bool,
    /// Show the effect of the policy without setting it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn parse_period(text: &str) -> Result<u64, String> {
    duration::parse_period(text).map_err(|why| {
        format!(
            "{why}. Write a number and one of the units s, min, h, d, w, mo and y, such as 30d, \
             30days or \"1 month\""
        )
    })
}

impl RetentionArgs {
    fn change(&self) -> Option<PolicyChange> {
        if self.keep_all {
            return Some(PolicyChange::KeepAll);
        }
        let has_policy =
            self.keep_within.is_some() || self.keep_daily.or(self.keep_monthly).is_some();
        has_policy.then(|| {
            PolicyChange::Set(RetentionPolicy {
                keep_within: self.keep_within.unwrap_or(0),
                keep_daily: self.keep_daily.unwrap_or(0),
                keep_monthly: self.keep_monthly.unwrap_or(0),
            })
        })
    }
}

pub(super) fn run(args: &RetentionArgs) -> CommandResult<()> {
    let request = RetentionRequest {
        volume: args.volume.name()?,
        change: args.change(),
        dry_run: args.dry_run,
    };
    let report = ControlClient::connect(&args.show.state.dir())?.retention(request)?;
    match args.show.json {
        true => CommandOutput::new().json(None, &report),
        false => print_report(&report),
    }
}

fn print_report(report: &RetentionReport) -> CommandResult<()> {
    let mut out = CommandOutput::new();
    let policy = (report.policy).map_or_else(|| "--keep-all".to_owned(), |it| it.to_string());
    let note = match report.dry_run {
        true => " (dry run, not set)",
        false => "",
    };
    out.line(format_args!("volume {}: {policy}{note}", report.volume))?;
    let row = |kept: &KeptContent| {
        let node = kept.node.as_deref().unwrap_or_default();
        vec![
            format!("{} {node}", kept.description).trim_end().to_owned(),
            kept.amount.versions.to_string(),
            size(kept.amount.bytes),
        ]
    };
    let rows: Vec<_> = report.kept.iter().map(row).collect();
    out.table(&["KEPT ON THIS NODE", "VERSIONS", "SIZE"], &rows)?;
    let (versions, bytes) = (report.expired.versions, size(report.expired.bytes));
    let plural = if versions == 1 { "" } else { "s" };
    out.line(match (versions, report.dry_run) {
        (0, _) => "nothing to free".to_owned(),
        (_, true) => format!("would free {bytes} in {versions} version{plural}"),
        (_, false) => format!(
            "to free: {bytes} in {versions} version{plural}, once the node is quiet or with: cellfs gc"
        ),
    })?;
    if !report.unreached.is_empty() {
        let names = sanitize(&report.unreached.join(", "));
        out.line(format_args!(
            "these members get the policy when they connect: {names}"
        ))?;
    }
    Ok(())
}
