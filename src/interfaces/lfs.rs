//! The git-lfs gateway: serves large files to unmodified git-lfs.
//!
//! `/VOLUME.git/info/lfs` implements the batch API, basic transfers with ranges and verification,
//! and file locks. Unrelated requests go to a fallback gateway. The node stores the content
//! ([`LfsHost`]). The gateway stores locks in a file per volume, without replication.
//! The voters keep those of ordered paths.
//!
//! Invariants: the host receives only complete, hash-verified objects, and failed uploads leave no
//! files. Lock changes are durable before the response. A request holds at most a few
//! buffers or a small JSON body in memory. Transfers are limited in number and abort when the
//! client stalls.

mod backend;
mod batch;
mod call;
mod locking;
mod locks;
mod ordered;
mod route;
mod transfer;
mod volume_state;
mod wire;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::batch::fuzzing;

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tempfile::TempPath;
use tokio::sync::{Mutex, Semaphore};

pub use self::backend::LfsBackend;
pub use self::ordered::OrderedLfsLocks;
use cellfs_base::access::AccessGrant;
use cellfs_base::content::ContentReader;
use cellfs_base::id::{InvalidId, VolumeName};
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_storage::chunk::Sha256;

use crate::git::MissingVolume;
use crate::http::{HttpGateway, HttpPeer, ResponseBody};

/// Maximum number of concurrent uploads. Further uploads wait.
pub const UPLOADS_MAX: usize = 16;
/// Maximum number of concurrent downloads. Further downloads wait.
const DOWNLOADS_MAX: usize = 64;
/// Maximum number of objects per batch request. git-lfs sends 100.
pub const BATCH_OBJECTS_MAX: usize = 1_000;
/// Maximum size of a JSON request body.
pub const JSON_BYTES_MAX: usize = 1 << 20;
/// Largest object.
const OBJECT_BYTES_MAX: u64 = cellfs_files::CONTENT_BYTES_MAX;
/// Maximum number of locks per volume.
const LOCKS_MAX: usize = 10_000;
/// Maximum length of a locked path.
const LOCK_PATH_BYTES_MAX: usize = 4096;
/// Maximum number of locks per response.
const LOCKS_LISTED_MAX: usize = 1_000;

/// Timeout for a free transfer slot and for reading a JSON body.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of a transfer buffer.
const BUFFER_BYTES: usize = 64 << 10;

/// The id of the empty object, which is always available without being stored.
const EMPTY_ID: Sha256 = Sha256([
    0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24,
    0x27, 0xae, 0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
]);

/// Parses an object id. The error quotes only the start of a long text.
fn parse_id(text: &str) -> Result<Sha256, InvalidId> {
    text.chars().take(80).collect::<String>().parse()
}

/// The result of an operation of the host.
pub type LfsResult<T> = Result<T, LfsRefusal>;

/// The evidence that an object needs to count as present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PresenceCheck {
    /// The index lists the object.
    Indexed,
    /// The SHA-256 of the whole content was verified. Uploads need this proof because the client
    /// skips present objects.
    Verified,
}

/// The local availability of an object, with the length if known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LfsPresence {
    /// Stored completely.
    Complete(u64),
    /// Known, but not stored completely.
    Partial(u64),
    /// Not stored completely, but possibly available from connected nodes.
    Fetchable(u64),
    /// Unknown.
    Absent,
}

/// Error from an [`LfsHost`] operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LfsRefusal {
    /// There is no such volume.
    #[error("there is no volume {0}")]
    NotFound(VolumeName),
    /// The object is not stored locally.
    #[error("object {0} is not on this node")]
    Absent(Sha256),
    /// The object is stored only partially.
    #[error("not all of object {0} is on this node")]
    Partial(Sha256),
    /// The uploaded content does not match the object id.
    #[error("the uploaded bytes are not those of object {0}")]
    HashMismatch(Sha256),
    /// The upload would bring purged content back.
    #[error(
        "object {0} was purged from this volume; clone again instead of pushing from an older clone"
    )]
    Purged(Sha256),
    /// The disk is full.
    #[error("the disk of this node is full")]
    Full,
    /// The upload does not fit into the quota of the volume.
    #[error("{0}")]
    OverQuota(String),
    /// A temporary failure. The client should retry.
    #[error("{0}")]
    Busy(String),
    /// The node failed.
    #[error("{0}")]
    Failed(String),
}

/// The content behind the git-lfs gateway. The tests of the protocol use plain files.
pub trait LfsHost: Send + Sync + 'static {
    /// Returns the permissions of `token`, as for git. Must compare in constant time or by hash.
    fn access(&self, token: &str) -> Option<AccessGrant>;

    /// Returns the id of the volume that a client has named. All other methods take ids.
    fn volume_id(&self, name: VolumeName) -> VolumeName {
        name
    }

    /// Returns the gateway's private directory for a volume, on the same file system as the
    /// objects. An upload creates a missing volume, because git-lfs uploads before git pushes.
    fn dir<'a>(
        &'a self,
        volume: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, LfsResult<PathBuf>>;

    /// Returns the volume's git-lfs directory on the disk of its content, if that is another disk.
    fn content_dir(&self, _volume: &VolumeName) -> Option<PathBuf> {
        None
    }

    /// Fails if an upload of this size would exceed the volume's quota.
    fn check_room<'a>(
        &'a self,
        _volume: &'a VolumeName,
        _size: u64,
    ) -> BoxFuture<'a, LfsResult<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Returns the availability of `ids`, in order.
    fn presence<'a>(
        &'a self,
        volume: &'a VolumeName,
        ids: Vec<Sha256>,
        check: PresenceCheck,
    ) -> BoxFuture<'a, LfsResult<Vec<LfsPresence>>>;

    /// Like [`LfsHost::presence`], for a download: an object that clones must not reveal is absent,
    /// and an object that only other nodes know is fetchable.
    fn downloadable<'a>(
        &'a self,
        volume: &'a VolumeName,
        ids: Vec<Sha256>,
    ) -> BoxFuture<'a, LfsResult<Vec<LfsPresence>>>;

    /// Opens an object for reading.
    fn open<'a>(
        &'a self,
        volume: &'a VolumeName,
        id: Sha256,
    ) -> BoxFuture<'a, LfsResult<Box<dyn ContentReader>>>;

    /// Durably stores `file` as the object `id`. The file lies under [`LfsHost::dir`], matches the
    /// hash and has no writers.
    fn store_upload<'a>(
        &'a self,
        volume: &'a VolumeName,
        id: Sha256,
        file: TempPath,
    ) -> BoxFuture<'a, LfsResult<()>>;

    /// Returns the locks that the voters keep for a volume's ordered directories, if it has any.
    fn ordered_locks(&self, _volume: &VolumeName) -> Option<OrderedLfsLocks> {
        None
    }

    /// Returns the room that uploads may take on the disk, if that has a limit.
    fn find_disk_room(&self, _volume: &VolumeName) -> Option<IncomingRoom> {
        None
    }
}

/// The git-lfs gateway of a node.
pub struct LfsGateway {
    host: Arc<dyn LfsHost>,
    /// Handles requests outside the git-lfs API.
    fallback: Arc<dyn HttpGateway>,
    uploads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    volumes: Mutex<HashMap<VolumeName, Arc<volume_state::LfsVolumeState>>>,
}

impl fmt::Debug for LfsGateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LfsGateway").finish_non_exhaustive()
    }
}

impl LfsGateway {
    /// Creates a gateway forwarding unrelated requests to `fallback`.
    #[must_use]
    pub fn new(fallback: Arc<dyn HttpGateway>, host: Arc<dyn LfsHost>) -> Self {
        Self {
            host,
            fallback,
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX)),
            downloads: Arc::new(Semaphore::new(DOWNLOADS_MAX)),
            volumes: Mutex::default(),
        }
    }
}

impl HttpGateway for LfsGateway {
    fn call(
        &self,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            if route::is_lfs(request.uri().path()) {
                route::serve(self, request, peer)
                    .await
                    .unwrap_or_else(|refusal| *refusal)
            } else {
                self.fallback.call(request, peer).await
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_64_lowercase_hex_digits() {
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(EMPTY_ID.to_string(), empty);
        assert_eq!(parse_id(empty).ok(), Some(EMPTY_ID));
        for bad in [
            "",
            "..",
            "../../../../etc/passwd",
            &empty.to_uppercase(),
            &empty[1..],
            &format!("{empty}0"),
            &format!("{}/", &empty[1..]),
            &format!("{}é", &empty[2..]),
        ] {
            assert!(parse_id(bad).is_err(), "{bad}");
        }
    }
}
