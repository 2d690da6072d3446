//! The side of a handover that stays: takes the commits and the content of a member that goes.
//!
//! Invariant: a node that is going itself takes and confirms nothing. Threads: the runtime, with
//! disk access on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_cell::inventory::own_holding;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_content::keep::KeepService;
use cellfs_content::placement::PlacementService;
use cellfs_content::promises::book::PromiseBook;
use cellfs_content::scrub::ScrubService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::transfer::{DownloadPurpose, TransferService};
use cellfs_replication::ReplicationService;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::Volume;
use tokio::time::Instant;

use super::holdings::HoldingFinder;
use super::wire::{CommitHolding, TakeAnswer, TakeOffer};

/// How long an answer waits for commits or content. The member then asks again.
const LONG_POLL: Duration = Duration::from_secs(1);

/// Takes the commits and the content of a member that goes.
pub(crate) struct ContentTaker {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) scrub: Arc<ScrubService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) transfers: TransferService,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) holdings: Arc<HoldingFinder>,
}

impl ContentTaker {
    /// Answers [`super::wire::CommitsRequest`].
    pub(crate) async fn confirm_commits(
        self: &Arc<Self>,
        peer: NodeId,
        name: VolumeName,
        heads: Vec<Dot>,
        verifies: bool,
    ) -> CommandResult<CommitHolding> {
        if self.roles.is_going() {
            return Ok(CommitHolding::Going);
        }
        // The member is about to give up its copies, so each promise to it needs a fresh reading.
        self.promise_book.forget_verifications();
        if !self.volumes.stores(&name) {
            return Ok(CommitHolding::NotStored);
        }
        if self.volumes.get(&name).is_none() && heads.is_empty() && self.members.may_write(peer) {
            // No commit will ever open a volume that has only objects.
            let name = name.clone();
            self.blocking(move |this| this.volumes.open(&name)).await?;
        }

        let has_catalog = self.objects.copy_catalog(peer).await.is_ok();
        let end = Instant::now() + LONG_POLL;
        let find = || async {
            self.volumes
                .get(&name)
                .filter(|volume| volume.view().contains(&heads))
        };
        while has_catalog && Instant::now() < end {
            let Some(volume) = self.volumes.check_or_wait(find()).await else {
                continue;
            };
            return self
                .blocking(move |this| {
                    let journal = &volume.journal;
                    journal.sync(journal.last()).map_err(CommandError::failed)?;
                    if verifies && !this.scrub.check_repository(&volume)?.is_whole() {
                        return Ok(CommitHolding::Damaged);
                    }
                    // A handover that begins after this check passes the commits on.
                    Ok(if this.roles.is_going() {
                        CommitHolding::Going
                    } else {
                        CommitHolding::Durable
                    })
                })
                .await;
        }

        let received = self
            .replication
            .fetches()
            .get(&name)
            .map(|fetch| fetch.progress().bytes_done);
        Ok(CommitHolding::Fetching(received.unwrap_or(0)))
    }

    /// Answers a [`TakeOffer`].
    pub(crate) async fn take_content(
        self: &Arc<Self>,
        peer: NodeId,
        offer: TakeOffer,
    ) -> CommandResult<TakeAnswer> {
        if self.roles.is_going() {
            return Err(CommandError::failed("it is draining or leaving too"));
        }
        let volume = self.volumes.require(Some(offer.volume.clone()))?;
        let name = offer.content;
        let known = self
            .holdings
            .blocking_with(&volume, move |this, v| Ok(this.find_head(v, &name)));
        let object = self.objects.catalog.entry(volume.name(), &name.sha256)?;
        let is_object = object.is_some_and(|object| object.fate != ObjectFate::Deleted);
        if known.await?.is_none() {
            if !is_object && !self.members.may_write(peer) {
                return Err(CommandError::failed(
                    "it takes no new content from a read-only member",
                ));
            }
            self.objects
                .learn_manifest(&volume, Sha256(name.sha256))
                .await?;
        }

        let head = self.blocking_with(&volume, move |this, v| {
            this.start_download(v, &offer, is_object)
        });
        let head = head.await?;
        let end = Instant::now() + LONG_POLL;
        let check = || async {
            let kept = self.blocking_with(&volume, move |this, volume| {
                Ok(this.keep.retain_if_complete(volume, head)?)
            });
            let kept = kept.await;
            (kept != Ok(false) || Instant::now() >= end).then_some(kept)
        };
        loop {
            match self.volumes.check_or_wait(check()).await.transpose()? {
                Some(true) if volume.large.is_retained(&head) => {
                    return Ok(TakeAnswer::Kept);
                }
                Some(_) => return Ok(TakeAnswer::Fetching(self.transfers.status().bytes_done)),
                None => {}
            }
        }
    }

    /// Returns the manifest head of the content. Blocking.
    fn start_download(
        &self,
        volume: &Arc<Volume>,
        offer: &TakeOffer,
        is_object: bool,
    ) -> CommandResult<Oid> {
        let head = self
            .holdings
            .find_head(volume, &offer.content)
            .ok_or_else(|| CommandError::failed("it has another manifest for that content"))?;
        let manifest = volume.large.manifest_head(&head)?;
        if !is_object {
            volume.remover.check_large_not_purged(&manifest.sha256)?;
        }
        let is_complete = own_holding(volume, &head) != CopyHolding::Incomplete;
        let mut running = self.transfers.status().downloads.into_iter();
        if !is_complete && !running.any(|download| download.head == head) {
            let missing = volume.large.missing_chunks(&head, usize::MAX)?;
            let bytes: u64 = missing
                .iter()
                .map(|missing| u64::from(missing.chunk.len))
                .sum();
            let room = self.placement.measure_room()?;
            if bytes > room.free.saturating_sub(room.reserve) {
                return Err(CommandError::failed("its disk has no room"));
            }
        }
        let index = self.volumes.large_file_index(volume);
        index
            .and_then(|index| index.insert_heads([head].into_iter()))
            .map_err(std::io::Error::other)?;
        if offer.is_upload {
            let _eviction_guard = volume.large.block_eviction();
            volume.expiry.note_upload(manifest.sha256);
        }
        volume.large.unmark_cached(&[head])?;
        if !is_complete {
            let purpose = if offer.is_current {
                DownloadPurpose::Rebalance
            } else {
                DownloadPurpose::OldVersion
            };
            let base = offer
                .base
                .map(Oid::from)
                .filter(|base| volume.large.is_retained(base));
            self.transfers
                .keep_for(purpose, volume.name(), vec![(head, base)]);
        }
        Ok(head)
    }
}
