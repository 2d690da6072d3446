//! Matches the patterns of [`super::DeclaredFile`] against paths and directories. Threads: any that may block.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

fn matches_name(pattern: &str, name: &OsStr) -> bool {
    let name = name.as_encoded_bytes();
    match pattern.split_once('*') {
        Some((start, end)) => name
            .strip_prefix(start.as_bytes())
            .is_some_and(|rest| rest.ends_with(end.as_bytes())),
        None => name == pattern.as_bytes(),
    }
}

pub(super) fn matches(pattern: &str, path: &Path) -> bool {
    let mut names = path.iter();
    for part in pattern.split('/') {
        if part == "**" {
            return true;
        }
        if !names.next().is_some_and(|name| matches_name(part, name)) {
            return false;
        }
    }
    names.next().is_none()
}

/// Lists the files and links that match a pattern without `**`, by their paths from `top`. A `*` skips the names that
/// begin with a dot, which belong to unfinished work.
#[must_use]
pub fn list_paths(top: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for part in pattern.split('/') {
        let extend = |dir: &PathBuf| {
            if !part.contains('*') {
                return vec![dir.join(part)];
            }
            let entries = fs::read_dir(top.join(dir)).into_iter().flatten().flatten();
            entries
                .map(|entry| entry.file_name())
                .filter(|name| matches_name(part, name) && !matches_name(".*", name))
                .map(|name| dir.join(name))
                .collect()
        };
        paths = paths.iter().flat_map(extend).collect();
    }
    paths.retain(|path| {
        let metadata = top.join(path).symlink_metadata();
        metadata.is_ok_and(|file| !file.is_dir())
    });
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stays_within_one_name_and_two_take_a_whole_tree() {
        for (pattern, path, is_match) in [
            ("a/*/c", "a/b/c", true),
            ("a/*", "a/b/c", false),
            ("a/*", "a", false),
            ("a/*.log", "a/1.log", true),
            ("a/*.log", "a/1.log.new", false),
            ("a/**", "a", true),
            ("a/**", "a/b/c", true),
            ("a/**", "ab", false),
        ] {
            assert_eq!(matches(pattern, Path::new(path)), is_match, "{path}");
        }
    }
}
