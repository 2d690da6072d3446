//! What a mount needs from the inode table to serve programs that watch or follow files.
//!
//! Invariant: nothing here writes to the journal. Threads: any.

use cellfs_base::name::EntryName;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::FileKind;

use super::{FolderName, FsResult, InodeStat, VolumeFs, attr_at};
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::name_change::NameChange;

impl VolumeFs {
    /// Returns the directory and the name of an inode, if the inode has a name.
    #[must_use]
    pub fn place_of(&self, ino: InodeNumber) -> Option<(InodeNumber, EntryName)> {
        let (dir, name) = self.volume.lock().inodes.get(&ino)?.place.clone()?;
        Some((dir, self.own_trash().to_shown(dir, name)))
    }

    /// Returns the names that lead to an inode, also if it has moved and no program has looked up its new name.
    /// An inode that is gone has no names.
    #[must_use]
    pub fn find_current_path(&self, ino: InodeNumber) -> Vec<EntryName> {
        let table = self.volume.lock();
        let id = match table.inodes.get(&ino) {
            Some(inode) if inode.place.is_some() => return table.inodes.path_of(ino),
            Some(inode) if !inode.removed => inode.id(),
            _ => return Vec::new(),
        };
        let view = table.view.clone();
        drop(table);

        let shown = IntentContext {
            src: self.volume.source(&view),
            state: &view.state,
        };
        let path = shown.path_of(id).ok().flatten();
        path.map(|path| path.names()).unwrap_or_default()
    }

    /// Looks a name up without counting a reference of the kernel.
    pub fn peek(&self, dir: InodeNumber, name: &EntryName) -> Option<InodeStat> {
        let stat = self.lookup(dir, name.as_bytes()).ok()??;
        self.forget(stat.ino, 1);
        Some(stat)
    }

    /// Counts a reference of the kernel to an inode that may have lost its name.
    ///
    /// # Errors
    /// `Stale` if the inode is unknown.
    pub fn lookup_inode(&self, ino: InodeNumber) -> FsResult<InodeStat> {
        let mut table = self.volume.lock();
        let inode = table.inode_mut(ino)?;
        inode.lookups += 1;
        let stat = self.stat_of(inode);
        Ok(InodeStat {
            nlink: stat.nlink.max(1),
            ..stat
        })
    }

    /// Returns the attributes of an empty file or directory with a number that no inode has.
    #[must_use]
    pub fn placeholder(&self, kind: FileKind) -> InodeStat {
        let ino = self.volume.lock().fresh_ino();
        InodeStat::new(ino, kind, attr_at(0o700, None, None, 0), self.owner)
    }

    /// Returns whether the kernel may treat an inode as deleted. Such a directory is never given
    /// a name again; if the directory is restored, it gets a new inode.
    #[must_use]
    pub fn retire_inode(&self, ino: InodeNumber) -> bool {
        let mut table = self.volume.lock();
        let view = table.view.clone();
        let Some(inode) = table.inodes.get_mut(&ino).filter(|i| i.place.is_none()) else {
            return false;
        };
        if inode.kind != FileKind::Dir {
            return true;
        }
        let record = view.state.record(self.volume.source(&view), inode.id());
        inode.removed |= inode.children.is_empty()
            && record.is_ok_and(|r| r.is_none_or(|r| r.name_entry().is_none()));
        inode.removed
    }

    /// Lets a program that has just opened a file see all remote growth at once, if the program
    /// writes or is the only reader. Returns whether the kernel's size and pages may be outdated.
    #[must_use]
    pub fn reveal_growth(&self, ino: InodeNumber, write: bool) -> bool {
        let holds = &self.volume.size_holds;
        let is_alone = || self.test_inode(ino, |i| i.opens == 1);
        holds.reveal(self.mount, ino, 0)
            && (write || is_alone())
            && holds.reveal(self.mount, ino, u64::MAX)
    }

    /// Returns the invalidation that tells other mounts that a name led to `before` and now leads
    /// to `after`.
    pub(super) fn name_notice(
        &self,
        table: &InodeTable,
        at: FolderName<'_>,
        before: Option<InodeNumber>,
        after: Option<InodeNumber>,
    ) -> Option<CacheInvalidation> {
        if self.volume.mounts.count() <= 1 {
            return None;
        }
        let shown = |ino: Option<InodeNumber>| Some(&table.inodes.get(&ino?)?.shown);
        let FolderName { dir, name } = at;
        NameChange::between(dir, name, before, shown(before), shown(after))
            .map(CacheInvalidation::changed)
    }

    /// Adds a change event for watchers of other mounts for each file that `stale` lists as
    /// changed.
    pub(super) fn add_write_notices(&self, stale: &mut Vec<CacheInvalidation>) {
        let table = self.volume.lock();
        let inodes = stale.iter().filter_map(|notice| match notice {
            CacheInvalidation::Content { ino } => table.inodes.get(ino),
            _ => None,
        });
        // A write sets both times; a change of attributes sets only the change time.
        let changes: Vec<_> = inodes
            .flat_map(|i| NameChange::in_place(i, i.attr.mtime == i.attr.ctime))
            .collect();
        stale.extend(changes.into_iter().map(CacheInvalidation::changed));
    }
}
