//! Reads small text files that people edit, in the forms in which editors save them.
//!
//! Callers get UTF-8 with `\n` line ends and without a byte-order mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The byte-order mark of UTF-8.
pub const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// The limit keeps a wrong path, such as a device, from filling the memory.
const TEXT_BYTES_MAX: u64 = 4 << 20;

/// Reads a file and [`decode`]s its bytes.
///
/// # Errors
/// The file cannot be read or is larger than 4 MiB.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(TEXT_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::other("the file is larger than 4 MiB"));
    }
    Ok(decode(&bytes))
}

/// Decodes UTF-8 or UTF-16. Bytes of any other encoding become U+FFFD.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let text = match utf16_byte_order(bytes) {
        Some(unit) => {
            let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
            String::from_utf16_lossy(&units)
        }
        None => String::from_utf8_lossy(bytes).into_owned(),
    };
    // Concatenated files, such as a certificate chain, have byte-order marks in the middle.
    // DOS programs end a file with Ctrl-Z.
    let text = text.trim_end_matches('\x1a').replace('\u{feff}', "");
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Whether the bytes start like UTF-16: with a byte-order mark or two ASCII characters.
#[must_use]
pub fn is_utf16(bytes: &[u8]) -> bool {
    utf16_byte_order(bytes).is_some()
}

fn utf16_byte_order(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0xff, 0xfe, ..] | [9..=126, 0, 9..=126, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 9..=126, 0, 9..=126, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        for text in ["a é\nb\n", "\u{feff}a é\r\nb\r\n", "a é\rb\r\x1a"] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes), "a é\nb\n");
            }
        }
    }
}
