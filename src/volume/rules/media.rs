//! The lines of `.gitattributes` that make photos, sound and video large files. Pure.
//!
//! Invariant: the lines come before all others, because a later line takes precedence.

use bstr::ByteSlice;
use cellfs_base::text_file::{self, UTF8_BOM};

/// The rule applies to files above this size.
pub const MEDIA_THRESHOLD_BYTES: u64 = 256 << 10;
const HEADING: &str = "# Photos, sound and video are large files of cellfs.";
/// Formats whose files are nearly always above the usual threshold need no line.
const EXTENSIONS: [&str; 28] = [
    "jpg", "jpeg", "heic", "heif", "png", "gif", "webp", "avif", "jxl", "tif", "tiff", "dng",
    "mp3", "m4a", "aac", "flac", "ogg", "opus", "wav", "aiff", "wma", "mp4", "m4v", "mov", "mkv",
    "avi", "webm", "3gp",
];

/// A `.gitattributes` to which no line can be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the .gitattributes at the top of the volume is no text in UTF-8")]
pub struct UnreadableAttributes;

/// Returns a pattern that matches an extension in any letter case.
fn ignore_case(extension: &str) -> String {
    let mut pattern = String::new();
    for letter in extension.chars() {
        if letter.is_ascii_alphabetic() {
            pattern.extend(['[', letter, letter.to_ascii_uppercase(), ']']);
        } else {
            pattern.push(letter);
        }
    }
    pattern
}

/// Returns whether a file's name ends in an extension that the rule covers.
pub(super) fn has_media_extension(name: &[u8]) -> bool {
    let extension = name.rsplit_once_str(".").map(|(_, extension)| extension);
    extension.is_some_and(|extension| {
        let mut known = EXTENSIONS.iter();
        known.any(|known| extension.eq_ignore_ascii_case(known.as_bytes()))
    })
}

/// Returns whether the text of a `.gitattributes` has the rule.
pub(super) fn has_media_rule(text: &[u8]) -> bool {
    let lines = text.strip_prefix(UTF8_BOM).unwrap_or(text);
    lines.lines().any(|line| line == HEADING.as_bytes())
}

/// Returns the text of a `.gitattributes` with the rule, or `None` if the text has the rule already.
///
/// # Errors
/// See [`UnreadableAttributes`].
pub fn add_media_rule(text: &[u8]) -> Result<Option<Vec<u8>>, UnreadableAttributes> {
    if text_file::has_utf16_mark(text) || text.contains(&0) {
        return Err(UnreadableAttributes);
    }
    if has_media_rule(text) {
        return Ok(None);
    }

    let lines = text.strip_prefix(UTF8_BOM).unwrap_or(text);
    let kib = MEDIA_THRESHOLD_BYTES >> 10;
    let mut rule = vec![HEADING.to_owned()];
    for extension in EXTENSIONS.map(ignore_case) {
        rule.push(format!("*.{extension} large={kib}K"));
        // rsync, browsers, exiftool and others write a file under its name with a further suffix.
        rule.push(format!("*.{extension}[!a-zA-Z0-9]* large={kib}K"));
    }
    let line_end = if lines.contains_str("\r\n") {
        "\r\n"
    } else {
        "\n"
    };
    let rule = rule.join(line_end) + line_end;
    let byte_order_mark = &text[..text.len() - lines.len()];
    Ok(Some([byte_order_mark, rule.as_bytes(), lines].concat()))
}

#[cfg(test)]
mod tests {
    use cellfs_model::merge_drivers::attributes::{self, GitAttributesFile};

    use super::*;
    use crate::rules::attribute_lint::find_mistakes;

    #[test]
    fn the_rule_takes_any_letter_case_and_temporary_names_and_yields_to_other_lines() {
        let bytes = add_media_rule(b"icons/*.png large=4M").unwrap().unwrap();
        assert_eq!(find_mistakes(&bytes, 9), [""; 0]);
        assert_eq!(add_media_rule(&bytes), Ok(None));
        let dir = Vec::new();
        let files = [GitAttributesFile { dir, bytes }];
        let threshold = |path: &str| attributes::value(&files, path.as_bytes(), "large");
        for path in [
            "a.jpg",
            "d/A.JpG",
            ".a.jpg.x7Kq2z",
            "a.MP3.part",
            "a.png",
            "a.jpg_exiftool_tmp",
            "a.jpg_original",
            "a.png~",
        ] {
            assert_eq!(threshold(path).as_deref(), Some("256K"), "{path}");
        }
        for path in ["jpg", "a.jpgs", "a.jpg.d/notes", "a.movies"] {
            assert_eq!(threshold(path), None, "{path}");
        }
        assert_eq!(threshold("icons/a.png").as_deref(), Some("4M"));
    }

    #[test]
    fn the_rule_keeps_the_encoding_and_the_line_ends() {
        let text = add_media_rule(b"\xef\xbb\xbfa text\r\n").unwrap().unwrap();
        assert!(text.starts_with(b"\xef\xbb\xbf#") && text.ends_with(b"256K\r\na text\r\n"));
        assert_eq!(add_media_rule(&text), Ok(None));
        assert_eq!(add_media_rule(b"\xff\xfea\0"), Err(UnreadableAttributes));
    }
}
