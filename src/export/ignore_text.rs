//! Reads the text of a `.cellfsignore` or `.gitignore` in the forms in which editors save it.
//! All functions are pure.
//!
//! Invariant: [`decode_rules`] borrows exactly if git reads the file as its author means it. Ids of
//! exported commits depend on the result, so a change needs a new `cellfs-export` value.

use std::borrow::Cow;

use bstr::ByteSlice;
use cellfs_base::text_file::UTF8_BOM;
use cellfs_storage::chunk::pointer::parse_pointer;
use gix_filter::encoding::WINDOWS_1252;
use gix_glob::pattern::Case;
use gix_glob::{Pattern, wildmatch};

/// DOS programs end a file with Ctrl-Z.
const END_OF_FILE: u8 = 0x1a;

/// Why the patterns of a file are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableRules {
    /// The file mixes encodings, or has another one.
    #[error("the file is not entirely UTF-8 or entirely UTF-16")]
    Encoding,
    /// The bytes only point to the content.
    #[error("the file is stored as a large file or a git-lfs pointer")]
    Pointer,
}

/// Decodes bytes that start like UTF-16: with a byte-order mark or two ASCII characters.
fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] | [9..=126, 0, 9..=126, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 9..=126, 0, 9..=126, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
    let text = String::from_utf16_lossy(&units);
    let text = text.trim_end_matches(char::from(END_OF_FILE));
    let text = text.replace('\u{feff}', "");
    Some(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns the patterns of a file as bytes that git's parser reads correctly.
pub fn decode_rules(bytes: &[u8]) -> Result<Cow<'_, [u8]>, UnreadableRules> {
    if parse_pointer(bytes).is_some() {
        return Err(UnreadableRules::Pointer);
    }
    if let Some(text) = decode_utf16(bytes) {
        // `echo >>` appends bytes that would pass for Chinese characters.
        let has_narrow_end = bytes.len() % 2 == 1 || matches!(bytes, [.., 1..=255, b'\n']);
        return if has_narrow_end || text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
            Err(UnreadableRules::Encoding)
        } else {
            Ok(Cow::Owned(text.into_bytes()))
        };
    }
    if bytes.contains(&0) {
        return Err(UnreadableRules::Encoding);
    }
    if bytes.is_ascii() && bytes.find_byteset([b'\r', END_OF_FILE]).is_none() {
        return Ok(Cow::Borrowed(bytes));
    }

    let whole = bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes);
    let mut text = Vec::new();
    let mut is_changed = whole.last() == Some(&END_OF_FILE);
    for line in whole.strip_suffix(&[END_OF_FILE]).unwrap_or(whole).lines() {
        // macOS names the icon of a folder `Icon\r`, and the usual templates ignore that name.
        let names_icon = line.find_iter("\r").count() == 1
            && (line.ends_with(b"Icon\r") || line.contains_str("[\r]"));
        is_changed |= !names_icon && line.contains(&b'\r');
        for part in line.split(|byte| *byte == b'\r' && !names_icon) {
            // Concatenated files have byte-order marks in the middle.
            is_changed |= part.starts_with(UTF8_BOM);
            let pattern = part.strip_prefix(UTF8_BOM).unwrap_or(part);
            text.extend_from_slice(pattern);
            text.extend_from_slice(b"\r\n");
            // The bytes still match a name in the same encoding, but most names are UTF-8.
            if !pattern.starts_with(b"#") && pattern.to_str().is_err() {
                is_changed = true;
                text.extend(WINDOWS_1252.decode_without_bom_handling(pattern).0.bytes());
                text.extend_from_slice(b"\r\n");
            }
        }
    }
    Ok(if is_changed {
        Cow::Owned(text)
    } else {
        Cow::Borrowed(bytes)
    })
}

/// Returns the last pattern of one rule file that matches `path`, relative to the file's directory.
pub fn last_match<'a>(patterns: &'a [Pattern], path: &[u8], is_dir: bool) -> Option<&'a Pattern> {
    let basename = path.rfind_byte(b'/').map(|slash| slash + 1);
    let case = Case::Sensitive;
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    patterns.iter().rfind(|candidate| {
        candidate.matches_repo_relative_path(path.as_bstr(), basename, Some(is_dir), case, mode)
    })
}
