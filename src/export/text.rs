//! Converts line endings and encodings between the folder's bytes and git's, as gitattributes(5)
//! describes. Bytes that are invalid in their declared encoding keep their encoding.

use bstr::ByteSlice;
use gix_filter::encoding::Encoding;
use gix_filter::eol::Stats;

/// The `text` attribute.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum TextMode {
    #[default]
    Binary,
    Text,
    Detect,
}

/// The conversion that a path's attributes ask for.
#[derive(Default, PartialEq)]
pub(super) struct TextConversion {
    pub(super) mode: TextMode,
    pub(super) checks_out_lf: bool,
    pub(super) encoding: Option<String>,
}

impl TextConversion {
    pub(super) fn is_needed(&self) -> bool {
        self.mode != TextMode::Binary || self.encoding.is_some()
    }

    /// Returns the bytes for git. Checking them out and adding them again changes nothing.
    pub(super) fn to_git(&self, bytes: &[u8]) -> Vec<u8> {
        let text = self.decode(bytes);
        if !text.contains_str("\r\n") || !self.is_text(&text) {
            return text;
        }
        let mut normalized = Vec::with_capacity(text.len());
        for byte in text {
            // With one CR of `\r\r\n` left, a clone would report the file as modified.
            while byte == b'\n' && normalized.last() == Some(&b'\r') {
                normalized.pop();
            }
            normalized.push(byte);
        }
        normalized
    }

    /// Returns the folder's bytes for a pushed blob. A CRLF file stays a CRLF file, so that the
    /// push merges line by line with concurrent writes. `normalized` holds the folder's previous
    /// bytes if the export converted them, and is empty otherwise.
    pub(super) fn to_folder(&self, pushed: &[u8], normalized: &[u8]) -> Vec<u8> {
        let before = Stats::from_bytes(&self.decode(normalized));
        let text = if before.crlf > before.lone_lf && !self.checks_out_lf && self.is_text(pushed) {
            pushed.replace("\n", "\r\n")
        } else {
            pushed.to_vec()
        };
        let encoded = self
            .charset()
            .and_then(|charset| charset.encode(text.to_str().ok()?));
        let converted = encoded.unwrap_or(text);
        if self.to_git(&converted) == pushed {
            converted
        } else {
            pushed.to_vec()
        }
    }

    fn is_text(&self, bytes: &[u8]) -> bool {
        match self.mode {
            TextMode::Binary => false,
            TextMode::Text => true,
            TextMode::Detect => !Stats::from_bytes(bytes).is_binary(),
        }
    }

    fn charset(&self) -> Option<TextCharset> {
        TextCharset::named(self.encoding.as_deref()?)
    }

    fn decode(&self, bytes: &[u8]) -> Vec<u8> {
        let decoded = self.charset().and_then(|charset| charset.decode(bytes));
        decoded.map_or_else(|| bytes.to_vec(), String::into_bytes)
    }
}

/// UTF-16 or UTF-32, with code units of `width` bytes.
#[derive(Clone, Copy)]
struct WideCharset {
    width: usize,
    big_endian: bool,
    has_bom: bool,
}

/// A value of `working-tree-encoding`.
#[derive(Clone, Copy)]
enum TextCharset {
    Wide(WideCharset),
    /// The web's tables read this name as Windows-1252, but git's iconv does not.
    Latin1,
    Table(&'static Encoding),
}

impl TextCharset {
    fn named(label: &str) -> Option<Self> {
        let name = label.to_ascii_uppercase().replace(['-', '_'], "");
        for (family, width) in [("UTF16", 2), ("UTF32", 4)] {
            if let Some(variant) = name.strip_prefix(family) {
                return Some(Self::Wide(WideCharset {
                    width,
                    big_endian: variant.starts_with("BE"),
                    has_bom: variant.is_empty() || variant.ends_with("BOM"),
                }));
            }
        }

        let label = match name.as_str() {
            "LATIN1" | "ISO88591" | "L1" => return Some(Self::Latin1),
            "CP932" => "shift_jis",
            "CP936" => "gbk",
            "CP949" => "euc-kr",
            "CP950" => "big5",
            _ => label,
        };
        Encoding::for_label_no_replacement(label.as_bytes()).map(Self::Table)
    }

    fn decode(self, bytes: &[u8]) -> Option<String> {
        match self {
            // The history can have a pushed blob as UTF-8. A line break in a wide
            // encoding contains a NUL.
            Self::Wide(_) if bytes.contains(&b'\n') && !bytes.contains(&0) && bytes.is_utf8() => {
                None
            }
            Self::Wide(wide) if !wide.has_bom => decode_wide(bytes, wide.width, wide.big_endian),
            Self::Wide(wide) => {
                let text = decode_wide(bytes, wide.width, bytes.first() != Some(&0xff))?;
                text.strip_prefix('\u{feff}').map(str::to_owned)
            }
            _ if !bytes.is_ascii() && bytes.is_utf8() => None,
            Self::Latin1 => Some(bytes.iter().copied().map(char::from).collect()),
            Self::Table(table) => table
                .decode_without_bom_handling_and_without_replacement(bytes)
                .map(Into::into),
        }
    }

    fn encode(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Wide(wide) => {
                let bom = (wide.has_bom && !text.is_empty()).then_some('\u{feff}');
                let text = String::from_iter(bom) + text;
                let mut bytes: Vec<u8> = match wide.width {
                    2 => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                    _ => Vec::from_iter(text.chars().map(u32::from).flat_map(u32::to_le_bytes)),
                };
                if wide.big_endian {
                    bytes.chunks_mut(wide.width).for_each(<[u8]>::reverse);
                }
                Some(bytes)
            }
            Self::Latin1 => text.chars().map(|c| u8::try_from(c).ok()).collect(),
            Self::Table(table) => {
                let (bytes, _, is_lossy) = table.encode(text);
                (!is_lossy).then(|| bytes.into_owned())
            }
        }
    }
}

fn decode_wide(bytes: &[u8], width: usize, big_endian: bool) -> Option<String> {
    if !bytes.len().is_multiple_of(width) {
        return None;
    }
    let shift = |unit: u32, byte: &u8| unit << 8 | u32::from(*byte);
    let units = bytes.chunks(width).map(|unit| {
        if big_endian {
            unit.iter().fold(0, shift)
        } else {
            unit.iter().rfold(0, shift)
        }
    });
    match width {
        2 => char::decode_utf16(units.filter_map(|unit| u16::try_from(unit).ok()))
            .map(Result::ok)
            .collect(),
        _ => units.map(char::from_u32).collect(),
    }
}
