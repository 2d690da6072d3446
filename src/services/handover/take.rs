//! The side of a handover that stays: takes the commits and the content of a member that goes.
//!
//! Invariant: a node that is going itself takes and confirms nothing. Threads: the runtime, with
//! disk access on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::HandoverService;
use super::holdings::find_head;
use super::wire::ContentName;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::stamp::Dot;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::transfer::DownloadPurpose;
use crate::services::blocking::Blocking;
use crate::services::inventory::kinds::CopyHolding;
use crate::services::inventory::own_holding;
use crate::services::objects::catalog::ObjectFate;
use crate::storage::chunk::Sha256;
use crate::volume::{Volume, VolumeResult};

/// How long an answer waits for commits or content. The member then asks again.
const LONG_POLL: Duration = Duration::from_secs(1);

/// A request to fetch and keep content.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TakeOffer {
    pub(crate) volume: VolumeName,
    pub(crate) content: ContentName,
    /// A later version of the same file, which shares chunks with the content.
    pub(crate) base: Option<[u8; 20]>,
    pub(crate) is_current: bool,
    /// Whether the content waits for a commit that names it.
    pub(crate) is_upload: bool,
}

/// The answer to a [`TakeOffer`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TakeAnswer {
    /// The content is complete and retained.
    Kept,
    /// The download runs. The number changes whenever the node receives content.
    Fetching(u64),
    /// The node does not take the content, for this reason.
    Refused(String),
}

/// What a member has of the commits of a node that goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommitHolding {
    /// The commits and the catalog of objects are on the member's disk.
    Durable,
    /// The number changes whenever the member receives commits.
    Fetching(u64),
    /// The member does not store the volume.
    NotStored,
    /// The member has packs that it cannot repair.
    Damaged,
    /// The member is going itself.
    Going,
}

/// Answers [`super::wire::CommitsRequest`].
pub(crate) async fn confirm_commits(
    service: &Arc<HandoverService>,
    peer: NodeId,
    name: VolumeName,
    (heads, verifies): (Vec<Dot>, bool),
) -> CommandResult<CommitHolding> {
    if service.roles.is_going() {
        return Ok(CommitHolding::Going);
    }
    // The member is about to give up its copies, so each promise to it needs a fresh reading.
    service.promise_book.forget_verifications();
    if service.volumes.get(&name).is_none()
        && !service.roles.hosts_volume(service.members.id(), &name)
    {
        return Ok(CommitHolding::NotStored);
    }
    if service.volumes.get(&name).is_none() && heads.is_empty() && service.members.may_write(peer) {
        // No commit will ever open a volume that has only objects.
        let name = name.clone();
        service
            .blocking(move |service| service.volumes.open(&name))
            .await?;
    }
    let has_catalog = service.objects.copy_catalog(peer).await.is_ok();
    let end = Instant::now() + LONG_POLL;
    let find = || async {
        service
            .volumes
            .get(&name)
            .filter(|it| it.view().contains(&heads))
    };
    while has_catalog && Instant::now() < end {
        let Some(volume) = service.volumes.check_or_wait(find()).await else {
            continue;
        };
        return service
            .blocking(move |service| {
                let journal = volume.journal();
                journal.sync(journal.last()).map_err(CommandError::failed)?;
                if verifies {
                    let packs = service
                        .scrub
                        .check_all_packs(&volume)
                        .map_err(CommandError::failed)?;
                    if packs.damaged > packs.repaired {
                        return Ok(CommitHolding::Damaged);
                    }
                }
                // A handover that begins after this check passes the commits on.
                Ok(match service.roles.is_going() {
                    true => CommitHolding::Going,
                    false => CommitHolding::Durable,
                })
            })
            .await;
    }
    let received = service
        .replication
        .fetches()
        .get(&name)
        .map(|it| it.progress().bytes_done);
    Ok(CommitHolding::Fetching(received.unwrap_or(0)))
}

/// Answers a [`TakeOffer`].
pub(crate) async fn take_content(
    service: &Arc<HandoverService>,
    peer: NodeId,
    offer: TakeOffer,
) -> CommandResult<TakeAnswer> {
    if service.roles.is_going() {
        return Err(CommandError::failed("it is draining or leaving too"));
    }
    let volume = service.volumes.require(Some(offer.volume.clone()))?;
    let (name, own) = (offer.content, volume.clone());
    let known = service.blocking(move |service| Ok(find_head(service, &own, &name)));
    let object = service.objects.catalog.entry(volume.name(), &name.sha256);
    let is_object = object.is_some_and(|it| it.fate != ObjectFate::Deleted);
    if known.await?.is_none() {
        if !is_object && !service.members.may_write(peer) {
            return Err(CommandError::failed(
                "it takes no new content from a read-only member",
            ));
        }
        service
            .objects
            .learn_manifest(&volume, Sha256(name.sha256))
            .await?;
    }
    let own = volume.clone();
    let head = service.blocking(move |service| start_download(service, &own, &offer, is_object));
    let head = head.await?;
    let end = Instant::now() + LONG_POLL;
    let check = || async {
        let own = volume.clone();
        let kept = move |service: &Arc<HandoverService>| {
            service
                .placement
                .retain_if_complete(&own, head)
                .map_err(CommandError::failed)
        };
        let kept = service.blocking(kept).await;
        (kept != Ok(false) || Instant::now() >= end).then_some(kept)
    };
    loop {
        match service.volumes.check_or_wait(check()).await.transpose()? {
            Some(true) if volume.is_retained(&head) => return Ok(TakeAnswer::Kept),
            Some(_) => return Ok(TakeAnswer::Fetching(service.transfers.status().bytes_done)),
            None => {}
        }
    }
}

/// Returns the manifest head of the content. Blocking.
fn start_download(
    service: &HandoverService,
    volume: &Arc<Volume>,
    offer: &TakeOffer,
    is_object: bool,
) -> CommandResult<Oid> {
    let head = find_head(service, volume, &offer.content)
        .ok_or_else(|| CommandError::failed("it has another manifest for that content"))?;
    let start = || -> VolumeResult<bool> {
        let manifest = volume.manifest_head(&head)?;
        if !is_object {
            volume.remover().check_large_not_purged(&manifest.sha256)?;
        }
        let is_complete = own_holding(volume, &head) != CopyHolding::Incomplete;
        let mut running = service.transfers.status().downloads.into_iter();
        if !is_complete && !running.any(|it| it.head == head) {
            let missing = volume.missing_chunks(&head, usize::MAX)?;
            let bytes: u64 = missing.iter().map(|it| u64::from(it.chunk.len)).sum();
            let (free, reserve) = service.placement.measure_room()?;
            if bytes > free.saturating_sub(reserve) {
                return Ok(false);
            }
        }
        let index = service.volumes.large_file_index(volume);
        (index.and_then(|it| it.insert_heads([head].into_iter())))
            .map_err(std::io::Error::other)?;
        if offer.is_upload {
            let _eviction_guard = volume.block_eviction();
            volume.note_upload(manifest.sha256);
        }
        volume.unmark_cached(&[head])?;
        if !is_complete {
            let purpose = match offer.is_current {
                true => DownloadPurpose::Rebalance,
                false => DownloadPurpose::OldVersion,
            };
            let base = offer
                .base
                .map(Oid::from)
                .filter(|it| volume.is_retained(it));
            (service.transfers).keep_for(purpose, volume.name(), vec![(head, base)]);
        }
        Ok(true)
    };
    match start().map_err(CommandError::failed)? {
        true => Ok(head),
        false => Err(CommandError::failed("its disk has no room")),
    }
}
