//! pkt-lines: four hexadecimal digits of length, then the bytes.
//!
//! `gix-packetline` refuses the empty line `0004`, which git accepts. The screening of requests
//! must split a request exactly as git does.

use std::io::{self, Read, Write};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of a pkt-line, including the length prefix.
const PKT_BYTES_MAX: usize = 65_520;

/// The packet that ends a section.
pub(crate) const FLUSH: &[u8] = b"0000";

/// The result of peeking at the first pkt-line of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PeekedPktLine<'a> {
    /// More data is needed.
    Partial,
    /// A control packet such as flush, or invalid data.
    Special,
    /// The payload.
    Data(&'a [u8]),
}

/// Inspects the first pkt-line without consuming any input.
pub(super) fn peek(bytes: &[u8]) -> PeekedPktLine<'_> {
    let Some(head) = bytes.get(..4) else {
        return PeekedPktLine::Partial;
    };
    match length(head) {
        Some(n) if n >= 4 => bytes
            .get(4..n)
            .map_or(PeekedPktLine::Partial, PeekedPktLine::Data),
        _ => PeekedPktLine::Special,
    }
}

/// Whether the bytes start with a flush, delimiter or response-end packet.
pub(super) fn starts_with_delimiter(bytes: &[u8]) -> bool {
    matches!(bytes, [b'0', b'0', b'0', b'0'..=b'2', ..])
}

/// Encodes a short text as one pkt-line.
pub(crate) fn line(text: &str) -> String {
    format!("{:04x}{text}", text.len() + 4)
}

fn length(head: &[u8]) -> Option<usize> {
    let add_digit = |n: usize, byte: &u8| Some(n * 16 + char::from(*byte).to_digit(16)? as usize);
    let n = head.iter().try_fold(0, add_digit)?;
    (n <= PKT_BYTES_MAX).then_some(n)
}

/// Builds the error for input that violates git's protocol.
pub(crate) fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Reads the payloads up to a flush packet.
pub(super) fn read_section(from: &mut impl Read) -> io::Result<Vec<Vec<u8>>> {
    let (mut lines, mut head) = (Vec::new(), [0; 4]);
    loop {
        from.read_exact(&mut head)?;
        let mut line = match length(&head) {
            Some(0) => return Ok(lines),
            Some(n) if n >= 4 => vec![0; n - 4],
            _ => return Err(invalid("not a pkt-line")),
        };
        from.read_exact(&mut line)?;
        lines.push(line);
    }
}

/// A whole pkt-line, with its length.
#[derive(Debug)]
pub(crate) struct PktLine(pub(crate) Bytes);

impl PktLine {
    /// Reads one line. Returns `None` if the input ends before the line begins.
    pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Self>> {
        let mut line = vec![0; 4];
        if from.read(&mut line[..1]).await? == 0 {
            return Ok(None);
        }
        from.read_exact(&mut line[1..]).await?;
        let length = length(&line).filter(|n| *n != 3);
        line.resize(length.ok_or_else(|| invalid("not a pkt-line"))?.max(4), 0);
        from.read_exact(&mut line[4..]).await?;
        Ok(Some(Self(line.into())))
    }

    /// Reads a line that the protocol requires.
    pub(crate) async fn require(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let line = Self::read(from).await?;
        line.ok_or_else(|| invalid("the input ends in the middle of a request"))
    }

    pub(crate) fn is_flush(&self) -> bool {
        self.0 == FLUSH
    }

    /// Returns the payload without its line end.
    pub(crate) fn text(&self) -> &[u8] {
        let payload = &self.0[4..];
        payload.strip_suffix(b"\n").unwrap_or(payload)
    }
}

/// Writes a data pkt-line.
pub(crate) fn write(to: &mut impl Write, data: &[u8]) -> io::Result<()> {
    let n = data.len() + 4;
    if n > PKT_BYTES_MAX {
        return Err(io::Error::other("too long for a pkt-line"));
    }
    write!(to, "{n:04x}")?;
    to.write_all(data)
}

/// Writes `0000`.
pub(super) fn flush(to: &mut impl Write) -> io::Result<()> {
    to.write_all(FLUSH)?;
    to.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_round_trip() {
        let mut bytes = Vec::new();
        write(&mut bytes, b"abc\n").expect("short");
        flush(&mut bytes).expect("memory");
        assert_eq!(bytes, b"0008abc\n0000");
        let mut from = bytes.as_slice();
        assert_eq!(read_section(&mut from).expect("good"), [b"abc\n"]);
        assert!(from.is_empty());
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for bad in [&b"zzzz"[..], b"0003", b"ffff", b"+123", b"00", b"0009ab"] {
            assert!(read_section(&mut &*bad).is_err(), "{bad:?}");
        }
        assert!(write(&mut Vec::new(), &[0; PKT_BYTES_MAX]).is_err());
    }

    #[test]
    fn the_empty_line_is_accepted_although_gix_refuses_it() {
        assert_eq!(peek(b"0004"), PeekedPktLine::Data(b""));
        assert!(gix::protocol::transport::packetline::decode::streaming(b"0004").is_err());
    }

    #[test]
    fn peek_needs_a_complete_line() {
        assert_eq!(peek(b"00"), PeekedPktLine::Partial);
        assert_eq!(peek(b"0008ab"), PeekedPktLine::Partial);
        assert_eq!(peek(b"0006abcd"), PeekedPktLine::Data(b"ab"));
        assert_eq!(peek(b"0000"), PeekedPktLine::Special);
        assert_eq!(peek(b"PACK"), PeekedPktLine::Special);
    }
}
