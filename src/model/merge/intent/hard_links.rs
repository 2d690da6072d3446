//! Hard links (merge rule 14). A file has a primary name, and a link record per additional name.
//!
//! A write through any name changes the file. An unlink removes only the given name, and removing
//! the last name deletes the file.

use cellfs_base::id::FileId;
use cellfs_base::stamp::Dot;

use super::{
    EntryTarget, IntentContext, TypedBlob, create, create_from, dots_of, drop_or_unlink,
    drop_versions, files_of, mark_copy, mark_remaining_copies, mark_sibling_copies, move_record,
    primary_version, relocate, remove_entry, write_versions,
};
use crate::merge::visible;
use crate::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use crate::record::RecordResult;
use crate::record::change::{PENDING_DOT, RecordChange};
use crate::record::model::{FileKind, NO_BLOB, Record};

/// Creates a hard link with the id `fresh`. If the source is an older version shown as a conflict
/// copy, the source first becomes a new file with the id `own`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn link(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    target: EntryTarget<'_>,
    fresh: FileId,
    own: FileId,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    let file = match primary_version(ctx, visible)? {
        Some(primary) => {
            // Collapse concurrently created files with identical content into a single file.
            out.extend(drop_versions(ctx, &visible.versions, Some(primary.id))?);
            out.extend(assert_primary_name(ctx, visible, primary.id)?);
            primary.id
        }
        None => {
            out.extend(drop_versions(ctx, &visible.versions, None)?);
            out.extend(create_from(visible.target(), own, visible));
            own
        }
    };
    out.extend(create(target, fresh, (FileKind::Link(file), NO_BLOB)));
    Ok(out)
}

/// Asserts the derived location of a file before adding a hard link. Files with hard links get no
/// derived location, so the name would otherwise disappear.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn assert_primary_name(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    file: FileId,
) -> RecordResult<Option<RecordChange>> {
    let record = ctx.record(file)?;
    let record = record.filter(|r| visible.link_records.is_empty() && r.location.is_empty());
    Ok(record.map(|r| relocate(&r, visible.target(), None)))
}

/// Writes a file through a hard link.
pub(super) fn write_link(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    content: TypedBlob,
) -> RecordResult<Vec<RecordChange>> {
    let Some(file) = visible.versions.first() else {
        return Ok(Vec::new());
    };
    let mut out = vec![write_versions(file.id, &visible.versions, content)];
    if let Some(record) = ctx.record(file.id)? {
        let marks = mark_sibling_copies(&record, &visible.versions, file.location);
        out.extend(marks);
    }
    if let EntryRole::Copy { .. } = &visible.role {
        // A different file holds the original name. Make the conflict name the link's real name.
        for name in &visible.link_records {
            let record = ctx.record(name.id)?;
            out.extend(record.map(|r| relocate(&r, visible.target(), None)));
        }
    }
    Ok(out)
}

/// Removes a hard link. Applying the changes determines whether the link was the last name.
///
/// Conflict copies next to the last name survive unless listed in `all`: the name becomes the
/// file's primary location, and only the main version is dropped.
fn remove_link(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    all: &[VersionRef],
) -> RecordResult<Vec<RecordChange>> {
    let file = visible
        .versions
        .first()
        .map_or(Ok(None), |v| ctx.record(v.id))?;
    let mut out = Vec::new();
    let stay = match &file {
        Some(file) => copies_at_last_name(ctx, visible, file.id, all)?,
        None => Vec::new(),
    };
    if let (Some(file), false) = (&file, stay.is_empty()) {
        out.push(relocate(file, visible.target(), None));
        let main = dots_of(&visible.versions, file.id);
        out.push(RecordChange::drop_versions(file.id, main));
        out.extend(stay.iter().map(|v| mark_copy(v.id, v.content, PENDING_DOT)));
    }
    for name in &visible.link_records {
        let Some(record) = ctx.record(name.id)? else {
            continue;
        };
        let unlinked = file.as_ref().filter(|_| stay.is_empty());
        let location = Vec::from_iter(record.location_dot());
        let mut changes = unlinked.map_or_else(Vec::new, |file| {
            unlink_name(file, &visible.versions, location)
        });
        // The drop of the link record must directly precede the unlink on the target.
        let unlink = changes.pop();
        out.extend(changes);
        out.push(RecordChange::drop_all(&record));
        out.extend(unlink);
    }
    Ok(out)
}

/// Unlinks a name given by location dots, visible location first. Sibling versions survive as
/// conflict copies, even if the remaining names are removed concurrently.
fn unlink_name(file: &Record, versions: &[VersionRef], location: Vec<Dot>) -> Vec<RecordChange> {
    let content = dots_of(versions, file.id);
    let mut out = Vec::new();
    if let Some(visible) = location.first() {
        out.extend(mark_sibling_copies(file, versions, *visible));
    }
    out.push(RecordChange::Unlink {
        id: file.id,
        content,
        location,
    });
    out
}

/// Returns the versions visible as conflict copies next to the file's last name.
fn copies_at_last_name(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    file: FileId,
    all: &[VersionRef],
) -> RecordResult<Vec<VersionRef>> {
    if visible.role != EntryRole::Main || visible.links > 0 {
        return Ok(Vec::new());
    }
    let group = visible::entries_for_name(ctx.src, ctx.state, &visible.parents, &visible.name)?;
    let copies = group
        .into_iter()
        .filter(|s| s.role != EntryRole::Main && s.link_records.is_empty());
    let own = copies.flat_map(|s| s.versions);
    Ok(own.filter(|v| v.id == file && !all.contains(v)).collect())
}

/// Removes an entry. A file with further names loses only the entry's name.
pub(super) fn remove_name(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    all: &[VersionRef],
) -> RecordResult<Vec<RecordChange>> {
    if !visible.link_records.is_empty() {
        return remove_link(ctx, visible, all);
    }
    if visible.links == 0 {
        return drop_versions(ctx, &visible.versions, None);
    }
    if visible.role == EntryRole::Main {
        return unlink(ctx, &visible.versions);
    }

    // The file lost a name conflict, but hard links still need the latest version.
    let (latest, older): (Vec<VersionRef>, Vec<VersionRef>) =
        visible.versions.iter().partition(|v| v.is_latest);
    let mut out = unlink(ctx, &latest)?;
    let ended = |v: &VersionRef| latest.iter().any(|l| l.id == v.id);
    let older: Vec<VersionRef> = older.into_iter().filter(|v| !ended(v)).collect();
    out.extend(drop_versions(ctx, &older, None)?);
    Ok(out)
}

/// Moves a hard link.
pub(super) fn rename_link(
    ctx: IntentContext<'_>,
    visible: &VisibleEntry,
    target: EntryTarget<'_>,
    replaced: Option<&VisibleEntry>,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = replaced.map_or(Ok(Vec::new()), |r| remove_entry(ctx, r, &[]))?;
    // Concurrent links of one name are one entry, and a single record is enough at the new name.
    for (i, name) in visible.link_records.iter().enumerate() {
        out.extend(ctx.record(name.id)?.map(|record| match i {
            0 => move_record(&record, target),
            _ => drop_or_unlink(&record),
        }));
    }
    if visible.role == EntryRole::Main {
        let own = visible.link_records.first().map(|l| l.id);
        out.extend(mark_remaining_copies(ctx, visible, own, &[])?);
    }
    Ok(out)
}

/// Removes `versions` at a primary name. Files with hard links survive under the links.
fn unlink(ctx: IntentContext<'_>, versions: &[VersionRef]) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    for id in files_of(versions) {
        let Some(record) = ctx.record(id)? else {
            continue;
        };
        if record.derived.links == 0 {
            let own: Vec<VersionRef> = versions.iter().filter(|v| v.id == id).copied().collect();
            out.extend(drop_versions(ctx, &own, None)?);
            continue;
        }
        // Hard links show only the latest version, so an older version is dropped with the name.
        let acted_on = dots_of(versions, id);
        let latest = record.visible_versions().first().map(|c| c.stamp.dot());
        if latest.is_some_and(|l| !acted_on.contains(&l)) {
            out.push(RecordChange::drop_versions(id, acted_on));
        }
        let visible = record.location_dot();
        let all = record.location.iter().map(|l| l.stamp.dot());
        let others = all.filter(|l| Some(*l) != visible);
        let location = visible.into_iter().chain(others).collect();
        out.extend(unlink_name(&record, versions, location));
    }
    Ok(out)
}
