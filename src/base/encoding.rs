//! Helps with postcard, the encoding of messages and stored values. Pure. Threads: any.

use std::convert::Infallible;

use serde::Serialize;

/// The error of encoding a value in memory.
pub type EncodeError = postcard::SerializerError<Infallible, Infallible>;
/// The error of decoding a value from memory.
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Returns `prefix`, followed by the encoding of `value`.
///
/// # Errors
/// Fails for a value that postcard cannot encode, such as a sequence of unknown length.
pub fn encode_after<T: Serialize + ?Sized>(
    mut prefix: Vec<u8>,
    value: &T,
) -> Result<Vec<u8>, EncodeError> {
    postcard::to_extend(value, &mut prefix)?;
    Ok(prefix)
}
