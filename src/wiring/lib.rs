//! Builds all services of a node, in the order of their dependencies, and starts their jobs.
//!
//! Invariant: no service refers to this crate. The calls from a lower service to a higher one all
//! pass through the hooks at the end of this file.

#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod test_kit;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use cellfs_backups::rescue::RescueService;
use cellfs_backups::{BackupService, BackupState};
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_cell::service;
use cellfs_cell::volumes::VolumeWiring;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_cell::wiring::{CellServices, CellStateFiles};
use cellfs_commits::view::HeadInfo;
use cellfs_content::promises::book::PromiseBook;
use cellfs_content::wiring::ContentServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_files::conversion::ConversionService;
use cellfs_files::link_targets::LinkTargetService;
use cellfs_files::uploads::UploadService;
use cellfs_files::wiring::FileServices;
use cellfs_files::{Files, GuestUploads};
use cellfs_handover::HandoverService;
use cellfs_health::HealthService;
use cellfs_health::departure::DepartureCheck;
use cellfs_history::HistoryService;
use cellfs_mirrors::MirrorService;
use cellfs_network::peers::{PeerEvent, PeerNetwork};
use cellfs_network::request::RequestTable;
use cellfs_ordering::OrderingService;
use cellfs_plain::adoption::AdoptionService;
use cellfs_plain::checkout::CheckoutService;
use cellfs_plain::space::SpaceService;
use cellfs_replication::ReplicatorMessage;
use cellfs_replication::driver::ReplicatorInputs;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_retention::RetentionService;
use cellfs_retention::volume_removal::VolumeRemover;
use cellfs_volume::{
    AuthorIdentity, CommitListener, HashedChunks, Volume, VolumeResult, VolumeStart,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub use cellfs_cell::wiring::ServiceInputs;

/// All services of a node.
pub struct Services {
    /// The members, settings and volumes of the cell.
    pub cell: CellServices,
    /// The content that this node should have.
    pub content: ContentServices,
    /// The replication of commits, and the consistency levels.
    pub replicas: ReplicaServices,
    /// The voters and leases of ordered directories.
    pub ordering: Arc<OrderingService>,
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
    handover: Arc<HandoverService>,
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

cellfs_base::opaque_debug!(Services);

impl Services {
    /// Loads the node's own state files and builds the services, without starting any job.
    pub fn open(
        inputs: ServiceInputs,
    ) -> CommandResult<(Arc<Self>, mpsc::Receiver<ReplicatorMessage>)> {
        let inherited_volumes = Mutex::new(inputs.inherited_volumes.clone());
        let state_files = CellStateFiles::load(&inputs)?;
        let promise_book =
            PromiseBook::open(PromiseBook::path_in(&inputs.options.state)).map_err(|e| {
                CommandError::failed(format!("the node's promises cannot be read: {e}"))
            })?;
        let promise_book = Arc::new(promise_book);
        let backup_state = BackupState::load(&inputs.options)?;
        let (queue, replicator) = mpsc::channel(cellfs_replication::QUEUE_CAPACITY);

        let services = Arc::new_cyclic(|me: &Weak<Self>| {
            let cell = CellServices::new(inputs, state_files, me.clone());
            let content = ContentServices::new(&cell, promise_book);
            let replicas = ReplicaServices::new(&cell, &content, queue);
            let ordering = OrderingService::new(&cell, &replicas);
            let mirrors = MirrorService::new(&cell, &replicas);
            let gateway = FileServices::new(&cell, &replicas, &ordering, &mirrors);
            let backups = BackupService::new(
                &cell,
                &content,
                &replicas,
                &ordering,
                &mirrors,
                backup_state,
            );
            let rescue = RescueService::new(&cell, &replicas, &backups);
            let retention = RetentionService::new(
                &cell,
                &content,
                &replicas,
                &mirrors,
                &gateway.uploads,
                &backups,
            );
            let handover = HandoverService::new(
                &cell,
                &content,
                &replicas,
                &ordering,
                &mirrors,
                &retention.surveyor,
            );
            let volume_remover = VolumeRemover::new(
                &cell,
                &content,
                &replicas,
                &mirrors,
                &backups,
                &retention.surveyor,
            );
            let history = HistoryService::new(&cell, &retention.surveyor, &handover.holdings);
            let adoption = AdoptionService::new(&cell, &content, &replicas, &retention.surveyor);
            let checkout = CheckoutService::new(&cell, &replicas);
            let space = SpaceService::new(&cell, &backups);
            let health = service!(HealthService
                cell[options, members, roles, volumes, events, folders, jobs]
                content[placement, scrub, transfers] replicas[replication] retention[clocks]
                handover[availability] gateway[uploads]
                [mirrors, checkout, ordering, backups, rescue],
                departure: DepartureCheck::new(handover.losses.clone()), certificate: Default::default()
            );

            Self {
                cell,
                content,
                replicas,
                ordering,
                files: gateway.files,
                guests: gateway.guests,
                uploads: gateway.uploads,
                mirrors,
                backups,
                rescue,
                volume_remover,
                retention,
                handover,
                history,
                adoption,
                conversion: gateway.conversion,
                checkout,
                link_targets: gateway.link_targets,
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
        self.content.serve_requests(&mut table);
        self.replicas.serve_requests(&mut table);
        self.ordering.serve_requests(&mut table);
        self.retention.serve_requests(&mut table);
        self.handover.serve_requests(&mut table);
        self.files.serve_requests(&mut table);
        table
    }

    /// Returns the handlers of the commands.
    pub fn command_table(&self) -> CommandTable {
        let mut table = CommandTable::default();
        self.cell.serve_commands(&mut table);
        self.content.serve_commands(&mut table);
        self.replicas.levels.serve_commands(&mut table);
        self.ordering.serve_commands(&mut table);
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
        self.replicas.start(&self.cell.jobs, inputs);
        let transfers = self.content.start(&self.cell, peers.clone())?;
        self.cell.start(&peers)?;
        Ok(transfers)
    }

    /// Starts the jobs that rely on all volumes being open.
    pub fn start_volume_jobs(&self) {
        self.cell.volumes.start(&self.cell.jobs);
        self.cell
            .jobs
            .spawn_for("removed-volumes", &self.volume_remover, VolumeRemover::run);
        self.content.start_volume_jobs(&self.cell.jobs);
        self.cell
            .jobs
            .spawn_for("ordering", &self.ordering, OrderingService::run);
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
                cellfs_mirrors::run(service, jobs.clone())
            });
    }

    /// Shows a change in the cell to the services that react to changes.
    fn observe(&self, event: &PeerEvent) {
        self.cell.settings.observe(event);
        self.retention.pruner.observe(event);
        self.cell.objects.sync.observe(event);
        self.content.placement.passes.observe(event);
        self.handover.last_copies.observe(event);
        self.retention.clocks.note_handshake(event);
        self.retention.presence.observe(event);
        self.cell.events.observe(event);
    }
}

impl VolumeWiring for Services {
    fn scan_large_files(&self, volume: &Arc<Volume>) -> VolumeResult<()> {
        self.content.keep.scan_now(volume)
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
            .remover
            .set_purge_authors(self.cell.members.list_purge_authors());
        volume.set_disk_reserve(self.cell.volumes.reserve.clone());
        let mut prepared = self.ordering.attach(&volume);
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
        self.content.connect_volume(name, &volume);
        self.replicas
            .connect_volume(name, &volume, self.runtime.clone());
        Ok(volume)
    }

    fn announce(&self, name: &VolumeName) {
        self.content.keep.scans.request(name);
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
            services.content.transfers.note_commit();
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
        services.content.transfers.note_commit();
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
                    .content
                    .transfers
                    .clone()
                    .upload_early(volume.clone(), file, hashed);
            services.runtime.spawn(upload);
        }
    }
}
