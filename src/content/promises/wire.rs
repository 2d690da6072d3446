//! The request of the promise protocol.
//!
//! Four operations share one kind, and are told apart by the last field. [`CopyRequestKind::Status`] is
//! answered by a [`CopyStatus`], and the others by yes or no.

use std::marker::PhantomData;
use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::timeouts;
use cellfs_network::replicator::exchange::oid_to_bytes;
use cellfs_network::request::{NAME_BYTES_MAX, PeerRequest, RequestKind};
use serde::{Deserialize, Serialize};

use super::book::CopyKey;

/// A request about a copy. `A` is the answer: the caller knows which one, and the server has [`CopyAnswer`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CopyRequest<A> {
    pub(super) volume: VolumeName,
    /// The file's manifest head.
    pub(super) head: [u8; 20],
    /// The sender's attempt number, or the receiver's for [`CopyRequestKind::Inquire`]. Unused for
    /// [`CopyRequestKind::Status`].
    pub(super) attempt: u64,
    pub(super) kind: CopyRequestKind,
    answer: PhantomData<A>,
}

impl<A> CopyRequest<A> {
    pub(super) fn new(file: &CopyKey, attempt: u64, kind: CopyRequestKind) -> Self {
        let volume = file.0.clone();
        let head = oid_to_bytes(&file.1);
        Self {
            volume,
            head,
            attempt,
            kind,
            answer: PhantomData,
        }
    }
}

impl<A: Send + Sync + 'static> PeerRequest for CopyRequest<A> {
    type Answer = A;
    const KIND: RequestKind = RequestKind::Copy;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 20 + 10 + 1;
    const TIMEOUT: Duration = timeouts::PROMISE;
    const ANSWER_BYTES_MAX: usize = 1 + 10 + 10;
}

/// The operation of a [`CopyRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CopyRequestKind {
    /// Requests a promise to retain the copy.
    Promise,
    /// Reports the end of the attempt.
    Release,
    /// Asks whether the attempt is active.
    Inquire,
    /// Asks how much of the file the receiver stores.
    Status,
}

/// The answer to any operation.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum CopyAnswer {
    /// Whether the promise is made, the release is acknowledged, or the attempt is active.
    Flag(bool),
    Status(CopyStatus),
}

/// How much of a file a node stores.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// Whether the copy is complete and retained.
    pub retained: bool,
    /// The file's length.
    pub len: u64,
    /// The bytes stored on the node.
    pub stored: u64,
}

impl CopyStatus {
    /// Returns whether the node has all of the file. A node without the manifest reports a length of zero.
    #[must_use]
    pub fn is_whole(self) -> bool {
        self.len > 0 && self.stored == self.len
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::Oid;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        use CopyRequestKind::{Inquire, Promise, Release, Status};
        let file = ("cell".parse().unwrap(), Oid::from([7; 20]));
        for (byte, kind) in (0..).zip([Promise, Release, Inquire, Status]) {
            let request = CopyRequest::<bool>::new(&file, 5, kind);
            assert_request_bytes(&request, &[b"\x06\x04cell", &[7; 20], &[5, byte]]);
        }
        let status = CopyStatus {
            retained: true,
            len: 9,
            stored: 8,
        };
        assert_answer_bytes::<CopyRequest<bool>>(true, &[&[1]]);
        assert_answer_bytes::<CopyRequest<CopyStatus>>(status, &[&[1, 9, 8]]);
        let served = |answer| postcard::to_vec(&answer).unwrap();
        assert_eq!(served(CopyAnswer::Flag(false)), [0]);
        assert_eq!(served(CopyAnswer::Status(status)), [1, 9, 8]);
    }

    #[test]
    fn longest_request_and_answer_fit_exactly() {
        let name = "v".repeat(NAME_BYTES_MAX - 1);
        let file = (name.parse().unwrap(), Oid::from([7; 20]));
        let request = CopyRequest::<bool>::new(&file, u64::MAX, CopyRequestKind::Status);
        assert_eq!(
            postcard::to_vec(&request).unwrap().len(),
            CopyRequest::<bool>::BYTES_MAX
        );
        let status = CopyStatus {
            retained: true,
            len: u64::MAX,
            stored: u64::MAX,
        };
        assert_eq!(
            postcard::to_vec(&status).unwrap().len(),
            CopyRequest::<bool>::ANSWER_BYTES_MAX
        );
    }
}
