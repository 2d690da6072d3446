//! Treats a SQLite database in use and its journal or write-ahead log as one file.
//!
//! SQLite is recognized by the bytes that it locks. While a database has locks or uncommitted writes:
//!
//! - Remote versions wait, so the program never sees another node's journal beside the database.
//! - Commits take all files together and between two transactions. A new transaction waits meanwhile.
//!   A transaction that outlasts `TRANSACTION_PATIENCE` is taken unfinished, together with its journal, unless
//!   `unfinished.rs` finds that other nodes could not take it back.
//! - Each such commit gives all files a new version. [`cellfs_programs::sqlite`] pairs the files by version.
//! - The commit is marked as idle if the programs have only read; `activity.rs` decides that.
//!
//! Ordered directories need no such handling. Threads: any, under the lock of the inode table.

mod activity;
mod logs;
mod unfinished;

use std::time::{Duration, Instant};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_programs::{
    CatchUpStage, DatabaseActivity, DatabaseCopies, OpenDatabase, database_name, find_last_work,
    is_shared_memory, sidecar_names,
};

use super::plan::{CommitFacts, CommitPlan, StayReason};
use crate::history::paths::path_in_state;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::{FileLock, LockFamily};
use crate::{Volume, VolumeResult};

/// A commit waits this long for a transaction to end. Some programs keep their lock for good.
pub(super) const TRANSACTION_PATIENCE: Duration = Duration::from_secs(5);
/// After a commit has held a writing program up, the database rests for this multiple of the delay.
const REST_FACTOR: u32 = 9;

/// What a commit does with the files of the databases in use.
#[derive(Debug, Default)]
pub(crate) struct DatabasePlan {
    /// Unchanged files that get a new version.
    pub(crate) repeated: Vec<InodeNumber>,
    /// The databases that only readers have changed.
    pub(crate) idle: Vec<FileId>,
}

impl InodeTable {
    pub(crate) fn note_database_lock(&mut self, ino: InodeNumber, lock: &FileLock) {
        if let Some(database) = self.databases.open.get_mut(&ino) {
            database.awaits_lock = false;
        }
        let inode = self.inodes.get(&ino).filter(|inode| inode.lease.is_none());
        let Some((dir, name)) = inode.and_then(|inode| inode.place.clone()) else {
            return;
        };
        if !lock.is_on_database() {
            return self.note_checkpoint_lock(dir, &name, lock);
        }

        let connections = inode.map(|inode| inode.opens);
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
            .or_insert_with(|| OpenDatabase::new(dir, name.clone()));
        database.dir = dir;
        database.name = name;
        database.sidecars.extend(ids);
        database.progress.connections_at_lock = connections;
        self.databases.never_locked.remove(&ino);
        self.note_write_lock(ino, lock);
        self.note_exclusive_lock(ino, lock);
    }

    fn sidecars_at(&self, dir: InodeNumber, database: &EntryName) -> Vec<InodeNumber> {
        sidecar_names(database)
            .filter_map(|name| self.inodes.bound_inode(dir, &name))
            .collect()
    }

    /// Returns whether the name of a database, and with it the sidecars, have gone to another version.
    fn is_superseded(&self, ino: InodeNumber, database: &OpenDatabase) -> bool {
        let is_replaced = |inode: &VolumeInode| inode.place.is_none() && !inode.removed;
        let named = self.inodes.bound_inode(database.dir, &database.name);
        named.is_some_and(|named| named != ino) || self.inodes.get(&ino).is_none_or(is_replaced)
    }

    fn members_of(&self, ino: InodeNumber, database: &OpenDatabase) -> Vec<InodeNumber> {
        if self.is_superseded(ino, database) {
            return vec![ino];
        }
        [vec![ino], self.sidecars_at(database.dir, &database.name)].concat()
    }

    /// Returns whether a database has a lock or uncommitted changes. A commit lasts until its conflicts are settled.
    pub(crate) fn is_database_busy(&self, ino: InodeNumber, database: &OpenDatabase) -> bool {
        let has_uncommitted_name = |name: EntryName| {
            let dir = self.inodes.get(&database.dir);
            let child = dir.and_then(|dir| dir.children.get(&name));
            child.is_some_and(|child| child.since() > 0)
        };
        !self.locks.on(ino).is_empty()
            || database.awaits_lock
            || database.taken_at.is_some()
            || database.activity.has_work
            || database.progress.stage == CatchUpStage::DroppingPages
            || self
                .members_of(ino, database)
                .iter()
                .any(|member| self.is_being_written(*member))
            || !self.is_superseded(ino, database)
                && sidecar_names(&database.name).any(has_uncommitted_name)
    }

    fn is_in_use(&self, ino: InodeNumber, database: &OpenDatabase) -> bool {
        let is_open = || self.inodes.get(&ino).is_some_and(|inode| inode.opens > 0);
        database.progress.is_held && is_open() || self.is_database_busy(ino, database)
    }

    /// Returns the name of a database in use, if `name` is the database or one of its sidecars.
    pub(crate) fn database_at(&self, dir: InodeNumber, name: &EntryName) -> Option<EntryName> {
        if self.databases.open.is_empty() {
            return None;
        }
        let is_in_use = |name: &EntryName| {
            let ino = self.inodes.bound_inode(dir, name);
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
            && request.is_on_database()
            && self.locks.on(ino).is_empty()
    }

    /// Returns whether a lock would begin a transaction while a commit needs the database at rest.
    pub fn must_pause(&self, ino: InodeNumber, request: &FileLock) -> bool {
        if !request.is_exclusive || request.family != LockFamily::Range {
            return false;
        }
        let open = &self.databases.open;
        let mut paused = open
            .iter()
            .filter(|(_, database)| database.paused_at.is_some());
        let Some((main, database)) =
            paused.find(|(main, database)| self.members_of(**main, database).contains(&ino))
        else {
            return false;
        };

        // The commit waits for the transactions of the partners too, and one of those may need this lock.
        let partners = database.partners.iter().copied();
        let files = self.members_of(*main, database).into_iter().chain(partners);
        let mut locks = files.flat_map(|file| self.locks.on(file));
        !locks.any(|lock| lock.is_exclusive && lock.owner == request.owner)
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

    /// Returns all files of the database in use to which an inode belongs, if there is one.
    pub(super) fn database_files_with(&self, ino: InodeNumber) -> Vec<InodeNumber> {
        let open = self.databases.open.iter();
        let mut sets = open.map(|(main, database)| self.members_of(*main, database));
        sets.find(|members| members.contains(&ino))
            .unwrap_or_default()
    }

    /// Keeps transactions from beginning in the database of an inode, because a commit begins to read it.
    pub(super) fn pause_database_with(&mut self, ino: InodeNumber) {
        if let Some(main) = self.database_files_with(ino).first()
            && let Some(database) = self.databases.open.get_mut(main)
        {
            database.paused_at.get_or_insert_with(Instant::now);
            database.taken_at.get_or_insert_with(Instant::now);
        }
    }

    /// Looks for the writes to databases in use that have bypassed the node.
    pub(super) fn detect_database_writes(&mut self) {
        let open = self.databases.open.iter();
        let members = open.flat_map(|(ino, database)| self.members_of(*ino, database));
        for member in Vec::from_iter(members) {
            self.detect_writes(member);
        }
    }

    /// Returns whether a log of a database was created or removed since the last commit.
    fn has_changed_sidecar(&self, database: &OpenDatabase) -> bool {
        let changes = self.uncommitted.changes().iter();
        let mut changed = changes.filter_map(|pending| pending.change.id());
        changed.any(|id| database.sidecars.contains(&id))
    }

    fn is_database_changed(&self, ino: InodeNumber, database: &OpenDatabase) -> bool {
        let members = self.members_of(ino, database);
        members.iter().any(|member| self.is_dirty(*member)) || self.has_changed_sidecar(database)
    }

    /// Ties the files of each changed database and of its partners together, and gives them the reasons of the database.
    pub(super) fn add_database_facts(&self, facts: &mut CommitFacts, now: Instant) {
        for (ino, database) in &self.databases.open {
            let members = self.members_of(*ino, database);
            let inodes = Vec::from_iter(members.iter().filter_map(|ino| self.inodes.get(ino)));
            let Some(main) = self.inodes.get(ino) else {
                continue;
            };
            if !self.is_database_changed(*ino, database) {
                continue;
            }

            // Once one file is due, the commit reads all of them as they are at that moment.
            let is_due = self.has_changed_sidecar(database)
                || database.paused_at.is_some()
                || inodes
                    .iter()
                    .any(|inode| self.uncommitted.is_due(inode, now));
            for content in &mut facts.contents {
                if members.contains(&content.ino) {
                    content.can_lag = false;
                    // The logs follow the database, which may be a new file that waits.
                    let waits = content.ino == *ino && self.waiting.holds(*ino, now);
                    content.reasons.retain(|reason| {
                        let is_open = matches!(reason, StayReason::Open | StayReason::Reopened);
                        waits || reason.is_lasting() || is_open && !is_due
                    });
                }
            }

            let is_in_use = !self.locks.on(*ino).is_empty() || main.opens > 0;
            if is_in_use && database.paused_at.is_none() && now < database.rests_until {
                facts
                    .file_reasons
                    .push((main.id(), StayReason::DatabaseResting));
            }
            let has_patience = database
                .paused_at
                .is_none_or(|at| now < at + TRANSACTION_PATIENCE);
            if has_patience && self.is_in_transaction(&members) {
                facts
                    .file_reasons
                    .push((main.id(), StayReason::Transaction));
            }
            let unfinished = self.find_unfinished(main, database);
            facts
                .file_reasons
                .extend(unfinished.map(|reason| (main.id(), reason)));

            let partners = database.partners.iter().filter_map(|partner| {
                let is_changed =
                    self.is_database_changed(*partner, self.databases.open.get(partner)?);
                self.inodes.get(partner).filter(|_| is_changed)
            });
            let ids = inodes.iter().copied().chain(partners).map(VolumeInode::id);
            facts
                .groups
                .push(ids.chain(database.sidecars.iter().copied()).collect());
        }
    }

    /// Pauses the databases that a plan takes, or for whose transactions it waits.
    pub(super) fn take_databases(&mut self, commit: &CommitPlan) -> DatabasePlan {
        let mut plan = DatabasePlan::default();
        let now = Instant::now();
        let mut open = std::mem::take(&mut self.databases.open);
        for (ino, database) in &mut open {
            let members = self.members_of(*ino, database);
            let (written, unchanged): (Vec<InodeNumber>, Vec<InodeNumber>) =
                members.iter().partition(|member| self.is_dirty(**member));
            let is_changed = !written.is_empty() || self.has_changed_sidecar(database);
            let is_in_transaction = self.is_in_transaction(&members);
            let ids = members
                .iter()
                .filter_map(|member| Some(self.inodes.get(member)?.id()));
            let ids = Vec::from_iter(ids.chain(database.sidecars.iter().copied()));
            if !is_changed || ids.iter().any(|id| commit.held.contains(id)) {
                if !is_changed && !is_in_transaction {
                    database.activity = DatabaseActivity::default();
                    database.partners.clear();
                }
                let staying = Vec::from_iter(ids.iter().filter_map(|id| commit.staying.get(id)));
                // Without a lock of its own, a database must not pause for a reason that can last.
                let is_awaited = |reason: StayReason| {
                    reason == StayReason::Transaction
                        || is_in_transaction && reason.is_unfinished_transaction()
                };
                let awaits_transaction =
                    is_changed && staying.iter().all(|change| is_awaited(change.reason));
                if awaits_transaction {
                    database.paused_at.get_or_insert(now);
                } else if database.paused_at.take().is_some() {
                    self.ordered.board.note_change();
                }
                continue;
            }
            database.paused_at = Some(now);
            database.taken_at.get_or_insert(now);
            let sidecars = members[1..]
                .iter()
                .filter_map(|sidecar| self.inodes.get(sidecar));
            database.sidecars = sidecars.clone().map(|sidecar| sidecar.id()).collect();
            let has_journal = sidecars
                .into_iter()
                .any(|sidecar| !is_shared_memory(&sidecar.shown.name));
            let activity = self.review_activity(*ino, database);
            if is_in_transaction {
                database.activity = self.continue_activity(*ino, database, activity);
            } else {
                database.activity = DatabaseActivity::default();
                database.partners.clear();
            }
            let id = self.inodes.get(ino).map(VolumeInode::id);
            if activity.has_work {
                if let Some(id) = id {
                    self.databases.written.put(id, ());
                }
            } else if !written.is_empty() {
                plan.idle.extend(id);
            }
            // A transaction can end with nothing but the deletion of its journal.
            let is_repeated = if written.is_empty() {
                activity.has_work
            } else {
                has_journal
            };
            if is_repeated {
                plan.repeated.extend(unchanged);
            }
        }
        self.databases.open = open;
        plan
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
            is_idle |= !self.is_database_busy(*ino, database);
            has_resumed |= !is_in_use && database.paused_at.take().is_some();
            is_in_use
                || self
                    .inodes
                    .get(ino)
                    .is_some_and(|inode| inode.opens > 0 && inode.place.is_some())
        });
        self.databases.open = open;
        let inodes = &self.inodes;
        let is_open = |ino: &InodeNumber| inodes.get(ino).is_some_and(|inode| inode.opens > 0);
        self.databases.never_locked.retain(is_open);
        if has_resumed {
            self.ordered.board.note_change();
        }
        is_idle && !self.stale.is_empty()
    }
}

/// Lists the open databases that cannot show the work of another node until their programs close them.
#[must_use]
pub fn list_behind(volume: &Volume) -> Vec<VolumePath> {
    let table = volume.lock();
    let view = table.view.clone();
    let mut waiting = Vec::new();
    for (ino, database) in &table.databases.open {
        if let Some(inode) = table.inodes.get(ino)
            && !table.uncommitted.is_committing(*ino)
            && table.stale.contains(&(database.dir, database.name.clone()))
        {
            let path = VolumePath::from_names(&table.inodes.path_of(*ino));
            let mut shown = inode.shown.clone();
            shown.versions.extend(&inode.previous_versions);
            waiting.push((path, shown));
        }
    }
    drop(table);

    let src = volume.source(&view);
    let is_behind = |shown: &VisibleEntry| -> VolumeResult<bool> {
        let dots = Vec::from_iter(shown.versions.iter().map(|version| version.content));
        let now = visible::lookup(src, &view.state, &shown.parents, &shown.name)?;
        for version in now.into_iter().flat_map(|now| now.versions) {
            let (at, evidence) = volume.gather_evidence(&view);
            if find_last_work(at, evidence, version.id, version.content, &dots)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    };
    waiting.retain(|(_, shown)| is_behind(shown).unwrap_or(true));
    waiting.into_iter().map(|(path, _)| path).collect()
}

/// Lists the databases outside ordered directories that this node has written, and that have a conflict now.
#[must_use]
pub fn list_contested(volume: &Volume) -> Vec<VolumePath> {
    let table = volume.lock();
    let written = Vec::from_iter(table.databases.written.iter().map(|(id, ())| *id));
    let view = table.shared_view().clone();
    drop(table);

    let src = volume.source(&view);
    let state = &view.state;
    let directories = volume.ordered.directories();
    let find_contested = |id: FileId| {
        let place = state.name_entry(src, id).ok()??;
        let dirs = visible::unified_dir_ids(src, state, place.parent).ok()?;
        let has_conflict = match &visible::entries_for_name(src, state, &dirs, &place.name).ok()?[..]
        {
            [] => false,
            // Writers that have changed only their logs leave equal versions of the database.
            [only] => {
                let find_copies =
                    || DatabaseCopies::find(IntentContext { src, state }, &dirs, &place.name);
                only.versions.len() > 1
                    && find_copies().is_ok_and(|copies| !copies.databases.is_empty())
            }
            _ => true,
        };
        let path = VolumePath::new(&path_in_state(src, state, id).ok()??).ok()?;
        let is_ordered = directories
            .iter()
            .any(|directory| path.starts_with(&directory.path));
        (has_conflict && !is_ordered).then_some(path)
    };
    written.into_iter().filter_map(find_contested).collect()
}
