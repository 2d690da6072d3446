//! The encoding of the module's own values: a version byte and a postcard body, alone or as a frame.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::frame;

const VERSION: &[u8] = &[cellfs_base::format::CELL];

/// Encodes a value for a message, a file or a signature.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    frame::encode_body(VERSION, value)
}

/// Decodes the output of [`encode`]. Trailing bytes are an error.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    frame::decode_body(VERSION, bytes)
}

/// Writes one frame.
pub(crate) async fn write_frame(
    to: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> io::Result<()> {
    frame::write(to, VERSION, value).await
}

/// Reads one frame of at most `max` bytes.
pub(crate) async fn read_frame<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
    max: usize,
) -> io::Result<T> {
    frame::read(from, VERSION, max).await
}
