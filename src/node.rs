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
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};

use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, VolumeName};
use crate::base::limit::LARGE_FILE_THRESHOLD;
use crate::base::sync::{lock, read_lock, write_lock};
use crate::control::failure::{CommandError, CommandResult};
use crate::interfaces::fuse::FuseMount;
use crate::model::history::VolumeHistory;
use crate::network::peers::{NodeKey, PeerNetwork};
use crate::network::replicator::HeadAnnouncement;
use crate::network::transfer;
use crate::services::volumes::git_setup;
use crate::volume::attribute_scan::AttributeScanner;
use crate::volume::preview_table::FilePreview;
use crate::volume::view::HeadInfo;
use crate::volume::{AuthorIdentity, CommitListener, Volume};

mod address;
mod api_host;
mod attribute_warnings;
mod before_accept;
mod chunk_reads;
mod copies;
mod events;
mod fetch;
mod fetching;
mod forward;
mod git_host;
mod gossip_commands;
mod handlers;
mod health;
mod history;
mod inventory;
mod join;
mod join_target;
mod keep;
mod key_values;
mod large_file_index;
mod leave;
mod lfs_host;
mod local_paths;
mod locate;
mod member_state;
mod messages;
mod metrics;
mod mirrors;
mod mounts;
mod objects;
mod observer_host;
mod peer_lag;
mod placement;
mod previews;
mod read_only;
mod reconnect;
mod replicas;
mod replicate;
mod request_wire;
mod restart;
mod retention;
mod segments;
mod serve;
mod settings;
mod start;
mod token_commands;
mod tokens;
mod traffic;
mod volume_hosts;
mod volume_log;
mod volumes;

pub use start::run;

/// Maximum number of volumes per node, so a peer cannot fill the disk with empty volumes.
const VOLUMES_MAX: usize = 1024;

/// The running node.
pub(crate) struct NodeInner {
    options: NodeOptions,
    key: NodeKey,
    peers: OnceLock<Arc<PeerNetwork>>,
    volumes: RwLock<BTreeMap<VolumeName, Arc<Volume>>>,
    /// Held while opening a volume, to avoid opening a volume twice.
    opening: Mutex<()>,
    /// Why volumes on disk could not be opened.
    open_failures: Mutex<BTreeMap<VolumeName, String>>,
    mounts: Mutex<Vec<FuseMount>>,
    next_mount: AtomicU64,
    replicator: mpsc::Sender<replicate::ReplicatorMessage>,
    tokens: tokens::AccessTokens,
    settings: settings::SettingsStore,
    behind: Mutex<BTreeMap<VolumeName, usize>>,
    /// The running fetch of git objects, per volume.
    fetches: Mutex<BTreeMap<VolumeName, Arc<fetching::FetchHandle>>>,
    fetch_stalls: traffic::FetchStalls,
    /// Uploads and downloads of large-file content.
    transfers: transfer::TransferService,
    /// Volumes waiting for a scan of large files.
    scans: keep::ScanQueue,
    /// The large files to retain locally, per volume.
    retention: keep::state::RetentionStates,
    /// Deletes the content that has expired under the retention policies.
    expiry: retention::ExpiryService,
    /// The node's tags, used by `--keep tagged`.
    tags: keep::tags::NodeTags,
    /// Wakes the eviction task when a file is no longer wanted.
    eviction_needed: tokio::sync::Notify,
    /// Promises made to peers, and local attempts to drop a copy.
    copies: copies::PromiseService,
    /// Keeps the number of copies of large files and objects.
    placement: placement::PlacementService,
    pack_scrubber: keep::pack_scrub::PackScrubber,
    announced_volumes: volume_hosts::AnnouncedVolumes,
    /// Signalled when commits or large files have arrived from other nodes.
    arrivals: tokio::sync::Notify,
    /// The ids that were added and deleted, on any node.
    objects: objects::catalog::ObjectCatalog,
    object_sync: objects::spread::CatalogSync,
    /// Answers the HTTP requests that other members forward.
    api: OnceLock<std::sync::Weak<crate::interfaces::api::ApiGateway>>,
    /// Small files that HTTP clients have read.
    hot_files: api_host::HotFileCache,
    runtime: tokio::runtime::Handle,
    /// Knows what content exists and who has it, and hands it over when the node goes.
    inventory: inventory::InventoryService,
    events: Arc<events::EventService>,
    messages: messages::MessageService,
    entry_file_lock: key_values::EntryFileLock,
    clock_skews: Mutex<BTreeMap<NodeId, i64>>,
    /// Large-file indexes per volume, opened on first use.
    large_file_indexes: Mutex<BTreeMap<VolumeName, Arc<large_file_index::LargeFileIndex>>>,
    /// History caches per volume.
    histories: Mutex<BTreeMap<VolumeName, VolumeHistory>>,
    /// Cached checks of each volume's `.gitattributes` files.
    attribute_scanners: Mutex<BTreeMap<VolumeName, AttributeScanner>>,
    /// Stops the task that retries the addresses of `--join` when it is replaced.
    reconnecting: Mutex<Option<DropGuard>>,
    /// State inherited from the previous process after a restart.
    inherited: restart::InheritedState,
    /// The prepared restart, if any.
    pending_restart: Mutex<Option<restart::PendingRestart>>,
    /// Whether the node joined with a read-only ticket. Fixed while the node runs.
    is_read_only: bool,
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

/// Forwards a volume's commits to the replicator and the event log.
struct CommitForwarder {
    events: Arc<events::EventService>,
    node: std::sync::Weak<NodeInner>,
    replicator: mpsc::Sender<replicate::ReplicatorMessage>,
}

impl CommitListener for CommitForwarder {
    fn admitted(&self, volume: &VolumeName) {
        self.events.mark_volume(volume);
    }

    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        self.events.mark_volume(volume);
        let m = replicate::ReplicatorMessage::Committed(volume.clone(), head.clone(), pack);
        if self.replicator.blocking_send(m).is_err() {
            tracing::debug!("commit not announced: the replicator has stopped");
        }
    }

    fn gaps_changed(&self) {
        if let Some(node) = self.node.upgrade() {
            node.note_gaps();
        }
    }

    fn wants_previews(&self) -> bool {
        self.node
            .upgrade()
            .is_some_and(|node| node.has_connected_peers())
    }

    fn previewed(&self, volume: &VolumeName, preview: FilePreview) {
        if let Some(node) = self.node.upgrade() {
            node.flood_preview(volume, preview);
        }
    }
}

impl NodeInner {
    fn state_dir(&self) -> &Path {
        &self.options.state
    }

    fn volumes_dir(&self) -> PathBuf {
        self.options.state.join("volumes")
    }

    fn id(&self) -> NodeId {
        self.key.node()
    }

    fn peers(&self) -> Option<&Arc<PeerNetwork>> {
        self.peers.get()
    }

    /// Returns the open volume with the given name.
    fn volume(&self, name: &VolumeName) -> Option<Arc<Volume>> {
        let v = read_lock(&self.volumes);
        v.get(name).cloned()
    }

    fn all_volumes(&self) -> Vec<Arc<Volume>> {
        let v = read_lock(&self.volumes);
        v.values().cloned().collect()
    }

    /// Locks the table of running fetches.
    fn fetches(&self) -> MutexGuard<'_, BTreeMap<VolumeName, Arc<fetching::FetchHandle>>> {
        lock(&self.fetches)
    }

    /// Opens a volume, creating the volume if necessary. Blocking.
    fn try_open_volume(&self, name: &VolumeName) -> CommandResult<Arc<Volume>> {
        let _guard = lock(&self.opening);
        if let Some(v) = self.volume(name) {
            return Ok(v);
        }
        self.check_may_open(name)?;
        if self.all_volumes().len() >= VOLUMES_MAX {
            return Err(CommandError::failed(format!(
                "this node has reached the limit of {VOLUMES_MAX} volumes"
            )));
        }
        let identity = AuthorIdentity {
            node: self.id(),
            name: self.options.name.clone(),
        };
        let listener = Arc::new(CommitForwarder {
            events: self.events.clone(),
            node: self.me.clone(),
            replicator: self.replicator.clone(),
        });
        let dir = self.volumes_dir().join(name.as_str());
        git_setup::sweep(&dir.join("git")).map_err(CommandError::failed)?;
        let open = match self.inherited.take_volume(name) {
            true => Volume::open_after_handover,
            false => Volume::open_with_threshold,
        };
        let v = open(&dir, name.clone(), identity, listener, LARGE_FILE_THRESHOLD)
            .map_err(|e| CommandError::failed(format!("volume {name} cannot be opened: {e}")))?;
        if self.is_read_only {
            v.refuse_commits();
        }
        let read_failed = self.pack_scrubber.read_failed.clone();
        v.repo()
            .on_unreadable_object(move || read_failed.notify_one());
        v.set_fetcher(Arc::new(keep::PeerContentFetcher {
            node: self.me.clone(),
            volume: name.clone(),
            transfers: self.transfers.clone(),
        }));
        v.set_replica_waiter(Arc::new(replicas::confirm::SyncWaiter {
            node: self.me.clone(),
            volume: name.clone(),
            runtime: self.runtime.clone(),
        }));
        let exe = std::env::current_exe().map_err(CommandError::failed)?;
        if let Err(e) = git_setup::configure(v.repo().path(), &exe) {
            // A later attempt must not find this thread still writing the journal.
            v.stop().map_err(CommandError::failed)?;
            return Err(CommandError::failed(format!(
                "volume {name} cannot be opened: {e}"
            )));
        }
        let mut all = write_lock(&self.volumes);
        all.insert(name.clone(), v.clone());
        drop(all);
        self.scans.request(name);
        self.events.mark_volume(name);
        let notices = self.load_announcements(name);
        let m = replicate::ReplicatorMessage::Opened(name.clone(), notices);
        if self.replicator.blocking_send(m).is_err() {
            tracing::debug!("volume not registered: the replicator has stopped");
        }
        Ok(v)
    }

    /// Returns a volume's large-file index, opening the index on first use. Blocking.
    fn large_file_index(
        &self,
        volume: &Arc<Volume>,
    ) -> Result<Arc<large_file_index::LargeFileIndex>, large_file_index::LargeFileIndexError> {
        let mut all = lock(&self.large_file_indexes);
        if let Some(s) = all.get(volume.name()) {
            return Ok(s.clone());
        }
        let s = Arc::new(large_file_index::LargeFileIndex::open(volume.clone())?);
        all.insert(volume.name().clone(), s.clone());
        Ok(s)
    }

    fn announcements_path(&self, name: &VolumeName) -> PathBuf {
        self.volumes_dir().join(name.as_str()).join("notices")
    }

    /// Loads the head announcements saved by the last run. The node relays them while the authors
    /// are offline.
    fn load_announcements(&self, name: &VolumeName) -> Vec<HeadAnnouncement> {
        let bytes = std::fs::read(self.announcements_path(name)).unwrap_or_default();
        postcard::from_bytes(&bytes).unwrap_or_default()
    }

    /// Saves head announcements without fsync. A lost announcement is received again, or a cover
    /// commit replaces the head (`replicator::cover`).
    fn save_announcements(&self, name: &VolumeName, heads: &Vec<HeadAnnouncement>) {
        let saved = postcard::to_stdvec(heads)
            .map_err(std::io::Error::other)
            .and_then(|b| {
                let path = self.announcements_path(name);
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
        work: impl FnOnce(&Self) -> CommandResult<T> + Send + 'static,
    ) -> CommandResult<T> {
        let me = self
            .me
            .upgrade()
            .ok_or_else(|| CommandError::failed("the node is shutting down"))?;
        tokio::task::spawn_blocking(move || work(&me))
            .await
            .map_err(|e| CommandError::bug(format!("a task died: {e}")))?
    }

    fn next_mount_number(&self) -> u64 {
        self.next_mount.fetch_add(1, Ordering::Relaxed)
    }
}
