//! Makes `fsync` wait for other nodes, as the mount option or the attribute `level` asks.
//!
//! Rules are read through the inode table, so a `.gitattributes` applies as soon as it is written.
//! Threads: the lookup runs on the adapter's threads, and the wait on a thread that may block.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::merge_drivers::BYTES_MAX;
use cellfs_model::merge_drivers::attributes::{FILE_NAME, GitAttributesFile};
use cellfs_model::record::model::FileKind;

use super::{FsResult, VolumeFs};
use crate::Volume;
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::history::path_levels::{has_level_rule, level_in};
use crate::history::paths::ViewPathResolver;
use crate::inodes::inode::{InodeNumber, ROOT_INO, VolumeInode};

/// An `fsync` that has yet to reach other nodes.
#[derive(Debug)]
pub struct PendingSync {
    ino: InodeNumber,
    is_dir: bool,
    /// The levels that wait. Each name of a file can have another, and a number cannot be compared with a quorum.
    levels: Vec<ConsistencyLevel>,
    /// The new entries that renames or links have brought into a directory. Under their temporary names they may have
    /// been local or had no level, and a durable save syncs only the directory after its rename.
    arrivals: Vec<ArrivedEntry>,
}

/// Counts as a lookup, so that the inode stays until the wait ends.
#[derive(Debug)]
struct ArrivedEntry {
    volume: Arc<Volume>,
    ino: InodeNumber,
    is_dir: bool,
    levels: Vec<ConsistencyLevel>,
}

impl Drop for ArrivedEntry {
    fn drop(&mut self) {
        self.volume.lock().forget(self.ino, 1);
    }
}

/// What gives the entries of one directory their levels.
struct LevelRules {
    dir: VolumePath,
    files: Vec<GitAttributesFile>,
    mount_level: ConsistencyLevel,
}

impl LevelRules {
    /// The attribute outranks the mount's level.
    fn level_of(&self, name: &EntryName) -> ConsistencyLevel {
        level_in(&self.files, self.dir.join(name).as_bytes()).unwrap_or(self.mount_level)
    }
}

fn add_level(levels: &mut Vec<ConsistencyLevel>, level: ConsistencyLevel) {
    if level.waits() && !levels.contains(&level) {
        levels.push(level);
    }
}

impl VolumeFs {
    /// Returns the wait that an `fsync` of the inode needs after the local sync, if any.
    ///
    /// # Errors
    /// Fails if the view or a `.gitattributes` file cannot be read.
    pub fn pending_sync(
        &self,
        ino: InodeNumber,
        mount_level: ConsistencyLevel,
    ) -> FsResult<Option<PendingSync>> {
        let table = self.volume.lock();
        let Some(inode) = table.inodes.get(&ino) else {
            return Ok(None);
        };
        // Like the local file that it replaces, such a file is synced to this disk only.
        if table.waiting.is_for_local_name(ino) {
            return Ok(None);
        }
        let mut sync = PendingSync {
            ino,
            is_dir: inode.kind == FileKind::Dir,
            levels: Vec::new(),
            arrivals: Vec::new(),
        };
        let paths = table.list_paths(inode)?;
        drop(table);

        for path in paths {
            let mut names = path.names();
            if sync.is_dir {
                // A directory has the level of the entries that no pattern singles out.
                names.push(EntryName::new("\u{1}")?);
            }
            let Some((name, dir)) = names.split_last() else {
                continue;
            };
            let rules = self.read_level_rules(dir, mount_level)?;
            add_level(&mut sync.levels, rules.level_of(name));
            if sync.is_dir && (mount_level.waits() || has_level_rule(&rules.files)) {
                sync.arrivals.extend(self.list_arrivals(&sync, &rules)?);
            }
        }
        Ok(Some(sync).filter(|sync| !sync.levels.is_empty() || !sync.arrivals.is_empty()))
    }

    /// Reads the `.gitattributes` files in and above a directory.
    fn read_level_rules(
        &self,
        names: &[EntryName],
        mount_level: ConsistencyLevel,
    ) -> FsResult<LevelRules> {
        let rules_name = EntryName::new(FILE_NAME)?;
        let mut table = self.volume.lock();
        let mut dir = ROOT_INO;
        let mut sources = Vec::new();
        for depth in 0..=names.len() {
            let rules = table.child(self.volume.cx(), dir, &rules_name)?;
            if let Some(inode) = rules.and_then(|rules| table.inodes.get(&rules))
                && inode.kind == FileKind::File
                && inode.data.len() <= BYTES_MAX as u64
            {
                sources.push((VolumePath::from_names(&names[..depth]), inode.data.clone()));
            }
            // This lookup comes first, because a directory without a bound entry would go with its `.gitattributes`.
            let below = match names.get(depth) {
                Some(name) => table.child(self.volume.cx(), dir, name)?,
                None => None,
            };
            table.drop_if_idle(rules.unwrap_or(dir));
            match below {
                Some(below) if table.inode(below)?.kind == FileKind::Dir => dir = below,
                Some(other) => {
                    table.drop_if_idle(other);
                    break;
                }
                None => break,
            }
        }
        drop(table);

        let mut files = Vec::new();
        for (dir, content) in sources {
            let bytes = self.volume.contents.read(&content, 0, u32::MAX)?;
            files.push(GitAttributesFile {
                dir: dir.as_bytes().to_vec(),
                bytes,
            });
        }
        Ok(LevelRules {
            dir: VolumePath::from_names(names),
            files,
            mount_level,
        })
    }

    /// Lists the arrivals in a directory that have a level, or whose directory has one. The others need no confirmation.
    fn list_arrivals(&self, sync: &PendingSync, rules: &LevelRules) -> FsResult<Vec<ArrivedEntry>> {
        let mut table = self.volume.lock();
        let has_level = |name: &EntryName| !sync.levels.is_empty() || rules.level_of(name).waits();
        let unconfirmed = table.list_arrivals(self.volume.cx(), sync.ino, has_level)?;

        let mut arrivals = Vec::new();
        for (ino, name) in unconfirmed {
            let mut levels = sync.levels.clone();
            add_level(&mut levels, rules.level_of(&name));
            let Some(inode) = table.inodes.get_mut(&ino) else {
                continue;
            };
            if levels.is_empty() {
                // Another name of the file may have a level.
                inode.is_unconfirmed = inode.has_other_names();
            } else {
                inode.lookups += 1;
                let is_dir = inode.kind == FileKind::Dir;
                arrivals.push(ArrivedEntry {
                    volume: self.volume.clone(),
                    ino,
                    is_dir,
                    levels,
                });
            }
        }
        Ok(arrivals)
    }

    /// Commits the synced writes, and waits until enough nodes have them on disk.
    ///
    /// # Errors
    /// Fails if a level is not reached by `deadline`. The writes stay and go on spreading.
    pub fn finish_sync(&self, sync: &PendingSync, deadline: Instant) -> FsResult<()> {
        self.volume.commit_synced(sync.ino)?;
        let mut levels = sync.levels.clone();
        let mut confirmed = Vec::new();
        for arrival in &sync.arrivals {
            if self.volume.lock().waiting.contains(arrival.ino) {
                continue;
            }
            self.confirm_content(arrival, deadline)?;
            for level in &arrival.levels {
                add_level(&mut levels, *level);
            }
            confirmed.push(arrival.ino);
        }

        let file = if sync.is_dir {
            None
        } else {
            self.locate_large_content(sync.ino)?
        };
        for level in levels {
            self.volume.levels.wait(file.as_ref(), level, deadline)?;
        }
        let mut table = self.volume.lock();
        for ino in confirmed {
            if let Some(inode) = table.inodes.get_mut(&ino) {
                inode.is_unconfirmed = false;
            }
        }
        Ok(())
    }

    /// Commits an arrival, and waits for the large files at or below it. A small file travels with its commit.
    fn confirm_content(&self, arrival: &ArrivedEntry, deadline: Instant) -> FsResult<()> {
        if !arrival.is_dir {
            self.volume.commit_synced(arrival.ino)?;
        }
        let Some(path) = self.locate_large_content(arrival.ino)? else {
            return Ok(());
        };
        if arrival.is_dir {
            let below = DemandScope::Paths(vec![path.clone()]);
            self.volume.commit(CommitPurpose::Fsync, below)?;
        }
        let wait = |level: &_| self.volume.levels.wait(Some(&path), *level, deadline);
        arrival.levels.iter().try_for_each(wait)
    }

    /// Returns the path at which the view has a large file or a directory. The file may have become a conflict copy.
    fn locate_large_content(&self, ino: InodeNumber) -> FsResult<Option<VolumePath>> {
        let table = self.volume.lock();
        let is_wanted =
            |inode: &&VolumeInode| matches!(inode.shown.kind, FileKind::Large | FileKind::Dir);
        let Some(inode) = table.inodes.get(&ino).filter(is_wanted) else {
            return Ok(None);
        };
        let paths = table.list_paths(inode)?;
        let version = (inode.id(), inode.shown.blob);
        let view = table.view.clone();
        drop(table);

        let is_own = |entry: &VisibleEntry| (entry.id(), entry.blob) == version;
        let records = self.volume.source(&view);
        for path in &paths {
            let names = path.names();
            let Some((name, above)) = names.split_last() else {
                continue;
            };
            let dir = VolumePath::from_names(above);
            let ids = ViewPathResolver::new(&self.volume.store, &view).ids_at(&dir)?;
            let mut found = visible::lookup(records, &view.state, &ids, name)?.filter(is_own);
            if found.is_none() {
                let entries = visible::list(records, &view.state, &ids)?;
                found = entries.into_iter().find(is_own);
            }
            if let Some(entry) = found {
                return Ok(Some(dir.join(&entry.name)));
            }
        }
        Ok(paths.into_iter().next())
    }
}

#[cfg(test)]
impl PendingSync {
    pub(super) fn list_arrived_inodes(&self) -> Vec<InodeNumber> {
        self.arrivals.iter().map(|arrival| arrival.ino).collect()
    }
}
