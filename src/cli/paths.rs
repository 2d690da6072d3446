//! Path helpers that avoid file system access, since a mount may be hung or dead.

use std::path::{Component, Path, PathBuf};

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_and_quoted() {
        assert_eq!(lexical(Path::new("/a/./b/../c/")), Path::new("/a/c"));
        assert!(lexical(Path::new("x")).is_absolute());
        assert_eq!(quoted(Path::new("/mnt/cell")), "/mnt/cell");
        assert_eq!(quoted(Path::new("/a b'c")), r"'/a b'\''c'");
    }
}
