//! Streams file content over the control socket, after a request or response line.
//!
//! A frame is `length u32 le | bytes`. An empty frame ends the stream, and a response line then
//! reports the outcome. An error midway is therefore reported, and a stream without the empty frame
//! is an error.
//!
//! Invariant: a frame, and so an allocation, has at most [`FRAME_BYTES_MAX`] bytes. The node's side
//! is async. The command's side blocks.

use std::io::{self, Read, Write};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use self::StreamCopyError::{File, Socket};
use crate::failure::{CommandError, CommandResult};

/// Maximum frame size.
pub const FRAME_BYTES_MAX: usize = 1 << 20;

/// An asynchronous stream of bytes.
pub trait ByteStream: Send {
    /// Returns the next non-empty buffer, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the stream breaks off.
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>>;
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
pub(crate) struct ControlFrameReader<R> {
    from: R,
    is_at_end: bool,
}

impl<R: AsyncRead + Unpin + Send> ControlFrameReader<R> {
    pub(crate) fn new(from: R) -> Self {
        let is_at_end = false;
        Self { from, is_at_end }
    }

    /// Returns whether the stream was read to the end, so the connection can be reused.
    pub(crate) fn is_at_end(&self) -> bool {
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

impl<R: AsyncRead + Unpin + Send> ByteStream for ControlFrameReader<R> {
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
        Box::pin(async move {
            let frame = self.frame().await;
            frame.map_err(|e| CommandError::failed(format!("the upload ended early: {e}")))
        })
    }
}

/// Sends a stream to a command, ending with the empty frame. Returns the stream's outcome.
pub(crate) async fn send(
    stream: &mut dyn ByteStream,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<CommandResult<()>> {
    let ended = loop {
        match stream.next().await {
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
pub(crate) enum StreamCopyError {
    /// The local source or destination file.
    File(io::Error),
    /// The socket.
    Socket(io::Error),
}

/// Sends a file's content to the node.
pub(crate) fn send_file(from: &mut dyn Read, to: &mut impl Write) -> Result<(), StreamCopyError> {
    let mut buffer = vec![0; FRAME_BYTES_MAX];
    loop {
        let n = match from.read(&mut buffer) {
            Ok(n) => n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(File(e)),
        };
        let part = &buffer[..n];
        to.write_all(&prefix(part)).map_err(Socket)?;
        to.write_all(part).map_err(Socket)?;
        if n == 0 {
            return Ok(());
        }
    }
}

/// Writes the node's frames to a file, up to the empty frame.
pub(crate) fn receive_file(
    from: &mut impl Read,
    to: &mut dyn Write,
) -> Result<(), StreamCopyError> {
    let mut buffer = Vec::new();
    loop {
        let mut len = [0; 4];
        from.read_exact(&mut len).map_err(Socket)?;
        let len = length(len).map_err(Socket)?;
        if len == 0 {
            return Ok(());
        }
        buffer.resize(len, 0);
        from.read_exact(&mut buffer).map_err(Socket)?;
        to.write_all(&buffer).map_err(File)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct ScriptedStream(Vec<CommandResult<Bytes>>);

    impl ByteStream for ScriptedStream {
        fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
            Box::pin(async move { self.0.pop().transpose() })
        }
    }

    #[tokio::test]
    async fn streams_round_trip_and_report_the_outcome() {
        let mut bytes = vec![0; FRAME_BYTES_MAX * 2 + 7];
        getrandom::fill(&mut bytes).unwrap();
        let mut sent = Vec::new();
        send_file(&mut &bytes[..], &mut sent).unwrap();
        sent.extend_from_slice(b"behind");
        let mut reader = ControlFrameReader::new(&sent[..]);
        let mut received = Vec::new();
        while let Some(b) = reader.next().await.unwrap() {
            received.extend_from_slice(&b);
        }
        assert!(received == bytes && reader.is_at_end());
        assert_eq!(reader.next().await, Ok(None));
        assert_eq!(reader.from, b"behind");

        let failure = CommandError::failed("no more");
        let mut stream = ScriptedStream(vec![
            Err(failure.clone()),
            Ok(Bytes::from(bytes.clone())),
            Ok(Bytes::from_static(b"x")),
        ]);
        let mut sent = Vec::new();
        let ended = send(&mut stream, &mut sent).await.unwrap();
        assert_eq!(ended, Err(failure));
        let mut received = Vec::new();
        receive_file(&mut &sent[..], &mut received).unwrap();
        assert!(received[1..] == bytes[..] && received[0] == b'x');
    }

    #[tokio::test]
    async fn truncated_or_oversized_frames_are_errors() {
        let mut sent = Vec::new();
        send_file(&mut &b"some bytes"[..], &mut sent).unwrap();
        for n in 0..sent.len() {
            let mut reader = ControlFrameReader::new(&sent[..n]);
            let mut last = reader.next().await;
            while let Ok(Some(_)) = last {
                last = reader.next().await;
            }
            assert!(last.is_err() && !reader.is_at_end(), "{n}");
            assert!(receive_file(&mut &sent[..n], &mut io::sink()).is_err());
        }
        let long = u32::MAX.to_le_bytes();
        assert!(ControlFrameReader::new(&long[..]).next().await.is_err());
        let drained = receive_file(&mut &long[..], &mut io::sink());
        assert!(matches!(drained, Err(Socket(_))));
    }
}
