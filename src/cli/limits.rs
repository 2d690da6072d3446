//! The commands `cellfs volume quota` and `cellfs volume protect`.

use cellfs_base::size;
use cellfs_cell::limits::{LimitChange, LimitsCommand};
use cellfs_control::failure::CommandResult;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{print_line, print_note};
use super::volume_choice::VolumeFallback;
use super::volume_paths::select_volume_or;

fn parse_quota(text: &str) -> Result<LimitChange, &'static str> {
    if text.trim().eq_ignore_ascii_case("none") {
        Ok(LimitChange::Quota(None))
    } else {
        Ok(LimitChange::Quota(Some(size::parse_with_unit(text)?)))
    }
}

#[derive(Debug, Args)]
pub(super) struct QuotaArgs {
    /// The new quota, such as 500G, or none
    #[arg(value_parser = parse_quota)]
    size: Option<LimitChange>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Args)]
pub(super) struct ProtectArgs {
    /// Lift the protection
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn quota(args: &QuotaArgs) -> CommandResult<()> {
    run(args.size, &args.volume, &args.show)
}

pub(super) fn protect(args: &ProtectArgs) -> CommandResult<()> {
    run(
        Some(LimitChange::Protected(!args.off)),
        &args.volume,
        &args.show,
    )
}

fn run(change: Option<LimitChange>, volume: &VolumeArgs, show: &OutputArgs) -> CommandResult<()> {
    let mut client = show.connect()?;
    let fallback = VolumeFallback::for_change(change.is_some());
    let volume = select_volume_or(&mut client, volume, fallback)?;
    let report = client.call(&LimitsCommand { volume, change })?;
    if !report.unconfirmed.is_empty() {
        let names = report.unconfirmed.join(", ");
        print_note(format!(
            "These nodes keep the earlier limits until they are back: {names}"
        ));
    }
    show.print(&report, |report| {
        let protection = if report.status.protected {
            "protected"
        } else {
            "not protected"
        };
        print_line(format!(
            "volume {}: {}; {protection}",
            report.volume,
            report.status.describe_use()
        ))
    })
}
