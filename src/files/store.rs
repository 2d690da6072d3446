//! The node's [`FilesBackend`]: the other services behind the seven steps.
//!
//! [`super::paths`] and [`super::objects`] have the reads and writes themselves. Threads: the
//! runtime, with disk access on blocking threads.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::config::NodeOptions;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::LeaseId;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::interrupt;
use cellfs_base::memory::WorkQueue;
use cellfs_base::path::VolumePath;
use cellfs_cell::approval::{ApprovalService, WriteProposal};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_ordering::OrderingService;
use cellfs_replication::leaders::LeaderService;
use cellfs_replication::levels::LevelService;
use cellfs_replication::levels::reports::{LocateReport, ReplicaReport};
use cellfs_replication::levels::wire::ReplicaClaim;
use cellfs_volume::Volume;
use cellfs_volume::committing::room::claim_disk_room;
use cellfs_volume::fs::by_path::{
    EditQueue, PathChange, PathEdit, PathReader, PathStatus, PathVisibility,
};
use cellfs_volume::ordered::CommitMode;
use futures::future::BoxFuture;
use tempfile::{NamedTempFile, TempPath};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::backend::FilesBackend;
use super::call::FilesCall;
use super::error::{FilesError, FilesResult};
use super::hot_files::{HotFileCache, HotFileKey};
use super::link::{self, ForwardOutcome, ForwardedGrant};
use super::operation::{FilesSubject, PathContents, ReadTarget, WriteOperation, WriteReceipt};
use super::path_levels::{LevelWatch, list_edited_paths};
use super::paths::KnownUpload;
use super::sight::{ClientSight, visibility_of};
use super::upload::ReceivedBody;
use super::upload::UploadRoom;

/// The handles of [`super::Files`]. Only the service can call its methods.
pub(crate) struct FilesStore {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) ordering: Arc<OrderingService>,
    pub(crate) levels: Arc<LevelService>,
    pub(crate) leaders: Arc<LeaderService>,
    pub(crate) approval: Arc<ApprovalService>,
    pub(crate) hot_files: HotFileCache,
    pub(crate) edits: EditQueue,
    pub(crate) queues: FilesQueues,
    /// Held from judging the conditions of an object until the catalog has the change.
    pub(crate) object_changes: tokio::sync::Mutex<()>,
}

/// Limits the blocking threads of clients, and the memory that their work takes.
#[derive(Debug, Default)]
pub(crate) struct FilesQueues {
    /// A read holds a whole file or a page of a listing. It must not wait for writes.
    reads: WorkQueue<64>,
    others: WorkQueue<16>,
}

/// Returns whether an operation only makes the root directory, which creates the volume.
fn creates_volume(operation: &WriteOperation) -> bool {
    let WriteOperation::Paths(changes) = operation else {
        return false;
    };
    matches!(&changes[..], [only] if only.path.is_root() && matches!(only.edit, PathEdit::MakeDirectory(_)))
}

impl FilesStore {
    pub(super) fn check_takes_writes(&self) -> FilesResult<()> {
        if self.options.read_only || self.members.is_read_only {
            return Err(FilesError::ReadOnlyNode);
        }
        if self.members.is_leaving() {
            Err(FilesError::NodeGoing(
                "this node is leaving the cell".into(),
            ))
        } else {
            Ok(())
        }
    }

    pub(super) fn volume(&self, name: &VolumeName) -> FilesResult<Arc<Volume>> {
        // A prune that has failed may wait long, as for room on the disk. The current files do not wait with it.
        let is_served = |volume: &Volume| {
            let remover = &volume.remover;
            remover.has_applied_purges()
                || volume.warnings().has("prune") && remover.is_view_purged()
        };
        if self.volumes.is_awaited(name) {
            return Err(FilesError::NotReceived(self.volumes.name_of(name)));
        }
        match self.volumes.get(name) {
            Some(volume) if is_served(&volume) => Ok(volume),
            Some(_) => Err(FilesError::Purging(name.clone())),
            None if self.volumes.open_failures().contains_key(name) => Err(FilesError::failed(
                format!("volume {name} cannot be opened"),
            )),
            None => self
                .check_stored(name)
                .and(Err(FilesError::NoVolume(name.clone()))),
        }
    }

    /// Fails if a volume was removed, or only other nodes are to store it.
    fn check_stored(&self, name: &VolumeName) -> FilesResult<()> {
        if self.roles.is_removed(name) {
            return Err(FilesError::NoVolume(name.clone()));
        }
        if self.volumes.stores(name) {
            return Ok(());
        }
        let hosts = self.roles.hosts_of(name);
        let is_reachable = hosts.iter().any(|host| host.connected);
        let mut names: Vec<_> = hosts.into_iter().map(|host| host.name).collect();
        names.sort();
        Err(if is_reachable {
            FilesError::VolumeElsewhere(name.clone(), names)
        } else {
            FilesError::VolumeUnreachable(name.clone(), names)
        })
    }

    /// Creates a file for content that is to be stored here, or passed on to a leader. Blocking.
    fn create_temp_file(&self, name: &VolumeName) -> FilesResult<NamedTempFile> {
        let volume = match self.volume(name) {
            Err(FilesError::VolumeElsewhere(..)) => {
                return Ok(self.volumes.create_transit_file()?);
            }
            found => found?,
        };
        Ok(self.volumes.large_file_index(&volume)?.create_temp_file()?)
    }

    /// Runs the part of an operation that may block.
    pub(super) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> FilesResult<T> + Send + 'static,
    ) -> FilesResult<T> {
        self.run_in_turn(self.queues.others.enter().await, work)
            .await
    }

    /// Like [`Self::on_disk`], for a read, which is interrupted when its client goes.
    pub(super) async fn read_on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> FilesResult<T> + Send + 'static,
    ) -> FilesResult<T> {
        let dropped = CancellationToken::new();
        let _on_drop = dropped.clone().drop_guard();
        let work = move |store: &Self| {
            interrupt::with_check(move || dropped.is_cancelled(), || work(store))
        };
        self.run_in_turn(self.queues.reads.enter().await, work)
            .await
    }

    /// The turn lasts until the caller has the result, or else until the work has ended.
    async fn run_in_turn<T: Send + 'static>(
        self: &Arc<Self>,
        turn: OwnedSemaphorePermit,
        work: impl FnOnce(&Self) -> FilesResult<T> + Send + 'static,
    ) -> FilesResult<T> {
        let (result, _turn) = self.blocking(move |store| Ok((work(store), turn))).await?;
        result
    }

    /// Opens the present with all finished writes to `path`, or the revision `at`. Blocking.
    pub(super) fn open_reader(
        &self,
        volume: &Volume,
        path: &VolumePath,
        at: Option<&str>,
        visibility: PathVisibility,
    ) -> FilesResult<PathReader> {
        if at.is_some() && !volume.remover.has_applied_purges() {
            return Err(FilesError::Purging(volume.name().clone()));
        }
        let history = self.volumes.history(volume);
        Ok(PathReader::open(volume, history, path, at, visibility)?)
    }

    /// Returns a body as a file in the volume's directory for uploads. Blocking.
    pub(super) fn spool(&self, volume: &Arc<Volume>, body: ReceivedBody) -> FilesResult<TempPath> {
        claim_disk_room(volume, RoomUse::LargeWrite, body.count_stored_room())?;
        match body {
            ReceivedBody::Spooled(path, _) | ReceivedBody::Chunked(path, _) => Ok(path),
            ReceivedBody::Buffered(bytes) => self.write_temp_file(volume.name(), &bytes),
        }
    }

    fn write_temp_file(&self, volume: &VolumeName, bytes: &[u8]) -> FilesResult<TempPath> {
        let mut file = self.create_temp_file(volume)?;
        file.as_file_mut().write_all(bytes)?;
        Ok(file.into_temp_path())
    }
}

impl FilesBackend for Arc<FilesStore> {
    fn authorize(&self, token: &str) -> Option<AccessGrant> {
        self.tokens.authorize(token)
    }

    fn may_write(&self, member: NodeId) -> bool {
        self.members.may_write(member)
    }

    fn list_volumes(&self) -> Vec<VolumeName> {
        Vec::from_iter(self.volumes.list_expected())
    }

    fn await_receipt<'a>(
        &'a self,
        volume: Option<&'a VolumeName>,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            match volume {
                Some(volume) => Ok(self.volumes.await_receipt(volume).await?),
                None => Ok(self.volumes.await_list().await?),
            }
        })
    }

    fn default_volume_id(&self) -> Option<VolumeName> {
        Some(self.volumes.live_id_of(self.volumes.default_id()))
    }

    fn volume_id(&self, name: VolumeName) -> VolumeName {
        self.volumes.live_id_of(name)
    }

    fn volume_name(&self, id: &VolumeName) -> VolumeName {
        self.volumes.name_of(id)
    }

    fn lease_at(&self, volume: &VolumeName, path: &VolumePath) -> Option<LeaseId> {
        self.ordering.lease_at(volume, path)
    }

    fn prepare_ordered_read<'a>(
        &'a self,
        volume: &'a VolumeName,
        lease: LeaseId,
    ) -> BoxFuture<'a, FilesResult<bool>> {
        Box::pin(async move {
            let Some(volume) = self.volumes.get(volume) else {
                return Ok(false);
            };
            Ok(self
                .ordering
                .prepare_read(&volume, lease)
                .await
                .map(|()| true)?)
        })
    }

    fn list_writers<'a>(
        &'a self,
        volume: &'a VolumeName,
        lease: LeaseId,
    ) -> BoxFuture<'a, FilesResult<Vec<NodeId>>> {
        Box::pin(async move {
            let mut writers = Vec::from_iter(self.ordering.find_holder(lease).await?);
            if !self.volumes.stores(volume) {
                writers.extend(self.hosts(volume));
            }
            Ok(writers)
        })
    }

    fn doubt_holder(&self, lease: LeaseId) {
        self.ordering.doubt_holder(lease);
    }

    fn watch_levels(&self, volume: &VolumeName) -> Option<LevelWatch> {
        Some(LevelWatch::begin(self.clone(), self.volumes.get(volume)?))
    }

    fn check_write(&self, level: ConsistencyLevel) -> FilesResult<()> {
        self.check_takes_writes()?;
        Ok(self.levels.check_level(level)?)
    }

    fn catch_up<'a>(
        &'a self,
        volume: &'a VolumeName,
        subject: FilesSubject<'a>,
        ConsistencyDemand { level, timeout }: ConsistencyDemand,
    ) -> BoxFuture<'a, FilesResult<ReplicaReport>> {
        Box::pin(async move {
            let levels = &self.levels;
            let deadline = Instant::now() + timeout;
            levels.check_level(level)?;
            self.check_stored(volume)?;
            if let FilesSubject::Path(path) = subject {
                return Ok(levels.catch_up(volume, path, level, deadline).await?);
            }
            let hosts = self.roles.hosts_of(volume);
            let copy = |volume| self.objects.copy_catalog(volume);
            Ok(levels
                .with_enough_members(hosts, level, deadline, copy)
                .await)
        })
    }

    fn count_object_copies<'a>(
        &'a self,
        volume: &'a VolumeName,
        sha256: [u8; 32],
        enough: usize,
    ) -> BoxFuture<'a, usize> {
        Box::pin(async move { self.levels.count_copies(volume, sha256, enough).await })
    }

    fn check_conditions<'a>(
        &'a self,
        volume: &'a VolumeName,
        all: &'a [PathChange],
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            let volume = self.volume(volume)?;
            let mut writes = all.to_vec();
            writes.retain(|change| change.edit.has_content());
            let check = move |store: &FilesStore| {
                writes.iter().try_for_each(|write| {
                    let reader =
                        store.open_reader(&volume, &write.path, None, PathVisibility::Folder)?;
                    Ok(reader.check_write(write)?)
                })
            };
            self.on_disk(check).await
        })
    }

    fn measure_room<'a>(
        &'a self,
        volume: &'a VolumeName,
        changes: &'a [PathChange],
        stated_len: Option<u64>,
    ) -> BoxFuture<'a, FilesResult<UploadRoom>> {
        Box::pin(async move {
            let limited = self
                .volumes
                .get(volume)
                .filter(|volume| volume.limits.current() != Default::default());
            let Some(volume) = limited else {
                return Ok(UploadRoom::default());
            };

            let changes = changes.to_vec();
            let upload = KnownUpload::Length(stated_len.filter(|_| changes.len() == 1));
            self.on_disk(move |store| {
                store.find_room(&volume, changes.iter().map(|change| (change, upload)))
            })
            .await
        })
    }

    fn find_disk_room(&self, volume: &VolumeName) -> Option<IncomingRoom> {
        Some(IncomingRoom::for_content(&self.volumes, volume))
    }

    fn create_upload<'a>(
        &'a self,
        volume: &'a VolumeName,
    ) -> BoxFuture<'a, FilesResult<NamedTempFile>> {
        Box::pin(async move {
            let volume = volume.clone();
            self.on_disk(move |store| store.create_temp_file(&volume))
                .await
        })
    }

    fn approve<'a>(
        &'a self,
        mut proposal: WriteProposal,
        body: Option<&'a ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            if self.options.before_accept.is_none() {
                return Ok(());
            }
            // A short body gets a file of its own, which must outlive the command.
            let copy;
            proposal.size = body.map(ReceivedBody::size);
            proposal.content = match body {
                None => None,
                Some(ReceivedBody::Spooled(path, _) | ReceivedBody::Chunked(path, _)) => {
                    Some(path.to_path_buf())
                }
                Some(ReceivedBody::Buffered(bytes)) => {
                    let volume = proposal.volume.clone();
                    let bytes = bytes.clone();
                    copy = self
                        .on_disk(move |store| store.write_temp_file(&volume, &bytes))
                        .await?;
                    Some(copy.to_path_buf())
                }
            };
            self.approval
                .before_accept(&proposal)
                .await
                .map_err(FilesError::NotApproved)
        })
    }

    fn hosts(&self, volume: &VolumeName) -> Vec<NodeId> {
        let hosts = self.roles.hosts_of(volume);
        hosts.iter().map(|host| host.node).collect()
    }

    fn is_fit_to_lead(&self, volume: &VolumeName) -> bool {
        self.leaders.is_fit(volume)
    }

    fn catch_up_as_leader<'a>(
        &'a self,
        volume: &'a VolumeName,
        subject: FilesSubject<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            match subject {
                FilesSubject::Path(path) => self.leaders.catch_up(volume, path, timeout).await?,
                FilesSubject::Object(_) => {
                    self.objects.catch_up_with_catalogs().await;
                    self.leaders.check_in_office()?;
                }
            }
            Ok(())
        })
    }

    fn offer<'a>(
        &'a self,
        member: NodeId,
        grant: &'a ForwardedGrant,
    ) -> BoxFuture<'a, ForwardOutcome> {
        Box::pin(async move {
            match self.members.peers() {
                Some(peers) if member != self.members.id() => {
                    link::offer(peers, member, grant).await
                }
                _ if self.check_takes_writes().is_ok() && self.is_fit_to_lead(&grant.volume) => {
                    ForwardOutcome::LeadsHere
                }
                _ => ForwardOutcome::Declined,
            }
        })
    }

    fn stat<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        path: VolumePath,
        at: Option<String>,
    ) -> BoxFuture<'a, FilesResult<PathStatus>> {
        Box::pin(async move {
            let volume = self.volume(volume)?;
            let sight = ClientSight::of(grant);
            let stat = move |store: &FilesStore| {
                Ok(sight
                    .open(store, &volume, &path, at.as_deref())?
                    .stat(&path)?)
            };
            self.read_on_disk(stat).await
        })
    }

    fn read<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        target: ReadTarget,
    ) -> BoxFuture<'a, FilesResult<PathContents>> {
        Box::pin(async move {
            let volume = self.volume(volume)?;
            match target {
                ReadTarget::Path { path, at, page } => {
                    let key = HotFileKey {
                        volume: volume.name().clone(),
                        path,
                        sight: ClientSight::of(grant),
                    };
                    self.read_path(volume, key, at, page).await
                }
                ReadTarget::Object(id) => self.read_object(grant, volume, id).await,
                ReadTarget::Objects(page) => {
                    self.read_on_disk(move |store| store.list_objects(volume.name(), &page))
                        .await
                }
            }
        })
    }

    fn locate<'a>(
        &'a self,
        grant: &'a AccessGrant,
        volume: &'a VolumeName,
        path: VolumePath,
    ) -> BoxFuture<'a, FilesResult<LocateReport>> {
        Box::pin(async move {
            let volume = self.volume(volume)?;
            let visibility = visibility_of(grant);
            let mut report = self.levels.locate(volume.name(), &path).await?;
            let is_hidden = self.on_disk(move |store| {
                let reader = store.open_reader(&volume, &path, None, visibility)?;
                // Another member may have a file or a directory where this node has nothing.
                Ok(reader.find(&path)?.is_none() && reader.hides_file_or_directory(&path)?)
            });
            if is_hidden.await? {
                report.holders.clear();
                report.nodes.iter_mut().for_each(|node| node.version = None);
            }
            Ok(report)
        })
    }

    fn write<'a>(
        &'a self,
        grant: &'a AccessGrant,
        call: &'a FilesCall,
        operation: WriteOperation,
        mut bodies: Vec<ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<WriteReceipt>> {
        Box::pin(async move {
            let volume = &call.volume;
            let demand = call.demand;
            self.check_stored(volume)?;
            let is_creation = creates_volume(&operation);
            let mut watched = None;
            let done = match operation {
                WriteOperation::Paths(changes) => {
                    let turn = self.leaders.turn_for(volume, &changes, demand).await?;
                    let paths = changes
                        .iter()
                        .flat_map(|change| [&change.path].into_iter().chain(change.destination()));
                    let mode = self.ordering.mode_for(volume, paths);
                    if call.awaits_path_levels {
                        watched = self
                            .watch_levels(volume)
                            .map(|watch| (watch, list_edited_paths(&changes)));
                    }
                    let request_id = call.request_id.clone();
                    let grant = grant.clone();
                    let volume = volume.clone();
                    let batch = changes.into_iter().zip(bodies).collect();
                    // The commit goes on if the client disconnects, and the turn must last as long.
                    let commit = move |store: &FilesStore| {
                        let _turn = turn;
                        match mode {
                            CommitMode::Ordinary => {
                                store.commit(&grant, &volume, batch, demand.level, mode)
                            }
                            _ => store
                                .commit_ordered(&grant, &volume, demand, batch, request_id, mode),
                        }
                    };
                    self.on_disk(commit).await?
                }
                WriteOperation::StoreObject(id) => {
                    let body = bodies.pop().unwrap_or_default();
                    self.store_object(self.volume(volume)?, id, body, None)
                        .await?
                }
                WriteOperation::StoreObjectIf(id, conditions) => {
                    let body = bodies.pop().unwrap_or_default();
                    self.store_object(self.volume(volume)?, id, body, Some(&conditions))
                        .await?
                }
                WriteOperation::DeleteObjectIf(id, conditions) => {
                    self.delete_object(&self.volume(volume)?, id, Some(&conditions))
                        .await?
                }
                WriteOperation::DeleteObject(id) => {
                    self.delete_object(&self.volume(volume)?, id, None).await?
                }
            };
            let mut receipt = done.receipt;
            let started = Instant::now();
            if is_creation && self.volumes.record_creation(volume).await? {
                self.levels.await_hosts(volume).await;
            }
            let deadline = Instant::now() + demand.timeout;
            receipt.replicas = self.levels.confirm_write(&done.claim, demand).await;
            if let Some((watch, edits)) = watched.filter(|_| receipt.replicas.reached)
                && let Some(report) = watch.confirm(Some(edits), deadline).await?
                && report.rank() > receipt.replicas.rank()
            {
                receipt.replicas = report;
            }
            receipt.waited = started.elapsed();
            // A repeated deletion is refused only once the absence has reached the level.
            done.missing
                .filter(|_| receipt.replicas.reached)
                .map_or(Ok(receipt), Err)
        })
    }
}

/// A write that is durable on this node.
pub(super) struct LocalWrite {
    /// Without the confirmations.
    pub(super) receipt: WriteReceipt,
    /// What the other members are to confirm.
    pub(super) claim: ReplicaClaim,
    /// What was to go was missing, perhaps because an earlier attempt has succeeded.
    pub(super) missing: Option<FilesError>,
    /// Whether a commit was certainly made.
    pub(super) has_committed: bool,
}
