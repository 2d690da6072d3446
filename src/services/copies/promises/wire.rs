//! Wire format of the promise protocol.
//!
//! A request is a single frame on a new stream: `length u32 le | 6 | postcard`, holding the volume,
//! the manifest head, the attempt number and a [`CopyRequestKind`]. The response ends with the
//! stream. [`CopyRequestKind::Status`] is answered by a [`CopyStatus`], and the remaining kinds by
//! [`YES`] or [`NO`].
//!
//! Invariant: untrusted input yields an error or a bounded value, never a panic or an allocation
//! out of proportion to the input.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::limit::VOLUME_NAME_BYTES_MAX;

/// Kind of a request about a copy.
pub const KIND_COPY: u8 = 6;
/// Maximum request size without the length prefix: frame kind, length-prefixed volume name, head,
/// attempt and request kind.
pub const REQUEST_BYTES_MAX: usize = 1 + (1 + VOLUME_NAME_BYTES_MAX) + 20 + 10 + 1;
/// Maximum encoded size of a [`CopyStatus`].
pub const STATUS_BYTES_MAX: usize = 1 + 10 + 10;

/// The positive response: promise made, release acknowledged, or attempt active.
pub const YES: u8 = 1;
/// The negative response.
pub const NO: u8 = 0;

/// A malformed message of the promise protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not {0}")]
pub struct CopyDecodeError(&'static str);

/// A request about a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The file's volume.
    pub volume: VolumeName,
    /// The file's manifest head.
    pub head: [u8; 20],
    /// The sender's attempt number, or the receiver's for [`CopyRequestKind::Inquire`]. Unused for
    /// [`CopyRequestKind::Status`].
    pub attempt: u64,
    /// The operation.
    pub kind: CopyRequestKind,
}

/// The operation of a [`CopyRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequestKind {
    /// Requests a promise to retain the copy.
    Promise,
    /// Reports the end of the attempt.
    Release,
    /// Asks whether the attempt is active.
    Inquire,
    /// Asks how much of the file the receiver stores.
    Status,
}

impl CopyRequest {
    /// Encodes the frame, including the length prefix.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Postcard fails only on sequences of unknown length, and requests have no such field.
        let body = postcard::to_stdvec(self).unwrap_or_default();
        let len = u32::try_from(body.len() + 1).unwrap_or(u32::MAX);
        let mut out = len.to_le_bytes().to_vec();
        out.push(KIND_COPY);
        out.extend_from_slice(&body);
        out
    }

    /// Decodes a frame without the length prefix.
    ///
    /// # Errors
    /// Fails if the request is malformed or too long.
    pub fn decode(bytes: &[u8]) -> Result<Self, CopyDecodeError> {
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(CopyDecodeError("a request about a copy: it is too long"));
        }
        match bytes.split_first() {
            Some((&KIND_COPY, body)) => decode_exact(body, "a request about a copy"),
            _ => Err(CopyDecodeError("a request of a known kind")),
        }
    }
}

/// Encodes a yes/no response.
#[must_use]
pub fn encode_answer(yes: bool) -> [u8; 1] {
    [if yes { YES } else { NO }]
}

/// Decodes a yes/no response.
///
/// # Errors
/// Fails unless `bytes` is exactly [`YES`] or [`NO`].
pub fn decode_answer(bytes: &[u8]) -> Result<bool, CopyDecodeError> {
    match bytes {
        [YES] => Ok(true),
        [NO] => Ok(false),
        _ => Err(CopyDecodeError("a yes or a no")),
    }
}

/// How much of a file a node stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// Whether the copy is complete and retained.
    pub retained: bool,
    /// The file's length.
    pub len: u64,
    /// The bytes stored on the node.
    pub stored: u64,
}

impl CopyStatus {
    /// Encodes the response.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).unwrap_or_default()
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Fails if the response is malformed or the stored bytes exceed the length.
    pub fn decode(bytes: &[u8]) -> Result<Self, CopyDecodeError> {
        if bytes.len() > STATUS_BYTES_MAX {
            return Err(CopyDecodeError("a copy status: too long"));
        }
        let status: Self = decode_exact(bytes, "a copy status")?;
        if status.stored > status.len {
            return Err(CopyDecodeError(
                "a copy status: the stored bytes exceed the length",
            ));
        }
        Ok(status)
    }
}

fn decode_exact<T: DeserializeOwned>(
    body: &[u8],
    kind: &'static str,
) -> Result<T, CopyDecodeError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(CopyDecodeError(kind)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: [CopyRequestKind; 4] = [
        CopyRequestKind::Promise,
        CopyRequestKind::Release,
        CopyRequestKind::Inquire,
        CopyRequestKind::Status,
    ];

    fn ask(volume: &str, attempt: u64, kind: CopyRequestKind) -> CopyRequest {
        CopyRequest {
            volume: volume.parse().unwrap(),
            head: [7; 20],
            attempt,
            kind,
        }
    }

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = CopyRequest::decode(&bytes);
            let _ = decode_answer(&bytes);
            if let Ok(told) = CopyStatus::decode(&bytes) {
                prop_assert!(told.stored <= told.len);
            }
            if let Some(kind) = bytes.first_mut() {
                *kind = KIND_COPY;
            }
            let _ = CopyRequest::decode(&bytes);
        }

        #[test]
        fn damaged_requests_never_panic(at in 0usize..60, flip in any::<u8>(), cut in 0usize..60) {
            for what in ALL {
                let mut bytes = ask("cell", u64::MAX / 3, what).encode().split_off(4);
                let n = bytes.len();
                bytes[at % n] ^= flip;
                bytes.truncate(n - cut % n);
                let _ = CopyRequest::decode(&bytes);
            }
        }

        #[test]
        fn messages_round_trip(
            volume in "[a-z]{1,100}", head in any::<[u8; 20]>(), attempt in any::<u64>(), what in 0usize..4,
            keeps in any::<bool>(), len in any::<u64>(), here in any::<u64>(),
        ) {
            let ask = CopyRequest { head, ..ask(&volume, attempt, ALL[what]) };
            let bytes = ask.encode();
            let (first, body) = bytes.split_at(4);
            prop_assert_eq!(first, u32::try_from(body.len()).unwrap().to_le_bytes());
            prop_assert_eq!(CopyRequest::decode(body), Ok(ask));
            let told = CopyStatus { retained: keeps, len, stored: here.min(len) };
            prop_assert_eq!(CopyStatus::decode(&told.encode()), Ok(told));
            prop_assert_eq!(decode_answer(&encode_answer(keeps)), Ok(keeps));
        }
    }

    #[test]
    fn size_limits_are_exact() {
        let longest = ask(
            &"v".repeat(VOLUME_NAME_BYTES_MAX),
            u64::MAX,
            CopyRequestKind::Status,
        );
        let mut bytes = longest.encode().split_off(4);
        assert_eq!(bytes.len(), REQUEST_BYTES_MAX);
        assert_eq!(CopyRequest::decode(&bytes), Ok(longest));
        bytes.push(0);
        assert!(CopyRequest::decode(&bytes).is_err());
        let status = CopyStatus {
            retained: true,
            len: u64::MAX,
            stored: u64::MAX,
        };
        let mut bytes = status.encode();
        assert_eq!(bytes.len(), STATUS_BYTES_MAX);
        assert_eq!(CopyStatus::decode(&bytes), Ok(status));
        bytes.push(0);
        assert!(CopyStatus::decode(&bytes).is_err());
    }

    #[test]
    fn malformed_messages_are_rejected() {
        let good = ask("cell", 5, CopyRequestKind::Promise)
            .encode()
            .split_off(4);
        let with = |at: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[at] = byte;
            CopyRequest::decode(&bytes)
        };
        assert!(with(0, 5).is_err(), "another kind");
        assert!(with(good.len() - 1, 4).is_err(), "another question");
        assert!(with(2, b'/').is_err(), "no volume's name");
        let longer = [good.as_slice(), &[0]].concat();
        assert!(CopyRequest::decode(&longer).is_err());
        assert!(CopyRequest::decode(&good[..good.len() - 1]).is_err());
        assert!(CopyRequest::decode(&[]).is_err());
        for bytes in [&[][..], &[2], &[1, 1]] {
            assert!(decode_answer(bytes).is_err(), "{bytes:?}");
        }
        let more = CopyStatus {
            retained: true,
            len: 9,
            stored: 10,
        };
        assert!(CopyStatus::decode(&more.encode()).is_err());
        assert!(CopyStatus::decode(&[2, 9, 9]).is_err());
        assert!(CopyStatus::decode(&[1, 9, 9, 0]).is_err());
    }
}
