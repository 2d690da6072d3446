//! `cellfs hook`: the hooks that git runs for a push, and the node's helper for inotify events.

use super::args::{Hook, HookName};
use crate::base::event_helper;
use crate::control::failure::{Answer, Failure};
use crate::doors::git::hook;

pub(super) fn run(args: &Hook) -> Answer<()> {
    let done = match args.name {
        HookName::PreReceive => hook::pre_receive(),
        HookName::ProcReceive => hook::proc_receive(),
        HookName::RaiseEvents => {
            return event_helper::serve().map_err(|e| Failure::failed(e.to_string()));
        }
    };
    done.map_err(Failure::failed)
}
