//! Serves the commands that read or restore the past, and those that settle conflicts.

pub mod commands;
mod conflicts;
mod deleted;
mod diff;
pub mod entries;
mod keep_both;
pub mod reports;
pub(crate) mod restore;
mod stores;
#[cfg(test)]
mod tests;
mod undo;
mod unprotected;
mod volume_log;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::config::NodeOptions;
use cellfs_base::path::VolumePath;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::service;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_handover::holdings::HoldingFinder;
use cellfs_retention::survey::ContentSurveyor;
use cellfs_volume::{ChangeMaker, Volume};

use self::reports::ChangeReport;

/// The most bytes of a list that a person must see in full: what is removed, or what can come back.
const FULL_LIST_BYTES_MAX: usize = 32 << 20;

/// Serves the commands that read or restore the past.
pub struct HistoryService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    pub(crate) holdings: Arc<HoldingFinder>,
}

cellfs_base::opaque_debug!(HistoryService);

/// Replaces the name recorded in a commit with the member's current name, if known.
fn use_current_name(name: &mut String, node: &str, names: &BTreeMap<String, String>) {
    if let Some(n) = names.get(node) {
        name.clone_from(n);
    } else if name.is_empty() {
        *name = node.chars().take(10).collect();
    }
}

/// Makes a command's last plan on the volume's thread, against the view that the commit builds on, and commits it.
fn commit_plan(
    volume: &Volume,
    path: &VolumePath,
    plan: impl ChangeMaker<ChangeReport, CommandError> + Send + 'static,
) -> CommandResult<ChangeReport> {
    let (mut report, commit) = volume.apply_changes_at(path, plan)??;
    report.commit = commit.map(|commit| commit.to_string());
    Ok(report)
}

impl HistoryService {
    /// Builds the service, without starting any job.
    pub fn new(
        cell: &CellServices,
        surveyor: &Arc<ContentSurveyor>,
        holdings: &Arc<HoldingFinder>,
    ) -> Arc<Self> {
        service!(Self cell[options, members, volumes, objects] [surveyor, holdings])
    }

    /// Creates a temporary directory. The client must remove the directory.
    fn create_scratch_dir(&self) -> CommandResult<PathBuf> {
        let all = self.options.state.join("tmp");
        fs::create_dir_all(&all)?;
        let dir = tempfile::Builder::new().tempdir_in(&all)?;
        Ok(dir.keep())
    }

    /// Removes the temporary files that clients have left behind.
    pub fn clear_scratch(&self) {
        let dir = self.options.state.join("tmp");
        if let Err(e) = fs::remove_dir_all(&dir)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %dir.display(), error = %e, "cannot remove the temporary directory");
        }
    }
}
