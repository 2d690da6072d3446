//! Derives substitutes for missing parts of a record (merge rule 6).
//!
//! A file exists while a version or a location survives. A directory also exists while any child is
//! visible. A missing part comes from the commit of the latest surviving dot, never from a head:
//! checkpoint commits change the heads, but not the dots.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_base::stamp::Stamp;

use crate::record::RecordResult;
use crate::record::conflict;
use crate::record::draft::StateDraft;
use crate::record::model::{DerivedParts, FileKind, FileLocation, FileVersion, NO_BLOB, Record};
use crate::record::state::{link_list, read_list};

/// Iteration limit. A directory may need a second visit when a child moves.
const ROUNDS_MAX: usize = 1 << 20;

impl StateDraft<'_> {
    /// Derives the missing location or content of an asserted file.
    pub(crate) fn derive_missing_parts(&mut self, id: FileId) -> RecordResult<()> {
        let Some(mut record) = self.record(id)? else {
            return Ok(());
        };
        if !record.is_asserted() {
            return Ok(());
        }
        record.derived = DerivedParts {
            links: self.count_links(id)?,
            ..DerivedParts::default()
        };
        if record.location.is_empty() && record.derived.links == 0 {
            self.derive_location(&mut record)?;
        }
        if record.content.is_empty() {
            record.derived.content = self.derive_content(&record)?;
        }
        self.set(id, Some(record))
    }

    /// Gives a file without names the location of the latest version. Versions unlinked from every
    /// former name stay hidden.
    fn derive_location(&mut self, record: &mut Record) -> RecordResult<()> {
        let mut place: Option<FileLocation> = None;
        let mut left = Vec::new();
        for version in &record.content {
            match self.former_location(version, record.id)? {
                FormerLocation::Unlinked => {}
                FormerLocation::Unknown => left.push(version.clone()),
                FormerLocation::At(l) => {
                    let stays_copy = version.copy_at.contains(&l.stamp.dot());
                    let place = place.get_or_insert(FileLocation {
                        stamp: version.stamp,
                        prev: None,
                        ..l
                    });
                    let mut version = version.clone();
                    if stays_copy {
                        version.mark_copy_at(place.stamp.dot());
                    }
                    left.push(version);
                }
            }
        }

        let lost = |c: &FileVersion| orphan_location(record.id, c.stamp, None);
        let place = place.or_else(|| left.first().map(lost));
        record.derived.location = place.map(Box::new);
        if left.len() < record.content.len() {
            record.derived.content = left;
        }
        Ok(())
    }

    /// Returns a location the version had when written and has not been unlinked from.
    fn former_location(
        &mut self,
        version: &FileVersion,
        file: FileId,
    ) -> RecordResult<FormerLocation> {
        let Some(state) = self.state_at(version.stamp.dot())? else {
            return Ok(FormerLocation::Unknown);
        };
        let Some(then) = state.record(self.src, file)? else {
            return Ok(FormerLocation::Unknown);
        };
        // A cut point is later than the version, and lacks the names that were unlinked since.
        let is_shown = |v: &FileVersion| v.stamp == version.stamp;
        if !(version.unlinked_from.is_empty()
            || then.is_visible() && then.visible_versions().iter().any(is_shown))
            && self
                .dots
                .removals()?
                .is_some_and(|removals| removals.stand_in(version.stamp.dot()).is_some())
        {
            return Ok(FormerLocation::Unlinked);
        }

        let mut places = Vec::new();
        places.extend(then.visible_location().cloned());
        if then.derived.links > 0 {
            for link in read_list(self.src, &state, link_list(file))? {
                let link = state.record(self.src, link)?;
                places.extend(link.as_ref().and_then(Record::visible_location).cloned());
            }
        }
        if places.is_empty() {
            return Ok(FormerLocation::Unknown);
        }

        let stays = |l: &FileLocation| !version.unlinked_from.contains(&l.stamp.dot());
        Ok(places
            .into_iter()
            .find(stays)
            .map_or(FormerLocation::Unlinked, FormerLocation::At))
    }

    fn derive_content(&mut self, record: &Record) -> RecordResult<Vec<FileVersion>> {
        let Some(first) = record.location.first() else {
            return Ok(Vec::new());
        };
        let then = self.record_at(first.stamp.dot(), record.id)?;
        let version = then.as_ref().and_then(|r| r.visible_versions().first());
        Ok(version.map(without_marks).into_iter().collect())
    }

    /// Updates unasserted directories, keeping a directory only while non-empty.
    pub(crate) fn keep_for_children(&mut self, mut todo: BTreeSet<FileId>) -> RecordResult<()> {
        for _ in 0..ROUNDS_MAX {
            let Some(id) = todo.pop_first() else {
                return Ok(());
            };
            if id == FileId::ROOT {
                continue;
            }
            let old = self.record(id)?;
            if old.as_ref().is_some_and(Record::is_asserted) {
                continue;
            }
            let new = self.derive_from_children(id, old.as_ref())?;
            if new == old {
                continue;
            }
            for r in [&old, &new].into_iter().flatten() {
                todo.extend(r.name_entry().map(|p| p.parent));
            }
            self.set(id, new)?;
        }
        Ok(())
    }

    /// Returns the file among `ids` that was placed last, with the stamp of its location.
    pub(crate) fn latest_placed(&self, ids: &[FileId]) -> RecordResult<Option<(Stamp, FileId)>> {
        let mut latest = None;
        for id in ids {
            let record = self.record(*id)?;
            let shown = record.as_ref().and_then(Record::visible_location);
            latest = latest.max(shown.map(|l| (l.stamp, *id)));
        }
        Ok(latest)
    }

    /// Derives the record of a file kept alive only by hard links. The content dates from the most
    /// recently placed link, and the file has no primary location.
    fn derive_from_links(
        &mut self,
        id: FileId,
        old: Option<&Record>,
    ) -> RecordResult<Option<Record>> {
        let links = self.links(id)?;
        let Some((stamp, _)) = self.latest_placed(&links)? else {
            return Ok(None);
        };
        let Some(then) = self.record_at(stamp.dot(), id)? else {
            return Ok(None);
        };
        let mut record = Record::new(id);
        record.fields = old.map_or_else(|| then.fields.clone(), |r| r.fields.clone());
        let version = then.visible_versions().first();
        record.derived.content.extend(version.map(without_marks));
        record.derived.links = u32::try_from(links.len()).unwrap_or(u32::MAX);
        Ok(Some(record))
    }

    /// Returns the current hard links to a file.
    pub(crate) fn links(&self, id: FileId) -> RecordResult<Vec<FileId>> {
        self.children(link_list(id))
    }

    fn count_links(&self, id: FileId) -> RecordResult<u32> {
        // Recount for a file absent from the base, because links may have arrived before the file.
        if !self.relinked.contains(&link_list(id))
            && let Some(base) = self.base.record(self.src, id)?
        {
            return Ok(base.derived.links);
        }
        Ok(u32::try_from(self.links(id)?.len()).unwrap_or(u32::MAX))
    }

    /// Derives the record of a directory kept alive only by children. The location dates from the
    /// most recently placed child.
    fn derive_from_children(
        &mut self,
        id: FileId,
        old: Option<&Record>,
    ) -> RecordResult<Option<Record>> {
        let Some((stamp, _)) = self.latest_placed(&self.children(id)?)? else {
            return self.derive_from_links(id, old);
        };
        let then = self.record_at(stamp.dot(), id)?;
        let mut record = Record::new(id);
        let known = old.or(then.as_ref());
        record.fields = known.map(|r| r.fields.clone()).unwrap_or_default();
        record.derived.content = vec![FileVersion::new(stamp, (FileKind::Dir, NO_BLOB))];
        // The commit that revives a directory for a temporary file has no earlier state of it.
        let revived = old.filter(|_| self.own == Some(stamp.dot()));
        let was = then.as_ref().or(revived).and_then(Record::visible_location);
        let fell_back = self.fallbacks.contains_key(&id);
        record.derived.location = Some(Box::new(match was {
            Some(l) if !fell_back => FileLocation {
                stamp,
                prev: None,
                ..l.clone()
            },
            _ => orphan_location(id, stamp, was),
        }));
        Ok(Some(record))
    }
}

/// The location of a version at the time of writing.
enum FormerLocation {
    /// The version was unlinked from every name.
    Unlinked,
    /// A usable location.
    At(FileLocation),
    /// No local record has the location.
    Unknown,
}

/// Copies a past version without the location marks.
fn without_marks(was: &FileVersion) -> FileVersion {
    FileVersion {
        copy_at: Vec::new(),
        unlinked_from: Vec::new(),
        ..was.clone()
    }
}

/// Returns the last-resort location: a conflict name in the root directory.
pub(crate) fn orphan_location(
    id: FileId,
    stamp: Stamp,
    was: Option<&FileLocation>,
) -> FileLocation {
    FileLocation {
        stamp,
        parent: FileId::ROOT,
        name: conflict::orphan_name(id, was.map(|l| &l.name)),
        prev: None,
    }
}
