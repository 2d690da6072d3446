//! Binds names to inodes, and reconciles the bindings when the view changes.
//!
//! Invariant: a name stays bound only while the inode's kind, content and file ids match the view,
//! or while the inode has uncommitted local changes. Everything runs under the table lock.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible::{self, EntryRole, VersionRef, VisibleEntry};
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::FileKind;
use cellfs_programs::INDEX_NAME;
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::change_times::{CountedCommits, bound_from_mtime};
use super::index_form::IndexForm;
use super::inode::{
    ChildEntry, InodeAttr, InodeContent, InodeNumber, OtherName, ROOT_INO, SubdirCount,
    VolumeInode, attr_of,
};
use super::inode_table::{CacheInvalidation, InodeTable, ListedEntry, LookupContext};
use super::submodule::in_folder;
use super::uncommitted::PendingChange;
use crate::VolumeResult;
use crate::error::VolumeError;

/// The number, content and attributes of a new inode.
struct NewInodeParts {
    ino: InodeNumber,
    data: InodeContent,
    attr: InodeAttr,
    derived_ctime: i64,
    created_ms: u64,
}

impl InodeTable {
    /// Looks up the inode for a name in a directory.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn child(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        name: &EntryName,
    ) -> Result<Option<InodeNumber>, VolumeError> {
        let d = self.directory(dir)?;
        match d.children.get(name) {
            Some(ChildEntry::Bound { ino, .. }) => return Ok(Some(*ino)),
            Some(ChildEntry::Absent { .. }) => return Ok(None),
            None => {}
        }
        let found = self.entry_in_view(cx, d, name)?;
        found.map(|s| self.bind(cx, dir, s)).transpose()
    }

    fn directory(&self, ino: InodeNumber) -> VolumeResult<&VolumeInode> {
        let dir = Some(self.inode(ino)?).filter(|i| i.kind == FileKind::Dir);
        dir.ok_or(VolumeError::NotDir)
    }

    /// Returns the entry that the view has at a name, as the folder shows it.
    fn entry_in_view(
        &self,
        cx: LookupContext<'_>,
        dir: &VolumeInode,
        name: &EntryName,
    ) -> VolumeResult<Option<VisibleEntry>> {
        if self.is_foreign_sidecar(dir.ino, name) {
            return Ok(None);
        }
        let src = RecordStore::new(&*self.view.stage, cx.cache);
        Ok(visible::lookup(src, &self.view.state, &dir.shown.dirs, name)?.and_then(in_folder))
    }

    /// Refreshes the root inode from the root's record if the view has changed. The root has
    /// no name, so no lookup covers the root.
    pub(crate) fn load_root(&mut self, cx: LookupContext<'_>) -> Result<(), VolumeError> {
        if self.root_attr_state == Some(self.view.state) {
            return Ok(());
        }
        let state = self.view.state;
        let record = state.record(RecordStore::new(&*self.view.stage, cx.cache), FileId::ROOT)?;
        // Uncommitted local changes are newer than the view.
        let is_of_root = |p: &PendingChange| p.change.id() == Some(FileId::ROOT);
        if let Some(r) = record
            && !self.uncommitted.changes().iter().any(is_of_root)
            && let Some(i) = self.inodes.get_mut(&ROOT_INO)
        {
            let f = &r.fields;
            i.attr.mode = f.mode.map_or(i.attr.mode, |m| m.value);
            i.attr.mtime = f.mtime.map_or(i.attr.mtime, |m| m.value);
            i.attr.uid = f.owner();
            i.attr.gid = f.group();
            i.attr.ctime = i.attr.ctime.max(bound_from_mtime(i.attr.mtime));
            let set = f.xattrs.iter();
            let set = set.filter_map(|(name, v)| Some((name.clone(), v.value.clone()?)));
            i.shown.xattrs = set.collect();
        }
        self.root_attr_state = Some(state);
        Ok(())
    }

    /// Lists a directory, sorted by name.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn list(&self, cx: LookupContext<'_>, dir: InodeNumber) -> VolumeResult<Vec<ListedEntry>> {
        let d = self.directory(dir)?;
        let src = RecordStore::new(&*self.view.stage, cx.cache);
        let mut out = BTreeMap::new();
        let entries = visible::list(src, &self.view.state, &d.shown.dirs)?;
        let entries = entries.into_iter().filter_map(in_folder);
        for s in entries.filter(|entry| !self.is_foreign_sidecar(dir, &entry.name)) {
            out.insert(s.name.clone(), (s.kind, None, Some(s)));
        }

        // The table's entries take precedence over the view.
        for (name, child) in &d.children {
            if let ChildEntry::Bound { ino, .. } = child {
                let bound = self.inodes.get(ino).map(|i| (i.kind, Some(*ino), None));
                out.extend(bound.map(|ino| (name.clone(), ino)));
            } else {
                out.remove(name);
            }
        }

        let listed = |(name, (kind, ino, shown))| ListedEntry {
            name,
            kind,
            ino,
            shown,
        };
        Ok(out.into_iter().map(listed).collect())
    }

    /// Binds a view entry to an inode, reusing the file's previous inode if possible.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn bind(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        s: VisibleEntry,
    ) -> Result<InodeNumber, VolumeError> {
        let name = s.name.clone();
        let id = s.id();
        let known = self.by_id.get(&id).copied();
        if let Some(ino) = known.filter(|k| self.is_name_of(*k, &s)) {
            self.follow_change_time(cx, ino, &s)?;
            self.add_name(ino, dir, s);
            return Ok(ino);
        }

        let ino = match known.filter(|k| self.may_rebind(*k, &s)) {
            Some(ino) => {
                self.follow_change_time(cx, ino, &s)?;
                ino
            }
            None => {
                let NewInodeParts {
                    ino,
                    data,
                    attr,
                    derived_ctime,
                    created_ms,
                } = self.new_inode_parts(cx, &s)?;
                let is_index =
                    name.as_bytes() == INDEX_NAME && s.kind.posix_kind() == FileKind::File;
                let index_form = if is_index {
                    IndexForm::Undecided
                } else {
                    IndexForm::Stored
                };
                let inode = VolumeInode {
                    attr,
                    derived_ctime,
                    created_ms,
                    index_form,
                    link_count: link_count_of(&s),
                    data,
                    ..VolumeInode::new(ino, s.clone())
                };
                self.inodes.insert(ino, inode);
                let known = known.and_then(|k| self.inodes.get(&k));
                let is_linked = s.links > 0 || !s.link_records.is_empty();
                // An inode without a name no longer represents the file.
                let gone = |k: &VolumeInode| is_conflict_copy(&k.shown) || k.place.is_none();
                let names_it = is_linked && !is_conflict_copy(&s) && known.is_none_or(gone);
                if s.role == EntryRole::Main || names_it || !self.by_id.contains_key(&id) {
                    self.by_id.insert(id, ino);
                }
                ino
            }
        };
        let lease = self.lease_at(dir, &name, s.kind);
        if let Some(i) = self.inodes.get_mut(&ino) {
            i.update_from_view(s);
            i.place = Some((dir, name.clone()));
            i.lease = lease;
        }
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.children.insert(name, ChildEntry::Bound { ino, since: 0 });
        }
        Ok(ino)
    }

    /// Returns the number, content and attributes of a new inode for a view entry.
    fn new_inode_parts(
        &mut self,
        cx: LookupContext<'_>,
        s: &VisibleEntry,
    ) -> Result<NewInodeParts, VolumeError> {
        let mut attr = attr_of(s);
        let data = self.data_of(cx, s)?;
        let Some(forgotten) = self.take_forgotten(s) else {
            attr.ctime = self.derive_change_time(cx, s, CountedCommits::All)?;
            return Ok(NewInodeParts {
                ino: self.ino_for(s),
                data,
                attr,
                derived_ctime: attr.ctime,
                created_ms: 0,
            });
        };
        attr.atime = forgotten.atime;
        let foreign_ctime = self.derive_change_time(cx, s, CountedCommits::Foreign)?;
        attr.ctime = foreign_ctime.max(forgotten.ctime);
        Ok(NewInodeParts {
            ino: forgotten.ino,
            data,
            attr,
            derived_ctime: 0,
            created_ms: forgotten.created_ms,
        })
    }

    /// Advances the change time of an inode that stays, if another node has changed its entry.
    fn follow_change_time(
        &mut self,
        cx: LookupContext<'_>,
        ino: InodeNumber,
        entry: &VisibleEntry,
    ) -> VolumeResult<()> {
        let ctime = self.derive_change_time(cx, entry, CountedCommits::Foreign)?;
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.attr.ctime = inode.attr.ctime.max(ctime);
        }
        Ok(())
    }

    /// Returns whether a view entry is a hard link to the inode's file, at the inode's version or
    /// at a version preceding local changes.
    fn is_name_of(&self, ino: InodeNumber, s: &VisibleEntry) -> bool {
        let Some(i) = self.inodes.get(&ino) else {
            return false;
        };
        let has_names = s.links > 0 || !s.link_records.is_empty();
        let names = !is_conflict_copy(s) && !is_conflict_copy(&i.shown);
        let same = i.kind == s.kind.posix_kind()
            && ids(&i.shown) == ids(s)
            && i.link_count > 0
            && !i.removed;
        let content = |v: &VersionRef| (v.id, v.content);
        let is_current = i
            .shown
            .versions
            .iter()
            .map(content)
            .eq(s.versions.iter().map(content));
        let ours = is_current || self.is_being_written(ino);
        has_names && names && same && ours && s.kind != FileKind::Dir
    }

    /// Binds a further hard link from the view to an inode.
    fn add_name(&mut self, ino: InodeNumber, dir: InodeNumber, s: VisibleEntry) {
        let settled = !self.is_being_written(ino);
        let name = s.name.clone();
        if let Some(i) = self.inodes.get_mut(&ino) {
            let other = OtherName {
                dir,
                name: name.clone(),
                parents: s.parents.clone(),
                role: s.role.clone(),
                link: s.link_records.clone(),
            };
            i.other_names.push(other);
            if settled {
                // The file may have changed while the inode had no name.
                i.set_primary_name(dir, &name);
                i.update_from_view(s);
            } else if i.place.is_none() {
                i.set_primary_name(dir, &name);
            }
        }
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.children.insert(name, ChildEntry::Bound { ino, since: 0 });
        }
    }

    /// Makes the given hard link the inode's primary name.
    pub fn set_primary_name(&mut self, ino: InodeNumber, dir: InodeNumber, name: &EntryName) {
        if let Some(i) = self.inodes.get_mut(&ino) {
            i.set_primary_name(dir, name);
        }
    }

    /// Returns whether a nameless inode can be reused for a view entry.
    fn may_rebind(&self, ino: InodeNumber, s: &VisibleEntry) -> bool {
        let Some(i) = self.inodes.get(&ino) else {
            return false;
        };
        // A writer must not be redirected to a conflict copy. The same holds for a program about to
        // open the file through a stale kernel dentry.
        let apart = s.role != EntryRole::Main && (i.writers > 0 || i.shown.role == EntryRole::Main);
        let free = i.place.is_none() && !i.removed && i.kind == s.kind.posix_kind() && !apart;
        let clean = !self.is_dirty(ino) && !i.is_new && !self.uncommitted.is_committing(ino);
        if s.kind == FileKind::Dir {
            // The inode and the kernel have the entries of the directories that it has stood for.
            return free && i.shown.dirs == s.dirs;
        }
        free && clean && i.shown.blob == s.blob
    }

    /// Returns the content of a view entry. A merge result that exists only in the stage is kept in
    /// memory.
    pub(crate) fn data_of(
        &self,
        cx: LookupContext<'_>,
        s: &VisibleEntry,
    ) -> Result<InodeContent, VolumeError> {
        if !s.kind.has_bytes() {
            return Ok(InodeContent::None);
        }
        let id = s.blob;
        if s.kind == FileKind::Large {
            let head = self.view.stage.get(&id, ObjectKind::Blob)?;
            let len = manifest::parse_head(&head).map_or(0, |h| h.len);
            return Ok(InodeContent::stored(s.kind, id, len));
        }
        if let Some(o) = self.view.stage.staged(&id) {
            return Ok(InodeContent::Memory(o.data));
        }
        Ok(InodeContent::stored(
            s.kind,
            id,
            cx.repo.size_of_needed(&id)?,
        ))
    }

    /// Updates a name to match the view, and appends the required invalidations to `out`.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn reconcile(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        name: &EntryName,
        out: &mut Vec<CacheInvalidation>,
    ) -> Result<(), VolumeError> {
        let mut next = self.reconcile_one(cx, dir, name, out)?;
        // The inode lost a link, so reconcile the remaining names too.
        while let Some((dir, name)) = next {
            next = self.reconcile_one(cx, dir, &name, out)?;
        }
        Ok(())
    }

    /// Reconciles a single name. If the inode loses the name, returns a remaining name of the
    /// inode.
    fn reconcile_one(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        name: &EntryName,
        out: &mut Vec<CacheInvalidation>,
    ) -> Result<Option<(InodeNumber, EntryName)>, VolumeError> {
        let entry = CacheInvalidation::Entry {
            dir,
            name: name.clone(),
        };
        let Some(d) = self.inodes.get(&dir) else {
            return Ok(None);
        };
        let child = d.children.get(name).copied();
        let busy = child.is_some_and(|c| {
            c.since() > 0
                || matches!(c, ChildEntry::Bound { ino, .. } if self.is_being_written(ino))
        });
        // Local changes take precedence until committed. Reconcile the name afterwards.
        if busy {
            self.stale.insert((dir, name.clone()));
            return Ok(None);
        }

        let mut now = self.entry_in_view(cx, d, name)?;
        self.recount_subdirs(dir, child, now.as_ref());
        let Some(ChildEntry::Bound { ino, .. }) = child else {
            out.push(entry);
            out.extend(now.and_then(|s| self.update_link_count(&s)));
            return Ok(None);
        };
        if let Some(s) = now.take_if(|s| self.still_shows(ino, s)) {
            self.follow_change_time(cx, ino, &s)?;
            if s.kind == FileKind::Dir {
                self.follow_directory(ino, &s);
            }
            if let Some(i) = self.inodes.get_mut(&ino) {
                i.set_primary_name(dir, name);
                let was = i.id();
                i.update_from_view(s);
                // If the entry combined files with equal content, a different file may be the
                // survivor.
                let is = i.id();
                if was != is && self.by_id.get(&was) == Some(&ino) {
                    self.by_id.remove(&was);
                    if i.kind != FileKind::Dir {
                        self.by_id.insert(is, ino);
                    }
                }
            }
            out.push(CacheInvalidation::Attr { ino });
            return Ok(None);
        }
        if let Some(i) = self.inodes.get_mut(&ino) {
            i.unbind(dir, name);
            if i.place.is_none() {
                i.link_count = 0;
                self.locks.note_replaced(ino);
            }
        }
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.children.remove(name);
        }
        out.push(entry);
        out.extend(now.and_then(|s| self.update_link_count(&s)));
        let next = self.inodes.get(&ino).and_then(|i| i.place.clone());
        self.drop_if_idle(ino);
        Ok(next)
    }

    /// Lets a directory that keeps its name get the changes of `entry` from now on, and notes if it has missed any.
    fn follow_directory(&mut self, ino: InodeNumber, entry: &VisibleEntry) {
        let follower = self.by_id.get(&entry.id()).copied();
        let has_ids = |inode: &VolumeInode| inode.shown.dirs == entry.dirs;
        if follower == Some(ino) && self.inodes.get(&ino).is_some_and(has_ids) {
            return;
        }
        // Below a directory that has lost its name, there may be a second inode for a directory that the folder shows.
        let is_root = |top: &VolumeInode| top.ino == ROOT_INO;
        let is_shown = |ino| self.inodes.with_ancestors(ino).any(is_root);
        if is_shown(ino) || !follower.is_some_and(is_shown) {
            self.by_id.extend(entry.dirs.iter().map(|id| (*id, ino)));
            self.outdated_dirs.push(ino);
        }
    }

    /// Returns whether an inode can keep its name when the view has `s` there.
    pub(crate) fn still_shows(&self, ino: InodeNumber, s: &VisibleEntry) -> bool {
        self.inodes
            .get(&ino)
            .filter(|i| s.kind == i.shown.kind)
            .is_some_and(|i| match s.kind {
                FileKind::Dir => s.dirs.iter().any(|d| i.shown.dirs.contains(d)),
                // With several hard links, the file ids must match exactly.
                _ if !i.other_names.is_empty() => s.blob == i.shown.blob && ids(s) == ids(&i.shown),
                _ => s.blob == i.shown.blob && s.versions.iter().any(|v| v.id == i.id()),
            })
    }

    /// Invalidates the subdirectory count if the name may have changed to or from a directory.
    fn recount_subdirs(
        &mut self,
        dir: InodeNumber,
        was: Option<ChildEntry>,
        now: Option<&VisibleEntry>,
    ) {
        let was = match was {
            Some(ChildEntry::Bound { ino, .. }) => self.inodes.get(&ino).map(|i| i.kind),
            _ => None,
        };
        let stays = was.is_some()
            && (was == Some(FileKind::Dir)) == now.is_some_and(|n| n.kind == FileKind::Dir);
        if let (false, Some(d)) = (stays, self.inodes.get_mut(&dir)) {
            d.subdirs = SubdirCount::Unknown;
        }
    }

    /// Updates the link count of the inode behind a new name.
    fn update_link_count(&mut self, s: &VisibleEntry) -> Option<CacheInvalidation> {
        let ino = *self.by_id.get(&s.id())?;
        if s.kind == FileKind::Dir || is_conflict_copy(s) || !self.is_metadata_committed(ino) {
            return None;
        }
        let i = self.inodes.get_mut(&ino)?;
        let changed =
            i.link_count > 0 && i.link_count != link_count_of(s) && !is_conflict_copy(&i.shown);
        changed.then(|| {
            i.link_count = link_count_of(s);
            CacheInvalidation::Attr { ino }
        })
    }
}

impl VolumeInode {
    /// Updates the inode from the view entry of the primary name. Preserves the local atime and
    /// ctime.
    fn update_from_view(&mut self, s: VisibleEntry) {
        let old = self.attr;
        self.attr = attr_of(&s);
        self.attr.ctime = old.ctime.max(bound_from_mtime(self.attr.mtime));
        self.attr.atime = old.atime;
        self.link_count = link_count_of(&s);
        self.shown = s;
        self.shown.versions.shrink_to_fit();
    }
}

/// Returns whether an entry is a conflict copy of a version rather than a file's name.
fn is_conflict_copy(s: &VisibleEntry) -> bool {
    s.role != EntryRole::Main
        && s.link_records.is_empty()
        && !s.versions.iter().any(|v| v.is_latest)
}

/// Returns the link count of a view entry.
fn link_count_of(s: &VisibleEntry) -> u32 {
    if is_conflict_copy(s) {
        return 1;
    }
    s.links.saturating_add(1)
}

/// Returns the ids of the files combined in a view entry.
fn ids(s: &VisibleEntry) -> BTreeSet<FileId> {
    s.versions.iter().map(|v| v.id).collect()
}
