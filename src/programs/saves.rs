//! Recognizes the ways in which programs save a file, for mounts, for clients without a mount and for local files.
//!
//! A program renames a temporary file over the document, or first vacates the document's name ([`SaveStart`]) and then
//! creates the name or renames a file to it. Pure.

pub mod names;

use bstr::ByteSlice;
use cellfs_base::name::EntryName;

use self::names::{
    is_backup_name, is_rotated_name, is_temporary_name, is_unfinished_name, may_be_backup_name,
};
use crate::trash::INFO_SUFFIX;

/// Maximum age of a file that counts as temporary whatever its name is.
const YOUNG_MS_MAX: u64 = 60_000;

/// A way to vacate a name that may be the first step of a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveStart {
    /// The file is removed.
    Removal,
    /// The file gets the name of a backup.
    Backup,
    /// The file gets a name such as `log1`, which is a backup only if a prepared file takes the place.
    PossibleBackup,
}

impl SaveStart {
    /// Judges the removal of `name`, or its rename to `to`.
    #[must_use]
    pub fn of(name: &EntryName, to: Option<&EntryName>) -> Option<Self> {
        let name = name.as_bytes();
        match to.map(EntryName::as_bytes) {
            None => Some(Self::Removal),
            Some(to) if is_backup_name(name, to) => Some(Self::Backup),
            Some(to) => may_be_backup_name(name, to).then_some(Self::PossibleBackup),
        }
    }

    /// Like [`Self::of`], for a save that is to continue the file's history.
    #[must_use]
    pub fn of_document(name: &EntryName, to: Option<&EntryName>) -> Option<Self> {
        // The next information file of a name describes another item of the trash.
        Self::of(name, to).filter(|_| !name.as_bytes().ends_with(INFO_SUFFIX))
    }

    /// Returns whether creating the name again completes the save. Names cannot tell that after a removal.
    pub fn ends_with_creation(self, after_removal: impl FnOnce() -> bool) -> bool {
        self == Self::Backup || self == Self::Removal && after_removal()
    }
}

/// A file whose rename may be the last step of a save.
#[derive(Clone, Copy, Debug)]
pub struct SaveCandidate<'a> {
    name: &'a [u8],
    /// Whether the file was created so recently that it may be temporary under any name.
    pub is_young: bool,
}

impl<'a> SaveCandidate<'a> {
    /// Describes a file. `age_ms` is `None` unless the caller has seen its creation.
    #[must_use]
    pub fn new(name: &'a EntryName, age_ms: Option<u64>) -> Self {
        Self {
            name: name.as_bytes(),
            is_young: age_ms.is_some_and(|age_ms| age_ms <= YOUNG_MS_MAX),
        }
    }

    /// Returns whether the file is named as the next version of the file `name`. An old file must have the
    /// name as a part of its own, not only the same letters.
    fn is_named_after(&self, name: &EntryName) -> bool {
        let own = self.name;
        let name = name.as_bytes();
        let is_delimited = |start: usize| {
            let before = own[..start].last();
            let mut neighbours = before.into_iter().chain(own.get(start + name.len()));
            own != name && !neighbours.any(u8::is_ascii_alphanumeric)
        };
        own.find_iter(name)
            .any(|start| self.is_young || is_delimited(start))
    }

    /// Returns whether renaming the file to `name` saves the file that has just left it.
    /// `existed` says whether the candidate existed at that moment.
    #[must_use]
    pub fn saves_after(&self, name: &EntryName, start: SaveStart, existed: bool) -> bool {
        let was_prepared = existed && self.is_named_after(name);
        match start {
            SaveStart::Removal => was_prepared,
            SaveStart::Backup => was_prepared || self.is_young,
            SaveStart::PossibleBackup => existed && self.is_young && is_unfinished_name(self.name),
        }
    }

    /// Returns whether renaming the file over the file `name` saves that one.
    #[must_use]
    pub fn saves_over(&self, name: &EntryName) -> bool {
        // A new document that replaces its earlier backup is about to be saved itself.
        let becomes_backup = name.as_bytes().starts_with(self.name)
            && may_be_backup_name(self.name, name.as_bytes());
        let is_temporary =
            self.is_young || self.is_named_after(name) && is_temporary_name(self.name);
        is_temporary && !becomes_backup && !is_rotated_name(self.name, name.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::SaveStart::{Backup, PossibleBackup, Removal};
    use super::*;

    const YOUNG: Option<u64> = Some(YOUNG_MS_MAX);
    const OLD: Option<u64> = Some(YOUNG_MS_MAX + 1);

    fn name(text: &str) -> EntryName {
        EntryName::new(text).unwrap()
    }

    #[test]
    fn the_new_name_tells_how_a_save_starts() {
        for (to, expected) in [
            (None, Some(Removal)),
            (Some("a.txt~"), Some(Backup)),
            (Some("a.txt.BAK"), Some(Backup)),
            (Some("a.sync-conflict-20260131-1.txt"), Some(Backup)),
            (Some("a.txt1"), Some(PossibleBackup)),
            (Some("lu41.tmp"), Some(PossibleBackup)),
            (Some("a.txt.1"), None),
            (Some("b.txt"), None),
        ] {
            let start = SaveStart::of_document(&name("a.txt"), to.map(name).as_ref());
            assert_eq!(start, expected, "{to:?}");
        }
        assert_eq!(SaveStart::of_document(&name("a.trashinfo"), None), None);
    }

    #[test]
    fn a_creation_follows_a_backup_or_an_accepted_removal() {
        for (start, accepts_removal, expected) in [
            (Backup, false, true),
            (Removal, true, true),
            (Removal, false, false),
            (PossibleBackup, true, false),
        ] {
            assert_eq!(start.ends_with_creation(|| accepts_removal), expected);
        }
    }

    #[test]
    fn only_a_temporary_file_saves_over_another() {
        for (from, age_ms, to, expected) in [
            ("x", YOUNG, "doc", true),
            ("x", OLD, "doc", false),
            ("doc.tmp", None, "doc", true),
            ("docs.tmp", None, "doc", false),
            ("doc", YOUNG, "doc~", false),
            ("doc", YOUNG, "doc.1", false),
        ] {
            let saves = SaveCandidate::new(&name(from), age_ms).saves_over(&name(to));
            assert_eq!(saves, expected, "{from} {to}");
        }
    }

    #[test]
    fn a_weaker_start_needs_a_clearer_successor() {
        for (start, from, age_ms, existed, expected) in [
            (Backup, "x", YOUNG, false, true),
            (Backup, "x", OLD, true, false),
            (Removal, "doc.next", OLD, true, true),
            (Removal, "doc.next", YOUNG, false, false),
            (Removal, "x", YOUNG, true, false),
            (PossibleBackup, "doc@", YOUNG, true, true),
            (PossibleBackup, "doc@", OLD, true, false),
            (PossibleBackup, "doc.next", YOUNG, true, false),
        ] {
            let from = name(from);
            let saves = SaveCandidate::new(&from, age_ms).saves_after(&name("doc"), start, existed);
            assert_eq!(saves, expected, "{start:?} {from}");
        }
    }
}
