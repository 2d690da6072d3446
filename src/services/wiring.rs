//! Builds all services of a node, in the order of their dependencies, and starts their jobs.
//!
//! Invariant: no service refers to this module. The calls from a lower service to a higher one all
//! pass through the hooks at the end of this file.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::ordering::OrderingService;
use super::ordering::commits::CommitCourier;
use super::ordering::group::VoterGroup;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, VolumeName};
use crate::base::jobs::Jobs;
use crate::base::limit::LARGE_FILE_THRESHOLD;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::table::CommandTable;
use crate::network::peers::{NodeKey, PeerEvent, PeerNetwork};
use crate::network::request::RequestTable;
use crate::network::transfer::TransferService;
use crate::services::approval::ApprovalService;
use crate::services::checkout::CheckoutService;
use crate::services::copies::keep::{KeepService, PeerContentFetcher, VolumeTransferStorage};
use crate::services::copies::pass_trigger::PassTrigger;
use crate::services::copies::placement::PlacementService;
use crate::services::copies::placement::eviction::EvictionService;
use crate::services::copies::promises::PromiseService;
use crate::services::copies::promises::book::PromiseBook;
use crate::services::copies::scan_queue::ScanQueue;
use crate::services::copies::scrub::ScrubService;
use crate::services::copies::{placement, promises, scrub};
use crate::services::events::EventService;
use crate::services::files::{Files, FilesStore};
use crate::services::handover::HandoverService;
use crate::services::handover::availability::AvailabilityCheck;
use crate::services::handover::holdings::HoldingFinder;
use crate::services::handover::last_copies::LastCopyGuard;
use crate::services::handover::leave::LeaveService;
use crate::services::handover::losses::LossFinder;
use crate::services::handover::pass::ContentGiver;
use crate::services::handover::survivors::SurvivorFinder;
use crate::services::handover::take::ContentTaker;
use crate::services::health::HealthService;
use crate::services::history::HistoryService;
use crate::services::inventory::InventoryService;
use crate::services::leaders::LeaderService;
use crate::services::levels::LevelService;
use crate::services::levels::confirm::SyncWaiter;
use crate::services::limits::LimitService;
use crate::services::members::MemberService;
use crate::services::members::state_keys::VERSION_KEY;
use crate::services::messages::MessageService;
use crate::services::mirrors::MirrorService;
use crate::services::objects::ObjectService;
use crate::services::objects::catalog::ObjectCatalog;
use crate::services::replication::driver::ReplicatorInputs;
use crate::services::replication::{ReplicationService, ReplicatorMessage, driver};
use crate::services::retention::RetentionService;
use crate::services::retention::clocks::ClockWatch;
use crate::services::retention::expiry::ExpiryService;
use crate::services::retention::history::HistoryCutter;
use crate::services::retention::inquiry::CutInquiry;
use crate::services::retention::presence::{LedgerStore, PresenceTracker};
use crate::services::retention::prune::RepositoryPruner;
use crate::services::retention::purge::PurgeService;
use crate::services::retention::purge::erase::PurgeEraser;
use crate::services::retention::purge::progress::PurgeTracker;
use crate::services::retention::survey::ContentSurveyor;
use crate::services::roles::RoleService;
use crate::services::roles::tags::NodeTags;
use crate::services::settings::{SettingsService, SettingsStore};
use crate::services::tokens::{AccessTokens, TokenService};
use crate::services::volume_removal::VolumeRemover;
use crate::services::volumes::content_disk::ContentDisk;
use crate::services::volumes::{MountedFolders, VolumeService, VolumeWiring};
use crate::services::{events, mirrors, replication, settings};
use crate::volume::preview_table::FilePreview;
use crate::volume::view::HeadInfo;
use crate::volume::{
    AuthorIdentity, CommitListener, HashedChunks, Volume, VolumeResult, VolumeStart,
};

/// Builds a service in an `Arc` from clones of the handles in brackets, and from further fields.
macro_rules! service {
    ($name:ident [$($handle:ident),*] $($fields:tt)*) => {
        Arc::new($name { $($handle: $handle.clone(),)* $($fields)* })
    };
}

/// All services of a node.
pub(crate) struct Services {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) jobs: Jobs,
    pub(crate) transfers: TransferService,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    #[cfg(test)]
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) messages: Arc<MessageService>,
    pub(crate) approval: Arc<ApprovalService>,
    pub(crate) objects: Arc<ObjectService>,
    limits: Arc<LimitService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) scrub: Arc<ScrubService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) ordering: Arc<OrderingService>,
    pub(crate) levels: Arc<LevelService>,
    pub(crate) leaders: Arc<LeaderService>,
    pub(crate) files: Arc<Files>,
    pub(crate) mirrors: Arc<MirrorService>,
    volume_remover: Arc<VolumeRemover>,
    pub(crate) retention: Arc<RetentionService>,
    pub(crate) handover: Arc<HandoverService>,
    pub(crate) history: Arc<HistoryService>,
    pub(crate) checkout: Arc<CheckoutService>,
    pub(crate) health: Arc<HealthService>,
    /// The volumes that the previous process has handed over, until they are opened.
    inherited_volumes: Mutex<BTreeSet<VolumeName>>,
    runtime: Handle,
    me: Weak<Self>,
}

/// What the services get from the start of the node.
pub(crate) struct ServiceInputs {
    pub(crate) options: NodeOptions,
    pub(crate) key: NodeKey,
    /// The id of the cell.
    pub(crate) cell: NodeId,
    pub(crate) is_read_only_member: bool,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) inherited_volumes: BTreeSet<VolumeName>,
}

impl Services {
    /// Loads the node's own state files and builds the services, without starting any job.
    pub(crate) fn open(
        inputs: ServiceInputs,
    ) -> CommandResult<(Arc<Self>, mpsc::Receiver<ReplicatorMessage>)> {
        let (options, folders) = (Arc::new(inputs.options), inputs.folders);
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
        let (scans, passes) = (Arc::<ScanQueue>::default(), Arc::<PassTrigger>::default());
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
    pub(crate) fn request_table(&self) -> RequestTable {
        let mut table = RequestTable::default();
        self.transfers.serve_requests(&mut table);
        let keep = Arc::downgrade(&self.keep);
        let keeps_all = move |name: &_| keep.upgrade().is_some_and(|it| it.keeps_all(name));
        (self.transfers).serve_early_uploads(&mut table, Box::new(keeps_all));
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
    pub(crate) fn command_table(&self) -> CommandTable {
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
    pub(crate) fn connect(
        self: &Arc<Self>,
        (peers, events): (Arc<PeerNetwork>, mpsc::Receiver<PeerEvent>),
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
        let (service, to, stop) = (self.transfers.clone(), peers.clone(), self.stop.clone());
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
    pub(crate) fn start_volume_jobs(&self) {
        self.volumes.start(&self.jobs);
        (self.jobs).spawn_for("removed-volumes", &self.volume_remover, VolumeRemover::run);
        placement::start(&self.placement, &self.jobs);
        (self.jobs).spawn_for("ordering", &self.ordering, OrderingService::run);
        self.handover.start(&self.jobs);
        self.retention.start(&self.jobs);
    }

    /// Starts the mirrors, which must not push what a missed purge removes.
    pub(crate) fn start_mirrors(&self) {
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
        let start = match lock(&self.inherited_volumes).remove(name) {
            true => VolumeStart::TakeOver,
            false => VolumeStart::Recover,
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
        volume.set_fetcher(Arc::new(PeerContentFetcher {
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
        (self.0.upgrade()).is_some_and(|services| services.members.has_connected_peers())
    }

    fn began_large_file(&self, volume: &VolumeName, file: Arc<File>, hashed: HashedChunks) {
        if let Some(services) = self.0.upgrade() {
            let upload = (services.transfers.clone()).upload_early(volume.clone(), file, hashed);
            services.runtime.spawn(upload);
        }
    }

    fn previewed(&self, volume: &VolumeName, preview: FilePreview) {
        if let Some(services) = self.0.upgrade() {
            services.replication.flood_preview(volume, preview);
        }
    }
}
