//! Treats a SQLite database in use and its journal or write-ahead log as one file.
//!
//! SQLite is recognized by the bytes that it locks. While a database has locks or uncommitted writes:
//!
//! - Remote versions wait, so the program never sees another node's journal beside the database.
//! - Commits take all files together and between two transactions. A new transaction waits meanwhile.
//!   A transaction that outlasts `TRANSACTION_PATIENCE` is taken unfinished, together with its journal.
//! - Each such commit gives all files a new version. [`cellfs_model::merge::databases`] pairs the files by version.
//!
//! Ordered directories need no such handling. Threads: any, under the lock of the inode table.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::id::{FileId, NodeId};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_model::merge::databases::{SHARED_MEMORY, database_name, sidecar_names};

use super::commit::{CommitScope, is_due};
use crate::Volume;
use crate::history::paths::path_in_state;
use crate::inodes::database_table::OpenDatabase;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::{FileLock, LockFamily};

/// The bytes of a database that SQLite locks, according to SQLite's file format.
const LOCK_BYTES: Range<u64> = 0x4000_0000..0x4000_0200;
/// A commit waits this long for a transaction to end. Some programs keep their lock for good.
const TRANSACTION_PATIENCE: Duration = Duration::from_secs(5);
/// How long a commit waits for a transaction to end if a command waits for the commit.
const FLUSH_PATIENCE: Duration = Duration::from_millis(500);
/// After a commit has held a writing program up, the database rests for this multiple of the delay.
const REST_FACTOR: u32 = 9;
/// A node stops counting as a writer of a database this long after its write.
const WRITER_MS: u64 = 24 * 3600 * 1000;

/// What a commit does with the files of the databases in use.
#[derive(Debug, Default)]
pub(crate) struct DatabasePlan {
    /// Files whose changes wait for a later commit.
    pub(crate) held: BTreeSet<FileId>,
    /// Files that the commit must read as they are now.
    pub(crate) taken: BTreeSet<InodeNumber>,
    /// Unchanged files that get a new version.
    pub(crate) repeated: Vec<InodeNumber>,
}

impl InodeTable {
    pub(crate) fn note_database_lock(&mut self, ino: InodeNumber, lock: &FileLock) {
        let inode = self
            .inodes
            .get(&ino)
            .filter(|inode| inode.lease.is_none() && is_sqlite_lock(lock));
        let Some((dir, name)) = inode.and_then(|inode| inode.place.clone()) else {
            return;
        };
        let sidecars = self.sidecars_at(dir, &name);
        let ids = Vec::from_iter(
            sidecars
                .iter()
                .filter_map(|sidecar| Some(self.inodes.get(sidecar)?.id())),
        );
        let database = self
            .databases
            .open
            .entry(ino)
            .or_insert_with(|| OpenDatabase {
                dir,
                name: name.clone(),
                paused_at: None,
                taken_at: None,
                rests_until: Instant::now(),
                sidecars: BTreeSet::new(),
            });
        database.dir = dir;
        database.name = name;
        database.sidecars.extend(ids);
    }

    fn sidecars_at(&self, dir: InodeNumber, database: &EntryName) -> Vec<InodeNumber> {
        sidecar_names(database)
            .filter_map(|name| self.bound_inode(dir, &name))
            .collect()
    }

    fn members_of(&self, ino: InodeNumber, database: &OpenDatabase) -> Vec<InodeNumber> {
        [vec![ino], self.sidecars_at(database.dir, &database.name)].concat()
    }

    fn is_in_use(&self, ino: InodeNumber, database: &OpenDatabase) -> bool {
        !self.locks.on(ino).is_empty()
            || self
                .members_of(ino, database)
                .iter()
                .any(|member| self.is_being_written(*member))
    }

    /// Returns the name of a database in use, if `name` is the database or one of its sidecars.
    pub(crate) fn database_at(&self, dir: InodeNumber, name: &EntryName) -> Option<EntryName> {
        if self.databases.open.is_empty() {
            return None;
        }
        let is_in_use = |name: &EntryName| {
            let ino = self.bound_inode(dir, name);
            ino.is_some_and(|ino| {
                self.databases
                    .open
                    .get(&ino)
                    .is_some_and(|database| self.is_in_use(ino, database))
            })
        };
        [Some(name.clone()), database_name(name)]
            .into_iter()
            .flatten()
            .find(is_in_use)
    }

    /// Returns whether the view's entry at a name belongs to another version of a database in use.
    pub(crate) fn is_foreign_sidecar(&self, dir: InodeNumber, name: &EntryName) -> bool {
        let database = self
            .database_at(dir, name)
            .filter(|database| database != name);
        database.is_some_and(|database| self.stale.contains(&(dir, database)))
    }

    /// Returns whether a lock would make SQLite pair an outdated inode with a newer journal. An inode is outdated once
    /// another node has replaced the file.
    pub fn is_outdated_database(&self, ino: InodeNumber, request: &FileLock) -> bool {
        let inode = self
            .inodes
            .get(&ino)
            .filter(|inode| inode.place.is_none() && !inode.removed);
        inode.is_some_and(|inode| inode.lease.is_none())
            && is_sqlite_lock(request)
            && self.locks.on(ino).is_empty()
    }

    /// Returns whether a lock would begin a transaction while a commit needs the database at rest.
    pub fn must_pause(&self, ino: InodeNumber, request: &FileLock) -> bool {
        let paused = self
            .databases
            .open
            .iter()
            .filter(|(_, database)| database.paused_at.is_some());
        let mut sets = paused.map(|(ino, database)| self.members_of(*ino, database));
        let is_writing = |lock: &FileLock| lock.is_exclusive && lock.owner == request.owner;
        request.is_exclusive
            && request.family == LockFamily::Range
            && sets
                .find(|members| members.contains(&ino))
                .is_some_and(|members| {
                    !members
                        .iter()
                        .flat_map(|member| self.locks.on(*member))
                        .any(is_writing)
                })
    }

    /// Returns whether the worker waits for the end of a lock.
    pub fn awaits_unlock(&self) -> bool {
        let open = &self.databases.open;
        !open.is_empty()
            && (!self.stale.is_empty()
                || open.values().any(|database| database.paused_at.is_some()))
    }

    fn is_in_transaction(&self, members: &[InodeNumber]) -> bool {
        let mut locks = members.iter().flat_map(|member| self.locks.on(*member));
        locks.any(|lock| lock.is_exclusive && lock.family == LockFamily::Range)
    }

    /// Adds all or none of each database's written files to `ready`.
    pub(super) fn plan_databases(
        &mut self,
        ready: &mut BTreeSet<InodeNumber>,
        scope: CommitScope,
    ) -> DatabasePlan {
        let mut plan = DatabasePlan::default();
        let now = Instant::now();
        let mut open = std::mem::take(&mut self.databases.open);
        for (ino, database) in &mut open {
            let members = self.members_of(*ino, database);
            members
                .iter()
                .for_each(|member| _ = self.detect_writes(*member));
            let (written, unchanged): (Vec<_>, Vec<_>) = members
                .iter()
                .partition(|member| self.dirty.contains(member));
            let mut changed = self
                .pending
                .iter()
                .filter_map(|pending| pending.change.id());
            let is_due = |ino: &InodeNumber| {
                ready.contains(ino)
                    || self
                        .inodes
                        .get(ino)
                        .is_some_and(|inode| is_due(inode, clock::now_ms()))
            };
            let is_due =
                written.iter().any(is_due) || changed.any(|id| database.sidecars.contains(&id));
            let is_asked = written.iter().any(|file| self.finished.is_forced(*file))
                || self.locks.on(*ino).is_empty()
                    && self.inodes.get(ino).is_none_or(|inode| inode.opens == 0);
            let is_taken = is_due
                && (scope != CommitScope::Prehashed
                    || (is_asked || now >= database.rests_until) && {
                        let paused_at = *database.paused_at.get_or_insert(now);
                        !self.is_in_transaction(&members) || now >= paused_at + TRANSACTION_PATIENCE
                    });
            if !is_taken {
                ready.retain(|file| !written.contains(file));
                plan.held.extend(&database.sidecars);
                database.paused_at.take_if(|_| !is_due);
                continue;
            }
            database.paused_at = Some(now);
            database.taken_at = Some(now);
            let sidecars = members[1..]
                .iter()
                .filter_map(|sidecar| self.inodes.get(sidecar));
            database.sidecars = sidecars.clone().map(|sidecar| sidecar.id()).collect();
            let has_journal = sidecars
                .into_iter()
                .any(|sidecar| !sidecar.shown.name.as_bytes().ends_with(SHARED_MEMORY));
            if !written.is_empty() {
                self.note_written(*ino);
                plan.repeated
                    .extend(unchanged.into_iter().filter(|_| has_journal));
            }
            written.iter().for_each(|file| self.waiting.end(*file));
            ready.extend(&written);
            plan.taken.extend(written);
        }
        self.databases.open = open;
        plan
    }

    fn note_written(&mut self, ino: InodeNumber) {
        let Some(inode) = self.inodes.get(&ino) else {
            return;
        };
        let dots = inode.shown.versions.iter().map(|version| version.content);
        let earlier = dots
            .filter(|dot| dot.branch != self.counters.branch && dot.seq > 0)
            .max();
        let stamp = earlier.map(|dot| Stamp {
            branch: dot.branch,
            seq: dot.seq,
            ..Stamp::default()
        });
        let known = self
            .databases
            .written
            .get_or_insert_mut(inode.id(), || None);
        *known = stamp.or(*known);
    }

    /// Lets transactions begin again after a commit, and forgets the databases that are no longer in use. Returns
    /// whether remote versions may have waited for a database that is idle now.
    pub(super) fn release_databases(&mut self) -> bool {
        let now = Instant::now();
        let mut open = std::mem::take(&mut self.databases.open);
        let mut has_resumed = false;
        let mut is_idle = false;
        open.retain(|ino, database| {
            if let Some(taken_at) = database.taken_at.take() {
                database.rests_until = now + (now - taken_at) * REST_FACTOR;
                database.paused_at = None;
                has_resumed = true;
            }
            let is_in_use = self.is_in_use(*ino, database);
            is_idle |= !is_in_use;
            has_resumed |= !is_in_use && database.paused_at.take().is_some();
            is_in_use
                || self
                    .inodes
                    .get(ino)
                    .is_some_and(|inode| inode.opens > 0 && inode.place.is_some())
        });
        self.databases.open = open;
        if has_resumed {
            self.ordered.board.note_change();
        }
        is_idle && !self.stale.is_empty()
    }
}

fn is_sqlite_lock(lock: &FileLock) -> bool {
    lock.family == LockFamily::Range
        && LOCK_BYTES.contains(&lock.start)
        && LOCK_BYTES.contains(&lock.end)
}

/// Keeps new transactions from beginning, and gives running transactions a moment to end. A commit of all files must
/// follow.
pub(crate) fn await_transactions(volume: &Volume) {
    let began = Instant::now();
    loop {
        let seen = volume.leases.change_count();
        let mut table = volume.lock();
        let mut open = std::mem::take(&mut table.databases.open);
        let mut is_busy = false;
        for (ino, database) in &mut open {
            let members = table.members_of(*ino, database);
            if members.iter().any(|member| table.dirty.contains(member)) {
                database.paused_at.get_or_insert(began);
                is_busy |= table.is_in_transaction(&members);
            }
        }
        table.databases.open = open;
        drop(table);
        if !is_busy || began.elapsed() >= FLUSH_PATIENCE {
            return;
        }
        volume.leases.await_change(seen, FLUSH_PATIENCE / 10);
    }
}

/// Lists the databases outside ordered directories that this node and another node have lately written.
#[must_use]
pub fn list_shared(volume: &Volume) -> Vec<(VolumePath, NodeId)> {
    let table = volume.lock();
    let written = Vec::from_iter(
        table
            .databases
            .written
            .iter()
            .map(|(id, stamp)| (*id, *stamp)),
    );
    let view = table.shared_view().clone();
    let own_branch = table.counters.branch;
    drop(table);
    let src = volume.source(&view);
    let directories = volume.ordered().directories();
    let describe = |(id, replaced): (FileId, Option<Stamp>)| {
        let record = view.state.record(src, id).ok()??;
        let place = record.name_entry()?;
        // Two nodes can also have created the database independently, as two different files.
        let rivals = view.state.files_at(src, place.parent, &place.name).ok()?;
        let records = rivals
            .into_iter()
            .filter_map(|rival| view.state.record(src, rival).ok()?);
        let stamps = records
            .flat_map(|record| record.content)
            .map(|version| version.stamp)
            .chain(replaced);
        let heads = stamps
            .filter(|stamp| stamp.branch != own_branch)
            .filter_map(|stamp| volume.store.head_of(&view, stamp.dot()));
        let is_recent =
            |stamp| clock::now_ms() < volume.commit_times().time_of(stamp).ms + WRITER_MS;
        let other = { heads }.find(|head| head.node != volume.node() && is_recent(head.stamp))?;
        let path = VolumePath::new(&path_in_state(src, &view.state, id).ok()??).ok()?;
        (!directories
            .iter()
            .any(|directory| path.starts_with(&directory.path)))
        .then_some((path, other.node))
    };
    written.into_iter().filter_map(describe).collect()
}
