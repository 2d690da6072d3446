//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;

use cellfs_backups::BackupService;
use cellfs_cell::service;
use cellfs_cell::wiring::CellServices;
use cellfs_content::wiring::ContentServices;
use cellfs_files::uploads::UploadService;
use cellfs_mirrors::MirrorService;
use cellfs_replication::wiring::ReplicaServices;

use crate::RetentionService;
use crate::clocks::ClockWatch;
use crate::expiry::ExpiryService;
use crate::history::HistoryCutter;
use crate::inquiry::CutInquiry;
use crate::presence::{LedgerStore, PresenceTracker};
use crate::prune::RepositoryPruner;
use crate::purge::PurgeService;
use crate::purge::erase::PurgeEraser;
use crate::purge::progress::PurgeTracker;
use crate::survey::ContentSurveyor;

impl RetentionService {
    /// Builds the services, without starting any job.
    pub fn new(
        cell: &CellServices,
        content: &ContentServices,
        replicas: &ReplicaServices,
        mirrors: &Arc<MirrorService>,
        uploads: &Arc<UploadService>,
        backups: &Arc<BackupService>,
    ) -> Arc<Self> {
        let presence = service!(PresenceTracker
            cell[members, volumes], ledger: LedgerStore::open(cell.options.state.join("retention"))
        );
        let clocks = service!(ClockWatch cell[members, volumes], skews: Default::default());
        let surveyor = service!(ContentSurveyor
            cell[members, volumes, objects, inventory] content[keep, promise_book] [presence]
        );
        let expiry = service!(ExpiryService
            cell[members, settings, volumes, inventory] content[placement, transfers, passes]
            [presence, clocks, surveyor], pass: Default::default()
        );
        let inquiry = service!(CutInquiry
            cell[members, volumes, inventory] [mirrors, clocks], reviews: Default::default()
        );
        let eraser = service!(PurgeEraser
            cell[objects, inventory] content[placement, transfers] [surveyor],
            blob_ids: Default::default()
        );
        let pruner = service!(RepositoryPruner
            cell[inventory] content[keep, placement, scans] [inquiry, eraser],
            state: Default::default()
        );
        let cutter = service!(HistoryCutter
            cell[members, settings, roles, volumes, inventory] [mirrors, clocks, inquiry, pruner]
        );
        let tracker = service!(PurgeTracker
            cell[stop, members, volumes] [eraser, pruner, uploads, backups]
        );
        let purges = service!(PurgeService
            cell[options, members, volumes, objects] replicas[replication]
            [mirrors, eraser, pruner, tracker, uploads]
        );
        service!(Self
            cell[members, volumes, inventory]
            [presence, clocks, surveyor, expiry, inquiry, pruner, cutter, tracker, purges]
        )
    }
}
