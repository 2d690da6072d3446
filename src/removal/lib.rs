//! The removals of a volume's history: cuts of old commits, and purges of content.
//!
//! A removal has two stages. A commit first records the removal as a note, and replicates like any
//! other. Each node then prunes its own repository. This file tracks which removals the view has,
//! and which of them the node has applied. `docs/dev/removal.md` has the design.
//!
//! Lock order: `current`, then the inode table. No lock is taken under `progress`. Threads: any.

mod adopt;
mod cut;
mod former_heads;
mod kept;
mod live;
mod local_history;
mod mirrored;
mod prune;
mod purge;
mod receive;
mod rescue;
mod rewrite;
mod select;
mod unfinished;
mod void;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use cellfs_base::id::Oid;
use cellfs_base::local_wait;
use cellfs_base::state_text;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::error::VolumeError;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_export::HistoryExport;
use cellfs_model::record::RecordResult;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::{HistoryRemovals, PurgeOrder};
use cellfs_storage::chunk::{Sha256, manifest, pointer};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};
use cellfs_storage::git::repo::BareRepo;
use tokio::sync::Notify;

pub use self::cut::{CutPlan, HistoryRule, HistoryUsage};
pub use self::local_history::LocalHistoryPlan;
pub use self::mirrored::MirrorPosition;
pub use self::prune::{ContentUsage, RunningPrune, UsedContent};
pub use self::purge::places::is_within;
pub use self::purge::{PurgePlan, PurgeSelection, PurgedVersion};
pub use self::receive::ReceivedRemovals;
pub use self::rescue::FORMER_COPY_WARNING;
pub use self::select::logs_of;
pub use self::unfinished::{RemovalWriter, UnfinishedContent, UnfinishedFile};
pub use self::void::{PurgeAuthors, fingerprint_note};

/// The notes that this node has pruned for.
const PRUNED_FILE: &str = "pruned";
/// The purges whose large files this node has deleted.
const ERASED_FILE: &str = "erased";
/// The purges whose deleted chunks may still be readable in their packs.
const UNCOMPACTED_FILE: &str = "uncompacted";

/// How far a node has got with a purge.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum PurgeProgress {
    /// The repository still has the content.
    Pending,
    /// Only large files, or files that programs have open, remain.
    Pruned,
    /// Nothing remains.
    Done,
}

#[derive(Debug, Default)]
struct RemovalProgress {
    pruned: BTreeSet<Oid>,
    erased: BTreeSet<Oid>,
    /// `None` if the file is damaged.
    uncompacted: Option<BTreeSet<Oid>>,
    /// Purged blobs that stay because someone has written the same content since.
    rewritten: HashSet<Oid>,
    lingering: prune::LingeringVersions,
    /// The free bytes for lack of which the last prune has failed.
    awaited_room: Option<u64>,
}

/// Cuts and purges the history of one volume.
pub struct HistoryRemover {
    store: Arc<VolumeStore>,
    repo: Arc<BareRepo>,
    export: Arc<HistoryExport>,
    /// Called when the view has got a cut or a purge.
    on_change: Box<dyn Fn() + Send + Sync>,
    /// The removals of the view, with the id of the blob of refs that names them.
    current: Mutex<(Option<Oid>, Arc<HistoryRemovals>)>,
    progress: Mutex<RemovalProgress>,
    /// Locked after `current`.
    void_purges: Mutex<void::VoidPurges>,
    prune_ended: Notify,
}

cellfs_base::opaque_debug!(HistoryRemover);

/// Reads a file of ids, and takes a damaged one for empty. The caller must then only repeat work or keep content.
fn read_ids(path: &Path) -> BTreeSet<Oid> {
    read_whole_ids(path).unwrap_or_default()
}

/// Reads a file of ids. Returns `None` if the file is damaged.
fn read_whole_ids(path: &Path) -> Option<BTreeSet<Oid>> {
    let Some(text) = state_text::read(path).ok()? else {
        return Some(BTreeSet::new());
    };
    text.split_inclusive('\n')
        .map(|line| Oid::from_hex(line.strip_suffix('\n')?.as_bytes()).ok())
        .collect()
}

fn write_ids(path: &Path, ids: &BTreeSet<Oid>) -> io::Result<()> {
    let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
    state_text::write(path, &text)
}

/// Returns the blobs of the purges whose notes are not among the `pruned` ones.
fn withheld_blobs(removals: &HistoryRemovals, pruned: &BTreeSet<Oid>) -> HashSet<Oid> {
    let pending = removals
        .purges
        .iter()
        .filter(|(note, _)| !pruned.contains(&note.to));
    let blobs: HashSet<Oid> = pending
        .flat_map(|(_, order)| &order.blobs)
        .copied()
        .collect();
    &blobs - &removals.spared_blobs()
}

/// Like [`HistoryRemover::withheld_blobs`], for the directory of a volume that is not open.
pub fn read_withheld_blobs(dir: &Path, removals: &HistoryRemovals) -> HashSet<Oid> {
    let removals = HistoryRemovals {
        void: read_ids(&dir.join(void::VOID_FILE)),
        ..removals.clone()
    };
    withheld_blobs(&removals, &read_ids(&dir.join(PRUNED_FILE)))
}

/// Rebuilds the list of the commits at which the history is cut, for the directory of a volume that is not open. The
/// volume then prunes once more, which makes the list exact.
///
/// # Errors
/// Fails on an I/O error, or if a pack is damaged too.
pub fn repair_shallow_file(dir: &Path) -> io::Result<()> {
    BareRepo::open(&dir.join("git"))?.complete_shallow_file()?;
    cellfs_base::io_error::ignore_not_found(std::fs::remove_file(dir.join(PRUNED_FILE)))
}

/// Returns the blob that git trees have for a version: the content, or a large file's pointer.
pub fn git_blob(objs: &dyn ObjectStore, kind: FileKind, blob: Oid) -> RecordResult<Oid> {
    if kind == FileKind::Large
        && let Some(object) = objs.find(&blob)?
        && let Ok(head) = manifest::parse_head(&object.data)
    {
        return Ok(id_of(ObjectKind::Blob, &pointer::pointer(&head)));
    }
    Ok(blob)
}

impl HistoryRemover {
    /// Reads the progress of this node from the directory of the volume.
    pub fn load(
        store: Arc<VolumeStore>,
        export: Arc<HistoryExport>,
        on_change: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        Self {
            progress: Mutex::new(RemovalProgress {
                pruned: read_ids(&store.dir.join(PRUNED_FILE)),
                erased: read_ids(&store.dir.join(ERASED_FILE)),
                uncompacted: read_whole_ids(&store.dir.join(UNCOMPACTED_FILE)),
                rewritten: HashSet::new(),
                lingering: prune::LingeringVersions::default(),
                awaited_room: None,
            }),
            prune_ended: Notify::new(),
            void_purges: Mutex::new(void::VoidPurges::load(&store.dir)),
            current: Mutex::default(),
            repo: store.repo.clone(),
            store,
            export,
            on_change,
        }
    }

    /// Returns the cuts and purges of the view.
    pub fn removals(&self) -> VolumeResult<Arc<HistoryRemovals>> {
        // The view is read under the lock, so that a slow thread cannot declare older removals.
        let mut current = lock(&self.current);
        let view = self.store.view();
        if current.0 != Some(view.state.refs) {
            let mut removals = HistoryRemovals::read(&*view.stage, [view.state.refs])?;
            removals.void = self.find_void_purges(&view, &removals)?;
            let removals = Arc::new(removals);
            self.repo.declare_removed(removals.objects.clone());
            if !removals.notes().eq(current.1.notes()) || removals.void != current.1.void {
                (self.on_change)();
            }
            *current = (Some(view.state.refs), removals);
        }
        Ok(current.1.clone())
    }

    /// Has the notes read again. [`Self::removals`] has left out those that the repository had lost.
    pub fn forget_lost_notes(&self) {
        lock(&self.current).0 = None;
    }

    /// Returns each purge of the view by its note, with this node's progress.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn purge_progress(&self) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
        let removals = self.removals()?;
        let mut all = Vec::new();
        let leftovers = self.purged_leftovers(&removals)?;
        let unfinished = self.local_history().unfinished_purges;
        let done = lock(&self.progress);
        for (note, order) in &removals.purges {
            let has_leftovers = order.blobs.iter().any(|id| leftovers.contains(id))
                || unfinished.contains(&note.to)
                || done.lingering.purges.contains(&note.to);
            let has_chunks = !order.large.is_empty()
                && !done.erased.contains(&note.to)
                && !removals.void.contains(&note.to);
            let progress = if !done.pruned.contains(&note.to) {
                PurgeProgress::Pending
            } else if has_leftovers || has_chunks {
                PurgeProgress::Pruned
            } else {
                PurgeProgress::Done
            };
            all.push((note.to, progress));
        }
        Ok(all)
    }

    /// Returns whether the volume may serve clients: no purge waits for its prune.
    #[must_use]
    pub fn has_applied_purges(&self) -> bool {
        self.removals().is_ok_and(|removals| {
            let done = lock(&self.progress);
            removals
                .purges
                .iter()
                .all(|(note, _)| done.pruned.contains(&note.to))
        })
    }

    /// Returns whether every head of the view has applied every purge, so that no current file has purged content.
    #[must_use]
    pub fn is_view_purged(&self) -> bool {
        let is_ready = |removals: Arc<_>| self.may_prune(&self.store.view(), &removals);
        self.removals().and_then(is_ready).unwrap_or(false)
    }

    /// Waits until [`Self::has_applied_purges`] holds.
    pub async fn await_applied_purges(&self) {
        local_wait::until(&self.prune_ended, || self.has_applied_purges()).await;
    }

    /// Returns the large files that a pruned purge has yet to delete, by the purge's note.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn large_files_to_erase(&self) -> VolumeResult<Vec<(Oid, Vec<Sha256>)>> {
        let removals = self.removals()?;
        let done = lock(&self.progress);
        let mut due = Vec::new();
        for (note, PurgeOrder { large, .. }) in &removals.purges {
            // Until the prune, the pointers in old commits count as uses of the chunks.
            if done.pruned.contains(&note.to)
                && !done.erased.contains(&note.to)
                && !large.is_empty()
                && !removals.void.contains(&note.to)
            {
                let gone = large
                    .iter()
                    .filter(|(_, head)| !done.rewritten.contains(&Oid::from(*head)));
                due.push((note.to, gone.map(|(sha256, _)| Sha256(*sha256)).collect()));
            }
        }
        Ok(due)
    }

    /// Records that the large files of a purge are deleted.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn mark_erased(&self, note: Oid) -> VolumeResult<()> {
        // A copy, so that no reader waits for the sync, and memory never runs ahead of the disk.
        let mut erased = lock(&self.progress).erased.clone();
        erased.insert(note);
        write_ids(&self.store.dir.join(ERASED_FILE), &erased)?;
        lock(&self.progress).erased = erased;
        Ok(())
    }

    /// Returns the purged blobs that the repository has for no known reason.
    fn purged_leftovers(&self, removals: &HistoryRemovals) -> VolumeResult<HashSet<Oid>> {
        let mut stored = HashSet::new();
        for id in &removals.objects.blobs {
            stored.extend(self.repo.has(id)?.then_some(*id));
        }
        let done = lock(&self.progress);
        stored.retain(|id| !done.rewritten.contains(id));
        Ok(stored)
    }

    /// Returns the purged blobs that the node may still store, but must not hand out.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn withheld_blobs(&self) -> VolumeResult<HashSet<Oid>> {
        let removals = self.removals()?;
        Ok(withheld_blobs(&removals, &lock(&self.progress).pruned))
    }

    /// Fails if a version was purged, unless someone has written the same content since.
    ///
    /// # Errors
    /// Fails with [`VolumeError::Purged`], or on a store error.
    pub fn check_not_purged(&self, kind: FileKind, blob: Oid) -> VolumeResult<()> {
        let removals = self.removals()?;
        if removals.purges.is_empty() {
            return Ok(());
        }
        let id = git_blob(&*self.repo, kind, blob)?;
        if removals.objects.blobs.contains(&id)
            // A purged blob that outlasts the prune was written again, or stays for another path.
            && (!self.repo.has(&id)? || self.withheld_blobs()?.contains(&id))
        {
            return Err(VolumeError::Purged);
        }
        Ok(())
    }

    /// Like [`Self::check_not_purged`], for the content of a large file.
    ///
    /// # Errors
    /// See [`Self::check_not_purged`].
    pub fn check_large_not_purged(&self, sha256: &Sha256) -> VolumeResult<()> {
        let removals = self.removals()?;
        let mut blobs = removals.by_sha256.get(&sha256.0).into_iter().flatten();
        blobs.try_for_each(|id| self.check_not_purged(FileKind::File, *id))
    }

    /// Returns whether `view` has one of the purges that [`Self::removals`] returned last.
    pub fn has_purge_in(&self, view: &View) -> bool {
        let known = lock(&self.current).1.clone();
        known
            .purges
            .iter()
            .any(|(note, _)| view.contains(&[note.stamp.dot()]))
    }
}
