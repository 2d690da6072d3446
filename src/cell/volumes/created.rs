//! Opens each created volume on the nodes that are to store it.
//!
//! Commits announce their volume, but a new volume has none. The setting `volumes/NAME` therefore
//! records the creation, and reaches the members that are away or join later.
//!
//! Invariant: the setting is written after the choice of hosts, so no member has it without that
//! choice. Tasks: one job, which sleeps until the settings or this node's tags change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::id::VolumeName;
use cellfs_base::{clock, jobs};
use cellfs_control::failure::CommandResult;
use tokio::time::sleep;

use super::VolumeService;
use crate::blocking::Blocking;

const SETTING_PREFIX: &str = "volumes/";
/// Pause before a volume that could not be created is tried again.
const RETRIES: Backoff = Backoff::from_secs(1, 10);
/// For this long, a volume of which no head is known counts as new.
const NEW_FOR_MS: u64 = 60_000;

impl VolumeService {
    /// Tells the members that a volume exists. Returns false if they have been told before.
    pub async fn record_creation(&self, name: &VolumeName) -> CommandResult<bool> {
        let key = format!("{SETTING_PREFIX}{name}");
        let is_new = self.settings.current().get(&key).is_none();
        if is_new {
            self.settings.set(&key, Some(Vec::new())).await?;
        }
        Ok(is_new)
    }

    /// Returns whether the settings name a volume.
    pub(super) fn is_created(&self, id: &VolumeName) -> bool {
        let key = format!("{SETTING_PREFIX}{id}");
        self.settings.current().get(&key).is_some() || self.roles.volume_hosts(id).is_some()
    }

    /// Returns whether a volume was created a moment ago. A member that does not store it then knows that it is empty.
    pub fn was_just_created(&self, id: &VolumeName) -> bool {
        let key = format!("{SETTING_PREFIX}{id}");
        let settings = self.settings.current();
        let record = settings.entries(&key).find(|entry| entry.key == key);
        record.is_some_and(|entry| entry.version.abs_diff(clock::now_ms()) < NEW_FOR_MS)
    }

    /// Returns the created volumes that this node is to store, and has not opened.
    pub(super) fn list_unopened(&self) -> BTreeSet<VolumeName> {
        let settings = self.settings.current();
        let created = settings.list(SETTING_PREFIX);
        let mut names: BTreeSet<_> = created.filter_map(|(name, _)| name.parse().ok()).collect();
        // The settings may have only the choice of hosts of a volume.
        names.extend(self.roles.restricted_volumes());
        // A volume that a push or a folder has begun has no record, and the node may have lost its directory.
        names.extend(self.awaited.list_marked());
        names.retain(|name| {
            let is_damaged = self.open_failures().contains_key(name);
            !is_damaged && self.get(name).is_none() && self.stores(name)
        });
        names
    }

    /// Runs until the node stops.
    pub(super) async fn open_created(self: Arc<Self>) {
        let mut settings = self.settings.watch();
        let mut pause = Duration::ZERO;
        loop {
            let mut has_failed = false;
            for name in self.list_unopened() {
                let failure = format!("cannot create volume {name}");
                let open = self.blocking(move |this| this.open(&name));
                has_failed |= jobs::try_round(&failure, open).await.is_none();
            }
            jobs::note_run();
            pause = if has_failed {
                RETRIES.next(pause)
            } else {
                Duration::ZERO
            };
            tokio::select! {
                Ok(()) = settings.changed() => {}
                () = self.roles.tags.changed.notified() => {}
                () = sleep(pause), if has_failed => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::hosts;
    use crate::test_kit::TestCellServices;

    #[tokio::test]
    async fn a_created_volume_is_due_only_on_its_hosts() {
        let services = TestCellServices::new().await;
        let volumes = &services.volumes;
        let roles = &services.roles;
        let [plain, video]: [VolumeName; 2] = ["plain", "video"].map(|name| name.parse().unwrap());
        let choice = roles.parse_hosts(&["tag:ssd".to_owned()], false).unwrap();
        let key = format!("{}video", hosts::SETTING_PREFIX);
        let value = serde_json::to_vec(&choice).ok();
        services.settings.set(&key, value).await.unwrap();
        assert!(volumes.record_creation(&plain).await.unwrap());
        assert!(!volumes.record_creation(&plain).await.unwrap());
        assert_eq!(volumes.list_unopened(), [plain.clone()].into());
        roles.tags.set(vec!["ssd".to_owned()]).unwrap();
        assert_eq!(volumes.list_unopened(), [plain, video].into());
    }
}
