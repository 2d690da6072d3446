//! The framing of requests between members, and the encoding of the request for git objects.
//!
//! A request is `length u32 le | kind | body`. The kind is never a version counter: a changed
//! encoding takes the next free kind, and the old kind stays served. A node resets the stream of an
//! unknown kind, so the sender can fall back to an older kind.
//!
//! The response to [`PeerRequestKind::GitObjects`] is `count u32 le | the requested ids that the
//! peer has`, followed by a pack unless the count is zero. [`PeerRequestKind::ObjectStream`] has a
//! [`crate::network::replicator::stream`] in place of the pack.

use std::io;
use std::io::{Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::base::id::{Oid, VolumeName};
use crate::network::replicator::exchange::HaveSet;
use crate::network::replicator::stream::ResumePoint;
use crate::network::transfer::scheduler::wire::{KIND_AVAILABILITY, KIND_CHUNK, KIND_CHUNK_REST};
use crate::node::forward::KIND_FORWARD;
use crate::services::copies::placement::exchange::KIND_CLAIMS;
use crate::services::copies::promises::wire::KIND_COPY;
use crate::services::handover::wire::KIND_INVENTORY;
use crate::services::levels::wire::KIND_REPLICAS;
use crate::services::messages::KIND_MESSAGE;
use crate::services::objects::KIND_FIND;
use crate::services::replication::segments::{KIND_SEGMENT, ResponseToken};
use crate::services::retention::consent::KIND_CONSENT;
use crate::services::retention::inquiry::KIND_INQUIRY;
use crate::services::retention::time_inquiry::KIND_TIME;
use crate::services::settings::KIND_SETTINGS;
use crate::services::volumes::publish::KIND_PUBLISH;

const KIND_GIT_OBJECTS: u8 = 2;
const KIND_OBJECT_STREAM: u8 = 32;
/// Maximum request size.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// The service that a request addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRequestKind {
    /// The closure of heads.
    GitObjects,
    /// The same with deltas and compression, from any position.
    ObjectStream,
    /// The continuation of such a response.
    Segment,
    /// A chunk of a large file, or the set of stored chunks.
    Chunks,
    /// Content by id.
    ContentById,
    /// A promise to retain a copy.
    Copies,
    /// An offer of the cell's settings.
    Settings,
    /// The commit that a read-only member needs for its git clients.
    Publish,
    /// The durability or the version of a write.
    Replicas,
    /// An HTTP request for the leader of a path.
    Forward,
    /// A message of `cellfs send`.
    Message,
    /// Consent to the deletion of expired content.
    Consent,
    /// A member's clock, or the commits that have expired there.
    Time,
    /// The progress of purges, or consent to a cut of the history.
    Inquiry,
    /// The copies that a member holds.
    Claims,
    /// What a member has, and whether it takes the content of a node that goes.
    Inventory,
}

impl PeerRequestKind {
    /// Decodes the kind byte. A byte assigned twice is an unreachable pattern, which fails the
    /// lints.
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            KIND_GIT_OBJECTS => Some(Self::GitObjects),
            KIND_OBJECT_STREAM => Some(Self::ObjectStream),
            KIND_SEGMENT => Some(Self::Segment),
            KIND_AVAILABILITY | KIND_CHUNK | KIND_CHUNK_REST => Some(Self::Chunks),
            KIND_FIND => Some(Self::ContentById),
            KIND_COPY => Some(Self::Copies),
            KIND_SETTINGS => Some(Self::Settings),
            KIND_PUBLISH => Some(Self::Publish),
            KIND_REPLICAS => Some(Self::Replicas),
            KIND_FORWARD => Some(Self::Forward),
            KIND_CONSENT => Some(Self::Consent),
            KIND_TIME => Some(Self::Time),
            KIND_INQUIRY => Some(Self::Inquiry),
            KIND_CLAIMS => Some(Self::Claims),
            KIND_INVENTORY => Some(Self::Inventory),
            KIND_MESSAGE => Some(Self::Message),
            _ => None,
        }
    }
}

/// Requests the objects that `want` reaches and `have` does not.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClosureRequest {
    pub(crate) volume: VolumeName,
    pub(crate) want: Vec<[u8; 20]>,
    pub(crate) have: HaveSet,
}

/// What a request for a stream adds to a [`ClosureRequest`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct StreamTerms {
    /// Whether deltas may rely on objects that the requester has.
    pub(crate) uses_held_bases: bool,
    pub(crate) resume: Option<ResumePoint>,
    /// Set if the response may continue in [`crate::services::replication::segments`].
    pub(crate) segments: Option<ResponseToken>,
}

/// Encodes a request with its length and kind.
pub(crate) fn frame(kind: u8, request: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = postcard::to_extend(request, vec![kind]).map_err(io::Error::other)?;
    let len = u32::try_from(body.len()).map_err(io::Error::other)?;
    Ok([len.to_le_bytes().as_slice(), &body].concat())
}

/// Reads and decodes the body of a request. `len` includes the kind byte.
pub(crate) async fn read_body<T: DeserializeOwned>(
    len: u32,
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    if len == 0 || len > REQUEST_BYTES_MAX {
        return Err(io::Error::other("invalid request length"));
    }
    let mut body = vec![0; len as usize - 1];
    from.read_exact(&mut body).await?;
    postcard::from_bytes(&body).map_err(io::Error::other)
}

/// Asks for a stream, or without `terms` for a pack.
pub(crate) fn send_request(
    to: &mut dyn Write,
    request: &ClosureRequest,
    terms: Option<StreamTerms>,
) -> io::Result<()> {
    to.write_all(&match terms {
        Some(terms) => frame(KIND_OBJECT_STREAM, &(request, terms))?,
        None => frame(KIND_GIT_OBJECTS, request)?,
    })
}

pub(crate) fn read_ids(from: &mut dyn Read, most: usize) -> io::Result<Vec<Oid>> {
    let mut count = [0; 4];
    from.read_exact(&mut count)?;
    let count = usize::try_from(u32::from_le_bytes(count)).map_err(io::Error::other)?;
    if count > most {
        return Err(io::Error::other("invalid response length"));
    }
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let mut id = [0; 20];
        from.read_exact(&mut id)?;
        ids.push(Oid::from(id));
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::PeerRequestKind::{self, Chunks, ContentById, Copies, GitObjects};

    #[test]
    fn released_kinds_keep_their_bytes() {
        let kinds = [2, 3, 4, 5, 6].map(PeerRequestKind::from_byte);
        assert_eq!(
            kinds,
            [GitObjects, Chunks, Chunks, ContentById, Copies].map(Some)
        );
        assert_eq!(PeerRequestKind::from_byte(u8::MAX), None);
    }
}
