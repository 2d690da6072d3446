//! Applies changes to a state. See [`crate::record::change`].
//!
//! Invariant: after a change, the visible parts of the file and of every ancestor directory are
//! asserted instead of derived. The change of a temporary file leaves the directories derived, so a
//! deleted directory goes again with that file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cellfs_base::format::MergeRules;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};

use crate::record::change::{MetadataUpdate, PENDING_DOT, RecordChange};
use crate::record::draft::{DotResolver, StateDraft};
use crate::record::fill::orphan_location;
use crate::record::model::{
    DerivedParts, FileKind, FileLocation, FileMetadata, FileVersion, LwwRegister, NO_BLOB, Record,
    TypedBlob,
};
use crate::record::state::RecordState;
use crate::record::temporary::is_temporary;
use crate::record::tenure::TENURE_XATTR;
use crate::record::{RecordResult, RecordStore, commit};

/// How many commits a search for a directory that has just gone examines.
const RECENT_COMMITS_MAX: usize = 64;

/// Applies the `changes` of commit `stamp` and returns the new state.
///
/// # Errors
/// Fails if a state cannot be read or written.
pub fn apply(
    src: RecordStore<'_>,
    dots: &dyn DotResolver,
    state: &RecordState,
    stamp: Stamp,
    changes: &[RecordChange],
) -> RecordResult<RecordState> {
    let mut applier = ChangeApplier {
        draft: StateDraft::new(src, dots, *state, Some(stamp.dot()))?,
        stamp,
        touched: BTreeSet::from([FileId::ROOT]),
        dropped: BTreeMap::new(),
        former_dots: BTreeMap::new(),
        unlinked: BTreeMap::new(),
        nameless: BTreeMap::new(),
        recreated: BTreeMap::new(),
    };
    for change in changes {
        applier.apply_change(change)?;
    }
    applier.remove_nameless()?;
    applier.restore_nonempty_directories()?;
    applier.draft.derive_parts()?;
    applier.draft.finish()
}

struct ChangeApplier<'a> {
    draft: StateDraft<'a>,
    stamp: Stamp,
    /// Files already asserted.
    touched: BTreeSet<FileId>,
    /// Previous records of dropped directories.
    dropped: BTreeMap<FileId, Record>,
    /// The dots of parts before re-assertion. Later changes in the batch may still use the old
    /// dots.
    former_dots: BTreeMap<FileId, FormerDots>,
    /// Location dots of dropped hard links, per target file. The next unlink refers to such a link,
    /// even if the primary location comes from the same commit and shares the dot.
    unlinked: BTreeMap<FileId, Vec<Dot>>,
    /// Files left without a name at some point in the batch, with the versions seen by the author.
    /// A later change may add a new name.
    nameless: BTreeMap<FileId, BTreeSet<Dot>>,
    /// The attributes that files had before an earlier commit removed them.
    recreated: BTreeMap<FileId, FileMetadata>,
}

#[derive(Default)]
struct FormerDots {
    content: Vec<Dot>,
    location: Vec<Dot>,
    /// Whether versions were marked as conflict copies at the re-asserted location.
    marked: bool,
}

/// Returns whether a change that lists `dot` means a part of its own commit. `former` has the dots
/// of that part before re-assertion.
fn is_own_dot(dot: Dot, former: &[Dot]) -> bool {
    dot == PENDING_DOT || former.contains(&dot)
}

/// Returns the directory that a change of the file makes permanent.
fn parent_to_assert(record: &Record) -> Option<FileId> {
    let place = record.name_entry()?;
    (!is_temporary(record.kind()?, &place.name)).then_some(place.parent)
}

impl ChangeApplier<'_> {
    fn apply_change(&mut self, change: &RecordChange) -> RecordResult<()> {
        match change {
            RecordChange::Create {
                id,
                parent,
                name,
                kind,
                blob,
            } => self.create(*id, *parent, name, (*kind, *blob)),
            RecordChange::Write {
                id,
                base,
                kind,
                blob,
            } => self.write(*id, base, (*kind, *blob)),
            RecordChange::Move {
                id,
                base,
                parent,
                name,
                prev,
            } => self.move_to(*id, base, *parent, name, prev.clone()),
            RecordChange::Drop {
                id,
                content,
                location,
            } => self.drop_parts(*id, content, location),
            RecordChange::Unlink {
                id,
                content,
                location,
            } => self.unlink(*id, content, location),
            RecordChange::MarkCopy {
                id,
                content,
                location,
            } => self.mark_copy(*id, *content, *location),
            RecordChange::Field { id, field } => self.set_field(*id, field.clone()),
            RecordChange::Ref { name, base, to } => {
                let stamp = self.stamp;
                self.draft.refs_mut()?.set(name, base, stamp, *to);
                Ok(())
            }
        }
    }

    fn is_replaced(&self, stamp: Stamp, base: &[Dot]) -> bool {
        stamp == self.stamp || base.contains(&stamp.dot())
    }

    /// Returns the dots that the versions of a file had before re-assertion.
    fn former_content_dots(&self, id: FileId) -> &[Dot] {
        self.former_dots
            .get(&id)
            .map_or(&[], |former| &former.content)
    }

    /// Returns the dots that the locations of a file had before re-assertion.
    fn former_location_dots(&self, id: FileId) -> &[Dot] {
        self.former_dots
            .get(&id)
            .map_or(&[], |former| &former.location)
    }

    /// Returns the dot of the commit if a change means a part of the commit by `dot`.
    fn resolve(&self, dot: Dot, former: &[Dot]) -> Dot {
        let is_own = is_own_dot(dot, former);
        if is_own { self.stamp.dot() } else { dot }
    }

    fn new_version(&self, content: TypedBlob, mut over: Vec<Dot>) -> FileVersion {
        let own = self.stamp.dot();
        over.retain(|d| *d != PENDING_DOT && *d != own);
        over.sort_unstable();
        over.dedup();
        FileVersion {
            replaces: over,
            ..FileVersion::new(self.stamp, content)
        }
    }

    fn new_location(&self, parent: FileId, name: &EntryName) -> FileLocation {
        FileLocation {
            stamp: self.stamp,
            parent,
            name: name.clone(),
            prev: None,
        }
    }

    fn create(
        &mut self,
        id: FileId,
        parent: FileId,
        name: &EntryName,
        new: TypedBlob,
    ) -> RecordResult<()> {
        self.prepare_directory(parent, is_temporary(new.0, name))?;
        let mut record = self.draft.record_or_new(id)?;
        record.content.retain(|c| c.stamp != self.stamp);
        record.location.retain(|l| l.stamp != self.stamp);
        record.content.push(self.new_version(new, Vec::new()));
        record.location.push(self.new_location(parent, name));
        record.mark_tenure(self.stamp, None);
        record.derived = DerivedParts::default();
        self.draft.set(id, Some(record))
    }

    fn write(&mut self, id: FileId, base: &[Dot], new: TypedBlob) -> RecordResult<()> {
        self.revive_file(id, base, None)?;
        self.assert_with_ancestors(id)?;
        let mut record = self.draft.record_or_new(id)?;
        // A rename writes merged content as a version, which must keep the time of the merge.
        if let Some(value) = record.merged_mtime(new.1)
            && record
                .fields
                .mtime
                .is_none_or(|set| set.stamp != self.stamp)
        {
            let stamp = self.stamp;
            record.fields.mtime = Some(LwwRegister { stamp, value });
        }

        let mut over = base.to_vec();
        let own = record.content.iter().find(|c| c.stamp == self.stamp);
        over.extend(own.iter().flat_map(|c| &c.replaces));
        // Preserve conflict-copy marks made earlier in the batch: the name is still taken.
        let marks = own.map(|c| c.copy_at.clone()).unwrap_or_default();
        record.content.retain(|c| !self.is_replaced(c.stamp, base));
        let mut content = self.new_version(new, over);
        content.copy_at = marks;
        record.content.push(content);
        record.derived.content.clear();
        self.former_dots.entry(id).or_default().content.clear();
        // A re-asserted version, scheduled for removal with the last name, shares the dot of the
        // new version.
        if let Some(ended) = self.nameless.get_mut(&id) {
            ended.remove(&self.stamp.dot());
        }
        self.draft.set(id, Some(record))
    }

    fn move_to(
        &mut self,
        id: FileId,
        base: &[Dot],
        parent: FileId,
        name: &EntryName,
        prev: Option<(FileId, EntryName)>,
    ) -> RecordResult<()> {
        if prev.is_none() && self.draft.record_at(self.stamp.dot(), id)?.is_none() {
            self.recall_fields(id, base)?;
        }
        self.revive_file(id, base, Some((parent, name)))?;
        self.assert_with_ancestors(id)?;
        let mut record = self.draft.record_or_new(id)?;
        if record.kind() == Some(FileKind::Dir) {
            self.assert_fallbacks()?;
            record = self.draft.record_or_new(id)?;
        }
        let is_temporary = record.kind().is_some_and(|kind| is_temporary(kind, name));
        self.prepare_directory(parent, is_temporary)?;
        record.location.retain(|l| !self.is_replaced(l.stamp, base));
        let location = self.new_location(parent, name);
        record.location.push(FileLocation { prev, ..location });
        record.mark_tenure(self.stamp, None);
        record.derived.location = None;
        let former = self.former_dots.entry(id).or_default();
        former.location.clear();
        // The re-asserted location shares the dot of the new location. Marks on the old location
        // must not carry over.
        if std::mem::take(&mut former.marked) {
            let own = self.stamp.dot();
            for c in &mut record.content {
                c.copy_at.retain(|d| *d != own);
            }
        }
        self.draft.set(id, Some(record))
    }

    fn drop_parts(&mut self, id: FileId, content: &[Dot], location: &[Dot]) -> RecordResult<()> {
        let Some(before) = self.draft.record(id)? else {
            return Ok(());
        };
        if let Some(parent) = parent_to_assert(&before) {
            self.assert_with_ancestors(parent)?;
        }

        let is_dir = before.kind() == Some(FileKind::Dir);
        if is_dir {
            self.assert_fallbacks()?;
        }
        if let Some(file) = before.kind().and_then(FileKind::link_target) {
            let places = before.location_dot();
            self.unlinked.entry(file).or_default().extend(places);
        }

        let mut record = self.draft.record_or_new(id)?;
        let old = record.clone();
        // Drop parts written earlier in the batch only if the change refers to the parts.
        let is_named = |at: Stamp, dots: &[Dot], former: &[Dot]| {
            dots.contains(&at.dot())
                || (at == self.stamp && dots.iter().any(|d| is_own_dot(*d, former)))
        };
        let former_content = self.former_content_dots(id);
        let former_location = self.former_location_dots(id);
        record
            .content
            .retain(|c| !is_named(c.stamp, content, former_content));
        record
            .location
            .retain(|l| !is_named(l.stamp, location, former_location));
        if !record.content.is_empty() {
            // A concurrent version survives and keeps the location.
            record.location = old.location;
        } else if !location.is_empty() && self.is_elsewhere(&record, is_dir, location)? {
            // A concurrent move keeps the file alive.
            record.content = old.content;
        } else {
            record.location.clear();
            record.derived = DerivedParts::default();
            if is_dir {
                self.dropped.entry(id).or_insert(before);
            }
        }
        let dead = !record.is_asserted() && record.derived == DerivedParts::default();
        self.draft.set(id, (!dead).then_some(record))
    }

    /// Returns whether a record has a location that outlives the deletion of its locations `deleted`. A file's
    /// location that only repeats a deleted name does not, because no new version has come with it.
    fn is_elsewhere(
        &mut self,
        record: &Record,
        is_dir: bool,
        deleted: &[Dot],
    ) -> RecordResult<bool> {
        let mut remaining = Vec::from_iter(&record.location);
        for dot in deleted.iter().filter(|dot| **dot != PENDING_DOT) {
            if !is_dir
                && remaining.iter().any(|place| place.prev.is_none())
                && let Some(then) = self.draft.record_at(*dot, record.id)?
                && let Some(gone) = then.location.iter().find(|place| place.stamp.dot() == *dot)
            {
                remaining.retain(|place| {
                    place.prev.is_some() || (place.parent, &place.name) != (gone.parent, &gone.name)
                });
            }
        }
        Ok(!remaining.is_empty())
    }

    /// Removes a name of a hard-linked file: the primary location, or a link dropped by an earlier
    /// change.
    ///
    /// The versions remain for the surviving names, marked so the removed name is never revived.
    /// Removing the last name removes the versions.
    fn unlink(&mut self, id: FileId, content: &[Dot], location: &[Dot]) -> RecordResult<()> {
        if self.draft.record(id)?.is_none() {
            return Ok(());
        }
        self.assert_with_ancestors(id)?;
        let mut record = self.draft.record_or_new(id)?;
        let named = |dots: &[Dot], former: &[Dot]| -> BTreeSet<Dot> {
            let both = dots.iter().flat_map(|d| [*d, self.resolve(*d, former)]);
            both.filter(|d| *d != PENDING_DOT).collect()
        };
        let former_content = self.former_content_dots(id);
        let former_location = self.former_location_dots(id);
        let content = named(content, former_content);
        let location = named(location, former_location);
        for c in &mut record.content {
            if content.contains(&c.stamp.dot()) {
                let all = c.unlinked_from.iter().chain(&location).copied();
                c.unlinked_from = all.collect::<BTreeSet<Dot>>().into_iter().collect();
            }
        }

        // The name is either a link that the batch has dropped, or the primary location.
        let is_named = |dot: &Dot| location.contains(dot);
        if let Some(links) = self.unlinked.get_mut(&id)
            && let Some(at) = links.iter().position(is_named)
        {
            links.remove(at);
        } else {
            record.location.retain(|l| !is_named(&l.stamp.dot()));
        }
        record.derived.location = None;
        if record.location.is_empty() && self.draft.links(id)?.is_empty() {
            self.nameless.entry(id).or_default().extend(content);
        }
        self.draft.set(id, Some(record))
    }

    /// Removes the seen versions of files still without a name.
    fn remove_nameless(&mut self) -> RecordResult<()> {
        for (id, content) in std::mem::take(&mut self.nameless) {
            let Some(mut record) = self.draft.record(id)? else {
                continue;
            };
            if !record.location.is_empty() || !self.draft.links(id)?.is_empty() {
                continue;
            }
            record.content.retain(|c| !content.contains(&c.stamp.dot()));
            let lives = !record.content.is_empty();
            self.draft.set(id, lives.then_some(record))?;
        }
        Ok(())
    }

    fn mark_copy(&mut self, id: FileId, content: Dot, location: Dot) -> RecordResult<()> {
        let Some(record) = self.draft.record(id)? else {
            return Ok(());
        };
        if record.content.is_empty() || record.location.is_empty() {
            self.assert_with_ancestors(id)?;
        }
        let former_content = self.former_content_dots(id);
        let former_location = self.former_location_dots(id);
        let content = self.resolve(content, former_content);
        let intended = location == PENDING_DOT;
        let location = self.resolve(location, former_location);
        if location == self.stamp.dot() {
            self.former_dots.entry(id).or_default().marked = !intended;
        }
        let mut record = self.draft.record_or_new(id)?;
        if let Some(c) = record.content.iter_mut().find(|c| c.stamp.dot() == content) {
            c.mark_copy_at(location);
        }
        self.draft.set(id, Some(record))
    }

    fn set_field(&mut self, id: FileId, field: MetadataUpdate) -> RecordResult<()> {
        let mut record = match self.draft.record(id)? {
            Some(r) => r,
            None if id == FileId::ROOT => Record::new(id),
            None => return Ok(()),
        };
        if let MetadataUpdate::SetXattr { name, value } = &field
            && name.starts_with(TENURE_XATTR)
        {
            // A change that copies all attributes of another record passes no tenure on.
            match value {
                _ if name != TENURE_XATTR => {}
                Some(_) => record.mark_tenure(self.stamp, value.clone()),
                None => record.mark_interruption(self.stamp),
            }
            return self.draft.set(id, Some(record));
        }
        let before = match field {
            MetadataUpdate::SetMtime(_) => None,
            _ => self
                .draft
                .record_at(self.stamp.dot(), id)?
                .map(|r| r.fields),
        };
        let before = before.or_else(|| self.recreated.get(&id).cloned());
        // A file that came by git has no mode of its own, and shows the default.
        let keeps_default = field == MetadataUpdate::SetMode(0o644)
            && record.kind().map(FileKind::posix_kind) == Some(FileKind::File)
            && before.as_ref().is_some_and(|fields| fields.mode.is_none());
        if keeps_default {
            record.fields.mode = None;
        } else {
            record
                .fields
                .assign(field, self.stamp, &before.unwrap_or_default());
        }
        self.draft.set(id, Some(record))
    }

    /// Notes the attributes that a removed file had in the latest of the commits `base`.
    fn recall_fields(&mut self, id: FileId, base: &[Dot]) -> RecordResult<()> {
        let mut all = Vec::new();
        for dot in base.iter().filter(|dot| **dot != PENDING_DOT) {
            all.extend(self.draft.record_at(*dot, id)?.map(|r| r.fields));
        }
        let latest = all.into_iter().max_by_key(FileMetadata::last_change);
        self.recreated.extend(latest.map(|fields| (id, fields)));
        Ok(())
    }

    /// Makes sure that a directory is there for a new entry. The directory may have gone with its
    /// last temporary file, after a program had placed the entry.
    fn prepare_directory(&mut self, dir: FileId, is_temporary: bool) -> RecordResult<()> {
        if !self.touched.contains(&dir)
            && !self.dropped.contains_key(&dir)
            && self.draft.record(dir)?.is_none()
            && let Some(then) = self.find_recent_commit_with(dir)?
        {
            self.revive_directories(dir, then, is_temporary)?;
        }
        if is_temporary {
            return Ok(());
        }
        self.assert_with_ancestors(dir)
    }

    /// Searches the author's previous commit and its nearest ancestors for a file.
    fn find_recent_commit_with(&self, id: FileId) -> RecordResult<Option<Dot>> {
        let src = self.draft.src;
        let previous = Dot {
            branch: self.stamp.branch,
            seq: self.stamp.seq.saturating_sub(1),
        };
        let mut queue = VecDeque::from_iter(self.draft.dots.record_commit(previous)?);
        for _ in 0..RECENT_COMMITS_MAX {
            let Some(next) = queue.pop_front() else {
                break;
            };
            let found = commit::decode(src.objs, &next)?;
            if found.state.name_entry(src, id)?.is_some() {
                return Ok(Some(found.head.stamp.dot()));
            }
            queue.extend(found.frontier);
        }
        Ok(None)
    }

    /// Turns the derived parts of a file and of every ancestor into asserted parts.
    fn assert_with_ancestors(&mut self, id: FileId) -> RecordResult<()> {
        let mut next = Some(id);
        while let Some(id) = next {
            if !self.touched.insert(id) {
                return Ok(());
            }
            let Some(mut record) = self.draft.record(id)? else {
                return Ok(());
            };
            next = parent_to_assert(&record);
            if record.derived == DerivedParts::default() {
                continue;
            }
            let asserts = record.location.is_empty();
            let derived_dot = record.derived.location.as_ref().map(|l| l.stamp.dot());
            let tenure = record.tenure();
            if record.location.is_empty()
                && let Some(l) = record.derived.location.take()
            {
                let former = self.former_dots.entry(id).or_default();
                former.location.push(l.stamp.dot());
                record.location.push(self.new_location(l.parent, &l.name));
                if self.draft.dots.rules() >= MergeRules::V4 {
                    record.mark_tenure(self.stamp, tenure.map(|tenure| tenure.0.to_vec()));
                }
            }
            let own = self.stamp.dot();
            let mut derived_versions = std::mem::take(&mut record.derived.content);
            if !record.content.is_empty() && !derived_versions.is_empty() {
                // Drop the unlinked versions. The remaining versions keep the current visible
                // names.
                let stays_copy =
                    |c: &FileVersion| derived_dot.is_some_and(|l| c.copy_at.contains(&l));
                for c in derived_versions.iter_mut().filter(|c| stays_copy(c)) {
                    c.copy_at.push(own);
                    c.copy_at.sort_unstable();
                    self.former_dots.entry(id).or_default().marked = true;
                }
                record.content = derived_versions;
            } else if let Some(c) = derived_versions.pop() {
                let former = self.former_dots.entry(id).or_default();
                former.content.push(c.stamp.dot());
                let over = match c.kind {
                    FileKind::Dir => Vec::new(),
                    _ => vec![c.stamp.dot()],
                };
                record
                    .content
                    .push(self.new_version((c.kind, c.blob), over));
            }
            let is_placed = asserts && record.kind() == Some(FileKind::Dir);
            self.draft.set(id, Some(record))?;
            if is_placed {
                self.assert_fallbacks()?;
            }
        }
        Ok(())
    }

    /// Asserts the current location of every directory displaced by cycle breaking. Otherwise a
    /// change to the hierarchy could dissolve the cycle and move unrelated directories.
    fn assert_fallbacks(&mut self) -> RecordResult<()> {
        for id in std::mem::take(&mut self.draft.displaced) {
            self.assert_with_ancestors(id)?;
            let Some(mut record) = self.draft.record(id)? else {
                continue;
            };
            if let Some(l) = record.derived.location.take() {
                let former = self.former_dots.entry(id).or_default();
                let replaced = record.location.iter().map(|l| l.stamp.dot());
                former.location.extend(replaced);
                record.location = vec![self.new_location(l.parent, &l.name)];
                self.draft.set(id, Some(record))?;
            }
        }
        Ok(())
    }

    /// Restores the location and content of a deleted file from the commits in `base`. A file that is
    /// being moved returns at its `destination`, so the directory that it has left stays removed.
    fn revive_file(
        &mut self,
        id: FileId,
        base: &[Dot],
        destination: Option<(FileId, &EntryName)>,
    ) -> RecordResult<()> {
        let record = self.draft.record(id)?;
        if id == FileId::ROOT || record.as_ref().is_some_and(|r| r.name_entry().is_some()) {
            return Ok(());
        }
        // A file with hard links is still alive, and the batch may yet link a nameless file.
        let may_have = self.nameless.contains_key(&id);
        if record.is_some() && (may_have || !self.draft.links(id)?.is_empty()) {
            return Ok(());
        }

        let mut record = record.unwrap_or_else(|| Record::new(id));
        for dot in base {
            let Some(then) = self.draft.record_at(*dot, id)? else {
                continue;
            };
            if let (Some(l), Some(c)) = (then.visible_location(), then.visible_versions().first()) {
                let (parent, name) = destination.unwrap_or((l.parent, &l.name));
                if parent == l.parent {
                    self.revive_directories(parent, *dot, is_temporary(c.kind, name))?;
                } else {
                    self.prepare_directory(parent, is_temporary(c.kind, name))?;
                }
                let over = vec![c.stamp.dot()];
                record.content = vec![self.new_version((c.kind, c.blob), over)];
                record.location = vec![self.new_location(parent, name)];
                let former = self.former_dots.entry(id).or_default();
                former.content.push(c.stamp.dot());
                former.location.push(l.stamp.dot());
                return self.draft.set(id, Some(record));
            }
        }
        // No known commit has the file. Unless this commit has placed it, use a conflict name in the root.
        if !record.location.iter().any(|l| l.stamp == self.stamp) {
            record.location = vec![orphan_location(id, self.stamp, None)];
        }
        self.draft.set(id, Some(record))
    }

    /// Brings back a directory and its ancestors from the commit `then`. For a temporary file, their
    /// parts are only derived.
    fn revive_directories(
        &mut self,
        dir: FileId,
        then: Dot,
        is_temporary: bool,
    ) -> RecordResult<()> {
        let mut next = dir;
        while next != FileId::ROOT {
            if self.draft.name_entry(next)?.is_some() {
                return Ok(());
            }
            let mut record = Record::new(next);
            let was = self.draft.record_at(then, next)?;
            let location = match was.as_ref().and_then(Record::visible_location) {
                Some(l) => self.new_location(l.parent, &l.name),
                None => orphan_location(next, self.stamp, None),
            };
            let parent = location.parent;
            let version = FileVersion::new(self.stamp, (FileKind::Dir, NO_BLOB));
            record.fields = was.map(|was| was.fields).unwrap_or_default();
            if is_temporary {
                record.derived.content = vec![version];
                record.derived.location = Some(Box::new(location));
            } else {
                record.content = vec![version];
                record.location = vec![location];
            }
            // An earlier change may have found no record to assert.
            self.touched.remove(&next);
            self.draft.set(next, Some(record))?;
            next = parent;
        }
        Ok(())
    }

    /// Restores dropped directories with visible children.
    fn restore_nonempty_directories(&mut self) -> RecordResult<()> {
        let mut again = true;
        while again {
            again = false;
            for (id, before) in std::mem::take(&mut self.dropped) {
                if self.draft.record(id)?.is_some() {
                    continue;
                }
                if self.draft.children(id)?.is_empty() {
                    self.dropped.insert(id, before);
                } else {
                    self.draft.set(id, Some(before))?;
                    again = true;
                }
            }
        }
        Ok(())
    }
}
