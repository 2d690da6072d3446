//! Settles the node and the volume of a start, with all questions, before anything is started or any ticket is spent.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::config::ConfigLayer;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::CommandResult;

use super::{
    CommandCaller, ProcessContext, node_plan, volume_plan, wait_for_socket_of_former_node,
};
use crate::cli::adopt::AdoptionTerms;
use crate::cli::cells::{hints, new_cell};
use crate::cli::config::last_start::LastStart;
use crate::cli::config::restrictions::{KeptRestrictions, TypedStart};
use crate::cli::configuration::{NodeArgs, to_usage_error};
use crate::cli::mount_point;
use crate::cli::output::{can_ask, print_note};

/// What a command has settled before it starts anything.
#[derive(Debug)]
pub(super) struct StartPlan {
    /// The flags that the plan has added, and that a background node and a restart need.
    pub(super) flags: Vec<OsString>,
    pub(super) may_change_cell: bool,
    pub(super) adoption: AdoptionTerms,
    /// Whether a person chooses the volume once the cell's volumes are known.
    pub(super) asks_for_volume: bool,
}

impl StartPlan {
    /// Chooses the node and the volume, and adds both to `args`, with the restrictions that the start keeps.
    pub(super) fn settle(
        &mut self,
        args: &mut NodeArgs,
        dir: Option<PathBuf>,
        mount: &mut Vec<String>,
        process: ProcessContext<'_>,
    ) -> CommandResult<()> {
        let caller = process.caller;
        let resolved = ConfigLayer::default().options(dir.clone());
        let folder = resolved.map_err(to_usage_error)?.dir;
        let folder = folder.as_deref().map(mount_point::canonical_mount_point);
        if caller != CommandCaller::Remount {
            let is_service = args.foreground || caller == CommandCaller::MountHelper;
            let node = node_plan::plan_node(args, folder.as_deref(), is_service)?;
            self.may_change_cell = node.may_change_cell;
            if node.withholds_join && !args.withhold_join {
                self.flags.push("--withhold-join".into());
                args.withhold_join = true;
            }
            if let Some(name) = node.cell {
                self.flags.push(format!("--cell={name}").into());
                hints::set_named_cell(Some(&name));
                args.state.cell = Some(name);
            }
            // The unit or the container of a node in the foreground states all its flags.
            if !args.foreground {
                self.keep_restrictions(args, folder.as_deref(), mount, process)?;
            }
        }

        let options = args.settings(dir, mount)?.options;
        if let Some(folder) = &folder {
            new_cell::refuse_nesting(folder, &options.state)?;
        }
        node_plan::prepare_named_cell(args, &options)?;
        let Some(folder) = folder else {
            return Ok(());
        };
        if process.is_typed("volume") {
            self.adoption.volume = (caller != CommandCaller::Remount).then_some(options.volume);
            return Ok(());
        }

        // A variable or a file chooses the volume too, but does not permit mixing this directory with another.
        let is_preset = args.read_sources(mount)?.volume.is_some();
        let preset = is_preset.then(|| options.volume.clone());
        let planned = volume_plan::plan_volume(&folder, &options, preset, self.adoption.wish)?;
        self.adoption.wish = planned.wish;
        self.asks_for_volume =
            planned.is_first_folder && !is_preset && caller == CommandCaller::User && can_ask();
        if let Some(volume) = planned.volume {
            if volume != options.volume {
                self.flags.push(format!("--volume={volume}").into());
            }
            args.flags.volume = Some(volume.to_string());
            self.adoption.volume = planned.is_named.then_some(volume);
        }
        Ok(())
    }

    /// Adds the restricting flags of the last start to `args` and `mount`, if this command starts the node.
    fn keep_restrictions(
        &mut self,
        args: &mut NodeArgs,
        dir: Option<&Path>,
        mount: &mut Vec<String>,
        process: ProcessContext<'_>,
    ) -> CommandResult<()> {
        let state = args.read_sources(&[])?.state_dir();
        let state = state.map_err(to_usage_error)?;
        wait_for_socket_of_former_node(&state);
        if !args.new_identity && matches!(ControlClient::try_connect(&state), Ok(Some(_))) {
            return Ok(());
        }
        let last = match LastStart::try_read(&state) {
            Ok(Some(last)) => last,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                print_note(
                    "Warning: the record of the last start is damaged, so this start keeps none of its flags, such as --read-only or --listen.",
                );
                return Ok(());
            }
            // The start says what is wrong with a state directory that cannot be read.
            Ok(None) | Err(_) => return Ok(()),
        };

        let typed = TypedStart {
            matches: process.matches,
            dir,
            mount,
        };
        let kept = KeptRestrictions::find(&last, &state, typed)?;
        kept.describe().iter().for_each(print_note);
        args.flags = kept.settings.over(&args.flags);
        mount.extend(kept.mount);
        self.flags.extend(kept.flags);
        Ok(())
    }
}
