//! Knows the desktop's trash, as the freedesktop.org specification lays it out.
//!
//! A trash holds each item as `files/NAME`, and its origin in `info/NAME.trashinfo`. The ids of exported commits depend
//! on [`is_trash`] and [`INFO_SUFFIX`]. Pure.

pub mod name_plan;
pub mod past;

use cellfs_base::name::EntryName;

/// The ending of the file that says where an item came from.
pub const INFO_SUFFIX: &[u8] = b".trashinfo";
/// The directory in which each user can have a trash.
const SHARED_TRASH: &[u8] = b".Trash";

/// Returns the user whose trash a directory is, given its name and that of its parent.
#[must_use]
pub fn trash_user(name: &[u8], parent: &[u8]) -> Option<u32> {
    let digits = if parent == SHARED_TRASH {
        name
    } else {
        name.strip_prefix(b".Trash-")?
    };
    let uid: u32 = str::from_utf8(digits).ok()?.parse().ok()?;
    (uid != u32::MAX && uid.to_string().as_bytes() == digits).then_some(uid)
}

/// Returns whether a directory is the trash of a disk, or that of a home directory.
#[must_use]
pub fn is_trash(name: &[u8], parent: &[u8]) -> bool {
    trash_user(name, parent).is_some() || name == b"Trash" && parent == b"share"
}

/// Returns which name of a path from the top of a folder is a user's trash: the first or the second.
#[must_use]
pub fn find_trash_depth(names: &[EntryName]) -> Option<usize> {
    let top = names.first()?.as_bytes();
    let depth = usize::from(top == SHARED_TRASH);
    trash_user(names.get(depth)?.as_bytes(), top).map(|_| depth)
}

/// The two names of a node's own trash in one directory: the user 1000 sees `.Trash-0` as `.Trash-1000`, and `.Trash/0`
/// as `.Trash/1000`.
#[derive(Debug)]
pub struct TrashNames {
    /// The name in the volume.
    pub stored: EntryName,
    /// The name that the user's programs look for.
    pub shown: EntryName,
}

impl TrashNames {
    /// Returns the names for the user `uid` in the directory at `dir`, if a trash can be there and the names differ.
    #[must_use]
    pub fn new(dir: &[u8], uid: u32) -> Option<Self> {
        let prefix = match dir {
            _ if uid == 0 => return None,
            b"" => ".Trash-",
            SHARED_TRASH => "",
            _ => return None,
        };
        Some(Self {
            stored: EntryName::new(format!("{prefix}0")).ok()?,
            shown: EntryName::new(format!("{prefix}{uid}")).ok()?,
        })
    }

    /// Returns whether a name at the top of a folder, or further down, can be one of the two for the user `uid`.
    #[must_use]
    pub fn may_include(name: &[u8], is_at_top: bool, uid: u32) -> bool {
        let parent: &[u8] = if is_at_top { b"" } else { SHARED_TRASH };
        uid != 0 && trash_user(name, parent).is_some_and(|user| user == 0 || user == uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_the_specification_are_trashes() {
        assert_eq!(trash_user(b".Trash-1000", b""), Some(1000));
        assert_eq!(trash_user(b"0", b".Trash"), Some(0));
        assert!(is_trash(b"Trash", b"share"));
        for name in [
            "Trash",
            ".Trash",
            ".Trash-",
            ".Trash-01",
            ".Trash-+1",
            "1000",
        ] {
            assert!(!is_trash(name.as_bytes(), b"mail"), "{name}");
        }
    }

    #[test]
    fn a_trash_lies_at_the_top_or_in_the_shared_directory() {
        for (path, expected) in [
            (".Trash-7/files", Some(0)),
            (".Trash/7/files", Some(1)),
            (".Trash", None),
            (".Trash/.Trash-7", None),
            ("a/.Trash-7", None),
        ] {
            let names = path.split('/').map(|name| EntryName::new(name).unwrap());
            assert_eq!(find_trash_depth(&Vec::from_iter(names)), expected, "{path}");
        }
    }
}
