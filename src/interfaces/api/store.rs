//! What the routes for files and objects need from the node.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::{NamedTempFile, TempPath};
use tokio::io::{AsyncRead, AsyncWrite};

use super::error::ApiResult;
use crate::base::access::AccessGrant;
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::{NodeId, VolumeName};
use crate::base::listing::{EntryDescription, ListingPage, ListingQuery};
use crate::base::path::VolumePath;
use crate::base::precondition::RequestConditions;
use crate::control::wire::{LocateReport, ReplicaReport};
use crate::interfaces::http::ContentReader;

/// A path in a volume.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileAddress {
    /// The volume.
    pub volume: VolumeName,
    /// The path from the volume's root.
    pub path: VolumePath,
}

/// The bytes behind a path or an id.
pub enum StoredContent {
    /// Content in memory.
    Buffered(Bytes),
    /// Content that is read, and perhaps fetched, step by step.
    Streamed(Box<dyn ContentReader>),
}

impl std::fmt::Debug for StoredContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoredContent").finish_non_exhaustive()
    }
}

/// The result of reading a path.
#[derive(Debug)]
pub enum PathContents {
    /// A file, or the target of a symbolic link.
    File {
        /// The type, size and version of the file.
        description: EntryDescription,
        /// The version of the volume that was read.
        version: Option<String>,
        /// The content.
        content: StoredContent,
    },
    /// A page of a directory.
    Directory(ListingPage),
}

/// A request body that has arrived completely.
#[derive(Debug)]
pub enum ReceivedBody {
    /// A short body.
    Buffered(Vec<u8>),
    /// A file from [`ContentStore::create_upload`] with its length. The file has no writers.
    Spooled(TempPath, u64),
}

/// A requested change of a path.
#[derive(Debug)]
pub enum FileChange {
    /// Creates or replaces a file.
    Write(ReceivedBody),
    /// Creates a directory, or for the root a volume.
    MakeDirectory,
    /// Deletes a file or directory.
    Delete {
        /// Delete everything below a directory too.
        is_recursive: bool,
    },
    /// Moves or copies a file or directory.
    Transfer {
        /// The new path.
        to: VolumePath,
        /// Whether the source stays.
        is_copy: bool,
        /// Whether a file may replace a file at `to`.
        overwrites: bool,
    },
}

/// A write that awaits approval.
#[derive(Clone, Copy, Debug)]
pub enum ProposedWrite<'a> {
    /// A change of a path.
    File(&'a VolumePath, &'a FileChange),
    /// The storing of an object, or without a body its deletion.
    Object(Option<Cid>, Option<&'a ReceivedBody>),
}

/// A change that is durable on this node, and how far the change has spread.
#[derive(Debug)]
pub struct WriteReceipt {
    /// Whether the written path or id is new.
    pub is_created: bool,
    /// The tag of the written entry, or the id of the written object.
    pub etag: Option<String>,
    /// The version of the volume after the change.
    pub version: Option<String>,
    /// The nodes that have confirmed.
    pub replicas: ReplicaReport,
    /// The time spent waiting for other nodes.
    pub waited: Duration,
}

/// A connection to the leader of a path.
pub trait LeaderStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> LeaderStream for T {}

/// The node's files and objects. The gateway has checked each address against the grant.
#[async_trait]
pub trait ContentStore: Send + Sync + 'static {
    /// Returns this node's id.
    fn node_id(&self) -> NodeId;

    /// Returns the volume for a request that names none.
    fn default_volume(&self) -> VolumeName;

    /// Connects to the leader of a key. Returns `None` if this node is to answer.
    async fn connect_to_leader(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        key: &[u8],
    ) -> Option<Box<dyn LeaderStream>>;

    /// Refuses a write that cannot succeed, before its body is read.
    ///
    /// # Errors
    /// Fails if the node takes no writes, or the level exceeds the cell.
    fn check_write(&self, demand: ConsistencyDemand) -> ApiResult<()>;

    /// Lets the node's `--before-accept` command refuse a write.
    async fn approve(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        write: ProposedWrite<'_>,
    ) -> ApiResult<()>;

    /// Creates a file for a request body, on the disk of the volume.
    async fn create_upload(&self, volume: &VolumeName) -> ApiResult<NamedTempFile>;

    /// Brings the newest version of a path here, or with `None` the list of objects.
    async fn catch_up(
        &self,
        address: Option<&FileAddress>,
        demand: ConsistencyDemand,
    ) -> ApiResult<ReplicaReport>;

    /// Reads a file or lists a directory, in the present or at the time or version `at`.
    async fn read(
        &self,
        grant: &AccessGrant,
        address: &FileAddress,
        at: Option<String>,
        query: &ListingQuery,
    ) -> ApiResult<PathContents>;

    /// Fails if a condition of a write does not hold now.
    async fn check_conditions(
        &self,
        address: &FileAddress,
        conditions: &RequestConditions,
    ) -> ApiResult<()>;

    /// Commits a change, and waits for the level or its timeout.
    async fn change(
        &self,
        grant: &AccessGrant,
        address: &FileAddress,
        change: (FileChange, RequestConditions),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt>;

    /// Returns the owner of a path and the version on each member.
    async fn locate(&self, grant: &AccessGrant, address: &FileAddress) -> ApiResult<LocateReport>;

    /// Opens content by id, and asks the members if this node lacks the content.
    async fn read_object(
        &self,
        grant: &AccessGrant,
        volume: &VolumeName,
        id: Cid,
    ) -> ApiResult<StoredContent>;

    /// Lists added objects. The names are their ids.
    async fn list_objects(
        &self,
        volume: &VolumeName,
        query: &ListingQuery,
    ) -> ApiResult<ListingPage>;

    /// Stores an object, unless its id differs from `expected`.
    async fn write_object(
        &self,
        volume: &VolumeName,
        object: (ReceivedBody, Option<Cid>),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt>;

    /// Deletes an object on all nodes.
    async fn delete_object(
        &self,
        volume: &VolumeName,
        id: Cid,
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt>;
}
