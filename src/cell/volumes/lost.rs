//! The volumes whose files this node has had, and has lost.
//!
//! Such a volume is open, so that members can supply it, but it is [awaited](super::awaited), and its folders give errors.
//!
//! Invariant: only the arrival of commits, the removal of the volume or a person ends that state. Threads: any.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::id::VolumeName;
use cellfs_base::named_cells::format_node_flag;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::VolumeService;
use super::awaited::AwaitedMarks;
use crate::blocking::Blocking;

/// Lets the node serve what it has of a lost volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct AcceptLossCommand {
    /// The volume.
    pub volume: VolumeName,
    /// Only checks that the volume is lost.
    pub dry_run: bool,
}
command!(AcceptLossCommand, "accept-loss" => ());

/// Returns the warning about each lost volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListLossesCommand;
command!(ListLossesCommand, "losses" => Vec<String>);

/// Returns whether a note of damage concerns the directory of a volume, or a file in it.
fn is_about(note: &str, volume_dir: &Path) -> bool {
    let rest = note.strip_prefix(&*volume_dir.to_string_lossy());
    rest.is_some_and(|rest| rest.starts_with(['/', ' ']))
}

impl VolumeService {
    /// Returns whether a volume is empty after a loss of its files. Blocking.
    pub(super) fn has_lost_all_commits(&self, volume: &Volume) -> bool {
        if !volume.view().heads.is_empty() {
            return false;
        }
        let notes = DamageNotes::in_dir(&self.options.state).list_warnings();
        notes.iter().any(|note| is_about(note, volume.dir()))
    }

    /// Lists the lost volumes, including those whose directory has gone while they are open. Blocking.
    pub fn list_lost(&self) -> CommandResult<BTreeSet<VolumeName>> {
        let mut lost = AwaitedMarks(&self.options.state).list_lost()?;
        lost.retain(|id| self.stores(id) && !self.roles.is_removed(id));
        Ok(lost)
    }

    /// Says that a volume is lost, and what a person can do.
    pub fn describe_loss(&self, id: &VolumeName) -> String {
        let name = self.name_of(id);
        let dir = self.dir().join(id.as_str());
        let node = format_node_flag(&self.options.state);
        if !self.awaited.is_lost(id) {
            return format!(
                "volume {name} is lost: {} has gone while the node runs; stop the node, put that directory back if you \
                 can, and start the node again",
                dir.display()
            );
        }
        let remedy = if self.members.others().is_empty() {
            format!("stop the node, and replace {} by its backup", dir.display())
        } else {
            "start a member that has the volume, and this node fetches it".to_owned()
        };
        format!(
            "volume {name} is lost: its files are missing, and this node has not received them from a member, so its folder \
             and all clients get errors; {remedy}. To go on without the files, run: cellfs volume accept-loss {name}{node}"
        )
    }

    /// Fails if a volume is lost, unless a connected member supplies it within `patience`.
    pub async fn await_lost_volume(
        self: &Arc<Self>,
        id: &VolumeName,
        patience: Duration,
    ) -> CommandResult<()> {
        if self.awaited.is_lost(id) && self.members.has_connected_peers() {
            let arrival = self.awaited.until(|| !self.awaited.is_lost(id));
            let _looked_at_below = timeout(patience, arrival).await;
        }
        if self.blocking(|this| this.list_lost()).await?.contains(id) {
            return Err(CommandError::failed(self.describe_loss(id)));
        }
        Ok(())
    }

    /// Blocking.
    pub(super) fn accept_loss(&self, command: AcceptLossCommand) -> CommandResult<()> {
        let volume = self.require(Some(self.id_of(command.volume)))?;
        let id = volume.name();
        if !self.list_lost()?.contains(id) {
            let what = format!("volume {} is not lost", self.name_of(id));
            return Err(CommandError::failed(what).hint("`cellfs status` names the lost volumes"));
        }
        if !self.awaited.is_lost(id) {
            return Err(CommandError::failed(self.describe_loss(id)));
        }
        if command.dry_run {
            return Ok(());
        }

        // With these notes, the next start would find the empty volume lost again.
        DamageNotes::in_dir(&self.options.state).remove(|note| is_about(note, volume.dir()))?;
        Ok(self.note_receipt(&volume)?)
    }
}
