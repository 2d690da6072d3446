//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::jobs::Jobs;
use cellfs_cell::service;
use cellfs_cell::wiring::CellServices;
use cellfs_content::wiring::ContentServices;
use cellfs_network::request::RequestTable;
use cellfs_volume::Volume;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::driver::ReplicatorInputs;
use crate::leaders::LeaderService;
use crate::levels::LevelService;
use crate::levels::confirm::SyncWaiter;
use crate::receipt::ReceiptService;
use crate::{ReplicationService, ReplicatorMessage, driver};

/// The services of this crate.
pub struct ReplicaServices {
    /// Announces and fetches commits.
    pub replication: Arc<ReplicationService>,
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
        content: &ContentServices,
        queue: mpsc::Sender<ReplicatorMessage>,
    ) -> Self {
        let replication = service!(ReplicationService
            cell[members, roles, volumes, messages] content[transfers, scans, old_versions],
            queue, state: Default::default()
        );
        let levels = service!(LevelService
            cell[stop, members, roles, volumes, objects, inventory, folders]
            content[keep, placement, passes, holds]
        );
        let leaders = service!(LeaderService
            cell[members, roles, volumes],
            state: Default::default(), turn_closed: Default::default()
        );
        let receipt = service!(ReceiptService
            cell[members, settings, roles, volumes, objects] [replication],
            answers: Default::default()
        );

        Self {
            replication,
            levels,
            leaders,
            receipt,
        }
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(&self, table: &mut RequestTable) {
        self.replication.serve_requests(table);
        self.levels.serve_requests(table);
        self.leaders.serve_requests(table);
    }

    /// Starts the replicator.
    pub fn start(&self, jobs: &Jobs, inputs: ReplicatorInputs) {
        let inputs = Arc::new(tokio::sync::Mutex::new(inputs));
        jobs.spawn_for("replication", &self.replication, move |service| {
            driver::run(service, inputs.clone())
        });
    }

    /// Gives a volume its way to wait for other members.
    pub fn connect_volume(&self, name: &VolumeName, volume: &Volume, runtime: Handle) {
        volume.levels.connect(Arc::new(SyncWaiter {
            levels: Arc::downgrade(&self.levels),
            volume: name.clone(),
            runtime,
        }));
    }
}
