//! Streams file content over the control socket, after a request or response line.
//!
//! A frame is `length u32 le | bytes`. An empty frame ends the stream, and a response line then
//! reports the outcome. An error midway is therefore reported, and a stream without the empty frame
//! is an error.
//!
//! Invariant: a frame, and so an allocation, has at most [`FRAME_BYTES_MAX`] bytes. The node's side
//! is async. The command's side blocks.

use std::io::{self, Read, Write};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::failure::{Answer, Failure};

/// Maximum frame size.
pub const FRAME_BYTES_MAX: usize = 1 << 20;

/// An asynchronous stream of bytes.
#[async_trait]
pub trait Flow: Send {
    /// Returns the next non-empty buffer, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the stream breaks off.
    async fn next(&mut self) -> Answer<Option<Bytes>>;
}

fn length(len: [u8; 4]) -> io::Result<usize> {
    let len = usize::try_from(u32::from_le_bytes(len)).unwrap_or(usize::MAX);
    if len > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("{len} bytes in one frame")));
    }
    Ok(len)
}

fn prefix(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes()
}

/// Reads the frames sent by a command.
pub(super) struct Coming<R> {
    from: R,
    is_at_end: bool,
}

impl<R: AsyncRead + Unpin + Send> Coming<R> {
    pub(super) fn new(from: R) -> Self {
        let is_at_end = false;
        Self { from, is_at_end }
    }

    /// Returns whether the stream was read to the end, so the connection can be reused.
    pub(super) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    async fn frame(&mut self) -> io::Result<Option<Bytes>> {
        if self.is_at_end {
            return Ok(None);
        }
        let mut len = [0; 4];
        self.from.read_exact(&mut len).await?;
        let len = length(len)?;
        if len == 0 {
            self.is_at_end = true;
            return Ok(None);
        }
        let mut bytes = vec![0; len];
        self.from.read_exact(&mut bytes).await?;
        Ok(Some(bytes.into()))
    }
}

#[async_trait]
impl<R: AsyncRead + Unpin + Send> Flow for Coming<R> {
    async fn next(&mut self) -> Answer<Option<Bytes>> {
        let frame = self.frame().await;
        frame.map_err(|e| Failure::failed(format!("the upload ended early: {e}")))
    }
}

/// Sends a stream to a command, ending with the empty frame. Returns the stream's outcome.
pub(super) async fn send(
    flow: &mut dyn Flow,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Answer<()>> {
    let ended = loop {
        match flow.next().await {
            Ok(Some(bytes)) => {
                for part in bytes.chunks(FRAME_BYTES_MAX) {
                    to.write_all(&prefix(part)).await?;
                    to.write_all(part).await?;
                }
            }
            Ok(None) => break Ok(()),
            Err(failure) => break Err(failure),
        }
    };
    to.write_all(&prefix(&[])).await?;
    Ok(ended)
}

/// The side on which a copy failed.
#[derive(Debug)]
pub(super) enum Broken {
    /// The local source or destination file.
    File(io::Error),
    /// The socket.
    Socket(io::Error),
}

/// Sends a file's content to the node.
pub(super) fn pour(from: &mut dyn Read, to: &mut impl Write) -> Result<(), Broken> {
    let mut buffer = vec![0; FRAME_BYTES_MAX];
    loop {
        let n = match from.read(&mut buffer) {
            Ok(n) => n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(Broken::File(e)),
        };
        let part = buffer.get(..n).unwrap_or_default();
        let sent = to
            .write_all(&prefix(part))
            .and_then(|()| to.write_all(part));
        sent.map_err(Broken::Socket)?;
        if n == 0 {
            return Ok(());
        }
    }
}

/// Writes the node's frames to a file, up to the empty frame.
pub(super) fn drain(from: &mut impl Read, to: &mut dyn Write) -> Result<(), Broken> {
    let mut buffer = Vec::new();
    loop {
        let mut len = [0; 4];
        from.read_exact(&mut len).map_err(Broken::Socket)?;
        let len = length(len).map_err(Broken::Socket)?;
        if len == 0 {
            return Ok(());
        }
        buffer.resize(len, 0);
        from.read_exact(&mut buffer).map_err(Broken::Socket)?;
        to.write_all(&buffer).map_err(Broken::File)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Pieces(Vec<Answer<Bytes>>);

    #[async_trait]
    impl Flow for Pieces {
        async fn next(&mut self) -> Answer<Option<Bytes>> {
            self.0.pop().transpose()
        }
    }

    #[tokio::test]
    async fn bytes_go_both_ways_and_how_they_ended_is_told() {
        let mut bytes = vec![0; FRAME_BYTES_MAX * 2 + 7];
        getrandom::fill(&mut bytes).unwrap();
        let mut sent = Vec::new();
        pour(&mut &bytes[..], &mut sent).unwrap();
        sent.extend_from_slice(b"behind");
        let mut coming = Coming::new(&sent[..]);
        let mut came = Vec::new();
        while let Some(b) = coming.next().await.unwrap() {
            came.extend_from_slice(&b);
        }
        assert!(came == bytes && coming.is_at_end());
        assert_eq!(coming.next().await, Ok(None));
        assert_eq!(coming.from, b"behind");

        let failure = Failure::failed("no more");
        let mut flow = Pieces(vec![
            Err(failure.clone()),
            Ok(Bytes::from(bytes.clone())),
            Ok(Bytes::from_static(b"x")),
        ]);
        let mut sent = Vec::new();
        let ended = send(&mut flow, &mut sent).await.unwrap();
        assert_eq!(ended, Err(failure));
        let mut came = Vec::new();
        drain(&mut &sent[..], &mut came).unwrap();
        assert!(came[1..] == bytes[..] && came[0] == b'x');
    }

    #[tokio::test]
    async fn what_is_cut_off_or_too_long_is_an_error() {
        let mut sent = Vec::new();
        pour(&mut &b"some bytes"[..], &mut sent).unwrap();
        for n in 0..sent.len() {
            let mut coming = Coming::new(&sent[..n]);
            let mut last = coming.next().await;
            while let Ok(Some(_)) = last {
                last = coming.next().await;
            }
            assert!(last.is_err() && !coming.is_at_end(), "{n}");
            assert!(drain(&mut &sent[..n], &mut io::sink()).is_err());
        }
        let long = u32::MAX.to_le_bytes();
        assert!(Coming::new(&long[..]).next().await.is_err());
        let drained = drain(&mut &long[..], &mut io::sink());
        assert!(matches!(drained, Err(Broken::Socket(_))));
    }
}
