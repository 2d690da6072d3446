//! Begins and ends the ordering of directories in the inode table.
//!
//! Invariant: an inode changes its lease only while all changes of the inode are committed, so no change is torn
//! between the two branches. Threads: the volume's.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use cellfs_base::id::LeaseId;
use cellfs_base::path::VolumePath;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::lease::OrderedDirectory;
use cellfs_model::merge::intent::IntentContext;

use crate::VolumeResult;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::history::lease_scope::LeaseResolver;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};

/// How often the worker commits before giving up on a program that keeps writing.
const COMMITS_MAX: usize = 4;

/// Lists the inodes whose lease differs under `directories`.
fn list_reassigned(
    table: &InodeTable,
    directories: &[OrderedDirectory],
) -> Vec<(InodeNumber, Option<LeaseId>)> {
    let reassign = |ino, old: Option<LeaseId>| {
        let new = match table.inodes.path_in_folder(ino) {
            Some(path) => directories
                .iter()
                .find(|directory| path.starts_with(&directory.path))
                .map(|directory| directory.lease),
            None => old.filter(|old| directories.iter().any(|directory| directory.lease == *old)),
        };
        (new != old).then_some((ino, new))
    };
    table
        .inodes
        .values()
        .filter_map(|inode| reassign(inode.ino, inode.lease))
        .collect()
}

impl VolumeWorker<'_> {
    /// Makes exactly `directories` ordered. Unaccepted changes in formerly ordered directories are set aside.
    pub(super) fn set_directories(
        &mut self,
        directories: Vec<OrderedDirectory>,
    ) -> VolumeResult<()> {
        let volume = self.volume;
        let leases = Vec::from_iter(directories.iter().map(|directory| directory.lease));
        for _ in 0..COMMITS_MAX {
            let mut table = volume.lock();
            let mut unaccepted = table.uncommitted_leases();
            unaccepted.extend(
                table
                    .ordered
                    .proposal
                    .iter()
                    .flat_map(|proposal| proposal.leases()),
            );
            if let Some(ended) = unaccepted.into_iter().find(|lease| !leases.contains(lease)) {
                drop(table);
                self.set_aside(ended)?;
                continue;
            }
            let reassigned = list_reassigned(&table, &directories);
            let is_busy =
                |ino| table.is_being_written(ino) || table.uncommitted.is_passthrough(ino);
            let busy = reassigned.iter().map(|(ino, _)| *ino);
            let busy = Vec::from_iter(busy.filter(|ino| is_busy(*ino)));
            if !busy.is_empty() {
                // No file in an ordered directory can become local.
                busy.iter().for_each(|ino| table.waiting.end(*ino));
                drop(table);
                self.commit_all()?;
                continue;
            }
            let mut stale = Vec::new();
            for (ino, lease) in reassigned {
                let inode = table.inode_mut(ino)?;
                inode.lease = lease;
                // The kernel has cached the entries and the content for good, and must now ask every time.
                let names = inode.children.keys().cloned();
                stale.extend(names.map(|name| CacheInvalidation::Entry { dir: ino, name }));
                stale.push(CacheInvalidation::Content { ino });
            }
            for old in table.ordered.directories.clone() {
                if !leases.contains(&old.lease) {
                    table.revoke(
                        |table, inode| table.locks.is_under(inode.ino, old.lease),
                        &mut stale,
                    );
                }
            }
            table.ordered.directories = directories;
            table.ordered.board.set_leases(&leases);
            drop(table);
            volume.mounts.invalidate(None, &stale);
            return self.recheck_holds();
        }
        Err(VolumeError::Busy(
            "a program keeps writing in the directory",
        ))
    }
}

/// Returns why a directory cannot become ordered on this node now, if there is a reason.
pub(super) fn find_obstacle(
    store: &VolumeStore,
    table: MutexGuard<'_, InodeTable>,
    path: &VolumePath,
) -> VolumeResult<Option<String>> {
    let open = table
        .inodes
        .values()
        .filter(|inode| inode.opens > 0 || inode.is_write_passthrough());
    let inside = open
        .filter_map(|inode| table.inodes.path_in_folder(inode.ino))
        .find(|open_path| open_path.starts_with(path));
    if let Some(file) = inside {
        return Ok(Some(format!("a program has /{file} open")));
    }

    let view = table.view.clone();
    drop(table);
    let at = IntentContext {
        src: store.source(&view),
        state: &view.state,
    };
    let lease = LeaseId(std::num::NonZeroU64::MIN);
    let mut resolver = LeaseResolver::new(
        at,
        &[OrderedDirectory {
            lease,
            path: path.clone(),
        }],
    )?;
    let tops = at.list(&at.directory_ids(&path.names())?)?;
    for found in at.walk(path, tops, |_| true) {
        let (path, entry) = found?;
        if entry.has_other_names()
            && let Some(record) = at.record(entry.id())?
            && BTreeSet::from_iter(resolver.leases_of(&record)?).len() > 1
        {
            return Ok(Some(format!(
                "/{path} has a hard link outside the directory"
            )));
        }
    }
    Ok(None)
}
