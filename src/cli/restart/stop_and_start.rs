//! Lists the commands that stop a node which cannot restart in place, and start it again with this program.
//!
//! Invariant: the commands work as they are printed, from any directory, and bring back the node's flags and folders.

use std::path::Path;

use cellfs_base::path::quote_for_shell;
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_control::client::ControlClient;
use cellfs_control::command;
use cellfs_control::failure::CommandError;
use serde::{Deserialize, Serialize};

use crate::cli::config::last_start::LastStart;
use crate::cli::paths::quoted;
use crate::cli::service::{RunningService, ServiceFolder, list_folders};
use crate::cli::start::list_former_flags;

/// Asks for the fields of the status that are the same in every protocol.
#[derive(Serialize, Deserialize)]
struct NodeOutlineCommand;
command!(NodeOutlineCommand, "status" => NodeOutline);

#[derive(Serialize, Deserialize)]
struct NodeOutline {
    pid: u32,
    mounts: Vec<MountStatus>,
}

/// Gives a node's refusal to restart the commands as its hint.
pub(super) fn add_steps(refusal: CommandError, state: &Path) -> CommandError {
    let outline = ControlClient::connect(state)
        .and_then(|mut client| client.call_in_any_protocol(&NodeOutlineCommand));
    let Ok(node) = outline else {
        return refusal;
    };

    let program = name_program();
    let choice = format!("--state {}", quote_for_shell(state));
    let mount = |folder: &ServiceFolder| {
        let dir = quote_for_shell(&folder.dir);
        let options = folder.options.to_list();
        format!(
            "{program} mount {choice} --volume={} -o {options} {dir}",
            folder.volume
        )
    };
    let folders = list_folders(&node.mounts);

    let mut steps = Vec::new();
    if let Some(service) = RunningService::of_process(node.pid) {
        steps.push(service.restart_command());
        for folder in folders.iter().filter(|folder| !service.names(&folder.dir)) {
            let dir = quote_for_shell(&folder.dir);
            steps.push(format!("mountpoint -q {dir} || {}", mount(folder)));
        }
    } else {
        steps.push(format!("{program} node stop {choice}"));
        steps.push(add_former_settings(
            format!("{program} serve {choice}"),
            state,
        ));
        steps.extend(folders.iter().map(mount));
    }

    let hint = format!(
        "the node keeps running. To switch it, close the files in its folders, leave those folders in all shells, and run this as the node's user:\n  {}",
        steps.join("\n  ")
    );
    refusal.hint(hint)
}

/// Returns the word by which a shell finds this program.
fn name_program() -> String {
    let is_on_path = std::env::args_os()
        .next()
        .is_some_and(|word| word == "cellfs");
    match std::env::current_exe() {
        Ok(path) if !is_on_path => quote_for_shell(&path),
        _ => "cellfs".to_owned(),
    }
}

/// Completes the command line that starts the node.
fn add_former_settings(mut line: String, state: &Path) -> String {
    let Some(start) = LastStart::read_if_running(state) else {
        return line + " # Add the flags of the node's last start, which it has not recorded.";
    };
    let mut flags = list_former_flags(state, None);
    if let Some((_, volume)) = start
        .list_lasting_settings()
        .find(|(name, _)| *name == "volume")
    {
        flags.push(format!("--volume={}", volume.values.concat()).into());
    }
    for flag in flags {
        line += &format!(" {}", quoted(Path::new(&flag)));
    }
    match start.working_dir() {
        Some(dir) => format!("(cd {} && {line})", quote_for_shell(&dir)),
        None => line,
    }
}
