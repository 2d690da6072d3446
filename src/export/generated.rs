//! The lines that the export adds to `.gitattributes` and that a push removes again.
//!
//! Each line names one file of its own directory and ends in a marker attribute, so the line is
//! recognized wherever an editor or `git lfs track` moves it. The text is part of commit ids.

use std::collections::BTreeMap;

use cellfs_model::merge_drivers::MergeDriver;

const COMMENT: &[u8] =
    b"# cellfs adds the cellfs-generated lines to clones and removes them from pushes.";

/// The effect of a generated line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterOverride {
    /// The blob is a pointer, which git-lfs must replace with the content.
    Lfs,
    /// The blob is the content, although the folder's attributes name git-lfs.
    Plain,
}

impl FilterOverride {
    fn suffix(self) -> &'static [u8] {
        match self {
            Self::Lfs => {
                b" filter=lfs diff=lfs merge=lfs -text !working-tree-encoding cellfs-generated"
            }
            Self::Plain => b" !filter cellfs-generated",
        }
    }
}

/// Generated lines by their [`pattern`].
pub(super) type GeneratedLines = BTreeMap<Vec<u8>, FilterOverride>;

/// Returns the pattern that matches exactly this name in the file's own directory.
pub(super) fn pattern(name: &[u8]) -> Vec<u8> {
    let mut glob = vec![b'/'];
    for byte in name {
        if b"\\*?[".contains(byte) {
            glob.push(b'\\');
        }
        glob.push(*byte);
    }
    if !glob.iter().any(|byte| *byte <= b' ' || *byte == b'"') {
        return glob;
    }

    let mut quoted = vec![b'"'];
    for byte in glob {
        match byte {
            ..b' ' | b'"' | b'\\' => quoted.extend(format!("\\{byte:03o}").bytes()),
            _ => quoted.push(byte),
        }
    }
    quoted.push(b'"');
    quoted
}

/// Separates the user's text from the generated lines.
pub(super) fn split(file: &[u8]) -> (Vec<u8>, GeneratedLines) {
    let mut text = Vec::new();
    let mut lines = GeneratedLines::new();
    for line in file.split_inclusive(|byte| *byte == b'\n') {
        let trimmed = line.trim_ascii_end();
        let parse = |kind: FilterOverride| Some((trimmed.strip_suffix(kind.suffix())?, kind));
        if let Some((pattern, kind)) =
            parse(FilterOverride::Lfs).or_else(|| parse(FilterOverride::Plain))
        {
            lines.insert(pattern.to_vec(), kind);
        } else if trimmed != COMMENT {
            text.extend_from_slice(line);
        }
    }
    (text, lines)
}

/// Returns whether a `.gitattributes` has generated lines, and no text of a user.
pub fn is_wholly_generated(file: &[u8]) -> bool {
    let (text, lines) = split(file);
    text.is_empty() && !lines.is_empty()
}

/// Merges versions of an exported `.gitattributes`, in which only the user's text can conflict.
#[must_use]
pub fn merge_attribute_files(ours: &[u8], base: &[u8], theirs: &[u8]) -> Option<Vec<u8>> {
    let [ours, base, theirs] = [ours, base, theirs].map(|file| {
        // Generated lines have given an unfinished last line its line end.
        let (mut text, lines) = split(file);
        text.extend(text.last().filter(|byte| **byte != b'\n').map(|_| b'\n'));
        (text, lines)
    });
    let text = MergeDriver::Text.merge(&ours.0, &base.0, &theirs.0)?;
    let mut lines = GeneratedLines::new();
    for pattern in ours.1.keys().chain(theirs.1.keys()) {
        let [ours, base, theirs] = [&ours, &base, &theirs].map(|(_, lines)| lines.get(pattern));
        let merged = if ours == base { theirs } else { ours };
        lines.extend(merged.map(|kind| (pattern.clone(), *kind)));
    }
    Some(append(text, &lines))
}

/// Appends generated lines to the user's text. Later lines take precedence in git.
pub(super) fn append(mut text: Vec<u8>, lines: &GeneratedLines) -> Vec<u8> {
    if lines.is_empty() {
        return text;
    }
    if text.last().is_some_and(|byte| *byte != b'\n') {
        text.push(b'\n');
    }
    text.extend([COMMENT, b"\n"].concat());
    for (pattern, kind) in lines {
        text.extend([pattern, kind.suffix(), b"\n"].concat());
    }
    text
}
