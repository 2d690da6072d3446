//! The git gateway: serves volumes to unmodified git over smart HTTP.
//!
//! `git upload-pack` and `git receive-pack` speak the protocol, while the node controls visibility
//! and ref updates through [`GitHost`]. For a push, git quarantines the objects, checks
//! connectivity and runs the `proc-receive` hook. The hook calls the node over `hook.sock`, and
//! [`GitHost::push`] updates the refs. The hooks of a disconnected push are refused.
//!
//! Invariants: no pack is buffered whole, each kind of request runs at most [`CHILDREN_MAX`] git
//! processes, and a disconnect terminates the client's git processes.

mod backend;
mod body;
mod child;
pub mod hook;
mod hook_server;
mod notice;
pub(crate) mod pkt;
mod push_refs;
mod screen;
mod service;
mod session;
mod slots;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Request, Response};

pub use self::backend::GitBackend;
pub use self::screen::{FetchVerdict, UploadPackRequest};
use cellfs_base::access::AccessGrant;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_cell::volumes::incoming_room::IncomingRoom;

use self::slots::ProcessPool;
use crate::http::{HttpGateway, HttpPeer, ResponseBody};
pub use cellfs_base::ref_update::{FetchReport, PushAdvertisement, RequestedRefUpdate};
use cellfs_cell::volumes::git_setup;

/// What a host does about a volume that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingVolume {
    /// Creates the volume.
    Create,
    /// Refuses the request.
    Refuse,
}

/// The most git processes for each of ref listings, fetches and pushes; further requests wait.
pub const CHILDREN_MAX: usize = 32;

/// The result of an operation of the host.
pub type GitResult<T> = Result<T, GitRefusal>;

/// Why a volume is not served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GitRefusal {
    /// There is no such volume.
    #[error("there is no volume {0}")]
    NotFound(VolumeName),
    /// Only other nodes store the volume.
    #[error("volume {volume} is not on this node, but on {}", hosts.join(", "))]
    Elsewhere {
        /// The volume.
        volume: VolumeName,
        /// The names of the nodes that store it.
        hosts: Vec<String>,
        /// Whether a push is refused too, instead of giving this node a copy.
        is_private: bool,
    },
    /// A temporary failure. The client should retry.
    #[error("{0}")]
    Busy(String),
    /// The node failed.
    #[error("{0}")]
    Failed(String),
}

/// The host's terms for one push.
#[derive(Clone, Debug, Default)]
pub struct PushAdmission {
    /// Lives as long as git and its hooks run.
    pub guard: Option<Arc<dyn std::fmt::Debug + Send + Sync>>,
    /// Whether the repository takes the oldest commits of a shallow clone without their parents.
    pub accepts_shallow: bool,
    /// The room that the push may take on the disk, if that has a limit.
    pub room: Option<IncomingRoom>,
}

/// What has become of a push.
#[derive(Clone, Debug, Default)]
pub struct PushOutcome {
    /// A result for each update, in order.
    pub verdicts: Vec<Result<(), String>>,
    /// What the client is to show although the updates are accepted, in a line each.
    pub warnings: Vec<String>,
}

/// The volumes behind the git gateway. The tests of the protocol use plain repositories.
pub trait GitHost: Send + Sync + 'static {
    /// Returns the permissions of `token`. Must compare in constant time or by hash.
    fn access(&self, token: &str) -> Option<AccessGrant>;

    /// Returns the id of the volume that a client has named. All other methods take ids.
    fn volume_id(&self, name: VolumeName) -> VolumeName {
        name
    }

    /// Returns the path of the volume's repository, as set up by [`git_setup::create`]. Peers
    /// need not learn of a new volume before the first push.
    fn repo<'a>(
        &'a self,
        volume: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, GitResult<PathBuf>>;

    /// Fixes the current view with a checkpoint commit and points the default branch at the view.
    /// Called before listing refs for a fetch.
    fn publish_main<'a>(&'a self, volume: &'a VolumeName) -> BoxFuture<'a, GitResult<()>>;

    /// Checks the objects that a fetch names.
    fn screen_fetch<'a>(
        &'a self,
        volume: &'a VolumeName,
        fetch: UploadPackRequest,
    ) -> BoxFuture<'a, GitResult<FetchVerdict>>;

    /// Called before refs are listed for a client that pushes. `None` leaves git's list as it is.
    fn advertise_for_push<'a>(
        &'a self,
        volume: &'a VolumeName,
    ) -> BoxFuture<'a, GitResult<Option<PushAdvertisement>>>;

    /// Called before a client with write access receives a pack.
    fn note_fetch<'a>(&'a self, volume: &'a VolumeName, fetch: FetchReport) -> BoxFuture<'a, ()>;

    /// Called before git receives a push. `shallow` lists the commits at which the client's own
    /// history ends.
    fn begin_push<'a>(
        &'a self,
        volume: &'a VolumeName,
        shallow: Vec<Oid>,
    ) -> BoxFuture<'a, GitResult<PushAdmission>>;

    /// Checks a push while the objects are in quarantine and not yet readable. A refusal leaves no
    /// objects behind. `quarantine` is their directory, unless the push brings no objects.
    fn precheck_push<'a>(
        &'a self,
        volume: &'a VolumeName,
        grant: &'a AccessGrant,
        updates: &'a [RequestedRefUpdate],
        quarantine: Option<&'a Path>,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Accepts or rejects the updates and moves the refs; git itself moves no ref. The objects are
    /// already in the repository, connected and durable (including the `objects/pack` directory).
    /// With `atomic`, any rejection rejects the whole push.
    fn push<'a>(
        &'a self,
        volume: &'a VolumeName,
        grant: &'a AccessGrant,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> BoxFuture<'a, PushOutcome>;
}

/// The git gateway of a node.
pub struct GitGateway {
    host: Arc<dyn GitHost>,
    listings: ProcessPool,
    fetches: ProcessPool,
    pushes: ProcessPool,
    sessions: Arc<session::PushSessions>,
    /// The directory of the hooks and of `hook.sock`.
    hook_dir: PathBuf,
    /// An empty repository, advertised to clients pushing to a new volume.
    empty: PathBuf,
    _hooks: tokio_util::task::AbortOnDropHandle<()>,
}

cellfs_base::opaque_debug!(GitGateway);

impl GitGateway {
    /// Starts the gateway, keeping the hooks, their socket and an empty repository in `dir`. `cellfs` is
    /// the executable run by the hooks. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if `dir` is unusable.
    pub fn open(host: Arc<dyn GitHost>, dir: &Path, cellfs: &Path) -> io::Result<Self> {
        // Hooks run in a different working directory.
        let dir = std::path::absolute(dir)?;
        let cellfs = std::path::absolute(cellfs)?;
        std::fs::create_dir_all(&dir)?;
        let empty = dir.join("empty.git");
        git_setup::create_empty(&empty, &cellfs).map_err(io::Error::other)?;
        git_setup::link_hooks(&dir, &cellfs)?;
        let sessions = Arc::default();
        let hooks = hook_server::start(&dir, Arc::clone(&host), Arc::clone(&sessions))?;
        Ok(Self {
            host,
            listings: ProcessPool::new("ref listings"),
            fetches: ProcessPool::new("fetches"),
            pushes: ProcessPool::new("pushes"),
            sessions,
            hook_dir: dir,
            empty,
            _hooks: hooks,
        })
    }
}

impl HttpGateway for GitGateway {
    fn call(
        &self,
        request: Request<Incoming>,
        _peer: HttpPeer,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            service::serve(self, request)
                .await
                .unwrap_or_else(|refusal| *refusal)
        })
    }
}
