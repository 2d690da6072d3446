//! Path helpers that avoid file system access, since a mount may be hung or dead.

use std::path::{Component, Path, PathBuf};

use cellfs_base::id::VolumeName;

/// Leaves room for a number in the name of a volume or a cell.
const STEM_CHARS_MAX: usize = 64;

/// Makes a path absolute and resolves `.` and `..` lexically.
pub(super) fn lexical(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut clean = PathBuf::new();
    for part in absolute.components() {
        match part {
            Component::ParentDir => {
                clean.pop();
            }
            Component::CurDir => {}
            other => clean.push(other),
        }
    }
    clean
}

/// Quotes a path for a shell.
pub(super) fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%,=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns a free name for a volume or a cell that resembles the name of a directory.
pub(super) fn name_after(
    dir: Option<&Path>,
    fallback: &str,
    is_free: impl Fn(&str) -> bool,
) -> VolumeName {
    let name = dir.and_then(Path::file_name).unwrap_or_default();
    let name = name.to_string_lossy();
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let mut stem = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    stem.truncate(STEM_CHARS_MAX);
    if stem.is_empty() {
        fallback.clone_into(&mut stem);
    }

    let mut name = stem.clone();
    for number in 2.. {
        if is_free(&name) {
            break;
        }
        name = format!("{stem}-{number}");
    }
    name.parse()
        .expect("letters, digits, '_' and inner '-' make a valid name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_directory_gives_a_valid_and_free_name() {
        let name = |dir: &str| name_after(Some(Path::new(dir)), "shared", |name| name != "trip");
        assert_eq!(name("/home/trip").as_str(), "trip-2");
        assert_eq!(name("/home/.Our photos.git").as_str(), "Our-photos-git");
        assert_eq!(name("/home/\u{5199}\u{771f}").as_str(), "shared");
        assert_eq!(name(&"x".repeat(255)).as_str().len(), STEM_CHARS_MAX);
    }

    #[test]
    fn paths_are_cleaned_and_quoted() {
        assert_eq!(lexical(Path::new("/a/./b/../c/")), Path::new("/a/c"));
        assert!(lexical(Path::new("x")).is_absolute());
        assert_eq!(quoted(Path::new("/mnt/cell")), "/mnt/cell");
        assert_eq!(quoted(Path::new("/a b'c")), r"'/a b'\''c'");
    }
}
