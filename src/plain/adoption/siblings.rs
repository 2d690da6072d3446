//! The names of the directories beside a folder, to which an adoption or an export moves a person's own files. Pure.

/// The ending for the originals of an adoption.
pub const ORIGINALS_ENDING: &str = ".originals";
/// The ending for originals while they are being moved.
pub const UNFINISHED_ENDING: &str = ".originals-unfinished";
/// The ending for what an exported folder has hidden.
pub const BEFORE_EXPORT_ENDING: &str = ".before-export";
/// A longer name of a folder is cut, to leave room for an ending.
const STEM_BYTES_MAX: usize = 230;

/// Returns the name of a directory beside `folder`. Numbers count from 1, and the first is not written.
#[must_use]
pub fn name_sibling(folder: &[u8], ending: &str, number: u32) -> Vec<u8> {
    let mut name = folder[..folder.len().min(STEM_BYTES_MAX)].to_vec();
    name.extend(ending.bytes());
    if number > 1 {
        name.extend(format!("-{number}").bytes());
    }
    name
}

/// Returns whether [`name_sibling`] can give `name` for a folder.
pub(crate) fn is_sibling(name: &[u8], folder: &[u8]) -> bool {
    let last_part = name.rsplit(|byte| *byte == b'-').next().unwrap_or_default();
    let number = String::from_utf8_lossy(last_part).parse().unwrap_or(1);
    [ORIGINALS_ENDING, UNFINISHED_ENDING, BEFORE_EXPORT_ENDING]
        .iter()
        .any(|ending| name == name_sibling(folder, ending, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_cellfs_gives_count() {
        let counts = |name: &str, folder: &str| is_sibling(name.as_bytes(), folder.as_bytes());
        for ending in [
            "originals",
            "originals-12",
            "originals-unfinished",
            "before-export-2",
        ] {
            assert!(counts(&format!("docs.{ending}"), "docs"), "{ending}");
            assert!(!counts(&format!("doc.{ending}"), "docs"), "{ending}");
        }
        for name in [
            "",
            "7",
            "docs",
            "docs-2",
            "docs.originals2",
            "docs.originals-",
            "docs.originals-mine",
        ] {
            assert!(!counts(name, "docs"), "{name}");
        }
        let long = "x".repeat(255);
        assert!(counts(&format!("{}.originals", &long[..230]), &long));
    }
}
