//! Collects warnings about the `.gitattributes`, `.gitignore` and `.cellfsignore` files of a view,
//! for `status` and `conflicts`, and finds the files that lack the rule for media.
//!
//! Results are cached by git tree id, so a scan reads only the directories that changed since the
//! last scan. Any thread that may block can call the scanner.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_base::text_file;
use cellfs_commits::view::View;
use cellfs_model::merge_drivers::attributes::FILE_NAME;
use cellfs_model::record::git_tree::{self, TreeEntry};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::attribute_lint::find_mistakes;
use super::ignore::text::{check_cellfsignore, check_gitignore};
use super::ignore::{LOCAL_RULES_FILE, linked_name};
use super::media::{MEDIA_THRESHOLD_BYTES, has_media_extension, has_media_rule};
use super::tree_summaries::TreeSummaries;
use crate::{Volume, VolumeResult};

const CLONE_RULES_FILE: &str = ".gitignore";
/// The most warnings that are reported for one volume.
pub const WARNINGS_MAX: usize = 20;
/// A longer path is shortened, so that a very deep tree needs linear memory.
const WARNING_BYTES_MAX: usize = 1024;

/// Scans the views of one volume.
#[derive(Debug, Default)]
pub struct AttributeScanner {
    /// The warnings below each tree. A warning starts with a path relative to that tree.
    warnings: TreeSummaries<Vec<String>>,
    /// The bytes below each tree that the rule for media would take out of git.
    media_bytes: TreeSummaries<u64>,
}

impl AttributeScanner {
    /// Returns the warnings for a view; each warning starts with the path of a file.
    ///
    /// # Errors
    /// A git object cannot be read.
    pub fn scan(&mut self, view: &View) -> VolumeResult<Vec<String>> {
        let is_relevant = |name: &[u8]| resembled_rule_file(name).is_some();
        self.warnings
            .scan(view, is_relevant, |tree, entries, by_tree| {
                Self::summarize(&*view.stage, tree, entries, by_tree)
            })
    }

    /// Returns the bytes of the files that the rule for media would make large, or 0 if the volume has that rule.
    ///
    /// # Errors
    /// A git object cannot be read.
    pub fn measure_small_media(&mut self, volume: &Volume) -> VolumeResult<u64> {
        let view = volume.view();
        let rules = git_tree::find(&*view.stage, &view.tree, FILE_NAME.as_bytes())?;
        if let Some(rules) = rules.filter(|entry| !entry.is_tree())
            && has_media_rule(&view.stage.get(&rules.id, ObjectKind::Blob)?)
        {
            return Ok(0);
        }
        self.media_bytes
            .scan(&view, has_media_extension, |_, entries, by_tree| {
                let bytes_of = |entry: &TreeEntry| {
                    if entry.is_tree() {
                        return by_tree.get(&entry.id).copied();
                    }
                    // A large file is a short pointer here.
                    let len = volume.repo.size(&entry.id).ok();
                    len.filter(|len| *len > MEDIA_THRESHOLD_BYTES)
                };
                Ok(entries
                    .iter()
                    .filter_map(bytes_of)
                    .fold(0, u64::saturating_add))
            })
    }

    fn summarize(
        objects: &dyn ObjectStore,
        tree: Oid,
        entries: &[TreeEntry],
        by_tree: &HashMap<Oid, Vec<String>>,
    ) -> VolumeResult<Vec<String>> {
        let mut warnings = Vec::new();
        for entry in entries {
            let name = String::from_utf8_lossy(&entry.name);
            if entry.is_tree() {
                let below = by_tree.get(&entry.id).into_iter().flatten();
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
    Ok(text_file::has_utf16_mark(&bytes)
        .then_some("UTF-16 text is not merged; save the file as UTF-8"))
}
