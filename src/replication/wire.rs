//! The requests for git objects, and for what a member has yet to download.
//!
//! The response to a `SliceRequest` is `count u32 le | the requested ids that the peer has`. Unless the count
//! is zero, a `SliceHeader` and a [`cellfs_network::replicator::stream`] follow.

use std::io::{self, Read, Write};
use std::time::Duration;

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::timeouts;
use cellfs_network::replicator::exchange::HaveSet;
use cellfs_network::replicator::stream::ResumePoint;
use cellfs_network::request::{JsonText, LIST_BYTES_MAX, PeerRequest, RequestKind, RequestStreams};
use serde::{Deserialize, Serialize};

use super::reports::Backlog;
use super::segments::ResponseToken;

/// Requests the objects that `want` reaches and `have` does not. A long history comes in slices, each for a request of its own.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SliceRequest {
    pub(super) volume: VolumeName,
    pub(super) want: Vec<[u8; 20]>,
    pub(super) have: HaveSet,
    pub(super) terms: StreamTerms,
    /// The commits at which the latest received slice ends.
    pub(super) received: Vec<[u8; 20]>,
}

impl PeerRequest for SliceRequest {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::ObjectSlice;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const SERVED_MAX: usize = 8;
}

/// The place of a stream among the slices: the ids of its ends and, if it has any, `slices_left u32 le`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SliceHeader {
    /// Empty if the stream ends at the wanted heads.
    pub(super) ends: Vec<Oid>,
    pub(super) slices_left: u32,
}

impl SliceHeader {
    /// The next request must have room for the ends.
    const ENDS_MAX: usize = LIST_BYTES_MAX / 40;

    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_ids(to, &self.ends)?;
        if self.ends.is_empty() {
            return Ok(());
        }
        to.write_all(&self.slices_left.to_le_bytes())
    }

    pub(super) fn read(from: &mut dyn Read) -> io::Result<Self> {
        let ends = read_ids(from, Self::ENDS_MAX)?;
        let mut slices_left = [0; 4];
        if !ends.is_empty() {
            from.read_exact(&mut slices_left)?;
        }
        Ok(Self {
            ends,
            slices_left: u32::from_le_bytes(slices_left),
        })
    }
}

/// How the requester takes a stream.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct StreamTerms {
    /// Whether deltas may rely on objects that the requester has.
    pub(super) uses_held_bases: bool,
    pub(super) resume: Option<ResumePoint>,
    /// Set if the response may continue in [`super::segments`].
    pub(super) segments: Option<ResponseToken>,
}

/// Asks what the member has yet to download.
#[derive(Debug, Serialize, Deserialize)]
pub struct BacklogRequest;

impl PeerRequest for BacklogRequest {
    type Answer = JsonText<Option<Backlog>>;
    const KIND: RequestKind = RequestKind::Backlog;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::PROMPT_ANSWER;
}

/// Writes the ids with which a response begins.
pub(super) fn write_ids(to: &mut dyn Write, ids: &[Oid]) -> io::Result<()> {
    let count = u32::try_from(ids.len()).map_err(io::Error::other)?;
    to.write_all(&count.to_le_bytes())?;
    ids.iter().try_for_each(|id| to.write_all(id.as_slice()))
}

/// Reads up to `most` ids, as [`write_ids`] writes them.
pub(super) fn read_ids(from: &mut dyn Read, most: usize) -> io::Result<Vec<Oid>> {
    let mut count = [0; 4];
    let mut id = [0; 20];
    from.read_exact(&mut count)?;
    let count = u32::from_le_bytes(count) as usize;
    if count > most {
        return Err(io::Error::other("invalid response length"));
    }
    (0..count)
        .map(|_| from.read_exact(&mut id).map(|()| Oid::from(id)))
        .collect()
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let have = HaveSet::new([Oid::from([8; 20])], vec![(BranchId(5), 6)]);
        let volume = "cell".parse().unwrap();
        let want = vec![[7; 20]];
        let body = [&b"\x04cell\x01"[..], &[7; 20], &[1], &[8; 20], &[1, 5, 6]].concat();
        let terms = StreamTerms {
            uses_held_bases: true,
            resume: None,
            segments: Some(9),
        };
        let slice = SliceRequest {
            volume,
            want,
            have,
            terms,
            received: vec![[6; 20]],
        };
        assert_request_bytes(&slice, &[&[41], &body, &[1, 0, 1, 9, 1], &[6; 20]]);
        let ids = [Oid::from([7; 20])];
        let mut bytes = Vec::new();
        write_ids(&mut bytes, &ids).unwrap();
        assert_eq!(bytes, [&[1, 0, 0, 0][..], &[7; 20]].concat());
        assert_eq!(read_ids(&mut &bytes[..], 1).unwrap(), ids);
        assert!(read_ids(&mut &bytes[..], 0).is_err());
        assert_request_bytes(&BacklogRequest, &[b"\x1e\x06"]);
        assert_answer_bytes::<BacklogRequest>(JsonText(None), &[b"\x04null"]);
    }

    #[test]
    fn the_header_of_a_slice_keeps_its_bytes() {
        let inner = SliceHeader {
            ends: vec![Oid::from([7; 20])],
            slices_left: 2,
        };
        let inner_bytes = [&[1, 0, 0, 0][..], &[7; 20], &[2, 0, 0, 0]].concat();
        for (header, expected) in [(inner, inner_bytes), (SliceHeader::default(), vec![0; 4])] {
            let mut bytes = Vec::new();
            header.write(&mut bytes).unwrap();
            assert_eq!(bytes, expected);
            assert_eq!(SliceHeader::read(&mut &bytes[..]).unwrap(), header);
        }
    }
}
