//! Finds the originals that their own `.cellfsignore` keeps local, and that the rules of the folder would share. Pure.

use cellfs_base::path::VolumePath;
use cellfs_volume::{IgnorePatterns, IgnoreVerdict};

/// The `.cellfsignore` of one directory, among the originals and in the folder.
#[derive(Debug)]
pub struct IgnoreFilePair {
    original: IgnorePatterns,
    current: IgnorePatterns,
    /// Whether the original patterns will not apply in the folder, not even from a conflict copy.
    drops_original: bool,
}

impl IgnoreFilePair {
    /// Reads both files. The text of a missing file is empty.
    #[must_use]
    pub fn parse(original: &[u8], current: &[u8]) -> Self {
        Self {
            original: IgnorePatterns::parse(original),
            current: IgnorePatterns::parse(current),
            drops_original: false,
        }
    }

    /// Notes that the original is a link whose target the folder has already. A conflict copy of that target has no effect.
    pub fn drop_original(&mut self) {
        self.drops_original = true;
    }
}

/// Returns whether the originals ignore an entry that the folder releases.
/// `levels` has the files of each directory above the entry, from the root down.
#[must_use]
pub fn is_newly_released(levels: &[IgnoreFilePair], path: &VolumePath, is_directory: bool) -> bool {
    if levels.iter().all(|level| level.original == level.current) {
        return false;
    }

    // The deepest file with a matching pattern decides.
    let names = path.names();
    let mut original = None;
    let mut current = None;
    for (depth, level) in levels.iter().enumerate().take(names.len()) {
        let relative = VolumePath::from_names(&names[depth..]);
        original = level.original.judge(&relative, is_directory).or(original);
        current = level.current.judge(&relative, is_directory).or(current);
        if level.drops_original {
            current = current.or(Some(IgnoreVerdict::Released));
        }
    }
    original == Some(IgnoreVerdict::Ignored) && current == Some(IgnoreVerdict::Released)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn an_exception_is_noticed_in_every_form_of_the_files() {
        let path = VolumePath::new(b"keys.env").unwrap();
        let is_released = |original: &[u8], current: &[u8]| {
            is_newly_released(&[IgnoreFilePair::parse(original, current)], &path, false)
        };
        let released = "*.env\n!keys.env\n";
        let unreadable = [&utf16("a\n")[..], b"*.env\n"].concat();
        for original in [
            &b"*.env\n"[..],
            b"a\r*.env\r",
            &utf16("*.env\r\n"),
            &unreadable,
        ] {
            assert!(is_released(original, released.as_bytes()), "{original:?}");
            assert!(is_released(original, &utf16(released)), "{original:?}");
            assert!(!is_released(original, b"*.env\n"), "{original:?}");
        }
        assert!(!is_released(&utf16(released), released.as_bytes()));
        assert!(!is_released(b"", released.as_bytes()));
    }

    #[test]
    fn a_dropped_pattern_releases_what_no_other_pattern_ignores() {
        let path = VolumePath::new(b"keys.env").unwrap();
        for (current, expected) in [("*.o\n", true), ("keys.*\n", false)] {
            let mut levels = [IgnoreFilePair::parse(b"*.env\n", current.as_bytes())];
            assert!(!is_newly_released(&levels, &path, false));
            levels[0].drop_original();
            assert_eq!(is_newly_released(&levels, &path, false), expected);
        }
    }
}
