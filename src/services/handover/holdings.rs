//! Finds out which members have a piece of content. Threads: the runtime.

use std::sync::Arc;

use futures::future::join_all;

use super::HandoverService;
use super::wire::{ContentName, HoldingsRequest};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::services::blocking::Blocking;
use crate::services::copies::promises::verify_copy;
use crate::services::inventory::kinds::CopyHolding;
use crate::services::inventory::own_holding;
use crate::storage::chunk::Sha256;
use crate::storage::git::objects::ObjectStore;
use crate::volume::Volume;

/// The most pieces of content in one question.
pub(crate) const BATCH_MAX: usize = 1024;

/// Each member's answer about one piece of content. `None` stands for no answer.
pub(crate) type MemberHoldings = Vec<(NodeId, Option<CopyHolding>)>;

/// Returns the manifest head under which this node knows content. Blocking.
pub(crate) fn find_head(
    service: &HandoverService,
    volume: &Arc<Volume>,
    name: &ContentName,
) -> Option<Oid> {
    match name.head() {
        Some(head) => volume.repo().has(&head).ok()?.then_some(head),
        None => service.objects.object_head(volume, name.sha256).ok()?,
    }
}

/// Reads a copy, and retains the copy if it is complete and intact. Blocking.
pub(crate) fn retain_if_intact(volume: &Volume, head: &Oid) -> bool {
    let is_complete = || own_holding(volume, head) != CopyHolding::Incomplete;
    if !is_complete() || !verify_copy(volume, head).unwrap_or(false) {
        return false;
    }
    let _eviction_guard = volume.block_eviction();
    is_complete() && volume.mark_retained(head).is_ok()
}

/// Answers [`HoldingsRequest`]. Blocking.
pub(crate) fn list_own(
    service: &HandoverService,
    volume: &VolumeName,
    contents: &[ContentName],
    verifies: bool,
) -> Vec<CopyHolding> {
    let volume = service.volumes.get(volume);
    // A node that is going promises nothing.
    let most = match service.roles.is_going() {
        true => CopyHolding::Cached,
        false => CopyHolding::Retained,
    };
    let holding = |name| {
        let volume = volume.as_ref()?;
        let head = find_head(service, volume, name)?;
        (!verifies || retain_if_intact(volume, &head)).then(|| own_holding(volume, &head).min(most))
    };
    let holdings = contents.iter().map(holding);
    (holdings.map(|it| it.unwrap_or(CopyHolding::Incomplete))).collect()
}

/// Asks members about content. With `verifies`, they read their copies first.
pub(crate) async fn ask_members(
    service: &Arc<HandoverService>,
    volume: &Arc<Volume>,
    (contents, verifies): (&[ContentName], bool),
    members: &[NodeId],
) -> Vec<MemberHoldings> {
    let mut all = vec![MemberHoldings::new(); contents.len()];
    for (batch, rows) in contents.chunks(BATCH_MAX).zip(all.chunks_mut(BATCH_MAX)) {
        let asks =
            (members.iter()).map(|peer| ask_member(service, volume, (batch, verifies), *peer));
        for (peer, answer) in members.iter().zip(join_all(asks).await) {
            for (at, row) in rows.iter_mut().enumerate() {
                row.push((*peer, answer.as_ref().and_then(|it| it.get(at).copied())));
            }
        }
    }
    all
}

async fn ask_member(
    service: &Arc<HandoverService>,
    volume: &Arc<Volume>,
    (contents, verifies): (&[ContentName], bool),
    peer: NodeId,
) -> Option<Vec<CopyHolding>> {
    if !service.members.predates_inventory(peer) {
        let query = HoldingsRequest {
            volume: volume.name().clone(),
            contents: contents.to_vec(),
            verifies,
        };
        return service.members.call(peer, &query).await.ok();
    }
    // Earlier releases answer for one manifest at a time.
    let mut holdings = Vec::new();
    for name in contents.iter().copied() {
        if name.head().is_none() {
            let _unknown_below = service
                .objects
                .learn_manifest(volume, Sha256(name.sha256))
                .await;
        }
        let own = volume.clone();
        let head = service.blocking(move |service| Ok(find_head(service, &own, &name)));
        let Some(head) = head.await.ok()? else {
            holdings.push(CopyHolding::Incomplete);
            continue;
        };
        let file = (volume.name().clone(), head);
        holdings.push(
            match service.promises.peer_copy_status(peer, &file).await? {
                status if status.retained => CopyHolding::Retained,
                status if status.len > 0 && status.stored == status.len => CopyHolding::Cached,
                _ => CopyHolding::Incomplete,
            },
        );
    }
    Some(holdings)
}

/// Returns whether a member has all of the content.
pub(crate) fn is_held(answers: &MemberHoldings) -> bool {
    answers
        .iter()
        .any(|it| it.1 > Some(CopyHolding::Incomplete))
}
