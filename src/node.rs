//! The daemon, which connects the modules of the crate.
//!
//! Wires volumes to peers, git, HTTP, the control socket and mounts. Owns startup, supervision and
//! the shutdown order: detach mounts, commit journals, notify peers.
//!
//! Invariant: a commit is announced only after the commit is durable locally. Threads: a tokio
//! runtime for sockets and child processes, a thread per volume, and the FUSE workers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::base::id::{NodeId, VolumeName};
use crate::config::Options;
use crate::control::failure::{Answer, Failure};
use crate::doors::git::repo;
use crate::fuse::Mount;
use crate::history::History;
use crate::peers::{NodeKey, Peers};
use crate::replicator::HeadNotice;
use crate::volume::attribute_scan::AttributeScanner;
use crate::volume::view::HeadInfo;
use crate::volume::{Identity, Outlet, Volume};

mod address;
mod answers;
mod attribute_warnings;
mod copies;
mod fetch;
mod fetching;
mod git_host;
mod history;
mod join;
mod join_target;
mod keep;
mod leave;
mod lfs_host;
mod mounts;
mod objects;
mod peer_lag;
mod reconnect;
mod replicate;
mod request_wire;
mod restart;
mod serve;
mod shelf;
mod start;
mod tokens;
pub mod transfer;
mod volumes;
mod whereabouts;

pub use start::run;

/// Maximum number of volumes per node, so a peer cannot fill the disk with empty volumes.
const VOLUMES_MAX: usize = 1024;

/// Files above this size in bytes are split into chunks, and the chunks are transferred separately.
const LARGE_ABOVE: u64 = 4 << 20;

/// The running node.
pub(crate) struct NodeInner {
    options: Options,
    key: NodeKey,
    peers: OnceLock<Arc<Peers>>,
    volumes: RwLock<BTreeMap<VolumeName, Arc<Volume>>>,
    /// Held while opening a volume, to avoid opening a volume twice.
    opening: Mutex<()>,
    /// Why volumes on disk could not be opened.
    open_failures: Mutex<BTreeMap<VolumeName, String>>,
    mounts: Mutex<Vec<Mount>>,
    next_mount: AtomicU64,
    core: mpsc::Sender<replicate::Message>,
    tokens: tokens::Tokens,
    behind: Mutex<BTreeMap<VolumeName, usize>>,
    /// The running fetch of git objects, per volume.
    fetches: Mutex<BTreeMap<VolumeName, Arc<fetching::Fetching>>>,
    /// Uploads and downloads of large-file content.
    transfers: transfer::Transfers,
    /// Volumes waiting for a scan of large files.
    looks: keep::Looks,
    /// The large files to retain locally, per volume.
    desks: keep::desk::Desks,
    /// The node's tags, used by `--keep tagged`.
    tags: keep::tags::Tags,
    /// Wakes the eviction task when a file is no longer wanted.
    tidying: tokio::sync::Notify,
    /// Promises made to peers, and local attempts to drop a copy.
    copies: copies::Promises,
    skews: Mutex<BTreeMap<NodeId, i64>>,
    /// Large-file indexes per volume, opened on first use.
    shelves: Mutex<BTreeMap<VolumeName, Arc<shelf::Shelf>>>,
    /// History caches per volume.
    histories: Mutex<BTreeMap<VolumeName, History>>,
    /// Cached checks of each volume's `.gitattributes` files.
    attribute_scanners: Mutex<BTreeMap<VolumeName, AttributeScanner>>,
    /// Stops the task that retries the addresses of `--join` when it is replaced.
    reconnecting: Mutex<Option<DropGuard>>,
    /// State inherited from the previous process after a restart.
    before: restart::Before,
    /// The prepared restart, if any.
    next: Mutex<Option<restart::Next>>,
    /// Set while the node leaves the cell. New writes are refused.
    leaving: AtomicBool,
    stop: CancellationToken,
    me: std::sync::Weak<Self>,
}

impl std::fmt::Debug for NodeInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeInner").finish_non_exhaustive()
    }
}

/// Forwards a volume's commits to the replicator.
struct ToCore {
    core: mpsc::Sender<replicate::Message>,
}

impl Outlet for ToCore {
    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        let m = replicate::Message::Committed(volume.clone(), head.clone(), pack);
        if self.core.blocking_send(m).is_err() {
            tracing::debug!("commit not announced: the replicator has stopped");
        }
    }
}

impl NodeInner {
    fn state(&self) -> &Path {
        &self.options.state
    }

    fn volumes_dir(&self) -> PathBuf {
        self.options.state.join("volumes")
    }

    fn id(&self) -> NodeId {
        self.key.node()
    }

    fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.get()
    }

    /// Returns the open volume with the given name.
    fn volume(&self, name: &VolumeName) -> Option<Arc<Volume>> {
        let v = self.volumes.read().unwrap_or_else(PoisonError::into_inner);
        v.get(name).cloned()
    }

    fn all_volumes(&self) -> Vec<Arc<Volume>> {
        let v = self.volumes.read().unwrap_or_else(PoisonError::into_inner);
        v.values().cloned().collect()
    }

    /// Locks the table of running fetches.
    fn fetches(&self) -> MutexGuard<'_, BTreeMap<VolumeName, Arc<fetching::Fetching>>> {
        self.fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a volume, creating the volume if necessary. Blocking.
    fn try_open_volume(&self, name: &VolumeName) -> Answer<Arc<Volume>> {
        let _one = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(v) = self.volume(name) {
            return Ok(v);
        }
        if self.all_volumes().len() >= VOLUMES_MAX {
            return Err(Failure::failed(format!(
                "this node has reached the limit of {VOLUMES_MAX} volumes"
            )));
        }
        let who = Identity {
            node: self.id(),
            name: self.options.name.clone(),
        };
        let outlet = Arc::new(ToCore {
            core: self.core.clone(),
        });
        let dir = self.volumes_dir().join(name.as_str());
        repo::sweep(&dir.join("git")).map_err(Failure::failed)?;
        let open = match self.before.has(name) {
            true => Volume::open_handed,
            false => Volume::open_with,
        };
        let v = open(&dir, name.clone(), who, outlet, LARGE_ABOVE)
            .map_err(|e| Failure::failed(format!("volume {name} cannot be opened: {e}")))?;
        v.set_supply(Arc::new(keep::FromPeers {
            node: self.me.clone(),
            volume: name.clone(),
            transfers: self.transfers.clone(),
        }));
        let exe = std::env::current_exe().map_err(Failure::failed)?;
        if let Err(e) = repo::configure(v.repo().path(), &exe) {
            // A later attempt must not find this thread still writing the journal.
            v.stop().map_err(Failure::failed)?;
            return Err(Failure::failed(format!(
                "volume {name} cannot be opened: {e}"
            )));
        }
        let mut all = self.volumes.write().unwrap_or_else(PoisonError::into_inner);
        all.insert(name.clone(), v.clone());
        drop(all);
        self.looks.ask(name);
        let notices = self.load_notices(name);
        let m = replicate::Message::Opened(name.clone(), notices);
        if self.core.blocking_send(m).is_err() {
            tracing::debug!("volume not registered: the replicator has stopped");
        }
        Ok(v)
    }

    /// Returns a volume's large-file index, opening the index on first use. Blocking.
    fn shelf(&self, volume: &Arc<Volume>) -> Result<Arc<shelf::Shelf>, shelf::ShelfError> {
        let mut all = self.shelves.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(s) = all.get(volume.name()) {
            return Ok(s.clone());
        }
        let s = Arc::new(shelf::Shelf::open(volume.clone())?);
        all.insert(volume.name().clone(), s.clone());
        Ok(s)
    }

    fn notices_path(&self, name: &VolumeName) -> PathBuf {
        self.volumes_dir().join(name.as_str()).join("notices")
    }

    /// Loads the head announcements saved by the last run. The node relays them while the authors
    /// are offline.
    fn load_notices(&self, name: &VolumeName) -> Vec<HeadNotice> {
        let bytes = std::fs::read(self.notices_path(name)).unwrap_or_default();
        postcard::from_bytes(&bytes).unwrap_or_default()
    }

    /// Saves head announcements without fsync. A lost announcement is received again, or a cover
    /// commit replaces the head (`replicator::cover`).
    fn save_notices(&self, name: &VolumeName, heads: &Vec<HeadNotice>) {
        let saved = postcard::to_stdvec(heads)
            .map_err(std::io::Error::other)
            .and_then(|b| {
                let path = self.notices_path(name);
                let tmp = path.with_extension("new");
                std::fs::write(&tmp, b)?;
                std::fs::rename(tmp, path)
            });
        if let Err(e) = saved {
            tracing::warn!(volume = %name, error = %e, "cannot save head announcements");
        }
    }

    /// Runs blocking work off the async threads.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Answer<T> + Send + 'static,
    ) -> Answer<T> {
        let me = self
            .me
            .upgrade()
            .ok_or_else(|| Failure::failed("the node is shutting down"))?;
        tokio::task::spawn_blocking(move || work(&me))
            .await
            .map_err(|e| Failure::bug(format!("a task died: {e}")))?
    }

    fn mount_number(&self) -> u64 {
        self.next_mount.fetch_add(1, Ordering::Relaxed)
    }
}
