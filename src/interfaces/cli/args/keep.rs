//! Arguments of the large-file placement commands.

use std::path::PathBuf;

use clap::Args as Group;

use super::{OutputArgs, VolumeArgs};

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct PlacementArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    pub(in crate::interfaces::cli) path: PathBuf,
    #[command(flatten)]
    pub(in crate::interfaces::cli) volume: VolumeArgs,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(in crate::interfaces::cli) struct TagsArgs {
    /// Replace this node's tags
    #[arg(
        long,
        value_name = "TAG,TAG",
        value_delimiter = ',',
        conflicts_with = "clear"
    )]
    set: Vec<String>,
    /// Remove this node's tags
    #[arg(long)]
    clear: bool,
    #[command(flatten)]
    pub(in crate::interfaces::cli) show: OutputArgs,
}

impl TagsArgs {
    pub(in crate::interfaces::cli) fn set(&self) -> Option<Vec<String>> {
        (self.clear || !self.set.is_empty()).then(|| self.set.clone())
    }
}
