//! Makes sure that `cellfs restore` commits no large file whose content is gone or about to go.
//!
//! Threads: a blocking thread of the runtime.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::id::{FileId, Oid};
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::RestoreRequest;
use crate::fs::history_tip;
use crate::history::snapshot::VolumeSnapshot;
use crate::node::NodeInner;
use crate::record::model::FileKind;
use crate::volume::expire::ContentHold;
use crate::volume::{Volume, VolumeResult};

/// Marks complete content as a replica. Returns whether the content is complete.
fn retain_if_complete(volume: &Volume, head: &Oid) -> VolumeResult<bool> {
    let _eviction_guard = volume.block_eviction();
    let is_complete = volume.missing_chunks(head, 1)?.is_empty();
    if is_complete {
        volume.mark_retained(head)?;
    }
    Ok(is_complete)
}

impl NodeInner {
    /// Holds the large content that a restore brings back, until the result is dropped. Fails if
    /// the volume has a policy and the content is neither on this node nor kept by a connected node.
    pub(in crate::node) fn hold_restored_content(
        &self,
        volume: &Arc<Volume>,
        request: &RestoreRequest,
        past: &VolumeSnapshot,
    ) -> CommandResult<Vec<ContentHold>> {
        let mut holds = Vec::new();
        if self.stored_policy(volume.name()).is_none() {
            return Ok(holds);
        }
        let heads = self.restored_heads(volume, request, past)?;
        if heads.is_empty() || !self.refresh_expired(volume)? {
            return Ok(holds);
        }
        let subject = format!("cannot restore {} as of {}", request.of.path, request.at);
        for head in heads {
            holds.push(volume.hold_content(head));
            if retain_if_complete(volume, &head).map_err(CommandError::failed)? {
                continue;
            }
            if volume.has_expired(&head) {
                return Err(CommandError::failed(format!(
                    "{subject}: the version of a large file is older than the retention policy, \
                     and its content was deleted"
                ))
                .hint("cellfs log FILE marks such versions; cellfs retention shows the policy"));
            }
            if !self.is_kept_by_connected_member(volume, head) {
                return Err(CommandError::failed(format!(
                    "{subject}: no connected node has the content of a large file"
                ))
                .hint("start a node with --keep all that had the version: cellfs members"));
            }
        }
        Ok(holds)
    }

    /// Plans the restore without committing, and returns the manifest heads in its changes.
    fn restored_heads(
        &self,
        volume: &Volume,
        request: &RestoreRequest,
        past: &VolumeSnapshot,
    ) -> CommandResult<BTreeSet<Oid>> {
        volume.commit_now().map_err(CommandError::failed)?;
        let mut n = 0;
        let mut unused_id = || {
            n += 1;
            FileId {
                branch: u64::MAX,
                n,
            }
        };
        let plan = self.history(volume).restore(
            &history_tip(&volume.view()),
            &request.of.path,
            (past, &request.at),
            &mut unused_id,
            &mut |_, _| Ok(()),
        )?;
        let large = (plan.changes.iter()).filter(|it| it.kind() == Some(FileKind::Large));
        Ok(large.filter_map(|it| it.blob()).collect())
    }

    fn is_kept_by_connected_member(&self, volume: &Volume, head: Oid) -> bool {
        let file = (volume.name().clone(), head);
        let members = self.connected_members().into_iter();
        let asks = members.map(|peer| self.peer_copy_status(peer, &file));
        let statuses = self.runtime.block_on(futures::future::join_all(asks));
        statuses.into_iter().flatten().any(|status| status.retained)
    }
}
