//! `cellfs doctor`: checks the machine, the ports and the path to each member, and names the fixes.

mod kernel;
mod machine;
mod network;

use std::path::Path;

use cellfs_base::commit_time::CLOCK_WARNING_PREFIX;
use cellfs_base::config::{ConfigLayer, NodeOptions};
use cellfs_base::kernel::KernelVersion;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_handover::reports::HealthColor;
use cellfs_health::commands::{HealthCommand, StatusCommand};
use cellfs_health::reports::{HealthReport, NodeStatus};
use clap::Args;
use serde::Serialize;

use super::args::OutputArgs;
use super::output::print_line;
use super::restart::describe_outdated_program;
use super::service::{NodeService, has_systemd};
use super::status::{exit_with, tone_of};

#[derive(Debug, Args)]
pub(super) struct DoctorArgs {
    /// Address whose ports to check if no node runs [default: 0.0.0.0:3838]
    #[arg(long, value_name = "ADDR:PORT", env = "CELLFS_LISTEN")]
    listen: Option<String>,
    #[command(flatten)]
    show: OutputArgs,
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    status: HealthColor,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

impl Finding {
    fn green(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check,
            status: HealthColor::Green,
            message: message.into(),
            fix: None,
        }
    }

    fn yellow(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            status: HealthColor::Yellow,
            fix: Some(fix.into()),
            ..Self::green(check, message)
        }
    }

    fn red(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            status: HealthColor::Red,
            ..Self::yellow(check, message, fix)
        }
    }

    /// Takes a warning of the node. Those name their fix after a semicolon.
    fn of_node(check: &'static str, status: HealthColor, text: &str) -> Self {
        let (message, fix) = text
            .split_once("; ")
            .unwrap_or((text, "see `cellfs status`, and the node's log"));
        Self {
            status,
            ..Self::yellow(check, message, fix)
        }
    }
}

#[derive(Debug, Serialize)]
struct DoctorReport {
    status: HealthColor,
    findings: Vec<Finding>,
}

pub(super) fn run(args: &DoctorArgs) -> CommandResult<()> {
    let state = args.show.state.dir();
    let node = ControlClient::try_connect(&state).and_then(|client| {
        let ask = |mut client: ControlClient| {
            let mut status = client.call(&StatusCommand)?;
            status.warnings.extend(describe_outdated_program(&status));
            Ok((status, client.call(&HealthCommand)?))
        };
        client.map(ask).transpose()
    });
    let status = node
        .as_ref()
        .ok()
        .and_then(Option::as_ref)
        .map(|(status, ..)| status);
    let mut findings = vec![machine::check_fuse(status)];
    let detected = status.and_then(|status| status.kernel);
    findings.extend(kernel::check_kernel(KernelVersion::current(), detected));
    findings.push(machine::check_git());
    findings.push(machine::check_disk(&state));
    let second = status
        .and_then(|status| status.content_disk.as_ref())
        .filter(|disk| !disk.missing);
    findings.extend(second.map(|disk| machine::check_disk(&disk.place)));
    findings.extend(machine::check_clock(status));
    match &node {
        Ok(Some((status, health))) => {
            findings.extend(network::check_running_node(status));
            findings.extend(list_other_troubles(status, health));
            findings.extend(has_systemd().then(|| check_boot(&state)));
        }
        Ok(None) => {
            findings.extend(network::check_free_ports(parse_options(args)?.listen));
            let message = format!(
                "no node runs on {}, so no member was checked",
                state.display()
            );
            findings.push(Finding::yellow(
                "node",
                message,
                "start one with `cellfs mount DIR`, or name its --state",
            ));
        }
        Err(failure) => {
            let fix = failure.hint.as_deref().unwrap_or("see the node's log");
            findings.push(Finding::red("node", &failure.what, fix));
        }
    }

    let status = findings
        .iter()
        .map(|finding| finding.status)
        .max()
        .unwrap_or(HealthColor::Green);
    args.show
        .print(&DoctorReport { status, findings }, print_findings)?;
    exit_with(status, "the worst finding is")
}

/// Says whether the node starts at boot. A node that is started by hand or by `/etc/fstab` is no fault.
fn check_boot(state: &Path) -> Finding {
    if NodeService::of(state).is_ok_and(|service| service.is_enabled()) {
        Finding::green("boot", "a service starts the node")
    } else {
        Finding::green(
            "boot",
            "no service starts the node; to add one: cellfs service enable",
        )
    }
}

fn parse_options(args: &DoctorArgs) -> CommandResult<NodeOptions> {
    let layer = ConfigLayer {
        listen: args.listen.clone(),
        ..ConfigLayer::default()
    };
    layer.options(None).map_err(CommandError::usage)
}

/// Returns what the node itself reports, except what other findings say.
fn list_other_troubles(status: &NodeStatus, health: &HealthReport) -> Vec<Finding> {
    let reasons = health
        .reasons
        .iter()
        .filter(|reason| reason.code != "member-unreachable");
    let mut findings: Vec<_> = reasons
        .map(|reason| Finding::of_node("node", reason.status, &reason.message))
        .collect();
    let is_new = |text: &&String| {
        !text.starts_with(CLOCK_WARNING_PREFIX)
            && health
                .reasons
                .iter()
                .all(|reason| !reason.message.contains(*text))
    };
    let warnings = status.warnings.iter().filter(is_new);
    findings.extend(warnings.map(|warning| Finding::of_node("node", HealthColor::Yellow, warning)));
    findings
}

fn print_findings(report: &DoctorReport) -> CommandResult<()> {
    for finding in &report.findings {
        let rest = format!("  {:<6}  {}", finding.check, finding.message);
        tone_of(finding.status).print(&format!("{:<6}", finding.status.name()), &rest)?;
        if let Some(fix) = &finding.fix {
            print_line(format!("{:16}Fix: {fix}", ""))?;
        }
    }
    Ok(())
}
