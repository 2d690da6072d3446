//! Adapts the changes of a push, computed on the pusher's state, to the current state.
//!
//! A change names the versions that it replaces by their dots, but a git client knows only bytes
//! and paths. A version that got a new dot and kept its bytes is still the one the pusher meant.

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_storage::chunk::{manifest, pointer};
use cellfs_storage::git::objects::{ObjectKind, id_of};

use crate::merge::forms::differ_only_in_form;
use crate::record::change::{MetadataUpdate, RecordChange};
use crate::record::model::{FileKind, FileVersion, NO_BLOB, Record};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore};

/// Returns changes that have the pusher's intended effect on both `base` and `now`.
///
/// # Errors
/// If a state cannot be read.
pub fn retarget(
    src: RecordStore<'_>,
    base: &RecordState,
    now: &RecordState,
    changes: Vec<RecordChange>,
) -> RecordResult<Vec<RecordChange>> {
    if base.ids == now.ids {
        return Ok(changes);
    }
    let mut out = Vec::with_capacity(changes.len());
    let mut checked = BTreeSet::from([FileId::ROOT]);
    for mut change in changes {
        let Some(id) = change.id() else {
            out.push(change);
            continue;
        };
        if let (Some(then), Some(current)) = (base.record(src, id)?, now.record(src, id)?) {
            if let Some((_, dots)) = change.replaced_versions_mut() {
                add_equal_versions(src, &then, &current, dots)?;
            }
            add_equal_places(&then, &current, &mut change);
        }
        // A directory must be back before it moves, or its first new entry would bring it back to its old place.
        if matches!(change, RecordChange::Move { .. })
            && base.record(src, id)?.is_some_and(|record| record.is_dir())
        {
            out.extend(recreate_directories(src, base, now, id, &mut checked)?);
        }
        if let RecordChange::Create { parent, .. } | RecordChange::Move { parent, .. } = &change {
            out.extend(recreate_directories(src, base, now, *parent, &mut checked)?);
        }
        out.push(change);
    }
    Ok(out)
}

/// Returns a version as git sees it: a large file is its pointer.
fn git_form(src: RecordStore<'_>, version: &FileVersion) -> RecordResult<(FileKind, Oid)> {
    if version.kind == FileKind::Large
        && let Ok(head) = manifest::parse_head(&src.objs.get(&version.blob, ObjectKind::Blob)?)
    {
        let pointer = id_of(ObjectKind::Blob, &pointer::pointer(&head));
        return Ok((FileKind::File, pointer));
    }
    Ok((version.kind, version.blob))
}

fn add_equal_versions(
    src: RecordStore<'_>,
    then: &Record,
    current: &Record,
    dots: &mut Vec<Dot>,
) -> RecordResult<()> {
    let mut intended = Vec::new();
    for version in then.visible_versions() {
        if dots.contains(&version.stamp.dot()) {
            intended.push(version);
        }
    }
    for version in current.visible_versions() {
        for meant in &intended {
            if !dots.contains(&version.stamp.dot()) && has_same_bytes(src, [meant, version])? {
                dots.push(version.stamp.dot());
            }
        }
    }
    Ok(())
}

fn has_same_bytes(src: RecordStore<'_>, versions: [&FileVersion; 2]) -> RecordResult<bool> {
    let contents = versions.map(|version| (version.kind, version.blob));
    Ok(git_form(src, versions[0])? == git_form(src, versions[1])?
        || differ_only_in_form(src.objs, contents)? == Some(true))
}

fn add_equal_places(then: &Record, current: &Record, change: &mut RecordChange) {
    if let RecordChange::Drop { location: dots, .. } | RecordChange::Move { base: dots, .. } =
        change
        && let Some(intended) = then.visible_location()
        && dots.contains(&intended.stamp.dot())
    {
        let places = current.location.iter();
        let equal = places.filter(|l| (l.parent, &l.name) == (intended.parent, &intended.name));
        dots.extend(equal.map(|l| l.stamp.dot()));
    }
}

/// Recreates `dir` and its parents, outermost first, as far as the folder removed them.
fn recreate_directories(
    src: RecordStore<'_>,
    base: &RecordState,
    now: &RecordState,
    mut dir: FileId,
    checked: &mut BTreeSet<FileId>,
) -> RecordResult<Vec<RecordChange>> {
    let mut out = Vec::new();
    while checked.insert(dir)
        && now.name_entry(src, dir)?.is_none()
        && let Some(place) = base.name_entry(src, dir)?
    {
        // The list is reversed below, so the attributes follow the creation.
        let fields = base.record(src, dir)?.unwrap_or_default().fields;
        let updates = [
            fields.mode.map(|mode| MetadataUpdate::SetMode(mode.value)),
            fields.uid.map(|uid| MetadataUpdate::SetUid(uid.value)),
            fields.gid.map(|gid| MetadataUpdate::SetGid(gid.value)),
        ];
        let updates = updates.into_iter().flatten();
        out.extend(updates.map(|field| RecordChange::Field { id: dir, field }));
        out.push(RecordChange::Create {
            id: dir,
            parent: place.parent,
            name: place.name,
            kind: FileKind::Dir,
            blob: NO_BLOB,
        });
        dir = place.parent;
    }
    out.reverse();
    Ok(out)
}
