//! What the seven steps ask of the rest of the node. Nothing here checks the client.
//!
//! [`super::store`] is the node's implementation. The tests of the steps use one that records calls.

use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::LeaseId;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_cell::approval::WriteProposal;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_replication::levels::reports::{LocateReport, ReplicaReport};
use cellfs_volume::fs::by_path::{PathChange, PathStatus};
use futures::future::BoxFuture;
use tempfile::NamedTempFile;

use super::call::FilesCall;
use super::error::FilesResult;
use super::link::{ForwardOutcome, ForwardedGrant};
use super::operation::{FilesSubject, PathContents, ReadTarget, WriteOperation, WriteReceipt};
use super::path_levels::LevelWatch;
use super::upload::ReceivedBody;
use super::upload::UploadRoom;

pub(super) trait FilesBackend: Send + Sync {
    /// Returns what a token permits, or `None` if the token is not valid. Does not block.
    fn authorize(&self, token: &str) -> Option<AccessGrant>;

    /// Returns whether a member may write, and thus pass on the writes of its clients.
    fn may_write(&self, member: NodeId) -> bool;

    /// Lists the volumes on this node.
    fn list_volumes(&self) -> Vec<VolumeName>;

    /// Waits briefly until the node has received a volume, or with `None` the list of volumes.
    fn await_receipt<'a>(
        &'a self,
        _volume: Option<&'a VolumeName>,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Returns the id of the volume for requests that name none, if the backend has a better one than the node's setting.
    fn default_volume_id(&self) -> Option<VolumeName> {
        None
    }

    /// Returns the id of the volume that has a name.
    fn volume_id(&self, name: VolumeName) -> VolumeName {
        name
    }

    /// Returns the name of the volume that has an id.
    fn volume_name(&self, id: &VolumeName) -> VolumeName {
        id.clone()
    }

    /// Returns the lease of the ordered directory that a path lies in, or is. Does not block.
    fn lease_at(&self, _volume: &VolumeName, _path: &VolumePath) -> Option<LeaseId> {
        None
    }

    /// Brings the accepted state of an ordered directory here. Returns `false` if the node lacks the volume.
    fn prepare_ordered_read<'a>(
        &'a self,
        _volume: &'a VolumeName,
        _lease: LeaseId,
    ) -> BoxFuture<'a, FilesResult<bool>> {
        Box::pin(async move { Ok(false) })
    }

    /// Lists the other members that should serve a write in an ordered directory, the best one first.
    fn list_writers<'a>(
        &'a self,
        _volume: &'a VolumeName,
        _lease: LeaseId,
    ) -> BoxFuture<'a, FilesResult<Vec<NodeId>>> {
        Box::pin(async move { Ok(Vec::new()) })
    }

    /// Notes that the member which was taken for the holder of a lease has failed a write.
    fn doubt_holder(&self, _lease: LeaseId) {}

    /// Notes the present state of a volume, if this node has the volume.
    fn watch_levels(&self, _volume: &VolumeName) -> Option<LevelWatch> {
        None
    }

    /// Fails if the node takes no writes, or the level exceeds the cell.
    fn check_write(&self, level: ConsistencyLevel) -> FilesResult<()>;

    /// Brings the newest version of a path here, or the list of objects.
    fn catch_up<'a>(
        &'a self,
        volume: &'a VolumeName,
        subject: FilesSubject<'a>,
        demand: ConsistencyDemand,
    ) -> BoxFuture<'a, FilesResult<ReplicaReport>>;

    /// Counts the members that have all bytes of an object. Stops at `enough`.
    fn count_object_copies<'a>(
        &'a self,
        _volume: &'a VolumeName,
        _sha256: [u8; 32],
        enough: usize,
    ) -> BoxFuture<'a, usize> {
        Box::pin(async move { enough })
    }

    /// Fails if the write of a file among the changes cannot succeed now.
    fn check_conditions<'a>(
        &'a self,
        volume: &'a VolumeName,
        all: &'a [PathChange],
    ) -> BoxFuture<'a, FilesResult<()>>;

    /// Returns how much content an operation may bring. Fails if it would change a protected file.
    fn measure_room<'a>(
        &'a self,
        _volume: &'a VolumeName,
        _changes: &'a [PathChange],
        _stated_len: Option<u64>,
    ) -> BoxFuture<'a, FilesResult<UploadRoom>> {
        Box::pin(async move { Ok(UploadRoom::default()) })
    }

    /// Returns the room that uploads may take on the disk, if that has a limit.
    fn find_disk_room(&self, _volume: &VolumeName) -> Option<IncomingRoom> {
        None
    }

    /// Creates a file for long content, on the disk of the volume.
    fn create_upload<'a>(
        &'a self,
        volume: &'a VolumeName,
    ) -> BoxFuture<'a, FilesResult<NamedTempFile>>;

    /// Lets the `--before-accept` command refuse a change.
    fn approve<'a>(
        &'a self,
        change: WriteProposal,
        body: Option<&'a ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<()>>;

    /// Returns the members that store a volume, one of which leads each key.
    fn hosts(&self, volume: &VolumeName) -> Vec<NodeId>;

    /// Returns whether this node is neither stopping nor far behind the other hosts.
    fn is_fit_to_lead(&self, volume: &VolumeName) -> bool;

    /// Brings the newest version of a path here from all reachable hosts, or the list of objects.
    fn catch_up_as_leader<'a>(
        &'a self,
        volume: &'a VolumeName,
        subject: FilesSubject<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, FilesResult<()>>;

    /// Asks a member, which may be this node, to lead.
    fn offer<'a>(
        &'a self,
        member: NodeId,
        grant: &'a ForwardedGrant,
    ) -> BoxFuture<'a, ForwardOutcome>;

    fn stat<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        path: VolumePath,
        at: Option<String>,
    ) -> BoxFuture<'a, FilesResult<PathStatus>>;

    fn read<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        target: ReadTarget,
    ) -> BoxFuture<'a, FilesResult<PathContents>>;

    fn locate<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        path: VolumePath,
    ) -> BoxFuture<'a, FilesResult<LocateReport>>;

    /// Judges the conditions, applies the operation and waits for the level. Each change has a body,
    /// which is empty unless the change has content. At `leader`, the node first takes the turn.
    fn write<'a>(
        &'a self,
        grant: &'a AccessGrant,
        call: &'a FilesCall,
        operation: WriteOperation,
        bodies: Vec<ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<WriteReceipt>>;
}
