//! Cuts a snapshot of the registers into parts for another voter, and joins the parts again. Pure logic.
//!
//! The registers of many directories can exceed a request. Invariant: parts of different snapshots are never joined.

use openraft::Snapshot;
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, VoteOf};
use serde::{Deserialize, Serialize};

use super::wire::LogTypes;

const PART_BYTES_MAX: usize = 256 << 10;

/// The encoded registers, with their position in the log.
pub(super) type VoterSnapshot = SnapshotOf<LogTypes, Vec<u8>>;

/// Consecutive bytes of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotPart {
    /// The vote of the leader that sends the snapshot.
    pub(super) vote: VoteOf<LogTypes>,
    meta: SnapshotMetaOf<LogTypes>,
    offset: usize,
    snapshot_len: usize,
    bytes: Vec<u8>,
}

/// Returns the parts of a snapshot in their order.
pub(super) fn split_snapshot(
    vote: VoteOf<LogTypes>,
    whole: &VoterSnapshot,
) -> impl Iterator<Item = SnapshotPart> {
    let chunks = whole.snapshot.chunks(PART_BYTES_MAX).enumerate();
    chunks.map(move |(index, bytes)| SnapshotPart {
        vote,
        meta: whole.meta.clone(),
        offset: index * PART_BYTES_MAX,
        snapshot_len: whole.snapshot.len(),
        bytes: bytes.to_vec(),
    })
}

/// The beginning of the snapshot that is arriving.
#[derive(Default)]
pub(super) struct SnapshotAssembly(Option<SnapshotPart>);

impl SnapshotAssembly {
    /// Adds a part, and returns the snapshot once it is whole. A first part ends any earlier transfer.
    pub(super) fn add(&mut self, part: SnapshotPart) -> Result<Option<VoterSnapshot>, String> {
        match &mut self.0 {
            _ if part.offset == 0 => self.0 = Some(part),
            Some(begun)
                if begun.vote == part.vote
                    && begun.meta == part.meta
                    && begun.bytes.len() == part.offset =>
            {
                begun.bytes.extend(part.bytes);
            }
            _ => return Err("the earlier parts of the snapshot have not arrived".to_owned()),
        }

        let whole = self
            .0
            .take_if(|begun| begun.bytes.len() >= begun.snapshot_len);
        Ok(whole.map(|whole| Snapshot {
            meta: whole.meta,
            snapshot: whole.bytes,
        }))
    }
}

#[cfg(test)]
mod tests {
    use openraft::Vote;

    use super::*;
    use crate::wire::VoterId;

    #[test]
    fn only_all_parts_of_one_transfer_give_a_snapshot() {
        let whole = Snapshot {
            meta: Default::default(),
            snapshot: (0..=250).cycle().take(2 * PART_BYTES_MAX + 1).collect(),
        };
        let part = |term, index| {
            let vote = Vote::new(term, VoterId([1; 32]));
            split_snapshot(vote, &whole).nth(index).unwrap()
        };
        let mut assembly = SnapshotAssembly::default();

        assert!(assembly.add(part(1, 1)).is_err(), "without a beginning");
        assert!(assembly.add(part(1, 0)).unwrap().is_none());
        assert!(assembly.add(part(1, 2)).is_err(), "after a gap");
        assert!(assembly.add(part(2, 0)).unwrap().is_none());
        assert!(assembly.add(part(1, 1)).is_err(), "from a former leader");
        assert!(assembly.add(part(2, 1)).unwrap().is_none());
        let joined = assembly.add(part(2, 2)).unwrap().unwrap();
        assert!(joined.snapshot == whole.snapshot);
    }
}
