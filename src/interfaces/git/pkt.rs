//! pkt-lines: four hexadecimal digits of length, then the bytes.
//!
//! `gix-packetline` encodes and decodes them. This module adds the empty line `0004`, which git
//! accepts and the library refuses: the screening of requests must split a request exactly as git does.

use std::io::{self, Read, Write};

use bytes::Bytes;
use gix_packetline::PacketLineRef;
use gix_packetline::blocking_io::encode;
use gix_packetline::decode::{self, Stream};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of a pkt-line, including the length prefix.
const PKT_BYTES_MAX: usize = 65_520;

/// The line without a payload.
const EMPTY: &[u8] = b"0004";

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
    match decode_first(bytes) {
        Some(Stream::Incomplete { .. }) => PeekedPktLine::Partial,
        Some(Stream::Complete {
            line: PacketLineRef::Data(payload),
            ..
        }) => PeekedPktLine::Data(payload),
        _ => PeekedPktLine::Special,
    }
}

/// Whether the bytes start with a flush, delimiter or response-end packet.
pub(super) fn starts_with_delimiter(bytes: &[u8]) -> bool {
    matches!(decode_first(bytes), Some(Stream::Complete { line, .. }) if line.as_slice().is_none())
}

/// Encodes a short text as one pkt-line. Cuts off what does not fit.
pub(crate) fn line(text: &str) -> String {
    let longest = text.len().min(PKT_BYTES_MAX - EMPTY.len());
    let fitting = (0..=longest).rev().find_map(|end| text.get(..end));

    let mut encoded = Vec::new();
    let written = write(&mut encoded, fitting.unwrap_or_default().as_bytes());
    debug_assert!(written.is_ok(), "the text fits into a line");
    String::from_utf8_lossy(&encoded).into_owned()
}

/// Decodes the first pkt-line. Returns `None` if its length is invalid.
fn decode_first(bytes: &[u8]) -> Option<Stream<'_>> {
    if bytes.starts_with(EMPTY) {
        return Some(Stream::Complete {
            line: PacketLineRef::Data(&[]),
            bytes_consumed: EMPTY.len(),
        });
    }
    decode::streaming(bytes).ok()
}

/// Returns how many bytes follow the four digits in `head`.
fn payload_len(head: &[u8]) -> io::Result<usize> {
    match decode_first(head) {
        Some(Stream::Complete { .. }) => Ok(0),
        Some(Stream::Incomplete { bytes_needed }) => Ok(bytes_needed),
        None => Err(invalid("not a pkt-line")),
    }
}

/// Builds the error for input that violates git's protocol.
pub(crate) fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Reads the payloads up to a flush packet.
pub(super) fn read_section(from: &mut impl Read) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    let mut head = [0; 4];
    loop {
        from.read_exact(&mut head)?;
        if head == FLUSH {
            return Ok(lines);
        }
        if starts_with_delimiter(&head) {
            return Err(invalid("not a pkt-line"));
        }

        let mut line = vec![0; payload_len(&head)?];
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
        line.resize(4 + payload_len(&line)?, 0);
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
    if data.is_empty() {
        return to.write_all(EMPTY);
    }
    encode::data_to_write(data, to).map(drop)
}

/// Writes `0000`.
pub(super) fn flush(to: &mut impl Write) -> io::Result<()> {
    encode::flush_to_write(&mut *to)?;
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
        assert_eq!(line(""), "0004");
        assert!(decode::streaming(b"0004").is_err());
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
