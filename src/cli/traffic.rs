//! The commands `pause`, `resume` and `rate`, and the lines about transfers in `status`.

use cellfs_base::rate_limits::{RateLimits, parse_rate_limit};
use cellfs_base::readable::{format_bytes, format_count, format_seconds};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::TrafficCommand;
use cellfs_health::reports::TrafficReport;
use cellfs_replication::reports::Backlog;
use clap::Args;

use super::args::OutputArgs;
use super::output::{or_text, print_line};

#[derive(Debug, Args)]
pub(super) struct RateArgs {
    /// Most bytes per second to other nodes, for example 500K, or none
    #[arg(long, value_name = "SIZE", alias = "upload-rate")]
    upload: Option<String>,
    /// Most bytes per second from other nodes, for example 2M, or none
    #[arg(long, value_name = "SIZE", alias = "download-rate")]
    download: Option<String>,
    /// Apply the two rates to nodes on the local network too
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    limit_local: Option<bool>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn pause(args: &OutputArgs) -> CommandResult<()> {
    let is_paused = true;
    args.print(&args.call(&TrafficCommand::Pause(is_paused))?, print_pause)
}

pub(super) fn resume(args: &OutputArgs) -> CommandResult<()> {
    let is_paused = false;
    args.print(&args.call(&TrafficCommand::Pause(is_paused))?, print_pause)
}

fn print_pause(report: &TrafficReport) -> CommandResult<()> {
    if report.paused {
        print_line("paused: writes stay on this node until: cellfs node resume")
    } else {
        print_line("resumed")
    }
}

pub(super) fn rate(args: &RateArgs) -> CommandResult<()> {
    let parse = |flag: &str, text: &Option<String>| {
        let limit = text.as_deref().map(parse_rate_limit).transpose();
        limit.map_err(|why| CommandError::usage(format!("{flag}: {why}")))
    };
    let upload = parse("--upload", &args.upload)?;
    let download = parse("--download", &args.download)?;
    let mut client = args.show.connect()?;
    let mut report = client.call(&TrafficCommand::Settings)?;
    let old = report.limits;
    let limits = RateLimits {
        upload: upload.unwrap_or(old.upload),
        download: download.unwrap_or(old.download),
        limit_local: args.limit_local.unwrap_or(old.limit_local),
    };
    if limits != old {
        report = client.call(&TrafficCommand::Limit(limits))?;
    }
    let as_text = |report: &TrafficReport| print_line(describe_limits(report.limits));
    args.show.print(&report, as_text)
}

pub(super) fn describe_limits(limits: RateLimits) -> String {
    let describe =
        |rate: Option<u64>| or_text(rate.map(|rate| format_bytes(rate) + "/s"), "no limit");
    let upload = describe(limits.upload);
    let download = describe(limits.download);
    let scope = match (limits.upload.or(limits.download), limits.limit_local) {
        (None, _) => "",
        (Some(_), true) => "; also on the local network",
        (Some(_), false) => "; except on the local network",
    };
    format!("upload: {upload}, download: {download}{scope}")
}

/// Describes what a node lacks, such as `11.4 MiB, 1.9 MiB/s, 6 s left`.
fn describe_backlog(backlog: &Backlog) -> String {
    let mut text = match backlog.bytes_left {
        0 => "the latest changes".to_owned(),
        bytes if backlog.more_may_follow => format!("{} or more", format_bytes(bytes)),
        bytes => format_bytes(bytes),
    };
    if backlog.files_waiting > 0 {
        let files = format_count(backlog.files_waiting, "more file", "more files");
        text += &format!(" and {files}");
    }
    if backlog.rate > 0 && backlog.bytes_left > 0 {
        let time = format_seconds(backlog.bytes_left.div_ceil(backlog.rate));
        let bound = or_text(backlog.more_may_follow.then_some("at least "), "");
        let rate = format_bytes(backlog.rate);
        text += &format!(", {rate}/s, {bound}{time} left");
    }
    if backlog.lacks_room {
        text += "; its disk is full up to its --disk-reserve, so free some space there";
    }
    text.extend(backlog.stall.as_ref().map(|why| format!("; {why}")));
    text
}

/// Returns a sentence for this node and for each connected member that lacks something.
pub(super) fn describe_backlogs(report: &TrafficReport) -> Vec<String> {
    let lacks = |name: &str, backlog| format!("{name} lacks {}", describe_backlog(backlog));
    let own = report
        .receiving
        .iter()
        .map(|backlog| lacks("this node", backlog));
    let members = report.sending.iter().map(|lacking| {
        if lacking.silent {
            format!("{} does not answer", lacking.name)
        } else {
            lacks(&lacking.name, &lacking.backlog)
        }
    });
    own.chain(members).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_shows_bytes_rate_and_time() {
        let mut backlog = Backlog {
            bytes_left: 12_000_000,
            rate: 2_000_000,
            files_waiting: 3,
            ..Backlog::default()
        };
        assert_eq!(
            describe_backlog(&backlog),
            "11.4 MiB and 3 more files, 1.9 MiB/s, 6 s left"
        );
        backlog.files_waiting = 0;
        backlog.more_may_follow = true;
        assert_eq!(
            describe_backlog(&backlog),
            "11.4 MiB or more, 1.9 MiB/s, at least 6 s left"
        );
        assert_eq!(describe_backlog(&Backlog::default()), "the latest changes");
    }
}
