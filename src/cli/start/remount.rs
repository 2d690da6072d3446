//! `cellfs mount` without a directory: mounts the folders of this machine again, each as it was last mounted.
//!
//! Invariant: no join and no adoption is repeated.

use std::ffi::OsString;
use std::path::Path;

use cellfs_base::known_folders::KnownFolder;
use cellfs_cell::members::standing::NodeStanding;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::lock::StateLock;
use clap::ArgMatches;

use super::{CommandCaller, ProcessContext};
use crate::cli::cells::{LocalCell, folders, hints};
use crate::cli::config::keys::SettingKey;
use crate::cli::config::last_start::LastStart;
use crate::cli::config::restrictions::format_check_dir;
use crate::cli::configuration::NodeArgs;
use crate::cli::mount_point::{is_cellfs_mount, is_dead};
use crate::cli::output::{print_line, print_note};
use crate::cli::paths::quoted;

/// The arguments that concern one directory, by their ids.
const FOLDER_ARGUMENTS: [&str; 11] = [
    "adopt",
    "move_originals",
    "volume",
    "options",
    "read_only",
    "foreground",
    "join",
    "token",
    "discover",
    "new_identity",
    "bring_files",
];

pub(super) fn mount_all(args: &NodeArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    let needs_dir =
        |what: &str| CommandError::usage(what).hint("name a directory, as in: cellfs mount ~/cell");
    if let Some(id) = FOLDER_ARGUMENTS.iter().find(|id| process.is_typed(id)) {
        return Err(needs_dir(&format!(
            "--{} needs a directory",
            id.replace('_', "-")
        )));
    }

    // Each folder with its node, and with the name of its cell unless the command has chosen that node.
    let mut wanted = Vec::new();
    let remembered = || folders::list_remembered().map(Vec::into_iter);
    if args.read_sources(&[])?.state.is_none() {
        wanted.extend(remembered()?.map(|(cell, folder)| (cell.state, Some(cell.name), folder)));
    } else {
        let state = args.settings(None, &[])?.options.state;
        let own = match LocalCell::with_state(&state) {
            Some(own) => Vec::from_iter(
                remembered()?.filter_map(|(cell, folder)| (cell == own).then_some(folder)),
            ),
            None => folders::read_known(&state)?,
        };
        wanted.extend(own.into_iter().map(|folder| (state.clone(), None, folder)));
    }
    if wanted.is_empty() {
        return Err(needs_dir("no folder has been mounted yet"));
    }

    wanted.retain(|(state, _, folder)| {
        let reason = explain_absence(state, folder.dir());
        let shown = quoted(folder.dir());
        reason
            .inspect(|reason| print_note(format!("{shown} {reason}.")))
            .is_none()
    });
    if wanted.is_empty() {
        return Err(CommandError::failed("no folder could be mounted")
            .hint("name a directory, as in: cellfs mount ~/cell"));
    }

    let mut failures = Vec::new();
    for (state, cell, folder) in &wanted {
        let outcome = mount_again(state, cell.as_deref(), folder, process);
        failures.extend(outcome.err().map(|failure| CommandError {
            what: format!("{}: {}", quoted(folder.dir()), failure.what),
            hint: failure.hint.as_deref().map(hints::address),
            ..failure
        }));
        hints::set_named_cell(None);
    }
    crate::cli::fail_with_last(failures)
}

/// Says why a folder does not come back, if it does not.
fn explain_absence(state: &Path, dir: &Path) -> Option<&'static str> {
    if is_cellfs_mount(dir) && !is_dead(dir) {
        return None;
    }
    if !is_cellfs_mount(dir) && !dir.exists() {
        return Some("does not exist any more, and is left out");
    }
    match NodeStanding::read(state) {
        NodeStanding::InCell(membership) if membership.is_member => None,
        NodeStanding::Unreadable => None,
        _ => Some("is left out, because its node is in no cell any more"),
    }
}

fn mount_again(
    state: &Path,
    cell: Option<&str>,
    folder: &KnownFolder,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let dir = folder.dir();
    let shown = quoted(dir);
    if is_cellfs_mount(dir) && !is_dead(dir) {
        return print_line(format!("{shown} is mounted already."));
    }

    let mut words = Vec::from_iter(["cellfs", "mount"].map(OsString::from));
    words.push(dir.into());
    words.push(format!("--volume={}", folder.volume).into());
    words.push(format!("--options={}", folder.options).into());
    words.extend(cell.map(|name| format!("--cell={name}").into()));
    if !StateLock::is_held(state) {
        words.extend(list_former_flags(state, Some(process.matches)));
    }
    words.extend(process.args.iter().skip(1).cloned());
    crate::cli::run_words(
        words,
        process.daemon,
        process.respawn,
        CommandCaller::Remount,
    )?;
    print_line(format!("Mounted {shown}."))
}

/// Returns the flags of a node's last start that this command does not replace, so that the node is no more open than it
/// was.
pub(in crate::cli) fn list_former_flags(
    state: &Path,
    matches: Option<&ArgMatches>,
) -> Vec<OsString> {
    let Some(start) = LastStart::read(state) else {
        return Vec::new();
    };
    let mut flags = Vec::new();
    if let Some(file) = start
        .file
        .as_ref()
        .filter(|_| matches.is_none_or(|matches| matches.value_source("config").is_none()))
    {
        flags.extend(["--config".into(), file.into()]);
    }
    for (name, setting) in start.list_lasting_settings() {
        let Ok(key) = SettingKey::find_storable(name) else {
            continue;
        };
        if matches!(name, "volume" | "options")
            || matches.is_some_and(|matches| key.is_given(matches))
        {
            continue;
        }
        if name == "before-accept" && start.has_restricting_flag(name) {
            flags.extend(start.check_dir().map(format_check_dir));
        }
        // The record has no secrets, and a member needs none but that of a proxy.
        if name == "tcp-proxy" {
            print_note(
                "Warning: --tcp-proxy is confidential, so this start lacks it. To store it: cellfs config set tcp-proxy=URL",
            );
        }
        flags.extend(
            setting
                .values
                .iter()
                .map(|value| format!("--{name}={value}").into()),
        );
    }
    flags
}
