//! The command `cellfs version`.

use std::collections::BTreeMap;

use cellfs_base::format::{DISK, PEER_PROTOCOL};
use cellfs_control::PROTOCOL_VERSION;
use cellfs_control::failure::CommandResult;
use clap::Args;

use super::output::{print_json, print_line, print_names};

#[derive(Debug, Args)]
pub(super) struct VersionArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &VersionArgs) -> CommandResult<()> {
    let version = env!("CARGO_PKG_VERSION");
    if args.json {
        return print_json(&serde_json::json!({
            "version": version,
            "control": PROTOCOL_VERSION,
            "peer": PEER_PROTOCOL,
            "checks_settings": true,
            "disk": BTreeMap::from_iter(DISK.iter().copied()),
        }));
    }
    print_line(format!("cellfs {version}"))?;
    print_line(format!("control protocol {PROTOCOL_VERSION}"))?;
    print_line(format!("peer protocol {PEER_PROTOCOL}"))?;
    let disk: Vec<_> = DISK.iter().map(|(name, n)| format!("{name} {n}")).collect();
    print_names("disk formats", &disk)
}
