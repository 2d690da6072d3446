//! The trait that gives a type its tag and its encoding.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::GossipError;

/// A type that can be broadcast. `#[derive(Broadcast)]` takes the type's name as the tag, and
/// `#[broadcast(tag = "commit.v2")]` chooses another.
///
/// The default encoding is postcard, which does not describe itself: give a changed type a new tag.
/// Implement the trait by hand for another encoding.
pub trait Broadcast: Serialize + DeserializeOwned {
    /// The name by which receivers recognize the type.
    const TAG: &'static str;

    /// Returns the body of the broadcast.
    ///
    /// # Errors
    /// The encoding cannot express the value.
    fn encode(&self) -> Result<Vec<u8>, GossipError> {
        postcard::to_vec(self).map_err(|error| GossipError::Codec(error.to_string()))
    }

    /// Reads the body of a broadcast.
    ///
    /// # Errors
    /// The body does not hold exactly one value of this type.
    fn decode(body: &[u8]) -> Result<Self, GossipError> {
        match postcard::take_from_bytes(body) {
            Ok((value, [])) => Ok(value),
            Ok(_) => Err(GossipError::Codec("bytes follow the value".to_owned())),
            Err(error) => Err(GossipError::Codec(error.to_string())),
        }
    }
}
