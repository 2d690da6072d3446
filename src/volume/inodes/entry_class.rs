//! Tells directories from all other entries, for operations that need no finer distinction.

/// Whether an entry is a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryClass {
    /// A directory.
    Directory,
    /// A regular file, a symbolic link or a special file.
    NonDirectory,
}

impl EntryClass {
    pub(crate) fn from_is_dir(is_dir: bool) -> Self {
        if is_dir {
            Self::Directory
        } else {
            Self::NonDirectory
        }
    }

    /// Returns whether the entry is a directory.
    #[must_use]
    pub fn is_dir(self) -> bool {
        self == Self::Directory
    }
}
