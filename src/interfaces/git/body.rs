//! Streams a request body, with optional gzip decoding and a size limit.

use std::io::{self, Write};

use bytes::{Buf, Bytes, BytesMut};
use cellfs_base::memory::MemoryClaim;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::pkt::invalid;

/// Compressed bytes per decoding step. Bounds the expansion of a compression bomb.
const GUNZIP_STEP_BYTES: usize = 4 << 10;

/// A buffered request is also in memory as lists of its ids.
const BUFFERED_COPIES: u64 = 4;

/// A decoded request body.
pub(super) struct GitRequestBody {
    body: Incoming,
    gzip: Option<MultiGzDecoder<Vec<u8>>>,
    /// Received but not yet decoded.
    raw: Bytes,
    /// Decoded but not yet consumed.
    ready: BytesMut,
    /// The memory for what [`Self::peek`] has buffered.
    claim: MemoryClaim,
    left: u64,
    ended: bool,
    /// The room that each buffer claims, if git stores the request.
    pub(super) room: Option<IncomingRoom>,
}

impl GitRequestBody {
    /// Wraps `body`, allowing at most `limit` decoded bytes.
    pub(super) fn new(body: Incoming, gzip: bool, limit: u64) -> Self {
        Self {
            body,
            gzip: gzip.then(|| MultiGzDecoder::new(Vec::new())),
            raw: Bytes::new(),
            ready: BytesMut::new(),
            claim: MemoryClaim::default(),
            left: limit,
            ended: false,
            room: None,
        }
    }

    /// Returns the next buffer, or `None` at the end.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.ready.is_empty() {
            self.fill().await?;
        }
        let data = self.ready.split().freeze();
        Ok((!data.is_empty()).then_some(data))
    }

    /// Buffers at least `length` bytes, or the whole request if it is shorter. Returns the buffer,
    /// which [`Self::next`] later yields with the caller's changes.
    pub(super) async fn peek(&mut self, length: usize) -> io::Result<&mut [u8]> {
        while self.ready.len() < length && !self.ended {
            self.fill().await?;
            let claimed = self
                .claim
                .grow_to(self.ready.len() as u64 * BUFFERED_COPIES);
            claimed.map_err(|shortage| io::Error::new(io::ErrorKind::OutOfMemory, shortage))?;
        }
        Ok(&mut self.ready)
    }

    /// Drops the first bytes of what [`Self::peek`] has returned.
    pub(super) fn skip(&mut self, length: usize) {
        self.ready.advance(length.min(self.ready.len()));
    }

    /// Decodes at least another byte, unless the body has ended.
    async fn fill(&mut self) -> io::Result<()> {
        let before = self.ready.len();
        while self.ready.len() == before && !self.ended {
            if self.raw.is_empty() {
                if let Some(frame) = self.body.frame().await {
                    let frame = frame.map_err(io::Error::other)?;
                    self.raw = frame.into_data().unwrap_or_default();
                } else {
                    self.ended = true;
                    if let Some(mut gzip) = self.gzip.take() {
                        gzip.try_finish()?;
                        self.ready.extend_from_slice(gzip.get_ref());
                    }
                }
            }
            self.step()?;
        }
        let got = u64::try_from(self.ready.len() - before).unwrap_or(u64::MAX);
        let left = self.left.checked_sub(got);
        self.left = left.ok_or_else(|| invalid("the request is too large"))?;
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        let Some(gzip) = &mut self.gzip else {
            self.ready.extend_from_slice(&self.raw);
            self.raw.clear();
            return Ok(());
        };
        let n = self.raw.len().min(GUNZIP_STEP_BYTES);
        let taken = gzip.write(self.raw.get(..n).unwrap_or_default())?;
        if taken == 0 && n > 0 {
            return Err(invalid("bytes after the end of gzip"));
        }
        self.raw.advance(taken);
        gzip.flush()?;
        self.ready.extend_from_slice(gzip.get_ref());
        gzip.get_mut().clear();
        Ok(())
    }
}
