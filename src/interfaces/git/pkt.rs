//! pkt-lines: four hexadecimal digits of length, then the bytes.

use std::io::{self, Read, Write};

/// Maximum size of a pkt-line, including the length prefix.
pub(super) const PKT_BYTES_MAX: usize = 65_520;

/// A decoded pkt-line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PktLine {
    /// `0000`.
    Flush,
    /// The payload.
    Data(Vec<u8>),
}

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
pub(super) fn line(text: &str) -> String {
    format!("{:04x}{text}", text.len() + 4)
}

fn length(head: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(head).ok()?;
    if !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let n = usize::from_str_radix(digits, 16).ok()?;
    (n <= PKT_BYTES_MAX).then_some(n)
}

/// Reads a pkt-line. Returns `None` at the end of the stream.
pub(super) fn read(from: &mut impl Read) -> io::Result<Option<PktLine>> {
    let mut head = [0; 4];
    match from.read(&mut head)? {
        0 => return Ok(None),
        n => from.read_exact(head.get_mut(n..).unwrap_or_default())?,
    }
    match length(&head) {
        Some(0) => Ok(Some(PktLine::Flush)),
        Some(n) if n >= 4 => {
            let mut data = vec![0; n - 4];
            from.read_exact(&mut data)?;
            Ok(Some(PktLine::Data(data)))
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "not a pkt-line")),
    }
}

/// Writes a data pkt-line.
pub(super) fn write(to: &mut impl Write, data: &[u8]) -> io::Result<()> {
    let n = data.len() + 4;
    if n > PKT_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "too long for a pkt-line",
        ));
    }
    write!(to, "{n:04x}")?;
    to.write_all(data)
}

/// Writes `0000`.
pub(super) fn flush(to: &mut impl Write) -> io::Result<()> {
    to.write_all(b"0000")?;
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
        assert_eq!(
            read(&mut from).expect("good"),
            Some(PktLine::Data(b"abc\n".to_vec()))
        );
        assert_eq!(read(&mut from).expect("good"), Some(PktLine::Flush));
        assert_eq!(read(&mut from).expect("good"), None);
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for bad in [&b"zzzz"[..], b"0003", b"ffff", b"+123", b"00", b"0009ab"] {
            assert!(read(&mut &*bad).is_err(), "{bad:?}");
        }
        assert!(write(&mut Vec::new(), &[0; PKT_BYTES_MAX]).is_err());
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
