//! The node's large files behind the git-lfs gateway.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::content::ContentReader;
use cellfs_base::id::VolumeName;
use cellfs_base::tasks;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_cell::volumes::large_file_index::{
    LargeFileIndex, LargeFileIndexError, LocalAvailability,
};
use cellfs_cell::volumes::{VolumeService, large_file_index};
use cellfs_ordering::OrderingService;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::Volume;
use futures::StreamExt;
use futures::future::BoxFuture;
use tempfile::TempPath;

use super::OrderedLfsLocks;
use super::{LfsHost, LfsPresence, LfsRefusal, LfsResult, PresenceCheck};
use crate::git::MissingVolume;

/// Hashing budget in bytes per upload batch. The client must upload the files left unverified.
const HASHED_BYTES_MAX: u64 = 2 << 30;

/// Manifests that one request fetches from other nodes at a time.
const MANIFEST_LOOKUPS_MAX: usize = 8;
/// A batch is answered after this long even if a member is silent; git-lfs gives up after 30 s.
const MANIFEST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

fn failed(e: impl std::fmt::Display) -> LfsRefusal {
    LfsRefusal::Failed(e.to_string())
}

impl From<LargeFileIndexError> for LfsRefusal {
    fn from(e: LargeFileIndexError) -> Self {
        match e {
            LargeFileIndexError::HashMismatch(sha256) => Self::HashMismatch(sha256),
            e if e.is_full() => Self::Full,
            e => failed(e),
        }
    }
}

/// The services that the git-lfs gateway needs.
pub struct LfsBackend {
    /// Decides what a token permits.
    pub tokens: Arc<TokenService>,
    /// This node's rights, and the other members.
    pub members: Arc<MemberService>,
    /// The open volumes.
    pub volumes: Arc<VolumeService>,
    /// Content by id.
    pub objects: Arc<ObjectService>,
    /// The voters and leases of ordered directories.
    pub ordering: Arc<OrderingService>,
}

cellfs_base::opaque_debug!(LfsBackend);

impl LfsBackend {
    fn volume(&self, name: &VolumeName) -> LfsResult<Arc<Volume>> {
        let v = self.volumes.get(name);
        let volume = v.ok_or_else(|| LfsRefusal::NotFound(name.clone()))?;
        if volume.remover.has_applied_purges() {
            Ok(volume)
        } else {
            Err(LfsRefusal::Busy(format!(
                "volume {name} is removing purged content"
            )))
        }
    }

    /// Returns the objects that clones must not reveal, and looks for the others on other nodes.
    async fn prepare_download(&self, name: &VolumeName, ids: &[Sha256]) -> LfsResult<Vec<Sha256>> {
        let volume = &self.volume(name)?;
        let mut files = ids.to_vec();
        let v = volume.clone();
        let asked = files.clone();
        let unexported = tasks::spawn_blocking(move || v.unexported_files(asked));
        let unexported = unexported.await.map_err(failed)?.map_err(failed)?;
        files.retain(|file| !unexported.contains(file));
        let lookups = futures::stream::iter(files).for_each_concurrent(
            MANIFEST_LOOKUPS_MAX,
            |file| async move {
                if let Err(error) = self.objects.learn_manifest(volume, file).await {
                    tracing::debug!(%error, "no node has a git-lfs object");
                }
            },
        );
        let _ = tokio::time::timeout(MANIFEST_LOOKUP_TIMEOUT, lookups).await;
        Ok(unexported)
    }

    /// Runs `work` with the volume's large-file index on a blocking thread.
    async fn with_index<T: Send + 'static>(
        &self,
        name: &VolumeName,
        work: impl FnOnce(&Arc<LargeFileIndex>) -> Result<T, LargeFileIndexError> + Send + 'static,
    ) -> LfsResult<T> {
        let volumes = self.volumes.clone();
        let volume = self.volume(name)?;
        let done = tasks::spawn_blocking(move || work(&volumes.large_file_index(&volume)?));
        Ok(done.await.map_err(failed)??)
    }
}

impl LfsHost for LfsBackend {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.tokens.authorize(token)
    }

    fn ordered_locks(&self, volume: &VolumeName) -> Option<OrderedLfsLocks> {
        OrderedLfsLocks::of(&self.ordering, volume)
    }

    fn volume_id(&self, name: VolumeName) -> VolumeName {
        self.volumes.live_id_of(name)
    }

    fn dir<'a>(
        &'a self,
        name: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, LfsResult<PathBuf>> {
        Box::pin(async move {
            let create = missing == MissingVolume::Create;
            if create && self.members.is_leaving() {
                let why = "this node is leaving the cell".to_owned();
                return Err(LfsRefusal::Busy(why));
            }
            let receipt = self.volumes.await_receipt(name).await;
            receipt.map_err(|error| LfsRefusal::Busy(error.to_string()))?;
            let volume = match self.volume(name) {
                Err(LfsRefusal::NotFound(_)) if create => {
                    let n = name.clone();
                    let made = self
                        .volumes
                        .blocking(move |volumes| volumes.open_or_create(&n))
                        .await;
                    made.map_err(failed)?
                }
                found => found?,
            };
            Ok(large_file_index::lfs_dir(&volume))
        })
    }

    fn content_dir(&self, name: &VolumeName) -> Option<PathBuf> {
        Some(self.volumes.get(name)?.content_dir().join("lfs"))
    }

    fn find_disk_room(&self, volume: &VolumeName) -> Option<IncomingRoom> {
        Some(IncomingRoom::for_content(&self.volumes, volume))
    }

    fn check_room<'a>(&'a self, name: &'a VolumeName, size: u64) -> BoxFuture<'a, LfsResult<()>> {
        Box::pin(async move {
            let Some(volume) = self.volumes.get(name) else {
                return Ok(());
            };
            match self.objects.reserve_room(&volume, size).await {
                Err(error @ cellfs_volume::error::VolumeError::Limit(_)) => {
                    Err(LfsRefusal::OverQuota(error.to_string()))
                }
                reserved => reserved.map(drop).map_err(failed),
            }
        })
    }

    fn presence<'a>(
        &'a self,
        name: &'a VolumeName,
        ids: Vec<Sha256>,
        check: PresenceCheck,
    ) -> BoxFuture<'a, LfsResult<Vec<LfsPresence>>> {
        Box::pin(async move {
            let has_peers = self.members.has_connected_peers();
            self.with_index(name, move |index| {
                let mut left = HASHED_BYTES_MAX;
                let find = |id: &Sha256| {
                    let found = match check {
                        PresenceCheck::Verified => index.find_verified(id, &mut left)?,
                        PresenceCheck::Indexed => index.find(id)?,
                    };
                    Ok(match found {
                        LocalAvailability::Complete(len) => LfsPresence::Complete(len),
                        LocalAvailability::Partial(len) if has_peers => LfsPresence::Fetchable(len),
                        LocalAvailability::Partial(len) => LfsPresence::Partial(len),
                        LocalAvailability::Unknown => LfsPresence::Absent,
                    })
                };
                ids.iter().map(find).collect()
            })
            .await
        })
    }

    fn downloadable<'a>(
        &'a self,
        name: &'a VolumeName,
        ids: Vec<Sha256>,
    ) -> BoxFuture<'a, LfsResult<Vec<LfsPresence>>> {
        Box::pin(async move {
            let unexported = self.prepare_download(name, &ids).await?;
            let mut found = self
                .presence(name, ids.clone(), PresenceCheck::Indexed)
                .await?;
            for (id, presence) in ids.iter().zip(&mut found) {
                if unexported.contains(id) {
                    *presence = LfsPresence::Absent;
                }
            }
            Ok(found)
        })
    }

    fn open<'a>(
        &'a self,
        name: &'a VolumeName,
        id: Sha256,
    ) -> BoxFuture<'a, LfsResult<Box<dyn ContentReader>>> {
        Box::pin(async move {
            if !self.prepare_download(name, &[id]).await?.is_empty() {
                return Err(LfsRefusal::Absent(id));
            }
            let has_peers = self.members.has_connected_peers();
            let opened = self.with_index(name, move |index| {
                // Probe the first byte, so unavailable content fails before the response starts.
                if let Some(mut source) = index.source(&id, has_peers)?
                    && source.read(0, 1).is_ok()
                {
                    return Ok(Ok(source));
                }
                Ok(Err(match index.find(&id)? {
                    LocalAvailability::Partial(_) => LfsRefusal::Partial(id),
                    _ => LfsRefusal::Absent(id),
                }))
            });
            opened.await?
        })
    }

    fn store_upload<'a>(
        &'a self,
        name: &'a VolumeName,
        id: Sha256,
        file: TempPath,
    ) -> BoxFuture<'a, LfsResult<()>> {
        Box::pin(async move {
            let checked = self.volume(name)?.remover.check_large_not_purged(&id);
            checked.map_err(|_| LfsRefusal::Purged(id))?;
            self.with_index(name, move |index| index.store_upload(&id, file))
                .await?;
            self.objects.announce_upload();
            Ok(())
        })
    }
}
