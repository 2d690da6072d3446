//! Validates received objects so every repository passes `git fsck --strict`.

use super::links;
use super::objects::{ObjectError, ObjectKind};
use crate::base::id::Oid;

fn malformed(id: &Oid, expected: &'static str, why: &str) -> ObjectError {
    ObjectError::Malformed {
        id: *id,
        expected,
        why: why.to_owned(),
    }
}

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
    let mut last: Option<(Vec<u8>, bool)> = None;
    let mut names = std::collections::HashSet::new();
    for e in links::parse_tree(id, data)? {
        let name = e.name.to_vec();
        if matches!(name.as_slice(), b"" | b"." | b"..") || name.contains(&b'/') {
            return Err(malformed(id, "a tree", "an entry has an invalid file name"));
        }
        if name.eq_ignore_ascii_case(b".git") {
            return Err(malformed(id, "a tree", "an entry is named '.git'"));
        }
        let is_tree = e.kind == ObjectKind::Tree;
        if e.id.is_null() {
            return Err(malformed(id, "a tree", "an entry has the null id"));
        }
        let key = sort_key(&name, is_tree);
        if let Some((l, t)) = &last
            && sort_key(l, *t) >= key
        {
            return Err(malformed(id, "a tree", "its entries are out of order"));
        }
        if !names.insert(name.clone()) {
            return Err(malformed(id, "a tree", "two entries have the same name"));
        }
        last = Some((name, is_tree));
    }
    Ok(())
}

/// Git sorts a directory as if its name ended in a slash.
fn sort_key(name: &[u8], is_tree: bool) -> Vec<u8> {
    let mut k = name.to_vec();
    if is_tree {
        k.push(b'/');
    }
    k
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
