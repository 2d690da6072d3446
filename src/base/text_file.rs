//! Reads small text files that people edit. No encoding is guessed.
//!
//! Callers get UTF-8 with `\n` line ends and without a byte-order mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The byte-order mark of UTF-8.
pub const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// The cause and the fix for text that [`is_undecoded`].
pub const UNKNOWN_ENCODING: &str = "the encoding is unknown; save the file as UTF-8";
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

/// Decodes UTF-8, or the encoding that a byte-order mark names. Other bytes become U+FFFD.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    // Concatenated files, such as a certificate chain, have further marks. A mark that stayed in a secret would change its key.
    let text = text.replace('\u{feff}', "");
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Returns whether a part of a [`decode`]d text was in another encoding. UTF-16 without a mark leaves zeros.
#[must_use]
pub fn is_undecoded(text: &str) -> bool {
    text.contains(['\0', char::REPLACEMENT_CHARACTER])
}

/// Returns whether the bytes start with a byte-order mark of UTF-16.
#[must_use]
pub fn has_utf16_mark(bytes: &[u8]) -> bool {
    matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mark_selects_another_encoding_than_utf8() {
        for text in ["a é\nb\n", "a é\r\n\u{feff}b\r\n", "a é\rb\r"] {
            let marked = format!("\u{feff}{text}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes), "a é\nb\n");
            }
            for bytes in [&little[2..], &big[2..], b"a \xe9"] {
                assert!(is_undecoded(&decode(bytes)));
            }
        }
    }
}
