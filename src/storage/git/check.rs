//! Validates received objects so every repository passes `git fsck --strict`.

use cellfs_base::id::Oid;

use super::links;
use super::objects::{ObjectError, ObjectKind};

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
    // The earlier names that begin the current one. Only they can be a file and a directory at once.
    let mut prefixes: Vec<&[u8]> = Vec::new();
    let mut last: Option<links::TreeLink<'_>> = None;
    for entry in links::parse_tree(id, data) {
        let entry = entry?;
        let name = entry.name;
        while prefixes
            .pop_if(|prefix| !name.starts_with(prefix))
            .is_some()
        {}
        let why = if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            "an entry has an invalid file name"
        } else if name.eq_ignore_ascii_case(b".git") {
            "an entry is named '.git'"
        } else if entry.id.is_null() {
            "an entry has the null id"
        } else if last.is_some_and(|last| last.order(&entry).is_ge()) {
            "its entries are out of order"
        } else if prefixes.last() == Some(&name) {
            "two entries have the same name"
        } else {
            prefixes.push(name);
            last = Some(entry);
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
            [
                entry("100644", "a"),
                entry("40000", "a.b"),
                entry("40000", "a"),
            ]
            .concat(),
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
