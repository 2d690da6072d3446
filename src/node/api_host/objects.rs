//! Reads, writes, lists and deletes objects for HTTP clients.
//!
//! Invariant: a read token gets nothing by id that clones leave out, and cannot tell such content
//! from missing content. Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use tokio::time::Instant;

use super::files::spool;
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::VolumeName;
use crate::base::listing::{EntryDescription, ListingPage, ListingQuery, PageEntry};
use crate::base::path::VolumePath;
use crate::control::wire::{ObjectQuery, ReplicaReport};
use crate::interfaces::api::{ApiError, ApiResult, ReceivedBody, StoredContent, WriteReceipt};
use crate::node::NodeInner;
use crate::services::levels::wire::{ReplicaClaim, ReplicaItem};
use crate::services::objects::SharedObjectBytes;
use crate::services::objects::catalog::{CatalogEntry, ObjectFate};
use crate::storage::chunk::Sha256;
use crate::volume::Volume;

fn not_found(id: Cid, volume: &Volume) -> ApiError {
    ApiError::new(
        StatusCode::NOT_FOUND,
        format!("there is no object {id} in volume {}", volume.name()),
        "GET /v1/objects lists the objects; ?volume=NAME selects another volume",
    )
}

impl NodeInner {
    fn catalog_entry(&self, volume: &Volume, id: Cid) -> Option<CatalogEntry> {
        match id {
            Cid::File(sha256) => self.objects.catalog.entry(volume.name(), &sha256),
            Cid::Git(_) => None,
        }
    }

    pub(super) async fn read_object(
        self: &Arc<Self>,
        grant: &AccessGrant,
        volume: Arc<Volume>,
        id: Cid,
    ) -> ApiResult<StoredContent> {
        let listed = self.catalog_entry(&volume, id);
        if listed.is_some_and(|entry| entry.fate == ObjectFate::Deleted)
            || listed.is_none()
                && grant.rights == AccessRights::Read
                && self.is_unexported(&volume, id).await?
        {
            return Err(not_found(id, &volume));
        }
        let opened = match id {
            Cid::File(sha256) => (self.objects.open_by_sha256(&volume, Sha256(sha256)).await)
                .map(StoredContent::Streamed),
            Cid::Git(id) => (self.objects.find_git_object(&volume, id).await).map(|(object, _)| {
                StoredContent::Buffered(Bytes::from_owner(SharedObjectBytes(object.data)))
            }),
        };
        opened.map_err(|failure| match listed {
            None => not_found(id, &volume),
            Some(_) => {
                let hint = "start a node that has the content";
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, failure, hint)
            }
        })
    }

    async fn is_unexported(self: &Arc<Self>, volume: &Arc<Volume>, id: Cid) -> ApiResult<bool> {
        let volume = volume.clone();
        self.api_blocking(move |node| {
            Ok(match id {
                // A file that only other nodes know may belong to a commit that has not arrived.
                Cid::File(sha256) => {
                    node.objects.object_head(&volume, sha256)?.is_none()
                        || !volume.unexported_files(vec![Sha256(sha256)])?.is_empty()
                }
                Cid::Git(id) => {
                    volume.publish_main()?;
                    !volume.unexported_objects(vec![id])?.is_empty()
                }
            })
        })
        .await
    }

    pub(super) fn list_objects(&self, volume: &VolumeName, query: &ListingQuery) -> ListingPage {
        let describe = |entry: CatalogEntry| {
            let id = Cid::File(entry.sha256).to_string();
            PageEntry {
                name: VolumePath::new(id.as_bytes()).unwrap_or_default(),
                description: EntryDescription {
                    kind: "object",
                    size: entry.len,
                    modified: i64::try_from(entry.time_ms / 1000).unwrap_or(i64::MAX),
                    etag: id,
                },
            }
        };
        let (entries, has_more) = self.objects.catalog.list(volume, query);
        ListingPage {
            entries: entries.into_iter().map(describe).collect(),
            has_more,
            version: None,
        }
    }

    pub(super) async fn write_object(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        (body, expected): (ReceivedBody, Option<Cid>),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        let expected = match expected {
            Some(Cid::File(sha256)) => Some(Sha256(sha256)),
            _ => None,
        };
        let index = self.objects.open_large_file_index(&volume).await?;
        let store = move |_: &Arc<Self>| Ok(index.add_expecting(spool(&index, body)?, expected)?);
        let head = self.api_blocking(store).await?;
        let id = Cid::File(head.sha256.0);
        let known = self.catalog_entry(&volume, id);
        let started = Instant::now();
        let change = ((head.sha256, head.len), ObjectFate::Replicated);
        Ok(WriteReceipt {
            is_created: known.is_none_or(|entry| entry.fate == ObjectFate::Deleted),
            etag: Some(id.to_string()),
            version: None,
            replicas: self.record_and_confirm(&volume, change, demand).await?,
            waited: started.elapsed(),
        })
    }

    pub(super) async fn delete_object(
        &self,
        volume: Arc<Volume>,
        id: Cid,
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        let Cid::File(sha256) = id else {
            return Err(not_found(id, &volume));
        };
        let known = self.catalog_entry(&volume, id);
        let len = match known {
            Some(entry) => entry.len,
            // The entry may still be on its way, and content of the first release has none.
            None => {
                let query = ObjectQuery {
                    volume: Some(volume.name().clone()),
                    id,
                };
                let found = self.objects.object(query).await;
                found.map_err(|_| not_found(id, &volume))?.length
            }
        };
        let started = Instant::now();
        let change = ((Sha256(sha256), len), ObjectFate::Deleted);
        let replicas = self.record_and_confirm(&volume, change, demand).await?;
        if replicas.reached && known.is_some_and(|entry| entry.fate == ObjectFate::Deleted) {
            return Err(not_found(id, &volume));
        }
        Ok(WriteReceipt {
            is_created: false,
            etag: None,
            version: None,
            replicas,
            waited: started.elapsed(),
        })
    }

    async fn record_and_confirm(
        &self,
        volume: &Volume,
        (object, fate): ((Sha256, u64), ObjectFate),
        demand: ConsistencyDemand,
    ) -> ApiResult<ReplicaReport> {
        let entry = self.objects.record_object(volume, object, fate).await?;
        let claim = ReplicaClaim {
            volume: volume.name().clone(),
            heads: Vec::new(),
            items: vec![ReplicaItem::Object(entry)],
        };
        let deadline = Instant::now() + demand.timeout;
        Ok(self
            .levels
            .confirm(&claim, demand.level, deadline, None)
            .await)
    }
}
