//! The question that a leader asks the other hosts of a volume, and what their answers mean.

use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_network::request::{LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestKind};
use serde::{Deserialize, Serialize};

/// Asks for a host's state of a path. With a ticket it also asks for the turn, and the answer `None`
/// refuses that.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TurnRequest {
    pub(super) volume: VolumeName,
    pub(super) path: Vec<u8>,
    pub(super) ticket: Option<u64>,
}

impl PeerRequest for TurnRequest {
    type Answer = Option<KeyState>;
    const KIND: RequestKind = RequestKind::Turn;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 2 + PATH_BYTES_MAX + 11;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
    const SERVED_MAX: usize = 1024;
}

/// What a host knows of a path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyState {
    /// The commits that make up the entry, which for a directory are all. `None` if there is no entry.
    pub(super) entry: Option<Vec<Dot>>,
    /// The latest commit of each branch in the host's view.
    pub(super) seen: Vec<Dot>,
}

impl KeyState {
    pub(super) fn has_seen(&self, dots: &[Dot]) -> bool {
        let covers = |dot: &Dot| {
            self.seen
                .iter()
                .any(|seen| seen.branch == dot.branch && seen.seq >= dot.seq)
        };
        dots.iter().all(covers)
    }

    /// Returns the commits without which a node in the state `own` may miss a change of the path. A
    /// host's other commits can be large and slow, and must not hold up the path.
    pub(super) fn news_for(&self, own: &Self) -> &[Dot] {
        match (&self.entry, &own.entry) {
            (Some(dots), _) => dots,
            // A deletion leaves no trace, so any of the host's commits may be the one.
            (None, Some(dots)) if self.has_seen(dots) => &self.seen,
            (None, _) => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    fn dots(seqs: &[u64]) -> Vec<Dot> {
        let dot = |(branch, seq): (u64, &u64)| Dot {
            branch: BranchId(branch),
            seq: *seq,
        };
        (1..).zip(seqs).map(dot).collect()
    }

    fn state(entry: Option<u64>, seen: &[u64]) -> KeyState {
        KeyState {
            entry: entry.map(|seq| dots(&[seq])),
            seen: dots(seen),
        }
    }

    #[test]
    fn a_leader_waits_for_changes_of_the_path_and_for_nothing_else() {
        let own = state(Some(5), &[5, 1]);
        let waits = |theirs: KeyState| !own.has_seen(theirs.news_for(&own));
        assert!(waits(state(Some(6), &[6, 1])), "a newer version");
        assert!(waits(state(None, &[5, 2])), "a deletion");
        assert!(!waits(state(Some(5), &[5, 9])), "other commits");
        assert!(!waits(state(Some(4), &[4, 9])), "an older version");
        assert!(
            !waits(state(None, &[4, 9])),
            "a host that the file has not reached"
        );
    }

    #[test]
    fn the_request_keeps_its_bytes() {
        let request = TurnRequest {
            volume: "cell".parse().unwrap(),
            path: b"p".to_vec(),
            ticket: Some(7),
        };
        assert_request_bytes(&request, &[b"\x24\x04cell\x01p\x01\x07"]);
        assert_answer_bytes::<TurnRequest>(
            Some(state(Some(5), &[6])),
            &[&[1, 1, 1, 1, 5, 1, 1, 6]],
        );
    }
}
