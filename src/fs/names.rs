//! Removing names, and the changes of records that removing and renaming share.

use std::sync::MutexGuard;

use super::{Fs, Result, data, link, save};
use crate::base::clock;
use crate::base::id::FileId;
use crate::base::name::EntryName;
use crate::base::stamp::Dot;
use crate::journal::Patch;
use crate::merge::intent::{self, Sight, Target};
use crate::merge::shown::{self, Role, Shown, Version};
use crate::record::change::{Change, OWN, SetField as Field};
use crate::record::model::Kind;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Child, Ino, Inode};
use crate::volume::live::{Live, Stale};

/// A file id with content dots and location dots.
pub(super) type DotsOf = (FileId, Vec<Dot>, Vec<Dot>);

/// How `rename` treats an existing destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameMode {
    /// Replace the destination.
    Replace,
    /// Fail when the new name is taken.
    NoReplace,
}

/// Maximum number of commits made to bring the view up to date before a name operation.
const COMMITS_MAX: usize = 8;

impl Fs {
    /// Unlinks a non-directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, `IsDir`, `ReadOnly`, or a journal error.
    pub fn unlink(&self, dir: Ino, name: &[u8]) -> Result<()> {
        self.remove(dir, name, false)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, `NotDir`, `NotEmpty`, `ReadOnly`, or a journal error.
    pub fn rmdir(&self, dir: Ino, name: &[u8]) -> Result<()> {
        self.remove(dir, name, true)
    }

    fn remove(&self, dir: Ino, name: &[u8], want_dir: bool) -> Result<()> {
        let name = EntryName::new(name)?;
        self.may_name(dir, &name)?;
        let seen = self.leads_to(dir, &name)?;
        if seen.is_none() {
            return Err(VolumeError::NotFound);
        }
        let mut live = self.lock_plain(|live| {
            let ino = self.named(live, dir, &name)?;
            Ok(ino.into_iter().collect())
        })?;
        let ino = self.named(&mut live, dir, &name)?;
        let ino = ino.ok_or(VolumeError::NotFound)?;
        if !is_seen(&live, ino, seen) || is_newer(&live, ino, seen) {
            // A different file or version took the name during the wait. The caller's target is
            // already gone.
            drop(live);
            self.tell_others(vec![Stale::Entry { dir, name }]);
            return Ok(());
        }
        let is_dir = live.inode(ino)?.kind == Kind::Dir;
        match (is_dir, want_dir) {
            (true, false) => return Err(VolumeError::IsDir),
            (false, true) => return Err(VolumeError::NotDir),
            (true, true) if !live.list(self.volume.cx(), ino)?.is_empty() => {
                return Err(VolumeError::NotEmpty);
            }
            _ => {}
        }
        let heir = link::heir(&live, ino)?;
        let mut changes = match &heir {
            Some(heir) => self.inherit_changes(&live, ino, heir)?,
            None => self.drop_changes(&live, ino)?,
        };
        let now = clock::now_ns();
        let parent = live.inode(dir)?.id();
        changes.push(Change::Field {
            id: parent,
            field: Field::SetMtime(now),
        });
        let patches = changes.into_iter().map(Patch::Meta).collect();
        let entry = self.volume.log(&mut live, patches)?;
        let notice = self.name_notice(&live, (dir, &name), Some(ino), None);
        save::leave(&self.volume, &mut live, ino, (dir, &name), None);
        live.set_child(dir, name.clone(), Child::Absent { since: entry });
        live.mark_removed(ino, now);
        if let Some(heir) = heir {
            link::inherit(&mut live, ino, heir, entry);
        }
        live.touch_dir(dir, now);
        if is_dir {
            live.inode_mut(dir)?.subdirs.change(-1);
        }
        drop(live);
        self.volume.wake();
        let stale = [Stale::Entry { dir, name }, Stale::Attr { ino }];
        self.tell_others(stale.into_iter().chain(notice).collect());
        Ok(())
    }

    /// Looks up a name and makes the name the inode's primary name.
    pub(super) fn named(&self, live: &mut Live, dir: Ino, name: &EntryName) -> Result<Option<Ino>> {
        let ino = live.child(self.volume.cx(), dir, name)?;
        if let Some(ino) = ino {
            live.turn(ino, dir, name);
        }
        Ok(ino)
    }

    /// Returns the changes that remove an inode's primary name.
    pub(super) fn drop_changes(&self, live: &Live, ino: Ino) -> Result<Vec<Change>> {
        let i = live.inode(ino)?;
        if self.is_as_shown(live, ino)? {
            let src = self.volume.source(&live.view);
            let state = &live.view.state;
            let mut out = intent::delete(Sight { src, state }, &i.shown)?;
            // Drop the content explicitly with the last name, so recovery discards the content too.
            if i.kind != Kind::Dir && !i.has_other_names() {
                out.extend(link::end_unlinked(&out));
            }
            return Ok(out);
        }
        // The view differs from the inode, so build the changes from the versions seen locally.
        let beside = match i.kind {
            Kind::Dir => Vec::new(),
            _ => self.beside_other_names(live, i)?,
        };
        let mut out = link::drop_name(i, &self.all_dots(live, i)?, &beside);
        if i.kind != Kind::Dir && i.has_other_names() {
            return Ok(out);
        }
        for (id, content, location) in self.all_dots(live, i)? {
            out.push(Change::Drop {
                id,
                content,
                location,
            });
        }
        for v in self.beside(live, i)? {
            let stays = !i.shown.link.is_empty() && v.id == i.id();
            if stays {
                // The last link becomes the file's own location, where only conflict copies remain.
                out.push(Change::Move {
                    id: v.id,
                    base: vec![OWN],
                    parent: i.shown.parents.first().copied().unwrap_or(FileId::ROOT),
                    name: i.shown.name.clone(),
                    prev: None,
                });
            }
            out.push(Change::MarkCopy {
                id: v.id,
                content: v.content,
                location: if stays { OWN } else { v.location },
            });
        }
        Ok(out)
    }

    /// Locks the table for a name operation on the selected inodes. If a file has several versions,
    /// first commits the pending changes so the view is accurate. An uncontested file needs no
    /// commit.
    pub(super) fn lock_plain(
        &self,
        of: impl Fn(&mut Live) -> Result<Vec<Ino>>,
    ) -> Result<MutexGuard<'_, Live>> {
        for n in 0..COMMITS_MAX {
            let mut live = self.lock_alone(&of)?;
            let mut inos = of(&mut live)?;
            let mut all = true;
            let mut beside = Vec::new();
            for ino in &inos {
                // An operation on a conflict copy may move the content to a different file id.
                let waits = is_dirty_copy(live.inode(*ino)?);
                let alone = self.is_alone(&live, *ino)?;
                let plain = alone || self.is_as_shown(&live, *ino)?;
                all = all && plain && !waits;
                if !alone {
                    beside.extend(self.writers_beside(&live, *ino)?);
                }
            }
            // An operation on the main name may also reference the versions of the conflict copies.
            all = all && beside.is_empty();
            inos.extend(beside);
            if all {
                return Ok(live);
            }
            if n > 0 {
                // The first commit was not enough: the changes are held back together with a
                // different dirty file.
                inos.extend(&live.dirty);
            }
            for ino in inos {
                data::settle(&mut live, ino)?;
            }
            drop(live);
            if self.volume.commit_now().is_err() {
                // Removing files must work on a full disk.
                break;
            }
        }
        // The commit failed or the file keeps changing. Fall back to the versions in the inode.
        self.lock_alone(of)
    }

    /// Returns the inodes with uncommitted writes to files that have conflict copies at an inode's
    /// name.
    fn writers_beside(&self, live: &Live, ino: Ino) -> Result<Vec<Ino>> {
        let beside = self.beside(live, live.inode(ino)?)?;
        let writers = beside.iter().filter_map(|v| live.writer_of(v.id));
        Ok(writers.filter(|w| *w != ino).collect())
    }

    /// Returns whether an inode's file has a single version and no conflict copy.
    fn is_alone(&self, live: &Live, ino: Ino) -> Result<bool> {
        let i = live.inode(ino)?;
        let s = &i.shown;
        if i.kind == Kind::Dir {
            return Ok(true);
        }
        if s.role != Role::Main || s.versions.len() > 1 || s.link.len() > 1 {
            return Ok(false);
        }
        let (src, state) = (self.volume.source(&live.view), &live.view.state);
        let record = state.record(src, i.id())?;
        if record.is_some_and(|r| r.is_contested()) {
            return Ok(false);
        }
        Ok(shown::group(src, state, &s.parents, &s.name)?.len() <= 1)
    }

    /// Returns whether the view has the inode's versions at the inode's name. If so, changes are
    /// computed from the view; otherwise from the inode.
    pub(super) fn is_as_shown(&self, live: &Live, ino: Ino) -> Result<bool> {
        let s = &live.inode(ino)?.shown;
        if !live.is_settled(ino) {
            return Ok(false);
        }
        let (src, state) = (self.volume.source(&live.view), &live.view.state);
        let now = shown::lookup(src, state, &s.parents, &s.name)?;
        let same = |n: &Shown| n.versions == s.versions && n.link == s.link;
        Ok(now.is_some_and(|n| n.dirs == s.dirs && (s.kind == Kind::Dir || same(&n))))
    }

    /// Returns the versions shown as conflict copies of an inode's primary name.
    fn beside(&self, live: &Live, i: &Inode) -> Result<Vec<Version>> {
        let (src, state) = (self.volume.source(&live.view), &live.view.state);
        if i.kind == Kind::Dir || i.shown.role != Role::Main {
            return Ok(Vec::new());
        }
        let all = shown::group(src, state, &i.shown.parents, &i.shown.name)?;
        let copies = all.into_iter().filter(|s| s.role != Role::Main);
        // Exclude a conflict copy that an uncommitted rename moved to the main name.
        let is_own = |v: &Version| {
            let mut own = i.shown.versions.iter();
            own.any(|o| (o.id, o.content) == (v.id, v.content))
        };
        let all = copies.flat_map(|s| s.versions);
        Ok(all.filter(|v| !is_own(v)).collect())
    }

    /// Returns a file's versions shown as conflict copies of any of the file's names.
    pub(super) fn beside_other_names(&self, live: &Live, i: &Inode) -> Result<Vec<Version>> {
        let (src, state) = (self.volume.source(&live.view), &live.view.state);
        let mut out = Vec::new();
        let record = state.record(src, i.id())?;
        let places = record.map_or(Ok(Vec::new()), |r| state.places(src, &r))?;
        for place in places {
            let dirs = shown::unified(src, state, place.parent)?;
            let all = shown::group(src, state, &dirs, &place.name)?;
            let copies = all.into_iter().filter(|s| s.role != Role::Main);
            let own = copies.flat_map(|s| s.versions);
            out.extend(own.filter(|v| v.id == i.id() && !i.shown.versions.contains(v)));
        }
        Ok(out)
    }

    /// Returns the content and location dots, committed or not, of the files that an inode
    /// represents. Excludes conflict copies.
    pub(super) fn all_dots(&self, live: &Live, i: &Inode) -> Result<Vec<DotsOf>> {
        let mut beside = self.beside(live, i)?;
        if i.has_other_names() {
            beside.extend(self.beside_other_names(live, i)?);
        }
        let src = self.volume.source(&live.view);
        let mut ids: Vec<FileId> = i.shown.dirs.clone();
        ids.extend(i.shown.versions.iter().map(|v| v.id));
        ids.sort_unstable();
        ids.dedup();
        let mut out = Vec::new();
        for id in ids {
            let own = i.shown.versions.iter().filter(|v| v.id == id);
            let mut content: Vec<Dot> = own.clone().map(|v| v.content).collect();
            let mut location: Vec<Dot> = own.map(|v| v.location).collect();
            if let Some(r) = live.view.state.record(src, id)? {
                // Include only dots written or seen locally. An unseen remote version must survive.
                let own = |dot: &Dot| dot.branch == live.numbers.branch || i.kind == Kind::Dir;
                let was = |dot: &Dot, part: fn(&Version) -> Dot| {
                    let mut before = i.before.iter().filter(|v| v.id == id);
                    own(dot) || before.any(|v| part(v) == *dot)
                };
                let is_beside = |dot: &Dot| beside.iter().any(|v| v.id == id && v.content == *dot);
                let others = r.content.iter().map(|c| c.stamp.dot());
                content.extend(others.filter(|d| was(d, |v| v.content) && !is_beside(d)));
                let others = r.location.iter().map(|l| l.stamp.dot());
                location.extend(others.filter(|d| was(d, |v| v.location)));
            }
            out.push((id, content, location));
        }
        Ok(out)
    }

    /// Finishes an operation on two names: updates the directories, wakes the worker and
    /// invalidates caches.
    pub(super) fn names_changed(
        &self,
        mut live: MutexGuard<'_, Live>,
        names: [(Ino, EntryName); 2],
        notices: [Option<Stale>; 2],
        now: i64,
    ) {
        for (dir, _) in &names {
            live.touch_dir(*dir, now);
        }
        drop(live);
        self.volume.wake();
        let entry = |(dir, name)| Stale::Entry { dir, name };
        let notices = notices.into_iter().flatten();
        self.tell_others(notices.chain(names.map(entry)).collect());
    }

    /// Returns the inode number and file id for a name.
    pub(super) fn leads_to(&self, dir: Ino, name: &EntryName) -> Result<Option<(Ino, FileId)>> {
        let mut live = self.volume.lock();
        let ino = live.child(self.volume.cx(), dir, name)?;
        ino.map_or(Ok(None), |i| Ok(Some((i, live.inode(i)?.id()))))
    }

    pub(super) fn move_changes(
        &self,
        live: &mut Live,
        (ino, target): (Ino, Option<Ino>),
        (to, new): (Ino, &EntryName),
    ) -> Result<Vec<Change>> {
        must_be_in_a_commit(live.inode(ino)?)?;
        let fresh = live.mint();
        let dirs = live.inode(to)?.shown.dirs.clone();
        let known = self.is_as_shown(live, ino)?;
        if known && target.map_or(Ok(true), |t| self.is_as_shown(live, t))? {
            let src = self.volume.source(&live.view);
            let state = &live.view.state;
            let place = Target {
                dirs: &dirs,
                name: new,
            };
            let replaced = match target {
                Some(t) => Some(&live.inode(t)?.shown),
                None => None,
            };
            let shown = &live.inode(ino)?.shown;
            return Ok(intent::rename(
                Sight { src, state },
                shown,
                place,
                replaced,
                fresh,
            )?);
        }
        let mut out = Vec::new();
        if let Some(t) = target {
            out.extend(self.drop_changes(live, t)?);
        }
        let i = live.inode(ino)?;
        let prev = i.shown.parents.first().map(|p| (*p, i.shown.name.clone()));
        let ids: Vec<FileId> = i.shown.versions.iter().map(|v| v.id).collect();
        let beside = self.beside(live, i)?;
        let own = match i.shown.link.is_empty() {
            true => self.all_dots(live, i)?,
            false => link::dots_of_name(i),
        };
        for (id, _, base) in own {
            out.push(Change::Move {
                id,
                base,
                parent: dirs.first().copied().unwrap_or(FileId::ROOT),
                name: new.clone(),
                prev: prev.clone(),
            });
        }
        for v in beside {
            // Conflict copies of the same file follow the rename.
            let goes = ids.contains(&v.id);
            out.push(Change::MarkCopy {
                id: v.id,
                content: v.content,
                location: if goes { OWN } else { v.location },
            });
        }
        Ok(out)
    }
}

/// Returns whether a name still refers to the same file as `before`. Always true for a directory,
/// which has no content to lose.
pub(super) fn is_seen(live: &Live, ino: Ino, before: Option<(Ino, FileId)>) -> bool {
    let same = |i: &Inode| before.is_some_and(|(b, id)| b == ino || id == i.id());
    let now = live.inode(ino);
    now.is_ok_and(|i| i.kind == Kind::Dir || same(i))
}

/// Returns whether an unseen version of the same file took the name. Local writes keep the inode,
/// so a new inode means a remote version.
pub(super) fn is_newer(live: &Live, ino: Ino, before: Option<(Ino, FileId)>) -> bool {
    let now = live.inode(ino);
    let same = |i: &Inode| before.is_some_and(|(b, id)| b != ino && id == i.id());
    now.is_ok_and(|i| i.kind != Kind::Dir && same(i))
}

/// Returns the new file id if the changes split the moved entry off as a separate file.
pub(super) fn born_in(changes: &[Change]) -> Option<FileId> {
    changes.iter().find_map(|c| match c {
        Change::Born { id, .. } => Some(*id),
        _ => None,
    })
}

fn is_dirty_copy(i: &Inode) -> bool {
    i.shown.role != Role::Main && i.dirty.is_some()
}

/// Fails for a conflict copy with uncommitted writes. Such a copy can be removed, but not moved or
/// linked: recovery would attribute the writes to the wrong file.
pub(super) fn must_be_in_a_commit(i: &Inode) -> Result<()> {
    if is_dirty_copy(i) {
        return Err(std::io::Error::from(std::io::ErrorKind::ResourceBusy).into());
    }
    Ok(())
}

/// Returns whether `dir` is `top` or a descendant of `top`.
pub(super) fn is_inside(live: &Live, dir: Ino, top: Ino) -> bool {
    let mut at = dir;
    for _ in 0..4096 {
        if at == top {
            return true;
        }
        match live.inodes.get(&at).and_then(|i| i.place.as_ref()) {
            Some((p, _)) => at = *p,
            None => return false,
        }
    }
    true
}
