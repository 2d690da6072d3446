//! In-memory inodes: the per-file state behind a mount.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use cellfs_model::record::model::{FileKind, oid_bytes};
use serde::{Deserialize, Serialize};

use super::index_form::IndexForm;
use super::overlay_file::OverlayFile;

pub use cellfs_base::id::InodeNumber;

/// The root directory's number, fixed by FUSE.
pub const ROOT_INO: InodeNumber = 1;

/// Ends a walk to the root, should the places of the inodes ever form a cycle.
const DEPTH_MAX: usize = 4096;

/// Times and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeAttr {
    /// Permission bits.
    pub mode: u32,
    /// Owner; `None`: the owner of the mount.
    pub uid: Option<u32>,
    /// Group; `None`: the group of the mount.
    pub gid: Option<u32>,
    /// Modification time, nanoseconds since 1970.
    pub mtime: i64,
    /// Change time: local.
    pub ctime: i64,
    /// Access time: local, set only by `utimensat`.
    pub atime: i64,
}

/// The location of the content of a regular file or symlink.
#[derive(Debug, Clone, Default)]
pub enum InodeContent {
    /// No content, as for a directory.
    #[default]
    None,
    /// In the store.
    Blob {
        /// The id of the blob or manifest head.
        id: Oid,
        /// File size in bytes.
        len: u64,
        /// Whether `id` is a manifest head rather than a plain blob.
        chunked: bool,
    },
    /// In memory. Uncommitted writes are also in the journal.
    Memory(Arc<Vec<u8>>),
    /// In an overlay file.
    Overlay(Arc<OverlayFile>),
}

impl InodeContent {
    /// Returns the stored content of a version of the given kind.
    pub(crate) fn stored(kind: FileKind, id: Oid, len: u64) -> Self {
        let chunked = kind == FileKind::Large;
        Self::Blob { id, len, chunked }
    }

    /// Size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        match self {
            Self::None => 0,
            Self::Blob { len, .. } => *len,
            Self::Memory(v) => v.len() as u64,
            Self::Overlay(s) => s.len(),
        }
    }

    /// Returns the manifest head of the large file from which the content is read.
    #[must_use]
    pub fn manifest(&self) -> Option<Oid> {
        match self {
            Self::Blob { id, chunked, .. } if *chunked => Some(*id),
            _ => None,
        }
    }

    /// Returns the overlay file, if the content is in one.
    pub(crate) fn overlay(&self) -> Option<&Arc<OverlayFile>> {
        match self {
            Self::Overlay(file) => Some(file),
            _ => None,
        }
    }

    /// Returns whether the content is in an overlay file.
    #[must_use]
    pub fn is_in_overlay(&self) -> bool {
        matches!(self, Self::Overlay(_))
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A directory entry in the inode table, which takes precedence over the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChildEntry {
    /// The name refers to an inode.
    Bound {
        /// The inode.
        ino: InodeNumber,
        /// Number of the uncommitted journal entry that created the name, or 0 if the view has the
        /// name.
        since: u64,
    },
    /// The name was removed locally, and the removal is not committed yet.
    Absent {
        /// Number of the journal entry that removed the name.
        since: u64,
    },
}

impl ChildEntry {
    /// Returns the number of the uncommitted journal entry, or 0 if the name matches the view.
    #[must_use]
    pub fn since(self) -> u64 {
        match self {
            Self::Bound { since, .. } | Self::Absent { since } => since,
        }
    }
}

/// A hard link of an inode, in addition to the primary name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OtherName {
    /// The directory.
    pub dir: InodeNumber,
    /// The entry name.
    pub name: EntryName,
    /// The file ids of the directory; a merged directory has several.
    pub parents: Vec<FileId>,
    /// Whether the entry owns the name or is shown as a conflict copy.
    pub role: EntryRole,
    /// The link records for the name. Empty if the file's own record holds the name.
    pub link: Vec<VersionRef>,
}

/// The cached number of subdirectories of a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubdirCount {
    /// The directory has not been listed since the last remote change.
    #[default]
    Unknown,
    /// The exact count.
    Count(u32),
}

impl SubdirCount {
    /// Adjusts a known count after a subdirectory is added or removed.
    pub fn adjust(&mut self, by: i32) {
        if let Self::Count(n) = self {
            *self = n.checked_add_signed(by).map_or(Self::Unknown, Self::Count);
        }
    }
}

/// The journaled baseline of a writable passthrough file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassthroughBinding {
    /// The file.
    pub id: FileId,
    /// The versions that the content is based on.
    pub base: Vec<Dot>,
    /// The committed kind, which determines how `blob` is computed.
    pub kind: FileKind,
    /// The id of the committed blob or manifest head.
    #[serde(with = "oid_bytes")]
    pub blob: Oid,
}

/// State of an inode whose reads and writes go straight to the overlay file. Lasts while the file
/// is open or a mapping may still exist.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PassthroughState {
    /// A program may write to the overlay file.
    pub writable: bool,
    /// The binding last written to the journal, if any.
    pub binding: Option<PassthroughBinding>,
    /// Number of the journal entry that must be durable before the first write.
    pub entry: u64,
}

/// State of the kernel's page cache for a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageCacheState {
    /// Empty: the file was never opened.
    #[default]
    None,
    /// Any cached pages are up to date.
    Current,
    /// Cached pages may be outdated.
    Old,
}

/// Maximum number of previous versions remembered per inode.
const PREVIOUS_VERSIONS_MAX: usize = 8;

/// A file as known to the mounts. Serialized for the next process by [`crate::recovery::restart`].
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeInode {
    /// The inode number.
    pub ino: InodeNumber,
    /// The file type.
    pub kind: FileKind,
    /// The view entry: ids, versions and primary name. [`cellfs_base::stamp::Dot::default`] is a
    /// placeholder for the dot of the next commit.
    pub shown: VisibleEntry,
    /// Earlier versions that may still be in the view, oldest first.
    pub previous_versions: Vec<VersionRef>,
    /// Times and permissions.
    pub attr: InodeAttr,
    /// The change time that the view gave when the inode was bound, or 0.
    #[serde(skip)]
    pub derived_ctime: i64,
    /// The directory and primary name described by [`Self::shown`], or `None` if no name is bound.
    pub place: Option<(InodeNumber, EntryName)>,
    /// Further hard links that have been looked up.
    pub other_names: Vec<OtherName>,
    /// Link count, including names not looked up. 0 once the inode is unlinked or superseded.
    pub link_count: u32,
    /// For a directory, the number of subdirectories.
    pub subdirs: SubdirCount,
    /// The content.
    #[serde(skip)]
    pub data: InodeContent,
    /// Whether readers get other bytes than `data`.
    #[serde(skip)]
    pub index_form: IndexForm,
    /// Set while programs may have passthrough access to the overlay file.
    pub passthrough: Option<Box<PassthroughState>>,
    /// State of the kernel's page cache.
    pub pages: PageCacheState,
    /// In an ordered directory, the lease that a change needs.
    #[serde(skip)]
    pub lease: Option<cellfs_base::id::LeaseId>,
    /// Created locally and not committed yet.
    pub is_new: bool,
    /// Unlinked locally. Further writes are discarded at the last close.
    pub removed: bool,
    /// Time of creation through a mount, in milliseconds since 1970, or 0 for a file from the view.
    pub created_ms: u64,
    /// A rename or a link has put this new entry into place, and no `fsync` of its directory has reached a level since.
    #[serde(skip)]
    pub is_unconfirmed: bool,
    /// FUSE lookup count, summed over the mounts.
    pub lookups: u64,
    /// Orders the inodes by their last lookup or open; see [`InodeMap::note_use`].
    #[serde(skip)]
    pub last_use: u64,
    /// Open handles.
    pub opens: u32,
    /// Whether only the program that created the file has opened it, so that no page of it is cached.
    #[serde(skip)]
    pub has_had_one_open: bool,
    /// Open handles that may write.
    pub writers: u32,
    /// For a directory, the entries known to the kernel or changed since the last commit.
    pub children: HashMap<EntryName, ChildEntry>,
}

impl VolumeInode {
    /// Returns an unused inode for a view entry, without a name and without content.
    #[must_use]
    pub fn new(ino: InodeNumber, shown: VisibleEntry) -> Self {
        Self {
            ino,
            kind: shown.kind.posix_kind(),
            attr: attr_of(&shown),
            derived_ctime: 0,
            shown,
            previous_versions: Vec::new(),
            place: None,
            other_names: Vec::new(),
            link_count: 1,
            subdirs: SubdirCount::Unknown,
            data: InodeContent::None,
            index_form: IndexForm::Stored,
            passthrough: None,
            pages: PageCacheState::None,
            lease: None,
            is_new: false,
            removed: false,
            created_ms: 0,
            is_unconfirmed: false,
            lookups: 0,
            last_use: 0,
            opens: 0,
            has_had_one_open: false,
            writers: 0,
            children: HashMap::new(),
        }
    }

    /// Returns the file id. A merged directory uses the smallest id.
    #[must_use]
    pub fn id(&self) -> FileId {
        self.shown.id()
    }

    /// Returns the journal patch that precedes the first write. `blob` is the initial content, or
    /// null for an empty file.
    #[must_use]
    pub fn open_patch(&self, blob: Oid) -> JournalPatch {
        JournalPatch::Open {
            id: self.id(),
            base: self.shown.versions.iter().map(|v| v.content).collect(),
            // The kind tells recovery whether `blob` is a manifest head.
            kind: if blob.is_null() {
                self.kind
            } else {
                self.shown.kind
            },
            blob,
        }
    }

    /// Saves the current versions before the content or the location changes.
    pub fn remember_versions(&mut self) {
        for v in &self.shown.versions {
            if !self.previous_versions.contains(v) {
                self.previous_versions.reserve_exact(1);
                self.previous_versions.push(*v);
            }
        }
        let over = self
            .previous_versions
            .len()
            .saturating_sub(PREVIOUS_VERSIONS_MAX);
        self.previous_versions.drain(..over);
    }

    /// Makes the given hard link the primary name, on which operations act.
    pub fn set_primary_name(&mut self, dir: InodeNumber, name: &EntryName) {
        let Some(at) = self.find_other(dir, name) else {
            return;
        };
        let new = self.other_names.swap_remove(at);
        if let Some((dir, name)) = self.place.take() {
            self.other_names.push(OtherName {
                dir,
                name,
                parents: std::mem::take(&mut self.shown.parents),
                role: std::mem::replace(&mut self.shown.role, EntryRole::Main),
                link: std::mem::take(&mut self.shown.link_records),
            });
        }
        self.assign_primary_name(new);
    }

    /// Returns whether the file has further hard links, in the view or only locally. A name removed
    /// from the view stays bound during a write.
    #[must_use]
    pub fn has_other_names(&self) -> bool {
        self.link_count > 1 || !self.other_names.is_empty()
    }

    fn find_other(&self, dir: InodeNumber, name: &EntryName) -> Option<usize> {
        let is = |o: &OtherName| o.dir == dir && o.name == *name;
        self.other_names.iter().position(is)
    }

    fn assign_primary_name(&mut self, new: OtherName) {
        self.shown.name = new.name.clone();
        self.shown.parents = new.parents;
        self.shown.role = new.role;
        self.shown.link_records = new.link;
        self.place = Some((new.dir, new.name));
    }

    /// Removes a name. If the name was primary, promotes a remaining known name.
    pub fn unbind(&mut self, dir: InodeNumber, name: &EntryName) {
        if let Some(at) = self.find_other(dir, name) {
            self.other_names.swap_remove(at);
        } else if matches!(&self.place, Some((d, n)) if *d == dir && n == name) {
            self.place = None;
            if let Some(next) = self.other_names.pop() {
                self.assign_primary_name(next);
            }
        }
    }

    /// Iterates over the known names.
    pub fn places(&self) -> impl Iterator<Item = (InodeNumber, &EntryName)> {
        let first = self.place.iter().map(|(d, n)| (*d, n));
        first.chain(self.other_names.iter().map(|o| (o.dir, &o.name)))
    }

    /// Iterates over the dots of the inode's versions and link records.
    pub fn dots_mut(&mut self) -> impl Iterator<Item = &mut Dot> {
        let links = self.other_names.iter_mut().flat_map(|o| &mut o.link);
        let own = self
            .shown
            .versions
            .iter_mut()
            .chain(&mut self.shown.link_records);
        own.chain(links)
            .flat_map(|v| [&mut v.content, &mut v.location])
    }

    /// Returns whether programs can write to the overlay file without a FUSE request.
    #[must_use]
    pub fn is_write_passthrough(&self) -> bool {
        self.passthrough.as_ref().is_some_and(|d| d.writable)
    }

    /// Returns whether the inode is unreferenced, and is not the only place that knows of a new file.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.lookups == 0
            && self.opens == 0
            && self.passthrough.is_none()
            && self.ino != ROOT_INO
            && self.children.is_empty()
            && (self.removed || !self.is_new)
    }
}

/// Inodes by number. The inodes are boxed because up to half of a hash map's slots are unused.
#[derive(Debug, Default)]
pub struct InodeMap {
    by_number: HashMap<InodeNumber, Box<VolumeInode>>,
    uses: u64,
}

impl InodeMap {
    /// Returns the inode with number `ino`.
    #[must_use]
    pub fn get(&self, ino: &InodeNumber) -> Option<&VolumeInode> {
        self.by_number.get(ino).map(|i| &**i)
    }

    /// Returns the inode with number `ino` for modification.
    pub fn get_mut(&mut self, ino: &InodeNumber) -> Option<&mut VolumeInode> {
        self.by_number.get_mut(ino).map(|i| &mut **i)
    }

    /// Returns whether inode `ino` exists.
    #[must_use]
    pub fn contains_key(&self, ino: &InodeNumber) -> bool {
        self.by_number.contains_key(ino)
    }

    /// Inserts an inode, replacing any inode with the same number.
    pub fn insert(&mut self, ino: InodeNumber, mut inode: VolumeInode) {
        inode.shown.versions.shrink_to_fit();
        self.by_number.insert(ino, Box::new(inode));
        self.note_use(ino);
    }

    /// Makes an inode the last that the kernel is asked to forget.
    pub fn note_use(&mut self, ino: InodeNumber) {
        if let Some(inode) = self.by_number.get_mut(&ino) {
            self.uses += 1;
            inode.last_use = self.uses;
        }
    }

    /// Removes and returns an inode.
    pub fn remove(&mut self, ino: &InodeNumber) -> Option<VolumeInode> {
        self.by_number.remove(ino).map(|i| *i)
    }

    pub(crate) fn count(&self) -> usize {
        self.by_number.len()
    }

    /// Frees unused slots if they are the great majority, and returns whether it did.
    pub(crate) fn shrink_if_sparse(&mut self) -> bool {
        const SPARE_SLOTS: usize = 1024;
        let is_sparse = self.by_number.capacity() > 4 * self.by_number.len() + SPARE_SLOTS;
        if is_sparse {
            self.by_number.shrink_to_fit();
        }
        is_sparse
    }

    /// Iterates over the inodes for modification, in arbitrary order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut VolumeInode> {
        self.by_number.values_mut().map(|i| &mut **i)
    }

    /// Iterates over the inodes in arbitrary order.
    pub fn values(&self) -> impl Iterator<Item = &VolumeInode> {
        self.by_number.values().map(|i| &**i)
    }

    /// Iterates over an inode and the directories above its primary name, up to the root.
    pub(crate) fn with_ancestors(&self, ino: InodeNumber) -> impl Iterator<Item = &VolumeInode> {
        let parent = |inode: &&VolumeInode| self.get(&inode.place.as_ref()?.0);
        std::iter::successors(self.get(&ino), parent).take(DEPTH_MAX)
    }

    /// Returns the overlay file of an inode, if it has one.
    pub(crate) fn overlay_of(&self, ino: InodeNumber) -> Option<&Arc<OverlayFile>> {
        self.get(&ino)?.data.overlay()
    }

    /// Removes a directory's cached entry if the entry refers to inode `to`.
    pub(crate) fn remove_child(&mut self, dir: InodeNumber, name: &EntryName, to: InodeNumber) {
        if let Some(d) = self.get_mut(&dir)
            && matches!(d.children.get(name), Some(ChildEntry::Bound { ino, .. }) if *ino == to)
        {
            d.children.remove(name);
        }
    }

    /// Returns an inode's path from the root, for messages. The path of an unlinked inode is empty.
    #[must_use]
    pub fn path_of(&self, ino: InodeNumber) -> Vec<EntryName> {
        let mut out = Vec::new();
        let mut at = ino;
        while let Some((dir, name)) = self.get(&at).and_then(|i| i.place.clone()) {
            out.push(name);
            at = dir;
            if out.len() > 4096 {
                break;
            }
        }
        out.reverse();
        out
    }

    /// Returns the inode that the table has at a name, without consulting the view.
    #[must_use]
    pub fn bound_inode(&self, dir: InodeNumber, name: &EntryName) -> Option<InodeNumber> {
        match self.get(&dir)?.children.get(name)? {
            ChildEntry::Bound { ino, .. } => Some(*ino),
            ChildEntry::Absent { .. } => None,
        }
    }

    /// Returns the path of an inode, unless the inode or an ancestor has lost its name.
    pub(crate) fn path_in_folder(&self, ino: InodeNumber) -> Option<VolumePath> {
        let names = self.path_of(ino);
        let mut at = ino;
        for _ in &names {
            at = self.get(&at)?.place.as_ref()?.0;
        }
        (at == ROOT_INO).then(|| VolumePath::from_names(&names))
    }

    /// Returns whether a program can write to an inode, through a handle or a mapping.
    pub(crate) fn is_open_for_writing(&self, ino: InodeNumber) -> bool {
        let inode = self.get(&ino);
        inode.is_some_and(|inode| inode.writers > 0 || inode.is_write_passthrough())
    }
}

#[cfg(test)]
impl std::ops::Index<&InodeNumber> for InodeMap {
    type Output = VolumeInode;

    fn index(&self, ino: &InodeNumber) -> &VolumeInode {
        &self.by_number[ino]
    }
}

// Size matters: the table holds every inode that the kernel has cached.
const _: () = assert!(size_of::<VolumeInode>() <= 672);

pub(super) fn attr_of(s: &VisibleEntry) -> InodeAttr {
    InodeAttr {
        mode: s.mode,
        uid: s.uid,
        gid: s.gid,
        mtime: s.mtime,
        ctime: s.mtime,
        atime: s.mtime,
    }
}
