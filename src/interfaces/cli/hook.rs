//! `cellfs hook`: the hooks that git runs for a push, and the node's helper for inotify events.

use clap::{Args, ValueEnum};

use crate::base::event_helper;
use crate::control::failure::{CommandError, CommandResult};
use crate::interfaces::git::hook;

#[derive(Debug, Args)]
pub(super) struct HookArgs {
    /// The hook to run
    name: HookName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HookName {
    /// Runs before git accepts the pushed objects
    PreReceive,
    /// Replaces git's ref update
    ProcReceive,
    /// Started by a node, not by git: raises inotify events for remote changes
    RaiseEvents,
}

pub(super) fn run(args: &HookArgs) -> CommandResult<()> {
    match args.name {
        HookName::PreReceive => hook::pre_receive(),
        HookName::ProcReceive => hook::proc_receive(),
        HookName::RaiseEvents => event_helper::serve().map_err(CommandError::failed),
    }
}
