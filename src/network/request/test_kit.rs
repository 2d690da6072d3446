//! Helpers with which tests pin the bytes of a request.

#![expect(clippy::unwrap_used, reason = "only tests call these helpers")]

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{PeerRequest, encode_request};
use crate::frame;

/// Asserts that a request travels as these pieces after its length, and is read back from them.
#[track_caller]
pub fn assert_request_bytes<R: PeerRequest>(request: &R, pieces: &[&[u8]]) {
    let bytes = pieces.concat();
    let len = u32::try_from(bytes.len()).unwrap().to_le_bytes();
    let expected = Ok([&len[..], &bytes].concat());
    assert_eq!(encode_request(request), expected);
    let read: R = frame::decode_body(&R::KIND.prefix(), &bytes).unwrap();
    assert_eq!(encode_request(&read), expected);
}

/// Asserts that the value of an answer travels as these pieces, and is read back from them.
#[track_caller]
pub fn assert_answer_bytes<R>(answer: R::Answer, pieces: &[&[u8]])
where
    R: PeerRequest<Answer: Serialize + DeserializeOwned>,
{
    let bytes = pieces.concat();
    assert!(bytes.len() <= R::ANSWER_BYTES_MAX);
    let read = frame::decode_body(&[], &bytes).unwrap();
    for answer in [answer, read] {
        assert_eq!(frame::encode_body(&[], &answer), bytes);
    }
}
