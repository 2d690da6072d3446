//! The levels of objects: `cellfs object remove`, `cellfs object add --level`, and the copies that a read reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cellfs_base::cid::Cid;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::VolumeName;
use cellfs_base::timeouts;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_storage::chunk::Sha256;

use super::LevelService;
use super::commands::{ChangeObjectCommand, ObjectChange};
use super::counting::ReplicaState;
use super::reports::ReplicaReport;
use super::wire::{ReplicaClaim, ReplicaItem};

impl LevelService {
    /// Counts the connected hosts, with this node, that have all bytes of some content. Stops at `enough`.
    pub async fn count_copies(
        self: &Arc<Self>,
        volume: &VolumeName,
        sha256: [u8; 32],
        enough: usize,
    ) -> usize {
        let entry = self.objects.catalog.entry(volume, &sha256);
        if entry.is_ok_and(|entry| entry.is_some_and(|entry| entry.fate == ObjectFate::Deleted)) {
            return 0;
        }
        // Unlike `ReplicaItem::Object`, this item changes no catalog, so a read-only member may ask for it too.
        let claim = &Arc::new(ReplicaClaim {
            volume: volume.clone(),
            heads: Vec::new(),
            items: vec![ReplicaItem::LfsFile(sha256)],
        });
        let copies = &AtomicUsize::new(0);
        let ask = |node| async move {
            let states = if node == self.members.id() {
                self.replica_states(claim).await
            } else {
                self.members.call(node, &**claim).await.unwrap_or_default()
            };
            let has_bytes = matches!(states[..], [ReplicaState::Durable | ReplicaState::Surplus]);
            copies.fetch_add(has_bytes.into(), Ordering::Relaxed);
        };
        let mut hosts = self.roles.hosts_of(volume);
        hosts.retain(|host| host.connected || host.node == self.members.id());
        let asking = FanOut::new(hosts.into_iter().map(|host| host.node), ask);
        let asking = asking.until(|| copies.load(Ordering::Relaxed) >= enough);
        let _silent_members_do_not_count =
            tokio::time::timeout(timeouts::PROMPT_ANSWER, asking).await;
        copies.load(Ordering::Relaxed)
    }

    pub(crate) async fn change_object(
        self: Arc<Self>,
        command: ChangeObjectCommand,
    ) -> CommandResult<ReplicaReport> {
        let object = command.object;
        let change = command.change;
        let demand = command.demand;
        self.members.refuse_if_read_only()?;
        self.check_level(demand.level)?;
        let volume = self.volumes.require(object.volume)?;
        let id = object.id;
        let not_found = || {
            let what = format!("there is no object {id} in volume {}", volume.name());
            CommandError::failed(what).hint("cellfs object list")
        };
        let Cid::File(sha256) = id else {
            return Err(not_found());
        };
        if change == ObjectChange::Delete {
            // The deletion must outrank an addition that has not arrived yet.
            self.objects.catch_up_with_catalogs().await;
        }

        let known = self.objects.catalog.entry(volume.name(), &sha256)?;
        let known = known.ok_or_else(not_found)?;
        let record = |fate| {
            self.objects
                .record_object(&volume, Sha256(sha256), known.len, fate)
        };
        let entry = match change {
            ObjectChange::Await => known,
            _ if known.fate == ObjectFate::Deleted => return Err(not_found()),
            ObjectChange::Spread => record(ObjectFate::Replicated).await?,
            ObjectChange::Delete => {
                self.members.refuse_if_writer()?;
                volume.limits.require_unprotected(id)?;
                record(ObjectFate::Deleted).await?
            }
        };
        let claim = ReplicaClaim {
            volume: volume.name().clone(),
            heads: Vec::new(),
            items: vec![ReplicaItem::Object(entry)],
        };
        Ok(self.confirm_write(&claim, demand).await)
    }
}
