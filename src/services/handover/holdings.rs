//! Finds out which members have a piece of content. Threads: the runtime.

use std::sync::Arc;

use futures::future::join_all;

use super::wire::{BATCH_MAX, ContentName, HoldingsRequest};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::services::blocking::Blocking;
use crate::services::copies::promises::{PromiseService, verify_copy};
use crate::services::inventory::kinds::CopyHolding;
use crate::services::inventory::own_holding;
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::roles::RoleService;
use crate::services::volumes::VolumeService;
use crate::storage::chunk::Sha256;
use crate::storage::git::objects::ObjectStore;
use crate::volume::Volume;

/// Each member's answer about one piece of content. `None` stands for no answer.
pub(crate) type MemberHoldings = Vec<(NodeId, Option<CopyHolding>)>;

/// Asks and answers which members have a piece of content.
pub(crate) struct HoldingFinder {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) promises: Arc<PromiseService>,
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

/// Returns whether a member has all of the content.
pub(crate) fn is_held(answers: &MemberHoldings) -> bool {
    answers
        .iter()
        .any(|it| it.1 > Some(CopyHolding::Incomplete))
}

impl HoldingFinder {
    /// Returns the manifest head under which this node knows content. Blocking.
    pub(crate) fn find_head(&self, volume: &Arc<Volume>, name: &ContentName) -> Option<Oid> {
        match name.head() {
            Some(head) => volume.repo().has(&head).ok()?.then_some(head),
            None => self.objects.object_head(volume, name.sha256).ok()?,
        }
    }

    /// Answers [`HoldingsRequest`]. Blocking.
    pub(crate) fn list_own(
        &self,
        volume: &VolumeName,
        contents: &[ContentName],
        verifies: bool,
    ) -> Vec<CopyHolding> {
        let volume = self.volumes.get(volume);
        // A node that is going promises nothing.
        let most = match self.roles.is_going() {
            true => CopyHolding::Cached,
            false => CopyHolding::Retained,
        };
        let holding = |name| {
            let volume = volume.as_ref()?;
            let head = self.find_head(volume, name)?;
            (!verifies || retain_if_intact(volume, &head))
                .then(|| own_holding(volume, &head).min(most))
        };
        let holdings = contents.iter().map(holding);
        (holdings.map(|it| it.unwrap_or(CopyHolding::Incomplete))).collect()
    }

    /// Asks members about content. With `verifies`, they read their copies first.
    pub(crate) async fn ask_members(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        (contents, verifies): (&[ContentName], bool),
        members: &[NodeId],
    ) -> Vec<MemberHoldings> {
        let mut all = vec![MemberHoldings::new(); contents.len()];
        for (batch, rows) in contents.chunks(BATCH_MAX).zip(all.chunks_mut(BATCH_MAX)) {
            let asks =
                (members.iter()).map(|peer| self.ask_member(volume, (batch, verifies), *peer));
            for (peer, answer) in members.iter().zip(join_all(asks).await) {
                for (at, row) in rows.iter_mut().enumerate() {
                    row.push((*peer, answer.as_ref().and_then(|it| it.get(at).copied())));
                }
            }
        }
        all
    }

    async fn ask_member(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        (contents, verifies): (&[ContentName], bool),
        peer: NodeId,
    ) -> Option<Vec<CopyHolding>> {
        if !self.members.predates_inventory(peer) {
            let query = HoldingsRequest {
                volume: volume.name().clone(),
                contents: contents.to_vec(),
                verifies,
            };
            return self.members.call(peer, &query).await.ok();
        }
        // Earlier releases answer for one manifest at a time.
        let mut holdings = Vec::new();
        for name in contents.iter().copied() {
            if name.head().is_none() {
                let _unknown_below = self
                    .objects
                    .learn_manifest(volume, Sha256(name.sha256))
                    .await;
            }
            let head = self.blocking_with(volume, move |this, it| Ok(this.find_head(it, &name)));
            let Some(head) = head.await.ok()? else {
                holdings.push(CopyHolding::Incomplete);
                continue;
            };
            let file = (volume.name().clone(), head);
            holdings.push(match self.promises.peer_copy_status(peer, &file).await? {
                status if status.retained => CopyHolding::Retained,
                status if status.len > 0 && status.stored == status.len => CopyHolding::Cached,
                _ => CopyHolding::Incomplete,
            });
        }
        Some(holdings)
    }
}
