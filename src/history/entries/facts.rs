//! Reads from the records what a commit has done, as far as the grouping into bursts depends on it.
//!
//! Threads: any that may block.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_model::record::{RecordResult, RecordStore};
use cellfs_programs::saves::names::{ADOPTION_PREFIX, is_transient_path};
use cellfs_programs::sqlite::database_name;
use cellfs_storage::git::objects::{LayeredStore, ObjectKind};
use cellfs_volume::{Volume, VolumeResult};

use super::bursts::{BurstCommit, UnsignedChange};
use super::walk::AuthoredCommit;

const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";

/// A version from the same run that a commit replaces or deletes.
struct EndedVersion {
    id: FileId,
    /// The position of the commit that wrote the version.
    writer: usize,
    version: FileVersion,
    successor: Option<FileVersion>,
}

/// Hashes what people see of a record, except for its time.
fn hash_visible(record: Option<&Record>) -> u64 {
    let mut hasher = DefaultHasher::new();
    if let Some(record) = record {
        let place = record.name_entry().map(|place| (place.parent, place.name));
        place.hash(&mut hasher);
        for version in record.visible_versions() {
            (version.kind, version.blob).hash(&mut hasher);
        }
        let fields = &record.fields;
        let numbers = [fields.mode, fields.uid, fields.gid];
        numbers
            .map(|field| field.map(|field| field.value))
            .hash(&mut hasher);
        // The node's own marks are in a namespace that Linux does not have.
        for (name, field) in &fields.xattrs {
            if field.value.is_some() && !name.starts_with(b"cellfs.") {
                (name, &field.value).hash(&mut hasher);
            }
        }
    }
    hasher.finish()
}

fn is_staging_name(name: &EntryName) -> bool {
    name.as_bytes().starts_with(ADOPTION_PREFIX.as_bytes())
}

fn has_temporary_name(record: &Record) -> bool {
    record.name_entry().is_some_and(|place| {
        is_staging_name(&place.name) || is_transient_path(&VolumePath::ROOT.join(&place.name))
    })
}

/// Returns whether an adoption is copying a file, or has given it its name in the commit `dot`.
fn is_being_adopted(record: &Record, dot: Dot) -> bool {
    record.visible_location().is_some_and(|location| {
        let was_staged = |(_, name): &(FileId, EntryName)| is_staging_name(name);
        is_staging_name(&location.name)
            || location.stamp.dot() == dot && location.prev.as_ref().is_some_and(was_staged)
    })
}

fn read_content(record: Option<&Record>) -> Option<&FileVersion> {
    let version = record?.visible_versions().first()?;
    version.kind.has_bytes().then_some(version)
}

/// Returns whether a person could miss a version. `at` is the state that has it.
fn is_thrown_away(at: IntentContext<'_>, ended: &EndedVersion) -> RecordResult<bool> {
    let read = |blob: &Oid| at.src.objs.get(blob, ObjectKind::Blob).ok();
    let version = &ended.version;
    if let Some(successor) = &ended.successor {
        // Programs rewrite their files in several passes, and a commit can catch a file that still grows.
        let is_first = version.replaces.is_empty();
        if !is_first || [version.kind, successor.kind].contains(&FileKind::Large) {
            return Ok(false);
        }
        let texts = read(&version.blob).zip(read(&successor.blob));
        if texts.is_none_or(|(old, new)| new.starts_with(&old) || old.starts_with(SQLITE_MAGIC)) {
            return Ok(false);
        }
    }

    // One command of git or SQLite rewrites and removes files of its own.
    let names = at.path_of(ended.id)?.unwrap_or_default().names();
    let is_log = names.last().and_then(database_name).is_some();
    Ok(!is_log && !names.iter().any(|name| name.as_bytes().ends_with(b".git")))
}

/// Returns `None` for a commit that changes nothing but times and refs. `positions` has the earlier commits of the run.
pub(super) fn read_facts(
    volume: &Volume,
    commit: &AuthoredCommit,
    positions: &HashMap<Dot, usize>,
) -> VolumeResult<Option<BurstCommit>> {
    let old = volume.store.view_of(&commit.parents)?;
    let new = volume.store.view_of(&[commit.record])?;
    let both = LayeredStore::new(old.stage.clone(), new.stage.clone());
    let src = RecordStore::new(&both, volume.cache());

    let mut facts = BurstCommit {
        time_ms: commit.time_ms,
        ..BurstCommit::default()
    };
    let mut has_changes = false;
    let mut ended = Vec::new();
    let mut written = HashSet::new();
    src.visit_changed([old.state.ids, new.state.ids], |id, before, after| {
        let records = [before, after].map(|record| record.filter(|record| record.is_visible()));
        let [before, after] = records.map(hash_visible);
        if before == after {
            return Ok(());
        }
        has_changes = true;
        if commit.own_content.is_none() {
            facts.unsigned.push(UnsignedChange { id, before, after });
        }
        let is_adopted = |record| is_being_adopted(record, commit.stamp.dot());
        facts.is_adoption |= records.into_iter().flatten().any(is_adopted);

        let [version, successor] = records.map(read_content);
        let is_temporary = records.into_iter().flatten().any(has_temporary_name);
        if version.or(successor).is_some() && !is_temporary {
            facts.files.push(id);
        }
        if version.map(|version| version.blob) == successor.map(|version| version.blob) {
            return Ok(());
        }
        facts.changes_content = true;
        written.extend(successor.map(|version| version.blob));
        if let Some(version) = version.filter(|_| !is_temporary)
            && let Some(writer) = positions.get(&version.stamp.dot())
        {
            ended.push(EndedVersion {
                id,
                writer: *writer,
                version: version.clone(),
                successor: successor.cloned(),
            });
        }
        Ok(())
    })?;

    // A save hands the content of one file on to another.
    ended.retain(|ended| !written.contains(&ended.version.blob));
    ended.sort_by_key(|ended| ended.writer);
    let state = &old.state;
    for candidate in ended.iter().rev() {
        if is_thrown_away(IntentContext { src, state }, candidate)? {
            facts.discards = Some(candidate.writer);
            break;
        }
    }
    Ok(has_changes.then_some(facts))
}
