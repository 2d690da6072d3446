//! Translates user operations on visible entries into record changes (merge rule 11).
//!
//! The changes produce the listing the user expects. An operation covers every version behind the
//! entry, including identical and text-merged versions. After a name is removed, the name's
//! conflict copies remain copies, so no different content appears under the name. Conflict copies
//! next to a written file are never merged into the new content later.

mod hard_links;

pub use hard_links::{assert_primary_name, link};

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::stamp::Dot;
use crate::model::merge::visible;
use crate::model::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use crate::model::record::change::{MetadataUpdate, PENDING_DOT, RecordChange};
use crate::model::record::model::{FileKind, FileVersion, Record};
use crate::model::record::state::RecordState;
use crate::model::record::{RecordResult, RecordStore};

/// The state seen by the user, with the store holding the state.
#[derive(Clone, Copy, Debug)]
pub struct IntentContext<'a> {
    /// The record store.
    pub src: RecordStore<'a>,
    /// The state seen by the user.
    pub state: &'a RecordState,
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

/// A file type and a content blob.
pub type TypedBlob = (FileKind, Oid);

/// Creates a file, link or directory at an unused name.
#[must_use]
pub fn create(target: EntryTarget<'_>, id: FileId, (kind, blob): TypedBlob) -> Vec<RecordChange> {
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
    let fields = fields
        .into_iter()
        .map(|field| RecordChange::Field { id, field });
    let born = create(target, id, (entry.kind, entry.blob));
    born.into_iter().chain(fields).collect()
}

/// Returns the updates copying the metadata of `entry`, except for the mtime.
#[must_use]
pub fn attributes_of(entry: &VisibleEntry) -> Vec<MetadataUpdate> {
    let mut fields = vec![MetadataUpdate::SetMode(entry.mode)];
    fields.extend(entry.uid.map(MetadataUpdate::SetUid));
    fields.extend(entry.gid.map(MetadataUpdate::SetGid));
    let xattrs = entry
        .xattrs
        .iter()
        .map(|(name, value)| MetadataUpdate::SetXattr {
            name: name.clone(),
            value: Some(value.clone()),
        });
    fields.extend(xattrs);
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
    (kind, blob): TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    if (kind, blob) == (entry.kind, entry.blob) {
        return Ok(Vec::new());
    }
    write_always(ctx, entry, (kind, blob), fresh_id)
}

/// Like [`write()`], but creates a version even for unchanged content, so later operations can
/// refer to the new version.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_always(
    ctx: IntentContext<'_>,
    entry: &VisibleEntry,
    (kind, blob): TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    if !entry.link_records.is_empty() {
        return hard_links::write_link(ctx, entry, (kind, blob));
    }
    let primary = match primary_version(ctx, entry)? {
        Some(primary) if !needs_new_file(ctx, entry)? => primary,
        _ => return write_as_new_file(ctx, entry, (kind, blob), fresh_id),
    };
    let mut out = drop_versions(ctx, &entry.versions, Some(primary.id))?;
    out.push(RecordChange::Write {
        id: primary.id,
        base: dots_of(&entry.versions, primary.id),
        kind,
        blob,
    });
    let record = ctx.state.record(ctx.src, primary.id)?;
    let mut location = primary.location;
    if let (EntryRole::Copy { .. }, Some(record)) = (&entry.role, &record) {
        // A different file holds the original name. Make the conflict name the file's real name.
        out.push(relocate(record, target_of(entry), None));
        location = PENDING_DOT;
    }
    out.extend(mark_sibling_copies(
        record.as_ref(),
        primary.id,
        &entry.versions,
        location,
    ));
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
        (Some(k), EntryRole::Copy { .. }) => has_merged_siblings(ctx, k.id, &entry.versions),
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
    out.extend(create(target_of(entry), fresh_id, bytes));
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
    let file = match (primary_version(ctx, entry)?, &entry.role) {
        (Some(primary), EntryRole::Main) if entry.link_records.is_empty() && entry.links == 0 => {
            Some(primary)
        }
        _ => None,
    };
    let record = file.map_or(Ok(None), |f| ctx.state.record(ctx.src, f.id))?;
    let (Some(file), Some(record)) = (file, record) else {
        let mut out = delete(ctx, entry)?;
        out.extend(create_from(target_of(entry), fresh_id, entry));
        return Ok(out);
    };
    let write = RecordChange::Write {
        id: file.id,
        base: dots_of(&entry.versions, file.id),
        kind: entry.kind,
        blob: entry.blob,
    };
    let mut out = vec![relocate(&record, target_of(entry), None), write];
    out.extend(mark_sibling_copies(
        Some(&record),
        file.id,
        &entry.versions,
        PENDING_DOT,
    ));
    Ok(out)
}

/// Deletes `entry`. Conflict copies of the name remain copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete(ctx: IntentContext<'_>, entry: &VisibleEntry) -> RecordResult<Vec<RecordChange>> {
    delete_in_batch(ctx, entry, &[])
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
    let mut out = Vec::new();
    for id in &entry.dirs {
        out.extend(ctx.state.record(ctx.src, *id)?.map(|r| drop_or_unlink(&r)));
    }
    if entry.dirs.is_empty() {
        out.extend(hard_links::remove_name(ctx, entry, all)?);
    }
    if entry.role == EntryRole::Main {
        out.extend(mark_remaining_copies(ctx, entry, None, all)?);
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
    let over: &[VersionRef] = replaced.map_or(&[], |r| &r.versions);
    let mut out = Vec::new();
    // Replacing a hard-linked file removes only the name, not the versions.
    let other_names = replaced.filter(|r| !r.link_records.is_empty() || r.links > 0);
    if let Some(r) = other_names {
        out.extend(hard_links::remove_name(ctx, r, &[])?);
    }
    for id in replaced.iter().flat_map(|r| &r.dirs) {
        out.extend(ctx.state.record(ctx.src, *id)?.map(|r| drop_or_unlink(&r)));
    }
    let over: &[VersionRef] = match replaced {
        Some(r) if !r.dirs.is_empty() || other_names.is_some() => &[],
        _ => over,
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
            out.push(RecordChange::Write {
                id,
                base: dots_of(&all, id),
                kind: entry.kind,
                blob: entry.blob,
            });
            let record = ctx.state.record(ctx.src, id)?;
            out.extend(mark_sibling_copies(
                record.as_ref(),
                id,
                &all,
                there.location,
            ));
        }
        (Some(primary), _) => {
            let id = primary.id;
            out.extend(drop_versions(ctx, &all, Some(id))?);
            if let Some(record) = ctx.state.record(ctx.src, id)? {
                // The target may show a sibling version of the file, deduplicated by equal content.
                out.extend(drop_file_versions(&record, &dots_of(over, id)));
                let from = (entry.parents.first().copied(), &entry.name);
                let prev = match (&entry.role, from.0) {
                    (EntryRole::Main, Some(dir)) => Some((dir, from.1.clone())),
                    _ => record.name_entry().map(|p| (p.parent, p.name)),
                };
                out.push(relocate(&record, target, prev));
                out.extend(mark_sibling_copies(Some(&record), id, &all, PENDING_DOT));
                let own = dots_of(&entry.versions, id);
                if entry.merged && own.len() > 1 {
                    // The new path may select a different merge driver, so write the merged content
                    // as a version.
                    out.push(RecordChange::Write {
                        id,
                        base: dots_of(&all, id),
                        kind: entry.kind,
                        blob: entry.blob,
                    });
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
            out.extend(ctx.state.record(ctx.src, *id)?.map(|r| drop_or_unlink(&r)));
        }
    }
    for id in &entry.dirs {
        let Some(record) = ctx.state.record(ctx.src, *id)? else {
            continue;
        };
        let prev = record.name_entry().map(|p| (p.parent, p.name));
        out.push(relocate(&record, target, prev));
    }
    out.extend(mark_remaining_copies(ctx, entry, None, &[])?);
    Ok(out)
}

/// Returns whether an entry is a regular file with one name, as both files of a save must be.
#[must_use]
pub fn is_plain_file(entry: &VisibleEntry) -> bool {
    entry.kind.posix_kind() == FileKind::File
        && entry.role == EntryRole::Main
        && entry.link_records.is_empty()
        && entry.links == 0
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
    (id, seen): (FileId, &VisibleEntry),
    (kind, blob): TypedBlob,
    fresh_id: FileId,
) -> RecordResult<Vec<RecordChange>> {
    let now = visible::lookup(ctx.src, ctx.state, &seen.parents, &seen.name)?;
    // Use the current entry: a commit in progress at the time of the write may have changed the
    // blob.
    if let Some(now) = now.filter(|n| n.versions == seen.versions) {
        return write_always(ctx, &now, (kind, blob), fresh_id);
    }
    let dots = |id| seen.versions.iter().filter(move |v| v.id == id);
    let base = dots(id).map(|v| v.content).collect();
    let mut out = vec![RecordChange::Write {
        id,
        base,
        kind,
        blob,
    }];
    let others: BTreeSet<FileId> = seen.versions.iter().map(|v| v.id).collect();
    for id in others.into_iter().filter(|other| *other != id) {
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
    let ids: BTreeSet<FileId> = entry.versions.iter().map(|v| v.id).collect();
    let each = ids.into_iter().flat_map(|id| {
        let set = fields.iter().map(move |field| (id, field.clone()));
        set.map(|(id, field)| RecordChange::Field { id, field })
    });
    each.collect()
}

fn target_of(entry: &VisibleEntry) -> EntryTarget<'_> {
    EntryTarget {
        dirs: &entry.parents,
        name: &entry.name,
    }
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

fn dots_of(versions: &[VersionRef], id: FileId) -> Vec<Dot> {
    let own = versions.iter().filter(|v| v.id == id);
    own.map(|v| v.content)
        .collect::<BTreeSet<Dot>>()
        .into_iter()
        .collect()
}

fn relocate(
    record: &Record,
    to: EntryTarget<'_>,
    prev: Option<(FileId, EntryName)>,
) -> RecordChange {
    let entry = record.visible_location().map(|l| l.stamp.dot());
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
    let ids: BTreeMap<FileId, ()> = versions.iter().map(|v| (v.id, ())).collect();
    let mut out = Vec::new();
    for id in ids.into_keys().filter(|id| Some(*id) != except) {
        if let Some(record) = ctx.state.record(ctx.src, id)? {
            let dots = dots_of(versions, id);
            out.extend(drop_file_versions(&record, &dots));
            // Mark the remaining versions as copies to prevent new merges. Exempt an existing merge
            // or else the latest unmarked version, the current or future holder of the original
            // name.
            let place = record.visible_location().map(|l| l.stamp.dot());
            let place = place.unwrap_or(PENDING_DOT);
            let stays =
                |c: &&FileVersion| !dots.contains(&c.stamp.dot()) && !c.copy_at.contains(&place);
            let mut free = merged_siblings(&record, versions);
            if free.is_empty() {
                free.extend(record.content.iter().find(stays).map(|c| c.stamp.dot()));
            }
            let beside = mark_sibling_copies(Some(&record), id, versions, place).into_iter();
            out.extend(beside.filter(
                |c| !matches!(c, RecordChange::MarkCopy { content, .. } if free.contains(content)),
            ));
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

/// Returns whether the file has a text merge not involving `acted_on`.
fn has_merged_siblings(
    ctx: IntentContext<'_>,
    id: FileId,
    acted_on: &[VersionRef],
) -> RecordResult<bool> {
    let record = ctx.state.record(ctx.src, id)?;
    Ok(record.is_some_and(|r| !merged_siblings(&r, acted_on).is_empty()))
}

/// Drops the versions `dots`, or the whole file if no version would remain.
fn drop_file_versions(record: &Record, dots: &[Dot]) -> Option<RecordChange> {
    if dots.is_empty() {
        return None;
    }
    let others = record
        .visible_versions()
        .iter()
        .any(|c| !dots.contains(&c.stamp.dot()));
    if !others {
        return Some(drop_or_unlink(record));
    }
    Some(RecordChange::Drop {
        id: record.id,
        content: dots.to_vec(),
        location: Vec::new(),
    })
}

/// Deletes a file, or only unlinks the primary name if the file has hard links.
fn drop_or_unlink(record: &Record) -> RecordChange {
    let all = drop_all(record);
    match all {
        RecordChange::Drop {
            id,
            content,
            location,
        } if record.derived.links > 0 => RecordChange::Unlink {
            id,
            content,
            location,
        },
        other => other,
    }
}

fn drop_all(record: &Record) -> RecordChange {
    let content = record.content.iter().chain(&record.derived.content);
    let location = record
        .location
        .iter()
        .chain(record.derived.location.as_deref());
    RecordChange::Drop {
        id: record.id,
        content: content.map(|c| c.stamp.dot()).collect(),
        location: location.map(|l| l.stamp.dot()).collect(),
    }
}

/// Marks the file's versions outside `acted_on` as permanent conflict copies.
fn mark_sibling_copies(
    record: Option<&Record>,
    id: FileId,
    acted_on: &[VersionRef],
    location: Dot,
) -> Vec<RecordChange> {
    let acted_on = dots_of(acted_on, id);
    let others = record
        .into_iter()
        .flat_map(|r| &r.content)
        .map(|c| c.stamp.dot())
        .filter(|dot| !acted_on.contains(dot));
    let mark = |content| RecordChange::MarkCopy {
        id,
        content,
        location,
    };
    others.map(mark).collect()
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
            out.extend(names.map(|l| RecordChange::MarkCopy {
                id: l.id,
                content: l.content,
                location: l.location,
            }));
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
                    out.push(RecordChange::Write {
                        id: v.id,
                        base: dots_of(&other.versions, v.id),
                        kind: other.kind,
                        blob: other.blob,
                    });
                }
            }
            out.push(RecordChange::MarkCopy {
                id: v.id,
                content,
                location: v.location,
            });
        }
    }
    Ok(out)
}
