//! Serves `cellfs object rm` and `cellfs add --on`, which wait for a level.

use std::sync::Arc;

use tokio::time::Instant;

use super::LevelService;
use super::commands::ObjectChange;
use super::reports::ReplicaReport;
use super::wire::{ReplicaClaim, ReplicaItem};
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::control::failure::{CommandError, CommandResult};
use crate::services::objects::catalog::ObjectFate;
use crate::services::objects::commands::ObjectQuery;
use crate::storage::chunk::Sha256;

impl LevelService {
    pub(crate) async fn change_object(
        self: &Arc<Self>,
        object: ObjectQuery,
        change: ObjectChange,
        demand: ConsistencyDemand,
    ) -> CommandResult<ReplicaReport> {
        self.members.refuse_if_read_only()?;
        self.check_level(demand.level)?;
        let (volume, id) = (self.volumes.require(object.volume)?, object.id);
        let not_found = || {
            CommandError::failed(format!(
                "there is no object {id} in volume {}",
                volume.name()
            ))
            .hint("cellfs object list")
        };
        let Cid::File(sha256) = id else {
            return Err(not_found());
        };
        if change == ObjectChange::Delete {
            // The deletion must outrank an addition that has not arrived yet.
            self.objects.catch_up_with_catalogs().await;
        }
        let known = self
            .objects
            .catalog
            .entry(volume.name(), &sha256)
            .ok_or_else(not_found)?;
        let content = (Sha256(sha256), known.len);
        let entry = match change {
            ObjectChange::Await => known,
            _ if known.fate == ObjectFate::Deleted => return Err(not_found()),
            ObjectChange::Spread => {
                self.objects
                    .record_object(&volume, content, ObjectFate::Replicated)
                    .await?
            }
            ObjectChange::Delete => {
                self.objects
                    .record_object(&volume, content, ObjectFate::Deleted)
                    .await?
            }
        };
        let claim = ReplicaClaim {
            volume: volume.name().clone(),
            heads: Vec::new(),
            items: vec![ReplicaItem::Object(entry)],
        };
        Ok(self
            .confirm(&claim, demand.level, Instant::now() + demand.timeout, None)
            .await)
    }
}
