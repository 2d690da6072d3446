//! Chooses the volume of a directory for which no flag names one.
//!
//! A directory shows what it has shown before. An adoption never mixes it with another folder of this machine.

use std::io::{self, Write};
use std::path::Path;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolder;
use cellfs_base::readable::format_names;
use cellfs_cell::lifecycle::DetachCommand;
use cellfs_cell::members::standing::NodeStanding;
use cellfs_cell::volumes::commands::{DefaultBranchCommand, ListVolumesCommand};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};

use crate::cli::adopt::AdoptionWish;
use crate::cli::adopt::mixing::VolumeClash;
use crate::cli::cells::folders;
use crate::cli::mount_point;
use crate::cli::output::{can_ask, confirm, print_note};
use crate::cli::paths::quoted;

/// What a directory shows, and what becomes of its files.
#[derive(Debug)]
pub(super) struct VolumePlan {
    /// `None` for the node's default volume.
    pub(super) volume: Option<VolumeName>,
    /// Whether the user has chosen that volume.
    pub(super) is_named: bool,
    pub(super) wish: AdoptionWish,
    /// Whether the node has had no folder so far.
    pub(super) is_first_folder: bool,
}

/// Plans the folder on the canonical path `dir`. `preset` is the volume that a variable or a file names.
pub(super) fn plan_volume(
    dir: &Path,
    options: &NodeOptions,
    preset: Option<VolumeName>,
    wish: AdoptionWish,
) -> CommandResult<VolumePlan> {
    let known = folders::read_known(&options.state)?;
    let is_new = folders::is_made_anew(dir)?;
    let own = known.iter().find(|folder| folder.dir() == dir && !is_new);
    let mut plan = VolumePlan {
        volume: preset.or_else(|| own.map(|folder| folder.volume.clone())),
        is_named: false,
        wish,
        is_first_folder: known.is_empty(),
    };
    let is_writable = !options.read_only && !options.mount.read_only;
    let may_adopt =
        wish == AdoptionWish::Adopt || wish == AdoptionWish::Offer && own.is_none() && can_ask();
    if plan.is_first_folder || !is_writable || !may_adopt || !shows_own_files(dir) {
        return Ok(plan);
    }

    let volume = match &plan.volume {
        Some(volume) => volume.clone(),
        None => find_default_volume(options)?,
    };
    let Some(clash) = VolumeClash::find(dir, &volume, &known) else {
        return Ok(plan);
    };
    if can_ask() && offer_volume(&clash, &options.state) {
        plan.volume = Some(clash.free_volume);
        plan.is_named = true;
        plan.wish = AdoptionWish::Adopt;
    } else if wish == AdoptionWish::Adopt {
        return Err(clash.to_error(&options.state));
    } else {
        plan.wish = AdoptionWish::Declined;
    }
    Ok(plan)
}

fn shows_own_files(dir: &Path) -> bool {
    !mount_point::is_cellfs_mount(dir) && mount_point::has_files(dir)
}

fn find_default_volume(options: &NodeOptions) -> CommandResult<VolumeName> {
    let Some(mut client) = ControlClient::try_connect(&options.state)? else {
        return Ok(options.volume.clone());
    };
    let question = DefaultBranchCommand {
        volume: None,
        branch: None,
    };
    // The adoption checks again, with the volume that was mounted.
    let answer = client.call(&question).ok();
    let name = answer.and_then(|volume| volume.name.parse().ok());
    Ok(name.unwrap_or_else(|| options.volume.clone()))
}

fn offer_volume(clash: &VolumeClash<'_>, state: &Path) -> bool {
    let standing = NodeStanding::read(state);
    let others = standing.membership().map(|cell| &cell.others[..]);
    let names = Vec::from_iter(others.unwrap_or_default().iter().map(|(_, name)| &name[..]));
    print_note(format!("{}.", clash.describe()));
    print_note(if names.is_empty() {
        "Every machine that joins this cell later gets each of its volumes.".to_owned()
    } else {
        format!(
            "These machines get each volume of this cell: {}.",
            names.join(", ")
        )
    });
    confirm(&format!(
        "Copy the files into a volume of their own, {}? The originals are kept.",
        clash.free_volume
    ))
}

/// Lets a person choose among several volumes for a machine's first folder. A join shows them only after the mount.
pub(super) fn ask_after_first_mount(dir: &Path, options: &NodeOptions) -> CommandResult<()> {
    let call = || ControlClient::connect(&options.state);
    let mut volumes = call()?.call(&ListVolumesCommand)?;
    volumes.retain(|volume| !volume.removed);
    let known = folders::read_known(&options.state)?;
    let is_own = |folder: &&KnownFolder| folder.dir() == dir;
    let Some(current) = known.iter().find(is_own).filter(|_| volumes.len() > 1) else {
        return Ok(());
    };

    let names = Vec::from_iter(volumes.iter().map(|volume| volume.shown_name()));
    print_note(format!("The cell has these volumes: {}.", names.join(", ")));
    let _ = write!(
        io::stderr(),
        "Which one should {} show? [{}] ",
        quoted(dir),
        current.volume
    );
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let answer = answer.trim();
    if answer.is_empty() || answer == current.volume.as_str() {
        return Ok(());
    }
    let Some(chosen) = volumes.iter().find(|volume| volume.shown_name() == answer) else {
        let what = format!("there is no volume {answer}, only {}", format_names(&names));
        let dir = quoted(dir);
        return Err(CommandError::usage(what).hint(format!(
            "cellfs umount {dir}; cellfs mount {dir} --volume NAME"
        )));
    };

    let dir = dir.to_owned();
    call()?.call(&DetachCommand { dir: dir.clone() })?;
    call()?.call(&super::describe_attachment(
        dir,
        chosen.name.parse().ok(),
        options,
    ))?;
    Ok(())
}
