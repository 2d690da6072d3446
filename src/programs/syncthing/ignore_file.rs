//! Decides whether Syncthing certainly holds a path back. Pure.
//!
//! Only the simple lines of a `.stignore` count, so a mistake gives a needless warning, and never a missing one.

use cellfs_base::name::EntryName;

/// The names that Syncthing never sends from the top of a shared directory.
const OWN_NAMES: [&str; 3] = [".stfolder", ".stignore", ".stversions"];
const TEMPORARY_NAMES: &str = ".syncthing.*";
/// These flags let no path through that the rest of the line names.
const PREFIXES: [&str; 2] = ["(?d)", "(?i)"];

/// Matches a name with a pattern that has at most one star, and nothing else that is special.
fn matches_name(pattern: &str, name: &EntryName) -> bool {
    let name = name.as_bytes();
    if pattern.contains(['?', '[', ']', '{', '}', '\\']) {
        return false;
    }
    match pattern.split_once('*') {
        None => name == pattern.as_bytes(),
        Some((_, end)) if end.contains('*') => false,
        Some((start, end)) => name
            .strip_prefix(start.as_bytes())
            .is_some_and(|rest| rest.ends_with(end.as_bytes())),
    }
}

/// Returns whether a line names a path or a directory above it.
fn matches_path(line: &str, path: &[EntryName]) -> bool {
    let anchored = line.strip_prefix('/');
    let parts = Vec::from_iter(anchored.unwrap_or(line).split('/'));
    let starts_max = if anchored.is_some() { 1 } else { path.len() };
    path.windows(parts.len()).take(starts_max).any(|names| {
        let mut pairs = parts.iter().zip(names);
        pairs.all(|(part, name)| matches_name(part, name))
    })
}

/// `path` starts at the shared directory, whose `.stignore` has the text `rules`.
#[must_use]
pub fn holds_back(rules: &str, path: &[EntryName]) -> bool {
    let is_own = |top: &EntryName| OWN_NAMES.iter().any(|own| matches_name(own, top));
    if path.first().is_some_and(is_own) || matches_path(TEMPORARY_NAMES, path) {
        return true;
    }
    for mut line in rules.lines().map(str::trim) {
        while let Some(rest) = PREFIXES.iter().find_map(|prefix| line.strip_prefix(prefix)) {
            line = rest;
        }
        // The first matching line decides, and such a line may let the path through.
        if line.starts_with(['!', '#']) {
            return false;
        }
        if !line.starts_with("//") && matches_path(line, path) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use cellfs_base::path::VolumePath;

    use super::*;

    #[test]
    fn only_a_simple_line_before_any_exception_holds_a_path_back() {
        let is_held = |rules, path: &str| {
            holds_back(rules, &VolumePath::new(path.as_bytes()).unwrap().names())
        };
        for (rules, path) in [
            ("", ".stfolder"),
            ("", "a/.syncthing.b.tmp"),
            ("// secrets\r\n\r\n .env \r\n!a", "app/.env"),
            ("(?d)(?i)*.o", "a/b.o"),
            ("/app", "app/.env"),
            ("app/.env", "old/app/.env"),
        ] {
            assert!(is_held(rules, path), "{rules:?} {path}");
        }
        for (rules, path) in [
            ("", "a/.stignore"),
            ("/.env", "app/.env"),
            ("(?i)!app\n.env", "app/.env"),
            ("#include more\n.env", ".env"),
            ("[a]", "[a]"),
            ("ab*ba", "aba"),
            ("target/", "target"),
        ] {
            assert!(!is_held(rules, path), "{rules:?} {path}");
        }
    }
}
