//! Moves the inode table from one view to the next, and lists what the mounts must be told.
//!
//! Invariant: a name that cannot follow the view yet is in [`InodeTable::stale`], and is examined
//! again after the next commit or merge. Threads: the volume's, under the table's lock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cellfs_base::name::EntryName;
use cellfs_commits::view::View;
use cellfs_model::merge::diff::{self, ChangedName};
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_storage::git::objects::LayeredStore;

use super::growth::GrowthOutcome;
use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::name_change::NameChange;
use crate::receiving::{kept_locks, open_databases, refresh};
use crate::{Volume, VolumeResult};

/// Where the difference between two views comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeOrigin {
    /// A commit of writes through this node's mounts, for which watchers have had their events.
    Mounts,
    /// Another node, a push or a command.
    Elsewhere,
}

impl Volume {
    /// Updates the inode table from view `from` to view `to`, including names deferred earlier.
    pub(crate) fn reconcile_views(
        self: &Arc<Self>,
        table: &mut InodeTable,
        from: &View,
        to: &View,
        origin: ChangeOrigin,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        let waiting: Vec<_> = table.stale.drain().collect();
        let refreshed = refresh::refresh_content(self, table, from, to, stale)?;
        // The diff needs the derived objects of the two views.
        let both = LayeredStore::new(from.stage.clone(), to.stage.clone());
        let known = |id| table.by_id.contains_key(&id);
        let mut changes = diff::diff(self.store.source_of(&both), &from.state, &to.state, &known)?;
        // Names are looked up under their directory's ids, so those ids are updated first.
        changes.names.sort_by_key(|c| !stays_a_directory(c));
        // That update can take from an inode the id under which its old names are listed.
        let old_dirs: HashMap<_, _> = changes
            .names
            .iter()
            .filter_map(|c| Some((c.dir, *table.by_id.get(&c.dir)?)))
            .collect();
        let old_entries = changes.names.iter().flat_map(|c| &c.before);
        let old_blobs: HashMap<_, _> = old_entries.map(|s| (s.id(), s.blob)).collect();
        let shown = match origin {
            ChangeOrigin::Mounts => to,
            ChangeOrigin::Elsewhere => from,
        };
        open_databases::follow_view(self, table, &changes.names, &waiting, shown, stale)?;
        let mut dirs = BTreeSet::new();
        for c in &changes.names {
            let Some(&dir) = table.by_id.get(&c.dir).or_else(|| old_dirs.get(&c.dir)) else {
                continue;
            };
            let old_ino = table.inodes.bound_inode(dir, &c.name);
            let mut change = self.reconcile_name(table, dir, &c.name, c.after.as_ref(), stale)?;
            let is_news = origin == ChangeOrigin::Elsewhere || is_new_copy(c);
            if is_news && !table.stale.contains(&(dir, c.name.clone())) {
                let before = c.before.as_ref();
                let after = c.after.as_ref();
                change = NameChange::between(dir, &c.name, old_ino, before, after);
            }
            if let (Some(change), Some(after)) = (&mut change, &c.after) {
                // A file can move and change in one step.
                change.is_written |= old_blobs.get(&after.id()) != Some(&after.blob);
            }
            stale.extend(change.map(CacheInvalidation::changed));
            dirs.insert(dir);
        }
        for c in &changes.names {
            self.follow_moved_file(table, c, stale)?;
        }
        dirs.extend(changes.dirs.iter().filter_map(|id| table.by_id.get(id)));
        for (dir, name) in waiting {
            let Some(parent) = table.inodes.get(&dir) else {
                continue;
            };
            let now = visible::lookup(self.source(to), &to.state, &parent.shown.dirs, &name)?;
            let change = self.reconcile_name(table, dir, &name, now.as_ref(), stale)?;
            stale.extend(change.map(CacheInvalidation::changed));
            dirs.insert(dir);
        }
        for dir in dirs {
            if dir == ROOT_INO {
                table.load_root(self.cx())?;
            } else if let Some((p, n)) = table.inodes.get(&dir).and_then(|i| i.place.clone()) {
                table.reconcile(self.cx(), p, &n, stale)?;
            } else {
                self.detach_if_regrouped(table, dir)?;
            }
            stale.push(CacheInvalidation::Content { ino: dir });
        }
        while let Some(dir) = table.outdated_dirs.pop() {
            self.reconcile_directory(table, dir, stale)
                .inspect_err(|_| table.outdated_dirs.push(dir))?;
        }
        refresh::follow_moves(self, table, refreshed)
    }

    /// Keeps a directory that has no name from getting one again, if it has been united with another directory or
    /// parted from one. The inode would have missed the changes that are listed under the other one's id.
    fn detach_if_regrouped(&self, table: &mut InodeTable, dir: InodeNumber) -> VolumeResult<()> {
        let Some(inode) = table.inodes.get(&dir) else {
            return Ok(());
        };
        let id = inode.id();
        let now = visible::unified_dir_ids(self.source(&table.view), &table.view.state, id)?;
        if now != inode.shown.dirs && table.by_id.get(&id) == Some(&dir) {
            table.by_id.remove(&id);
        }
        Ok(())
    }

    /// Compares every name that a directory has in the table or in the view.
    fn reconcile_directory(
        self: &Arc<Self>,
        table: &mut InodeTable,
        dir: InodeNumber,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        let Some(inode) = table.inodes.get(&dir) else {
            return Ok(());
        };
        let entries = visible::list(
            self.source(&table.view),
            &table.view.state,
            &inode.shown.dirs,
        )?;
        let mut names = BTreeMap::from_iter(inode.children.keys().map(|name| (name.clone(), None)));
        names.extend(
            entries
                .iter()
                .map(|entry| (entry.name.clone(), Some(entry))),
        );
        for (name, now) in names {
            let change = self.reconcile_name(table, dir, &name, now, stale)?;
            stale.extend(change.map(CacheInvalidation::changed));
        }
        stale.push(CacheInvalidation::Content { ino: dir });
        Ok(())
    }

    /// Brings the names that could not follow the view earlier up to date.
    pub(crate) fn reconcile_waiting(
        self: &Arc<Self>,
        table: &mut InodeTable,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        let view = table.view.clone();
        self.reconcile_views(table, &view, &view, ChangeOrigin::Elsewhere, stale)
    }

    /// Makes a name show `now`. Returns the change if the name's inode grew or lost the name.
    fn reconcile_name(
        self: &Arc<Self>,
        table: &mut InodeTable,
        dir: InodeNumber,
        name: &EntryName,
        now: Option<&VisibleEntry>,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<Option<NameChange>> {
        if let Some(database) = table.database_at(dir, name) {
            table.stale.extend([(dir, name.clone()), (dir, database)]);
            return Ok(None);
        }
        if let Some(lock) = kept_locks::find_kept_lock(self, table, dir, name, now)? {
            table.open_writers.kept_locks.insert(lock);
            table.stale.insert((dir, name.clone()));
            return Ok(None);
        }
        let bound = table.inodes.bound_inode(dir, name);
        let before = bound.and_then(|ino| Some(&table.inodes.get(&ino)?.shown));
        let change = NameChange::between(dir, name, bound, before, now);
        let outcome = match (bound, now) {
            (Some(ino), Some(now)) => self.follow_growth(table, ino, now, stale),
            _ => GrowthOutcome::Unchanged,
        };
        if outcome == GrowthOutcome::Undecided {
            table.stale.insert((dir, name.clone()));
            return Ok(None);
        }
        table.reconcile(self.cx(), dir, name, stale)?;
        Ok(change.filter(|_| {
            outcome == GrowthOutcome::Extended || table.inodes.bound_inode(dir, name) != bound
        }))
    }

    /// Brings an inode that lost its name while its growth was checked up to date, under the file's new name.
    pub(super) fn find_moved_file(
        self: &Arc<Self>,
        table: &mut InodeTable,
        ino: InodeNumber,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        let Some(inode) = table.inodes.get(&ino).filter(|inode| inode.place.is_none()) else {
            return Ok(());
        };
        let view = table.view.clone();
        let src = self.source(&view);
        let Some(place) = view.state.name_entry(src, inode.id())? else {
            return Ok(());
        };
        let dirs = visible::unified_dir_ids(src, &view.state, place.parent)?;
        let change = ChangedName {
            dir: dirs.first().copied().unwrap_or(place.parent),
            before: None,
            after: visible::lookup(src, &view.state, &dirs, &place.name)?,
            name: place.name,
        };
        self.follow_moved_file(table, &change, stale)
    }

    /// Lets an inode that lost its name grow under the file's new name, as a rotated log does.
    fn follow_moved_file(
        self: &Arc<Self>,
        table: &mut InodeTable,
        change: &ChangedName,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        if let Some(now) = &change.after
            && let Some(ino) = table.by_id.get(&now.id()).copied()
            && let Some(inode) = table.inodes.get(&ino)
            && inode.place.is_none()
            && inode.opens > 0
            && inode.writers == 0
            && change.before.as_ref().map(VisibleEntry::id) != Some(now.id())
            && self.follow_growth(table, ino, now, stale) != GrowthOutcome::Undecided
            && let Some(dir) = table.by_id.get(&change.dir).copied()
            && let Some(bound) = table.child(self.cx(), dir, &change.name)?
        {
            table.drop_if_idle(bound);
        }
        Ok(())
    }
}

fn stays_a_directory(change: &ChangedName) -> bool {
    let is_dir =
        |entry: &Option<VisibleEntry>| entry.as_ref().is_some_and(|entry| !entry.dirs.is_empty());
    is_dir(&change.before) && is_dir(&change.after)
}

fn is_new_copy(change: &ChangedName) -> bool {
    matches!((&change.before, &change.after), (None, Some(s)) if s.role != EntryRole::Main)
}
