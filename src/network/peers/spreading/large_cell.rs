//! The partial digests with which a large cell gossips.
//!
//! chitchat lists every member in each message, which limits a cell to about 1,000 members. A large
//! cell therefore reconciles its tables with the messages of the gossip library. Every node answers both kinds of
//! gossip, because the members notice at different times that the cell has become large.

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_gossip::table::{DeltaBatch, PartialDigest, TableSummary};
use serde::{Deserialize, Serialize};

use super::gossip::TableMember;
use super::gossip_intake::take_delta;
use crate::peers::core::PeerContext;
use crate::peers::links::link::PeerLink;
use crate::peers::wire;

/// A message between two nodes of a large cell.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LargeCellMessage {
    Summary(TableSummary),
    Digest(PartialDigest),
    Deltas(DeltaBatch<TableMember>),
}

fn send(link: &PeerLink, message: &LargeCellMessage) {
    link.send_large_cell(wire::encode(message).into());
}

/// Starts a round of partial digests.
pub(super) fn start_round(core: &PeerContext, link: &PeerLink) {
    let summary = lock(&core.gossip.table).summary();
    send(link, &LargeCellMessage::Summary(summary));
}

/// Handles a message from a link.
pub(crate) fn receive(core: &PeerContext, from: NodeId, bytes: &[u8]) {
    let (Ok(message), Some(link)) = (wire::decode(bytes), core.link(from)) else {
        return tracing::debug!(peer = ?from, "skipped a message of a large cell");
    };
    let table = &core.gossip.table;
    let answer = match message {
        LargeCellMessage::Summary(summary) => {
            let digest = lock(table).answer_summary(&summary);
            return digest.map_or((), |d| send(&link, &LargeCellMessage::Digest(d)));
        }
        LargeCellMessage::Digest(digest) => lock(table).answer_digest(&digest),
        LargeCellMessage::Deltas(batch) => {
            for delta in &batch.deltas {
                if take_delta(core, delta) {
                    core.gossip.wake.notify_one();
                }
            }
            lock(table).answer_wanted(&batch.wanted)
        }
    };
    if !answer.is_empty() {
        send(&link, &LargeCellMessage::Deltas(answer));
    }
}
