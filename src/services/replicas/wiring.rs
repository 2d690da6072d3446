//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::id::VolumeName;
use cellfs_base::jobs::Jobs;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use cellfs_network::peers::PeerNetwork;
use cellfs_network::request::RequestTable;
use cellfs_network::transfer::TransferService;
use cellfs_services_cell::service;
use cellfs_services_cell::wiring::CellServices;
use cellfs_volume::Volume;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::copies::holds::HoldReviewer;
use crate::copies::keep::{KeepService, PeerContentFetcher, VolumeTransferStorage};
use crate::copies::old_downloads::OldVersionFetcher;
use crate::copies::pass_trigger::PassTrigger;
use crate::copies::placement::PlacementService;
use crate::copies::placement::eviction::EvictionService;
use crate::copies::promises::PromiseService;
use crate::copies::promises::book::PromiseBook;
use crate::copies::scan_queue::ScanQueue;
use crate::copies::scrub::ScrubService;
use crate::copies::{placement, promises, scrub};
use crate::leaders::LeaderService;
use crate::levels::LevelService;
use crate::levels::confirm::SyncWaiter;
use crate::ordering::OrderingService;
use crate::ordering::commits::CommitCourier;
use crate::ordering::group::VoterGroup;
use crate::receipt::ReceiptService;
use crate::replication::driver::ReplicatorInputs;
use crate::replication::{ReplicationService, ReplicatorMessage, driver};

/// The services of this crate.
pub struct ReplicaServices {
    /// Moves the chunks of large files.
    pub transfers: TransferService,
    /// The volumes whose large files need a scan.
    pub scans: Arc<ScanQueue>,
    /// Requests a pass of the placement.
    pub passes: Arc<PassTrigger>,
    /// Fetches the large files that this node keeps.
    pub keep: Arc<KeepService>,
    /// Gives and asks for promises to keep a copy.
    pub promises: Arc<PromiseService>,
    /// Decides which nodes own a large file.
    pub placement: Arc<PlacementService>,
    /// Finds and repairs damaged content.
    pub scrub: Arc<ScrubService>,
    /// Announces and fetches commits.
    pub replication: Arc<ReplicationService>,
    /// The voters and leases of ordered directories.
    pub ordering: Arc<OrderingService>,
    /// Waits until a write has reached its consistency level.
    pub levels: Arc<LevelService>,
    /// Answers at the level `leader`.
    pub leaders: Arc<LeaderService>,
    /// Notices when a volume has arrived for the first time.
    pub receipt: Arc<ReceiptService>,
}

cellfs_base::opaque_debug!(ReplicaServices);

impl ReplicaServices {
    /// Builds the services, without starting any job. `queue` leads to the replicator.
    pub fn new(
        cell: &CellServices,
        promise_book: &Arc<PromiseBook>,
        queue: mpsc::Sender<ReplicatorMessage>,
    ) -> Self {
        let CellServices {
            options,
            stop,
            folders,
            members,
            settings,
            roles,
            volumes,
            events,
            messages,
            objects,
            inventory,
            ..
        } = cell;
        let scans = Arc::<ScanQueue>::default();
        let passes = Arc::<PassTrigger>::default();
        let storage = VolumeTransferStorage {
            state_dir: options.state.clone(),
            volumes: volumes.clone(),
            passes: passes.clone(),
        };
        let transfers = TransferService::new(Arc::new(storage));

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
            members, stop, volumes, objects, keep, passes
        ] packs: Default::default());
        let holds = service!(HoldReviewer [
            members, volumes, keep, placement, promises, transfers, passes
        ]);
        let old_versions = service!(OldVersionFetcher [
            members, volumes, keep, promises, transfers, passes
        ] state: Default::default());
        let replication = service!(ReplicationService [
            members, roles, volumes, messages, transfers, scans, old_versions
        ] queue, state: Default::default());
        let group = service!(VoterGroup [options, members, settings] state: Default::default());
        let courier = service!(CommitCourier [members, volumes, replication, group]);
        let ordering = service!(OrderingService [
            members, settings, roles, volumes, folders, group, courier
        ] state: Default::default());
        let levels = service!(LevelService [
            stop, members, roles, volumes, objects, inventory, keep, placement,
            passes, holds, folders
        ]);
        let leaders = service!(LeaderService [
            members, roles, volumes
        ] state: Default::default(), turn_closed: Default::default());
        let receipt = service!(ReceiptService [
            members, settings, roles, volumes, objects, replication
        ] answers: Default::default());

        Self {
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
        }
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(&self, table: &mut RequestTable) {
        self.transfers.serve_requests(table);
        let keep = Arc::downgrade(&self.keep);
        let keeps_all = move |name: &_| keep.upgrade().is_some_and(|keep| keep.keeps_all(name));
        self.transfers
            .serve_early_uploads(table, Box::new(keeps_all));
        self.promises.serve_requests(table);
        self.placement.serve_requests(table);
        self.replication.serve_requests(table);
        self.ordering.serve_requests(table);
        self.levels.serve_requests(table);
        self.leaders.serve_requests(table);
    }

    /// Adds the handlers of the commands.
    pub fn serve_commands(&self, table: &mut CommandTable) {
        self.placement.serve_commands(table);
        self.scrub.serve_commands(table);
        self.ordering.serve_commands(table);
        self.levels.serve_commands(table);
    }

    /// Starts the jobs that need the peer network, and publishes this node's tags. Returns the job of
    /// the transfers, which the shutdown awaits.
    pub fn start(
        &self,
        cell: &CellServices,
        peers: Arc<PeerNetwork>,
        inputs: ReplicatorInputs,
    ) -> CommandResult<JoinHandle<()>> {
        let jobs = &cell.jobs;
        let inputs = Arc::new(tokio::sync::Mutex::new(inputs));
        jobs.spawn_for("replication", &self.replication, move |service| {
            driver::run(service, inputs.clone())
        });

        let service = self.transfers.clone();
        let stop = cell.stop.clone();
        let transfers = jobs.spawn("transfers", move || {
            service.clone().run(peers.clone(), stop.clone())
        });

        jobs.spawn_for("large-file-scans", &self.keep, KeepService::run_scans);
        jobs.spawn_for("promises", &self.promises, promises::run);
        scrub::start(&self.scrub, jobs);
        self.placement.publish_tags()?;
        Ok(transfers)
    }

    /// Starts the jobs that rely on all volumes being open.
    pub fn start_volume_jobs(&self, jobs: &Jobs) {
        placement::start(&self.placement, jobs);
        self.levels.holds.start(jobs);
        jobs.spawn_for("scrub-chunks", &self.scrub, scrub::check_chunks);
        let old_versions = &self.replication.old_versions;
        jobs.spawn_for("old-versions", old_versions, OldVersionFetcher::run);
        jobs.spawn_for("ordering", &self.ordering, OrderingService::run);
    }

    /// Gives a volume its ways to repair objects, to fetch content and to wait for other members.
    pub fn connect_volume(&self, name: &VolumeName, volume: &Volume, runtime: Handle) {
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
        let passes = self.passes.clone();
        let request_review = move || passes.sources.request_review();
        volume.holds().set_reviewer(Box::new(request_review));
        volume.set_level_waiter(Arc::new(SyncWaiter {
            levels: Arc::downgrade(&self.levels),
            volume: name.clone(),
            runtime,
        }));
    }
}
