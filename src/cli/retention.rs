//! The command `cellfs volume retention`.

use std::io::{self, IsTerminal};

use cellfs_base::duration;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::retention::commands::{PolicyChange, RetentionCommand};
use cellfs_services::retention::reports::{KeptContent, PolicyLoss, RetentionReport};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{TextTable, confirm, format_time, or_text, print_line, print_names};
use super::volumes::VolumeNames;

const WHOLE_POLICY: &str =
    "The flags of one command are the whole policy: omitted flags keep nothing.
For example, --keep-daily 7 alone expires every old version of today. Add --amend to keep the rest of the policy.
On a terminal, the command asks before it expires content that the current policy keeps.";

#[derive(Debug, Args)]
#[command(after_help = WHOLE_POLICY)]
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
    /// Also prune the history: remove the commits and small files that the policy does not keep
    #[arg(long, requires = "keep_within")]
    history: bool,
    /// With --history, also prune the branches and tags that match, such as "nightly-*". Repeatable
    #[arg(long, value_name = "PATTERN", requires = "history")]
    history_of: Vec<String>,
    /// Keep every version forever
    #[arg(long, conflicts_with_all = ["keep_within", "keep_daily", "keep_monthly"])]
    keep_all: bool,
    /// Change only the named parts of the current policy
    #[arg(long, conflicts_with = "keep_all")]
    amend: bool,
    /// Show the effect of the policy without setting it
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before content expires
    #[arg(short, long)]
    yes: bool,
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
    /// Returns the new policy, which takes the omitted flags from `base`.
    fn change(&self, base: RetentionPolicy) -> Option<PolicyChange> {
        if self.keep_all {
            return Some(PolicyChange::KeepAll);
        }
        let has_policy =
            self.keep_within.is_some() || self.keep_daily.or(self.keep_monthly).is_some();
        has_policy.then(|| {
            PolicyChange::Set(RetentionPolicy {
                keep_within: self.keep_within.unwrap_or(base.keep_within),
                keep_daily: self.keep_daily.unwrap_or(base.keep_daily),
                keep_monthly: self.keep_monthly.unwrap_or(base.keep_monthly),
            })
        })
    }
}

pub(super) fn run(args: &RetentionArgs) -> CommandResult<()> {
    let mut request = RetentionCommand {
        volume: args.volume.name()?,
        change: args.change(RetentionPolicy::default()),
        history: args.history.then(|| args.history_of.clone()),
        dry_run: args.dry_run,
    };
    if args.amend && request.change.is_some() {
        keep_omitted_parts(args, &mut request)?;
    }

    let names = VolumeNames::ask(&mut args.show.connect()?);
    let may_expire = matches!(request.change, Some(PolicyChange::Set(_))) && !args.dry_run;
    if may_expire && !args.yes && io::stdin().is_terminal() {
        let trial = RetentionCommand {
            dry_run: true,
            ..request.clone()
        };
        confirm_loss(&args.show.call(&trial)?, &names)?;
    }
    let report = args.show.call(&request)?;
    args.show
        .print(&report, |report| print_report(report, &names))
}

/// Completes a request with the parts of the current policy that no flag names.
fn keep_omitted_parts(args: &RetentionArgs, request: &mut RetentionCommand) -> CommandResult<()> {
    let current = args.show.call(&RetentionCommand {
        volume: request.volume.clone(),
        change: None,
        history: None,
        dry_run: false,
    })?;
    let Some(policy) = current.policy else {
        let what = format!(
            "volume {} keeps everything, so it has no policy to amend",
            current.volume
        );
        return Err(CommandError::failed(what).hint("name the whole policy, without --amend"));
    };

    request.change = args.change(policy);
    if let Some(history) = current.history
        && args.history_of.is_empty()
    {
        request.history = Some(history.refs);
    }
    Ok(())
}

fn count(number: u64, noun: &str) -> String {
    format_count(number, noun, &format!("{noun}s"))
}

/// Lists what a change of the policy expires, if anything.
fn describe_loss(loss: &PolicyLoss) -> Option<String> {
    let versions = count(loss.versions, "old version");
    let versions = format!("{versions} of large files ({})", format_bytes(loss.bytes));
    let refs = format_bytes(loss.ref_bytes) + " of history on other branches and tags";
    let parts = [
        (loss.versions, versions),
        (loss.commits, count(loss.commits, "commit")),
        (loss.snapshots, count(loss.snapshots, "snapshot")),
        (loss.ref_bytes, refs),
    ];
    let lost = parts.into_iter().filter(|(count, _)| *count > 0);
    lost.map(|(_, text)| text)
        .reduce(|all, next| format!("{all}, {next}"))
}

/// Asks the user if the dry run `trial` shows a loss.
fn confirm_loss(trial: &RetentionReport, names: &VolumeNames) -> CommandResult<()> {
    let Some(loss) = trial.loss.as_ref().and_then(describe_loss) else {
        return Ok(());
    };
    let question = format!(
        "The new policy of volume {} expires content that the current policy keeps: {loss}.\n\
         Omitted flags keep nothing, and every node deletes expired content permanently.\n\
         Set the policy?",
        names.of(&trial.volume)
    );
    if confirm(&question) {
        return Ok(());
    }
    Err(CommandError::failed("the policy was not changed").hint("answer y, or add --yes"))
}

fn print_report(report: &RetentionReport, names: &VolumeNames) -> CommandResult<()> {
    let mut policy = report
        .policy
        .map_or_else(|| "--keep-all".to_owned(), |policy| policy.to_string());
    if let Some(history) = &report.history {
        policy += " --history";
        for pattern in &history.refs {
            policy += &format!(" --history-of '{pattern}'");
        }
    }

    let note = or_text(report.dry_run.then_some(" (dry run, not set)"), "");
    let name = names.of(&report.volume);
    print_line(format!("volume {name}: {policy}{note}"))?;
    if let Some(loss) = report.loss.as_ref().and_then(describe_loss) {
        print_line(if report.dry_run {
            format!("would expire content that the current policy keeps: {loss}")
        } else {
            format!("expires content that the previous policy kept: {loss}")
        })?;
    }

    let row = |kept: &KeptContent| {
        let node = kept.node.as_deref().unwrap_or_default();
        let what = format!("{} {node}", kept.description).trim_end().to_owned();
        (what, Some(kept.amount.versions), kept.amount.bytes)
    };
    let mut rows: Vec<_> = report.kept.iter().map(row).collect();
    if let Some(history) = &report.history {
        let snapshots = history.snapshots;
        let kept = format!("commits and small files, with {snapshots} snapshots");
        rows.push((kept, Some(history.commits), history.bytes));
        let refs = "commits that only other branches and tags need".to_owned();
        rows.extend((history.ref_bytes > 0).then_some((refs, None, history.ref_bytes)));
    }
    TextTable::new(&rows)
        .column("KEPT ON THIS NODE", |(what, ..)| what)
        .optional("VERSIONS", |(_, versions, _)| *versions)
        .column("SIZE", |(.., bytes)| format_bytes(*bytes))
        .print()?;
    let versions = report.expired.versions;
    let bytes = format_bytes(report.expired.bytes);
    let mut parts = Vec::from_iter(
        (versions > 0).then(|| format!("{bytes} in {}", count(versions, "version"))),
    );
    if let Some(history) = report
        .history
        .as_ref()
        .filter(|history| history.expired_commits > 0)
    {
        let bytes = format_bytes(history.expired_bytes);
        let commits = history.expired_commits;
        parts.push(format!("about {bytes} in {}", count(commits, "commit")));
    }

    let amount = parts.join(" and ");
    print_line(match (parts.is_empty(), report.dry_run) {
        (true, _) => "nothing to free".to_owned(),
        (_, true) => format!("would free {amount}"),
        (_, false) => format!("to free: {amount}, once the node is quiet or with: cellfs node gc"),
    })?;
    if let Some(from) = report
        .history
        .as_ref()
        .and_then(|history| history.complete_from)
    {
        let from = format_time(from);
        print_line(format!("the history is complete from {from}"))?;
    }
    for hold in report.history.iter().flat_map(|history| &history.held_by) {
        print_line(hold)?;
    }
    let title = "these members get the policy when they connect";
    print_names(title, &report.unreached)
}
