//! The protocol between a node and the leader to which it forwards an operation.
//!
//! The request is the client's grant, and the leader accepts with one byte. Frames follow:
//!
//! | From | Frames |
//! |---|---|
//! | Sender | The level and the operation as JSON; each write's content in pieces, up to an empty one |
//! | Leader | The result as JSON; after a file or object, its content if that is short |
//! | Sender | For longer content, any number of ranges, which the leader answers in pieces |
//!
//! Invariant: the operation is not sent before a leader has accepted, so at most one node applies it.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::access::{AccessGrant, LinkTarget};
use cellfs_base::content::ContentReader;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::path::VolumePath;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use cellfs_network::frame;
use cellfs_network::peers::{PeerNetwork, limit_silence};
use cellfs_network::request::{PeerRequest, RequestKind, RequestStreams};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;

use super::operation::{ReadTarget, StoredContent, WriteOperation};
use super::upload::{ReceivedBody, UploadSource};

pub(super) const ACCEPTED: u8 = 1;
/// Enough for the JSON of the largest batch, and for any piece of content.
const FRAME_BYTES_MAX: usize = 512 << 20;
/// The most bytes in a piece of the leader's content.
const PIECE_BYTES: u64 = 512 << 10;
/// The longest range that a sender asks for ahead of its client.
const READ_AHEAD_BYTES_MAX: u64 = 64 << 20;
/// The leader may have to fetch a piece from other members first.
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);

/// A connection between a sender and a leader.
pub(super) trait LeaderStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> LeaderStream for T {}

/// What the sender's client may do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ForwardedGrant {
    pub(super) name: String,
    pub(super) may_write: bool,
    pub(super) volume: VolumeName,
    pub(super) path: Vec<u8>,
}

/// Asks a member to lead an operation.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardOperation(pub(super) ForwardedGrant);

impl PeerRequest for ForwardOperation {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::ForwardOperation;
    const BYTES_MAX: usize = 16 << 10;
    const TIMEOUT: Duration = timeouts::PROMPT_ANSWER;
    const SERVED_MAX: usize = 1024;
}

/// An operation for the leader.
#[derive(Serialize, Deserialize)]
pub(super) enum ForwardedOperation {
    Stat(VolumePath, Option<String>),
    Read(ReadTarget),
    Write(WriteOperation),
    /// A write in an ordered directory, with the id of its request.
    WriteOnce(WriteOperation, String),
    /// A read for a client that may see only the present.
    InPresent(Box<Self>),
    /// A read through a link that has this target.
    OfLink([u8; 16], Box<Self>),
}

impl ForwardedOperation {
    /// Adds the terms of the client's grant to a read.
    pub(super) fn within(self, grant: &AccessGrant) -> Self {
        match grant.target {
            Some(LinkTarget::Tenures(target)) => Self::OfLink(target, Box::new(self)),
            _ if grant.terms.present_only => Self::InPresent(Box::new(self)),
            _ => self,
        }
    }

    /// Undoes [`Self::within`] on the leader.
    pub(super) fn restrict(self, grant: &mut AccessGrant) -> Self {
        let read = match self {
            Self::InPresent(read) => read,
            Self::OfLink(target, read) => {
                grant.target = Some(LinkTarget::Tenures(target));
                read
            }
            other => return other,
        };
        grant.terms.present_only = true;
        *read
    }
}

/// How a member has answered the offer to lead.
pub(super) enum ForwardOutcome {
    /// The member is this node, and leads.
    LeadsHere,
    Accepted(LeaderLink),
    /// The member is unreachable or silent, or takes no writes.
    Declined,
}

/// Offers the lead to another member.
pub(super) async fn offer(
    peers: &PeerNetwork,
    to: NodeId,
    grant: &ForwardedGrant,
) -> ForwardOutcome {
    let accepted = async {
        let request = ForwardOperation(grant.clone());
        let RequestStreams { to, mut from } = peers.open(to, &request).await.ok()?;
        let answer = from.read_u8().await.ok()?;
        (answer == ACCEPTED).then(|| tokio::io::join(from, to))
    };
    match limit_silence(ForwardOperation::TIMEOUT, accepted).await {
        Ok(Some(stream)) => ForwardOutcome::Accepted(LeaderLink(Box::new(stream))),
        Ok(None) | Err(_) => ForwardOutcome::Declined,
    }
}

/// Either end of an accepted [`ForwardOperation`].
pub(super) struct LeaderLink(pub(super) Box<dyn LeaderStream>);

impl LeaderLink {
    async fn send(&mut self, value: impl Serialize) -> io::Result<()> {
        frame::write(&mut self.0, &[], &value).await
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        frame::read(&mut self.0, &[], FRAME_BYTES_MAX).await
    }

    /// postcard cannot encode the types that leave out fields.
    pub(super) async fn send_json(&mut self, value: impl Serialize) -> io::Result<()> {
        let json = serde_json::to_string(&value)?;
        self.send(json).await
    }

    pub(super) async fn receive_json<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(serde_json::from_str(&self.receive::<String>().await?)?)
    }

    /// Sends the content of writes, which the leader reads as an [`UploadSource`].
    pub(super) async fn send_bodies(&mut self, bodies: &[ReceivedBody]) -> io::Result<()> {
        for body in bodies {
            let mut pieces = body.replay()?;
            while let Some(piece) = pieces.try_next().await?.filter(|piece| !piece.is_empty()) {
                self.send(piece).await?;
            }
            self.send(Bytes::new()).await?;
        }
        Ok(())
    }

    /// The sender's side of [`Self::serve_content`].
    pub(super) async fn receive_content(mut self, len: u64) -> io::Result<StoredContent> {
        if let Some(bytes) = limit_silence(timeouts::TRANSFER, self.receive()).await?? {
            return Ok(StoredContent::Buffered(bytes));
        }
        Ok(StoredContent::Streamed(Box::new(LeaderContent {
            link: self,
            runtime: Handle::current(),
            len,
            asked: 0..0,
            window: 0,
        })))
    }

    /// Sends short content at once, and other content as the sender asks for it. A client that wants
    /// only a range or the description thus costs no more than that.
    pub(super) async fn serve_content(&mut self, content: StoredContent) -> io::Result<()> {
        let mut reader: Box<dyn ContentReader> = match content {
            StoredContent::Buffered(bytes) if bytes.len() as u64 <= SMALL_FILE_BYTES_MAX => {
                return self.send(Some(bytes)).await;
            }
            StoredContent::Buffered(bytes) => Box::new(BufferedContent(bytes)),
            StoredContent::Streamed(reader) => reader,
        };
        self.send(None::<Bytes>).await?;
        // The sender sets the pace, and closes the stream when its client is done or has stalled.
        while let Ok(Range::<u64> { mut start, end }) = self.receive().await {
            while start < end.min(reader.len()) {
                let max_len = usize::try_from(PIECE_BYTES.min(end - start)).unwrap_or(usize::MAX);
                let read = move || (reader.read(start, max_len), reader);
                let piece;
                (piece, reader) = tasks::spawn_blocking(read).await?;
                start = piece
                    .as_ref()
                    .map_or(end, |piece| start + piece.len() as u64);
                self.send(piece.map_err(|error| error.to_string())).await?;
            }
        }
        Ok(())
    }

    /// Ends this direction. Without that, a drop would discard what is still on its way.
    pub(super) async fn finish(&mut self) -> io::Result<()> {
        self.0.shutdown().await
    }
}

impl UploadSource for LeaderLink {
    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let piece: Bytes = limit_silence(timeouts::TRANSFER, self.receive()).await??;
            Ok((!piece.is_empty()).then_some(piece))
        })
    }
}

/// Content in memory, which the leader sends in pieces like any other.
struct BufferedContent(Bytes);

impl ContentReader for BufferedContent {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        let at = usize::try_from(at).map_err(io::Error::other)?;
        Ok(self.0.slice(at..self.0.len().min(at + max_len)))
    }
}

/// Content that stays on the leader until it is read.
struct LeaderContent {
    link: LeaderLink,
    runtime: Handle,
    len: u64,
    /// The bytes that the leader has yet to send.
    asked: Range<u64>,
    /// The length of the last range.
    window: u64,
}

impl LeaderContent {
    async fn fetch(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        loop {
            if self.asked.is_empty() {
                // While reads follow each other, the ranges double, so round trips hardly count.
                let grown = (at == self.asked.end).then_some(2 * self.window);
                self.window = grown
                    .unwrap_or(0)
                    .min(READ_AHEAD_BYTES_MAX)
                    .max(max_len as u64);
                self.asked = at..self.len.min(at + self.window);
                self.link.send(self.asked.clone()).await?;
            }
            let start = self.asked.start;
            let piece: Result<Bytes, String> = self.link.receive().await?;
            // An error ends the range. Pieces that were asked for in vain are skipped.
            self.asked.start = piece
                .as_ref()
                .map_or(self.asked.end, |piece| start + piece.len() as u64);
            if start == at {
                let piece = piece.map_err(io::Error::other)?;
                return Ok(piece.slice(..max_len.min(piece.len())));
            }
        }
    }
}

impl ContentReader for LeaderContent {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        let runtime = self.runtime.clone();
        runtime.block_on(limit_silence(PIECE_TIMEOUT, self.fetch(at, max_len)))?
    }
}
