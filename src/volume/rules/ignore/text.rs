//! Judges paths by a `.cellfsignore` or `.gitignore`, and describes the mistakes in such a file. All functions are pure.

use std::borrow::Cow;

use bstr::ByteSlice;
use cellfs_base::path::VolumePath;
use cellfs_base::text_file::UTF8_BOM;
use cellfs_export::ignore_text::UnreadableRules;
pub(super) use cellfs_export::ignore_text::{decode_rules, last_match};
use cellfs_storage::chunk::pointer::parse_pointer;
use gix_glob::Pattern;

use super::FILE_BYTES_MAX;

/// What an ignore file says about an entry that one of its patterns matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoreVerdict {
    /// The entry stays on its machine.
    Ignored,
    /// A `!` pattern shares the entry.
    Released,
}

/// The patterns of one ignore file, or `None` if they are unknown.
#[derive(Debug, PartialEq, Eq)]
pub struct IgnorePatterns(Option<Vec<Pattern>>);

impl IgnorePatterns {
    /// Reads the bytes of a file.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Self {
        let patterns = decode_rules(bytes).ok().map(|text| {
            let lines = gix_ignore::parse(&text, false);
            lines.map(|line| line.0).collect()
        });
        Self(patterns)
    }

    /// Judges a path from the file's directory. Unknown patterns may ignore anything, and so count as ignoring it.
    #[must_use]
    pub fn judge(&self, path: &VolumePath, is_dir: bool) -> Option<IgnoreVerdict> {
        let Some(patterns) = &self.0 else {
            return Some(IgnoreVerdict::Ignored);
        };
        if last_match(patterns, path.as_bytes(), is_dir)?.is_negative() {
            Some(IgnoreVerdict::Released)
        } else {
            Some(IgnoreVerdict::Ignored)
        }
    }
}

/// Returns whether the text `new` of an ignore file releases an entry with a `!` pattern, and the text `old` does not.
/// An entry is a path from the file's directory, and whether that is a directory.
#[must_use]
pub fn adds_exception(old: &[u8], new: &[u8], entries: &[(VolumePath, bool)]) -> bool {
    let old = IgnorePatterns::parse(old);
    let new = IgnorePatterns::parse(new);
    entries.iter().any(|(path, is_dir)| {
        let releases = |patterns: &IgnorePatterns| {
            patterns.judge(path, *is_dir) == Some(IgnoreVerdict::Released)
        };
        releases(&new) && !releases(&old)
    })
}

/// Describes what keeps a committed `.gitignore` from working as in git.
pub(crate) fn check_gitignore(bytes: &[u8]) -> Option<String> {
    match decode_rules(bytes) {
        Ok(Cow::Borrowed(_)) => None,
        Ok(Cow::Owned(_)) => Some(
            "git misreads the file, so clones lack only the new files that it names; save it as \
             UTF-8 with LF or CRLF line ends"
                .to_owned(),
        ),
        Err(why) => Some(format!(
            "clones lack all new files in and below its directory, because {why}; write the file \
             again in the folder, as UTF-8 of at most 100 MiB"
        )),
    }
}

/// Describes the first mistake in a committed `.cellfsignore`.
pub(crate) fn check_cellfsignore(bytes: &[u8]) -> Option<String> {
    const REFUSED: &str = "nothing can be created in or below its directory";
    let large_len = parse_pointer(bytes).map(|(_, len)| len);
    if large_len.unwrap_or(bytes.len() as u64) > u64::from(FILE_BYTES_MAX) {
        return Some(format!(
            "{REFUSED}, because the file is larger than 1 MiB; shorten it"
        ));
    }

    let text = match decode_rules(bytes) {
        Ok(text) => text,
        Err(why @ UnreadableRules::Pointer) => {
            return Some(format!(
                "{why}; on a node without its content, {REFUSED}; write the file again in the folder"
            ));
        }
        Err(why) => return Some(format!("{REFUSED}, because {why}; save it as UTF-8")),
    };
    let text = text.strip_prefix(UTF8_BOM).unwrap_or(&text);
    text.lines().find_map(|line| {
        let mistake = check_pattern(line)?;
        Some(format!("`{:.100}`: {mistake}", line.to_str_lossy()))
    })
}

fn check_pattern(line: &[u8]) -> Option<&'static str> {
    if line.trim_ascii().is_empty() || line.trim_ascii().starts_with(b"#") {
        return None;
    }
    let Ok(text) = line.to_str() else {
        return Some(
            "the pattern is not UTF-8, and is read as Windows-1252; save the file as UTF-8",
        );
    };
    let mut after_backslashes = text.split('\\').skip(1);
    if text.contains(['\u{a0}', '\u{200b}', '\u{feff}']) {
        Some("the pattern has a non-breaking space or an invisible character; remove it")
    } else if text.starts_with([' ', '\t']) || text.trim_end_matches(' ').ends_with('\t') {
        Some("the space or tab at the edge of the line is part of the pattern; remove it")
    } else if after_backslashes
        .any(|rest| rest.is_empty() || rest.starts_with(char::is_alphanumeric))
    {
        Some("a backslash does not separate directories; write /")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn every_form_gives_the_same_patterns() {
        for bytes in [
            b"*.env\rb\xc3\xbcro/\r".to_vec(),
            b"*.env\r\r\nb\xc3\xbcro/\x1a".to_vec(),
            b"# a\r*.env\n\xef\xbb\xbfb\xc3\xbcro/\n".to_vec(),
            b"*.env\r\nb\xfcro/\r\n".to_vec(),
            utf16("\u{feff}*.env\r\nbüro/\r\n", u16::to_le_bytes),
            utf16("*.env\rbüro/", u16::to_be_bytes),
        ] {
            let text = decode_rules(&bytes).unwrap();
            for pattern in ["*.env", "büro/"] {
                assert!(
                    text.lines().any(|line| line == pattern.as_bytes()),
                    "{bytes:?}"
                );
            }
            assert!(check_gitignore(&bytes).is_some());
        }
    }

    #[test]
    fn files_that_git_reads_correctly_stay_unchanged() {
        for bytes in [
            &b"\xef\xbb\xbf*.env\r\nb\xc3\xbcro/\r\n"[..],
            b"# caf\xe9\nIcon\r\r\nIcon[\r]\n",
            b"",
        ] {
            assert!(matches!(decode_rules(bytes), Ok(Cow::Borrowed(_))));
            assert_eq!(check_cellfsignore(bytes), None);
        }
    }

    #[test]
    fn mixed_encodings_are_not_guessed() {
        let wide = utf16("\u{feff}a\r\n", u16::to_le_bytes);
        for bytes in [
            [&wide[..], b"*.env\n"].concat(),
            [b"*.env\n", &wide[2..]].concat(),
            b"\xff\xfe\0\0a\0\0\0".to_vec(),
        ] {
            assert_eq!(decode_rules(&bytes), Err(UnreadableRules::Encoding));
            assert!(check_cellfsignore(&bytes).unwrap().contains("UTF-8"));
        }
    }
}
