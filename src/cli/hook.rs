//! `cellfs hook`: the programs that git runs for a push or a merge, and the node's own helpers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use cellfs_base::event_helper;
use cellfs_cell::volumes::git_setup::HOOK_NAMES;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_interfaces::git::hook;
use cellfs_interfaces::web::decoder::ContentDecoder;
use cellfs_mirrors::drivers;
use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(super) struct HookArgs {
    /// The hook to run
    name: HookName,
    /// The merge driver
    driver: Option<String>,
    /// Our version, the base and their version
    files: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HookName {
    /// Runs before git accepts the pushed objects
    PreReceive,
    /// Replaces git's ref update
    ProcReceive,
    /// Merges one file for a mirror
    Merge,
    /// Started by a node, not by git: raises inotify events for remote changes
    RaiseEvents,
    /// Started by a node: parses a text for the web page
    ParseMarkdown,
    /// Started by a node: makes a thumbnail for the web page
    ReducePhoto,
    /// Started by a node: compares two texts for the web page
    CompareTexts,
}

/// Returns the command line that is meant if git has run the program under the name of a hook.
pub(super) fn command_line(words: &[OsString]) -> Option<Vec<OsString>> {
    let name = Path::new(words.first()?).file_name()?;
    let name = HOOK_NAMES.into_iter().find(|hook| name == *hook)?;
    Some(["cellfs", "hook", name].map(OsString::from).into())
}

pub(super) fn run(args: &HookArgs) -> CommandResult<()> {
    match args.name {
        HookName::PreReceive => hook::pre_receive(),
        HookName::ProcReceive => hook::proc_receive(),
        HookName::Merge => merge(args),
        HookName::RaiseEvents => event_helper::serve().map_err(CommandError::failed),
        HookName::ParseMarkdown => Ok(ContentDecoder::Markdown.serve()?),
        HookName::CompareTexts => Ok(ContentDecoder::Comparison.serve()?),
        HookName::ReducePhoto => Ok(ContentDecoder::Thumbnail.serve()?),
    }
}

fn merge(args: &HookArgs) -> CommandResult<()> {
    let (Some(driver), Ok(files)) = (&args.driver, args.files.as_slice().try_into()) else {
        return Err(CommandError::usage(
            "a merge needs a driver and three files",
        ));
    };
    if drivers::merge_files(driver, files)? {
        Ok(())
    } else {
        Err(CommandError::failed(format!(
            "the driver {driver} finds a conflict"
        )))
    }
}
