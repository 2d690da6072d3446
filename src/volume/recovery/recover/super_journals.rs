//! Makes the recovered journals of an unfinished transaction on several SQLite databases valid on every node.
//!
//! Such a journal ends with the absolute path of a super-journal. SQLite rolls the journal back if that file exists, and
//! otherwise discards it. Recovery cannot hold files back, so it commits the journal without the path: SQLite then rolls
//! it back anywhere, as it would have done on this machine. Threads: the one that recovers.

use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::databases::JOURNAL_MAGIC;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::change::RecordChange;

use crate::VolumeResult;
use crate::committing::commit::CommitBatch;
use crate::history::chain::CommitContext;
use crate::history::paths::new_place;
use crate::history::view::View;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::InodeContent;

/// The bytes after the path: its length, its checksum, and the magic number.
const TRAILER_BYTES: usize = 16;
/// The path follows a page number that no page has.
const PAGE_NUMBER_BYTES: usize = 4;
/// A longer journal keeps the path, because its copy would need too much memory.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// Removes the path from each journal of the batch whose super-journal exists.
pub(super) fn detach_journals(
    context: &CommitContext<'_>,
    view: &View,
    batch: &mut CommitBatch,
) -> VolumeResult<()> {
    let at = IntentContext {
        src: context.source(&*view.stage),
        state: &view.state,
    };
    for file in &mut batch.written {
        if let Some(bytes) = read_journal(&file.data)
            && let Some((pages, path)) = split_journal(&bytes)
            && has_super_journal(at, &batch.changes, path)?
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

/// Splits a journal into its pages and the path of its super-journal.
fn split_journal(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, trailer) = bytes.split_last_chunk::<TRAILER_BYTES>()?;
    let path_len = usize::try_from(u32::from_be_bytes(*trailer.first_chunk()?)).ok()?;
    let (rest, path) = rest.split_at(rest.len().checked_sub(path_len)?);
    Some((rest.split_last_chunk::<PAGE_NUMBER_BYTES>()?.0, path))
}

/// Returns whether the file at an absolute path exists after `changes`. Its name is random, so it does not matter at which
/// part of the path the folder begins.
fn has_super_journal(
    at: IntentContext<'_>,
    changes: &[RecordChange],
    path: &[u8],
) -> VolumeResult<bool> {
    let names = Vec::from_iter(
        path.split(|byte| *byte == b'/')
            .filter_map(|name| EntryName::new(name).ok()),
    );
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_split_only_if_the_length_of_its_path_fits() {
        let journal = |len: u32| {
            [
                &b"pagesPGNO/a-mj"[..],
                &len.to_be_bytes(),
                b"csum",
                &JOURNAL_MAGIC,
            ]
            .concat()
        };
        assert_eq!(
            split_journal(&journal(5)),
            Some((&b"pages"[..], &b"/a-mj"[..]))
        );
        assert_eq!(split_journal(&journal(11)), None);
        assert_eq!(split_journal(&journal(u32::MAX)), None);
        assert_eq!(split_journal(&JOURNAL_MAGIC), None);
    }
}
