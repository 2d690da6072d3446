//! Lists the entries of an extraction: the tree of a snapshot, and the local paths.
//!
//! A directory whose records are damaged is listed from its git tree, which has the names and the
//! content but few attributes. Content without a place in the tree goes into a directory of its own.
//!
//! Invariant: each directory precedes its entries. Threads: one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::NAME_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::{FileKind, XattrName};
use cellfs_model::record::{RecordStore, git_commit};
use cellfs_past::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use cellfs_programs::trash::TrashNames;
use cellfs_volume::inodes::inode::InodeContent;
use cellfs_volume::recovery::offline::OfflineVolume;
use rustix::fs::FileType;

use super::{ExtractionRemark, ExtractionReport};

const RESCUE_DIR: &str = "cellfs-rescued";

/// An entry to create.
#[derive(Debug)]
pub(super) struct ExtractionItem {
    pub(super) path: VolumePath,
    pub(super) content: ItemContent,
    pub(super) attributes: ItemAttributes,
    /// Equal for the hard links of one file.
    pub(super) identity: Option<ItemIdentity>,
}

#[derive(Debug)]
pub(super) enum ItemContent {
    Directory,
    File(ItemSource),
    Symlink(ItemSource),
    /// A pipe, a socket, or a device with its number.
    Special(FileType, u64),
}

/// Where the bytes of an entry are.
#[derive(Debug)]
pub(super) enum ItemSource {
    Blob(Oid),
    /// A blob of a git tree, which may be the git-lfs pointer of a large file.
    GitBlob(Oid),
    /// The manifest head of a large file.
    Large(Oid),
    Memory(Arc<Vec<u8>>),
    OpenFile(Arc<File>),
    Path(PathBuf),
}

#[derive(Debug, Default)]
pub(super) struct ItemAttributes {
    /// `None` for a symbolic link, which has no mode.
    pub(super) mode: Option<u32>,
    pub(super) owner: Option<(u32, u32)>,
    /// Nanoseconds since 1970.
    pub(super) mtime: Option<i64>,
    pub(super) xattrs: BTreeMap<XattrName, Vec<u8>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ItemIdentity {
    /// A conflict copy has the id of its file, but other content.
    Replicated(FileId, FileKind, Oid),
    /// The device and the inode of a stored file.
    Local(u64, u64),
}

/// Names the entries of the directory for content that has no place in the tree.
#[derive(Debug)]
pub(super) struct RescueNames {
    pub(super) dir: VolumePath,
    count: u64,
}

impl RescueNames {
    /// Returns a place for `name`, and adds a remark that gives the place.
    fn displace(
        &mut self,
        name: &[u8],
        mut remark: ExtractionRemark,
        remarks: &mut Vec<ExtractionRemark>,
    ) -> VolumePath {
        let place = self.allocate(name);
        remark.saved_as = Some(place.clone());
        remarks.push(remark);
        place
    }

    /// Returns an unused path that resembles `name`.
    pub(super) fn allocate(&mut self, name: &[u8]) -> VolumePath {
        self.count += 1;
        let mut numbered = [format!("{}-", self.count).as_bytes(), name].concat();
        numbered.truncate(NAME_BYTES_MAX);
        let name = EntryName::new(numbered).expect("a number and a part of a name form a name");
        self.dir.join(&name)
    }
}

/// An entry that the planner has yet to visit.
enum UnvisitedEntry {
    Replicated(Box<SnapshotEntry>),
    Local(PathBuf),
}

/// Builds the list of items.
struct ExtractionPlanner<'a> {
    volume: &'a OfflineVolume,
    dir: &'a Path,
    snapshot: &'a VolumeSnapshot,
    report: &'a mut ExtractionReport,
    /// Whether the user named a revision. Such an extraction has no local paths.
    is_past: bool,
    /// Whether the snapshot has the state of the volume's view.
    is_current: bool,
    /// The owner of files without a recorded owner: the user who runs the node.
    default_owner: (u32, u32),
    /// The directories below `local/` that no replicated directory has claimed yet.
    local_dirs: BTreeSet<PathBuf>,
    /// The next entries in reverse order, each with its path in the extraction and in the volume.
    unvisited: Vec<(VolumePath, VolumePath, UnvisitedEntry)>,
    names: RescueNames,
    items: Vec<ExtractionItem>,
}

fn name_of(stored: &Path) -> &[u8] {
    stored.file_name().unwrap_or_default().as_bytes()
}

/// Gives the trash of the node's user the name that it has in that user's folder.
fn rename_own_trash(children: &mut [(EntryName, UnvisitedEntry)], trash: &TrashNames) {
    if children.iter().any(|(name, _)| *name == trash.shown) {
        return;
    }
    for (name, entry) in children {
        if let UnvisitedEntry::Replicated(entry) = entry
            && *name == trash.stored
            && entry.kind == FileKind::Dir
            && entry.uid.is_none()
        {
            name.clone_from(&trash.shown);
        }
    }
}

/// Returns the items of a snapshot of the volume in `dir`, and adds what cannot be listed to the
/// report. `is_past` means that the user has named a revision.
pub(super) fn plan_items(
    volume: &OfflineVolume,
    dir: &Path,
    snapshot: &VolumeSnapshot,
    is_past: bool,
    report: &mut ExtractionReport,
) -> (Vec<ExtractionItem>, RescueNames) {
    let local_root = dir.join("local").join(FileId::ROOT.to_string());
    let is_free = |path: &VolumePath| {
        let local = local_root.join(path.to_string());
        !matches!(snapshot.find(path), Ok(Some(_))) && local.symlink_metadata().is_err()
    };
    let numbered = (2..u64::MAX).map(|number| format!("{RESCUE_DIR}-{number}"));
    let candidates = [RESCUE_DIR.to_owned()].into_iter().chain(numbered);
    let mut candidates =
        candidates.filter_map(|candidate| VolumePath::new(candidate.as_bytes()).ok());
    let rescue_dir = candidates.find(is_free);
    let names = RescueNames {
        dir: rescue_dir.expect("a directory lacks some name"),
        count: 0,
    };
    let mut planner = ExtractionPlanner {
        default_owner: fs::metadata(dir)
            .map_or((0, 0), |metadata| (metadata.uid(), metadata.gid())),
        local_dirs: BTreeSet::new(),
        unvisited: Vec::new(),
        items: Vec::new(),
        is_current: Arc::ptr_eq(snapshot.stage(), &volume.view.stage),
        volume,
        dir,
        snapshot,
        report,
        is_past,
        names,
    };
    planner.plan();
    (planner.items, planner.names)
}

impl ExtractionPlanner<'_> {
    fn plan(&mut self) {
        if !self.is_past {
            let stored = self.list_stored(&self.dir.join("local"), None).into_iter();
            // Only the directories that are named after a file id have a dot.
            self.local_dirs = stored
                .filter(|entry| name_of(entry).contains(&b'.'))
                .collect();
        }

        let root = VolumePath::default();
        let mut attributes = match self.snapshot.root_entry() {
            Ok(entry) => self.attributes_of(&entry),
            Err(error) => {
                let reason = format!("the attributes of the top directory are lost: {error}");
                self.report.add_problem(None, reason);
                ItemAttributes::default()
            }
        };
        attributes.mtime.take_if(|never_set| *never_set == 0);
        self.push(root.clone(), ItemContent::Directory, attributes, None);
        self.queue_children(&root, &root, &self.snapshot.root());
        self.visit_queued();
        if !self.is_past {
            self.plan_unplaced();
            self.visit_queued();
        }
    }

    /// Lists a directory of the state directory. A missing directory is empty.
    fn list_stored(&mut self, dir: &Path, path: Option<&VolumePath>) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        let listed = fs::read_dir(dir).and_then(|mut entries| {
            entries.try_for_each(|entry| entry.map(|entry| paths.push(entry.path())))
        });
        if let Err(error) = listed
            && error.kind() != io::ErrorKind::NotFound
        {
            let reason = format!("cannot list {}: {error}", dir.display());
            self.report.add_problem(path, reason);
        }
        paths.sort();
        paths
    }

    fn push(
        &mut self,
        path: VolumePath,
        content: ItemContent,
        attributes: ItemAttributes,
        identity: Option<ItemIdentity>,
    ) {
        let identity = identity.filter(|_| !matches!(content, ItemContent::Directory));
        self.items.push(ExtractionItem {
            path,
            content,
            attributes,
            identity,
        });
    }

    fn visit_queued(&mut self) {
        while let Some((place, path, entry)) = self.unvisited.pop() {
            match entry {
                UnvisitedEntry::Replicated(entry) => self.visit_replicated(place, &path, &entry),
                UnvisitedEntry::Local(stored) => match fs::symlink_metadata(&stored) {
                    Ok(metadata) => self.visit_local(place, stored, &metadata),
                    // A program has removed the entry during the extraction.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => self.report.add_problem(Some(&path), error),
                },
            }
        }
    }

    fn attributes_of(&self, entry: &SnapshotEntry) -> ItemAttributes {
        let (uid, gid) = self.default_owner;
        ItemAttributes {
            mode: (entry.kind != FileKind::Symlink).then_some(entry.mode),
            owner: Some((entry.uid.unwrap_or(uid), entry.gid.unwrap_or(gid))),
            mtime: Some(entry.mtime),
            xattrs: entry.xattrs.clone(),
        }
    }

    fn visit_replicated(
        &mut self,
        mut place: VolumePath,
        path: &VolumePath,
        entry: &SnapshotEntry,
    ) {
        let name = entry.name.as_bytes();
        let kind = entry.kind;
        let blob = entry.blob;
        if self.is_past && kind.has_bytes() && self.volume.is_purged(kind, blob) {
            let reason = "this version was purged";
            return self.report.add_problem(Some(path), reason);
        }
        if self.is_current
            && entry
                .id
                .is_some_and(|id| self.volume.incomplete_files.contains(&id))
        {
            let reason = "the content that its last writes need is lost; --at exports old versions";
            let problem = ExtractionRemark::new(Some(path), reason);
            let problems = &mut self.report.problems;
            place = self.names.displace(name, problem, problems);
        }

        let content = match kind {
            FileKind::Dir => ItemContent::Directory,
            FileKind::File if entry.id.is_none() => ItemContent::File(ItemSource::GitBlob(blob)),
            FileKind::File => ItemContent::File(ItemSource::Blob(blob)),
            FileKind::Large => ItemContent::File(match self.volume.overlay_files.get(&blob) {
                Some(file) => ItemSource::OpenFile(file.clone()),
                None => ItemSource::Large(blob),
            }),
            FileKind::Symlink => ItemContent::Symlink(ItemSource::Blob(blob)),
            FileKind::Fifo => ItemContent::Special(FileType::Fifo, 0),
            FileKind::Socket => ItemContent::Special(FileType::Socket, 0),
            FileKind::CharDevice(n) => ItemContent::Special(FileType::CharacterDevice, n.into()),
            FileKind::BlockDevice(n) => ItemContent::Special(FileType::BlockDevice, n.into()),
            // A snapshot hides submodules, and shows a hard link as its file.
            FileKind::Gitlink | FileKind::Link(_) => return,
        };
        if let Some(dir) = &entry.dir {
            self.queue_children(&place, path, dir);
        }
        let identity = entry.id.map(|id| ItemIdentity::Replicated(id, kind, blob));
        self.push(place, content, self.attributes_of(entry), identity);
    }

    fn visit_local(&mut self, place: VolumePath, stored: PathBuf, metadata: &Metadata) {
        let content = match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => {
                for child in self.list_stored(&stored, Some(&place)).into_iter().rev() {
                    if let Ok(name) = EntryName::new(name_of(&child)) {
                        let path = place.join(&name);
                        let entry = UnvisitedEntry::Local(child);
                        self.unvisited.push((path.clone(), path, entry));
                    }
                }
                ItemContent::Directory
            }
            FileType::RegularFile => ItemContent::File(ItemSource::Path(stored)),
            FileType::Symlink => ItemContent::Symlink(ItemSource::Path(stored)),
            special => ItemContent::Special(special, metadata.rdev()),
        };
        let seconds = metadata.mtime().saturating_mul(1_000_000_000);
        let attributes = ItemAttributes {
            mode: (!metadata.is_symlink()).then(|| metadata.mode() & 0o7777),
            owner: Some((metadata.uid(), metadata.gid())),
            mtime: Some(seconds.saturating_add(metadata.mtime_nsec())),
            xattrs: BTreeMap::new(),
        };
        let identity = ItemIdentity::Local(metadata.dev(), metadata.ino());
        let identity = (metadata.nlink() > 1).then_some(identity);
        self.push(place, content, attributes, identity);
    }

    /// Queues the entries of the directory at `path`, which the extraction has at `place`.
    fn queue_children(&mut self, place: &VolumePath, path: &VolumePath, dir: &SnapshotDirId) {
        let mut children = Vec::new();
        if let SnapshotDirId::Ids(ids) = dir {
            let local = self.dir.join("local");
            for parent in ids.iter().map(|id| local.join(id.to_string())) {
                if self.local_dirs.remove(&parent) {
                    let stored = self.list_stored(&parent, Some(path)).into_iter();
                    children.extend(stored.filter_map(|stored| {
                        let name = EntryName::new(name_of(&stored)).ok()?;
                        Some((name, UnvisitedEntry::Local(stored)))
                    }));
                }
            }
        }

        let replicated = self.snapshot.list(dir).unwrap_or_else(|error| {
            let reason = format!("entries of this directory may be missing: {error}");
            self.report.add_problem(Some(path), reason);
            self.list_damaged(path, dir)
        });
        let replicated = replicated.into_iter().map(Box::new);
        children.extend(
            replicated.map(|entry| (entry.name.clone(), UnvisitedEntry::Replicated(entry))),
        );
        if let Some(trash) = TrashNames::new(path.as_bytes(), self.default_owner.0) {
            rename_own_trash(&mut children, &trash);
        }

        let mut taken = BTreeSet::new();
        let mut queued = Vec::new();
        for (name, entry) in children {
            let path = path.join(&name);
            let place = if taken.insert(name.clone()) {
                place.join(&name)
            } else {
                let note = ExtractionRemark::new(Some(&path), "a local entry hides this entry");
                let notes = &mut self.report.notes;
                self.names.displace(name.as_bytes(), note, notes)
            };
            queued.push((place, path, entry));
        }
        self.unvisited.extend(queued.into_iter().rev());
    }

    /// Lists a directory name by name: from the records that are still readable, or else from git.
    fn list_damaged(&mut self, path: &VolumePath, dir: &SnapshotDirId) -> Vec<SnapshotEntry> {
        let in_git = || {
            let mut tree = SnapshotDirId::Tree(self.root_tree()?);
            for name in path.names() {
                tree = self.snapshot.lookup(&tree, &name).ok()??.dir?;
            }
            self.snapshot.list(&tree).ok()
        };
        let mut names: BTreeMap<_, _> = self.indexed_names(dir).map(|name| (name, None)).collect();
        names.extend(
            in_git()
                .into_iter()
                .flatten()
                .map(|entry| (entry.name.clone(), Some(entry))),
        );
        let entries = names.into_iter().filter_map(|(name, plain)| {
            let reason = match (self.snapshot.lookup(dir, &name), &plain) {
                (Ok(Some(entry)), _) => return Some(entry),
                (Ok(None), None) => return None,
                (Err(_), None) => "cannot read it: its record is damaged",
                (_, Some(_)) => "its owner, time, hard links and attributes are lost",
            };
            self.report.add_problem(Some(&path.join(&name)), reason);
            plain
        });
        entries.collect()
    }

    /// Lists the names that the current state has for a directory, without reading their records.
    fn indexed_names(&self, dir: &SnapshotDirId) -> impl Iterator<Item = EntryName> {
        let view = &self.volume.view;
        let cache = TrieCache::default();
        let mut children = Vec::new();
        if let (SnapshotDirId::Ids(ids), true) = (dir, self.is_current) {
            let records = RecordStore::new(&*view.stage, &cache);
            let lists = ids.iter().map(|id| view.state.children(records, *id));
            children.extend(lists.flatten().flatten());
        }
        children.into_iter().map(|(name, _)| name)
    }

    /// Returns the git tree with the snapshot's content, if there is one.
    fn root_tree(&self) -> Option<Oid> {
        if self.is_current {
            return Some(self.volume.view.tree);
        }
        match self.snapshot.content_commits().ok()?.as_slice() {
            [commit] => Some(git_commit::read(&*self.volume.repo, commit).ok()?.tree),
            _ => None,
        }
    }

    /// Adds the content that belongs to no directory of the view.
    fn plan_unplaced(&mut self) {
        let orphans = std::mem::take(&mut self.local_dirs).into_iter();
        let orphans = orphans.map(|dir| (dir, "a local entry of a directory that is gone"));
        let aside = (
            self.volume.content_dir.join("aside"),
            "a file that the node has set aside",
        );
        for (dir, reason) in orphans.chain([aside]) {
            for stored in self.list_stored(&dir, None) {
                let note = ExtractionRemark::new(None, reason);
                let notes = &mut self.report.notes;
                let place = self.names.displace(name_of(&stored), note, notes);
                self.unvisited
                    .push((place.clone(), place, UnvisitedEntry::Local(stored)));
            }
        }

        let volume = self.volume;
        for (name, content) in &volume.unplaced_files {
            let source = match content {
                InodeContent::Memory(bytes) => ItemSource::Memory(bytes.clone()),
                InodeContent::Overlay(file) => ItemSource::Path(file.path().to_owned()),
                _ => continue,
            };
            let problem = ExtractionRemark::new(None, "content that may be in no commit");
            let problems = &mut self.report.problems;
            let place = self.names.displace(name, problem, problems);
            let content = ItemContent::File(source);
            self.push(place, content, ItemAttributes::default(), None);
        }
    }
}
