//! Describes the changes of a version in one line, such as `renamed a to b; created c, d and 3 more`. Pure.

use std::collections::{HashMap, HashSet};

use cellfs_base::path::VolumePath;

use super::reports::ChangedPath;

/// The most paths that a summary names for each kind of change.
const NAMED_PATHS_MAX: usize = 2;

/// A file that has left one path and taken another.
struct PathRename<'a> {
    from: &'a ChangedPath,
    to: &'a ChangedPath,
}

fn find_renames(paths: &[ChangedPath]) -> Vec<PathRename<'_>> {
    let deleted = paths.iter().filter(|path| path.change == "deleted");
    let mut deleted: HashMap<_, _> = deleted
        .filter_map(|path| Some((path.entry?.0, path)))
        .collect();
    let arrived = paths
        .iter()
        .filter(|path| path.change == "created" || path.change == "modified");
    let renames = arrived.filter_map(|to| {
        let from = deleted.remove(&to.entry?.0)?;
        Some(PathRename { from, to })
    });
    renames.collect()
}

/// Returns whether an entry has only gone along with its directory.
fn follows_directory(rename: &PathRename<'_>, targets: &HashMap<&VolumePath, &VolumePath>) -> bool {
    let [mut from, mut to] = [rename.from, rename.to].map(|changed| changed.path.names());
    from.pop() == to.pop()
        && targets
            .get(&VolumePath::from_names(&from))
            .is_some_and(|target| **target == VolumePath::from_names(&to))
}

fn name(changed: &ChangedPath) -> String {
    let slash = if changed.kind == "directory" { "/" } else { "" };
    format!("{}{slash}", changed.path)
}

/// `is_truncated` says that further paths have changed.
pub(super) fn summarize(paths: &[ChangedPath], is_truncated: bool) -> String {
    let mut parts = Vec::new();
    let mut add_part = |verb: &str, mut names: Vec<String>| {
        let more = names.len().saturating_sub(NAMED_PATHS_MAX);
        names.truncate(NAMED_PATHS_MAX);
        let named = names.join(", ");
        let bound = if is_truncated { "over " } else { "" };
        match more {
            _ if names.is_empty() => {}
            0 => parts.push(format!("{verb} {named}")),
            _ => parts.push(format!("{verb} {named} and {bound}{more} more")),
        }
    };

    let renames = find_renames(paths);
    let targets = renames
        .iter()
        .map(|rename| (&rename.from.path, &rename.to.path));
    let targets: HashMap<_, _> = targets.collect();
    let direct = renames
        .iter()
        .filter(|rename| !follows_directory(rename, &targets));
    let describe =
        |rename: &PathRename<'_>| format!("{} to {}", name(rename.from), name(rename.to));
    add_part("renamed", direct.map(describe).collect());

    let renamed: HashSet<_> = targets.iter().flat_map(|(from, to)| [*from, *to]).collect();
    let mut rest = Vec::new();
    for path in paths.iter().filter(|path| !renamed.contains(&path.path)) {
        rest.push((path.change.as_str(), path));
    }
    for rename in renames
        .iter()
        .filter(|rename| rename.from.entry != rename.to.entry)
    {
        rest.push(("modified", rename.to));
    }
    // The files of a new or deleted directory say more than the directory.
    if paths.iter().any(|path| path.kind != "directory") {
        rest.retain(|(_, path)| path.kind != "directory");
    }
    for (wanted, verb) in [
        ("created", "created"),
        ("modified", "edited"),
        ("deleted", "deleted"),
        ("attributes", "changed the attributes of"),
    ] {
        let chosen = rest.iter().filter(|(change, _)| *change == wanted);
        add_part(verb, chosen.map(|(_, path)| name(path)).collect());
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::{FileId, Oid};

    use super::*;

    /// Parses a change, a path that ends in a slash for a directory, the number of a file, and that of its content.
    fn parse(text: &str) -> ChangedPath {
        let words = Vec::from_iter(text.split(' '));
        let n = words[2].parse().unwrap();
        let blob = Oid::from([words[3].parse::<u8>().unwrap(); 20]);
        let is_directory = words[1].ends_with('/');
        ChangedPath {
            path: VolumePath::new(words[1].trim_end_matches('/').as_bytes()).unwrap(),
            change: words[0].to_owned(),
            kind: if is_directory { "directory" } else { "file" }.to_owned(),
            entry: Some((FileId { branch: 1, n }, blob)),
        }
    }

    #[test]
    fn a_file_that_leaves_one_path_and_takes_another_is_renamed() {
        for (changes, expected) in [
            ("deleted a 1 1,created b 1 1", "renamed a to b"),
            ("deleted a 1 1,created b 2 1", "created b; deleted a"),
            ("deleted a 1 1,created b 1 2", "renamed a to b; edited b"),
            ("deleted a 1 1,modified b 1 1", "renamed a to b"),
            (
                "deleted a 1 1,created d/ 2 0,created d/a 1 1",
                "renamed a to d/a",
            ),
            (
                "deleted d/ 1 0,deleted d/a 2 1,deleted d/b 3 1,created e/ 1 0,created e/a 2 1,created e/c 3 1",
                "renamed d/ to e/, d/b to e/c",
            ),
            (
                "created a 1 1,created b 2 1,created c 3 1,created d/ 4 0",
                "created a, b and 1 more",
            ),
        ] {
            let paths = Vec::from_iter(changes.split(',').map(parse));
            assert_eq!(summarize(&paths, false), expected);
        }
    }
}
