//! Builds all services of a node, in the order of their dependencies, and starts their jobs.
//!
//! Invariant: no service refers to this module. The calls from a lower service to a higher one all
//! pass through the hooks at the end of this file.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::jobs::Jobs;
use cellfs_base::limit::LARGE_FILE_THRESHOLD;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_network::peers::{NodeKey, PeerEvent, PeerNetwork};
use cellfs_network::request::RequestTable;
use cellfs_network::transfer::TransferService;
use cellfs_volume::history::view::HeadInfo;
use cellfs_volume::inodes::preview_table::FilePreview;
use cellfs_volume::{
    AuthorIdentity, CommitListener, HashedChunks, Volume, VolumeResult, VolumeStart,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::approval::ApprovalService;
use crate::checkout::CheckoutService;
use crate::copies::keep::{KeepService, PeerContentFetcher, VolumeTransferStorage};
use crate::copies::pass_trigger::PassTrigger;
use crate::copies::placement::PlacementService;
use crate::copies::placement::eviction::EvictionService;
use crate::copies::promises::PromiseService;
use crate::copies::promises::book::PromiseBook;
use crate::copies::scan_queue::ScanQueue;
use crate::copies::scrub::ScrubService;
use crate::copies::{placement, promises, scrub};
use crate::events::EventService;
use crate::files::{Files, FilesStore};
use crate::handover::HandoverService;
use crate::handover::availability::AvailabilityCheck;
use crate::handover::holdings::HoldingFinder;
use crate::handover::last_copies::LastCopyGuard;
use crate::handover::leave::LeaveService;
use crate::handover::losses::LossFinder;
use crate::handover::pass::ContentGiver;
use crate::handover::survivors::SurvivorFinder;
use crate::handover::take::ContentTaker;
use crate::health::HealthService;
use crate::history::HistoryService;
use crate::inventory::InventoryService;
use crate::leaders::LeaderService;
use crate::levels::LevelService;
use crate::levels::confirm::SyncWaiter;
use crate::limits::LimitService;
use crate::members::MemberService;
use crate::members::state_keys::VERSION_KEY;
use crate::messages::MessageService;
use crate::mirrors::MirrorService;
use crate::objects::ObjectService;
use crate::objects::catalog::ObjectCatalog;
use crate::ordering::OrderingService;
use crate::ordering::commits::CommitCourier;
use crate::ordering::group::VoterGroup;
use crate::replication::driver::ReplicatorInputs;
use crate::replication::{ReplicationService, ReplicatorMessage, driver};
use crate::retention::RetentionService;
use crate::retention::clocks::ClockWatch;
use crate::retention::expiry::ExpiryService;
use crate::retention::history::HistoryCutter;
use crate::retention::inquiry::CutInquiry;
use crate::retention::presence::{LedgerStore, PresenceTracker};
use crate::retention::prune::RepositoryPruner;
use crate::retention::purge::PurgeService;
use crate::retention::purge::erase::PurgeEraser;
use crate::retention::purge::progress::PurgeTracker;
use crate::retention::survey::ContentSurveyor;
use crate::roles::RoleService;
use crate::roles::tags::NodeTags;
use crate::settings::{SettingsService, SettingsStore};
use crate::tokens::{AccessTokens, TokenService};
use crate::volume_removal::VolumeRemover;
use crate::volumes::content_disk::ContentDisk;
use crate::volumes::{MountedFolders, VolumeService, VolumeWiring};
use crate::{events, mirrors, replication, settings};

/// Builds a service in an `Arc` from clones of the handles in brackets, and from further fields.
macro_rules! service {
    ($name:ident [$($handle:ident),*] $($fields:tt)*) => {
        Arc::new($name { $($handle: $handle.clone(),)* $($fields)* })
    };
}

/// All services of a node.
pub struct Services {
    /// The options with which the node has started.
    pub options: Arc<NodeOptions>,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The supervisor of the background jobs.
    pub jobs: Jobs,
    pub(crate) transfers: TransferService,
    /// The members of the cell and the links to them.
    pub members: Arc<MemberService>,
    /// The settings of the whole cell.
    pub settings: Arc<SettingsService>,
    #[cfg(test)]
    pub(crate) roles: Arc<RoleService>,
    /// The open volumes.
    pub volumes: Arc<VolumeService>,
    /// The log of events.
    pub events: Arc<EventService>,
    /// The access tokens of clients.
    pub tokens: Arc<TokenService>,
    pub(crate) messages: Arc<MessageService>,
    /// Runs the command of `--before-accept`.
    pub approval: Arc<ApprovalService>,
    /// Content by id.
    pub objects: Arc<ObjectService>,
    limits: Arc<LimitService>,
    /// The kind of each piece of content.
    pub inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    /// Decides which nodes own a large file.
    pub placement: Arc<PlacementService>,
    pub(crate) scrub: Arc<ScrubService>,
    /// Announces and fetches commits.
    pub replication: Arc<ReplicationService>,
    /// The voters and leases of ordered directories.
    pub ordering: Arc<OrderingService>,
    /// Waits until a write has reached its consistency level.
    pub levels: Arc<LevelService>,
    /// Answers at the level `leader`.
    pub leaders: Arc<LeaderService>,
    /// The file operations that the gateways share.
    pub files: Arc<Files>,
    /// The mirrors of volumes on git servers.
    pub mirrors: Arc<MirrorService>,
    volume_remover: Arc<VolumeRemover>,
    /// Deletes expired, cut and purged content.
    pub retention: Arc<RetentionService>,
    pub(crate) handover: Arc<HandoverService>,
    /// Logs, conflicts, differences and `restore`.
    pub history: Arc<HistoryService>,
    /// The volumes as plain files.
    pub checkout: Arc<CheckoutService>,
    /// The node's status, health and metrics.
    pub health: Arc<HealthService>,
    /// The volumes that the previous process has handed over, until they are opened.
    inherited_volumes: Mutex<BTreeSet<VolumeName>>,
    runtime: Handle,
    me: Weak<Self>,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

/// What the services get from the start of the node.
pub struct ServiceInputs {
    /// The settings with which the node was started.
    pub options: NodeOptions,
    /// This node's identity.
    pub key: NodeKey,
    /// The id of the cell.
    pub cell: NodeId,
    /// Whether the node was invited as read-only.
    pub is_read_only_member: bool,
    /// The mounted folders.
    pub folders: Arc<dyn MountedFolders>,
    /// The volumes that the previous process had open at a restart.
    pub inherited_volumes: BTreeSet<VolumeName>,
}

impl fmt::Debug for ServiceInputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceInputs").finish_non_exhaustive()
    }
}

impl Services {
    /// Loads the node's own state files and builds the services, without starting any job.
    pub fn open(
        inputs: ServiceInputs,
    ) -> CommandResult<(Arc<Self>, mpsc::Receiver<ReplicatorMessage>)> {
        let options = Arc::new(inputs.options);
        let folders = inputs.folders;
        let dir = &options.state.clone();
        let unreadable = |what, e| CommandError::failed(format!("{what} cannot be read: {e}"));
        let secrets = AccessTokens::load_or_create(&dir.join("tokens"))?;
        let tags =
            NodeTags::open(dir.join("tags")).map_err(|e| unreadable("the node's tags", e))?;
        let promise_book = PromiseBook::open(PromiseBook::path_in(dir));
        let promise_book =
            Arc::new(promise_book.map_err(|e| unreadable("the node's promises", e))?);
        let store = SettingsStore::open(dir, inputs.cell)?;
        let catalog = ObjectCatalog::open(dir.join("objects"));
        let catalog = catalog.map_err(|e| unreadable("the catalog of objects", e))?;
        let (queue, replicator) = mpsc::channel(replication::QUEUE_CAPACITY);
        let stop = CancellationToken::new();
        let jobs = Jobs::new(stop.clone());
        let scans = Arc::<ScanQueue>::default();
        let passes = Arc::<PassTrigger>::default();
        let members = MemberService::new(
            options.clone(),
            stop.clone(),
            inputs.key,
            inputs.is_read_only_member,
        );
        let members = Arc::new(members);
        let services = Arc::new_cyclic(|me: &Weak<Self>| {
            let settings = service!(SettingsService [members] store);
            let roles = service!(RoleService [
                options, members, settings
            ] tags, is_handing_over: false.into());
            let volumes = service!(VolumeService [
                options, members, settings, roles
            ] wiring: me.clone(), state: Default::default());
            let storage = VolumeTransferStorage {
                volumes: volumes.clone(),
                passes: passes.clone(),
            };
            let transfers = TransferService::new(Arc::new(storage));
            let events = service!(EventService [
                options, stop, members, volumes
            ] state: Default::default());
            let tokens = service!(TokenService [options, members, settings, volumes] secrets);
            let messages = service!(MessageService [
                options, stop, members, events
            ] state: Default::default());
            let approval = service!(ApprovalService [options, members]);
            let objects = service!(ObjectService [
                members, volumes
            ] catalog, sync: Default::default());
            let limits = service!(LimitService [members, settings, volumes, objects]);
            let inventory = service!(InventoryService [
                settings, objects
            ] state: Default::default());
            let keep = service!(KeepService [
                options, members, roles, volumes, objects, inventory, transfers, scans, passes,
                promise_book
            ] state: Default::default());
            let promises = service!(PromiseService [
                options, members, roles, volumes, keep, promise_book
            ] waiting: Default::default());
            let eviction = service!(EvictionService [
                options, volumes, keep, promises, passes
            ] surplus: Default::default());
            let placement = service!(PlacementService [
                options, members, settings, roles, volumes, events, keep, promises, passes
            ] eviction, started: Instant::now(), state: Default::default());
            let scrub = service!(ScrubService [
                stop, volumes, objects, keep, passes
            ] packs: Default::default());
            let replication = service!(ReplicationService [
                members, roles, volumes, messages, transfers, scans
            ] queue, state: Default::default());
            let group = service!(VoterGroup [options, members, settings] state: Default::default());
            let courier = service!(CommitCourier [members, volumes, replication, group]);
            let ordering = service!(OrderingService [
                members, settings, roles, volumes, folders, group, courier
            ] state: Default::default());
            let levels = service!(LevelService [
                stop, members, roles, volumes, objects, inventory, keep, placement, transfers,
                passes
            ]);
            let leaders = service!(LeaderService [
                members, roles, volumes
            ] state: Default::default());
            let files = Arc::new(Files::new(service!(FilesStore [
                options, members, tokens, roles, volumes, objects, ordering, levels, leaders, approval
            ] hot_files: Default::default(), edits: Default::default(), object_changes: Default::default())));
            let mirrors = service!(MirrorService [
                options, members, settings, volumes, events, approval, replication, objects,
                inventory
            ]);

            let presence = service!(PresenceTracker [
                options, members, volumes
            ] ledger: LedgerStore::open(dir.join("retention")));
            let clocks = service!(ClockWatch [members, volumes] skews: Default::default());
            let surveyor = service!(ContentSurveyor [
                members, volumes, objects, inventory, keep, promise_book, presence
            ]);
            let expiry = service!(ExpiryService [
                members, settings, volumes, inventory, placement, transfers, passes, presence,
                clocks, surveyor
            ] pass: Default::default());
            let inquiry = service!(CutInquiry [
                members, volumes, inventory, mirrors, presence, clocks
            ] reviews: Default::default());
            let eraser = service!(PurgeEraser [
                objects, inventory, placement, transfers, surveyor
            ] blob_ids: Default::default());
            let pruner = service!(RepositoryPruner [
                inventory, keep, placement, scans, inquiry, eraser
            ] state: Default::default());
            let cutter = service!(HistoryCutter [
                members, settings, roles, volumes, inventory, mirrors, clocks, inquiry, pruner
            ]);
            let tracker = service!(PurgeTracker [stop, members, volumes, eraser, pruner]);
            let purges = service!(PurgeService [
                members, volumes, objects, replication, mirrors, presence, eraser, pruner, tracker
            ]);
            let retention = service!(RetentionService [
                members, volumes, inventory, presence, clocks, surveyor, expiry, inquiry, pruner,
                cutter, tracker, purges
            ]);

            let holdings = service!(HoldingFinder [members, roles, volumes, objects, promises]);
            let survivors = service!(SurvivorFinder [members, objects, inventory, keep, surveyor]);
            let taker = service!(ContentTaker [
                members, roles, volumes, objects, placement, scrub, replication, transfers,
                promise_book, holdings
            ]);
            let losses = service!(LossFinder [
                members, roles, volumes, inventory, holdings, survivors
            ]);
            let last_copies = service!(LastCopyGuard [
                options, members, roles, volumes, holdings, survivors
            ] members_changed: Default::default());
            let giver = service!(ContentGiver [
                options, members, settings, roles, volumes, objects, keep, promises, placement,
                passes, holdings, survivors
            ] state: Default::default());
            let leaving = service!(LeaveService [
                stop, members, settings, roles, volumes, placement, passes, folders, ordering, giver
            ]);
            let availability = service!(AvailabilityCheck [
                options, members, roles, volumes, transfers, holdings, survivors
            ] memory: Default::default());
            let handover = service!(HandoverService [
                members, volumes, holdings, taker, losses, last_copies, availability, giver, leaving, ordering
            ]);

            let volume_remover = service!(VolumeRemover [
                members, settings, volumes, objects, inventory, keep, replication, mirrors, folders,
                surveyor, transfers
            ] deleted: Default::default());
            let history = service!(HistoryService [
                options, members, volumes, objects, surveyor, holdings
            ]);
            let checkout = service!(CheckoutService [
                options, stop, members, volumes, events
            ] failures: Default::default());
            let health = service!(HealthService [
                options, members, roles, volumes, events, placement, scrub, replication, mirrors,
                clocks, availability, checkout, transfers, folders, ordering, jobs
            ] certificate: Default::default());
            Self {
                options,
                stop,
                jobs,
                transfers,
                members,
                settings,
                #[cfg(test)]
                roles,
                volumes,
                events,
                tokens,
                messages,
                approval,
                objects,
                limits,
                inventory,
                keep,
                promises,
                placement,
                scrub,
                replication,
                ordering,
                levels,
                leaders,
                files,
                mirrors,
                volume_remover,
                retention,
                handover,
                history,
                checkout,
                health,
                inherited_volumes: Mutex::new(inputs.inherited_volumes),
                runtime: Handle::current(),
                me: me.clone(),
            }
        });
        Ok((services, replicator))
    }

    /// Returns the handlers of the members' requests.
    pub fn request_table(&self) -> RequestTable {
        let mut table = RequestTable::default();
        self.transfers.serve_requests(&mut table);
        let keep = Arc::downgrade(&self.keep);
        let keeps_all = move |name: &_| keep.upgrade().is_some_and(|it| it.keeps_all(name));
        self.transfers
            .serve_early_uploads(&mut table, Box::new(keeps_all));
        self.settings.serve_requests(&mut table);
        self.volumes.serve_requests(&mut table);
        self.messages.serve_requests(&mut table);
        self.objects.serve_requests(&mut table);
        self.promises.serve_requests(&mut table);
        self.placement.serve_requests(&mut table);
        self.replication.serve_requests(&mut table);
        self.ordering.serve_requests(&mut table);
        self.levels.serve_requests(&mut table);
        self.leaders.serve_requests(&mut table);
        self.retention.serve_requests(&mut table);
        self.handover.serve_requests(&mut table);
        self.files.serve_requests(&mut table);
        table
    }

    /// Returns the handlers of the commands.
    pub fn command_table(&self) -> CommandTable {
        let mut table = CommandTable::default();
        self.members.serve_commands(&mut table);
        self.volumes.serve_commands(&mut table);
        self.events.serve_commands(&mut table);
        self.tokens.serve_commands(&mut table);
        self.messages.serve_commands(&mut table);
        self.objects.serve_commands(&mut table);
        self.limits.serve_commands(&mut table);
        self.placement.serve_commands(&mut table);
        self.scrub.serve_commands(&mut table);
        self.ordering.serve_commands(&mut table);
        self.levels.serve_commands(&mut table);
        self.mirrors.serve_commands(&mut table);
        self.volume_remover.serve_commands(&mut table);
        self.retention.serve_commands(&mut table);
        self.handover.serve_commands(&mut table);
        self.history.serve_commands(&mut table);
        self.health.serve_commands(&mut table);
        table
    }

    /// Starts the jobs that need the peer network, and must run before a volume opens. Returns the
    /// job of the transfers, which the shutdown awaits.
    pub fn connect(
        self: &Arc<Self>,
        peers: Arc<PeerNetwork>,
        events: mpsc::Receiver<PeerEvent>,
        messages: mpsc::Receiver<ReplicatorMessage>,
    ) -> CommandResult<JoinHandle<()>> {
        let jobs = &self.jobs;
        self.members.connect(peers.clone());
        self.retention.presence.gossip_meetings();
        let this = self.clone();
        let inputs = Arc::new(tokio::sync::Mutex::new(ReplicatorInputs {
            messages,
            events,
            observe: Box::new(move |event| this.observe(event)),
            has_run: false,
        }));
        jobs.spawn_for("replication", &self.replication, move |it| {
            driver::run(it, inputs.clone())
        });
        let service = self.transfers.clone();
        let to = peers.clone();
        let stop = self.stop.clone();
        let transfers = jobs.spawn("transfers", move || {
            service.clone().run(to.clone(), stop.clone())
        });
        jobs.spawn_for("large-file-scans", &self.keep, KeepService::run_scans);
        jobs.spawn_for("promises", &self.promises, promises::run);
        jobs.spawn_for("settings", &self.settings, settings::run);
        scrub::start(&self.scrub, jobs);
        peers.set_state(VERSION_KEY, env!("CARGO_PKG_VERSION"))?;
        self.messages.publish_entries(&peers);
        self.placement.publish_tags()?;
        jobs.spawn_for("events", &self.events, events::run);
        Ok(transfers)
    }

    /// Starts the jobs that rely on all volumes being open.
    pub fn start_volume_jobs(&self) {
        self.volumes.start(&self.jobs);
        self.jobs
            .spawn_for("removed-volumes", &self.volume_remover, VolumeRemover::run);
        placement::start(&self.placement, &self.jobs);
        self.jobs
            .spawn_for("ordering", &self.ordering, OrderingService::run);
        self.handover.start(&self.jobs);
        self.retention.start(&self.jobs);
    }

    /// Starts the mirrors, which must not push what a missed purge removes.
    pub fn start_mirrors(&self) {
        let jobs = self.jobs.clone();
        self.jobs.spawn_for("mirrors", &self.mirrors, move |it| {
            mirrors::run(it, jobs.clone())
        });
    }

    /// Shows a change in the cell to the services that react to changes.
    fn observe(&self, event: &PeerEvent) {
        self.objects.sync.observe(event);
        self.placement.passes.observe(event);
        self.handover.last_copies.observe(event);
        self.retention.clocks.note_handshake(event);
        self.retention.presence.observe(event);
        self.events.observe(event);
    }
}

impl VolumeWiring for Services {
    fn scan_large_files(&self, volume: &Arc<Volume>) -> VolumeResult<()> {
        self.keep.scan_now(volume)
    }

    fn open(&self, dir: &Path, name: &VolumeName) -> VolumeResult<Arc<Volume>> {
        let identity = AuthorIdentity {
            node: self.members.id(),
            name: self.options.name.clone(),
        };
        let is_inherited = lock(&self.inherited_volumes).remove(name);
        let start = if is_inherited {
            VolumeStart::TakeOver
        } else {
            VolumeStart::Recover
        };
        if start == VolumeStart::Recover {
            ContentDisk(&self.options.state).place_volume(dir, &mut drop)?;
        }

        let listener = Arc::new(CommitForwarder(self.me.clone()));
        let volume = Volume::open(
            dir,
            name.clone(),
            identity,
            listener,
            LARGE_FILE_THRESHOLD,
            start,
        )?;
        self.limits.attach(&volume);
        if let Err(error) = self.ordering.attach(&volume) {
            // A later attempt must not find the worker still writing the journal.
            volume.stop()?;
            return Err(error);
        }
        self.volumes.connect_export(&volume, self.runtime.clone());
        let read_failed = self.scrub.packs.read_failed.clone();
        volume
            .repo()
            .on_unreadable_object(move || read_failed.notify_one());
        volume
            .large_files()
            .set_fetcher(Arc::new(PeerContentFetcher {
                keep: Arc::downgrade(&self.keep),
                volume: name.clone(),
                transfers: self.transfers.clone(),
            }));
        volume.set_level_waiter(Arc::new(SyncWaiter {
            levels: Arc::downgrade(&self.levels),
            volume: name.clone(),
            runtime: self.runtime.clone(),
        }));
        Ok(volume)
    }

    fn announce(&self, name: &VolumeName) {
        self.keep.scans.request(name);
        self.events.mark_volume(name);
        let saved = self.replication.load_announcements(name);
        self.replication
            .send(ReplicatorMessage::Opened(name.clone(), saved));
    }
}

/// Tells the services of a volume's commits. Runs on the volume's thread.
struct CommitForwarder(Weak<Services>);

impl CommitListener for CommitForwarder {
    fn admitted(&self, volume: &VolumeName) {
        if let Some(services) = self.0.upgrade() {
            services.events.mark_volume(volume);
        }
    }

    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        if let Some(services) = self.0.upgrade() {
            services.events.mark_volume(volume);
            services.transfers.note_commit();
            services.replication.send(ReplicatorMessage::Committed(
                volume.clone(),
                head.clone(),
                pack,
            ));
        }
    }

    fn accepted(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        let Some(services) = self.0.upgrade() else {
            return;
        };
        services.events.mark_volume(volume);
        services.transfers.note_commit();
        let replication = &services.replication;
        replication.send(ReplicatorMessage::Accepted(
            volume.clone(),
            head.clone(),
            pack,
        ));
        // The replicator takes a local commit for the only head.
        if services
            .volumes
            .get(volume)
            .is_some_and(|it| it.view().heads.len() > 1)
        {
            replication.send(ReplicatorMessage::Opened(volume.clone(), Vec::new()));
        }
    }

    fn removals_changed(&self) {
        if let Some(services) = self.0.upgrade() {
            services.retention.pruner.note_removals();
        }
    }

    fn wants_previews(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|services| services.members.has_connected_peers())
    }

    fn began_large_file(&self, volume: &VolumeName, file: Arc<File>, hashed: HashedChunks) {
        if let Some(services) = self.0.upgrade() {
            let upload = services
                .transfers
                .clone()
                .upload_early(volume.clone(), file, hashed);
            services.runtime.spawn(upload);
        }
    }

    fn previewed(&self, volume: &VolumeName, preview: FilePreview) {
        if let Some(services) = self.0.upgrade() {
            services.replication.flood_preview(volume, preview);
        }
    }
}
