//! Decides whether the rules of a content tree explain how a tree of clones differs from it.
//!
//! The history needs the answer to find the original of a merge that a purge has rewritten. Pure except for reading
//! objects. Threads: any.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_model::record::RecordResult;
use cellfs_past::ExportedFiles;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use super::former_rules::DirectoryWithRules;
use super::listing;

/// Returns whether the rules of a directory hide a file, or convert it into the blob `exported`.
fn explains(
    dir: &DirectoryWithRules,
    objects: &dyn ObjectStore,
    name: &[u8],
    exported: Option<Oid>,
) -> RecordResult<bool> {
    let Some(exported) = exported else {
        return Ok(dir.rules.hides_file(name));
    };
    let conversion = dir.rules.attributes(name).conversion;
    let entry = dir.entries.get(name).filter(|entry| entry.id != exported);
    if entry.is_none() || !conversion.is_needed() {
        return Ok(false);
    }
    let bytes = conversion.to_git(&listing::read_file(objects, entry)?);
    Ok(id_of(ObjectKind::Blob, &bytes) == exported)
}

/// Returns whether the export of `tree` hides or converts each of the files in the given way.
pub fn rules_explain(
    objects: &dyn ObjectStore,
    tree: Oid,
    files: &ExportedFiles,
) -> RecordResult<bool> {
    let mut directories = HashMap::new();
    for (path, exported) in files {
        let mut names = Vec::from_iter(path.split(|byte| *byte == b'/').map(<[u8]>::to_vec));
        let name = names.pop().unwrap_or_default();
        if !directories.contains_key(&names) {
            let dir = DirectoryWithRules::read(objects, tree, &names)?;
            directories.insert(names.clone(), dir);
        }
        if !explains(&directories[&names], objects, &name, *exported)? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use cellfs_model::record::git_tree::{self, TreeEntry};
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;

    #[test]
    fn only_ignored_and_converted_files_are_explained() {
        let objects = MemoryStore::default();
        let entry = |mode, name: &str, id| TreeEntry {
            mode,
            name: name.into(),
            id,
        };
        let file = |name: &str, text: &str| {
            let blob = objects.put(ObjectKind::Blob, text.into()).unwrap();
            entry(git_tree::FILE, name, blob)
        };
        let files = vec![
            file("a.log", "log"),
            file("b.txt", "b\r\n"),
            file("c", "c\r\n"),
        ];
        let directory = git_tree::put(&objects, files).unwrap();
        let top = vec![
            file(".gitattributes", "*.txt text\n"),
            file(".gitignore", "*.log\n"),
            entry(git_tree::TREE, "d", directory),
        ];
        let tree = git_tree::put(&objects, top).unwrap();
        let is_explained = |path: &str, exported: Option<&str>| {
            let exported = exported.map(|text| id_of(ObjectKind::Blob, text.as_bytes()));
            rules_explain(&objects, tree, &[(path.into(), exported)].into()).unwrap()
        };

        assert!(is_explained("d/a.log", None));
        assert!(is_explained("d/b.txt", Some("b\n")));
        assert!(!is_explained("d/b.txt", None));
        assert!(!is_explained("d/b.txt", Some("other\n")));
        assert!(!is_explained("d/c", Some("c\n")));
        assert!(!is_explained("d/absent.txt", Some("")));
    }
}
