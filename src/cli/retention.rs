//! The command `cellfs volume retention`.

use cellfs_base::duration;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_retention::commands::{PolicyChange, RetentionCommand};
use cellfs_retention::reports::{KeptContent, PolicyLoss, RetentionReport};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{
    TextTable, can_ask, confirm, format_time, or_text, print_advice, print_line, print_names,
    print_note,
};
use super::volume_choice::VolumeFallback;
use super::volume_paths::select_volume_or;
use super::volumes::VolumeNames;

const CHANGES: &str =
    "The command changes only the periods that it is given, and 0 drops one.
It asks before it shortens a period or prunes more of the history. Without a terminal, that needs --yes.";

#[derive(Debug, Args)]
#[command(after_help = CHANGES)]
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
    #[arg(long)]
    history: bool,
    /// Stop pruning the history
    #[arg(long, conflicts_with = "history")]
    no_history: bool,
    /// With --history, also prune the branches and tags that match, such as "nightly-*". Repeatable
    #[arg(long, value_name = "PATTERN", requires = "history")]
    history_of: Vec<String>,
    /// Keep every version forever
    #[arg(long, conflicts_with_all = ["keep_within", "keep_daily", "keep_monthly", "history"])]
    keep_all: bool,
    /// Changes nothing, because the command always keeps the parts that it is not given
    #[arg(long = "amend", hide = true)]
    _amend: bool,
    /// Show the effect of the policy without setting it
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before a policy keeps less
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn parse_period(text: &str) -> Result<u64, String> {
    if text.trim() == "0" {
        return Ok(0);
    }
    duration::parse_period(text).map_err(|why| {
        format!(
            "{why}. Write a number and one of the units s, min, h, d, w, mo and y, such as 30d, \
             30days or \"1 month\"; or 0 to drop the period"
        )
    })
}

/// What a volume keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RetentionTerms {
    /// `None` keeps everything.
    policy: Option<RetentionPolicy>,
    /// The patterns of `--history-of`, if the policy prunes the history.
    history: Option<Vec<String>>,
}

impl RetentionTerms {
    /// Describes each way in which these terms keep less than `old`, even if nothing is old enough to expire yet.
    fn list_reductions(&self, old: &Self) -> Vec<String> {
        let mut reductions = Vec::new();
        match (self.policy, old.policy) {
            (None, _) => {}
            (Some(policy), None) => reductions.push(format!("replaces --keep-all with {policy}")),
            (Some(policy), Some(old)) => {
                let shortened = policy.list_shortened(&old).into_iter();
                reductions.extend(shortened.map(|period| format!("shortens {period}")));
            }
        }

        if self.history.is_some() && old.history.is_none() {
            reductions.push("starts to prune the history".to_owned());
        }
        for pattern in self.history.iter().flatten() {
            if !old.history.iter().flatten().any(|known| known == pattern) {
                reductions.push(format!("starts to prune the history of '{pattern}'"));
            }
        }
        reductions
    }
}

impl RetentionArgs {
    fn names_period(&self) -> bool {
        self.keep_within.is_some() || self.keep_daily.or(self.keep_monthly).is_some()
    }

    fn is_change(&self) -> bool {
        self.names_period() || self.keep_all || self.history || self.no_history
    }

    /// Returns the terms in which the given flags replace their parts of `old`.
    fn apply_to(&self, old: &RetentionTerms) -> CommandResult<RetentionTerms> {
        if old.policy.is_none() && !self.names_period() && !self.history {
            return Ok(RetentionTerms::default());
        }
        if old.policy.is_none() && self.keep_within.is_none() {
            let what = "the volume keeps everything, so its first policy must say how long every version stays";
            return Err(CommandError::usage(what)
                .hint("add --keep-within, with a period such as 30d, or with 0"));
        }

        let base = old.policy.unwrap_or_default();
        let policy = RetentionPolicy {
            keep_within: self.keep_within.unwrap_or(base.keep_within),
            keep_daily: self.keep_daily.unwrap_or(base.keep_daily),
            keep_monthly: self.keep_monthly.unwrap_or(base.keep_monthly),
        };
        let history = if self.no_history {
            None
        } else if self.history && (old.history.is_none() || !self.history_of.is_empty()) {
            Some(self.history_of.clone())
        } else {
            old.history.clone()
        };
        Ok(RetentionTerms {
            policy: Some(policy),
            history,
        })
    }
}

pub(super) fn run(args: &RetentionArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let fallback = VolumeFallback::for_change(args.is_change() && !args.dry_run);
    let mut request = RetentionCommand {
        volume: select_volume_or(&mut client, &args.volume, fallback)?,
        change: None,
        history: None,
        dry_run: args.dry_run,
    };
    let names = VolumeNames::ask(&mut client);
    let try_out = |request: &RetentionCommand| {
        args.show.call(&RetentionCommand {
            dry_run: true,
            ..request.clone()
        })
    };

    if args.keep_all {
        request.change = Some(PolicyChange::KeepAll);
    } else if args.is_change() {
        let current = try_out(&request)?;
        let old = RetentionTerms {
            history: current
                .policy
                .and(current.history)
                .map(|history| history.refs),
            policy: current.policy,
        };
        let new = args.apply_to(&old)?;
        let reductions = new.list_reductions(&old);
        request.change = Some(new.policy.map_or(PolicyChange::KeepAll, PolicyChange::Set));
        request.history = new.history;
        if !reductions.is_empty() && !args.yes && !args.dry_run {
            confirm_reductions(&reductions, &try_out(&request)?, &names)?;
        }
    }
    let report = args.show.call(&request)?;
    args.show
        .print(&report, |report| print_report(report, &names))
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

/// Fails unless the user agrees to a policy that keeps less. `trial` is the dry run of that policy.
fn confirm_reductions(
    reductions: &[String],
    trial: &RetentionReport,
    names: &VolumeNames,
) -> CommandResult<()> {
    let name = names.of(&trial.volume);
    let change = format!("new policy of volume {name} {}", reductions.join(", and "));
    let loss = match trial.loss.as_ref().and_then(describe_loss) {
        Some(loss) => format!("It expires content that the current policy keeps: {loss}"),
        None => "Nothing expires yet, but old versions will go sooner".to_owned(),
    };
    if !can_ask() {
        let what = format!(
            "the policy was not changed, because nobody can confirm it: the {change}. {loss}"
        );
        return Err(
            CommandError::failed(what).hint("add --yes, or see the effect first with --dry-run")
        );
    }

    print_note(format!("The {change}."));
    print_note(format!("{loss}."));
    if confirm("Every node deletes expired content permanently. Set the policy?") {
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
    print_advice(&match (parts.is_empty(), report.dry_run) {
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct OnlyRetentionArgs {
        #[command(flatten)]
        args: RetentionArgs,
    }

    fn apply(flags: &str, old: &RetentionTerms) -> CommandResult<RetentionTerms> {
        let words = ["cellfs"].into_iter().chain(flags.split_whitespace());
        OnlyRetentionArgs::parse_from(words).args.apply_to(old)
    }

    #[test]
    fn only_the_given_parts_change_and_each_reduction_is_noticed() {
        let terms = |flags| apply(flags, &RetentionTerms::default()).unwrap();
        let plain = "--keep-within 2d --keep-daily 3";
        let pruning = "--keep-within 2d --history --history-of a";
        for (old, flags, new, reductions) in [
            (
                plain,
                "--keep-daily 9",
                "--keep-within 2d --keep-daily 9",
                0,
            ),
            (plain, "--keep-daily 0", "--keep-within 2d", 1),
            (
                plain,
                "--keep-within 0",
                "--keep-within 0 --keep-daily 3",
                1,
            ),
            (
                plain,
                "--keep-within 9d --keep-daily 2",
                "--keep-within 9d --keep-daily 2",
                1,
            ),
            (
                plain,
                "--history",
                "--keep-within 2d --keep-daily 3 --history",
                1,
            ),
            (pruning, "--history", pruning, 0),
            (
                pruning,
                "--keep-within 3d",
                "--keep-within 3d --history --history-of a",
                0,
            ),
            (
                pruning,
                "--history --history-of b",
                "--keep-within 2d --history --history-of b",
                1,
            ),
            (pruning, "--no-history", "--keep-within 2d", 0),
            ("", "--keep-within 99y", "--keep-within 99y", 1),
            ("", "--no-history", "", 0),
        ] {
            let changed = apply(flags, &terms(old)).unwrap();
            assert_eq!(changed, terms(new), "{old}, then {flags}");
            let found = changed.list_reductions(&terms(old));
            assert_eq!(found.len(), reductions, "{old}, then {flags}: {found:?}");
        }
        for flags in ["--keep-daily 90", "--history"] {
            assert!(apply(flags, &RetentionTerms::default()).is_err(), "{flags}");
        }
    }
}
