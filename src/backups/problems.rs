//! Words what the user should know about the backups, for the status and the health.

use cellfs_base::calendar;
use cellfs_base::sync::lock;

use super::BackupService;

impl BackupService {
    /// Returns what keeps the backups from protecting everything, in sentences.
    pub fn list_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.options.backups.is_none() {
            return problems;
        }
        problems.extend(
            lock(&self.state.failure)
                .iter()
                .map(|why| format!("a backup is overdue, and deletions wait for it: {why}")),
        );

        if let Some(latest) = self
            .state
            .shelf
            .latest()
            .filter(|latest| !latest.is_complete)
        {
            let time = calendar::format_local(i64::try_from(latest.time_s).unwrap_or(0));
            problems.push(format!("the backup of {time} lacks content that had not arrived; another follows when it has"));
        }
        for record in self
            .state
            .shelf
            .records()
            .iter()
            .filter(|record| record.has_damage())
        {
            let name = &record.name;
            problems.push(format!("the backup {name} is damaged on the disk, and gives back only its intact files; to remove it: cellfs node backups --remove {name}"));
        }
        for id in self.volumes.roles.restricted_volumes() {
            if !self.volumes.roles.hosts_volume(self.members.id(), &id) {
                let name = self.volumes.name_of(&id);
                problems.push(format!("volume {name} is only for other nodes, so no new backup has it; add this node with: cellfs volume create {name} --nodes LIST"));
            }
        }
        problems
    }

    /// Says that a deletion waits, for `cellfs status`.
    pub fn describe_waiting(&self) -> Option<String> {
        let awaited = Vec::from_iter(lock(&self.state.awaited).keys().cloned());
        let name = self.volumes.name_of(awaited.first()?);
        Some(format!(
            "a deletion in volume {name} waits for the next backup, and later changes may wait with it; to make it now: cellfs node backups --now"
        ))
    }
}
