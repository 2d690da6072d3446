//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::id::VolumeName;
use cellfs_base::jobs::Jobs;
use cellfs_cell::service;
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use cellfs_network::peers::PeerNetwork;
use cellfs_network::request::RequestTable;
use cellfs_network::transfer::TransferService;
use cellfs_volume::Volume;
use tokio::task::JoinHandle;

use crate::holds::HoldReviewer;
use crate::keep::{KeepService, PeerContentFetcher, VolumeTransferStorage};
use crate::old_downloads::OldVersionFetcher;
use crate::pass_trigger::PassTrigger;
use crate::placement::PlacementService;
use crate::placement::eviction::EvictionService;
use crate::promises::PromiseService;
use crate::promises::book::PromiseBook;
use crate::scan_queue::ScanQueue;
use crate::scrub::ScrubService;
use crate::{placement, promises, scrub};

/// The services of this crate.
pub struct ContentServices {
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
    /// The promises that this node has given.
    pub promise_book: Arc<PromiseBook>,
    /// Tells the folders whether awaited content can come.
    pub holds: Arc<HoldReviewer>,
    /// Finds the old versions that this node has missed.
    pub old_versions: Arc<OldVersionFetcher>,
}

cellfs_base::opaque_debug!(ContentServices);

impl ContentServices {
    /// Builds the services, without starting any job.
    pub fn new(cell: &CellServices, promise_book: Arc<PromiseBook>) -> Self {
        let scans = Arc::<ScanQueue>::default();
        let passes = Arc::<PassTrigger>::default();
        let storage = VolumeTransferStorage {
            state_dir: cell.options.state.clone(),
            volumes: cell.volumes.clone(),
            passes: passes.clone(),
        };
        let transfers = TransferService::new(Arc::new(storage));

        let keep = service!(KeepService
            cell[options, members, roles, volumes, objects, inventory]
            [transfers, scans, passes, promise_book], state: Default::default()
        );
        let promises = service!(PromiseService
            cell[options, members, roles, volumes] [keep, promise_book], waiting: Default::default()
        );
        let eviction = service!(EvictionService
            cell[options, volumes] [keep, promises, passes], surplus: Default::default()
        );
        let placement = service!(PlacementService
            cell[options, members, settings, roles, volumes, events] [keep, promises, passes],
            eviction, started: Instant::now(), state: Default::default()
        );
        let scrub = service!(ScrubService
            cell[members, stop, volumes, objects] [keep, passes], packs: Default::default()
        );
        let holds = service!(HoldReviewer
            cell[members, volumes] [keep, placement, promises, transfers, passes]
        );
        let old_versions = service!(OldVersionFetcher
            cell[members, volumes] [keep, promises, transfers, passes], state: Default::default()
        );

        Self {
            transfers,
            scans,
            passes,
            keep,
            promises,
            placement,
            scrub,
            promise_book,
            holds,
            old_versions,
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
    }

    /// Adds the handlers of the commands.
    pub fn serve_commands(&self, table: &mut CommandTable) {
        self.placement.serve_commands(table);
        self.scrub.serve_commands(table);
    }

    /// Starts the jobs that need the peer network, and publishes this node's tags. Returns the job of
    /// the transfers, which the shutdown awaits.
    pub fn start(
        &self,
        cell: &CellServices,
        peers: Arc<PeerNetwork>,
    ) -> CommandResult<JoinHandle<()>> {
        let jobs = &cell.jobs;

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
        self.holds.start(jobs);
        jobs.spawn_for("scrub-chunks", &self.scrub, scrub::check_chunks);
        let old_versions = &self.old_versions;
        jobs.spawn_for("old-versions", old_versions, OldVersionFetcher::run);
    }

    /// Gives a volume its ways to repair objects and to fetch content.
    pub fn connect_volume(&self, name: &VolumeName, volume: &Volume) {
        let read_failed = self.scrub.packs.read_failed.clone();
        volume
            .repo
            .on_unreadable_object(move || read_failed.notify_one());
        volume.large.set_fetcher(Arc::new(PeerContentFetcher {
            keep: Arc::downgrade(&self.keep),
            volume: name.clone(),
            transfers: self.transfers.clone(),
        }));
        let passes = self.passes.clone();
        let request_review = move || passes.sources.request_review();
        volume.holds.set_reviewer(Box::new(request_review));
    }
}
