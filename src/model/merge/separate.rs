//! Separates two documents that the rule "moved and edited" joined into one file.
//!
//! One node renames `scan.pdf` to `lease.pdf` while another node writes the next document to `scan.pdf`. The join puts
//! the new content at the new name. This module plans the ordinary changes that give each document its own name again;
//! the join itself is unchanged.
//!
//! Invariant: a plan keeps every version that the state shows, and two nodes that commit the same
//! plan produce equal content at equal names. Pure except for reading objects. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_base::stamp::{Dot, Stamp};

use crate::merge::intent;
use crate::merge::intent::{EntryTarget, IntentContext, TypedBlob};
use crate::merge::similarity::WriteMethod;
use crate::merge::visible;
use crate::merge::visible::VisibleEntry;
use crate::record::RecordResult;
use crate::record::change::{MetadataUpdate, RecordChange};
use crate::record::commit::RecordCommit;
use crate::record::model::{
    FileKind, FileLocation, FileMetadata, FileVersion, LwwRegister, Record,
};
use crate::record::state::RecordState;

/// How many earlier versions are searched for the version that a previous plan separated.
const EARLIER_VERSIONS_MAX: usize = 64;

/// What a plan needs from the volume.
pub trait SeparationContext {
    /// Returns the record commit that a dot names.
    ///
    /// # Errors
    /// If the history cannot be read.
    fn find_commit(&mut self, dot: Dot) -> RecordResult<Option<RecordCommit>>;

    /// Returns whether `new` is an edit of `old`, or `None` if this node lacks the content.
    fn is_edit(&mut self, old: TypedBlob, new: TypedBlob, method: WriteMethod) -> Option<bool>;

    /// Returns an unused file id.
    fn mint_id(&mut self) -> FileId;
}

/// A write and a move of one file, whose authors did not know of each other.
struct MoveWriteRace<'a> {
    record: &'a Record,
    written: &'a FileVersion,
    moved: &'a FileLocation,
    /// The file in the state of the move's commit.
    at_move: Record,
    /// The place at which the writer expects the written content.
    writer_place: FileLocation,
    /// A state that has the directories above `writer_place`.
    writer_state: RecordState,
}

/// Collects the changes of one commit that separates documents.
#[derive(Debug)]
pub struct SeparationPlan<'a, C> {
    at: IntentContext<'a>,
    context: C,
    restored_dirs: BTreeSet<FileId>,
    changes: Vec<RecordChange>,
}

/// Returns the pairs of a version and a move that different branches made.
pub fn writes_and_moves(record: &Record) -> impl Iterator<Item = (&FileVersion, &FileLocation)> {
    // Versions that a driver merged are one document, and so are all names of a hard link.
    let is_separable = record.derived.text.is_none() && record.derived.links == 0;
    record
        .content
        .iter()
        .filter(move |c| is_separable && c.kind.posix_kind() == FileKind::File)
        .filter(|c| !c.replaces.is_empty() && c.copy_at.is_empty())
        .flat_map(|c| record.location.iter().map(move |l| (c, l)))
        .filter(|(c, l)| l.prev.is_some() && l.stamp.branch != c.stamp.branch)
}

impl<'a, C: SeparationContext> SeparationPlan<'a, C> {
    /// Starts an empty plan on a state.
    pub fn new(at: IntentContext<'a>, context: C) -> Self {
        Self {
            at,
            context,
            restored_dirs: BTreeSet::new(),
            changes: Vec::new(),
        }
    }

    /// Returns the planned changes.
    pub fn into_changes(self) -> Vec<RecordChange> {
        self.changes
    }

    /// Examines a pair from [`writes_and_moves`]. Returns whether the plan changes the file.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn add_joined(
        &mut self,
        record: &Record,
        written: &FileVersion,
        moved: &FileLocation,
    ) -> RecordResult<bool> {
        if self.has_seen(written.stamp, moved.stamp)?
            || self.has_seen(moved.stamp, written.stamp)?
        {
            return Ok(false);
        }

        // The writer may have moved the file after the write.
        let mut last_act = written.stamp;
        for location in &record.location {
            if self.has_seen(location.stamp, written.stamp)? {
                last_act = last_act.max(location.stamp);
            }
        }

        let at_write = self.record_at(last_act.dot(), record.id)?;
        let at_move = self.record_at(moved.stamp.dot(), record.id)?;
        let (Some((writer_state, at_write)), Some((_, at_move))) = (at_write, at_move) else {
            return Ok(false);
        };
        let (Some(writer_place), Some(old)) =
            (at_write.visible_location().cloned(), content_of(&at_move))
        else {
            return Ok(false);
        };
        if self.is_same_place(&writer_place, moved)? {
            return Ok(false);
        }

        // Recreating a file asserts the file's place again, so the place survives the move.
        let method = if writer_place.prev.is_none() && record.location.contains(&writer_place) {
            WriteMethod::Recreated
        } else {
            WriteMethod::Overwritten
        };
        let hides_move = method == WriteMethod::Recreated && writer_place.stamp > moved.stamp;
        let race = MoveWriteRace {
            record,
            written,
            moved,
            at_move,
            writer_place,
            writer_state,
        };
        let new = (written.kind, written.blob);
        match self.context.is_edit(old, new, method) {
            Some(false) => self.separate(&race, old)?,
            // An editor's save is no rename, and must not undo a rename.
            Some(true) if hides_move => self.repeat_move(&race),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Examines the version `dot`, which this node wrote over `opened`. A move that arrived while
    /// the file was open precedes the write in the history, although the writer never saw the move.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn add_local_write(&mut self, opened: &VisibleEntry, dot: Dot) -> RecordResult<()> {
        let record = self.at.record(opened.id())?;
        let (Some(record), Some(parent)) = (&record, opened.parents.first()) else {
            return Ok(());
        };
        let is_unseen =
            |l: &FileLocation| l.name != opened.name || !opened.parents.contains(&l.parent);
        let pair = writes_and_moves(record).find(|(c, l)| c.stamp.dot() == dot && is_unseen(l));
        let Some((written, moved)) = pair.filter(|_| record.location.len() == 1) else {
            return Ok(());
        };
        let Some((_, at_move)) = self.record_at(moved.stamp.dot(), record.id)? else {
            return Ok(());
        };
        let Some(old) = content_of(&at_move) else {
            return Ok(());
        };
        let new = (written.kind, written.blob);
        let mut differs =
            |old| self.context.is_edit(old, new, WriteMethod::Overwritten) == Some(false);
        // A database that stays open drifts away from the moved version in small steps, and stays one document. A
        // second version means that an earlier plan has restored the moved version.
        let is_replaced = record.content.len() > 1 || differs((opened.kind, opened.blob));
        if !is_replaced || !differs(old) {
            return Ok(());
        }

        let placed = opened.versions.first().map_or(dot, |v| v.location);
        let placing = self.context.find_commit(placed)?;
        let writer_state = placing.map_or(*self.at.state, |c| c.state);
        let writer_place = FileLocation {
            stamp: written.stamp,
            parent: *parent,
            name: opened.name.clone(),
            prev: None,
        };
        let race = MoveWriteRace {
            record,
            written,
            moved,
            at_move,
            writer_place,
            writer_state,
        };
        self.separate(&race, old)
    }

    /// Gives the written content a separate file, and restores the `old` content of the moved file.
    fn separate(&mut self, race: &MoveWriteRace<'_>, old: TypedBlob) -> RecordResult<()> {
        self.place_written(race)?;
        let id = race.record.id;
        let base = vec![race.written.stamp.dot()];
        self.changes.push(match race.record.content.len() {
            1 => RecordChange::write(id, base, old),
            _ => RecordChange::drop_versions(id, base),
        });
        if race.record.location.contains(&race.writer_place) {
            self.repeat_move(race);
        }

        // The attributes that the writer set belong to the new document.
        let now = &race.record.fields;
        let then = &race.at_move.fields;
        let by_writer = |stamp: Stamp| stamp.branch == race.written.stamp.branch;
        let restored = FileMetadata {
            mode: now.mode.filter(|f| by_writer(f.stamp)).and(then.mode),
            mtime: now.mtime.filter(|f| by_writer(f.stamp)).and(then.mtime),
            uid: now.uid.filter(|f| by_writer(f.stamp)).and(then.uid),
            gid: now.gid.filter(|f| by_writer(f.stamp)).and(then.gid),
            ..FileMetadata::default()
        };
        self.set_fields(id, &restored);
        Ok(())
    }

    fn place_written(&mut self, race: &MoveWriteRace<'_>) -> RecordResult<()> {
        let IntentContext { src, state } = self.at;
        let FileLocation { parent, name, .. } = &race.writer_place;
        self.restore_directories(*parent, &race.writer_state)?;
        let dirs = visible::unified_dir_ids(src, state, *parent)?;
        let content = (race.written.kind, race.written.blob);
        let mut id = self.context.mint_id();
        let target = EntryTarget { dirs: &dirs, name };
        match visible::lookup(src, state, &dirs, name)? {
            Some(there) if self.is_separated_earlier(&there, race)? => {
                self.changes
                    .extend(intent::write(self.at, &there, content, id)?);
                id = there.id();
            }
            _ => self.changes.extend(intent::create(target, id, content)),
        }
        if let Some((_, at_write)) = self.record_at(race.written.stamp.dot(), race.record.id)? {
            self.set_fields(id, &at_write.fields);
        }
        Ok(())
    }

    /// Returns whether `there` holds a version that the writer wrote and has replaced since.
    fn is_separated_earlier(
        &mut self,
        there: &VisibleEntry,
        race: &MoveWriteRace<'_>,
    ) -> RecordResult<bool> {
        if there.id() == race.record.id || race.record.content.len() == 1 {
            return Ok(false);
        }
        let mut version = race.written.clone();
        for _ in 0..EARLIER_VERSIONS_MAX {
            if (version.kind, version.blob) == (there.kind, there.blob) {
                return Ok(true);
            }
            let Some(dot) = version.replaces.last().copied() else {
                break;
            };
            let then = self.record_at(dot, race.record.id)?;
            match then.and_then(|(_, r)| r.content.into_iter().find(|c| c.stamp.dot() == dot)) {
                Some(earlier) => version = earlier,
                None => break,
            }
        }
        Ok(false)
    }

    /// Brings back the writer's directories, which the author of the move may have removed.
    fn restore_directories(&mut self, mut id: FileId, from: &RecordState) -> RecordResult<()> {
        let mut missing = Vec::new();
        while id != FileId::ROOT
            && self.at.state.name_entry(self.at.src, id)?.is_none()
            && self.restored_dirs.insert(id)
            && let Some(dir) = from.record(self.at.src, id)?
            && let (Some(place), Some(content)) = (dir.name_entry(), content_of(&dir))
        {
            id = place.parent;
            missing.push((dir, place, content));
        }
        for (dir, place, content) in missing.into_iter().rev() {
            let target = EntryTarget {
                dirs: &[place.parent],
                name: &place.name,
            };
            self.changes.extend(intent::create(target, dir.id, content));
            self.set_fields(dir.id, &dir.fields);
        }
        Ok(())
    }

    fn repeat_move(&mut self, race: &MoveWriteRace<'_>) {
        self.changes.push(RecordChange::Move {
            id: race.record.id,
            base: vec![race.moved.stamp.dot(), race.writer_place.stamp.dot()],
            parent: race.moved.parent,
            name: race.moved.name.clone(),
            prev: race.moved.prev.clone(),
        });
    }

    fn set_fields(&mut self, id: FileId, fields: &FileMetadata) {
        let plain = [
            fields.mode.map(|f| MetadataUpdate::SetMode(f.value)),
            fields.mtime.map(|f| MetadataUpdate::SetMtime(f.value)),
            fields.uid.map(|f| MetadataUpdate::SetUid(f.value)),
            fields.gid.map(|f| MetadataUpdate::SetGid(f.value)),
        ];
        let xattrs = fields
            .xattrs
            .clone()
            .into_iter()
            .map(|(name, LwwRegister { value, .. })| MetadataUpdate::SetXattr { name, value });
        let all = plain.into_iter().flatten().chain(xattrs);
        self.changes
            .extend(all.map(|field| RecordChange::Field { id, field }));
    }

    fn is_same_place(&self, a: &FileLocation, b: &FileLocation) -> RecordResult<bool> {
        Ok(a.name == b.name
            && visible::unified_dir_ids(self.at.src, self.at.state, a.parent)?.contains(&b.parent))
    }

    fn has_seen(&mut self, commit: Stamp, other: Stamp) -> RecordResult<bool> {
        // A commit is later than all its ancestors. Comparing the stamps saves the walk to an old commit.
        if commit < other {
            return Ok(false);
        }
        let found = self.context.find_commit(commit.dot())?;
        Ok(found.is_some_and(|c| c.head.has_seen(other.dot())))
    }

    fn record_at(&mut self, dot: Dot, id: FileId) -> RecordResult<Option<(RecordState, Record)>> {
        let Some(RecordCommit { state, .. }) = self.context.find_commit(dot)? else {
            return Ok(None);
        };
        Ok(state.record(self.at.src, id)?.map(|record| (state, record)))
    }
}

fn content_of(record: &Record) -> Option<TypedBlob> {
    record.visible_versions().first().map(|c| (c.kind, c.blob))
}
