//! Rules for ref names: those of git-check-ref-format(1), and those of refs stored as files.

use std::collections::BTreeSet;

use crate::limit::NAME_BYTES_MAX;

/// The prefix of branches.
pub const BRANCHES: &str = "refs/heads/";
/// The prefix of tags.
pub const TAGS: &str = "refs/tags/";
/// Longest full name. The rest of `PATH_MAX` is left for the path of the repository.
const REF_BYTES_MAX: usize = 3072;

/// Returns whether cellfs reserves the name for itself.
#[must_use]
pub fn is_internal(name: &str) -> bool {
    name == "refs/cellfs" || name.starts_with("refs/cellfs/")
}

/// Checks that a bare repository could store a ref of this name.
///
/// # Errors
/// The refusal, in git's wording.
pub fn check(name: &str) -> Result<(), String> {
    let bad_part = |part: &str| part.is_empty() || part.starts_with('.') || part.ends_with(".lock");
    let is_funny = !name
        .strip_prefix("refs/")
        .is_some_and(|rest| rest.contains('/'))
        || name.split('/').any(bad_part)
        || name.contains(|c: char| c.is_ascii_control() || " ~^:?*[\\".contains(c))
        || name.contains("..")
        || name.contains("@{")
        || name.ends_with('.');
    if is_funny {
        return Err("funny refname".to_owned());
    }
    let lock = format!("{name}.lock");
    if name.len() > REF_BYTES_MAX || lock.split('/').any(|part| part.len() > NAME_BYTES_MAX) {
        return Err(format!("cannot lock ref '{name:.400}': File name too long"));
    }
    Ok(())
}

/// Finds a name in `taken` that is a directory of `name` or lies below `name`.
#[must_use]
pub fn find_blocker<'a>(taken: &'a BTreeSet<String>, name: &str) -> Option<&'a String> {
    let mut above = name.match_indices('/').filter_map(|(at, _)| name.get(..at));
    above.find_map(|parent| taken.get(parent)).or_else(|| {
        let directory = format!("{name}/");
        let next = taken.range(directory.clone()..).next();
        next.filter(|below| below.starts_with(&directory))
    })
}
