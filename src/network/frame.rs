//! Frames on the streams between nodes: a length (u32, little-endian), a prefix and a postcard body.
//!
//! The prefix says what follows: a format version, the kind of a request, or nothing.
//!
//! Invariants: a length is checked against the caller's limit before the frame is read, memory grows
//! only with the bytes that arrive, and untrusted input never causes a panic.

use std::io;

use cellfs_base::encoding::encode_after;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Returns the error for bytes that break the format.
pub(crate) fn malformed(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

/// Encodes a value after a prefix, without a length.
pub(crate) fn encode_body(prefix: &[u8], value: &impl Serialize) -> Vec<u8> {
    // Postcard fails only on sequences of unknown length, and no encoded type has any.
    encode_after(prefix.to_vec(), value).unwrap_or_default()
}

/// Decodes the output of [`encode_body`]. Trailing bytes are an error.
pub(crate) fn decode_body<T: DeserializeOwned>(prefix: &[u8], bytes: &[u8]) -> io::Result<T> {
    let body = bytes.strip_prefix(prefix);
    match body.map(postcard::take_from_bytes) {
        Some(Ok((value, []))) => Ok(value),
        Some(_) => Err(malformed("the content is malformed")),
        None => Err(malformed("the format version is unknown")),
    }
}

/// Encodes a whole frame.
pub(crate) fn encode(prefix: &[u8], value: &impl Serialize) -> Vec<u8> {
    let body = encode_body(prefix, value);
    // No reader accepts the largest length.
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [len.to_le_bytes().as_slice(), &body].concat()
}

/// Writes and flushes one frame.
pub async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    prefix: &[u8],
    value: &impl Serialize,
) -> io::Result<()> {
    to.write_all(&encode(prefix, value)).await?;
    to.flush().await
}

/// Reads one frame whose prefix and body have at most `max` bytes.
pub async fn read<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
    prefix: &[u8],
    max: usize,
) -> io::Result<T> {
    let len = from.read_u32_le().await?;
    decode_body(prefix, &read_bytes(from, len as usize, max).await?)
}

/// Reads `len` bytes, or none if that is more than `max`.
pub(crate) async fn read_bytes(
    from: &mut (impl AsyncRead + Unpin),
    len: usize,
    max: usize,
) -> io::Result<Vec<u8>> {
    if len > max {
        return Err(malformed(format!("{len} bytes exceed the limit of {max}")));
    }
    let mut bytes = Vec::new();
    if from.take(len as u64).read_to_end(&mut bytes).await? == len {
        Ok(bytes)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Reads the rest of a stream, which may have at most `max` bytes.
pub(crate) async fn read_rest(
    from: &mut (impl AsyncRead + Unpin),
    max: usize,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(max as u64 + 1).read_to_end(&mut bytes).await? <= max {
        Ok(bytes)
    } else {
        Err(malformed(format!("the limit of {max} bytes is exceeded")))
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_body::<Vec<(String, u64)>>(&[], &bytes);
            let _ = block_on(read::<Vec<String>>(&mut bytes.as_slice(), &[1], 1000));
        }
    }

    #[test]
    fn frames_round_trip_and_are_bounded() {
        let bytes = encode(&[1], &("abc", 7_u64));
        assert_eq!(bytes, b"\x06\0\0\0\x01\x03abc\x07");
        let read = |mut from: &[u8], prefix: &[u8], max| {
            let value = block_on(read::<(String, u64)>(&mut from, prefix, max));
            (value.map_err(|error| error.kind()), from.len())
        };
        let invalid = Err(io::ErrorKind::InvalidData);
        assert_eq!(read(&bytes, &[1], 6), (Ok(("abc".to_owned(), 7)), 0));
        assert_eq!(
            read(&bytes, &[1], 5),
            (invalid.clone(), 6),
            "nothing is read"
        );
        assert_eq!(read(&bytes, &[2], 6).0, invalid);
        assert_eq!(
            read(&encode(&[1], &("abc", 7_u8, 0_u8)), &[1], 9).0,
            invalid
        );
        assert_eq!(
            read(&bytes[..9], &[1], 6).0,
            Err(io::ErrorKind::UnexpectedEof)
        );
    }
}
