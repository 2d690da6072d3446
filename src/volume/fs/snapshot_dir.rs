//! The virtual, read-only `.cellfs` directory at the root of a mount: snapshots under `at/`, and
//! the `conflicts` file. The directory is hidden from listings, so tree walks do not descend into
//! the history.
//!
//! Inode numbers come from a reserved range and are hashes of the snapshot, the parent and the
//! name. The inode table can therefore be a fixed-size cache. After an unopened inode is evicted,
//! the kernel gets `ESTALE` and looks up the path again.
//!
//! Invariant: every request that starts from a name or opens an inode passes a [`PastGuard`].

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::name::{EntryName, SNAPSHOT_DIR_NAME};
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_commits::view::View;
use cellfs_model::record::model::{FileKind, XattrName};
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_past::{HistoryError, HistoryTip, VolumeHistory};
use lru::LruCache;

use super::dir::ReaddirEntry;
use super::holes::blocks_of;
use super::past_access::{PastAccess, PastGuard};
use super::{CallerCredentials, FsResult, InodeStat, OpenMode, acl, attr_at, xattr};
use crate::Volume;
use crate::error::VolumeError;
use crate::inodes::inode::{InodeAttr, InodeContent, InodeNumber, ROOT_INO};
use crate::removal::expire::ContentHold;

/// The three top bits of the inode numbers under `.cellfs`.
const RANGE: InodeNumber = 6 << 61;
const RANGE_MASK: InodeNumber = 7 << 61;
pub(super) const TOP: InodeNumber = RANGE | 1;
pub(super) const AT: InodeNumber = RANGE | 2;
const CONFLICTS: InodeNumber = RANGE | 3;
/// Capacity of the cache of unopened inodes.
const NODES_MAX: usize = 65_536;
/// Capacity and lifetime of the cache of resolved names under `at/`.
const SPECS_MAX: usize = 16;
const SPEC_TTL: Duration = Duration::from_secs(1);
/// First handle number for generated files. Lower handles belong to regular files.
const FIRST_HANDLE: u64 = 1 << 32;

/// Whether an inode is in `.cellfs`, or `.cellfs` itself.
#[must_use]
pub fn is_snapshot_inode(ino: InodeNumber) -> bool {
    ino & RANGE_MASK == RANGE
}

/// Returns whether the entry is `.cellfs` in the root directory.
pub(super) fn is_snapshot_dir_name(dir: InodeNumber, name: &[u8]) -> bool {
    dir == ROOT_INO && name == SNAPSHOT_DIR_NAME
}

/// Converts a view into the starting point for history queries.
#[must_use]
pub fn history_tip(view: &View) -> HistoryTip {
    HistoryTip {
        heads: view.heads.iter().map(|h| h.id).collect(),
        state: view.state,
        commit: view.commit,
        stage: view.stage.clone(),
        export_check: cellfs_export::rules_explain,
    }
}

/// An inode in a snapshot.
#[derive(Debug, Clone)]
struct SnapshotInode {
    snapshot: VolumeSnapshot,
    entry: Arc<SnapshotEntry>,
    parent: InodeNumber,
    /// The path in the snapshot.
    path: VolumePath,
    size: u64,
}

impl SnapshotInode {
    fn require(&self, guard: PastGuard<'_>, access: PastAccess) -> FsResult<()> {
        guard.require(&self.entry, &self.path, access)
    }
}

#[derive(Debug)]
struct SnapshotInodeCache {
    nodes: LruCache<InodeNumber, SnapshotInode>,
    /// Open inodes with handle counts. Exempt from eviction.
    open: HashMap<InodeNumber, (u32, SnapshotInode, Option<ContentHold>)>,
    /// The generated content of `conflicts`, by handle.
    texts: HashMap<u64, Arc<Vec<u8>>>,
    /// Recently resolved names under `at/`, with the time and the heads at resolution.
    specs: LruCache<Vec<u8>, (Instant, Vec<Oid>, VolumeSnapshot)>,
}

/// The `.cellfs` directory of a mount. See the module documentation.
#[derive(Debug)]
pub(super) struct SnapshotDir {
    volume: Arc<Volume>,
    history: VolumeHistory,
    owner: CallerCredentials,
    since: i64,
    table: Mutex<SnapshotInodeCache>,
    next: AtomicU64,
}

fn inode_number(parent: InodeNumber, name: &[u8], snapshot_key: &[u8]) -> InodeNumber {
    let mut h = blake3::Hasher::new();
    h.update(&parent.to_le_bytes())
        .update(name)
        .update(b"/")
        .update(snapshot_key);
    let mut b = [0; 8];
    h.finalize_xof().fill(&mut b);
    // The lowest numbers are reserved for the fixed inodes.
    RANGE | (u64::from_le_bytes(b) & !RANGE_MASK).max(16)
}

impl SnapshotDir {
    pub(super) fn new(volume: Arc<Volume>, owner: CallerCredentials) -> Self {
        let n = |n| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
        Self {
            history: VolumeHistory::new(volume.repo.clone()),
            volume,
            owner,
            since: clock::now_ns(),
            table: Mutex::new(SnapshotInodeCache {
                nodes: LruCache::new(n(NODES_MAX)),
                open: HashMap::new(),
                texts: HashMap::new(),
                specs: LruCache::new(n(SPECS_MAX)),
            }),
            next: AtomicU64::new(FIRST_HANDLE),
        }
    }

    fn table(&self) -> MutexGuard<'_, SnapshotInodeCache> {
        lock(&self.table)
    }

    fn node(&self, ino: InodeNumber) -> FsResult<SnapshotInode> {
        let mut t = self.table();
        if let Some(n) = t.nodes.get(&ino) {
            return Ok(n.clone());
        }
        let open = t.open.get(&ino).map(|(_, n, _)| n.clone());
        open.ok_or(VolumeError::Stale)
    }

    fn fixed_inode_stat(&self, ino: InodeNumber) -> Option<InodeStat> {
        let (kind, mode) = match ino {
            TOP | AT => (FileKind::Dir, 0o555),
            CONFLICTS => (FileKind::File, 0o444),
            _ => return None,
        };
        let attr = attr_at(mode, None, None, self.since);
        Some(self.stat_of(ino, kind, attr, 0))
    }

    fn stat(&self, ino: InodeNumber, n: &SnapshotInode) -> InodeStat {
        let e = &n.entry;
        let attr = attr_at(e.mode, e.uid, e.gid, e.mtime);
        self.stat_of(ino, e.kind, attr, n.size)
    }

    fn stat_of(&self, ino: InodeNumber, kind: FileKind, attr: InodeAttr, size: u64) -> InodeStat {
        InodeStat {
            size,
            blocks: blocks_of(size),
            nlink: if kind == FileKind::Dir { 2 } else { 1 },
            ..InodeStat::new(ino, kind.posix_kind(), attr, self.owner)
        }
    }

    pub(super) fn getattr(&self, ino: InodeNumber) -> FsResult<InodeStat> {
        match self.fixed_inode_stat(ino) {
            Some(s) => Ok(s),
            None => Ok(self.stat(ino, &self.node(ino)?)),
        }
    }

    pub(super) fn lookup(
        &self,
        dir: InodeNumber,
        name: &[u8],
        guard: PastGuard<'_>,
    ) -> FsResult<Option<InodeStat>> {
        let name = EntryName::new(name)?;
        match (dir, name.as_bytes()) {
            (TOP, b"at") => return Ok(self.fixed_inode_stat(AT)),
            (TOP, b"conflicts") => return Ok(self.fixed_inode_stat(CONFLICTS)),
            (TOP, _) => return Ok(None),
            (AT, spec) => {
                let Some(snapshot) = self.resolve_snapshot(spec)? else {
                    return Ok(None);
                };
                let entry = snapshot.root_entry()?;
                return self
                    .bind(AT, &snapshot, entry, VolumePath::default(), &snapshot.key())
                    .map(Some);
            }
            (CONFLICTS, _) => return Err(VolumeError::NotDir),
            _ => {}
        }

        let parent = self.node(dir)?;
        let d = parent.entry.dir.as_ref().ok_or(VolumeError::NotDir)?;
        parent.require(guard, PastAccess::Search)?;
        let Some(entry) = parent.snapshot.lookup(d, &name)? else {
            return Ok(None);
        };
        let path = parent.path.join(&name);
        guard.require(&entry, &path, PastAccess::See)?;
        self.bind(dir, &parent.snapshot, entry, path, &[]).map(Some)
    }

    fn bind(
        &self,
        parent: InodeNumber,
        snapshot: &VolumeSnapshot,
        e: SnapshotEntry,
        path: VolumePath,
        snapshot_key: &[u8],
    ) -> FsResult<InodeStat> {
        let ino = inode_number(parent, e.name.as_bytes(), snapshot_key);
        let node = SnapshotInode {
            size: snapshot.size(&e)?,
            snapshot: snapshot.clone(),
            entry: Arc::new(e),
            parent,
            path,
        };
        let stat = self.stat(ino, &node);
        self.table().nodes.put(ino, node);
        Ok(stat)
    }

    /// Resolves a name under `at/` to a snapshot, if valid.
    fn resolve_snapshot(&self, spec: &[u8]) -> FsResult<Option<VolumeSnapshot>> {
        let Ok(text) = std::str::from_utf8(spec) else {
            return Ok(None);
        };
        let now = history_tip(&self.volume.view());
        if let Some((since, heads, snapshot)) = self.table().specs.get(spec)
            && since.elapsed() < SPEC_TTL
            && *heads == now.heads
        {
            return Ok(Some(snapshot.clone()));
        }
        match self.history.snapshot_at(&now, text) {
            Ok(snapshot) => {
                let kept = (Instant::now(), now.heads, snapshot.clone());
                self.table().specs.put(spec.to_vec(), kept);
                Ok(Some(snapshot))
            }
            Err(HistoryError::Records(e)) => Err(e.into()),
            Err(
                error @ (HistoryError::Expired { .. }
                | HistoryError::UnknownOrExpired { .. }
                | HistoryError::UnreliableTime { .. }),
            ) => {
                // A program sees only the errno, so the log gives the cause.
                tracing::warn!("cannot show .cellfs/at/{text}: {error}");
                Err(VolumeError::Expired)
            }
            Err(e) => {
                tracing::debug!(spec = text, error = %e, "no such snapshot");
                Ok(None)
            }
        }
    }

    pub(super) fn check_listable(&self, dir: InodeNumber, guard: PastGuard<'_>) -> FsResult<()> {
        if self.fixed_inode_stat(dir).is_some() {
            return Ok(());
        }
        self.node(dir)?.require(guard, PastAccess::List)
    }

    pub(super) fn list(
        &self,
        dir: InodeNumber,
        guard: PastGuard<'_>,
    ) -> FsResult<Vec<ReaddirEntry>> {
        let mut out = match dir {
            TOP => vec![
                ReaddirEntry::new(AT, EntryName::new("at")?, FileKind::Dir),
                ReaddirEntry::new(CONFLICTS, EntryName::new("conflicts")?, FileKind::File),
            ],
            AT => Vec::new(),
            CONFLICTS => return Err(VolumeError::NotDir),
            _ => {
                let n = self.node(dir)?;
                let d = n.entry.dir.as_ref().ok_or(VolumeError::NotDir)?;
                n.require(guard, PastAccess::List)?;
                let mut entries = Vec::new();
                for entry in n.snapshot.list(d)? {
                    if guard.permits(&entry, &n.path.join(&entry.name), PastAccess::See)? {
                        let ino = inode_number(dir, entry.name.as_bytes(), &[]);
                        entries.push(ReaddirEntry::new(ino, entry.name, entry.kind));
                    }
                }
                entries
            }
        };
        out.sort_unstable_by_key(|e| e.cookie);
        Ok(out)
    }

    pub(super) fn parent(&self, dir: InodeNumber) -> FsResult<InodeNumber> {
        Ok(match dir {
            TOP => ROOT_INO,
            AT | CONFLICTS => TOP,
            _ => self.node(dir)?.parent,
        })
    }

    /// Returns the extended attributes as reported to programs. Without the permission to read the file, only its ACLs remain.
    pub(super) fn xattrs(
        &self,
        ino: InodeNumber,
        guard: PastGuard<'_>,
    ) -> FsResult<BTreeMap<XattrName, Vec<u8>>> {
        if self.fixed_inode_stat(ino).is_some() {
            return Ok(BTreeMap::new());
        }
        let n = self.node(ino)?;
        let mut all = xattr::effective_xattrs(&n.entry.xattrs, n.entry.mode);
        // The kernel keeps the ACLs for all users, so they must not depend on the reader.
        if !all.keys().all(|name| acl::is_acl(name))
            && !guard.permits(&n.entry, &n.path, PastAccess::Read)?
        {
            all.retain(|name, _| acl::is_acl(name));
        }
        Ok(all)
    }

    /// Opens a file for reading.
    pub(super) fn open(&self, ino: InodeNumber, guard: PastGuard<'_>) -> FsResult<OpenMode> {
        if ino == CONFLICTS {
            let now = history_tip(&self.volume.view());
            let all = self.history.conflicts(&now)?;
            let mut shown = Vec::new();
            for conflict in all.iter() {
                shown.extend(guard.permits_conflict(conflict)?.then_some(conflict));
            }
            let json = serde_json::json!({ "conflicts": shown, "v": 1 });
            let mut text = serde_json::to_vec_pretty(&json).map_err(std::io::Error::other)?;
            text.push(b'\n');
            let handle = self.next.fetch_add(1, Ordering::Relaxed);
            self.table().texts.insert(handle, Arc::new(text));
            return Ok(OpenMode::Generated(handle));
        }
        if self.fixed_inode_stat(ino).is_some() {
            return Err(VolumeError::IsDir);
        }

        let n = self.node(ino)?;
        n.require(guard, PastAccess::Read)?;
        let head = data_of(&n).manifest();
        let hold = head.map(|head| self.volume.expiry.hold_content(head));
        // A program sees only the errno, so the log gives the cause.
        let readable = self.volume.check_readable(n.entry.kind, n.entry.blob);
        readable.inspect_err(|error| {
            let name = String::from_utf8_lossy(n.entry.name.as_bytes());
            tracing::warn!("cannot open {name} below .cellfs/at: {error}");
        })?;
        self.table().open.entry(ino).or_insert((0, n, hold)).0 += 1;
        Ok(OpenMode::Cached)
    }

    pub(super) fn release(&self, ino: InodeNumber, handle: u64) {
        let mut t = self.table();
        t.texts.remove(&handle);
        if let Some((n, ..)) = t.open.get_mut(&ino) {
            *n -= 1;
            if *n == 0 {
                t.open.remove(&ino);
            }
        }
    }

    pub(super) fn read(
        &self,
        ino: InodeNumber,
        handle: u64,
        at: u64,
        len: u32,
    ) -> FsResult<Vec<u8>> {
        if ino == CONFLICTS {
            let text = self.table().texts.get(&handle).cloned();
            let data = InodeContent::Memory(text.ok_or(VolumeError::Stale)?);
            return self.volume.contents.read(&data, at, len);
        }

        let n = self.node(ino)?;
        if n.entry.kind == FileKind::Dir {
            return Err(VolumeError::IsDir);
        }
        let data = data_of(&n);
        self.volume
            .large
            .retry_with_fetch(|| self.volume.contents.read(&data, at, len))
    }

    /// See [`super::VolumeFs::may_need_fetch`].
    pub(super) fn may_need_fetch(&self, ino: InodeNumber) -> bool {
        let has_bytes = ino != CONFLICTS && self.fixed_inode_stat(ino).is_none();
        let n = self.node(ino).ok().filter(|_| has_bytes);
        n.is_some_and(|n| {
            self.volume
                .large
                .may_need_fetch(&data_of(&n))
                .unwrap_or(false)
        })
    }

    /// Returns the size of the content readable through a handle.
    pub(super) fn len(&self, ino: InodeNumber, handle: u64) -> FsResult<u64> {
        if ino == CONFLICTS {
            let text = self.table().texts.get(&handle).map(|t| t.len() as u64);
            return text.ok_or(VolumeError::Stale);
        }
        let n = self.node(ino)?;
        match n.entry.kind {
            FileKind::Dir => Err(VolumeError::IsDir),
            _ => Ok(n.size),
        }
    }

    pub(super) fn readlink(&self, ino: InodeNumber, guard: PastGuard<'_>) -> FsResult<Vec<u8>> {
        if self.fixed_inode_stat(ino).is_some() || self.node(ino)?.entry.kind != FileKind::Symlink {
            return Err(VolumeError::Invalid("not a symbolic link"));
        }
        self.node(ino)?.require(guard, PastAccess::See)?;
        self.read(ino, 0, 0, u32::MAX)
    }

    pub(super) fn forget(&self, ino: InodeNumber) {
        self.table().nodes.pop(&ino);
    }
}

/// Returns the content of a file or symlink in a snapshot.
fn data_of(n: &SnapshotInode) -> InodeContent {
    match n.snapshot.staged(&n.entry.blob) {
        Some(bytes) if n.entry.kind != FileKind::Large => InodeContent::Memory(bytes),
        _ => InodeContent::Blob {
            id: n.entry.blob,
            len: n.size,
            chunked: n.entry.kind == FileKind::Large,
        },
    }
}
