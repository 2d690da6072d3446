//! Validates received objects so every repository passes `git fsck --strict`.

use std::collections::HashSet;

use super::links;
use super::objects::{ObjectError, ObjectKind};
use crate::base::id::Oid;

/// Checks the format of an object.
///
/// # Errors
/// Fails if git would reject the object.
pub fn object(id: &Oid, kind: ObjectKind, data: &[u8]) -> Result<(), ObjectError> {
    match kind {
        ObjectKind::Blob => Ok(()),
        ObjectKind::Tree => tree(id, data),
        ObjectKind::Commit => links::parse_commit(id, data).map(drop),
        ObjectKind::Tag => links::parse_tag(id, data).map(drop),
    }
}

/// Checks a tree for parsable modes, valid names, git's sort order and duplicate names.
///
/// # Errors
/// Fails if git would reject the tree.
pub fn tree(id: &Oid, data: &[u8]) -> Result<(), ObjectError> {
    let (mut names, mut last_key) = (HashSet::new(), Vec::new());
    for entry in links::parse_tree(id, data)? {
        let name = entry.name;
        // Git sorts a directory as if its name ended in a slash.
        let is_tree = entry.kind == ObjectKind::Tree;
        let suffix: &[u8] = if is_tree { b"/" } else { b"" };
        let key = [name, suffix].concat();
        let why = if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            "an entry has an invalid file name"
        } else if name.eq_ignore_ascii_case(b".git") {
            "an entry is named '.git'"
        } else if entry.id.is_null() {
            "an entry has the null id"
        } else if last_key >= key {
            "its entries are out of order"
        } else if !names.insert(name) {
            "two entries have the same name"
        } else {
            last_key = key;
            continue;
        };
        return Err(ObjectError::malformed(id, "a tree", why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(mode: &str, name: &str) -> Vec<u8> {
        let mut b = format!("{mode} {name}\0").into_bytes();
        b.extend_from_slice(&[1; 20]);
        b
    }

    #[test]
    fn rejects_trees_that_git_rejects() {
        let id = Oid::from([9; 20]);
        let ok = [
            entry("100644", "a.b"),
            entry("40000", "a"),
            entry("100644", "a0"),
        ]
        .concat();
        assert!(tree(&id, &ok).is_ok());
        for bad in [
            [entry("100644", "b"), entry("100644", "a")].concat(),
            [entry("100644", "a"), entry("100644", "a")].concat(),
            [entry("100644", "a"), entry("40000", "a")].concat(),
            entry("100644", ".GIT"),
            entry("100644", ".."),
            entry("100644", "a/b"),
            b"100644 a\0short".to_vec(),
        ] {
            assert!(
                tree(&id, &bad).is_err(),
                "{}",
                String::from_utf8_lossy(&bad)
            );
        }
    }
}
