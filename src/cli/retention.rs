//! The command `cellfs retention`.

use clap::Args as Group;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize, time};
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
    /// Also remove the commits and small files that the policy does not keep
    #[arg(long, requires = "keep_within")]
    history: bool,
    /// With --history, also cut the branches and tags that match, such as "nightly-*". Repeatable
    #[arg(long, value_name = "PATTERN", requires = "history")]
    history_of: Vec<String>,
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
        history: args.history.then(|| args.history_of.clone()),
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
    let mut policy = (report.policy).map_or_else(|| "--keep-all".to_owned(), |it| it.to_string());
    if let Some(history) = &report.history {
        policy += " --history";
        policy.extend(
            history
                .refs
                .iter()
                .map(|it| format!(" --history-of '{}'", sanitize(it))),
        );
    }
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
    let mut rows: Vec<_> = report.kept.iter().map(row).collect();
    if let Some(history) = &report.history {
        let kept = format!(
            "commits and small files, with {} snapshots",
            history.snapshots
        );
        rows.push(vec![kept, history.commits.to_string(), size(history.bytes)]);
        let refs = "commits that only other branches and tags need".to_owned();
        rows.extend(
            (history.ref_bytes > 0).then(|| vec![refs, String::new(), size(history.ref_bytes)]),
        );
    }
    out.table(&["KEPT ON THIS NODE", "VERSIONS", "SIZE"], &rows)?;
    let (versions, bytes) = (report.expired.versions, size(report.expired.bytes));
    let plural = if versions == 1 { "" } else { "s" };
    let mut parts =
        Vec::from_iter((versions > 0).then(|| format!("{bytes} in {versions} version{plural}")));
    if let Some(history) = report.history.as_ref().filter(|it| it.expired_commits > 0) {
        let (bytes, commits) = (size(history.expired_bytes), history.expired_commits);
        parts.push(format!(
            "about {bytes} in {commits} commit{}",
            if commits == 1 { "" } else { "s" }
        ));
    }
    let amount = parts.join(" and ");
    out.line(match (parts.is_empty(), report.dry_run) {
        (true, _) => "nothing to free".to_owned(),
        (_, true) => format!("would free {amount}"),
        (_, false) => format!("to free: {amount}, once the node is quiet or with: cellfs gc"),
    })?;
    if let Some(from) = report.history.as_ref().and_then(|it| it.complete_from) {
        let from = time(i64::try_from(from).unwrap_or(i64::MAX));
        out.line(format_args!("the history is complete from {from}"))?;
    }
    if !report.unreached.is_empty() {
        let names = sanitize(&report.unreached.join(", "));
        out.line(format_args!(
            "these members get the policy when they connect: {names}"
        ))?;
    }
    Ok(())
}
