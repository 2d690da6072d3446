//! The volumes that do not open because objects of their history are damaged or lost.
//!
//! Invariant: a volume is not opened while its repository is being repaired. Threads: any that may block.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::RecordError;
use cellfs_volume::VolumeResult;
use cellfs_volume::error::VolumeError;

use super::VolumeService;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairState {
    Due,
    Running,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct DamagedVolumes(Mutex<BTreeMap<VolumeName, RepairState>>);

impl DamagedVolumes {
    /// Records the outcome of an attempt to open a volume.
    pub(super) fn note_attempt(&self, name: &VolumeName, error: Option<&VolumeError>) {
        let mut all = lock(&self.0);
        if let Some(VolumeError::Objects(_) | VolumeError::Records(RecordError::Objects(_))) = error
        {
            all.insert(name.clone(), RepairState::Due);
        } else {
            all.remove(name);
        }
    }

    pub(super) fn contains(&self, name: &VolumeName) -> bool {
        lock(&self.0).contains_key(name)
    }

    pub(super) fn refuse_during_repair(&self, name: &VolumeName) -> CommandResult<()> {
        if lock(&self.0).get(name) == Some(&RepairState::Running) {
            let what = format!("volume {name} cannot be opened before its repair has ended");
            return Err(CommandError::failed(what));
        }
        Ok(())
    }
}

/// Ends the state [`RepairState::Running`], also after a panic.
struct RunningRepair<'a>(&'a DamagedVolumes, &'a VolumeName);

impl Drop for RunningRepair<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).insert(self.1.clone(), RepairState::Due);
    }
}

/// Says what to do about a volume in `dir` whose history is damaged.
pub(super) fn describe_remedy(dir: &Path) -> String {
    format!(
        "start a node that has the volume, and this node fetches what it has lost. If no node has that, get out what \
         is readable with cellfs volume export, start again without {}, and run cellfs volume accept-loss",
        dir.display()
    )
}

impl VolumeService {
    /// Lists the volumes that objects from other nodes may mend.
    pub fn list_damaged(&self) -> Vec<VolumeName> {
        let mut names = Vec::from_iter(lock(&self.state.damaged.0).keys().cloned());
        names.retain(|name| self.open_failures().contains_key(name));
        names
    }

    /// Runs `repair` on the directory of a damaged volume, and opens the volume. Other volumes can be opened meanwhile.
    /// Blocking.
    pub fn repair_and_open(
        &self,
        name: &VolumeName,
        repair: impl FnOnce(&Path) -> VolumeResult<()>,
    ) -> CommandResult<()> {
        let damaged = &self.state.damaged;
        let opening = lock(&self.state.opening);
        damaged.refuse_during_repair(name)?;
        if !self.list_damaged().contains(name) {
            return Ok(());
        }
        lock(&damaged.0).insert(name.clone(), RepairState::Running);
        let running = RunningRepair(damaged, name);
        drop(opening);

        let repaired = repair(&self.dir().join(name.as_str()));
        drop(running);
        // A part of the repair may suffice, and an open volume reports the rest.
        self.open(name).map(drop).or_else(|failure| {
            repaired?;
            Err(failure)
        })
    }
}
