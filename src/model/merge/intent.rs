//! Translates user operations on visible entries into record changes (merge rule 11).
//!
//! The changes produce the listing the user expects. An operation covers every version behind the
//! entry, including identical and text-merged versions. After a name is removed, the name's
//! conflict copies remain copies, so no different content appears under the name. Conflict copies
//! next to a written file are never merged into the new content later.

mod hard_links;

pub use crate::record::model::TypedBlob;
pub use hard_links::{assert_primary_name, link};

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;

use crate::merge::visible;
use crate::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use crate::record::change::{MetadataUpdate, PENDING_DOT, RecordChange};
use crate::record::model::{FileKind, FileVersion, Record};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore};

/// The state seen by the user, with the store holding the state.
#[derive(Clone, Copy, Debug)]
pub struct IntentContext<'a> {
    /// The record store.
    pub src: RecordStore<'a>,
    /// The state seen by the user.
    pub state: &'a RecordState,
}

impl IntentContext<'_> {
    /// Reads the record of a file, if the state has one.
    pub fn record(self, id: FileId) -> RecordResult<Option<Record>> {
        self.state.record(self.src, id)
    }

    /// Lists the visible entries of the directory with the ids `dirs`.
    pub fn list(self, dirs: &[FileId]) -> RecordResult<Vec<VisibleEntry>> {
        visible::list(self.src, self.state, dirs)
    }

    /// Yields the entries `tops` of the directory `above` with their paths, the last one first. All that is below a
    /// directory follows it, if `enters` accepts the directory.
    pub fn walk(
        self,
        above: &VolumePath,
        tops: Vec<VisibleEntry>,
        enters: impl Fn(&VisibleEntry) -> bool,
    ) -> impl Iterator<Item = RecordResult<(VolumePath, VisibleEntry)>> {
        let mut stack = Vec::from_iter(tops.into_iter().map(|top| (above.join(&top.name), top)));
        std::iter::from_fn(move || {
            let (path, entry) = stack.pop()?;
            if entry.kind == FileKind::Dir && enters(&entry) {
                match self.list(&entry.dirs) {
                    Ok(below) => stack.extend(below.into_iter().map(|e| (path.join(&e.name), e))),
                    Err(error) => return Some(Err(error)),
                }
            }
            Some(Ok((path, entry)))
        })
    }

    /// Returns the ids of the directory that `names` lead to from the root. A missing directory has none.
    pub fn directory_ids(self, names: &[EntryName]) -> RecordResult<Vec<FileId>> {
        Ok(match self.lookup_path(names)? {
            Some(entry) => entry.dirs,
            None if names.is_empty() => vec![FileId::ROOT],
            None => Vec::new(),
        })
    }

    /// Returns the path at which a record is located, unless the record has no place.
    pub fn path_of(self, mut id: FileId) -> RecordResult<Option<VolumePath>> {
        let mut names = Vec::new();
        let mut visited = BTreeSet::new();
        while id != FileId::ROOT {
            let place = self.state.name_entry(self.src, id)?;
            let Some(place) = place.filter(|_| visited.insert(id)) else {
                return Ok(None);
            };
            names.push(place.name);
            id = place.parent;
        }
        names.reverse();
        Ok(Some(VolumePath::from_names(&names)))
    }

    /// Returns the entry that `names` lead to from the root. The root itself has no entry.
    pub fn lookup_path(self, names: &[EntryName]) -> RecordResult<Option<VisibleEntry>> {
        let mut found: Option<VisibleEntry> = None;
        for name in names {
            let dirs = found.map_or_else(|| vec![FileId::ROOT], |above| above.dirs);
            found = visible::lookup(self.src, self.state, &dirs, name)?;
            if found.is_none() {
                break;
            }
        }
        Ok(found)
    }
}

/// The destination of a create, link or rename.
#[derive(Clone, Copy, Debug)]
pub struct EntryTarget<'a> {
    /// The sorted ids of the unified directory.
    pub dirs: &'a [FileId],
    /// The name.
    pub name: &'a EntryName,
}

impl EntryTarget<'_> {
    fn dir(&self) -> FileId {
        self.dirs.first().copied().unwrap_or(FileId::ROOT)
    }
}

impl VisibleEntry {
    /// Returns the place of the entry as the destination of an operation.
    pub fn target(&self) -> EntryTarget<'_> {
        EntryTarget {
            dirs: &self.parents,
            name: &self.name,
        }
    }
}

/// Creates a file, link or directory at an unused name.
#[must_use]
pub fn create(target: EntryTarget<'_>, id: FileId, content: TypedBlob) -> Vec<RecordChange> {
    let (kind, blob) = content;
    vec![RecordChange::Create {
        id,
        parent: target.dir(),
        name: target.name.clone(),
        kind,
        blob,
    }]
}

/// Creates an independent file with the content and metadata of `entry`.
#[must_use]
pub fn create_from(target: EntryTarget<'_>, id: FileId, entry: &VisibleEntry) -> Vec<RecordChange> {
    let mut fields = attributes_of(entry);
    fields.push(MetadataUpdate::SetMtime(entry.mtime));
    let mut out = create(target, id, entry.content());
    let set = |field| RecordChange::Field { id, field };
    out.extend(fields.into_iter().map(set));
    out
}

/// Returns the updates copying the metadata of `entry`, except for the mtime.
#[must_use]
pub fn attributes_of(entry: &VisibleEntry) -> Vec<MetadataUpdate> {
    let mut fields = vec![MetadataUpdate::SetMode(entry.mode)];
    fields.extend(entry.uid.map(MetadataUpdate::SetUid));
    fields.extend(entry.gid.map(MetadataUpdate::SetGid));
    fields.extend(MetadataUpdate::diff_xattrs(&BTreeMap::new(), &entry.xattrs));
    fields
}

/// Writes new content to `entry`. Unchanged content yields no changes. `fresh_id` is used if the
/// write needs a new file.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    content: TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    if content == entry.content() {
        return Ok(Vec::new());
    }
    write_always(ctx, entry, content, fresh_id)
}

/// Like [`write()`], but creates a version even for unchanged content, so later operations can
/// refer to the new version.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_always(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    content: TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    if !entry.link_records.is_empty() {
        return hard_links::write_link(ctx, entry, content);
    }
    let primary = match primary_version(ctx, entry)? {
        Some(primary) if !needs_new_file(ctx, entry)? => primary,
        _ => return write_as_new_file(ctx, entry, content, fresh_id),
    };
    let mut out = drop_versions(ctx, &entry.versions, Some(primary.id))?;
    out.push(write_versions(primary.id, &entry.versions, content));
    let Some(record) = ctx.record(primary.id)? else {
        return Ok(out);
    };
    let mut location = primary.location;
    if entry.role != EntryRole::Main {
        // A different file holds the original name. Make the conflict name the file's real name.
        out.push(relocate(&record, entry.target(), None));
        location = PENDING_DOT;
    }
    out.extend(mark_sibling_copies(&record, &entry.versions, location));
    Ok(out)
}

/// Returns whether [`write()`] would turn `entry` into a new file.
///
/// True for a conflict copy in three cases: the copy is not the latest version of any file, a
/// sibling version holds the original name, or the sibling versions are text-merged and must stay
/// merged.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn needs_new_file(ctx: IntentContext<'_>, entry: &VisibleEntry) -> RecordResult<bool> {
    match (primary_version(ctx, entry)?, &entry.role) {
        (None, _) => Ok(true),
        (Some(_), EntryRole::Main) => Ok(false),
        (Some(k), EntryRole::Copy { .. }) => {
            let record = ctx.record(k.id)?;
            Ok(record.is_some_and(|r| !merged_siblings(&r, &entry.versions).is_empty()))
        }
    }
}

/// Replaces `entry` with a new file holding the given content.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_as_new_file(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    bytes: TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = drop_versions(ctx, &entry.versions, None)?;
    out.extend(create(entry.target(), fresh_id, bytes));
    Ok(out)
}

/// Re-asserts the location and content of `entry`, so the entry survives concurrent changes.
/// `fresh_id` is used if a new file is needed.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn reassert(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    let is_simple = entry.role == EntryRole::Main && !entry.has_other_names();
    let file = primary_version(ctx, entry)?.filter(|_| is_simple);
    let Some(record) = file.map_or(Ok(None), |f| ctx.record(f.id))? else {
        let mut out = delete(ctx, entry)?;
        out.extend(create_from(entry.target(), fresh_id, entry));
        return Ok(out);
    };
    let write = write_versions(record.id, &entry.versions, entry.content());
    let mut out = vec![relocate(&record, entry.target(), None), write];
    out.extend(mark_sibling_copies(&record, &entry.versions, PENDING_DOT));
    Ok(out)
}

/// Deletes `entry`. Conflict copies of the name remain copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete(ctx: IntentContext<'_>, entry: &VisibleEntry) -> RecordResult<Vec<RecordChange>> {
    delete_in_batch(ctx, entry, &[])
}

/// Like [`delete`], for a name that is known to have no conflict copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete_sole_entry(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
) -> RecordResult<Vec<RecordChange>> {
    remove_entry(ctx, entry, &[])
}

/// Like [`delete`], as part of a batch. `all` lists the versions deleted by the batch; such
/// versions are not preserved as copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete_in_batch(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    all: &[VersionRef],
) -> RecordResult<Vec<RecordChange>> {
    let mut out = remove_entry(ctx, entry, all)?;
    if entry.role == EntryRole::Main {
        out.extend(mark_remaining_copies(ctx, entry, None, all)?);
    }
    Ok(out)
}

/// Removes a directory or a name of a file, without regard to the conflict copies of the name.
fn remove_entry(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    all: &[VersionRef],
) -> RecordResult<Vec<RecordChange>> {
    if entry.dirs.is_empty() {
        return hard_links::remove_name(ctx, entry, all);
    }
    let mut out = Vec::new();
    for id in &entry.dirs {
        out.extend(ctx.record(*id)?.map(|r| drop_or_unlink(&r)));
    }
    Ok(out)
}

/// Moves `entry` to `target`, deleting the `replaced` entry. `fresh_id` is used if a new file is
/// needed.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn rename(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    target: EntryTarget<'_>,
    replaced: Option<&VisibleEntry>,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    if !entry.dirs.is_empty() {
        return rename_dir(ctx, entry, target, replaced);
    }
    if !entry.link_records.is_empty() {
        return hard_links::rename_link(ctx, entry, target, replaced);
    }

    // Replacing a hard-linked file removes only the name, not the versions.
    let (mut out, over) = match replaced {
        Some(r) if r.has_other_names() || !r.dirs.is_empty() => {
            (remove_entry(ctx, r, &[])?, &[][..])
        }
        Some(r) => (Vec::new(), &r.versions[..]),
        None => (Vec::new(), &[][..]),
    };
    let all: Vec<VersionRef> = entry.versions.iter().chain(over).copied().collect();
    let at_target = match replaced {
        Some(r) if !over.is_empty() => primary_version(ctx, r)?,
        _ => None,
    };
    match (primary_version(ctx, entry)?, at_target) {
        // Renaming a conflict copy over the original file writes the copy's content to the file.
        (_, Some(there)) if entry.versions.iter().any(|v| v.id == there.id) => {
            let id = there.id;
            out.extend(drop_versions(ctx, &all, Some(id))?);
            out.push(write_versions(id, &all, entry.content()));
            if let Some(record) = ctx.record(id)? {
                out.extend(mark_sibling_copies(&record, &all, there.location));
            }
        }
        (Some(primary), _) => {
            let id = primary.id;
            out.extend(drop_versions(ctx, &all, Some(id))?);
            if let Some(record) = ctx.record(id)? {
                // The target may show a sibling version of the file, deduplicated by equal content.
                out.extend(drop_file_versions(&record, &dots_of(over, id)));
                let prev = match (&entry.role, entry.parents.first()) {
                    (EntryRole::Main, Some(dir)) => Some((*dir, entry.name.clone())),
                    _ => record.name_entry().map(|p| (p.parent, p.name)),
                };
                out.push(relocate(&record, target, prev));
                out.extend(mark_sibling_copies(&record, &all, PENDING_DOT));
                let own = dots_of(&entry.versions, id);
                if entry.merged && own.len() > 1 {
                    // The new path may select a different merge driver, so write the merged content
                    // as a version.
                    out.push(write_versions(id, &all, entry.content()));
                }
            }
            if entry.role == EntryRole::Main {
                out.extend(mark_remaining_copies(ctx, entry, Some(id), over)?);
            }
        }
        // The entry is only an older version of a file and cannot move alone. Create a new file.
        (None, _) => {
            out.extend(drop_versions(ctx, &all, None)?);
            out.extend(create_from(target, fresh_id, entry));
        }
    }
    Ok(out)
}

fn rename_dir(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    target: EntryTarget<'_>,
    replaced: Option<&VisibleEntry>,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    for id in replaced.iter().flat_map(|r| &r.dirs) {
        if !entry.dirs.contains(id) {
            out.extend(ctx.record(*id)?.map(|r| drop_or_unlink(&r)));
        }
    }
    for id in &entry.dirs {
        out.extend(ctx.record(*id)?.map(|r| move_record(&r, target)));
    }
    out.extend(mark_remaining_copies(ctx, entry, None, &[])?);
    Ok(out)
}

/// Returns whether an entry is a regular file with one name, as both files of a save must be.
#[must_use]
pub fn is_plain_file(entry: &VisibleEntry) -> bool {
    entry.kind.posix_kind() == FileKind::File
        && entry.role == EntryRole::Main
        && !entry.has_other_names()
}

/// Writes new content over `seen`, the entry as the writer saw it. Every write through a mount ends
/// here, and so does an editor's save, after the [`delete`] of its temporary file.
///
/// If the state still shows the entry, the write replaces the entry, and competing versions remain
/// as conflict copies. If a remote version arrived meanwhile, the write replaces only the versions
/// seen and is merged with the rest. `fresh_id` is used if the write needs a new file.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_over(
    ctx: IntentContext<'_>,
    id: FileId,
    seen: &VisibleEntry,
    content: TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    let now = visible::lookup(ctx.src, ctx.state, &seen.parents, &seen.name)?;
    // Use the current entry: a commit in progress at the time of the write may have changed the
    // blob.
    if let Some(now) = now.filter(|n| n.versions == seen.versions) {
        return write_always(ctx, &now, content, fresh_id);
    }

    let dots = |id| seen.versions.iter().filter(move |v| v.id == id);
    let base = dots(id).map(|v| v.content).collect();
    let mut out = vec![RecordChange::write(id, base, content)];
    for id in files_of(&seen.versions).filter(|other| *other != id) {
        out.push(RecordChange::Drop {
            id,
            content: dots(id).map(|v| v.content).collect(),
            location: dots(id).map(|v| v.location).collect(),
        });
    }
    Ok(out)
}

/// Sets metadata on every file behind `entry`.
#[must_use]
pub fn set_fields(entry: &VisibleEntry, fields: &[MetadataUpdate]) -> Vec<RecordChange> {
    let each = files_of(&entry.versions).flat_map(|id| {
        let fields = fields.iter().cloned();
        fields.map(move |field| RecordChange::Field { id, field })
    });
    each.collect()
}

/// Returns whether changes create a file, as a write to a conflict copy may.
pub fn creates_file(changes: &[RecordChange]) -> bool {
    changes
        .iter()
        .any(|c| matches!(c, RecordChange::Create { .. }))
}

/// Selects the version identifying the file to keep when `entry` is written or moved.
///
/// For a main entry, returns the latest version. For a conflict copy, returns a file's latest
/// version, unless a sibling version of the file holds the original name.
fn primary_version(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
) -> RecordResult<Option<VersionRef>> {
    let EntryRole::Copy { of } = &entry.role else {
        return Ok(entry.versions.first().copied());
    };
    let Some(first) = entry.versions.iter().find(|v| v.is_latest).copied() else {
        return Ok(None);
    };
    let main = visible::lookup(ctx.src, ctx.state, &entry.parents, of)?;
    let is_main = main
        .is_some_and(|m| m.link_records.is_empty() && m.versions.iter().any(|v| v.id == first.id));
    Ok((!is_main).then_some(first))
}

/// Returns the files that have any of `versions`, in order.
pub fn files_of(versions: &[VersionRef]) -> impl Iterator<Item = FileId> {
    BTreeSet::from_iter(versions.iter().map(|v| v.id)).into_iter()
}

/// Returns the sorted dots of those `versions` that belong to the file `id`.
fn dots_of(versions: &[VersionRef], id: FileId) -> Vec<Dot> {
    let own = versions.iter().filter(|v| v.id == id);
    Vec::from_iter(BTreeSet::from_iter(own.map(|v| v.content)))
}

/// Writes `content` over those `versions` that belong to the file `id`.
pub fn write_versions(id: FileId, versions: &[VersionRef], content: TypedBlob) -> RecordChange {
    RecordChange::write(id, dots_of(versions, id), content)
}

/// Moves a record from its visible location.
fn move_record(record: &Record, to: EntryTarget<'_>) -> RecordChange {
    relocate(record, to, record.name_entry().map(|p| (p.parent, p.name)))
}

fn relocate(
    record: &Record,
    to: EntryTarget<'_>,
    prev: Option<(FileId, EntryName)>,
) -> RecordChange {
    let entry = record.location_dot();
    let all = record.location.iter().map(|l| l.stamp.dot()).chain(entry);
    RecordChange::Move {
        id: record.id,
        base: all.collect::<BTreeSet<Dot>>().into_iter().collect(),
        parent: to.dir(),
        name: to.name.clone(),
        prev,
    }
}

/// Drops `versions`, skipping the versions of the file `except`.
fn drop_versions(
    ctx: IntentContext<'_>,
    versions: &[VersionRef],
    except: Option<FileId>,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    for id in files_of(versions).filter(|id| Some(*id) != except) {
        if let Some(record) = ctx.record(id)? {
            let dots = dots_of(versions, id);
            out.extend(drop_file_versions(&record, &dots));
            // Mark the remaining versions as copies to prevent new merges. Exempt an existing merge
            // or else the latest unmarked version, the current or future holder of the original
            // name.
            let place = record.location_dot().unwrap_or(PENDING_DOT);
            let stays =
                |c: &&FileVersion| !dots.contains(&c.stamp.dot()) && !c.copy_at.contains(&place);
            let mut free = merged_siblings(&record, versions);
            if free.is_empty() {
                free.extend(record.content.iter().find(stays).map(|c| c.stamp.dot()));
            }
            let copies = sibling_dots(&record, versions).filter(|dot| !free.contains(dot));
            out.extend(copies.map(|dot| mark_copy(id, dot, place)));
        }
    }
    Ok(out)
}

/// Returns the file's text-merged versions, or nothing if the merge includes a version in
/// `acted_on`.
fn merged_siblings(record: &Record, acted_on: &[VersionRef]) -> Vec<Dot> {
    let acted_on = dots_of(acted_on, record.id);
    let merged = record.derived.text.as_ref().map(|t| t.versions.clone());
    merged
        .filter(|m| !m.iter().any(|d| acted_on.contains(d)))
        .unwrap_or_default()
}

/// Drops the versions `dots`, or the whole file if no version would remain.
fn drop_file_versions(record: &Record, dots: &[Dot]) -> Option<RecordChange> {
    if dots.is_empty() {
        return None;
    }
    let is_dropped = |c: &FileVersion| dots.contains(&c.stamp.dot());
    Some(if record.visible_versions().iter().all(is_dropped) {
        drop_or_unlink(record)
    } else {
        RecordChange::drop_versions(record.id, dots.to_vec())
    })
}

/// Deletes a file, or only unlinks the primary name if the file has hard links.
fn drop_or_unlink(record: &Record) -> RecordChange {
    if record.derived.links == 0 {
        return RecordChange::drop_all(record);
    }
    let content = record.version_dots();
    let location = record.location_dots();
    RecordChange::Unlink {
        id: record.id,
        content,
        location,
    }
}

/// Returns the dots of the file's versions outside `acted_on`.
pub fn sibling_dots(record: &Record, acted_on: &[VersionRef]) -> impl Iterator<Item = Dot> {
    let acted_on = dots_of(acted_on, record.id);
    let all = record.content.iter().map(|c| c.stamp.dot());
    all.filter(move |dot| !acted_on.contains(dot))
}

/// Marks the file's versions outside `acted_on` as permanent conflict copies.
fn mark_sibling_copies(record: &Record, acted_on: &[VersionRef], at: Dot) -> Vec<RecordChange> {
    let siblings = sibling_dots(record, acted_on);
    siblings.map(|dot| mark_copy(record.id, dot, at)).collect()
}

fn mark_copy(id: FileId, content: Dot, location: Dot) -> RecordChange {
    RecordChange::MarkCopy {
        id,
        content,
        location,
    }
}

fn writes(change: &RecordChange, file: FileId) -> bool {
    matches!(change, RecordChange::Write { id, .. } if *id == file)
}

/// Marks the conflict copies of a vacated name as permanent, skipping the file `except` and the
/// versions in `acted_on`.
fn mark_remaining_copies(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    except: Option<FileId>,
    acted_on: &[VersionRef],
) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    for other in visible::entries_for_name(ctx.src, ctx.state, &entry.parents, &entry.name)? {
        let is_acted_on = || other.versions.iter().all(|v| acted_on.contains(v));
        if other.role == EntryRole::Main || (other.link_records.is_empty() && is_acted_on()) {
            continue;
        }
        if !other.link_records.is_empty() {
            let names = other.link_records.iter().filter(|l| Some(l.id) != except);
            out.extend(names.map(|l| mark_copy(l.id, l.content, l.location)));
            continue;
        }
        let others = other.versions.iter().filter(|v| Some(v.id) != except);
        for v in others {
            let mut content = v.content;
            if other.merged && dots_of(&other.versions, v.id).len() > 1 {
                // Marking would undo the text merge, so first write the merged content as a
                // version.
                content = PENDING_DOT;
                if !out.iter().any(|c| writes(c, v.id)) {
                    out.push(write_versions(v.id, &other.versions, other.content()));
                }
            }
            out.push(mark_copy(v.id, content, v.location));
        }
    }
    Ok(out)
}
