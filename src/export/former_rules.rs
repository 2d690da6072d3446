//! Finds the hidden files that no pattern names any more, and the `.gitignore` files that used to govern them.
//!
//! Pure: every result depends only on the given trees.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bstr::ByteSlice;
use cellfs_base::id::Oid;
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_tree::TreeEntry;
use cellfs_model::record::tree_difference::walk_difference;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::backup_names::list_save_partners;
use super::ignore_text::decode_rules;
use super::listing::{self, ATTRIBUTES_FILE, DirectoryPath, IGNORE_FILE, TreeListing, join};
use super::rules::DirectoryRules;

/// File names by their directory.
pub(super) type FilesByDirectory = BTreeMap<DirectoryPath, BTreeSet<Vec<u8>>>;

/// A `.gitignore` that lay above a file when a pattern last named the file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FormerIgnoreFile {
    /// The number of names that lead to its directory.
    pub(super) depth: usize,
    /// A successor that releases nothing. It took the place when this one moved away, as when two directories swap,
    /// or it came with the replacement of a pattern for a path.
    stand_in: Option<Oid>,
}

/// One directory of a tree, with the rules that apply in it.
pub(super) struct DirectoryWithRules {
    pub(super) entries: TreeListing,
    pub(super) rules: DirectoryRules,
    /// The `.gitignore` of each directory from the root down to this one.
    ignore_files: Vec<Option<Oid>>,
}

impl DirectoryWithRules {
    /// Reads a directory. An absent one reads as empty.
    pub(super) fn read(
        objects: &dyn ObjectStore,
        root: Oid,
        path: &[Vec<u8>],
    ) -> RecordResult<Self> {
        let mut entries = listing::read(objects, Some(root))?;
        let mut rules = DirectoryRules::default();
        let mut ignore_files = Vec::new();
        let mut names = path.iter();
        loop {
            rules.load(objects, &entries)?;
            let own = entries.get(IGNORE_FILE).filter(|entry| entry.is_file());
            ignore_files.push(own.map(|entry| entry.id));
            let Some(name) = names.next() else {
                return Ok(Self {
                    entries,
                    rules,
                    ignore_files,
                });
            };
            entries = listing::read(objects, listing::subtree(&entries, name))?;
            rules = rules.enter(name);
        }
    }

    /// Returns the object of an entry.
    pub(super) fn find(&self, name: &[u8]) -> Option<Oid> {
        self.entries.get(name).map(|entry| entry.id)
    }

    /// Whether a pattern names a file, and the directory has that file or the original of that conflict copy.
    pub(super) fn has_named_file(&self, name: &[u8]) -> bool {
        let is_present = self.entries.contains_key(name)
            || listing::original_name(name).is_some_and(|name| self.entries.contains_key(&name));
        is_present && self.rules.hides_file(name)
    }

    /// Whether a file of this name is hidden here, or would be if it came as a new file or in a save.
    pub(super) fn would_hide(&self, name: &[u8]) -> bool {
        self.rules.ignores_file(name)
            || self.has_named_file(name)
            || list_save_partners(name).any(|partner| self.has_named_file(&partner))
    }

    /// Whether the directory has a file about which no rule says anything.
    pub(super) fn has_unnamed_file(&self, name: &[u8]) -> bool {
        self.entries.contains_key(name) && is_unnamed(&self.rules, name)
    }

    /// Lists the `.gitignore` files in and above the directory. `next` is the directory in the following commit, which
    /// has the blobs in `arrived` at new paths.
    pub(super) fn list_ignore_files(
        &self,
        objects: &dyn ObjectStore,
        next: &Self,
        arrived: &HashSet<Oid>,
    ) -> RecordResult<Vec<FormerIgnoreFile>> {
        let mut files = Vec::new();
        for (depth, (old, new)) in self.ignore_files.iter().zip(&next.ignore_files).enumerate() {
            let Some(old) = old else { continue };
            let stand_in = match new.filter(|new| new != old) {
                Some(new) if arrived.contains(old) => Some(new).filter(|id| !id.is_empty_blob()),
                Some(new) => {
                    let old_text = objects.get(old, ObjectKind::Blob)?;
                    let new_text = objects.get(&new, ObjectKind::Blob)?;
                    let has_other_rules = arrived.iter().any(|id| *id != new);
                    replaces_path_pattern(&old_text, &new_text, has_other_rules).then_some(new)
                }
                None => None,
            };
            files.push(FormerIgnoreFile { depth, stand_in });
        }
        Ok(files)
    }

    /// Stands for a `.gitignore` that the history no longer has. Only a new or edited one in this directory replaces it.
    pub(super) fn assume_ignore_file(&self) -> FormerIgnoreFile {
        let depth = self.ignore_files.len() - 1;
        FormerIgnoreFile {
            depth,
            stand_in: self.ignore_files[depth].filter(|id| !id.is_empty_blob()),
        }
    }

    /// Whether nobody has written a `.gitignore` in the place of a former one.
    pub(super) fn lacks(&self, former: FormerIgnoreFile) -> bool {
        self.ignore_files[former.depth].is_none_or(|id| Some(id) == former.stand_in)
    }
}

/// Whether an edit removes a pattern for a path, such as `/old/.env`, and comes with a new pattern, here or in another file.
/// Its author may expect the files at the new place, and has not asked to publish those that have stayed behind.
fn replaces_path_pattern(old: &[u8], new: &[u8], has_other_rules: bool) -> bool {
    fn list_patterns(text: &[u8]) -> HashSet<&[u8]> {
        let lines = text.lines().filter(|line| !line.starts_with(b"#"));
        let patterns = lines.map(|line| line.trim_end_with(|letter| matches!(letter, '/' | ' ')));
        patterns.filter(|pattern| !pattern.is_empty()).collect()
    }

    // A file without readable patterns has withheld everything, until somebody writes it again.
    let (Ok(old), Ok(new)) = (decode_rules(old), decode_rules(new)) else {
        return false;
    };
    let [before, after] = [&*old, &*new].map(list_patterns);
    let has_new_pattern = has_other_rules || !after.is_subset(&before);
    let mut removed = before.difference(&after);
    has_new_pattern && removed.any(|pattern| pattern.contains(&b'/'))
}

fn is_unnamed(rules: &DirectoryRules, name: &[u8]) -> bool {
    !rules.hides_file(name) && !rules.attributes(name).clone_ignored
}

/// Lists the files that the exported form of a tree lacks, although no rule says anything about them.
pub(super) fn list_unnamed_files(
    objects: &dyn ObjectStore,
    content: Oid,
    exported: Oid,
) -> RecordResult<FilesByDirectory> {
    let mut found = FilesByDirectory::new();
    let mut stack = vec![(
        DirectoryPath::new(),
        content,
        Some(exported),
        DirectoryRules::default(),
    )];
    while let Some((path, content, exported, mut rules)) = stack.pop() {
        let entries = listing::read(objects, Some(content))?;
        let exported = listing::read(objects, exported)?;
        rules.load(objects, &entries)?;
        for (name, entry) in entries {
            if entry.is_submodule() || exported.get(&name) == Some(&entry) {
                continue;
            }
            let is_directory = entry.is_tree();
            if !is_directory {
                if !exported.contains_key(&name) && is_unnamed(&rules, &name) {
                    found.entry(path.clone()).or_default().insert(name);
                }
            } else if !rules.ignores(&name, is_directory) {
                stack.push((
                    join(&path, &name),
                    entry.id,
                    listing::subtree(&exported, &name),
                    rules.enter(&name),
                ));
            }
        }
    }
    Ok(found)
}

/// Returns the blobs of the rule files in `tree` that `other` does not have at the same path.
pub(super) fn diff_rule_files(
    objects: &dyn ObjectStore,
    tree: Oid,
    other: Oid,
) -> RecordResult<HashSet<Oid>> {
    let mut blobs = HashSet::new();
    for entry in walk_difference(objects, [Some(other), Some(tree)], |[_, own]| own.is_some()) {
        if let [_, Some(TreeEntry { name, id, .. })] = entry?.files
            && (name == IGNORE_FILE
                || name == ATTRIBUTES_FILE
                || listing::original_name(&name).as_deref() == Some(IGNORE_FILE))
        {
            blobs.insert(id);
        }
    }
    Ok(blobs)
}

#[cfg(test)]
mod tests {
    use super::replaces_path_pattern;

    #[test]
    fn a_pattern_for_a_path_is_replaced_only_beside_a_new_pattern() {
        for (old, new, expected) in [
            ("/old/.env", "/new/.env", true),
            ("x\nold/keys/\r\n", "old/v1/keys/\nx", true),
            ("/old/*.key", "/*.key", true),
            ("/old/.env", "# /old/.env", false),
            ("/old/.env\n/new/.env", "/new/.env", false),
            ("/old/", "/new/", true),
            ("/old/.env", "/new/.env*", true),
            ("/conf/keys/", "/conf/secrets/", true),
            ("/old/.env", "\n", false),
            ("build/", "dist/", false),
            ("*.log", "/logs/*.log", false),
        ] {
            let replaces = replaces_path_pattern(old.as_bytes(), new.as_bytes(), false);
            assert_eq!(replaces, expected, "{old} to {new}");
        }
        assert!(replaces_path_pattern(b"/old/.env", b"", true));
    }
}
