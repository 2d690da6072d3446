//! The table behind the mount: inodes, the names that differ from the view, changes to commit.
//!
//! Invariant: what the mount shows = the view + the names and bytes marked here. An inode's
//! bytes change only by writes through the mount and by remote appends; any other remote version
//! gets an inode of its own.
//!
//! All of it is under one mutex of [`super::Volume`], which is never held
//! while waiting for the kernel, the disk's fsync or the network.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use serde::{Deserialize, Serialize};

use super::error::VolumeError;
use super::growth_checks::GrowthChecks;
use super::inode::{Child, Data, Ino, Inode, Inodes, Pages, ROOT_INO, Subdirs, attr_of};
use super::name_change::NameChange;
use super::numbers::Numbers;
use super::view::View;
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::stamp::Dot;
use crate::merge::shown::{self, Role, Shown};
use crate::record::Source;
use crate::record::cache::Cache;
use crate::record::change::Change;
use crate::record::model::{Kind, oid_bytes};
use crate::store::objects::{ObjectKind, id_of};
use crate::store::repo::Repo;

/// The stores that lookups read, in addition to the inode table.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// The repository.
    pub repo: &'a Repo,
    /// Decoded records.
    pub cache: &'a Cache,
}

/// A kernel cache entry that must be invalidated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stale {
    /// A directory entry.
    Entry {
        /// The directory.
        dir: Ino,
        /// The entry name.
        name: EntryName,
    },
    /// Times and permissions of an inode.
    Attr {
        /// The inode.
        ino: Ino,
    },
    /// Times and permissions, and the bytes of a file or the listing of a directory.
    Content {
        /// The inode.
        ino: Ino,
    },
    /// The end of a file that grew on another node; see [`super::size_holds`].
    Grown {
        /// The inode.
        ino: Ino,
        /// The new length.
        len: u64,
        /// Cached content before this offset is still valid.
        from: u64,
    },
    /// Nothing to invalidate, but programs that watch the name must get an event.
    Changed(Box<NameChange>),
}

impl Stale {
    /// Wraps a change for watchers.
    #[must_use]
    pub fn changed(change: NameChange) -> Self {
        Self::Changed(Box::new(change))
    }
}

/// An uncommitted change and the journal entry that holds the change.
#[derive(Debug, Clone)]
pub struct Pending {
    /// Number of the journal entry.
    pub entry: u64,
    /// The change.
    pub change: Change,
}

/// An entry in a directory listing.
#[derive(Debug)]
pub struct Listed {
    /// The name.
    pub name: EntryName,
    /// The file type.
    pub kind: Kind,
    /// The inode, if the name is bound.
    pub ino: Option<Ino>,
    /// The view entry, if the name is not bound.
    pub shown: Option<Shown>,
}

/// The inodes and uncommitted changes of a volume. See the module documentation.
#[derive(Debug)]
pub struct Live {
    /// The current view, identical on every node with the same heads.
    pub view: View,
    /// Inodes by number.
    pub inodes: Inodes,
    /// The inode for a file id, while the inode is bound or can be rebound.
    pub by_id: HashMap<FileId, Ino>,
    /// Metadata changes for the next commit, in order.
    pub pending: Vec<Pending>,
    /// Inodes with uncommitted writes.
    pub dirty: BTreeSet<Ino>,
    /// Number of the last journal entry when the latest commit started.
    pub taken: u64,
    /// Inodes in the commit in progress.
    pub committing: BTreeSet<Ino>,
    /// Inodes open for passthrough writes.
    pub directs: BTreeSet<Ino>,
    /// Inodes with content in the commit in progress, with the kind and object id once computed.
    pub sealing: HashMap<Ino, Option<(Kind, Oid)>>,
    /// The inode through which a file was last written. Superseded versions and conflict copies
    /// share the file's id, but only one inode per id may have uncommitted content.
    pub writing: HashMap<FileId, Ino>,
    /// Files whose content a pending change sets. The same commit takes no further content for the
    /// files.
    pub rewritten: HashSet<FileId>,
    /// Inodes with uncommitted name or attribute changes. The inodes may hold placeholder dots.
    pub touched: HashSet<Ino>,
    /// Names that differ from the view, keyed by the journal entry of the change.
    pub overrides: BTreeMap<u64, Vec<(Ino, EntryName)>>,
    /// Names that changed remotely during a local write and still need reconciling.
    pub stale: HashSet<(Ino, EntryName)>,
    /// Counters of the current run's branch.
    pub numbers: Numbers,
    /// The last head record in the journal.
    pub last_committed: Option<crate::journal::Committed>,
    /// The state that the root's attributes were read from.
    pub root_of: Option<crate::record::state::State>,
    /// Names recently vacated by an unlink or a rename.
    pub left: LruCache<(Ino, EntryName), Left>,
    /// Inodes forgotten by the kernel whose numbers or times cannot be derived from the view.
    pub(super) forgotten: LruCache<FileId, Forgotten>,
    pub(super) next_ino: Ino,
    pub(super) growth: GrowthChecks,
}

/// The file that last occupied a vacated name.
#[derive(Debug, Clone)]
pub struct Left {
    /// The file's view entry.
    pub shown: Shown,
    /// The rename destination, or `None` if the file was unlinked.
    pub moved: Option<(Ino, EntryName)>,
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// The last commit that changed the mode, the owner or an extended attribute.
    pub attributes_set: Option<Dot>,
    /// The length of the file.
    pub len: u64,
}

/// Local-only attributes of an inode that the kernel has forgotten. The kernel evicts inodes at
/// will, and programs must not notice.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Forgotten {
    /// The inode number.
    ino: Ino,
    /// The content at eviction. Different content gets a different inode.
    #[serde(with = "oid_bytes")]
    blob: Oid,
    /// Access time.
    atime: i64,
    /// Change time.
    ctime: i64,
}

/// Maximum number of `ForgottenInode` entries, at about 100 bytes per entry.
const FORGOTTEN_MAX: NonZeroUsize = NonZeroUsize::new(1 << 18).expect("not 0");

/// Start of the sequentially allocated inode numbers. Lower numbers are hashes.
pub(super) const FIRST_FRESH: Ino = 1 << 63;

/// Maximum number of remembered vacated names.
const LEFT_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("256");

impl Live {
    /// Creates a table with only the root inode.
    #[must_use]
    pub fn new(view: View, numbers: Numbers, first_ino: Ino) -> Self {
        let mut live = Self {
            view,
            inodes: Inodes::default(),
            by_id: HashMap::new(),
            pending: Vec::new(),
            dirty: BTreeSet::new(),
            taken: 0,
            committing: BTreeSet::new(),
            directs: BTreeSet::new(),
            sealing: HashMap::new(),
            writing: HashMap::new(),
            rewritten: HashSet::new(),
            touched: HashSet::new(),
            overrides: BTreeMap::new(),
            stale: HashSet::new(),
            numbers,
            last_committed: None,
            root_of: None,
            left: LruCache::new(LEFT_MAX),
            forgotten: LruCache::unbounded(),
            next_ino: first_ino,
            growth: GrowthChecks::default(),
        };
        live.inodes.insert(ROOT_INO, root_inode());
        live.by_id.insert(FileId::ROOT, ROOT_INO);
        live
    }

    /// Returns a lower bound on the numbers of journal entries with uncommitted changes.
    pub(super) fn first_waiting(&self) -> u64 {
        if !self.committing.is_empty() {
            return 0;
        }
        let bytes = self.dirty.iter().filter_map(|i| self.inodes.get(i)?.dirty);
        let bytes = bytes.map(|d| d.behind + 1).min();
        let changes = self.pending.iter().map(|p| p.entry).min();
        bytes.into_iter().chain(changes).min().unwrap_or(u64::MAX)
    }

    /// Allocates an unused inode number.
    pub fn fresh_ino(&mut self) -> Ino {
        self.next_ino += 1;
        self.next_ino
    }

    /// Returns the inode number for a view entry: stable across lookups, and different for a new
    /// version.
    pub(super) fn ino_for(&mut self, s: &Shown) -> Ino {
        let ino = stable_ino(s);
        if self.inodes.contains_key(&ino) {
            return self.fresh_ino();
        }
        ino
    }

    /// Takes the number, atime and ctime of a forgotten inode, if the content is unchanged.
    pub(super) fn remembered(&mut self, s: &Shown) -> Option<(Ino, i64, i64)> {
        let f = self.forgotten.pop(&s.id())?;
        let is_it = f.blob == s.blob && !self.inodes.contains_key(&f.ino);
        is_it.then_some((f.ino, f.atime, f.ctime))
    }

    fn remember(&mut self, gone: &Inode) {
        let times = [gone.attr.atime, gone.attr.ctime];
        let is_told = gone.ino < FIRST_FRESH && times == [gone.attr.mtime; 2];
        if gone.removed || gone.place.is_none() || is_told {
            return;
        }
        while self.forgotten.len() >= FORGOTTEN_MAX.get() {
            self.forgotten.pop_lru();
        }
        let f = Forgotten {
            ino: gone.ino,
            blob: gone.shown.blob,
            atime: gone.attr.atime,
            ctime: gone.attr.ctime,
        };
        self.forgotten.put(gone.id(), f);
    }

    /// Allocates an id for a new file.
    pub fn mint(&mut self) -> FileId {
        self.numbers.mint()
    }

    /// Returns the inode for a number received from the kernel.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn inode(&self, ino: Ino) -> Result<&Inode, VolumeError> {
        self.inodes.get(&ino).ok_or(VolumeError::Stale)
    }

    /// Returns an inode for modification.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn inode_mut(&mut self, ino: Ino) -> Result<&mut Inode, VolumeError> {
        self.inodes.get_mut(&ino).ok_or(VolumeError::Stale)
    }

    /// Lists a directory, sorted by name.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn list(&self, cx: Context<'_>, dir: Ino) -> Result<Vec<Listed>, VolumeError> {
        let d = self.inode(dir)?;
        if d.kind != Kind::Dir {
            return Err(VolumeError::NotDir);
        }
        let src = Source::new(&*self.view.stage, cx.cache);
        let mut out = BTreeMap::new();
        for s in shown::list(src, &self.view.state, &d.shown.dirs)? {
            if let Some(s) = super::submodule::in_folder(s) {
                out.insert(
                    s.name.clone(),
                    Listed {
                        name: s.name.clone(),
                        kind: s.kind,
                        ino: None,
                        shown: Some(s),
                    },
                );
            }
        }
        // The table's entries take precedence over the view.
        for (name, child) in &d.children {
            match child {
                Child::Absent { .. } => {
                    out.remove(name);
                }
                Child::Bound { ino, .. } => {
                    if let Some(i) = self.inodes.get(ino) {
                        let l = Listed {
                            name: name.clone(),
                            kind: i.kind,
                            ino: Some(*ino),
                            shown: None,
                        };
                        out.insert(name.clone(), l);
                    }
                }
            }
        }
        Ok(out.into_values().collect())
    }

    /// Marks a name as differing from the view since a journal entry.
    pub fn set_child(&mut self, dir: Ino, name: EntryName, child: Child) {
        self.overrides
            .entry(child.since())
            .or_default()
            .push((dir, name.clone()));
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.children.insert(name, child);
        }
    }

    /// Records changes of a journal entry for the next commit.
    pub fn note(&mut self, entry: u64, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            if let Change::Write { id, .. } = &change {
                self.rewritten.insert(*id);
            }
            self.pending.push(Pending { entry, change });
        }
    }

    /// Drops `n` kernel references to an inode.
    pub fn forget(&mut self, ino: Ino, n: u64) {
        if let Some(i) = self.inodes.get_mut(&ino) {
            i.lookups = i.lookups.saturating_sub(n);
        }
        self.drop_if_idle(ino);
    }

    /// Frees the in-memory content of a closed, committed file. The caller must have checked that
    /// the content equals the inode's blob.
    fn give_bytes_up(&mut self, ino: Ino) {
        let Some(i) = self.inodes.get_mut(&ino) else {
            return;
        };
        let id = i.shown.blob;
        let clean = i.dirty.is_none() && !i.born && !i.removed && i.opens == 0;
        let len = match &i.data {
            Data::Memory(bytes) if clean => bytes.len() as u64,
            _ => return,
        };
        // A merge result exists only in the view's stage and cannot be reread from the store.
        if self.committing.contains(&ino) || self.view.stage.staged(&id).is_some() {
            return;
        }
        let chunked = i.shown.kind == Kind::Large;
        i.data = Data::Blob { id, len, chunked };
    }

    /// Frees an inode's buffer if the buffer is still `written`, which was committed as `blob`.
    pub(super) fn give_up_committed(&mut self, ino: Ino, written: &Data, blob: Oid) {
        let is_it = |i: &Inode| match (&i.data, written) {
            (Data::Memory(now), Data::Memory(then)) => Arc::ptr_eq(now, then),
            _ => false,
        };
        let i = self.inodes.get(&ino);
        if i.is_some_and(|i| i.shown.blob == blob && is_it(i)) {
            self.give_bytes_up(ino);
        }
    }

    /// Frees the buffer of a file that was committed while still open.
    pub fn give_up_closed(&mut self, ino: Ino) {
        let is_it = |i: &Inode| match &i.data {
            Data::Memory(m) if i.dirty.is_none() && i.opens == 0 => {
                let merged = self.view.stage.staged(&i.shown.blob).is_some();
                !merged && id_of(ObjectKind::Blob, m) == i.shown.blob
            }
            _ => false,
        };
        if self.inodes.get(&ino).is_some_and(is_it) {
            self.give_bytes_up(ino);
        }
    }

    /// Removes an idle inode, then any ancestors that become idle.
    pub fn drop_if_idle(&mut self, ino: Ino) {
        let mut at = ino;
        loop {
            let Some(i) = self.inodes.get(&at) else {
                return;
            };
            let bound_by_journal = i.places().any(|(d, n)| {
                let c = self.inodes.get(&d).and_then(|d| d.children.get(n));
                c.is_some_and(|c| c.since() > 0)
            });
            let busy = self.committing.contains(&at) || self.touched.contains(&at);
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
            self.remember(&gone);
            for o in &gone.others {
                self.unlist(o.dir, &o.name, at);
                self.drop_if_idle(o.dir);
            }
            let Some((dir, name)) = gone.place else {
                return;
            };
            self.unlist(dir, &name, at);
            at = dir;
        }
    }

    /// Removes a directory's cached entry if the entry refers to inode `to`.
    pub(super) fn unlist(&mut self, dir: Ino, name: &EntryName, to: Ino) {
        if let Some(d) = self.inodes.get_mut(&dir)
            && matches!(d.children.get(name), Some(Child::Bound { ino, .. }) if *ino == to)
        {
            d.children.remove(name);
        }
    }

    /// Replaces the placeholder dots of touched inodes with the commit's dot.
    pub fn settle_dots(&mut self, dot: Dot) {
        for ino in std::mem::take(&mut self.touched) {
            if let Some(i) = self.inodes.get_mut(&ino) {
                for d in i.dots_mut().filter(|d| **d == Dot::default()) {
                    *d = dot;
                }
            }
        }
    }

    /// Returns whether the view includes an inode's creation, names and attributes.
    #[must_use]
    pub fn is_settled(&self, ino: Ino) -> bool {
        let born = self.inodes.get(&ino).is_some_and(|i| i.born);
        !born && !self.committing.contains(&ino) && !self.touched.contains(&ino)
    }

    /// Returns a different inode of the same file with uncommitted content, if any.
    #[must_use]
    pub fn other_writer(&self, ino: Ino) -> Option<Ino> {
        let id = self.inodes.get(&ino)?.id();
        self.writer_of(id).filter(|other| *other != ino)
    }

    /// Returns the inode that holds a file's uncommitted next version, if any.
    #[must_use]
    pub fn writer_of(&self, id: FileId) -> Option<Ino> {
        let ino = *self.writing.get(&id)?;
        let i = self.inodes.get(&ino)?;
        let waits = i.dirty.is_some() || self.committing.contains(&ino);
        (waits && i.id() == id && !i.removed).then_some(ino)
    }

    pub(super) fn is_being_written(&self, ino: Ino) -> bool {
        let unsettled = self
            .inodes
            .get(&ino)
            .is_some_and(|i| (i.dirty.is_some() || i.born) && !i.removed);
        unsettled || self.committing.contains(&ino) || self.touched.contains(&ino)
    }

    /// Updates a directory's times after an entry is added or removed.
    pub fn touch_dir(&mut self, dir: Ino, now: i64) {
        if let Some(d) = self.inodes.get_mut(&dir) {
            d.attr.mtime = now;
            d.attr.ctime = now;
            self.touched.insert(dir);
        }
    }

    /// Records a local unlink of an inode's primary name. After the last name is gone, the content
    /// stays only for open handles.
    pub fn mark_removed(&mut self, ino: Ino, now: i64) {
        if let Some(i) = self.inodes.get_mut(&ino) {
            if i.has_other_names() {
                if let Some((dir, name)) = i.place.clone() {
                    i.unbind(dir, &name);
                }
                i.names = i.names.saturating_sub(1).max(1);
                i.attr.ctime = now;
                self.touched.insert(ino);
                return;
            }
            i.removed = true;
            i.names = 0;
            i.place = None;
            i.dirty = None;
            i.attr.ctime = now;
        }
        self.dirty.remove(&ino);
        self.drop_if_idle(ino);
    }

    /// Records a local rename of an inode.
    pub fn moved(&mut self, ino: Ino, dir: Ino, name: EntryName, now: i64) {
        let parents = self.inodes.get(&dir).map(|d| d.shown.dirs.clone());
        let Some(i) = self.inodes.get_mut(&ino) else {
            return;
        };
        i.remember();
        i.place = Some((dir, name.clone()));
        i.attr.ctime = now;
        i.shown.name = name;
        i.shown.role = Role::Main;
        i.shown.parents = parents.unwrap_or_default();
        // The entry may have combined several files or links. A rename keeps only the first.
        let first = i.shown.versions.first().map(|v| v.id);
        i.shown.versions.retain(|v| Some(v.id) == first);
        i.shown.link.truncate(1);
        let moved = match i.shown.link.as_mut_slice() {
            [] => i.shown.versions.as_mut_slice(),
            link => link,
        };
        for v in moved {
            v.location = Dot::default();
        }
        self.touched.insert(ino);
    }

    /// Returns the number of files with uncommitted changes.
    #[must_use]
    pub fn dirty_count(&self) -> usize {
        let mut all: BTreeSet<FileId> = self.pending.iter().filter_map(|p| p.change.id()).collect();
        let inos = self.dirty.iter().chain(&self.committing);
        all.extend(inos.filter_map(|i| Some(self.inodes.get(i)?.id())));
        all.len()
    }
}

/// Derives an inode number from a directory's id, or from a file's id and versions. The upper half
/// of the range is reserved for [`InodeTable::fresh_ino`].
#[must_use]
pub fn stable_ino(s: &Shown) -> Ino {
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

/// Default permission bits by kind.
#[must_use]
pub fn default_mode(kind: Kind) -> u32 {
    match kind {
        Kind::Dir | Kind::Gitlink => 0o755,
        Kind::Symlink => 0o777,
        _ => 0o644,
    }
}

fn root_inode() -> Inode {
    let shown = Shown {
        name: EntryName::new(b"root").expect("the literal is a valid entry name"),
        role: Role::Main,
        dirs: vec![FileId::ROOT],
        kind: Kind::Dir,
        blob: null_oid(),
        mode: default_mode(Kind::Dir),
        mtime: 0,
        uid: None,
        gid: None,
        parents: Vec::new(),
        versions: Vec::new(),
        merged: false,
        link: Vec::new(),
        links: 0,
        xattrs: BTreeMap::new(),
    };
    Inode {
        ino: ROOT_INO,
        kind: Kind::Dir,
        attr: attr_of(&shown),
        shown,
        place: None,
        others: Vec::new(),
        names: 1,
        subdirs: Subdirs::default(),
        data: Data::None,
        direct: None,
        pages: Pages::None,
        dirty: None,
        born: false,
        removed: false,
        before: Vec::new(),
        made_ms: 0,
        lookups: 1,
        opens: 0,
        writers: 0,
        children: HashMap::new(),
    }
}

/// Returns the null object id, which means no content.
#[must_use]
pub fn null_oid() -> Oid {
    Oid::null(gix::hash::Kind::Sha1)
}

/// Wraps bytes as in-memory inode content.
#[must_use]
pub fn memory(bytes: Vec<u8>) -> Data {
    Data::Memory(Arc::new(bytes))
}
