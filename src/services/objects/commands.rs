//! Handlers for `cellfs object list`, `cellfs object rm` and `cellfs add --on`.

use std::sync::Arc;

use super::ObjectService;
use crate::base::cid::Cid;
use crate::base::id::VolumeName;
use crate::base::timeouts;
use crate::control::failure::CommandResult;
use crate::control::wire::{CatalogObject, ObjectPage};
use crate::network::peers::limit_silence;
use crate::services::blocking::Blocking;

impl ObjectService {
    /// Copies the catalogs of the members. Returns the names of the members that did not answer.
    pub(crate) async fn catch_up_with_catalogs(self: &Arc<Self>) -> Vec<String> {
        let others = self
            .members
            .current()
            .into_iter()
            .filter(|it| it.node != self.members.id());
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

    pub(crate) async fn page_of_objects(
        self: &Arc<Self>,
        volume: Option<VolumeName>,
        after: Option<Cid>,
    ) -> CommandResult<ObjectPage> {
        let volume = self.volumes.require(volume)?;
        let (after, silent) = match after {
            Some(Cid::File(sha256)) => (Some(sha256), Vec::new()),
            _ => (None, self.catch_up_with_catalogs().await),
        };
        let batch = self
            .blocking(move |this| Ok(this.catalog.batch_after(volume.name(), after)))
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
}
