//! Finds out which members have a piece of content. Threads: the runtime.

use std::sync::Arc;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_cell::inventory::own_holding;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_content::promises::verify_copy;
use cellfs_network::peers::limit_silence;
use cellfs_replication::levels::all_files::has_many_files;
use cellfs_replication::levels::counting::ReplicaState;
use cellfs_replication::levels::wire::{ReplicaClaim, ReplicaItem};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::Volume;

use super::survivors::FileSelection;
use super::wire::{BATCH_MAX, ContentName, HoldingsRequest};

/// Each member's answer about one piece of content. `None` stands for no answer.
pub(crate) type MemberHoldings = Vec<(NodeId, Option<CopyHolding>)>;

/// How a member finds out whether it has a piece of content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldingCheck {
    /// The member trusts its index.
    LookUp,
    /// The member reads its copy, and retains the copy if it is intact.
    Verify,
}

/// Asks and answers which members have a piece of content.
pub struct HoldingFinder {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
}

cellfs_base::opaque_debug!(HoldingFinder);

/// Reads a copy, and retains the copy if it is complete and intact. Blocking.
pub fn retain_if_intact(volume: &Volume, head: &Oid) -> bool {
    let is_complete = || own_holding(volume, head) != CopyHolding::Incomplete;
    if !is_complete() || !verify_copy(volume, head).unwrap_or(false) {
        return false;
    }
    let _eviction_guard = volume.large.block_eviction();
    is_complete() && volume.large.mark_retained(head).is_ok()
}

/// Returns whether a member has all of the content.
pub fn is_held(answers: &MemberHoldings) -> bool {
    answers
        .iter()
        .any(|(_, holding)| *holding > Some(CopyHolding::Incomplete))
}

/// Counts the members that retain the content. A cache can drop its copy at any time.
pub(super) fn count_keepers(answers: &MemberHoldings) -> usize {
    let holdings = answers.iter().map(|(_, holding)| *holding);
    holdings
        .filter(|holding| *holding == Some(CopyHolding::Retained))
        .count()
}

impl HoldingFinder {
    /// Returns the manifest head under which this node knows content. Blocking.
    pub(crate) fn find_head(&self, volume: &Arc<Volume>, name: &ContentName) -> Option<Oid> {
        match name.head() {
            Some(head) => volume.repo.has(&head).ok()?.then_some(head),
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
        let most = if self.roles.is_going() {
            CopyHolding::Cached
        } else {
            CopyHolding::Retained
        };
        let holding = |name| {
            let volume = volume.as_ref()?;
            let head = self.find_head(volume, name)?;
            (!verifies || retain_if_intact(volume, &head))
                .then(|| own_holding(volume, &head).min(most))
        };
        let holdings = contents.iter().map(holding);
        holdings
            .map(|holding| holding.unwrap_or(CopyHolding::Incomplete))
            .collect()
    }

    /// Asks `members` about all large files of the view at once. The files need no further question if `wanted` members
    /// keep every one.
    pub(crate) async fn select_files(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        members: &[NodeId],
        wanted: usize,
    ) -> FileSelection {
        let has_many = self.blocking_with(volume, |_, volume| Ok(has_many_files(volume)?));
        if !has_many.await.unwrap_or(false) {
            return FileSelection::With;
        }

        let claim = &ReplicaClaim {
            volume: volume.name().clone(),
            heads: volume.view().head_dots(),
            items: vec![ReplicaItem::AllLargeFiles],
        };
        let mut asked = FanOut::new(members, |peer| {
            limit_silence(timeouts::PROMPT_ANSWER, self.members.call(*peer, claim))
        });
        let mut keepers = 0;
        while keepers < wanted {
            let Some((_, answer)) = asked.next().await else {
                return FileSelection::With;
            };
            keepers += usize::from(answer == Ok(Ok(vec![ReplicaState::Durable])));
        }
        FileSelection::Without
    }

    /// Asks members about content. Returns their answers for each piece of content.
    pub async fn ask_members(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        contents: &[ContentName],
        check: HoldingCheck,
        members: &[NodeId],
    ) -> Vec<MemberHoldings> {
        let mut all = vec![MemberHoldings::new(); contents.len()];
        for (batch, rows) in contents.chunks(BATCH_MAX).zip(all.chunks_mut(BATCH_MAX)) {
            let asked = FanOut::new(members, |peer| self.ask_member(volume, batch, check, *peer));
            for (peer, answer) in asked.all().await {
                for (at, row) in rows.iter_mut().enumerate() {
                    row.push((
                        *peer,
                        answer
                            .as_ref()
                            .and_then(|holdings| holdings.get(at).copied()),
                    ));
                }
            }
        }
        all
    }

    /// Asks one member about at most [`BATCH_MAX`] pieces of content.
    pub(super) async fn ask_member(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        contents: &[ContentName],
        check: HoldingCheck,
        peer: NodeId,
    ) -> Option<Vec<CopyHolding>> {
        let query = HoldingsRequest {
            volume: volume.name().clone(),
            contents: contents.to_vec(),
            verifies: check == HoldingCheck::Verify,
        };
        self.members.call(peer, &query).await.ok()
    }
}
