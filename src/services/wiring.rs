//! Builds all services of a node, in the order of their dependencies, and starts their jobs.
//!
//! Invariant: no service refers to this module. The calls from a lower service to a higher one all
//! pass through the hooks at the end of this file.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_commits::view::HeadInfo;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_network::peers::{PeerEvent, PeerNetwork};
use cellfs_network::request::RequestTable;
use cellfs_services_cell::service;
use cellfs_services_cell::wiring::{CellServices, CellStateFiles};
use cellfs_services_replicas::wiring::ReplicaServices;
use cellfs_volume::{
    AuthorIdentity, CommitListener, HashedChunks, Volume, VolumeResult, VolumeStart,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::adoption::AdoptionService;
use crate::backups::rescue::RescueService;
use crate::backups::rules::RuleFinder;
use crate::backups::{BackupService, BackupState};
use crate::checkout::CheckoutService;
use crate::conversion::ConversionService;
use crate::copies::promises::book::PromiseBook;
use crate::files::{Files, FilesStore, GuestUploads};
use crate::handover::HandoverService;
use crate::handover::availability::AvailabilityCheck;
use crate::handover::forget::ForgetService;
use crate::handover::holdings::HoldingFinder;
use crate::handover::last_copies::LastCopyGuard;
use crate::handover::leave::LeaveService;
use crate::handover::losses::LossFinder;
use crate::handover::pass::ContentGiver;
use crate::handover::survivors::SurvivorFinder;
use crate::handover::take::ContentTaker;
use crate::health::HealthService;
use crate::health::departure::DepartureCheck;
use crate::history::HistoryService;
use crate::link_targets::LinkTargetService;
use crate::mirrors::MirrorService;
use crate::replication::ReplicatorMessage;
use crate::replication::driver::ReplicatorInputs;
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
use crate::space::SpaceService;
use crate::uploads::UploadService;
use crate::volume_removal::VolumeRemover;
use crate::volumes::VolumeWiring;
use crate::volumes::content_disk::ContentDisk;
use crate::{mirrors, replication};

pub use cellfs_services_cell::wiring::ServiceInputs;

/// All services of a node.
pub struct Services {
    /// The members, settings, volumes and content of the cell.
    pub cell: CellServices,
    /// Replication, copies, ordering and levels.
    pub replicas: ReplicaServices,
    /// The file operations that the gateways share.
    pub files: Arc<Files>,
    /// The uploads through links.
    pub guests: Arc<GuestUploads>,
    /// The open files and unfinished uploads of SFTP.
    pub uploads: Arc<UploadService>,
    /// The mirrors of volumes on git servers.
    pub mirrors: Arc<MirrorService>,
    backups: Arc<BackupService>,
    /// Founds a cell from a backup, and keeps the former cell's removals out.
    pub rescue: Arc<RescueService>,
    volume_remover: Arc<VolumeRemover>,
    /// Deletes expired, cut and purged content.
    pub retention: Arc<RetentionService>,
    pub(crate) handover: Arc<HandoverService>,
    /// Logs, conflicts, differences and `restore`.
    pub history: Arc<HistoryService>,
    adoption: Arc<AdoptionService>,
    conversion: Arc<ConversionService>,
    /// The volumes as plain files.
    pub checkout: Arc<CheckoutService>,
    link_targets: Arc<LinkTargetService>,
    space: Arc<SpaceService>,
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

impl Services {
    /// Loads the node's own state files and builds the services, without starting any job.
    pub fn open(
        inputs: ServiceInputs,
    ) -> CommandResult<(Arc<Self>, mpsc::Receiver<ReplicatorMessage>)> {
        let dir = &inputs.options.state.clone();
        let inherited_volumes = Mutex::new(inputs.inherited_volumes.clone());
        let state_files = CellStateFiles::load(&inputs)?;
        let promise_book = PromiseBook::open(PromiseBook::path_in(dir)).map_err(|e| {
            CommandError::failed(format!("the node's promises cannot be read: {e}"))
        })?;
        let promise_book = Arc::new(promise_book);
        let backup_state = BackupState::load(&inputs.options)?;
        let (queue, replicator) = mpsc::channel(replication::QUEUE_CAPACITY);

        let services = Arc::new_cyclic(|me: &Weak<Self>| {
            let cell = CellServices::new(inputs, state_files, me.clone());
            let replicas = ReplicaServices::new(&cell, &promise_book, queue);
            let CellServices {
                options,
                stop,
                jobs,
                folders,
                members,
                settings,
                roles,
                volumes,
                events,
                tokens,
                approval,
                objects,
                inventory,
                ..
            } = &cell;
            let ReplicaServices {
                transfers,
                scans,
                passes,
                keep,
                promises,
                placement,
                scrub,
                replication,
                ordering,
                levels,
                leaders,
                receipt,
            } = &replicas;

            let store = service!(FilesStore [
                options, members, tokens, roles, volumes, objects, ordering, levels, leaders, approval
            ] hot_files: Default::default(), edits: Default::default(), queues: Default::default(), object_changes: Default::default());
            let files = Arc::new(Files::new(store.clone()));
            let guests = service!(GuestUploads [files, store] arriving: Default::default(), paths: Default::default());
            let uploads =
                service!(UploadService [files, tokens, volumes, levels] state: Default::default());
            let mirrors = service!(MirrorService [
                options, members, settings, volumes, events, approval, replication, objects,
                inventory
            ]);

            let rules = service!(RuleFinder [
                options, members, roles, volumes, inventory, tokens, ordering, mirrors
            ]);
            let rescue = service!(RescueService [
                options, members, settings, roles, volumes, objects, inventory, receipt, rules
            ]);
            let backups = service!(BackupService [
                options, members, volumes, inventory, keep, scrub, replication, transfers, rules] state: backup_state);
            let presence = service!(PresenceTracker [
                 members, volumes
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
                members, volumes, inventory, mirrors, clocks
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
            let tracker = service!(PurgeTracker [
                stop, members, volumes, eraser, pruner, uploads, backups]);
            let purges = service!(PurgeService [
                options, members, volumes, objects, replication, mirrors, eraser, pruner, tracker, uploads
            ]);
            let retention = service!(RetentionService [
                members, volumes, inventory, presence, clocks, surveyor, expiry, inquiry, pruner,
                cutter, tracker, purges
            ]);

            let holdings = service!(HoldingFinder [members, roles, volumes, objects]);
            let survivors = service!(SurvivorFinder [members, objects, inventory, keep, surveyor]);
            let taker = service!(ContentTaker [
                members, roles, volumes, objects, placement, scrub, replication, transfers,
                promise_book, holdings, keep
            ]);
            let losses = service!(LossFinder [
                members, roles, volumes, scrub, holdings, survivors
            ]);
            // No departure counts as searched before the guard has run.
            *lock(&roles.searched_departures) = Some(0);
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
            let forgetting = service!(ForgetService [
                members, settings, volumes, objects, tokens, ordering, mirrors]);
            let handover = service!(HandoverService [
                members, forgetting, holdings, taker, losses, last_copies, availability, giver, leaving, ordering
            ]);

            let volume_remover = service!(VolumeRemover [
                options, members, settings, volumes, objects, inventory, keep, replication, mirrors, folders,
                surveyor, transfers, backups] deleted: Default::default(), origin: Default::default());
            let history = service!(HistoryService [
                options, members, volumes, objects, surveyor, holdings
            ]);
            let adoption = service!(AdoptionService [
                members, roles, volumes, folders, replication, levels, keep, promises, surveyor
            ]);
            let conversion = service!(ConversionService [members, volumes, mirrors, levels]);
            let checkout = service!(CheckoutService [
                options, stop, members, volumes, events, settings, replication, levels
            ] failures: Default::default());
            let link_targets = service!(LinkTargetService [
                members, settings, tokens, replication
            ]);
            let space = service!(SpaceService [
                options, volumes, folders, inventory, backups
            ] caches: Default::default());
            let health = service!(HealthService [
                options, members, roles, volumes, events, placement, scrub, replication, mirrors,
                clocks, availability, checkout, transfers, folders, ordering, jobs, uploads,
                backups, rescue] departure: DepartureCheck::new(losses), certificate: Default::default());
            Self {
                cell,
                replicas,
                files,
                guests,
                uploads,
                mirrors,
                backups,
                rescue,
                volume_remover,
                retention,
                handover,
                history,
                adoption,
                conversion,
                checkout,
                link_targets,
                space,
                health,
                inherited_volumes,
                runtime: Handle::current(),
                me: me.clone(),
            }
        });
        Ok((services, replicator))
    }

    /// Returns the handlers of the members' requests.
    pub fn request_table(&self) -> RequestTable {
        let mut table = RequestTable::default();
        self.cell.serve_requests(&mut table);
        self.replicas.serve_requests(&mut table);
        self.retention.serve_requests(&mut table);
        self.handover.serve_requests(&mut table);
        self.files.serve_requests(&mut table);
        table
    }

    /// Returns the handlers of the commands.
    pub fn command_table(&self) -> CommandTable {
        let mut table = CommandTable::default();
        self.cell.serve_commands(&mut table);
        self.replicas.serve_commands(&mut table);
        self.mirrors.serve_commands(&mut table);
        self.backups.serve_commands(&mut table);
        self.volume_remover.serve_commands(&mut table);
        self.retention.serve_commands(&mut table);
        self.handover.serve_commands(&mut table);
        self.history.serve_commands(&mut table);
        self.adoption.serve_commands(&mut table);
        self.conversion.serve_commands(&mut table);
        self.space.serve_commands(&mut table);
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
        self.cell.members.connect(peers.clone());
        self.retention.presence.gossip_meetings();
        let this = self.clone();
        let inputs = ReplicatorInputs {
            messages,
            events,
            observe: Box::new(move |event| this.observe(event)),
            has_run: false,
        };
        let transfers = self.replicas.start(&self.cell, peers.clone(), inputs)?;
        self.cell.start(&peers)?;
        Ok(transfers)
    }

    /// Starts the jobs that rely on all volumes being open.
    pub fn start_volume_jobs(&self) {
        self.cell.volumes.start(&self.cell.jobs);
        self.cell
            .jobs
            .spawn_for("removed-volumes", &self.volume_remover, VolumeRemover::run);
        self.replicas.start_volume_jobs(&self.cell.jobs);
        self.uploads.start(&self.cell.jobs);
        self.backups.start(&self.cell.jobs);
        self.handover.start(&self.cell.jobs);
        self.retention.start(&self.cell.jobs);
        self.cell
            .jobs
            .spawn_for("link-targets", &self.link_targets, LinkTargetService::run);
        self.cell
            .jobs
            .spawn_for("space", &self.space, SpaceService::run);
    }

    /// Starts the mirrors, which must not push what a missed purge removes.
    pub fn start_mirrors(&self) {
        let jobs = self.cell.jobs.clone();
        self.cell
            .jobs
            .spawn_for("mirrors", &self.mirrors, move |service| {
                mirrors::run(service, jobs.clone())
            });
    }

    /// Shows a change in the cell to the services that react to changes.
    fn observe(&self, event: &PeerEvent) {
        self.cell.settings.observe(event);
        self.retention.pruner.observe(event);
        self.cell.objects.sync.observe(event);
        self.replicas.placement.passes.observe(event);
        self.handover.last_copies.observe(event);
        self.retention.clocks.note_handshake(event);
        self.retention.presence.observe(event);
        self.cell.events.observe(event);
    }
}

impl VolumeWiring for Services {
    fn scan_large_files(&self, volume: &Arc<Volume>) -> VolumeResult<()> {
        self.replicas.keep.scan_now(volume)
    }

    fn open(&self, dir: &Path, name: &VolumeName) -> VolumeResult<Arc<Volume>> {
        let identity = AuthorIdentity {
            node: self.cell.members.id(),
            name: self.cell.options.name.clone(),
        };
        let is_inherited = lock(&self.inherited_volumes).remove(name);
        let start = if is_inherited {
            VolumeStart::TakeOver
        } else {
            VolumeStart::Recover
        };
        if start == VolumeStart::Recover {
            ContentDisk(&self.cell.options.state).place_new_volume(dir)?;
        }

        let listener = Arc::new(CommitForwarder(self.me.clone()));
        let volume = Volume::open(
            dir,
            name.clone(),
            identity,
            listener,
            Thresholds::current().large_file_bytes,
            start,
        )?;
        self.cell.limits.attach(&volume);
        self.cell.tokens.attach(&volume);
        self.backups.attach(&volume);
        volume
            .remover()
            .set_purge_authors(self.cell.members.list_purge_authors());
        volume.set_disk_reserve(self.cell.volumes.reserve.clone());
        let mut prepared = self.replicas.ordering.attach(&volume);
        // The commit comes before the volume can admit any head.
        if prepared.is_ok() && self.rescue.is_due() {
            prepared = volume.commit_rescue();
        }
        if let Err(error) = prepared {
            // A later attempt must not find the worker still writing the journal.
            volume.stop()?;
            return Err(error);
        }
        self.cell
            .volumes
            .connect_export(&volume, self.runtime.clone());
        self.replicas
            .connect_volume(name, &volume, self.runtime.clone());
        Ok(volume)
    }

    fn announce(&self, name: &VolumeName) {
        self.replicas.keep.scans.request(name);
        self.cell.events.mark_volume(name);
        let saved = self.replicas.replication.load_announcements(name);
        self.replicas
            .replication
            .send(ReplicatorMessage::Opened(name.clone(), saved));
    }
}

/// Tells the services of a volume's commits. Runs on the volume's thread.
struct CommitForwarder(Weak<Services>);

impl CommitListener for CommitForwarder {
    fn admitted(&self, volume: &VolumeName) {
        if let Some(services) = self.0.upgrade() {
            services.cell.events.mark_volume(volume);
        }
    }

    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        if let Some(services) = self.0.upgrade() {
            services.cell.events.mark_volume(volume);
            services.replicas.transfers.note_commit();
            services
                .replicas
                .replication
                .send(ReplicatorMessage::Committed(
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
        services.cell.events.mark_volume(volume);
        services.replicas.transfers.note_commit();
        let replication = &services.replicas.replication;
        replication.send(ReplicatorMessage::Accepted(
            volume.clone(),
            head.clone(),
            pack,
        ));
        // The replicator takes a local commit for the only head.
        if services
            .cell
            .volumes
            .get(volume)
            .is_some_and(|volume| volume.view().heads.len() > 1)
        {
            replication.send(ReplicatorMessage::Opened(volume.clone(), Vec::new()));
        }
    }

    fn removals_changed(&self) {
        if let Some(services) = self.0.upgrade() {
            services.retention.pruner.note_removals();
        }
    }

    fn began_large_file(&self, volume: &VolumeName, file: Arc<File>, hashed: HashedChunks) {
        if let Some(services) = self.0.upgrade() {
            let upload =
                services
                    .replicas
                    .transfers
                    .clone()
                    .upload_early(volume.clone(), file, hashed);
            services.runtime.spawn(upload);
        }
    }
}
