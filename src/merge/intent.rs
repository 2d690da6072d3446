//! Translates user operations on visible entries into record changes (merge rule 11).
//!
//! The changes produce the listing the user expects. An operation covers every version behind the
//! entry, including identical and text-merged versions. After a name is removed, the name's
//! conflict copies remain copies, so no different content appears under the name. Conflict copies
//! next to a written file are never merged into the new content later.

mod names;

pub use names::{keep_own, link};

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::stamp::Dot;
use crate::merge::shown::{self, Role, Shown, Version};
use crate::record::change::{Change, OWN, SetField};
use crate::record::model::{Content, Kind, Record};
use crate::record::state::State;
use crate::record::{Result, Source};

/// The state seen by the user, with the store holding the state.
#[derive(Clone, Copy, Debug)]
pub struct Sight<'a> {
    /// The record store.
    pub src: Source<'a>,
    /// The state seen by the user.
    pub state: &'a State,
}

/// The destination of a create, link or rename.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The sorted ids of the unified directory.
    pub dirs: &'a [FileId],
    /// The name.
    pub name: &'a EntryName,
}

impl Target<'_> {
    fn dir(&self) -> FileId {
        self.dirs.first().copied().unwrap_or(FileId::ROOT)
    }
}

/// A file type and a content blob.
pub type Bytes = (Kind, Oid);

/// Creates a file, link or directory at an unused name.
#[must_use]
pub fn create(target: Target<'_>, id: FileId, (kind, blob): Bytes) -> Vec<Change> {
    vec![Change::Born {
        id,
        parent: target.dir(),
        name: target.name.clone(),
        kind,
        blob,
    }]
}

/// Creates an independent file with the content and metadata of `entry`.
#[must_use]
pub fn create_from(target: Target<'_>, id: FileId, shown: &Shown) -> Vec<Change> {
    let mut fields = attributes_of(shown);
    fields.push(SetField::SetMtime(shown.mtime));
    let fields = fields.into_iter().map(|field| Change::Field { id, field });
    let born = create(target, id, (shown.kind, shown.blob));
    born.into_iter().chain(fields).collect()
}

/// Returns the updates copying the metadata of `entry`, except for the mtime.
#[must_use]
pub fn attributes_of(shown: &Shown) -> Vec<SetField> {
    let mut fields = vec![SetField::SetMode(shown.mode)];
    fields.extend(shown.uid.map(SetField::SetUid));
    fields.extend(shown.gid.map(SetField::SetGid));
    let xattrs = shown.xattrs.iter().map(|(name, value)| SetField::SetXattr {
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
    at: Sight<'_>,
    shown: &Shown,
    (kind, blob): Bytes,
    fresh: FileId,
) -> Result<Vec<Change>> {
    if (kind, blob) == (shown.kind, shown.blob) {
        return Ok(Vec::new());
    }
    write_anew(at, shown, (kind, blob), fresh)
}

/// Like [`write()`], but creates a version even for unchanged content, so later operations can
/// refer to the new version.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_anew(
    at: Sight<'_>,
    shown: &Shown,
    (kind, blob): Bytes,
    fresh: FileId,
) -> Result<Vec<Change>> {
    if !shown.link.is_empty() {
        return names::write_link(at, shown, (kind, blob));
    }
    let keeper = match keeper(at, shown)? {
        Some(keeper) if !goes_apart(at, shown)? => keeper,
        _ => return write_apart(at, shown, (kind, blob), fresh),
    };
    let mut out = end(at, &shown.versions, Some(keeper.id))?;
    out.push(Change::Write {
        id: keeper.id,
        base: dots_of(&shown.versions, keeper.id),
        kind,
        blob,
    });
    let record = at.state.record(at.src, keeper.id)?;
    let mut location = keeper.location;
    if let (Role::Copy { .. }, Some(record)) = (&shown.role, &record) {
        // A different file holds the original name. Make the conflict name the file's real name.
        out.push(relocate(record, place_of(shown), None));
        location = OWN;
    }
    out.extend(leave_beside(
        record.as_ref(),
        keeper.id,
        &shown.versions,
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
pub fn goes_apart(at: Sight<'_>, shown: &Shown) -> Result<bool> {
    match (keeper(at, shown)?, &shown.role) {
        (None, _) => Ok(true),
        (Some(_), Role::Main) => Ok(false),
        (Some(k), Role::Copy { .. }) => parts_merged(at, k.id, &shown.versions),
    }
}

/// Replaces `entry` with a new file holding the given content.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn write_apart(
    at: Sight<'_>,
    shown: &Shown,
    bytes: Bytes,
    fresh: FileId,
) -> Result<Vec<Change>> {
    let mut out = end(at, &shown.versions, None)?;
    out.extend(create(place_of(shown), fresh, bytes));
    Ok(out)
}

/// Re-asserts the location and content of `entry`, so the entry survives concurrent changes.
/// `fresh_id` is used if a new file is needed.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn assert(at: Sight<'_>, shown: &Shown, fresh: FileId) -> Result<Vec<Change>> {
    let file = match (keeper(at, shown)?, &shown.role) {
        (Some(keeper), Role::Main) if shown.link.is_empty() && shown.links == 0 => Some(keeper),
        _ => None,
    };
    let record = file.map_or(Ok(None), |f| at.state.record(at.src, f.id))?;
    let (Some(file), Some(record)) = (file, record) else {
        let mut out = delete(at, shown)?;
        out.extend(create_from(place_of(shown), fresh, shown));
        return Ok(out);
    };
    let write = Change::Write {
        id: file.id,
        base: dots_of(&shown.versions, file.id),
        kind: shown.kind,
        blob: shown.blob,
    };
    let mut out = vec![relocate(&record, place_of(shown), None), write];
    out.extend(leave_beside(Some(&record), file.id, &shown.versions, OWN));
    Ok(out)
}

/// Deletes `entry`. Conflict copies of the name remain copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete(at: Sight<'_>, shown: &Shown) -> Result<Vec<Change>> {
    delete_with(at, shown, &[])
}

/// Like [`delete`], as part of a batch. `all` lists the versions deleted by the batch; such
/// versions are not preserved as copies.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn delete_with(at: Sight<'_>, shown: &Shown, all: &[Version]) -> Result<Vec<Change>> {
    let mut out = Vec::new();
    for id in &shown.dirs {
        out.extend(at.state.record(at.src, *id)?.map(|r| end_whole(&r)));
    }
    if shown.dirs.is_empty() {
        out.extend(names::end_name(at, shown, all)?);
    }
    if shown.role == Role::Main {
        out.extend(leave_behind(at, shown, None, all)?);
    }
    Ok(out)
}

/// Moves `entry` to `target`, deleting the `replaced` entry. `fresh_id` is used if a new file is
/// needed.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn rename(
    at: Sight<'_>,
    shown: &Shown,
    target: Target<'_>,
    replaced: Option<&Shown>,
    fresh: FileId,
) -> Result<Vec<Change>> {
    if !shown.dirs.is_empty() {
        return rename_dir(at, shown, target, replaced);
    }
    if !shown.link.is_empty() {
        return names::rename_link(at, shown, target, replaced);
    }
    let over: &[Version] = replaced.map_or(&[], |r| &r.versions);
    let mut out = Vec::new();
    // Replacing a hard-linked file removes only the name, not the versions.
    let other_names = replaced.filter(|r| !r.link.is_empty() || r.links > 0);
    if let Some(r) = other_names {
        out.extend(names::end_name(at, r, &[])?);
    }
    for id in replaced.iter().flat_map(|r| &r.dirs) {
        out.extend(at.state.record(at.src, *id)?.map(|r| end_whole(&r)));
    }
    let over: &[Version] = match replaced {
        Some(r) if !r.dirs.is_empty() || other_names.is_some() => &[],
        _ => over,
    };
    let all: Vec<Version> = shown.versions.iter().chain(over).copied().collect();
    let at_target = match replaced {
        Some(r) if !over.is_empty() => keeper(at, r)?,
        _ => None,
    };
    match (keeper(at, shown)?, at_target) {
        // Renaming a conflict copy over the original file writes the copy's content to the file.
        (_, Some(there)) if shown.versions.iter().any(|v| v.id == there.id) => {
            let id = there.id;
            out.extend(end(at, &all, Some(id))?);
            out.push(Change::Write {
                id,
                base: dots_of(&all, id),
                kind: shown.kind,
                blob: shown.blob,
            });
            let record = at.state.record(at.src, id)?;
            out.extend(leave_beside(record.as_ref(), id, &all, there.location));
        }
        (Some(keeper), _) => {
            let id = keeper.id;
            out.extend(end(at, &all, Some(id))?);
            if let Some(record) = at.state.record(at.src, id)? {
                // The target may show a sibling version of the file, deduplicated by equal content.
                out.extend(end_some(&record, &dots_of(over, id)));
                let from = (shown.parents.first().copied(), &shown.name);
                let prev = match (&shown.role, from.0) {
                    (Role::Main, Some(dir)) => Some((dir, from.1.clone())),
                    _ => record.place().map(|p| (p.parent, p.name)),
                };
                out.push(relocate(&record, target, prev));
                out.extend(leave_beside(Some(&record), id, &all, OWN));
                let own = dots_of(&shown.versions, id);
                if shown.merged && own.len() > 1 {
                    // The new path may select a different merge driver, so write the merged content
                    // as a version.
                    out.push(Change::Write {
                        id,
                        base: dots_of(&all, id),
                        kind: shown.kind,
                        blob: shown.blob,
                    });
                }
            }
            if shown.role == Role::Main {
                out.extend(leave_behind(at, shown, Some(id), over)?);
            }
        }
        // The entry is only an older version of a file and cannot move alone. Create a new file.
        (None, _) => {
            out.extend(end(at, &all, None)?);
            out.extend(create_from(target, fresh, shown));
        }
    }
    Ok(out)
}

fn rename_dir(
    at: Sight<'_>,
    shown: &Shown,
    target: Target<'_>,
    replaced: Option<&Shown>,
) -> Result<Vec<Change>> {
    let mut out = Vec::new();
    for id in replaced.iter().flat_map(|r| &r.dirs) {
        if !shown.dirs.contains(id) {
            out.extend(at.state.record(at.src, *id)?.map(|r| end_whole(&r)));
        }
    }
    for id in &shown.dirs {
        let Some(record) = at.state.record(at.src, *id)? else {
            continue;
        };
        let prev = record.place().map(|p| (p.parent, p.name));
        out.push(relocate(&record, target, prev));
    }
    out.extend(leave_behind(at, shown, None, &[])?);
    Ok(out)
}

/// Handles an editor's save-by-rename: writes the content of `from` to `to` and deletes `from`. The
/// file at `to` keeps the same id.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn save_over(at: Sight<'_>, from: &Shown, to: &Shown, fresh: FileId) -> Result<Vec<Change>> {
    let mut out = write(at, to, (from.kind, from.blob), fresh)?;
    out.extend(delete_with(at, from, &to.versions)?);
    Ok(out)
}

/// Sets metadata on every file behind `entry`.
#[must_use]
pub fn set_fields(shown: &Shown, fields: &[SetField]) -> Vec<Change> {
    let ids: BTreeSet<FileId> = shown.versions.iter().map(|v| v.id).collect();
    let each = ids.into_iter().flat_map(|id| {
        let set = fields.iter().map(move |field| (id, field.clone()));
        set.map(|(id, field)| Change::Field { id, field })
    });
    each.collect()
}

fn place_of(shown: &Shown) -> Target<'_> {
    Target {
        dirs: &shown.parents,
        name: &shown.name,
    }
}

/// Selects the version identifying the file to keep when `entry` is written or moved.
///
/// For a main entry, returns the latest version. For a conflict copy, returns a file's latest
/// version, unless a sibling version of the file holds the original name.
fn keeper(at: Sight<'_>, shown: &Shown) -> Result<Option<Version>> {
    let Role::Copy { of } = &shown.role else {
        return Ok(shown.versions.first().copied());
    };
    let Some(first) = shown.versions.iter().find(|v| v.first).copied() else {
        return Ok(None);
    };
    let main = shown::lookup(at.src, at.state, &shown.parents, of)?;
    let is_main =
        main.is_some_and(|m| m.link.is_empty() && m.versions.iter().any(|v| v.id == first.id));
    Ok((!is_main).then_some(first))
}

fn dots_of(versions: &[Version], id: FileId) -> Vec<Dot> {
    let own = versions.iter().filter(|v| v.id == id);
    own.map(|v| v.content)
        .collect::<BTreeSet<Dot>>()
        .into_iter()
        .collect()
}

fn relocate(record: &Record, to: Target<'_>, prev: Option<(FileId, EntryName)>) -> Change {
    let shown = record.shown_location().map(|l| l.stamp.dot());
    let all = record.location.iter().map(|l| l.stamp.dot()).chain(shown);
    Change::Move {
        id: record.id,
        base: all.collect::<BTreeSet<Dot>>().into_iter().collect(),
        parent: to.dir(),
        name: to.name.clone(),
        prev,
    }
}

/// Drops `versions`, skipping the versions of the file `except`.
fn end(at: Sight<'_>, versions: &[Version], except: Option<FileId>) -> Result<Vec<Change>> {
    let ids: BTreeMap<FileId, ()> = versions.iter().map(|v| (v.id, ())).collect();
    let mut out = Vec::new();
    for id in ids.into_keys().filter(|id| Some(*id) != except) {
        if let Some(record) = at.state.record(at.src, id)? {
            let dots = dots_of(versions, id);
            out.extend(end_some(&record, &dots));
            // Mark the remaining versions as copies to prevent new merges. Exempt an existing merge
            // or else the latest unmarked version, the current or future holder of the original
            // name.
            let place = record.shown_location().map(|l| l.stamp.dot());
            let place = place.unwrap_or(OWN);
            let stays =
                |c: &&Content| !dots.contains(&c.stamp.dot()) && !c.copy_at.contains(&place);
            let mut free = merged_beside(&record, versions);
            if free.is_empty() {
                free.extend(record.content.iter().find(stays).map(|c| c.stamp.dot()));
            }
            let beside = leave_beside(Some(&record), id, versions, place).into_iter();
            out.extend(beside.filter(
                |c| !matches!(c, Change::MarkCopy { content, .. } if free.contains(content)),
            ));
        }
    }
    Ok(out)
}

/// Returns the file's text-merged versions, or nothing if the merge includes a version in
/// `acted_on`.
fn merged_beside(record: &Record, acted_on: &[Version]) -> Vec<Dot> {
    let acted_on = dots_of(acted_on, record.id);
    let merged = record.filled.text.as_ref().map(|t| t.versions.clone());
    merged
        .filter(|m| !m.iter().any(|d| acted_on.contains(d)))
        .unwrap_or_default()
}

/// Returns whether the file has a text merge not involving `acted_on`.
fn parts_merged(at: Sight<'_>, id: FileId, acted_on: &[Version]) -> Result<bool> {
    let record = at.state.record(at.src, id)?;
    Ok(record.is_some_and(|r| !merged_beside(&r, acted_on).is_empty()))
}

/// Drops the versions `dots`, or the whole file if no version would remain.
fn end_some(record: &Record, dots: &[Dot]) -> Option<Change> {
    if dots.is_empty() {
        return None;
    }
    let others = record
        .shown_content()
        .iter()
        .any(|c| !dots.contains(&c.stamp.dot()));
    if !others {
        return Some(end_whole(record));
    }
    Some(Change::Drop {
        id: record.id,
        content: dots.to_vec(),
        location: Vec::new(),
    })
}

/// Deletes a file, or only unlinks the primary name if the file has hard links.
fn end_whole(record: &Record) -> Change {
    let all = drop_all(record);
    match all {
        Change::Drop {
            id,
            content,
            location,
        } if record.filled.links > 0 => Change::Unlink {
            id,
            content,
            location,
        },
        other => other,
    }
}

fn drop_all(record: &Record) -> Change {
    let content = record.content.iter().chain(&record.filled.content);
    let location = record
        .location
        .iter()
        .chain(record.filled.location.as_deref());
    Change::Drop {
        id: record.id,
        content: content.map(|c| c.stamp.dot()).collect(),
        location: location.map(|l| l.stamp.dot()).collect(),
    }
}

/// Marks the file's versions outside `acted_on` as permanent conflict copies.
fn leave_beside(
    record: Option<&Record>,
    id: FileId,
    acted_on: &[Version],
    location: Dot,
) -> Vec<Change> {
    let acted_on = dots_of(acted_on, id);
    let others = record
        .into_iter()
        .flat_map(|r| &r.content)
        .map(|c| c.stamp.dot())
        .filter(|dot| !acted_on.contains(dot));
    let mark = |content| Change::MarkCopy {
        id,
        content,
        location,
    };
    others.map(mark).collect()
}

fn writes(change: &Change, file: FileId) -> bool {
    matches!(change, Change::Write { id, .. } if *id == file)
}

/// Marks the conflict copies of a vacated name as permanent, skipping the file `except` and the
/// versions in `acted_on`.
fn leave_behind(
    at: Sight<'_>,
    shown: &Shown,
    except: Option<FileId>,
    acted_on: &[Version],
) -> Result<Vec<Change>> {
    let mut out = Vec::new();
    for other in shown::group(at.src, at.state, &shown.parents, &shown.name)? {
        let is_acted_on = || other.versions.iter().all(|v| acted_on.contains(v));
        if other.role == Role::Main || (other.link.is_empty() && is_acted_on()) {
            continue;
        }
        if !other.link.is_empty() {
            let names = other.link.iter().filter(|l| Some(l.id) != except);
            out.extend(names.map(|l| Change::MarkCopy {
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
                content = OWN;
                if !out.iter().any(|c| writes(c, v.id)) {
                    out.push(Change::Write {
                        id: v.id,
                        base: dots_of(&other.versions, v.id),
                        kind: other.kind,
                        blob: other.blob,
                    });
                }
            }
            out.push(Change::MarkCopy {
                id: v.id,
                content,
                location: v.location,
            });
        }
    }
    Ok(out)
}
