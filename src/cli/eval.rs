//! `cellfs gossip eval`: reads a scenario from the command line, runs it, and prints the report.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use cellfs_base::duration::parse_precise;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_gossip::GossipConfig;
use cellfs_gossip::eval::EvalScenario;
use clap::{Args, ValueEnum};

use super::output::{print_json, print_raw};
use super::paths::quoted;
use super::progress_line::ProgressLine;

#[derive(Debug, Clone, Copy, ValueEnum)]
enum GossipProfile {
    Local,
    Lan,
    Wan,
}

#[derive(Debug, Args)]
pub(super) struct EvalGossipArgs {
    /// The size of the group
    #[arg(long, value_name = "N", default_value_t = 64)]
    nodes: usize,
    /// The round-trip time between any two nodes
    #[arg(long, value_name = "DURATION", default_value = "1ms", value_parser = parse_precise)]
    latency: Duration,
    /// The share of frames that are lost
    #[arg(long, value_name = "PERCENT", default_value = "0%", value_parser = parse_share)]
    loss: f64,
    /// Kill this share of the nodes at once, after a third of the duration
    #[arg(long, value_name = "PERCENT", default_value = "0%", value_parser = parse_share)]
    kill: f64,
    /// Cut the group in halves for this long, from the middle of the duration
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_precise)]
    partition: Duration,
    /// Kill and replace this share of the nodes in each minute, as in 20%/min
    #[arg(long, value_name = "PERCENT", default_value = "0%", value_parser = parse_churn)]
    churn: f64,
    /// The virtual time to measure for
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = parse_precise)]
    duration: Duration,
    /// Updates in a second, and also broadcasts in a second; 0 leaves the group idle
    #[arg(long, value_name = "N", default_value_t = 2.0)]
    rate: f64,
    /// The nodes' timers
    #[arg(long, value_enum, ignore_case = true, default_value = "lan")]
    profile: GossipProfile,
    /// The seed of all random choices; the same seed gives the same trace
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print JSON, with the bytes and CPU time of each node
    #[arg(long)]
    json: bool,
    /// Also write a page with curves
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

fn parse_share(text: &str) -> Result<f64, &'static str> {
    let percent = text.trim().strip_suffix('%').map(str::trim_end);
    match percent.unwrap_or(text).parse::<f64>() {
        // A bare 0.5 could mean a half or half a percent.
        Ok(number) if percent.is_some() || number == 0.0 => Ok(number / 100.0),
        _ => Err("write a share as a percentage, such as 5% or 0.5%"),
    }
}

fn parse_churn(text: &str) -> Result<f64, &'static str> {
    let (share, period) = text.split_once('/').unwrap_or((text, "min"));
    let period = parse_precise(&format!("1{}", period.trim()))?;
    Ok(parse_share(share)? * 60.0 / period.as_secs_f64())
}

pub(super) fn run(args: &EvalGossipArgs) -> CommandResult<()> {
    let scenario = EvalScenario {
        nodes: args.nodes,
        latency: args.latency,
        loss: args.loss,
        kill: args.kill,
        partition: args.partition,
        churn: args.churn,
        duration: args.duration,
        rate: args.rate,
        seed: args.seed,
        config: match args.profile {
            GossipProfile::Local => GossipConfig::local(),
            GossipProfile::Lan => GossipConfig::lan(),
            GossipProfile::Wan => GossipConfig::wan(),
        },
    };
    scenario.check().map_err(CommandError::usage)?;
    let page_error = |error: io::Error| {
        let path = args.html.as_deref().map(quoted).unwrap_or_default();
        CommandError::failed(format!("cannot write {path}: {error}"))
    };
    // A wrong path must fail before a long run.
    let page = args.html.as_ref().map(File::create).transpose();
    let page = page.map_err(page_error)?;
    let mut line = ProgressLine::new(Duration::from_secs(30));
    let report = scenario.run(|done| line.show(|| format!("simulated {:.0} %", 100.0 * done)));
    line.clear();
    let report = report.map_err(CommandError::failed)?;
    if args.json {
        print_json(&report)?;
    } else {
        print_raw(&report)?;
    }
    let written = page.map(|mut page| page.write_all(report.to_html().as_bytes()));
    written.transpose().map(drop).map_err(page_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_need_a_percent_sign_and_churn_has_a_period() {
        assert_eq!([parse_share("5 %"), parse_share("0")], [Ok(0.05), Ok(0.0)]);
        assert!(
            ["0.5", "5", "five%", ""]
                .iter()
                .all(|t| parse_share(t).is_err())
        );
        for (text, share) in [("25%", 0.25), ("25%/min", 0.25), ("25 % / s", 15.0)] {
            assert_eq!(parse_churn(text), Ok(share), "{text}");
        }
    }
}
