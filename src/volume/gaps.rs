//! Removes history from a volume: cuts off old commits, and purges content.
//!
//! A cut or purge has two stages. A commit first records the gap, and replicates like any other.
//! Each node then prunes its own repository. This file tracks which gaps the view has, and which
//! of them the node has applied. `docs/dev/removal.md` has the design.
//!
//! Lock order: `current`, then the inode table. No lock is taken under `progress`. Threads: any.

mod adopt;
mod cut;
mod kept;
mod live;
mod local_history;
mod mirrored;
mod prune;
mod purge;
mod receive;
mod rewrite;
mod select;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

pub use self::cut::{CutPlan, HistoryRule, HistoryUsage};
pub use self::local_history::LocalHistoryPlan;
pub use self::mirrored::MirrorPosition;
pub use self::purge::{PurgePlan, PurgeSelection, PurgedVersion};
pub use self::receive::ReceivedGaps;
use super::error::VolumeError;
use super::view::View;
use super::{Volume, VolumeResult};
use crate::base::durable;
use crate::base::id::{BranchId, Oid};
use crate::base::sync::lock;
use crate::model::record::RecordResult;
use crate::model::record::gaps::HistoryGaps;
use crate::model::record::model::FileKind;
use crate::storage::chunk::{Sha256, manifest, pointer};
use crate::storage::git::objects::{ObjectKind, ObjectStore, id_of};

/// The notes that this node has pruned for.
pub(super) const PRUNED_FILE: &str = "pruned";
/// The purges whose large files this node has deleted.
const ERASED_FILE: &str = "erased";
/// Earlier heads of this node that a cut has disconnected from the view.
const FORMER_HEADS_FILE: &str = "former-heads";
/// The directories of the head refs. After a purge the heads reach missing blobs, so git must not
/// see them.
pub(super) const HEAD_REF_DIRS: [&str; 2] = ["refs/cellfs/heads", "cellfs-heads"];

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
    /// Purged blobs that stay because someone has written the same content since.
    rewritten: HashSet<Oid>,
}

/// What a volume knows of its gaps.
#[derive(Debug)]
pub(super) struct GapState {
    /// The gaps of the view, with the id of the blob of refs that names them.
    current: Mutex<(Option<Oid>, Arc<HistoryGaps>)>,
    progress: Mutex<RemovalProgress>,
}

impl GapState {
    pub(super) fn load(dir: &Path) -> Self {
        Self {
            current: Mutex::default(),
            progress: Mutex::new(RemovalProgress {
                pruned: read_ids(&dir.join(PRUNED_FILE)),
                erased: read_ids(&dir.join(ERASED_FILE)),
                rewritten: HashSet::new(),
            }),
        }
    }
}

/// Reads a file of ids. Losing such a file only repeats work or keeps content.
pub(super) fn read_ids(path: &Path) -> BTreeSet<Oid> {
    let text = std::fs::read(path).unwrap_or_default();
    let lines = text.split(|byte| *byte == b'\n');
    lines.filter_map(|hex| Oid::from_hex(hex).ok()).collect()
}

fn write_ids(path: &Path, ids: &BTreeSet<Oid>) -> io::Result<()> {
    let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
    durable::replace(path, text.as_bytes(), 0o600)
}

/// Returns the blob that git trees have for a version: the content, or a large file's pointer.
pub(super) fn git_blob(objs: &dyn ObjectStore, kind: FileKind, blob: Oid) -> RecordResult<Oid> {
    if kind == FileKind::Large
        && let Some(object) = objs.find(&blob)?
        && let Ok(head) = manifest::parse_head(&object.data)
    {
        return Ok(id_of(ObjectKind::Blob, &pointer::pointer(&head)));
    }
    Ok(blob)
}

impl Volume {
    /// Returns the cuts and purges of the view.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn gaps(&self) -> VolumeResult<Arc<HistoryGaps>> {
        let mut current = lock(&self.gap_state.current);
        let view = self.view();
        if current.0 != Some(view.state.refs) {
            let gaps = Arc::new(HistoryGaps::read(&*view.stage, [view.state.refs])?);
            self.repo.declare_gaps(gaps.objects.clone());
            if !gaps.removals().eq(current.1.removals()) {
                self.listener.gaps_changed();
            }
            *current = (Some(view.state.refs), gaps);
        }
        Ok(current.1.clone())
    }

    /// Returns each purge of the view by its note, with this node's progress.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn purge_progress(&self) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
        let (gaps, mut all) = (self.gaps()?, Vec::new());
        let leftovers = self.purged_leftovers(&gaps)?;
        let unfinished = self.local_history().unfinished_purges;
        let done = lock(&self.gap_state.progress);
        for (note, order) in &gaps.purges {
            let has_leftovers = order.blobs.iter().any(|id| leftovers.contains(id))
                || unfinished.contains(&note.to);
            let progress = match done.pruned.contains(&note.to) {
                false => PurgeProgress::Pending,
                true if has_leftovers
                    || !order.large.is_empty() && !done.erased.contains(&note.to) =>
                {
                    PurgeProgress::Pruned
                }
                true => PurgeProgress::Done,
            };
            all.push((note.to, progress));
        }
        Ok(all)
    }

    /// Returns whether the volume may serve clients: no purge waits for its prune.
    #[must_use]
    pub fn has_applied_purges(&self) -> bool {
        self.gaps().is_ok_and(|gaps| {
            let done = lock(&self.gap_state.progress);
            gaps.purges.iter().all(|it| done.pruned.contains(&it.0.to))
        })
    }

    /// Returns the large files that a pruned purge has yet to delete, by the purge's note.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn large_files_to_erase(&self) -> VolumeResult<Vec<(Oid, Vec<Sha256>)>> {
        let gaps = self.gaps()?;
        let done = lock(&self.gap_state.progress);
        let is_due = |note: &Oid| done.pruned.contains(note) && !done.erased.contains(note);
        let due = gaps
            .purges
            .iter()
            .filter(|it| is_due(&it.0.to) && !it.1.large.is_empty());
        let list = due.map(|(note, order)| {
            let gone = order
                .large
                .iter()
                .filter(|it| !done.rewritten.contains(&Oid::from(it.1)));
            (note.to, gone.map(|it| Sha256(it.0)).collect())
        });
        Ok(list.collect())
    }

    /// Records that the large files of a purge are deleted.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn mark_erased(&self, note: Oid) -> VolumeResult<()> {
        let mut erased = lock(&self.gap_state.progress).erased.clone();
        erased.insert(note);
        write_ids(&self.dir.join(ERASED_FILE), &erased)?;
        lock(&self.gap_state.progress).erased = erased;
        Ok(())
    }

    /// Returns the purged blobs that the repository has for no known reason.
    fn purged_leftovers(&self, gaps: &HistoryGaps) -> VolumeResult<HashSet<Oid>> {
        let mut stored = HashSet::new();
        for id in &gaps.objects.blobs {
            stored.extend(self.repo.has(id)?.then_some(*id));
        }
        let done = lock(&self.gap_state.progress);
        stored.retain(|id| !done.rewritten.contains(id));
        Ok(stored)
    }

    /// Returns the purged blobs that the node may still store, but must not hand out.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn withheld_blobs(&self) -> VolumeResult<HashSet<Oid>> {
        let gaps = self.gaps()?;
        let done = lock(&self.gap_state.progress);
        let pending = gaps
            .purges
            .iter()
            .filter(|it| !done.pruned.contains(&it.0.to));
        let blobs: HashSet<Oid> = pending.flat_map(|it| &it.1.blobs).copied().collect();
        Ok(&blobs - &gaps.spared_blobs())
    }

    /// Fails if a version was purged, unless someone has written the same content since.
    ///
    /// # Errors
    /// Fails with [`VolumeError::Purged`], or on a store error.
    pub fn check_not_purged(&self, kind: FileKind, blob: Oid) -> VolumeResult<()> {
        let gaps = self.gaps()?;
        if gaps.purges.is_empty() {
            return Ok(());
        }
        let id = git_blob(&*self.repo, kind, blob)?;
        if gaps.objects.blobs.contains(&id)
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
        let gaps = self.gaps()?;
        let mut blobs = gaps.by_sha256.get(&sha256.0).into_iter().flatten();
        blobs.try_for_each(|id| self.check_not_purged(FileKind::File, *id))
    }

    /// Returns the ref that mirrors the head of a branch.
    pub(super) fn head_ref_name(&self, view: &View, branch: BranchId) -> String {
        let is_purged = lock(&self.gap_state.current)
            .1
            .purges
            .iter()
            .any(|it| view.contains(&[it.0.stamp.dot()]));
        format!("{}/{branch}", HEAD_REF_DIRS[usize::from(is_purged)])
    }

    /// Returns earlier heads whose history is still stored, but no longer reachable from the view.
    pub(super) fn former_heads(&self) -> BTreeSet<Oid> {
        let mut heads = read_ids(&self.dir.join(FORMER_HEADS_FILE));
        heads.retain(|id| self.repo.has(id).unwrap_or(false));
        heads
    }

    fn add_former_heads(&self, view: &View) -> VolumeResult<()> {
        let mut heads = self.former_heads();
        heads.extend(view.heads.iter().map(|head| head.id));
        Ok(write_ids(&self.dir.join(FORMER_HEADS_FILE), &heads)?)
    }
}
