//! Moves the content of large files between a volume and the git-lfs API of a mirror's server.
//!
//! Content travels before the commits that point to it. A fault that a new attempt can repair, such
//! as a broken connection, fails the round before those commits move. Content that one side lacks
//! or refuses leaves a gap: the commits move anyway, and the mirror's state names the gap.
//!
//! Invariant: no state is stored. A new worker offers the server the whole history, and looks for
//! pointers in the whole folder. Threads: the runtime.

mod client;
mod connection;
mod endpoint;
mod gaps;
mod pointers;
mod ssh;
mod store;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::client::fuzzing;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_volume::Volume;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;

use self::client::{BatchPlan, LfsClient, LfsDirection, LfsTransfer};
use self::gaps::{ContentGap, ContentGaps, LfsFailure};
use self::pointers::LfsPointer;
use self::store::MirrorContentStore;
use super::MirrorService;
use super::address::MirrorAddress;
use super::remote::MirrorError;

/// Files that move at a time.
const TRANSFERS_MAX: usize = 4;
/// Content that the server lacks is offered again at most this often, unless the round failed.
/// The time is shorter than that between two polls, so that each poll makes an offer.
const OFFER_INTERVAL: Duration = Duration::from_secs(240);

/// The large files of one mirror.
pub(super) struct LargeFileMirror {
    service: Arc<MirrorService>,
    client: LfsClient,
    uploads: Mutex<UploadProgress>,
    downloads: Mutex<LfsDownloadProgress>,
}

#[derive(Default)]
struct UploadProgress {
    /// The server has all content in the history of these objects.
    complete: Vec<Oid>,
    /// The server has all content in the history of these objects, except for `gaps`.
    offered: Vec<Oid>,
    gaps: ContentGaps,
    /// The content of the branch's newest commit. Known only while there are gaps.
    current: HashSet<LfsPointer>,
    gaps_offered_at: Option<Instant>,
}

#[derive(Default)]
struct LfsDownloadProgress {
    /// Whether the folder is known to show no pointer in place of a file.
    is_folder_complete: bool,
    /// What the downloads of this round could not get.
    refused: ContentGaps,
    /// The files of the folder that remain pointers.
    gaps: ContentGaps,
}

impl LargeFileMirror {
    /// `retry_after_s` receives the pause that a server asks for.
    pub(super) fn new(
        service: &Arc<MirrorService>,
        address: &MirrorAddress,
        retry_after_s: Arc<AtomicU64>,
    ) -> Self {
        Self {
            service: service.clone(),
            client: LfsClient::new(address.clone(), retry_after_s),
            uploads: Mutex::default(),
            downloads: Mutex::default(),
        }
    }

    /// Gives the server the content in the history of a branch and of tags. Runs before their push.
    pub(super) async fn upload(
        &self,
        volume: &Arc<Volume>,
        branch: Option<Oid>,
        tags: Vec<Oid>,
    ) -> Result<(), MirrorError> {
        let mut progress = self.uploads.lock().await;
        let tips: Vec<Oid> = tags.into_iter().chain(branch).collect();
        // The gaps are found in the history again, because a forced push may have removed them.
        let offers_gaps = progress.gaps.awaits_member(&progress.current)
            || progress
                .gaps_offered_at
                .is_none_or(|at| at.elapsed() >= OFFER_INTERVAL);
        let known = if offers_gaps {
            progress.complete.clone()
        } else {
            progress.offered.clone()
        };
        let new = pointers::in_history(volume, tips.clone(), known).await?;
        let mut gaps = self.transfer(volume, LfsDirection::Upload, new).await?;
        if !offers_gaps {
            gaps.extend(progress.gaps.clone());
        }
        if !gaps.is_empty() {
            progress.current = pointers::in_commit(volume, branch).await?;
            gaps.forget_deleted_versions(&progress.current);
        }
        if gaps.is_empty() {
            *progress = UploadProgress {
                complete: tips,
                ..UploadProgress::default()
            };
            return Ok(());
        }
        progress.offered = tips;
        progress.gaps = gaps;
        if offers_gaps {
            progress.gaps_offered_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Gets the content in the history of `tips` that the history of `known` lacks. Runs before the
    /// volume takes `tips`, so that the volume turns their pointers into large files.
    pub(super) async fn download(
        &self,
        volume: &Arc<Volume>,
        tips: Vec<Oid>,
        known: Vec<Oid>,
    ) -> Result<(), MirrorError> {
        let mut progress = self.downloads.lock().await;
        let new = pointers::in_history(volume, tips, known).await?;
        progress.is_folder_complete &= new.is_empty();
        let refused = self.transfer(volume, LfsDirection::Download, new).await?;
        progress.refused.extend(refused);
        Ok(())
    }

    /// Turns the pointers that the folder still shows into large files. Runs after each pull, and
    /// returns whether the folder may have changed.
    ///
    /// Such pointers came before the server had their content, or name content that this node has
    /// only as chunks of another file.
    pub(super) async fn complete_folder(&self, volume: &Arc<Volume>) -> Result<bool, MirrorError> {
        let mut progress = self.downloads.lock().await;
        let mut gaps = std::mem::take(&mut progress.refused);
        if progress.is_folder_complete {
            return Ok(false);
        }

        let shown = pointers::in_folder(volume).await?;
        gaps.retain(|pointer| shown.contains(pointer));
        let untried = shown
            .iter()
            .copied()
            .filter(|pointer| !gaps.contains(pointer));
        let untried: HashSet<LfsPointer> = untried.collect();
        let refused = self.transfer(volume, LfsDirection::Download, untried);
        gaps.extend(refused.await?);
        let stored: Vec<_> = shown
            .into_iter()
            .filter(|pointer| !gaps.contains(pointer))
            .collect();
        let has_changed = !stored.is_empty();
        if has_changed {
            let store = MirrorContentStore::open(&self.service, volume).await?;
            store.show_in_folder(stored).await?;
        }
        progress.is_folder_complete = gaps.is_empty();
        progress.gaps = gaps;
        Ok(has_changed)
    }

    /// Describes the content that either side lacks after a round.
    ///
    /// # Errors
    /// Fails if the server lacks a current file that a member may still deliver. A failed round is
    /// repeated, and other nodes try it too.
    pub(super) async fn report(&self) -> Result<Option<String>, MirrorError> {
        let uploads = self.uploads.lock().await;
        let downloads = self.downloads.lock().await;
        let on_server = uploads.gaps.describe("on the server");
        let in_folder = downloads.gaps.describe("in the folder");
        let notes: Vec<String> = on_server.into_iter().chain(in_folder).collect();
        if uploads.gaps.awaits_member(&uploads.current) {
            Err(MirrorError(notes.join("; ")))
        } else {
            Ok((!notes.is_empty()).then(|| notes.join("; ")))
        }
    }

    /// Moves the content that the receiving side lacks, and returns what could not move.
    async fn transfer(
        &self,
        volume: &Arc<Volume>,
        direction: LfsDirection,
        pointers: HashSet<LfsPointer>,
    ) -> Result<ContentGaps, MirrorError> {
        let mut gaps = ContentGaps::default();
        if pointers.is_empty() {
            return Ok(gaps);
        }
        let store = MirrorContentStore::open(&self.service, volume).await?;
        let pointers = store.select(direction, pointers).await?;
        let mut rest = &pointers[..];
        let mut batch_max = usize::MAX;
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(client::batch_len(rest).min(batch_max));
            let planned = match self.client.plan(direction, batch).await {
                Ok(BatchPlan::Transfers(planned)) => planned,
                Ok(BatchPlan::TooLong) => {
                    batch_max = batch.len() / 2;
                    continue;
                }
                Err(LfsFailure::Link(why)) => return Err(MirrorError(why)),
                Err(LfsFailure::Gap(gap)) => {
                    // The server refuses git-lfs as a whole.
                    gaps.extend(rest.iter().map(|pointer| (*pointer, gap.clone())));
                    break;
                }
                Err(LfsFailure::Round(error)) => return Err(error),
            };
            let moves: Vec<_> = planned
                .into_iter()
                .map(|(pointer, plan)| self.move_file(&store, direction, pointer, plan))
                .collect();
            let moves = stream::iter(moves).buffer_unordered(TRANSFERS_MAX);
            let outcomes: Vec<_> = moves.try_collect().await?;
            gaps.extend(outcomes.into_iter().flatten());
            rest = later;
        }
        Ok(gaps)
    }

    async fn move_file(
        &self,
        store: &MirrorContentStore,
        direction: LfsDirection,
        pointer: LfsPointer,
        plan: Result<LfsTransfer, ContentGap>,
    ) -> Result<Option<(LfsPointer, ContentGap)>, MirrorError> {
        let mut moved = self.follow_plan(store, direction, pointer, plan).await;
        // Only a new link shows whether the old one has expired, or the file is refused for good.
        if let Err(LfsFailure::Link(_)) = moved {
            moved = self.move_by_new_link(store, direction, pointer).await;
        }
        match moved {
            Ok(()) => Ok(None),
            Err(LfsFailure::Gap(gap)) => Ok(Some((pointer, gap))),
            Err(LfsFailure::Link(why)) => Ok(Some((pointer, ContentGap::Refused(why)))),
            Err(LfsFailure::Round(error)) => Err(error),
        }
    }

    async fn move_by_new_link(
        &self,
        store: &MirrorContentStore,
        direction: LfsDirection,
        pointer: LfsPointer,
    ) -> Result<(), LfsFailure> {
        let BatchPlan::Transfers(planned) = self.client.plan(direction, &[pointer]).await? else {
            unreachable!("a batch of one file is never too long");
        };
        for (_, plan) in planned {
            self.follow_plan(store, direction, pointer, plan).await?;
        }
        Ok(())
    }

    async fn follow_plan(
        &self,
        store: &MirrorContentStore,
        direction: LfsDirection,
        pointer: LfsPointer,
        plan: Result<LfsTransfer, ContentGap>,
    ) -> Result<(), LfsFailure> {
        let transfer = plan?;
        match direction {
            LfsDirection::Upload => {
                let content = store.read(pointer).await?;
                self.client.upload(&transfer, pointer, content).await
            }
            LfsDirection::Download => {
                let file = store.create_temp_file().await?;
                let disk = store.find_disk_room();
                disk.claim(pointer.len)
                    .await
                    .map_err(LfsFailure::stop_round)?;
                let download = self.client.download(&transfer, pointer, &file);
                disk.watch(download)
                    .await
                    .map_err(LfsFailure::stop_round)??;
                store.insert(pointer, file).await
            }
        }
    }
}
