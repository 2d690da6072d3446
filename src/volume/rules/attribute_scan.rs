//! Collects warnings about the `.gitattributes`, `.gitignore` and `.cellfsignore` files of a view,
//! for `status` and `conflicts`.
//!
//! Results are cached by git tree id, so a scan reads only the directories that changed since the
//! last scan. Any thread that may block can call the scanner.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_base::text_file;
use cellfs_model::merge_drivers::attributes::FILE_NAME;
use cellfs_model::record::git_tree::{self, TreeEntry};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::attribute_lint::find_mistakes;
use super::ignore::text::{check_cellfsignore, check_gitignore};
use super::ignore::{LOCAL_RULES_FILE, linked_name};
use crate::history::paths::ViewPathResolver;
use crate::history::view::View;
use crate::{Volume, VolumeResult};

const CLONE_RULES_FILE: &str = ".gitignore";
/// The most warnings that are reported for one volume.
pub const WARNINGS_MAX: usize = 20;
/// The cache may hold this many outdated trees, plus one for each directory of the volume.
const SPARE_TREES: usize = 16_384;
/// A longer path is shortened, so that a very deep tree needs linear memory.
const WARNING_BYTES_MAX: usize = 1024;

/// Scans the views of one volume.
#[derive(Debug, Default)]
pub struct AttributeScanner {
    /// The warnings below each tree. A warning starts with a path relative to that tree.
    by_tree: HashMap<Oid, Vec<String>>,
    /// The cache is emptied when it grows beyond this size.
    capacity: usize,
}

impl AttributeScanner {
    /// Returns the warnings for a view; each warning starts with the path of a file.
    ///
    /// # Errors
    /// A git object cannot be read.
    pub fn scan(&mut self, view: &View) -> VolumeResult<Vec<String>> {
        if self.by_tree.len() > self.capacity {
            self.by_tree.clear();
        }
        let is_full_scan = self.by_tree.is_empty();
        // Each tree is on the stack twice: to be listed, and after its subtrees to be summarized.
        let mut stack: Vec<(Oid, Option<Vec<TreeEntry>>)> = vec![(view.tree, None)];
        while let Some((id, listed)) = stack.pop() {
            if let Some(entries) = listed {
                let warnings = self.summarize(&*view.stage, id, &entries)?;
                self.by_tree.insert(id, warnings);
            } else if !self.by_tree.contains_key(&id) {
                let mut entries = git_tree::read(&*view.stage, &id)?;
                entries.retain(|e| e.is_tree() || resembled_rule_file(&e.name).is_some());
                let subtrees: Vec<_> = entries
                    .iter()
                    .filter(|e| e.is_tree())
                    .map(|e| (e.id, None))
                    .collect();
                stack.push((id, Some(entries)));
                stack.extend(subtrees);
            }
        }
        if is_full_scan {
            self.capacity = 2 * self.by_tree.len() + SPARE_TREES;
        }
        Ok(self.by_tree.get(&view.tree).cloned().unwrap_or_default())
    }

    fn summarize(
        &self,
        objects: &dyn ObjectStore,
        tree: Oid,
        entries: &[TreeEntry],
    ) -> VolumeResult<Vec<String>> {
        let mut warnings = Vec::new();
        for entry in entries {
            let name = String::from_utf8_lossy(&entry.name);
            if entry.is_tree() {
                let below = self.by_tree.get(&entry.id).into_iter().flatten();
                warnings.extend(below.map(|warning| match warning.len() {
                    ..WARNING_BYTES_MAX => format!("{name}/{warning}"),
                    _ => format!(".../{}", warning.trim_start_matches(".../")),
                }));
            } else {
                let mistakes = check_rule_file(objects, tree, entry)?;
                warnings.extend(mistakes.iter().map(|mistake| format!("{name}: {mistake}")));
            }
            warnings.truncate(WARNINGS_MAX);
        }
        Ok(warnings)
    }
}

/// Returns the rule file that a name means. Also matches the names that Windows editors give.
fn resembled_rule_file(name: &[u8]) -> Option<&'static str> {
    let name = name.strip_suffix(b".txt").unwrap_or(name);
    let mut known = [FILE_NAME, CLONE_RULES_FILE, LOCAL_RULES_FILE].into_iter();
    known.find(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Describes the mistakes in a rule file of the directory `tree`.
fn check_rule_file(
    objects: &dyn ObjectStore,
    tree: Oid,
    entry: &TreeEntry,
) -> VolumeResult<Vec<String>> {
    let meant = resembled_rule_file(&entry.name).unwrap_or_default();
    if entry.name != meant.as_bytes() {
        return Ok(vec![format!("the file is ignored; rename it to {meant}")]);
    }
    let is_file = |entry: &TreeEntry| matches!(entry.mode, git_tree::FILE | git_tree::EXECUTABLE);
    let mut id = entry.id;
    if entry.mode == git_tree::LINK && meant == LOCAL_RULES_FILE {
        let name = linked_name(&objects.get(&id, ObjectKind::Blob)?);
        let target = name.map(|name| git_tree::find(objects, &tree, name.as_bytes()));
        let Some(target) = target.transpose()?.flatten().filter(is_file) else {
            let mistake = "nothing can be created in or below its directory, because the link does \
                           not name a replicated file of that directory; replace it with a file";
            return Ok(vec![mistake.to_owned()]);
        };
        id = target.id;
    } else if entry.mode == git_tree::LINK && meant == CLONE_RULES_FILE {
        let mistake = "a symbolic link is ignored, as in git; replace it with a file";
        return Ok(vec![mistake.to_owned()]);
    } else if !is_file(entry) {
        return Ok(Vec::new());
    }

    let bytes = objects.get(&id, ObjectKind::Blob)?;
    Ok(match meant {
        LOCAL_RULES_FILE => Vec::from_iter(check_cellfsignore(&bytes)),
        CLONE_RULES_FILE => Vec::from_iter(check_gitignore(&bytes)),
        _ => find_mistakes(&bytes, WARNINGS_MAX),
    })
}

/// Explains why the encoding of the file at `path` prevents a merge, if it does.
///
/// # Errors
/// A git object cannot be read.
pub fn check_merge_encoding(volume: &Volume, path: &[u8]) -> VolumeResult<Option<&'static str>> {
    let view = volume.view();
    let found = git_tree::find_path(&*view.stage, view.tree, path.split(|b| *b == b'/'))?;
    let Some((git_tree::FILE | git_tree::EXECUTABLE, id)) = found else {
        return Ok(None);
    };
    let bytes = view.stage.get(&id, ObjectKind::Blob)?;
    if text_file::is_utf16(&bytes) {
        return Ok(Some("UTF-16 text is not merged; save the file as UTF-8"));
    }
    let is_marked_json = bytes.starts_with(text_file::UTF8_BOM)
        && view.rules() == Some(cellfs_base::format::MergeRules::V2)
        && ViewPathResolver::new(volume, &view)
            .attribute(path, "merge")?
            .as_deref()
            == Some("json");
    Ok(is_marked_json
        .then_some("JSON with a byte-order mark is not merged; save the file without the mark"))
}
