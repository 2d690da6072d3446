//! The note of the entries that have stayed behind when a push renamed their directory.
//!
//! The note is the marker [`LEFT_BEHIND`], so every node can report the entries. Each line has a file id
//! and a hash of the file's path. An entry thus counts until somebody moves or removes it, and the note
//! holds no name that a purge would have to find. Pure, except for the object store. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use crate::merge::intent::IntentContext;
use crate::record::change::RecordChange;
use crate::record::ref_markers::{LEFT_BEHIND, put_note};
use crate::record::refs::VolumeRefs;
use crate::record::{RecordResult, git_commit};

/// The most entries in a note. Those of the latest push come first.
const ENTRIES_MAX: usize = 1024;

fn hash_path(path: &VolumePath) -> Oid {
    id_of(ObjectKind::Blob, path.as_bytes())
}

fn parse_line(line: &str) -> Option<(FileId, Oid)> {
    let (id, hash) = line.split_once(' ')?;
    let (branch, n) = id.split_once('.')?;
    let id = FileId {
        branch: u64::from_str_radix(branch, 16).ok()?,
        n: u64::from_str_radix(n, 16).ok()?,
    };
    Some((id, Oid::from_hex(hash.as_bytes()).ok()?))
}

/// Lists the noted entries that are still where they have stayed.
///
/// # Errors
/// Fails if the state or a note cannot be read.
pub fn list_left_behind(
    at: IntentContext<'_>,
    refs: &VolumeRefs,
) -> RecordResult<Vec<(FileId, VolumePath)>> {
    let mut entries = Vec::new();
    let mut listed = BTreeSet::new();
    for marker in refs.values(LEFT_BEHIND) {
        let text = git_commit::read(at.src.objs, &marker.to)?.message;
        let text = String::from_utf8_lossy(&text);
        for (id, hash) in text.lines().take(ENTRIES_MAX).filter_map(parse_line) {
            let path = at.path_of(id)?.filter(|path| hash_path(path) == hash);
            if let Some(path) = path.filter(|path| listed.insert(path.clone())) {
                entries.push((id, path));
            }
        }
    }
    Ok(entries)
}

/// Returns the change that adds the entries `ids` of the state `at` to the note.
///
/// # Errors
/// Fails if the state or a note cannot be read, or if the store fails.
pub fn note_left_behind(
    at: IntentContext<'_>,
    refs: &VolumeRefs,
    ids: &[FileId],
) -> RecordResult<RecordChange> {
    let mut entries = Vec::new();
    for &id in ids.iter().take(ENTRIES_MAX) {
        entries.extend(at.path_of(id)?.map(|path| (id, path)));
    }
    entries.extend(list_left_behind(at, refs)?);
    entries.truncate(ENTRIES_MAX);
    let lines = entries.iter();
    let lines = lines.map(|(id, path)| format!("{id} {}\n", hash_path(path)));
    let note = put_note(at.src.objs, &String::from_iter(lines), None)?;
    Ok(refs.replace_all(LEFT_BEHIND, Some(note)))
}
