//! Declares and serves `cellfs node backups`. Only the control socket leads here, and no gateway.

use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::BackupService;

/// Lists the backups, after making or removing some.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BackupsCommand {
    /// Whether to make a backup first.
    pub now: bool,
    /// The names of the backups to remove.
    pub remove: Vec<String>,
    /// Whether to read all backups first, and mark the damaged ones.
    pub verify: bool,
}
command!(BackupsCommand, "backups" => BackupReport, NO_TIMEOUT);

/// A volume in a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackedUpVolume {
    /// The volume's first name, which selects it in an export.
    pub id: VolumeName,
    /// The name that the volume had.
    pub name: VolumeName,
}

/// A dated copy of all volumes.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupEntry {
    /// Selects the backup in a command.
    pub name: String,
    /// The Unix time at which the backup was made, or 0 if its description is damaged.
    pub time: u64,
    /// The Unix time before which the backup does not expire. Null for the latest, and while the node makes no backups.
    pub expires: Option<u64>,
    /// Whether the node had everything that it knew of.
    pub complete: bool,
    /// Whether a check has found content that cannot be read.
    pub damaged: bool,
    /// The volumes.
    pub volumes: Vec<BackedUpVolume>,
    /// The directory, for `cellfs volume export --state`.
    pub path: PathBuf,
}

/// The backups of a node.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupReport {
    /// The seconds for which backups stay, or null if the node makes none.
    pub period: Option<u64>,
    /// The backups, oldest first.
    pub backups: Vec<BackupEntry>,
    /// What the user should know, in sentences.
    pub warnings: Vec<String>,
}

impl BackupService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, command: BackupsCommand| {
            this.change_and_list(&command)
        });
    }

    /// Blocking.
    fn change_and_list(&self, command: &BackupsCommand) -> CommandResult<BackupReport> {
        let records = self.state.shelf.records();
        if let Some(unknown) = command
            .remove
            .iter()
            .find(|name| records.iter().all(|record| record.name != **name))
        {
            return Err(
                CommandError::failed(format!("there is no backup {unknown}"))
                    .hint("cellfs node backups"),
            );
        }
        if command.verify {
            self.state.shelf.verify(self.scrub.count_repairs())?;
            self.state.is_awaited.notify_one();
        }
        if command.now {
            if self.options.backups.is_none() {
                return Err(CommandError::failed("this node keeps no backups")
                    .hint("start it with: cellfs serve --backups 30d"));
            }
            self.make()?;
        }
        for name in &command.remove {
            self.remove(name)?;
        }
        Ok(self.report())
    }

    /// Lists the backups.
    pub fn report(&self) -> BackupReport {
        let period = self.options.backups.map(|period| period.as_secs());
        let records = self.state.shelf.records();
        let mut backups = Vec::new();
        for (index, record) in records.iter().enumerate() {
            let volumes = record.volumes.iter().map(|(id, saved)| BackedUpVolume {
                id: id.clone(),
                name: saved.name.clone(),
            });
            backups.push(BackupEntry {
                name: record.name.clone(),
                time: record.time_s,
                expires: records
                    .get(index + 1)
                    .zip(period)
                    .map(|(next, period)| next.time_s + period),
                complete: record.is_complete,
                damaged: record.has_damage(),
                volumes: volumes.collect(),
                path: self.state.shelf.dir.path_of(&record.name),
            });
        }

        let mut warnings = self.list_problems();
        warnings.extend(self.describe_waiting());
        BackupReport {
            period,
            backups,
            warnings,
        }
    }
}
