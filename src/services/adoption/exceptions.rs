//! Finds the originals that their own `.cellfsignore` keeps local, and that a `!` pattern of the folder would share. Pure.

use cellfs_base::path::VolumePath;
use cellfs_base::text_file::UTF8_BOM;
use cellfs_volume::adds_exception;

/// The `.cellfsignore` of one directory, among the originals and in the folder. The text of a missing file is empty.
#[derive(Debug)]
pub struct IgnoreTexts {
    /// The text among the originals.
    pub original: Vec<u8>,
    /// The text in the folder.
    pub current: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IgnoreVerdict {
    Ignored,
    Released,
}

fn judge_entry(text: &[u8], entry: &[(VolumePath, bool)]) -> Option<IgnoreVerdict> {
    if adds_exception(b"", text, entry) {
        return Some(IgnoreVerdict::Released);
    }

    // No exception decides, so any other pattern that matches ignores the entry. Only exceptions can be asked about.
    let text = text.strip_prefix(UTF8_BOM).unwrap_or(text);
    let mut inverted = Vec::new();
    for line in text.split(|byte| *byte == b'\n') {
        if !matches!(line, [] | [b'\r'] | [b'#' | b'!', ..]) {
            inverted.push(b'!');
            inverted.extend_from_slice(line);
            inverted.push(b'\n');
        }
    }
    adds_exception(b"", &inverted, entry).then_some(IgnoreVerdict::Ignored)
}

/// Returns whether the originals ignore an entry that the folder releases.
/// `levels` has the texts of each directory above the entry, from the root down.
#[must_use]
pub fn is_newly_released(levels: &[IgnoreTexts], path: &VolumePath, is_directory: bool) -> bool {
    let has_exception = levels.iter().any(|level| level.current.contains(&b'!'));
    if !has_exception || levels.iter().all(|level| level.original == level.current) {
        return false;
    }

    // The deepest file with a matching pattern decides.
    let names = path.names();
    let mut original = None;
    let mut current = None;
    for (depth, level) in levels.iter().enumerate().take(names.len()) {
        let entry = [(VolumePath::from_names(&names[depth..]), is_directory)];
        original = judge_entry(&level.original, &entry).or(original);
        current = judge_entry(&level.current, &entry).or(current);
    }
    original == Some(IgnoreVerdict::Ignored) && current == Some(IgnoreVerdict::Released)
}
