//! Serves `cellfs object remove` and `cellfs object add --level`, which wait for a level.

use std::sync::Arc;

use cellfs_base::cid::Cid;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_storage::chunk::Sha256;

use super::LevelService;
use super::commands::{ChangeObjectCommand, ObjectChange};
use super::reports::ReplicaReport;
use super::wire::{ReplicaClaim, ReplicaItem};
use crate::objects::catalog::ObjectFate;

impl LevelService {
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
                volume.limits().require_unprotected(id)?;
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
