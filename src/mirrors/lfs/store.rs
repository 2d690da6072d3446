//! The volume's side of a mirror's transfers: reads content from this node or from members, and
//! stores content as the git-lfs gateway does.
//!
//! Invariant: purged content is neither read nor stored. Threads: the runtime.

use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cellfs_base::content::ContentReader;
use cellfs_base::id::Oid;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_cell::volumes::large_file_index::{
    LargeFileIndex, LargeFileIndexError, LocalAvailability, head_id,
};
use cellfs_control::failure::CommandResult;
use cellfs_network::peers::MemberState;
use cellfs_volume::Volume;
use tempfile::NamedTempFile;

use super::client::{LfsDirection, PIECE_BYTES};
use super::gaps::{ContentGap, LfsFailure};
use super::pointers::LfsPointer;
use crate::MirrorService;

/// After this many files that no member delivered, the round stops waiting for members. The files
/// come in random order, so a later round gets further.
const FAILED_FETCHES_MAX: usize = 4;

/// The large files of a volume, for the transfers of one round.
pub(super) struct MirrorContentStore {
    service: Arc<MirrorService>,
    volume: Arc<Volume>,
    index: Arc<LargeFileIndex>,
    failed_fetches: AtomicUsize,
}

impl MirrorContentStore {
    pub(super) async fn open(
        service: &Arc<MirrorService>,
        volume: &Arc<Volume>,
    ) -> CommandResult<Self> {
        let index = service.blocking_with(volume, |service, volume| {
            Ok(service.volumes.large_file_index(volume)?)
        });
        Ok(Self {
            index: index.await?,
            service: service.clone(),
            volume: volume.clone(),
            failed_fetches: AtomicUsize::new(0),
        })
    }

    /// Returns the pointers that are worth a question to the server.
    pub(super) async fn select(
        &self,
        direction: LfsDirection,
        pointers: HashSet<LfsPointer>,
    ) -> CommandResult<Vec<LfsPointer>> {
        let service = self.service.clone();
        let select = move |index: &Arc<LargeFileIndex>, volume: &Arc<Volume>| {
            if direction == LfsDirection::Upload {
                index_history(&service, index, volume, &pointers)?;
            }
            let mut selected = Vec::new();
            for pointer in pointers {
                let purge = volume.remover.check_large_not_purged(&pointer.sha256);
                let is_needless = purge.is_err()
                    || match direction {
                        LfsDirection::Upload => is_expired(index, volume, pointer)?,
                        LfsDirection::Download => is_stored(index, pointer)?,
                    };
                selected.extend((!is_needless).then_some(pointer));
            }
            Ok(selected)
        };
        self.index.blocking_with(&self.volume, select).await
    }

    /// Opens content, which members deliver if this node lacks it.
    pub(super) async fn read(
        &self,
        pointer: LfsPointer,
    ) -> Result<Box<dyn ContentReader>, LfsFailure> {
        let members = &self.service.members;
        let sha256 = pointer.sha256;
        let may_fetch = members.has_connected_peers()
            && self.failed_fetches.load(Ordering::Relaxed) < FAILED_FETCHES_MAX;
        let mut found = self.find(pointer).await?;
        if found == LocalAvailability::Unknown {
            if let Err(error) = self
                .service
                .objects
                .learn_manifest(&self.volume, sha256)
                .await
            {
                tracing::debug!(%error, "no node has a large file of a mirror");
            }
            found = self.find(pointer).await?;
        }

        let is_local = found == LocalAvailability::Complete(pointer.len);
        if !is_local && found != LocalAvailability::Partial(pointer.len) {
            return Err(ContentGap::NeverStored.into());
        }
        let open = self.index.blocking(move |index| {
            // A member that does not deliver is noticed before the request begins.
            let is_delivered = |head| may_fetch && index.probe_peers(&head).is_ok();
            if is_local || index.head(&sha256).is_some_and(is_delivered) {
                Ok(index.source(&sha256, may_fetch)?)
            } else {
                Ok(None)
            }
        });
        if let Some(content) = open.await? {
            return Ok(content);
        }
        self.failed_fetches.fetch_add(1, Ordering::Relaxed);
        let others = members
            .peers()
            .map(|peers| peers.members())
            .unwrap_or_default();
        let may_have =
            |state: &MemberState| matches!(state, MemberState::Alive | MemberState::Unreachable);
        if others.iter().any(|member| may_have(&member.state)) {
            Err(ContentGap::Unreachable.into())
        } else {
            Err(ContentGap::Lost.into())
        }
    }

    async fn find(&self, pointer: LfsPointer) -> CommandResult<LocalAvailability> {
        let find = move |index: &Arc<LargeFileIndex>| Ok(index.find(&pointer.sha256)?);
        self.index.blocking(find).await
    }

    pub(super) fn find_disk_room(&self) -> IncomingRoom {
        IncomingRoom::for_content(&self.service.volumes, self.volume.name())
    }

    pub(super) async fn create_temp_file(&self) -> CommandResult<NamedTempFile> {
        self.index
            .blocking(|index| Ok(index.create_temp_file()?))
            .await
    }

    /// Durably stores a download, if it has the pointer's hash.
    pub(super) async fn insert(
        &self,
        pointer: LfsPointer,
        file: NamedTempFile,
    ) -> Result<(), LfsFailure> {
        let store = move |index: &Arc<LargeFileIndex>| {
            Ok(index.store_upload(&pointer.sha256, file.into_temp_path()))
        };
        match self.index.blocking(store).await? {
            Ok(()) => {
                self.service.objects.announce_upload();
                Ok(())
            }
            Err(LargeFileIndexError::HashMismatch(_)) => {
                Err(ContentGap::Refused("content with another hash".to_owned()).into())
            }
            Err(error) => Err(LfsFailure::stop_round(error)),
        }
    }

    /// Replaces pointers in the folder by their content, which this node has.
    pub(super) async fn show_in_folder(&self, pointers: Vec<LfsPointer>) -> CommandResult<()> {
        let show = move |index: &Arc<LargeFileIndex>, volume: &Arc<Volume>| {
            for pointer in pointers {
                copy_into_container(index, volume, pointer)?;
            }
            Ok(volume.promote_pointers_in_folder()?)
        };
        self.index.blocking_with(&self.volume, show).await
    }
}

/// Indexes the manifests of versions that were never in this node's view, or only briefly.
fn index_history(
    service: &MirrorService,
    index: &LargeFileIndex,
    volume: &Arc<Volume>,
    pointers: &HashSet<LfsPointer>,
) -> CommandResult<()> {
    let is_unknown = |pointer: &&LfsPointer| index.head(&pointer.sha256).is_none();
    let unknown: Vec<&LfsPointer> = pointers.iter().filter(is_unknown).collect();
    if unknown.is_empty() {
        return Ok(());
    }

    let heads: Vec<Oid> = service.inventory.with_version_index(volume, |versions| {
        versions.update(volume, &volume.view())?;
        let named = unknown
            .iter()
            .filter_map(|pointer| versions.contents().get(&pointer.sha256));
        Ok(named.flat_map(|history| &history.heads).copied().collect())
    })?;
    // A cut removes the manifests of old versions.
    let stored = heads
        .into_iter()
        .filter(|head| volume.large.manifest_head(head).is_ok());
    Ok(index.insert_heads(stored)?)
}

fn is_stored(index: &LargeFileIndex, pointer: LfsPointer) -> CommandResult<bool> {
    Ok(index.find(&pointer.sha256)? == LocalAvailability::Complete(pointer.len))
}

/// Returns whether the retention policy has given up content that this node no longer has.
fn is_expired(index: &LargeFileIndex, volume: &Volume, pointer: LfsPointer) -> CommandResult<bool> {
    let head = index.head(&pointer.sha256);
    Ok(
        head.is_some_and(|head| volume.large.has_expired(&head_id(&head)))
            && !is_stored(index, pointer)?,
    )
}

/// Joins the chunks of a file, because the volume promotes only pointers to containers.
fn copy_into_container(
    index: &Arc<LargeFileIndex>,
    volume: &Volume,
    pointer: LfsPointer,
) -> CommandResult<()> {
    let container = volume.chunks()?.container(&pointer.sha256);
    if container
        .map_err(LargeFileIndexError::from)?
        .is_some_and(|container| container.is_complete)
    {
        return Ok(());
    }

    let Some(mut content) = index.local_source(&pointer.sha256)? else {
        return Ok(());
    };
    let mut file = index.create_temp_file()?;
    let mut at = 0;
    while at < content.len() {
        let piece = content.read(at, PIECE_BYTES)?;
        file.write_all(&piece)?;
        at += piece.len() as u64;
    }
    Ok(index.store_upload(&pointer.sha256, file.into_temp_path())?)
}
