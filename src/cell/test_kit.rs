//! A cell with one member, for the unit tests of services. No job runs, nothing is mounted, and no
//! port serves clients.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::config::ConfigLayer;
use cellfs_base::id::VolumeName;
use cellfs_base::limit::LARGE_FILE_THRESHOLD;
use cellfs_commits::view::HeadInfo;
use cellfs_network::peers::{CellMembership, PeerConfig, PeerNetwork};
use cellfs_network::request::RequestTable;
use cellfs_network::test_kit::loopback_config;
use cellfs_volume::{AuthorIdentity, CommitListener, Volume, VolumeResult, VolumeStart};
use tempfile::TempDir;

use crate::volumes::reports::MountStatus;
use crate::volumes::{MountedFolders, VolumeWiring};
use crate::wiring::{CellServices, CellStateFiles, ServiceInputs};

const MEMBER_NAME: &str = "only";

struct NoFolders;

impl MountedFolders for NoFolders {
    fn list(&self) -> Vec<MountStatus> {
        Vec::new()
    }

    fn unmount_all(&self) {}
}

/// Ignores the commits of a volume.
pub(crate) struct NullListener;

impl CommitListener for NullListener {
    fn committed(&self, _: &VolumeName, _: &HeadInfo, _: Option<Vec<u8>>) {}
}

/// Opens volumes that no higher service knows of.
struct UnconnectedVolumes(AuthorIdentity);

impl VolumeWiring for UnconnectedVolumes {
    fn open(&self, dir: &Path, name: &VolumeName) -> VolumeResult<Arc<Volume>> {
        Volume::open(
            dir,
            name.clone(),
            self.0.clone(),
            Arc::new(NullListener),
            LARGE_FILE_THRESHOLD,
            VolumeStart::Recover,
        )
    }

    fn announce(&self, _: &VolumeName) {}

    fn scan_large_files(&self, _: &Arc<Volume>) -> VolumeResult<()> {
        Ok(())
    }
}

/// The founder of a cell, called `only`, before its network has started.
pub struct OnlyMember {
    dir: TempDir,
    config: PeerConfig,
    membership: CellMembership,
}

cellfs_base::opaque_debug!(OnlyMember);

impl OnlyMember {
    /// Founds a cell in a temporary state directory.
    pub fn found() -> Self {
        let dir = TempDir::new().expect("a directory");
        let config = loopback_config(&dir, MEMBER_NAME);
        let membership =
            CellMembership::found(&config.key, dir.path(), MEMBER_NAME).expect("a cell");
        Self {
            dir,
            config,
            membership,
        }
    }

    /// Returns the inputs of a member that may write.
    pub fn inputs(&self) -> ServiceInputs {
        let layer = ConfigLayer {
            state: Some(self.dir.path().to_owned()),
            name: Some(MEMBER_NAME.to_owned()),
            ..ConfigLayer::default()
        };
        ServiceInputs {
            options: layer.options(None).expect("valid options"),
            key: self.config.key.clone(),
            cell: self.membership.id(),
            is_read_only_member: false,
            folders: Arc::new(NoFolders),
            inherited_volumes: Default::default(),
        }
    }

    /// Starts the network. Returns the state directory, which must outlive the services.
    pub async fn connect(self, services: &CellServices, requests: RequestTable) -> TempDir {
        let started = PeerNetwork::start(self.config, self.membership, Arc::new(requests)).await;
        let (peers, _events) = started.expect("a network");
        services.members.connect(peers);
        self.dir
    }
}

/// The services of this crate alone.
pub struct TestCellServices {
    services: CellServices,
    _wiring: Arc<dyn VolumeWiring>,
    _dir: TempDir,
}

cellfs_base::opaque_debug!(TestCellServices);

impl Deref for TestCellServices {
    type Target = CellServices;

    fn deref(&self) -> &CellServices {
        &self.services
    }
}

impl TestCellServices {
    /// Builds the services of a member that may write.
    pub async fn new() -> Self {
        let member = OnlyMember::found();
        Self::start(member.inputs(), member).await
    }

    /// Builds the services of a read-only member.
    pub async fn read_only() -> Self {
        let member = OnlyMember::found();
        let inputs = ServiceInputs {
            is_read_only_member: true,
            ..member.inputs()
        };
        Self::start(inputs, member).await
    }

    /// Opens the node's volume. That blocks, which the thread of an async test may not.
    pub fn open_volume(&self) -> Arc<Volume> {
        let open = || self.volumes.open(&self.options.volume).expect("a volume");
        std::thread::scope(|scope| scope.spawn(open).join().expect("no panic"))
    }

    async fn start(inputs: ServiceInputs, member: OnlyMember) -> Self {
        let wiring: Arc<dyn VolumeWiring> = Arc::new(UnconnectedVolumes(AuthorIdentity {
            node: inputs.key.node(),
            name: MEMBER_NAME.to_owned(),
        }));
        let files = CellStateFiles::load(&inputs).expect("state files");
        let services = CellServices::new(inputs, files, Arc::downgrade(&wiring));
        let mut requests = RequestTable::default();
        services.serve_requests(&mut requests);
        let dir = member.connect(&services, requests).await;
        Self {
            services,
            _wiring: wiring,
            _dir: dir,
        }
    }
}
