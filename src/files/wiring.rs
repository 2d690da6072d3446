//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;

use cellfs_cell::service;
use cellfs_cell::wiring::CellServices;
use cellfs_mirrors::MirrorService;
use cellfs_ordering::OrderingService;
use cellfs_replication::wiring::ReplicaServices;

use crate::conversion::ConversionService;
use crate::link_targets::LinkTargetService;
use crate::uploads::UploadService;
use crate::{Files, FilesStore, GuestUploads};

/// The services of this crate.
pub struct FileServices {
    /// The file operations that the gateways share.
    pub files: Arc<Files>,
    /// The uploads through links.
    pub guests: Arc<GuestUploads>,
    /// The open files and unfinished uploads of SFTP.
    pub uploads: Arc<UploadService>,
    /// Turns existing files into large files.
    pub conversion: Arc<ConversionService>,
    /// Binds links to their targets.
    pub link_targets: Arc<LinkTargetService>,
}

cellfs_base::opaque_debug!(FileServices);

impl FileServices {
    /// Builds the services, without starting any job.
    pub fn new(
        cell: &CellServices,
        replicas: &ReplicaServices,
        ordering: &Arc<OrderingService>,
        mirrors: &Arc<MirrorService>,
    ) -> Self {
        let store = service!(FilesStore
            cell[options, members, tokens, roles, volumes, objects, approval]
            replicas[levels, leaders] [ordering],
            hot_files: Default::default(), edits: Default::default(), queues: Default::default(), object_changes: Default::default()
        );
        let files = Arc::new(Files::new(store.clone()));
        let guests = service!(GuestUploads
            [files, store], arriving: Default::default(), paths: Default::default()
        );
        let uploads = service!(UploadService
            cell[tokens, volumes] replicas[levels] [files], state: Default::default()
        );
        let conversion = service!(ConversionService
            cell[members, volumes] replicas[levels] [mirrors]
        );
        let link_targets = service!(LinkTargetService
            cell[members, settings, tokens] replicas[replication]
        );

        Self {
            files,
            guests,
            uploads,
            conversion,
            link_targets,
        }
    }
}
