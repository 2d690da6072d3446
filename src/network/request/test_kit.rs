//! Helpers with which tests pin the bytes of a request.

#![expect(clippy::unwrap_used, reason = "only tests call these helpers")]

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::table::{encode_answer, write_answer};
use super::{PeerRequest, RequestTerms, encode_request, read_answer};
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

/// Asserts that an answer travels as these pieces, and is read back from them.
#[track_caller]
pub fn assert_answer_bytes<R>(answer: R::Answer, pieces: &[&[u8]])
where
    R: PeerRequest<Answer: Serialize + DeserializeOwned>,
{
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().build().unwrap();
    let bytes = pieces.concat();
    let body = runtime.block_on(read_answer(RequestTerms::of::<R>(), &mut &bytes[..]));
    let read = frame::decode_body(&[], &body.unwrap()).unwrap();
    for answer in [answer, read] {
        let mut written = Vec::new();
        let write = write_answer(
            R::KIND,
            async { Ok(encode_answer(R::KIND, &answer)) },
            &mut written,
        );
        runtime.block_on(write).unwrap();
        assert_eq!(written, bytes);
    }
}
