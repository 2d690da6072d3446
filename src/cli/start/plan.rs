//! Settles the node and the volume of a start, with all questions, before anything is started or any ticket is spent.

use std::ffi::OsString;
use std::path::PathBuf;

use cellfs_base::config::ConfigLayer;
use cellfs_control::failure::CommandResult;

use super::{CommandCaller, ProcessContext, node_plan, volume_plan};
use crate::cli::adopt::AdoptionTerms;
use crate::cli::cells::{hints, new_cell};
use crate::cli::configuration::{NodeArgs, to_usage_error};
use crate::cli::mount_point;
use crate::cli::output::can_ask;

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
    /// Chooses the node and the volume, and adds both to `args`.
    pub(super) fn settle(
        &mut self,
        args: &mut NodeArgs,
        dir: Option<PathBuf>,
        mount: &[String],
        process: ProcessContext<'_>,
    ) -> CommandResult<()> {
        let caller = process.caller;
        let resolved = ConfigLayer::default().options(dir.clone());
        let folder = resolved.map_err(to_usage_error)?.dir;
        let folder = folder.as_deref().map(mount_point::canonical_mount_point);
        if caller != CommandCaller::Remount {
            let node = node_plan::plan_node(args, folder.as_deref())?;
            self.may_change_cell = node.may_change_cell;
            if let Some(name) = node.cell {
                self.flags.push(format!("--cell={name}").into());
                hints::set_named_cell(Some(&name));
                args.state.cell = Some(name);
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
}
