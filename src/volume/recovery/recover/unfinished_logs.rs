//! Makes the recovered journals of an unfinished transaction on several SQLite databases valid on every node.
//!
//! Such a journal ends with the absolute path of a super-journal. SQLite rolls the journal back if that file exists, and
//! otherwise discards it. Recovery cannot hold files back, so it commits the journal without the path: SQLite then rolls
//! it back anywhere, as it would have done on this machine.
//!
//! The super-journal lies beside the program's main database, which need not be replicated. If recovery cannot see that
//! database, the transaction counts as unfinished, because SQLite reports success only after it has ended these journals.
//! Threads: the one that recovers.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::mount_table;
use cellfs_base::name::EntryName;
use cellfs_commits::chain::CommitContext;
use cellfs_commits::view::View;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible;
use cellfs_model::record::change::RecordChange;
use cellfs_programs::{JOURNAL_MAGIC, main_database_of, split_journal};

use crate::committing::commit::CommitBatch;
use crate::history::paths::new_place;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::InodeContent;
use crate::{VolumeResult, local};

/// A longer journal keeps the path, because its copy would need too much memory.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// Removes the path from each journal of the batch whose transaction is unfinished. `local` has the volume's local paths.
pub(super) fn detach_journals(
    context: &CommitContext<'_>,
    view: &View,
    local: &Path,
    batch: &mut CommitBatch,
) -> VolumeResult<()> {
    let at = IntentContext {
        src: context.source(&*view.stage),
        state: &view.state,
    };
    for file in &mut batch.written {
        if let Some(bytes) = read_journal(&file.data)
            && let Some((pages, path)) = split_journal(&bytes)
            && is_unfinished(at, &batch.changes, local, path)?
        {
            file.data = InodeContent::Memory(Arc::new(pages.to_vec()));
        }
    }
    Ok(())
}

/// Returns the bytes of a file that starts and ends like such a journal. The commit reports a file that cannot be read.
fn read_journal(data: &InodeContent) -> Option<Arc<Vec<u8>>> {
    let has_magic = |start: &[u8], end: &[u8]| {
        start.starts_with(&JOURNAL_MAGIC) && end.ends_with(&JOURNAL_MAGIC)
    };
    match data {
        InodeContent::Memory(bytes) => has_magic(bytes, bytes).then(|| bytes.clone()),
        InodeContent::Overlay(overlay) if data.len() <= JOURNAL_BYTES_MAX => {
            let file = overlay.file().ok()?;
            let read = |at, len| read_at(&file, at, len).ok();
            let is_journal = has_magic(&read(0, 8)?, &read(data.len().checked_sub(8)?, 8)?);
            is_journal.then(|| read(0, data.len()).map(Arc::new))?
        }
        _ => None,
    }
}

/// Returns whether the super-journal at an absolute path exists, or may exist.
fn is_unfinished(
    at: IntentContext<'_>,
    changes: &[RecordChange],
    local: &Path,
    path: &[u8],
) -> VolumeResult<bool> {
    let exists = |path: &[u8]| {
        let names = path.split(|byte| *byte == b'/');
        let names = Vec::from_iter(names.filter_map(|name| EntryName::new(name).ok()));
        VolumeResult::Ok(
            is_replicated(at, changes, &names)?
                || is_local(at, local, &names)?
                || is_on_machine(path),
        )
    };
    Ok(exists(path)? || !exists(main_database_of(path))?)
}

/// Returns whether a file exists outside all folders. A folder may be waiting for this recovery, so none is asked.
fn is_on_machine(path: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    let mounts = mount_table::read().unwrap_or_default();
    let mut folders = mounts
        .iter()
        .filter(|mount| mount.fs_type == mount_table::FS_TYPE);
    !folders.any(|folder| path.starts_with(&folder.dir)) && path.symlink_metadata().is_ok()
}

/// Returns whether some end of an absolute path is a local path of the volume.
fn is_local(at: IntentContext<'_>, local: &Path, names: &[EntryName]) -> VolumeResult<bool> {
    for start in 0..names.len() {
        let mut dirs = vec![FileId::ROOT];
        for depth in start..names.len() {
            let is_stored = |dir: &FileId| {
                local::stored_path(local, *dir, &names[depth..])
                    .symlink_metadata()
                    .is_ok()
            };
            if dirs.iter().any(is_stored) {
                return Ok(true);
            }
            let below = visible::lookup(at.src, at.state, &dirs, &names[depth])?;
            dirs = below.map(|entry| entry.dirs).unwrap_or_default();
        }
    }
    Ok(false)
}

/// Returns whether some end of an absolute path is a file of the volume after `changes`. The name of a super-journal is
/// random, so it does not matter at which part of the path the folder begins.
fn is_replicated(
    at: IntentContext<'_>,
    changes: &[RecordChange],
    names: &[EntryName],
) -> VolumeResult<bool> {
    let created = changes.iter().filter_map(new_place);
    let mut files = Vec::from_iter(
        created.filter_map(|(id, (_, name))| (Some(name) == names.last()).then_some(id)),
    );
    for start in 0..names.len() {
        files.extend(at.lookup_path(&names[start..])?.map(|entry| entry.id()));
    }

    let is_removed = |file: &FileId| {
        let mut changes = changes.iter();
        changes.any(|change| matches!(change, RecordChange::Drop { id, .. } if id == file))
    };
    Ok(!files.iter().all(is_removed))
}
