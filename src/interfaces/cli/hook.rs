//! `cellfs hook`: the hooks that git runs for a push, and the node's helper for inotify events.

use super::args::{HookArgs, HookName};
use crate::base::event_helper;
use crate::control::failure::{CommandError, CommandResult};
use crate::interfaces::git::hook;

pub(super) fn run(args: &HookArgs) -> CommandResult<()> {
    let done = match args.name {
        HookName::PreReceive => hook::pre_receive(),
        HookName::ProcReceive => hook::proc_receive(),
        HookName::RaiseEvents => {
            return event_helper::serve().map_err(|e| CommandError::failed(e.to_string()));
        }
    };
    done.map_err(CommandError::failed)
}
