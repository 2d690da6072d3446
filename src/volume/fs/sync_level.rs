//! Makes `fsync` wait for other nodes, as the mount option or the attribute `level` asks.
//!
//! Rules are read through the inode table, so a `.gitattributes` applies as soon as it is written.
//! Threads: the lookup runs on the adapter's threads, and the wait on a thread that may block.

use std::time::Instant;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge_drivers::BYTES_MAX;
use cellfs_model::merge_drivers::attributes::{FILE_NAME, GitAttributesFile};
use cellfs_model::record::model::FileKind;

use super::{FsResult, VolumeFs};
use crate::history::path_levels::level_in;
use crate::inodes::inode::{ChildEntry, InodeNumber, ROOT_INO};

/// An `fsync` that has yet to reach other nodes.
#[derive(Debug)]
pub struct PendingSync {
    ino: InodeNumber,
    /// The path whose large file must arrive too. `None` for a directory.
    file: Option<VolumePath>,
    level: ConsistencyLevel,
}

impl VolumeFs {
    /// Returns the wait that an `fsync` of the inode needs after the local sync, if any. The
    /// attribute outranks the mount's level.
    ///
    /// # Errors
    /// Fails if a `.gitattributes` file cannot be read.
    pub fn pending_sync(
        &self,
        ino: InodeNumber,
        mount_level: ConsistencyLevel,
    ) -> FsResult<Option<PendingSync>> {
        let rules_name = EntryName::new(FILE_NAME)?;
        let mut table = self.volume.lock();
        let Some(inode) = table.inodes.get(&ino).filter(|inode| !inode.removed) else {
            return Ok(None);
        };
        // Like the local file that it replaces, such a file is synced to this disk only.
        if table.waiting.is_for_local_name(ino) {
            return Ok(None);
        }

        let is_dir = inode.kind == FileKind::Dir;
        let mut names = table.path_of(ino);
        let path = VolumePath::from_names(&names);
        if is_dir {
            // A directory has the level of the entries that no pattern singles out.
            names.push(EntryName::new("\u{1}")?);
        }

        let mut dir = Some(ROOT_INO);
        let mut sources = Vec::new();
        for (depth, name) in names.iter().enumerate() {
            let Some(at) = dir else { break };
            if let Some(rules) = table.child(self.volume.cx(), at, &rules_name)? {
                let inode = table.inode(rules)?;
                if inode.kind == FileKind::File && inode.data.len() <= BYTES_MAX as u64 {
                    sources.push((VolumePath::from_names(&names[..depth]), inode.data.clone()));
                }
                table.drop_if_idle(rules);
            }
            dir = table.bound_inode(at, name);
        }
        drop(table);
        let mut files = Vec::new();
        for (dir, content) in sources {
            let bytes = self.volume.read(&content, 0, u32::MAX)?;
            files.push(GitAttributesFile {
                dir: dir.as_bytes().to_vec(),
                bytes,
            });
        }

        let level = level_in(&files, VolumePath::from_names(&names).as_bytes());
        let level = level.unwrap_or(mount_level);
        let file = (!is_dir).then_some(path);
        Ok(level.waits().then_some(PendingSync { ino, file, level }))
    }

    /// Commits the synced writes, and waits until enough nodes have them on disk.
    ///
    /// # Errors
    /// Fails if the level is not reached by `deadline`. The writes stay and go on spreading.
    pub fn finish_sync(&self, sync: &PendingSync, deadline: Instant) -> FsResult<()> {
        self.volume.commit_synced(sync.ino)?;
        for ino in self.list_unconfirmed_files(sync.ino) {
            self.confirm_renamed_file(ino, sync.level, deadline)?;
        }
        self.volume
            .wait_for_level(sync.file.as_ref(), sync.level, deadline)
    }

    /// Lists the new files that renames or links have brought into a directory. Under their temporary names they may have been
    /// local or had no level, and a durable save syncs only the directory after its rename.
    fn list_unconfirmed_files(&self, dir: InodeNumber) -> Vec<InodeNumber> {
        let table = self.volume.lock();
        let mut files = Vec::new();
        for child in table
            .inodes
            .get(&dir)
            .iter()
            .flat_map(|dir| dir.children.values())
        {
            if let ChildEntry::Bound { ino, .. } = child
                && table
                    .inodes
                    .get(ino)
                    .is_some_and(|inode| inode.is_unconfirmed)
                && !table.waiting.contains(*ino)
            {
                files.push(*ino);
            }
        }
        files
    }

    fn confirm_renamed_file(
        &self,
        ino: InodeNumber,
        level: ConsistencyLevel,
        deadline: Instant,
    ) -> FsResult<()> {
        self.volume.commit_synced(ino)?;
        let table = self.volume.lock();
        let inode = table.inodes.get(&ino);
        let is_large =
            inode.is_some_and(|inode| !inode.removed && inode.shown.kind == FileKind::Large);
        let path = VolumePath::from_names(&table.path_of(ino));
        drop(table);

        // A small file travels with its commit.
        if is_large {
            self.volume.wait_for_level(Some(&path), level, deadline)?;
        }
        if let Some(inode) = self.volume.lock().inodes.get_mut(&ino) {
            inode.is_unconfirmed = false;
        }
        Ok(())
    }
}
