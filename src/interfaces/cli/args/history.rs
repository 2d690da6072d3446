//! Arguments of the history and conflict commands.

use std::path::PathBuf;

use clap::Args as Group;

use super::{OutputArgs, StateArgs, VolumeArgs};

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct ConflictsArgs {
    /// List only conflicts at or below this path [default: all]
    #[arg(value_name = "DIR")]
    pub(in crate::interfaces::cli) below: Option<PathBuf>,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct ResolveArgs {
    /// The file: a path in a mounted folder, or relative to the root of --volume
    pub(in crate::interfaces::cli) path: PathBuf,
    /// Version to keep: a conflict copy's name or path, main for the version at the path, or
    /// node:NAME
    #[arg(
        long,
        value_name = "COPY|main|node:NAME",
        required_unless_present = "edit",
        conflicts_with = "edit"
    )]
    pub(in crate::interfaces::cli) take: Option<PathBuf>,
    /// Merge the versions in $EDITOR
    #[arg(long)]
    pub(in crate::interfaces::cli) edit: bool,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct MergesArgs {
    /// Maximum number of merges
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    pub(in crate::interfaces::cli) limit: u32,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct DiffArgs {
    /// Time, commit, branch or tag: 2026-11-21T10:00 (UTC), 10min, 1a2b3c4d, main
    #[arg(value_name = "A")]
    pub(in crate::interfaces::cli) a: String,
    /// The state to compare with, in the same forms as A
    #[arg(value_name = "B")]
    pub(in crate::interfaces::cli) b: String,
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    pub(in crate::interfaces::cli) path: PathBuf,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) state: StateArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct RestoreArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    pub(in crate::interfaces::cli) path: PathBuf,
    /// State to restore: 2026-11-21T10:00 (UTC), 10min, a commit, a branch or a tag
    #[arg(long, value_name = "TIME|COMMIT")]
    pub(in crate::interfaces::cli) at: String,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}
