//! Files that clients without a mount hold open, and write piece by piece. SFTP is such a client.
//!
//! All handles that one token has to a path share a `shared_file`. Its changes go into a `draft` on the disk, which the
//! token's clients see in place of the volume's version, and which becomes one write of [`Files`] at a time.
//!
//! | Kind of draft | Begins with | Is published |
//! |---|---|---|
//! | Upload | An open that creates or truncates | At a close, a sync or a rename. Without one it stays, and can be resumed. |
//! | Edit | A write in place, or an append | Also after a second, and when its clients have gone |
//!
//! Invariants: what a client has been told is on the disk, and outlasts its connection and this process. An upload that
//! has lost a write is never published. Threads: the runtime, with disk access on blocking threads, and the job `upkeep`.

mod base;
mod directories;
mod discarded;
mod draft;
mod error;
mod growth;
mod handle;
mod marks;
mod names;
mod publish;
mod shared_file;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_model::record::state::RecordState;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{PathRefusal, PathStatus};
use cellfs_volume::rules::limits::QuotaRoom;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::discarded::DiscardedUploads;
pub use self::error::{UploadError, UploadResult};
pub use self::handle::{OpenFileHandle, OpenFileRequest};
use self::marks::OwedUploadMark;
use self::shared_file::SharedFile;
pub use self::upkeep::UploadStatus;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::volumes::VolumeService;
use cellfs_replication::levels::LevelService;

use crate::{ClientCredentials, Files, FilesCall, FilesError};

/// Whose files these are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadClient {
    /// The name of the token. All its keys share their open files.
    pub token: String,
    /// The fingerprint of the SSH key that the client has proved.
    pub key: String,
}

/// A path in a volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UploadPlace {
    /// The id of the volume.
    pub volume: VolumeName,
    /// The path, without symbolic links.
    pub path: VolumePath,
}

impl UploadPlace {
    fn starts_with(&self, above: &Self) -> bool {
        self.volume == above.volume && self.path.starts_with(&above.path)
    }
}

/// What a client sees of a regular file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFileFacts {
    /// The permissions.
    pub mode: u32,
    /// The length in bytes.
    pub size: u64,
    /// The modification time in seconds since 1970.
    pub modified_s: i64,
}

/// The files that have a name, and a handle or a draft, by token and place.
type SharedFileTable = BTreeMap<(String, UploadPlace), Arc<SharedFile>>;

/// Keeps the open files and unfinished uploads of a node.
pub struct UploadService {
    pub(crate) files: Arc<Files>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) levels: Arc<LevelService>,
    pub(crate) state: UploadState,
}

cellfs_base::opaque_debug!(UploadService);

/// The state of [`UploadService`].
#[derive(Default)]
pub(crate) struct UploadState {
    /// Locked before the summary of a file.
    table: Mutex<SharedFileTable>,
    /// The last state of a volume in which all drafts were found in their directories.
    followed: Mutex<Option<(VolumeName, RecordState)>>,
    owed_marks: Mutex<Vec<Arc<OwedUploadMark>>>,
    discarded: DiscardedUploads,
    /// Wakes the job.
    has_work: Notify,
}

impl UploadService {
    /// Returns the quota of a volume with its unused part. The caller has checked that the client may see the volume.
    pub async fn measure_room(&self, volume: &VolumeName) -> UploadResult<Option<QuotaRoom>> {
        let volume = self.require_volume(volume)?;
        let room = volume.blocking(|volume| Ok(volume.limits.measure_room()?));
        Ok(room.await.map_err(FilesError::from)?)
    }

    fn require_volume(&self, id: &VolumeName) -> UploadResult<Arc<Volume>> {
        let volume = self.volumes.get(id);
        Ok(volume.ok_or_else(|| FilesError::NoVolume(id.clone()))?)
    }

    fn begin_call(&self, client: &UploadClient, volume: &VolumeName) -> FilesCall {
        let credentials = ClientCredentials::Token(self.tokens.issue_credential(&client.key));
        let demand = ConsistencyDemand {
            level: ConsistencyLevel::Lazy,
            timeout: Duration::from_secs(60),
        };
        let mut call = FilesCall::new(credentials, volume.clone(), demand);
        call.awaits_path_levels = false;
        call
    }

    /// Returns the volume's version of a path.
    async fn find_published(
        &self,
        client: &UploadClient,
        place: &UploadPlace,
    ) -> UploadResult<Option<PathStatus>> {
        let mut call = self.begin_call(client, &place.volume);
        match self.files.stat(&mut call, place.path.clone(), None).await {
            Ok(status) => Ok(Some(status)),
            Err(FilesError::Path(PathRefusal::NotFound(_))) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the volume's version of a file has reached the level that `.gitattributes` gives it.
    async fn await_level(&self, client: &UploadClient, place: &UploadPlace) -> UploadResult<()> {
        // In an ordered directory, another node may have made the commit. The lookup brings the commit here.
        self.find_published(client, place).await?;
        let volume = self.require_volume(&place.volume)?;
        let waiting = self.levels.await_file_level(&volume, place.path.clone());
        match waiting.await.map_err(FilesError::from)? {
            Some(miss) => Err(UploadError::LevelMissed(miss)),
            None => Ok(()),
        }
    }

    fn find_file(&self, client: &UploadClient, place: &UploadPlace) -> Option<Arc<SharedFile>> {
        let key = (client.token.clone(), place.clone());
        lock(&self.state.table).get(&key).cloned()
    }

    fn list_files(&self) -> Vec<Arc<SharedFile>> {
        lock(&self.state.table).values().cloned().collect()
    }

    /// Takes a file out of the table. Its handles keep working.
    fn remove_name(&self, file: &SharedFile) {
        let mut table = lock(&self.state.table);
        file.summary().leave_table(&mut table);
    }

    fn forget_if_unused(&self, file: &SharedFile) {
        let mut table = lock(&self.state.table);
        let mut summary = file.summary();
        if summary.handles == 0 && summary.draft.is_none() {
            summary.leave_table(&mut table);
        }
    }
}
