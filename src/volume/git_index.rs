//! Gives git's index the `stat` data of this node, so that git reads only the files that have changed.
//!
//! A commit stores the [shared form](cellfs_programs::git::index_stat) of an index. Before a program first
//! opens that form, the node fills in an entry if the staged id is that of the file's blob. A large file, a filtered
//! file and a repository with SHA-256 have other ids, so the node also remembers which versions its own git has accepted.
//!
//! Invariant: the index hides no edit. An entry without such a proof keeps its zeros, and git compares the content.
//! Threads: any that may block, but not the worker.

use std::collections::{BTreeSet, HashMap};
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::sync::lock;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_programs::git::directory::decoded_bytes_max;
use cellfs_programs::git::index_stat::{IndexBytes, IndexedFile, NodeStat};
use cellfs_programs::git::layout::find_working_tree;

use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::inode_table::memory;
use crate::inodes::peek::{PeekedDirectory, PeekedEntry, PeekedFile};
use crate::{Volume, VolumeResult};

/// git compares whole seconds, so it could miss a further edit of a file that has changed within this time.
const SETTLING_NS: i64 = 2_000_000_000;

/// The digests of entries together with the stored content for which this node's git has written them.
type AcceptedVersions = BTreeSet<[u8; 16]>;

fn digest_version(entry: &IndexedFile<'_>, content: TypedBlob) -> [u8; 16] {
    let (kind, blob) = content;
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[u8::from(kind == FileKind::Large)]);
    hasher.update(blob.as_slice());
    hasher.update(&entry.size.to_le_bytes());
    hasher.update(&entry.id.len().to_le_bytes());
    hasher.update(entry.id);
    // The path selects the filters.
    hasher.update(entry.path);
    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    digest
}

fn has_staged_id(entry: &IndexedFile<'_>, content: TypedBlob) -> bool {
    let (kind, blob) = content;
    kind != FileKind::Large && blob.as_slice() == entry.id
}

/// Returns whether an index is short enough to be read whole.
pub(crate) fn fits_in_memory(len: u64) -> bool {
    len <= decoded_bytes_max() as u64
}

/// A directory with an index whose working tree is in the volume.
#[derive(Clone, Debug)]
pub(crate) struct IndexedCheckout {
    dir: FileId,
    /// The path from the root of the volume.
    working_tree: Vec<u8>,
    /// The user and the group of files without a stored owner.
    owner: [u32; 2],
}

impl IndexedCheckout {
    fn derived_name(&self) -> String {
        format!("git-accepted-{:032x}", self.dir.as_u128())
    }

    fn node_stat(&self, file: &PeekedFile) -> NodeStat {
        let [user, group] = self.owner;
        let owner = [
            file.attr.uid.unwrap_or(user),
            file.attr.gid.unwrap_or(group),
        ];
        NodeStat::new(file.attr.ctime, file.ino, owner)
    }
}

/// An index as this node's git has written it.
#[derive(Debug)]
pub(crate) struct SavedIndex {
    pub(crate) checkout: IndexedCheckout,
    pub(crate) content: InodeContent,
    pub(crate) mtime: i64,
}

/// The latest index of each checkout, until its accepted versions are recorded. That happens in the background, because
/// git would wait for it, and because the files may not be committed yet.
#[derive(Debug, Default)]
pub(crate) struct SavedIndexes(Mutex<HashMap<FileId, Arc<SavedIndex>>>);

impl SavedIndexes {
    pub(crate) fn insert(&self, index: SavedIndex) {
        lock(&self.0).insert(index.checkout.dir, Arc::new(index));
    }

    fn remove_if_latest(&self, index: &Arc<SavedIndex>) {
        lock(&self.0).retain(|_, latest| !Arc::ptr_eq(latest, index));
    }
}

/// What a saved index proves.
#[derive(Debug, Default)]
struct IndexProof {
    accepted: AcceptedVersions,
    /// Some of the accepted content is in no commit yet.
    is_incomplete: bool,
}

/// Finds the files of one working tree. The paths of an index are sorted, so each directory is looked up once.
struct WorkingTreeWalk<'a> {
    volume: &'a Volume,
    top: &'a [u8],
    /// The directories from the root down to the last file. One that does not exist is `None`.
    trail: Vec<(Vec<u8>, Option<PeekedDirectory>)>,
}

impl<'a> WorkingTreeWalk<'a> {
    fn new(volume: &'a Volume, checkout: &'a IndexedCheckout) -> Self {
        Self {
            volume,
            top: &checkout.working_tree,
            trail: vec![(Vec::new(), Some(PeekedDirectory::root()))],
        }
    }

    fn peek_in_last_directory(&self, name: &[u8]) -> VolumeResult<Option<PeekedEntry>> {
        let (Some((_, Some(dir))), Ok(name)) = (self.trail.last(), EntryName::new(name)) else {
            return Ok(None);
        };
        self.volume.lock().peek(self.volume.cx(), dir, &name)
    }

    fn find(&mut self, path: &[u8]) -> VolumeResult<Option<PeekedFile>> {
        let is_slash = |byte: &u8| *byte == b'/';
        let top = self.top.split(is_slash).filter(|name| !name.is_empty());
        let mut names = top.chain(path.split(is_slash));
        let file_name = names.next_back().unwrap_or_default();

        let mut depth = 1;
        for name in names {
            if self.trail.get(depth).is_none_or(|(known, _)| known != name) {
                self.trail.truncate(depth);
                let dir = match self.peek_in_last_directory(name)? {
                    Some(PeekedEntry::Directory(dir)) => Some(dir),
                    Some(PeekedEntry::File(_)) | None => None,
                };
                self.trail.push((name.to_vec(), dir));
            }
            depth += 1;
        }
        self.trail.truncate(depth);

        Ok(match self.peek_in_last_directory(file_name)? {
            Some(PeekedEntry::File(file)) => Some(file),
            Some(PeekedEntry::Directory(_)) | None => None,
        })
    }
}

/// Fills and examines the indexes of a volume's working trees.
#[derive(Debug)]
pub struct GitIndexes<'a> {
    pub(crate) volume: &'a Volume,
}

impl GitIndexes<'_> {
    /// Describes the checkout in the directory `dir`, if that is one and the volume has its working tree.
    pub(crate) fn find_checkout(
        &self,
        dir: InodeNumber,
        owner: [u32; 2],
    ) -> VolumeResult<Option<IndexedCheckout>> {
        let table = self.volume.lock();
        let id = table.inode(dir)?.id();
        let names = table.path_of(dir);
        let view = table.view.clone();
        drop(table);

        let path = Vec::from_iter(names.iter().map(EntryName::as_bytes)).join(&b'/');
        let at = IntentContext {
            src: self.volume.source(&view),
            state: &view.state,
        };
        let working_tree = find_working_tree(at, &*self.volume.large, &path)?;
        Ok(working_tree.map(|working_tree| IndexedCheckout {
            dir: id,
            working_tree,
            owner,
        }))
    }

    /// Keeps bytes in memory, or in an overlay file if they are many. Does not sync that file.
    pub(crate) fn hold_index_bytes(
        &self,
        bytes: Vec<u8>,
        mtime: i64,
    ) -> VolumeResult<InodeContent> {
        if bytes.len() as u64 <= SMALL_FILE_BYTES_MAX {
            return Ok(memory(bytes));
        }
        let overlay = self.volume.copy_to_overlay(&memory(Vec::new()))?;
        let writer = overlay.writer()?;
        (&*writer).write_all(&bytes)?;
        // Recovery takes the time from the overlay file.
        writer.set_modified(UNIX_EPOCH + Duration::from_nanos(mtime.max(0).unsigned_abs()))?;
        Ok(InodeContent::Overlay(overlay))
    }

    /// Returns an index in its shared form with the `stat` data that this node can vouch for.
    pub(crate) fn fill_index(
        &self,
        checkout: &IndexedCheckout,
        shared: &IndexBytes,
    ) -> VolumeResult<Option<Vec<u8>>> {
        let settled_before = clock::now_ns() - SETTLING_NS;
        let mut walk = WorkingTreeWalk::new(self.volume, checkout);
        let mut accepted = None;
        shared.fill(|entry| {
            let Some(file) = walk.find(entry.path)? else {
                return Ok(None);
            };
            let Some(content) = file.content.filter(|_| file.attr.ctime < settled_before) else {
                return Ok(None);
            };
            if !has_staged_id(entry, content) {
                let accepted = match &mut accepted {
                    Some(accepted) => accepted,
                    None => accepted.insert(self.list_accepted_versions(checkout)?),
                };
                if !accepted.contains(&digest_version(entry, content)) {
                    return Ok(None);
                }
            }
            Ok(Some(checkout.node_stat(&file)))
        })
    }

    fn list_accepted_versions(&self, checkout: &IndexedCheckout) -> VolumeResult<AcceptedVersions> {
        // The record is written before its index is removed, so this order misses neither.
        let saved = lock(&self.volume.saved_indexes.0)
            .get(&checkout.dir)
            .cloned();
        let mut accepted = self.load_accepted_versions(checkout);
        if let Some(saved) = saved {
            accepted.append(&mut self.examine_index(&saved)?.accepted);
        }
        Ok(accepted)
    }

    fn load_accepted_versions(&self, checkout: &IndexedCheckout) -> AcceptedVersions {
        let stored = self.volume.repo.load_derived(&checkout.derived_name());
        stored.unwrap_or_default()
    }

    /// Finds the entries that git trusts, and whose files have not changed since git looked at them.
    fn examine_index(&self, saved: &SavedIndex) -> VolumeResult<IndexProof> {
        let mut proof = IndexProof::default();
        let Some(index) = IndexBytes::parse(self.volume.read(&saved.content, 0, u32::MAX)?) else {
            return Ok(proof);
        };

        let mut walk = WorkingTreeWalk::new(self.volume, &saved.checkout);
        index.visit_files(|entry| {
            if !entry.is_as_young_as(saved.mtime)
                && let Some(file) = walk.find(entry.path)?
                && saved.checkout.node_stat(&file) == entry.node_stat
            {
                match file.content {
                    Some(content) if has_staged_id(entry, content) => {}
                    Some(content) => drop(proof.accepted.insert(digest_version(entry, content))),
                    None => proof.is_incomplete = true,
                }
            }
            Ok::<_, VolumeError>(())
        })?;
        Ok(proof)
    }

    /// Stores which versions git has accepted since the last call. A failure only makes git read the files again.
    pub fn record_accepted_versions(&self) {
        let all = Vec::from_iter(lock(&self.volume.saved_indexes.0).values().cloned());
        for saved in all {
            let is_done = self.record_index(&saved).unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot record which files git has accepted");
                true
            });
            if is_done {
                self.volume.saved_indexes.remove_if_latest(&saved);
            }
        }
    }

    /// Returns `false` if the index will prove more after the next commit.
    fn record_index(&self, saved: &SavedIndex) -> VolumeResult<bool> {
        let prune_count = self.volume.repo.prune_count();
        // A file that stays open has no commit to wait for.
        let has_uncommitted_writes = self.volume.dirty() > 0;
        let proof = self.examine_index(saved)?;
        if proof.accepted != self.load_accepted_versions(&saved.checkout) {
            let name = saved.checkout.derived_name();
            self.volume
                .repo
                .save_derived(&name, prune_count, &proof.accepted)?;
        }
        Ok(!(proof.is_incomplete && has_uncommitted_writes))
    }
}
