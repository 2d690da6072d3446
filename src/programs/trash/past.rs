//! Recognizes the ordinary directories that hold earlier versions of files: trashes and repositories. Pure.

use cellfs_base::path::VolumePath;

use super::is_trash;

/// The directories of version control systems.
const REPOSITORIES: [&str; 7] = [".git", ".hg", ".svn", ".jj", ".bzr", ".pijul", "_darcs"];
/// The directories in which desktops, editors and Syncthing keep deleted files.
const TRASHES: [&str; 5] = [
    ".Trash",
    ".Trashes",
    ".trash",
    "$RECYCLE.BIN",
    ".stversions",
];

/// Returns whether the names alone tell that a path below its first `depth` names leads into the past.
#[must_use]
pub fn names_past(path: &VolumePath, depth: usize) -> bool {
    let names = path.names();
    (depth..names.len()).any(|index| {
        let parent = index.checked_sub(1).map(|above| names[above].as_bytes());
        is_name_of_past(names[index].as_bytes(), parent.unwrap_or_default())
    })
}

/// Returns whether its own name and that of its parent make a directory a repository or a trash.
#[must_use]
pub fn is_name_of_past(name: &[u8], parent: &[u8]) -> bool {
    let mut known = REPOSITORIES.iter().chain(&TRASHES);
    known.any(|known| known.as_bytes() == name)
        || name.starts_with(b".Trash-")
        || is_trash(name, parent)
}

/// Returns whether its parts make a directory a git directory or a trash. `has` is asked for paths below the directory.
/// A final slash demands a directory, and `*ENDING` any name with that ending.
pub fn has_layout_of_past<E>(has: impl Fn(&str) -> Result<bool, E>) -> Result<bool, E> {
    // Any one of the other parts is enough, because a repository is copied and deleted part by part.
    let is_repository = has("objects/")?
        && (has("HEAD")? || has("refs/")? || has("objects/pack/")? && has("objects/info/")?);
    Ok(is_repository || has("files/")? && has("info/*.trashinfo")?)
}
