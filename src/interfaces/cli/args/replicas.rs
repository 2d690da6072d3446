//! Arguments of `cellfs sync`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args as Group;

use super::{OutputArgs, VolumeArgs};
use crate::base::consistency::{ConsistencyLevel, parse_timeout};

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct SyncArgs {
    /// File or directory whose large files must arrive too [default: the whole volume]
    pub(in crate::interfaces::cli) path: Option<PathBuf>,
    /// The nodes that must have the writes on disk: a number, quorum or all
    #[arg(long, value_name = "LEVEL", default_value = "all", value_parser = ConsistencyLevel::parse_for_folder)]
    pub(in crate::interfaces::cli) on: ConsistencyLevel,
    /// Give up after this long; the writes stay and go on spreading
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub(in crate::interfaces::cli) timeout: Duration,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}
