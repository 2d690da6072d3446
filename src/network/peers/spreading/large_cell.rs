//! The partial digests with which a large cell gossips.
//!
//! chitchat lists every member in each message, which limits a cell to about 1,000 members. A large
//! cell therefore reconciles the same versioned state through the gossip library's state table.
//! A node with a link to the first release keeps using chitchat, and every node answers both.
//!
//! Lock order: the table < `seen` < log.

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_gossip::hash::hash_bytes;
use cellfs_gossip::table::{DeltaBatch, DeltaEffect, PartialDigest, RecordIdentity, TableSummary};
use serde::{Deserialize, Serialize};

use crate::peers::core::PeerContext;
use crate::peers::links::link::PeerLink;
use crate::peers::wire;

/// A member in the state table. It is encoded exactly like its id.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct TableMember {
    pub(crate) node: NodeId,
}

impl RecordIdentity for TableMember {
    fn key(&self) -> u64 {
        hash_bytes(&self.node.0)
    }

    fn size(&self) -> usize {
        // The serialized form is hexadecimal at most.
        2 * self.node.0.len() + 1
    }
}

/// A message between two nodes of a large cell. Variants may only be appended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LargeCellMessage {
    /// An older release sends this and the next one for a tree of announcements. It floods while nobody answers.
    TreeStatus,
    TreeFetch,
    Summary(TableSummary),
    Digest(PartialDigest),
    Deltas(DeltaBatch<TableMember>),
}

/// Returns whether this node starts its gossip rounds with partial digests.
pub(super) fn uses_partial_digests(core: &PeerContext) -> bool {
    core.demand.is_large() && core.links().iter().all(|link| link.is_scalable)
}

fn send(link: &PeerLink, message: &LargeCellMessage) {
    link.send_large_cell(wire::encode(message).into());
}

/// Starts a round of partial digests.
pub(super) fn start_round(core: &PeerContext, link: &PeerLink) {
    let summary = lock(&core.state_table).summary();
    send(link, &LargeCellMessage::Summary(summary));
}

/// Handles a message from a link.
pub(crate) fn receive(core: &PeerContext, from: NodeId, bytes: &[u8]) {
    let (Ok(message), Some(link)) = (wire::decode(bytes), core.link(from)) else {
        return tracing::debug!(peer = ?from, "skipped a message of a large cell");
    };
    let table = &core.state_table;
    let answer = match message {
        LargeCellMessage::TreeStatus | LargeCellMessage::TreeFetch => return,
        LargeCellMessage::Summary(summary) => {
            let digest = lock(table).answer_summary(&summary);
            return digest.map_or((), |d| send(&link, &LargeCellMessage::Digest(d)));
        }
        LargeCellMessage::Digest(digest) => lock(table).answer_digest(&digest),
        LargeCellMessage::Deltas(batch) => {
            let mut table = lock(table);
            for delta in &batch.deltas {
                if let DeltaEffect::Added | DeltaEffect::Changed { .. } = table.apply(delta) {
                    core.gossip.wake.notify_one();
                }
            }
            table.answer_wanted(&batch.wanted)
        }
    };
    if !answer.is_empty() {
        send(&link, &LargeCellMessage::Deltas(answer));
    }
}
