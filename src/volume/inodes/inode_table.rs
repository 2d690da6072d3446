//! The inode table behind the mounts: inodes, names that differ from the view, and uncommitted
//! changes.
//!
//! Invariant: a mount shows the view plus the names and content recorded in the table. An inode's
//! content changes only by writes through a mount and by remote appends; any other remote version
//! gets a new inode. A single mutex in [`crate::Volume`] guards the table and is never held while
//! waiting for the kernel, an fsync or the network.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry, default_mode};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{ObjectKind, id_of};
use cellfs_storage::git::repo::BareRepo;
use serde::{Deserialize, Serialize};

use super::forgotten::{ForgottenInode, ForgottenInodes};
use super::growth_checks::GrowthChecks;
use super::hold_table::HoldTable;
use super::inode::{ChildEntry, InodeContent, InodeMap, InodeNumber, ROOT_INO, VolumeInode};
use super::late_commits::LateCommits;
use super::name_change::NameChange;
use super::uncommitted::{PendingName, UncommittedWrites};
use super::vacated::{RecentNames, VacatedName, VacatedPath};
use crate::error::VolumeError;
use crate::history::counters::BranchCounters;
use crate::inodes::waiting::WaitingFiles;

/// The stores that lookups read, in addition to the inode table.
#[derive(Debug, Clone, Copy)]
pub struct LookupContext<'a> {
    /// The repository.
    pub repo: &'a BareRepo,
    /// Decoded records.
    pub cache: &'a TrieCache,
}

impl<'a> LookupContext<'a> {
    pub(crate) fn of(store: &'a VolumeStore) -> Self {
        Self {
            repo: &store.repo,
            cache: &store.cache,
        }
    }
}

/// A kernel cache entry that must be invalidated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CacheInvalidation {
    /// A directory entry.
    Entry {
        /// The directory.
        dir: InodeNumber,
        /// The entry name.
        name: EntryName,
    },
    /// Times and permissions of an inode.
    Attr {
        /// The inode.
        ino: InodeNumber,
    },
    /// Times and permissions, and the bytes of a file or the listing of a directory.
    Content {
        /// The inode.
        ino: InodeNumber,
    },
    /// The end of a file that grew on another node; see [`super::size_holds`].
    Grown {
        /// The inode.
        ino: InodeNumber,
        /// The new length.
        len: u64,
        /// Cached content before this offset is still valid.
        from: u64,
    },
    /// Nothing to invalidate, but programs that watch the name must get an event.
    #[serde(skip)]
    Changed(Box<NameChange>),
}

impl CacheInvalidation {
    /// Wraps a change for watchers.
    #[must_use]
    pub fn changed(change: NameChange) -> Self {
        Self::Changed(Box::new(change))
    }
}

/// An entry in a directory listing.
#[derive(Debug)]
pub struct ListedEntry {
    /// The name.
    pub name: EntryName,
    /// The file type.
    pub kind: FileKind,
    /// The inode, if the name is bound.
    pub ino: Option<InodeNumber>,
    /// The view entry, if the name is not bound.
    pub shown: Option<VisibleEntry>,
}

/// The inodes and uncommitted changes of a volume. See the module documentation.
#[derive(Debug)]
pub struct InodeTable {
    /// What the folders show: the shared view, the commits that wait for the voters, and the holds.
    pub view: View,
    pub(crate) holds: HoldTable,
    pub(crate) late_commits: LateCommits,
    pub(super) unsettled: super::unsettled::UnsettledCache,
    /// Inodes by number.
    pub inodes: InodeMap,
    /// The inode for a file id, while the inode is bound or can be rebound.
    pub by_id: HashMap<FileId, InodeNumber>,
    pub(crate) uncommitted: UncommittedWrites,
    /// The dirty inodes whose commit waits for a rename to a local name.
    pub(crate) waiting: WaitingFiles,
    /// The view that the inodes still show, after an attempt to follow a later one has failed.
    pub(crate) unreconciled_since: Option<View>,
    /// Names that changed remotely during a local write and still need reconciling.
    pub stale: HashSet<(InodeNumber, EntryName)>,
    /// The directories whose entries must all be compared with the view, because they now stand for other directories
    /// of the view, or because another inode has got their changes meanwhile.
    pub(crate) outdated_dirs: Vec<InodeNumber>,
    /// Counters of the current run's branch.
    pub counters: BranchCounters,
    pub(crate) earlier_commits: super::own_commits::EarlierCommits,
    /// The last head record in the journal.
    pub last_committed: Option<cellfs_commits::journal::HeadRecord>,
    /// The state that the root's attributes were read from.
    pub root_attr_state: Option<cellfs_model::record::state::RecordState>,
    /// Names recently vacated by an unlink or a rename.
    pub(crate) vacated: RecentNames<(InodeNumber, EntryName), VacatedName>,
    /// The same for clients without a mount, by the id of the directory.
    pub(crate) vacated_paths: RecentNames<(FileId, EntryName), VacatedPath>,
    pub(crate) tenures: super::name_tenures::NameTenures,
    /// Inodes forgotten by the kernel whose numbers or times cannot be derived from the view.
    pub(crate) forgotten: ForgottenInodes,
    pub(crate) arrivals: super::arrivals::ArrivalMarks,
    pub(crate) next_ino: InodeNumber,
    pub(crate) growth: GrowthChecks,
    pub(super) releases: super::idle_inodes::InodeReleases,
    /// The locks of programs.
    pub locks: super::locks::LockTable,
    pub(crate) databases: cellfs_programs::DatabaseTable,
    pub(crate) ordered: super::ordering::OrderedState,
    pub(crate) open_writers: super::open_writers::OpenWriters,
    pub(crate) loose_objects: super::loose_objects::LooseObjectBatch,
}

/// Start of the sequentially allocated inode numbers. Lower numbers are hashes.
pub(crate) const FIRST_FRESH: InodeNumber = 1 << 63;

impl InodeTable {
    /// Creates a table with only the root inode.
    #[must_use]
    pub fn new(view: View, counters: BranchCounters) -> Self {
        let mut table = Self {
            view,
            holds: HoldTable::default(),
            late_commits: LateCommits::default(),
            unsettled: Default::default(),
            inodes: InodeMap::default(),
            by_id: HashMap::new(),
            uncommitted: UncommittedWrites::default(),
            waiting: WaitingFiles::default(),
            unreconciled_since: None,
            stale: HashSet::new(),
            outdated_dirs: Vec::new(),
            counters,
            earlier_commits: Default::default(),
            last_committed: None,
            root_attr_state: None,
            vacated: RecentNames::default(),
            vacated_paths: RecentNames::default(),
            tenures: Default::default(),
            forgotten: ForgottenInodes::default(),
            arrivals: Default::default(),
            next_ino: FIRST_FRESH,
            growth: GrowthChecks::default(),
            releases: Default::default(),
            locks: Default::default(),
            databases: Default::default(),
            ordered: Default::default(),
            open_writers: Default::default(),
            loose_objects: Default::default(),
        };
        table.inodes.insert(ROOT_INO, root_inode());
        table.by_id.insert(FileId::ROOT, ROOT_INO);
        table
    }

    /// Iterates over the inodes with content that no commit has taken.
    pub(crate) fn dirty_inodes(&self) -> impl Iterator<Item = &VolumeInode> {
        let numbers = self.uncommitted.dirty_inodes();
        numbers.filter_map(|ino| self.inodes.get(&ino))
    }

    /// Returns whether an inode has content that no commit has taken.
    pub(crate) fn is_dirty(&self, ino: InodeNumber) -> bool {
        self.uncommitted.is_dirty(ino)
    }

    /// Records a write to an inode, unless the inode has no name left.
    pub(crate) fn note_write(&mut self, ino: InodeNumber) {
        if let Some(inode) = self.inodes.get(&ino).filter(|inode| !inode.removed) {
            self.uncommitted.note_write(ino, inode.id(), Instant::now());
        }
    }

    /// Allocates an unused inode number.
    pub fn fresh_ino(&mut self) -> InodeNumber {
        self.next_ino += 1;
        self.next_ino
    }

    /// Returns the inode number for a view entry: stable across lookups, and different for a new
    /// version.
    pub(super) fn ino_for(&mut self, s: &VisibleEntry) -> InodeNumber {
        let ino = stable_ino(s);
        if self.inodes.contains_key(&ino) {
            return self.fresh_ino();
        }
        ino
    }

    /// Takes the number, atime and ctime of a forgotten inode, if the content is unchanged.
    pub(super) fn take_forgotten(&mut self, s: &VisibleEntry) -> Option<ForgottenInode> {
        let f = self.forgotten.take(s.id())?;
        let matches = f.blob == s.blob && !self.inodes.contains_key(&f.ino);
        matches.then_some(f)
    }

    fn save_forgotten(&mut self, gone: &VolumeInode) {
        let times = [gone.attr.atime, gone.attr.ctime];
        let is_derivable = gone.ino < FIRST_FRESH && times == [gone.attr.mtime, gone.derived_ctime];
        if gone.removed || gone.place.is_none() || is_derivable {
            return;
        }
        let f = ForgottenInode {
            ino: gone.ino,
            blob: gone.shown.blob,
            atime: gone.attr.atime,
            ctime: gone.attr.ctime,
            created_ms: gone.created_ms,
        };
        self.forgotten.insert(gone.id(), f);
    }

    /// Allocates an id for a new file.
    pub fn allocate_file_id(&mut self) -> FileId {
        self.counters.allocate_file_id()
    }

    /// Returns the inode for a number received from the kernel.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn inode(&self, ino: InodeNumber) -> Result<&VolumeInode, VolumeError> {
        self.inodes.get(&ino).ok_or(VolumeError::Stale)
    }

    /// Returns an inode for modification.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn inode_mut(&mut self, ino: InodeNumber) -> Result<&mut VolumeInode, VolumeError> {
        self.inodes.get_mut(&ino).ok_or(VolumeError::Stale)
    }

    /// Marks a name as differing from the view since a journal entry.
    pub fn set_child(&mut self, dir: InodeNumber, name: EntryName, child: ChildEntry) {
        if let Some(parent) = self.inodes.get_mut(&dir) {
            let changed = PendingName {
                dir,
                dir_id: parent.id(),
                name: name.clone(),
            };
            self.uncommitted.note_name(child.since(), changed);
            parent.children.insert(name, child);
        }
    }

    /// Drops `n` kernel references to an inode.
    pub fn forget(&mut self, ino: InodeNumber, n: u64) {
        if let Some(i) = self.inodes.get_mut(&ino) {
            i.lookups = i.lookups.saturating_sub(n);
        }
        self.drop_if_idle(ino);
    }

    /// Frees the in-memory content of a closed, committed file. The caller must have checked that
    /// the content equals the inode's blob.
    fn free_buffer(&mut self, ino: InodeNumber) {
        let is_uncommitted = self.is_dirty(ino) || self.uncommitted.is_committing(ino);
        // A merge result exists only in the view's stage and cannot be reread from the store.
        if let Some(i) = self.inodes.get_mut(&ino)
            && let InodeContent::Memory(bytes) = &i.data
            && !(is_uncommitted || i.is_new || i.removed)
            && i.opens == 0
            && self.view.stage.staged(&i.shown.blob).is_none()
        {
            i.data = InodeContent::stored(i.shown.kind, i.shown.blob, bytes.len() as u64);
        }
    }

    /// Frees an inode's buffer if the buffer is still `written`, which was committed as `blob`.
    pub(crate) fn free_buffer_after_commit(
        &mut self,
        ino: InodeNumber,
        written: &InodeContent,
        blob: Oid,
    ) {
        if let Some(i) = self.inodes.get(&ino).filter(|i| i.shown.blob == blob)
            && let (InodeContent::Memory(now), InodeContent::Memory(then)) = (&i.data, written)
            && Arc::ptr_eq(now, then)
        {
            self.free_buffer(ino);
        }
    }

    /// Frees the buffer of a file that was committed while still open.
    pub fn free_buffer_after_close(&mut self, ino: InodeNumber) {
        if let Some(i) = self.inodes.get(&ino)
            && let InodeContent::Memory(bytes) = &i.data
            && !self.is_dirty(ino)
            && i.opens == 0
            && self.view.stage.staged(&i.shown.blob).is_none()
            && id_of(ObjectKind::Blob, bytes) == i.shown.blob
        {
            self.free_buffer(ino);
        }
    }

    /// Removes an idle inode, then any ancestors that become idle.
    pub fn drop_if_idle(&mut self, ino: InodeNumber) {
        let mut at = ino;
        while let Some(i) = self.inodes.get(&at) {
            let bound_by_journal = i.places().any(|(d, n)| {
                let c = self.inodes.get(&d).and_then(|d| d.children.get(n));
                c.is_some_and(|c| c.since() > 0)
            });
            let writes = &self.uncommitted;
            let busy = writes.is_dirty(at) || writes.is_committing(at) || writes.is_touched(at);
            if !i.is_idle() || bound_by_journal || busy {
                return;
            }
            let id = i.id();
            let Some(gone) = self.inodes.remove(&at) else {
                return;
            };
            if self.by_id.get(&id) == Some(&at) {
                self.by_id.remove(&id);
            }
            self.save_forgotten(&gone);
            self.note_forgotten_arrival(&gone);
            self.ordered.revoked.remove(&at);
            for o in &gone.other_names {
                self.inodes.remove_child(o.dir, &o.name, at);
                self.drop_if_idle(o.dir);
            }
            let Some((dir, name)) = gone.place else {
                return;
            };
            self.inodes.remove_child(dir, &name, at);
            at = dir;
        }
    }

    /// Returns whether the view includes an inode's creation, names and attributes.
    #[must_use]
    pub fn is_metadata_committed(&self, ino: InodeNumber) -> bool {
        let born = self.inodes.get(&ino).is_some_and(|i| i.is_new);
        !born && !self.uncommitted.is_committing(ino) && !self.uncommitted.is_touched(ino)
    }

    /// Returns a different inode of the same file with uncommitted content, if any.
    #[must_use]
    pub fn other_writer(&self, ino: InodeNumber) -> Option<InodeNumber> {
        let id = self.inodes.get(&ino)?.id();
        self.writer_of(id).filter(|other| *other != ino)
    }

    /// Returns the inode that holds a file's uncommitted next version, if any.
    #[must_use]
    pub fn writer_of(&self, id: FileId) -> Option<InodeNumber> {
        let ino = self.uncommitted.last_writer(id)?;
        let i = self.inodes.get(&ino)?;
        let waits = self.is_dirty(ino) || self.uncommitted.is_committing(ino);
        (waits && i.id() == id && !i.removed).then_some(ino)
    }

    pub(crate) fn is_being_written(&self, ino: InodeNumber) -> bool {
        let is_unsettled = |i: &VolumeInode| (self.is_dirty(ino) || i.is_new) && !i.removed;
        let unsettled = self.inodes.get(&ino).is_some_and(is_unsettled);
        unsettled || self.uncommitted.is_committing(ino) || self.uncommitted.is_touched(ino)
    }

    /// Updates a directory's times after an entry is added or removed.
    pub fn touch_dir(&mut self, dir: InodeNumber, now: i64) {
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.attr.mtime = now;
            d.attr.ctime = now;
            self.uncommitted.touch(dir);
        }
    }

    /// Records a local unlink of an inode's primary name. After the last name is gone, the content
    /// stays only for open handles.
    pub fn mark_removed(&mut self, ino: InodeNumber, now: i64) {
        self.note_log_end(ino);
        if let Some(i) = self.inodes.get_mut(&ino) {
            if i.has_other_names() {
                if let Some((dir, name)) = i.place.clone() {
                    i.unbind(dir, &name);
                }
                i.link_count = i.link_count.saturating_sub(1).max(1);
                i.attr.ctime = now;
                self.uncommitted.touch(ino);
                return;
            }
            i.removed = true;
            i.link_count = 0;
            i.place = None;
            i.attr.ctime = now;
        }
        self.uncommitted.discard_content(ino);
        self.drop_if_idle(ino);
    }

    /// Records a local rename of an inode.
    pub fn mark_moved(&mut self, ino: InodeNumber, dir: InodeNumber, name: EntryName, now: i64) {
        let parents = self.inodes.get(&dir).map(|d| d.shown.dirs.clone());
        let Some(i) = self.inodes.get_mut(&ino) else {
            return;
        };
        i.remember_versions();
        i.place = Some((dir, name.clone()));
        i.attr.ctime = now;
        i.shown.name = name;
        i.shown.role = EntryRole::Main;
        i.shown.parents = parents.unwrap_or_default();
        // The entry may have combined several files or links. A rename keeps only the first.
        let first = i.shown.versions.first().map(|v| v.id);
        i.shown.versions.retain(|v| Some(v.id) == first);
        i.shown.link_records.truncate(1);
        let moved = match i.shown.link_records.as_mut_slice() {
            [] => i.shown.versions.as_mut_slice(),
            link => link,
        };
        for v in moved {
            v.location = Dot::default();
        }

        if i.kind == FileKind::Dir {
            let id = i.id();
            let above = self.inodes.with_ancestors(dir);
            let ancestors = above.map(VolumeInode::id).collect();
            self.uncommitted.note_directory_move(id, ancestors);
        }
        self.uncommitted.touch(ino);
    }

    /// Returns the number of files with uncommitted changes.
    #[must_use]
    pub fn dirty_count(&self) -> usize {
        let writes = &self.uncommitted;
        let changes = writes.changes().iter();
        let mut all: BTreeSet<FileId> = changes.filter_map(|p| p.change.id()).collect();
        let inos = writes.dirty_inodes().chain(writes.committing_inodes());
        all.extend(inos.filter_map(|ino| Some(self.inodes.get(&ino)?.id())));
        all.len()
            + self
                .ordered
                .proposal
                .as_ref()
                .map_or(0, |proposal| proposal.commits.len())
    }
}

/// Derives an inode number from a directory's id, or from a file's id and versions. The upper half
/// of the range is reserved for [`InodeTable::fresh_ino`].
#[must_use]
pub fn stable_ino(s: &VisibleEntry) -> InodeNumber {
    let mut h = blake3::Hasher::new();
    match s.dirs.first() {
        Some(d) => {
            h.update(&d.as_u128().to_le_bytes());
        }
        None => {
            for v in &s.versions {
                h.update(&v.id.as_u128().to_le_bytes());
                h.update(&v.content.branch.0.to_le_bytes());
                h.update(&v.content.seq.to_le_bytes());
            }
        }
    }
    let mut b = [0; 8];
    h.finalize_xof().fill(&mut b);
    (u64::from_le_bytes(b) >> 1).max(ROOT_INO + 1)
}

fn root_inode() -> VolumeInode {
    let shown = VisibleEntry {
        name: EntryName::new(b"root").expect("the literal is a valid entry name"),
        role: EntryRole::Main,
        dirs: vec![FileId::ROOT],
        kind: FileKind::Dir,
        blob: null_oid(),
        mode: default_mode(FileKind::Dir),
        mtime: 0,
        uid: None,
        gid: None,
        parents: Vec::new(),
        versions: Vec::new(),
        merged: false,
        link_records: Vec::new(),
        links: 0,
        xattrs: BTreeMap::new(),
    };
    let mut root = VolumeInode::new(ROOT_INO, shown);
    root.lookups = 1;
    // The record of the root has no time until the first write.
    root.attr.mtime = cellfs_base::clock::now_ns();
    root
}

/// Returns the null object id, which means no content.
#[must_use]
pub fn null_oid() -> Oid {
    Oid::null(gix_hash::Kind::Sha1)
}

/// Wraps bytes as in-memory inode content.
#[must_use]
pub fn memory(bytes: Vec<u8>) -> InodeContent {
    InodeContent::Memory(Arc::new(bytes))
}
