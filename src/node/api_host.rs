//! The node's backend for the HTTP API: [`files`] by path, and [`objects`] by id.

mod approval;
mod errors;
mod files;
mod hot_files;
mod objects;

use std::sync::Arc;

use async_trait::async_trait;
use hyper::StatusCode;
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::NodeInner;
use super::git_host::GatewayBackend;
use crate::base::access::AccessGrant;
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::{NodeId, VolumeName};
use crate::base::listing::{ListingPage, ListingQuery};
use crate::base::precondition::RequestConditions;
use crate::control::wire::{LocateReport, ReplicaReport};
use crate::interfaces::api::{
    ApiError, ApiHost, ApiResult, ContentStore, FileAddress, FileChange, LeaderStream,
    PathContents, ProposedWrite, ReceivedBody, StoredContent, WriteReceipt,
};
use crate::services::blocking::Blocking;
use crate::volume::Volume;

pub(super) use self::hot_files::HotFileCache;

impl ApiHost for GatewayBackend {
    fn authorize(&self, token: &str) -> Option<AccessGrant> {
        self.0.tokens.authorize(token)
    }
}

impl NodeInner {
    /// Fails if this node takes no writes from clients.
    pub(super) fn check_takes_writes(&self) -> ApiResult<()> {
        const HINT: &str = "send the request to another node";
        if self.options.read_only || self.members.is_read_only {
            return Err(ApiError::forbidden("this node is read-only", HINT));
        }
        if self.members.is_leaving() {
            let error = "this node is leaving the cell";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error, HINT));
        }
        Ok(())
    }

    fn api_volume(&self, name: &VolumeName) -> ApiResult<Arc<Volume>> {
        if let Some(volume) = self.volumes.get(name) {
            if !volume.has_applied_purges() {
                let error = format!("volume {name} is removing purged content");
                return Err(ApiError::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    error,
                    "try again, or ask another node",
                ));
            }
            return Ok(volume);
        }
        Err(match self.volumes.open_failures().contains_key(name) {
            true => ApiError::failed(format!("volume {name} cannot be opened")),
            false => ApiError::new(
                StatusCode::NOT_FOUND,
                format!("there is no volume {name}"),
                format!(
                    "`cellfs volume list` lists the volumes; POST /v1/files/{name}?mkdir creates it"
                ),
            ),
        })
    }

    /// Runs the blocking part of a request.
    async fn api_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> ApiResult<T> + Send + 'static,
    ) -> ApiResult<T> {
        self.blocking(move |node| Ok(work(node))).await?
    }
}

#[async_trait]
impl ContentStore for GatewayBackend {
    fn node_id(&self) -> NodeId {
        self.0.members.id()
    }

    fn default_volume(&self) -> VolumeName {
        self.0.options.volume.clone()
    }

    async fn connect_to_leader(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        key: &[u8],
    ) -> Option<Box<dyn LeaderStream>> {
        self.0.connect_to_leader(grant, (volume, key)).await
    }

    fn check_write(&self, demand: ConsistencyDemand) -> ApiResult<()> {
        self.0.check_takes_writes()?;
        Ok(self.0.levels.check_level(demand.level)?)
    }

    async fn approve(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        write: ProposedWrite<'_>,
    ) -> ApiResult<()> {
        self.0.approve(grant, volume, write).await
    }

    async fn create_upload(&self, volume: &VolumeName) -> ApiResult<NamedTempFile> {
        let volume = self.0.api_volume(volume)?;
        let create = move |n: &Arc<NodeInner>| {
            Ok(n.volumes.large_file_index(&volume)?.create_temp_file()?)
        };
        self.0.api_blocking(create).await
    }

    async fn catch_up(
        &self,
        address: Option<&FileAddress>,
        ConsistencyDemand { level, timeout }: ConsistencyDemand,
    ) -> ApiResult<ReplicaReport> {
        let (node, deadline) = (&self.0, Instant::now() + timeout);
        node.levels.check_level(level)?;
        Ok(match address {
            Some(it) => {
                node.levels
                    .catch_up((&it.volume, &it.path), level, deadline)
                    .await?
            }
            None => {
                (node.levels.with_enough_members(
                    node.members.current(),
                    (level, deadline),
                    |peer| node.objects.copy_catalog(peer),
                ))
                .await
            }
        })
    }

    async fn read(
        &self,
        grant: &AccessGrant,
        address: &FileAddress,
        at: Option<String>,
        query: &ListingQuery,
    ) -> ApiResult<PathContents> {
        self.0.read_path(grant, address, at, query).await
    }

    async fn check_conditions(
        &self,
        address: &FileAddress,
        conditions: &RequestConditions,
    ) -> ApiResult<()> {
        self.0.check_conditions(address, conditions.clone()).await
    }

    async fn change(
        &self,
        grant: &AccessGrant,
        address: &FileAddress,
        change: (FileChange, RequestConditions),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        self.0.change_path(grant, address, change, demand).await
    }

    async fn locate(&self, grant: &AccessGrant, address: &FileAddress) -> ApiResult<LocateReport> {
        self.0.locate_for_client(grant, address).await
    }

    async fn read_object(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        id: Cid,
    ) -> ApiResult<StoredContent> {
        self.0
            .read_object(grant, self.0.api_volume(volume)?, id)
            .await
    }

    async fn list_objects(
        &self,
        volume: &VolumeName,
        query: &ListingQuery,
    ) -> ApiResult<ListingPage> {
        self.0.api_volume(volume)?;
        let (volume, query) = (volume.clone(), query.clone());
        (self
            .0
            .api_blocking(move |n| Ok(n.list_objects(&volume, &query))))
        .await
    }

    async fn write_object(
        &self,
        volume: &VolumeName,
        object: (ReceivedBody, Option<Cid>),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        (self
            .0
            .write_object(self.0.api_volume(volume)?, object, demand))
        .await
    }

    async fn delete_object(
        &self,
        volume: &VolumeName,
        id: Cid,
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        (self.0.delete_object(self.0.api_volume(volume)?, id, demand)).await
    }
}
