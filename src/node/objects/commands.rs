//! Handlers for `cellfs object list`, `cellfs object rm` and `cellfs add --on`.

use tokio::time::Instant;

use super::catalog::ObjectFate;
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::VolumeName;
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{CatalogObject, ObjectChange, ObjectPage, ObjectQuery, ReplicaReport};
use crate::network::peers::limit_silence;
use crate::node::NodeInner;
use crate::node::replicas::wire::{ReplicaClaim, ReplicaItem};
use crate::storage::chunk::Sha256;

impl NodeInner {
    /// Copies the catalogs of the members. Returns the names of the members that did not answer.
    pub(in crate::node) async fn catch_up_with_catalogs(&self) -> Vec<String> {
        let others = self
            .current_members()
            .into_iter()
            .filter(|it| it.node != self.id());
        let copies = others.map(|member| async move {
            let copy = limit_silence(timeouts::INQUIRY, self.copy_catalog(member.node));
            let has_answered = member.connected && matches!(copy.await, Ok(Ok(())));
            (!has_answered).then_some(member.name)
        });
        futures::future::join_all(copies)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub(in crate::node) async fn page_of_objects(
        &self,
        volume: Option<VolumeName>,
        after: Option<Cid>,
    ) -> CommandResult<ObjectPage> {
        let volume = self.require_volume(volume)?;
        let (after, silent) = match after {
            Some(Cid::File(sha256)) => (Some(sha256), Vec::new()),
            _ => (None, self.catch_up_with_catalogs().await),
        };
        let batch = self
            .blocking(move |n| Ok(n.objects.batch_after(volume.name(), after)))
            .await?;
        let objects: Vec<_> = (batch.iter())
            .map(|entry| CatalogObject {
                id: Cid::File(entry.sha256),
                length: entry.len,
                time: i64::try_from(entry.time_ms / 1000).unwrap_or(i64::MAX),
            })
            .collect();
        Ok(ObjectPage {
            more: !objects.is_empty(),
            objects,
            silent,
        })
    }

    pub(in crate::node) async fn change_object(
        &self,
        object: ObjectQuery,
        change: ObjectChange,
        demand: ConsistencyDemand,
    ) -> CommandResult<ReplicaReport> {
        self.refuse_if_read_only()?;
        self.check_level(demand.level)?;
        let (volume, id) = (self.require_volume(object.volume)?, object.id);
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
            self.catch_up_with_catalogs().await;
        }
        let known = self
            .objects
            .entry(volume.name(), &sha256)
            .ok_or_else(not_found)?;
        let content = (Sha256(sha256), known.len);
        let entry = match change {
            ObjectChange::Await => known,
            _ if known.fate == ObjectFate::Deleted => return Err(not_found()),
            ObjectChange::Spread => {
                self.record_object(&volume, content, ObjectFate::Replicated)
                    .await?
            }
            ObjectChange::Delete => {
                self.record_object(&volume, content, ObjectFate::Deleted)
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
