//! Arguments of the large-file placement commands.

use std::path::PathBuf;

use clap::Args as Group;

use super::{Show, Volume};

#[derive(Debug, Group)]
pub(in crate::cli) struct At {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    pub(in crate::cli) path: PathBuf,
    #[command(flatten)]
    pub(in crate::cli) volume: Volume,
    #[command(flatten)]
    pub(in crate::cli) show: Show,
}

#[derive(Debug, Group)]
pub(in crate::cli) struct Tags {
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
    pub(in crate::cli) show: Show,
}

impl Tags {
    pub(in crate::cli) fn set(&self) -> Option<Vec<String>> {
        (self.clear || !self.set.is_empty()).then(|| self.set.clone())
    }
}
