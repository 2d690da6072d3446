//! Arguments of the commands that address content by id.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};

use super::{OutputArgs, StateArgs, VolumeArgs};
use crate::base::cid::Cid;
use crate::base::consistency::{ConsistencyLevel, parse_timeout};

/// Maximum for `--parallel`. Leaves control connections free for further commands.
const PARALLEL_MAX: i64 = 32;

fn parse_id(text: &str) -> Result<Cid, String> {
    let looks = crate::base::cid::ACCEPTED_FORMATS;
    text.parse().map_err(|e| format!("{e}; {looks}"))
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct AddArgs {
    /// The file; - for standard input
    pub(in crate::interfaces::cli) file: PathBuf,
    #[command(flatten)]
    pub(in crate::interfaces::cli) wait: ObjectWaitArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) state: StateArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct GetArgs {
    /// An id printed by cellfs add, a SHA-256, or a git object id
    #[arg(value_parser = parse_id)]
    pub(in crate::interfaces::cli) id: Cid,
    /// The file to write; - for standard output
    pub(in crate::interfaces::cli) out: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    pub(in crate::interfaces::cli) force: bool,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) state: StateArgs,
}

#[derive(Debug, Subcommand)]
pub(in crate::interfaces::cli) enum ObjectCommand {
    /// Show the length, the kind and the locally stored amount
    Stat(StatArgs),
    /// List the objects that were added on any node
    List(ListArgs),
    /// Delete an object on all nodes
    Rm(RemoveArgs),
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct StatArgs {
    /// An id printed by cellfs add, a SHA-256, or a git object id
    #[arg(value_parser = parse_id)]
    pub(in crate::interfaces::cli) id: Cid,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct ImportArgs {
    /// The directory
    pub(in crate::interfaces::cli) dir: PathBuf,
    /// Number of files to add concurrently
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u8).range(1..=PARALLEL_MAX))]
    pub(in crate::interfaces::cli) parallel: u8,
    /// File recording the imported files, for resuming; created if missing
    #[arg(long, value_name = "FILE")]
    pub(in crate::interfaces::cli) record: Option<PathBuf>,
    /// Number of retries per failed file, a second apart
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(in crate::interfaces::cli) retry: u8,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) state: StateArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct ObjectWaitArgs {
    /// Return once these nodes have the change on disk: a number, quorum or all [default: this node]
    #[arg(long, value_name = "LEVEL", value_parser = ConsistencyLevel::parse_for_folder)]
    pub(in crate::interfaces::cli) on: Option<ConsistencyLevel>,
    /// Give up waiting for --on after this long; the change stays and goes on spreading
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = parse_timeout)]
    pub(in crate::interfaces::cli) timeout: Duration,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct ListArgs {
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct RemoveArgs {
    /// An id printed by cellfs add, or a SHA-256
    #[arg(value_parser = parse_id)]
    pub(in crate::interfaces::cli) id: Cid,
    #[command(flatten)]
    pub(in crate::interfaces::cli) wait: ObjectWaitArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}
