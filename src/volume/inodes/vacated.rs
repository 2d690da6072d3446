//! The files that have just left their names, and that the rest of a save may bring back.
//!
//! Threads: any.

use std::hash::Hash;
use std::ops::Add;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::view::HeadInfo;
use cellfs_model::merge::intent;
use cellfs_model::merge::visible::{VersionRef, VisibleEntry};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::Record;
use cellfs_model::record::tenure::Tenure;
use cellfs_programs::saves::{SaveCandidate, SaveStart};
use lru::LruCache;

use super::inode::{InodeAttr, InodeNumber};

/// How long a vacated name waits for the rest of a save.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);
/// The most names of replicated files that are remembered, for the mounts and for the other clients each.
const NAMES_MAX: usize = 256;

/// The names that were vacated in the last moments, each with a note and its deadline.
#[derive(Debug)]
pub(crate) struct RecentNames<Name: Hash + Eq, Note, Time = Duration> {
    names: LruCache<Name, (Note, Time)>,
    len_max: usize,
    clock: fn() -> Time,
}

impl<Name: Hash + Eq, Note> Default for RecentNames<Name, Note> {
    fn default() -> Self {
        Self::new(NAMES_MAX, || Duration::from_millis(clock::now_ms()))
    }
}

impl<Name: Hash + Eq, Note, Time: Ord + Add<Duration, Output = Time>>
    RecentNames<Name, Note, Time>
{
    pub(crate) fn new(len_max: usize, clock: fn() -> Time) -> Self {
        Self {
            names: LruCache::unbounded(),
            len_max,
            clock,
        }
    }

    /// Remembers a name. Without a note, it forgets the name.
    pub(crate) fn note(&mut self, name: Name, note: Option<Note>) {
        match note {
            Some(note) => self
                .names
                .put(name, (note, (self.clock)() + REMEMBERED_FOR)),
            None => self.names.pop(&name),
        };
        self.sweep();
    }

    pub(crate) fn find(&self, name: &Name) -> Option<&Note> {
        let (note, deadline) = self.names.peek(name)?;
        ((self.clock)() <= *deadline).then_some(note)
    }

    pub(crate) fn take(&mut self, name: &Name) -> Option<Note> {
        let (note, deadline) = self.names.pop(name)?;
        ((self.clock)() <= deadline).then_some(note)
    }

    pub(crate) fn notes(&self) -> impl Iterator<Item = &Note> {
        self.names.iter().filter_map(|(name, _)| self.find(name))
    }

    /// Forgets the names that are too old or too many. Returns whether any name is left.
    pub(crate) fn sweep(&mut self) -> bool {
        while let Some((oldest, _)) = self.names.peek_lru()
            && (self.names.len() > self.len_max || self.find(oldest).is_none())
        {
            self.names.pop_lru();
        }
        !self.names.is_empty()
    }
}

/// The file that last had a name.
#[derive(Debug, Clone)]
pub(crate) struct FormerFile {
    /// The file's last view entry at that name.
    pub(crate) shown: VisibleEntry,
    pub(crate) start: SaveStart,
    /// The last commit that changed the mode, the owner or an extended attribute.
    attributes_set: Option<Dot>,
    /// The other versions of the file, which were shown as conflict copies.
    copies: Vec<Dot>,
}

impl FormerFile {
    /// Describes a file that leaves its name now. The versions in `own` are no conflict copies.
    pub(crate) fn new(
        shown: &VisibleEntry,
        start: SaveStart,
        record: Option<&Record>,
        own: &[VersionRef],
    ) -> Self {
        let changed = record.and_then(|record| record.fields.last_change());
        let siblings = |record| intent::sibling_dots(record, own);
        Self {
            shown: shown.clone(),
            start,
            attributes_set: changed.map(|stamp| stamp.dot()),
            copies: record.into_iter().flat_map(siblings).collect(),
        }
    }

    /// Returns whether renaming the file `id` to the name saves this file. `existed` says whether it existed when this one left.
    pub(crate) fn is_saved_by(&self, id: FileId, new: SaveCandidate<'_>, existed: bool) -> bool {
        // A backup that returns to its name is the file itself.
        id != self.shown.id() && new.saves_after(&self.shown.name, self.start, existed)
    }

    /// Returns the changes that give the file a name again. `at_backup` has its versions at a backup's name, if any.
    pub(crate) fn plan_return(
        &self,
        parent: FileId,
        name: &EntryName,
        at_backup: &[VersionRef],
    ) -> Vec<RecordChange> {
        let id = self.shown.id();
        let versions = &self.shown.versions;
        // Content dots come first: if the file must be revived, the content's commit provides the record.
        let mut base = Vec::from_iter(versions.iter().map(|version| version.content));
        base.extend(versions.iter().map(|version| version.location));
        base.extend(self.attributes_set);
        base.push(PENDING_DOT);
        base.extend(at_backup.iter().map(|version| version.location));
        let mut changes = vec![RecordChange::Move {
            id,
            base,
            parent,
            name: name.clone(),
            prev: None,
        }];

        // A mark holds for one location. Without a new one, a copy would merge with the saved text.
        for &content in &self.copies {
            changes.push(RecordChange::MarkCopy {
                id,
                content,
                location: PENDING_DOT,
            });
        }
        changes
    }
}

/// A name that a program has vacated through a mount.
#[derive(Debug, Clone)]
pub(crate) struct VacatedName {
    pub(crate) file: FormerFile,
    /// The rename destination, or `None` if the file was unlinked.
    pub(crate) moved: Option<(InodeNumber, EntryName)>,
    pub(crate) len: u64,
    pub(crate) attr: InodeAttr,
    /// The files that were created later have greater inode numbers than this.
    pub(crate) last_ino: InodeNumber,
}

/// A name that a client without a mount has vacated.
#[derive(Debug, Clone)]
pub(crate) struct VacatedPath {
    pub(crate) file: FormerFile,
    pub(crate) tenure: Option<Tenure>,
    /// The name of the token. Only the same one continues the tenure.
    pub(crate) author: String,
    /// The directory and the name of the backup, or `None` if the file was deleted.
    pub(crate) moved: Option<(Vec<FileId>, EntryName)>,
    /// The heads at that moment, which have seen the files that existed then.
    pub(crate) heads: Arc<Vec<HeadInfo>>,
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    #[test]
    fn names_are_forgotten_by_number_and_by_age() {
        let mut recent = RecentNames::new(2, || NOW.get());
        for name in ["a", "b", "a", "c"] {
            recent.note(name, Some(name));
        }
        assert!(recent.notes().eq(&["c", "a"]));

        NOW.set(REMEMBERED_FOR);
        assert_eq!(recent.take(&"a"), Some("a"));
        assert!(recent.sweep());

        NOW.set(REMEMBERED_FOR + Duration::from_millis(1));
        assert_eq!(recent.find(&"c"), None);
        assert!(!recent.sweep());
    }
}
