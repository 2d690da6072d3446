//! The files that programs still write, or that stay uncommitted, when a command changes their path.
//!
//! The folder goes on showing such a file whatever the view has, and the file's next commit undoes the command. So a
//! restore is refused, and a purge unlinks the file. Threads: the volume's.

use std::io;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::path::VolumePath;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::record::change::RecordChange;
use cellfs_removal::{RemovalWriter, UnfinishedContent, UnfinishedFile, is_within};

use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, InodeContent, InodeNumber};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::name_change::NameChange;
use crate::{Volume, VolumeResult};

const BLOCK_BYTES: usize = 1 << 20;

impl UnfinishedContent for InodeContent {
    fn size(&self) -> u64 {
        self.len()
    }

    fn hash(&self, len: u64) -> io::Result<Option<[u8; 32]>> {
        let mut hasher = Sha256Hasher::default();
        match self {
            Self::Memory(bytes) => hasher.update(bytes.as_slice()),
            Self::Overlay(overlay) => {
                let file = overlay.file()?;
                let mut block = vec![0; BLOCK_BYTES];
                let mut at = 0;
                while at < len {
                    let count = file.read_at(&mut block, at)?;
                    if count == 0 {
                        break;
                    }
                    hasher.update(&block[..count]);
                    at += count as u64;
                }
            }
            _ => return Ok(None),
        }
        Ok(Some(hasher.finish()))
    }
}

impl RemovalWriter for VolumeWorker<'_> {
    fn list_unfinished_files(&self) -> Vec<UnfinishedFile> {
        list_files(self.volume)
    }

    fn unlink_if_dropped(&mut self, file: &UnfinishedFile) -> VolumeResult<()> {
        let volume = self.volume;
        let mut table = volume.lock();
        let Some(inode) = table.inodes.get(&file.ino) else {
            return Ok(());
        };
        let has_moved = table
            .list_paths(inode)?
            .iter()
            .any(|path| !file.paths.contains(path));
        if inode.removed || has_moved || inode.lease.is_some() {
            return Ok(());
        }
        let view = table.shared_view();
        for version in &inode.shown.versions {
            let record = view.state.record(volume.source(view), version.id)?;
            let mut current = record.iter().flat_map(|record| &record.content);
            if current.any(|content| content.stamp.dot() == version.content) {
                return Ok(());
            }
        }

        let stale = unlink(volume, &mut table, file.ino)?;
        drop(table);
        volume.mounts.invalidate(None, &stale);
        volume.work.wake();
        Ok(volume.journal.sync(volume.journal.last())?)
    }
}

fn list_files(volume: &Volume) -> Vec<UnfinishedFile> {
    let mut table = volume.lock();
    let mut stale = Vec::new();
    for ino in Vec::from_iter(table.uncommitted.passthrough_inodes()) {
        if table.detect_writes(ino) {
            stale.push(CacheInvalidation::Attr { ino });
        }
    }

    let now = Instant::now();
    let mut files = Vec::new();
    for inode in table.inodes.values() {
        let is_dirty = table.is_dirty(inode.ino);
        let may_change = is_dirty || inode.writers > 0 || inode.is_write_passthrough();
        if may_change && !inode.removed && !table.waiting.holds(inode.ino, now) {
            files.push(UnfinishedFile {
                ino: inode.ino,
                // A view that cannot be read makes the command fail anyway.
                paths: table.list_paths(inode).unwrap_or_default(),
                uncommitted: is_dirty.then(|| Box::new(inode.data.clone()) as _),
                has_committed_content: !inode.is_new && !inode.shown.blob.is_empty_blob(),
            });
        }
    }
    drop(table);
    volume.mounts.invalidate(None, &stale);
    files
}

fn unlink(
    volume: &Volume,
    table: &mut InodeTable,
    ino: InodeNumber,
) -> VolumeResult<Vec<CacheInvalidation>> {
    let inode = table.inode(ino)?;
    let shown = inode.shown.clone();
    let places = Vec::from_iter(inode.places().map(|(dir, name)| (dir, name.clone())));
    let mut patches = Vec::from_iter(Volume::take_unbind_patch(table, ino));
    // The removal also makes recovery forget the file's writes.
    if table.is_dirty(ino) || !places.is_empty() {
        patches.extend(shown.versions.iter().map(|version| {
            JournalPatch::Meta(RecordChange::Drop {
                id: version.id,
                content: vec![version.content],
                location: vec![version.location],
            })
        }));
    }
    let entry = volume.log(table, patches)?;

    let mut stale = vec![CacheInvalidation::Attr { ino }];
    for (dir, name) in places {
        table.set_child(dir, name.clone(), ChildEntry::Absent { since: entry });
        table.stale.insert((dir, name.clone()));
        let change = NameChange::between(dir, &name, Some(ino), Some(&shown), None);
        stale.push(CacheInvalidation::Entry { dir, name });
        stale.push(CacheInvalidation::Content { ino: dir });
        stale.extend(change.map(CacheInvalidation::changed));
    }
    let inode = table.inode_mut(ino)?;
    inode.other_names.clear();
    inode.link_count = 1;
    table.mark_removed(ino, clock::now_ns());
    Ok(stale)
}

/// Checks that the folder would show a commit that replaces `path`. The caller has flushed the path.
///
/// # Errors
/// Fails if a file at or below the path, or a conflict copy of it, has uncommitted writes.
pub fn require_at_rest(volume: &Volume, path: &VolumePath) -> VolumeResult<()> {
    let files = list_files(volume);
    let written = files.iter().filter(|file| file.uncommitted.is_some());
    match written
        .flat_map(|file| &file.paths)
        .find(|own| is_within(own, path))
    {
        Some(written) => Err(VolumeError::Uncommitted(format!(
            "a program is writing {written}, so nothing was changed. End that program, and try again"
        ))),
        None => Ok(()),
    }
}
