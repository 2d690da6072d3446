//! Keeps what the folders showed usable while the content of a newer state has not arrived.
//!
//! Names arrive with a commit, and the content of large files follows. Two rules bridge the gap:
//!
//! - `fallbacks`: a large file shows its last complete version while no connected node has the new one.
//! - `groups`: files that belong together stay as they were until all that this node keeps has arrived.
//!
//! `plan` applies both to each new view, and `stored` carries the holds over a restart. The folders
//! then show the view with some earlier records. A change of such a file names the dots of the earlier
//! record, so it is concurrent with the state that has not arrived. Peers and clients see no hold.
//!
//! The volume knows which content is here. The node tells it the rest in a [review](FolderHolds::review).
//! Threads: any that may block, and the worker.

mod fallbacks;
mod groups;
mod plan;
mod stored;

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::timeouts;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::FileKind;

pub(super) use self::groups::restore_parents;
pub(crate) use self::plan::HoldCause;

use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;

use self::fallbacks::FallbackUpdate;
use self::plan::plan_shown_view;
use super::show::{NextView, ViewChange};
use super::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::history::paths::path_in_state;
use crate::inodes::hold_table::{FileFallback, HoldTable, ShownView};
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::late_commits::LateCommits;
use crate::inodes::mounts::MountRegistry;
use crate::inodes::shared_table::SharedInodeTable;
use crate::inodes::unsettled;
use crate::large::LargeFiles;
use crate::receiving::reconcile::ChangeOrigin;
use crate::{PartHandles, VolumeResult, VolumeStart, WorkerQueue};

/// Returns whether a purge has removed some content.
type PurgeCheck = Box<dyn Fn(FileKind, Oid) -> bool + Send + Sync>;

/// The content of a current version that is not known to be on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedContent {
    /// The manifest head.
    pub head: Oid,
    /// What the folders show meanwhile.
    pub shown: ShownMeanwhile,
}

/// What the folders show while content is awaited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShownMeanwhile {
    /// The current version. A read fetches what it needs.
    CurrentVersion,
    /// The last complete version of the file.
    EarlierVersion,
    /// The earlier state of all files that belong together.
    EarlierGroup,
}

/// What the node has found out about awaited content. Each set has manifest heads.
#[derive(Clone, Debug, Default)]
pub struct ContentOutlook {
    /// No connected node has the content.
    pub unobtainable: HashSet<Oid>,
    /// A connected node has the content.
    pub obtainable: HashSet<Oid>,
    /// This node fetches the content only for readers, so no group waits for it.
    pub not_kept: HashSet<Oid>,
}

/// A file for whose content the folders show something earlier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldPath {
    /// The path of the file whose content is absent.
    pub path: VolumePath,
    /// Whether the files that belong with this file are held too.
    pub is_group: bool,
}

/// The holds of a volume. See the module documentation.
pub struct FolderHolds {
    store: Arc<VolumeStore>,
    /// The holds themselves are in the table, because they change together with the view.
    table: Arc<SharedInodeTable>,
    worker: Arc<WorkerQueue>,
    mounts: Arc<MountRegistry>,
    large: Arc<LargeFiles>,
    is_purged: PurgeCheck,
    /// Asks the node for a review. Without a reviewer no hold begins, because none would end.
    request_review: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The holds that the file in the volume's directory has, if that is known.
    saved: Mutex<Option<HoldTable>>,
    vacated: Mutex<fallbacks::VacatedNames>,
}

impl std::fmt::Debug for FolderHolds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FolderHolds").finish_non_exhaustive()
    }
}

impl FolderHolds {
    pub(crate) fn new(handles: PartHandles, large: Arc<LargeFiles>, is_purged: PurgeCheck) -> Self {
        Self {
            store: handles.store,
            table: handles.table,
            worker: handles.worker,
            mounts: handles.mounts,
            large,
            is_purged,
            request_review: OnceLock::new(),
            saved: Mutex::default(),
            vacated: Mutex::default(),
        }
    }

    /// Lets holds begin. `request_review` must not block. Only the first call has an effect.
    pub fn set_reviewer(&self, request_review: Box<dyn Fn() + Send + Sync>) {
        self.request_review.get_or_init(|| request_review)();
    }

    fn current(&self) -> HoldTable {
        self.table.lock().holds.clone()
    }

    /// Returns whether the folders show anything in place of the current state.
    #[must_use]
    pub fn are_shown(&self) -> bool {
        self.table.lock().holds.unheld.is_some()
    }

    /// Lists the content on which a hold or a fallback depends.
    #[must_use]
    pub fn awaited(&self) -> Vec<AwaitedContent> {
        let holds = self.current();
        let of_files = holds.fallbacks.values().map(|fallback| AwaitedContent {
            head: fallback.awaited.blob,
            shown: match fallback.offered {
                Some(_) => ShownMeanwhile::EarlierVersion,
                None => ShownMeanwhile::CurrentVersion,
            },
        });
        let of_groups = holds.groups.iter().flat_map(|hold| &hold.awaited);
        let of_groups = of_groups.map(|(_, head)| AwaitedContent {
            head: *head,
            shown: ShownMeanwhile::EarlierGroup,
        });
        of_files.chain(of_groups).collect()
    }

    /// Ends the holds whose content has arrived, and applies an outlook. When this returns, the mounts
    /// show the outcome.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn review(&self, outlook: &ContentOutlook) -> VolumeResult<()> {
        let holds = self.current();
        // The worker must not wait for the look at each file's chunks.
        let updates = fallbacks::review(self, &holds.fallbacks, outlook);
        let may_move = |hold| groups::may_move(self, hold, &outlook.not_kept);
        let moves_group = holds.groups.iter().any(may_move);
        if updates.is_empty() && !moves_group {
            stored::save(self);
            return Ok(());
        }

        let not_kept = outlook.not_kept.clone();
        self.worker.run(move |worker| {
            // A group moves as in a merge: between two git commands, and after the local writes.
            let volume = worker.volume;
            let _closed = moves_group.then(|| volume.command_gate.close());
            if moves_group {
                worker.commit_closed()?;
            }
            worker.revise_holds(updates, HoldCause::Review(&not_kept))
        })??;
        self.mounts.wait_until_applied();
        stored::save(self);
        Ok(())
    }

    /// Returns the manifest head of an inode's content if an earlier version can stand in for it.
    #[must_use]
    pub fn replaceable_content(&self, ino: InodeNumber) -> Option<Oid> {
        let table = self.table.lock();
        let inode = table.inodes.get(&ino)?;
        let head = table.holds.fallbacks.get(&inode.id())?.awaited.blob;
        (inode.data.manifest() == Some(head)).then_some(head)
    }

    /// Prepares the open of a version that is still arriving. An open file cannot change to another
    /// version, and a link can be dead for seconds before the node notices. So this waits for proof
    /// that the content still comes.
    ///
    /// # Errors
    /// Fails with `Stale` if the name shows the earlier version now. The kernel then looks the name up
    /// again. A disk without room for the content fails the open, and leaves the name as it is.
    pub fn confirm_source(&self, ino: InodeNumber) -> VolumeResult<()> {
        let Some(head) = self.replaceable_content(ino) else {
            return Ok(());
        };
        let large = &self.large;
        let Some(first) = large.missing_chunks(&head, 1)?.pop() else {
            return Ok(());
        };
        match large.fetch_range_within(&head, first.at..first.end(), timeouts::REQUEST) {
            Err(VolumeError::FetchFailed(_)) => {}
            fetched => return fetched,
        }

        self.review(&ContentOutlook {
            unobtainable: HashSet::from([head]),
            ..ContentOutlook::default()
        })?;
        let is_replaced = |content: &AwaitedContent| {
            content.head == head && content.shown == ShownMeanwhile::EarlierVersion
        };
        if self.awaited().iter().any(is_replaced) {
            return Err(VolumeError::Stale);
        }
        Ok(())
    }

    /// Lists the files that show their last complete version, and one absent file of each held group.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn held_paths(&self) -> VolumeResult<Vec<HeldPath>> {
        let shown = self.table.lock().shown_view();
        let holds = &shown.holds;
        let groups = holds.groups.iter().filter_map(|hold| hold.awaited.first());
        let groups = groups.map(|(id, _)| (*id, true));
        let files = holds.fallbacks.keys().filter(|id| is_offered(holds, **id));

        let view = shown.unheld();
        let mut held = Vec::new();
        for (id, is_group) in groups.chain(files.map(|id| (*id, false))) {
            let path = path_in_state(self.store.source(view), &view.state, id)?;
            let path = path.and_then(|path| VolumePath::new(&path).ok());
            held.extend(path.map(|path| HeldPath { path, is_group }));
        }
        held.sort_by(|a, b| a.path.as_bytes().cmp(b.path.as_bytes()));
        Ok(held)
    }

    /// Returns what the folders show at a path in place of the current state, if anything.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn shown_at(&self, path: &VolumePath) -> VolumeResult<Option<ShownMeanwhile>> {
        let shown = self.table.lock().shown_view();
        for view in [&shown.view, shown.unheld()] {
            let at = IntentContext {
                src: self.store.source(view),
                state: &view.state,
            };
            let Some(entry) = at.lookup_path(&path.names())? else {
                continue;
            };
            if shown.holds.records.contains_key(&entry.id()) {
                return Ok(Some(ShownMeanwhile::EarlierGroup));
            }
            if is_offered(&shown.holds, entry.id()) {
                return Ok(Some(ShownMeanwhile::EarlierVersion));
            }
        }
        Ok(None)
    }

    /// Lists the large content that must stay on this node, because the folders show it or may have to.
    #[must_use]
    pub fn needed_heads(&self) -> Vec<Oid> {
        // A version that nobody fetches must not keep its predecessor on the disk for good.
        let is_needed = |fallback: &FileFallback| {
            let large = &self.large;
            fallback.offered.is_some() || !large.is_cached_only(&fallback.awaited.blob)
        };
        let contents = self.current().contents(is_needed).into_iter();
        let large = contents.filter(|(kind, _)| *kind == FileKind::Large);
        large.map(|(_, head)| head).collect()
    }

    /// Dates the changes that the view `held` has kept back until now. Returns the new list of late commits, if it has
    /// changed. The inodes must not have followed the table's view yet.
    pub(super) fn note_release(&self, table: &mut InodeTable, held: &View) -> Option<LateCommits> {
        match table.note_late_changes(&self.store, held) {
            Ok(has_changed) => has_changed.then(|| table.late_commits.clone()),
            Err(error) => {
                tracing::warn!(volume = %self.store.name, %error, "cannot give delayed files a new change time");
                None
            }
        }
    }

    /// Call without the lock.
    pub(super) fn save_late_commits(&self, commits: &LateCommits) {
        if let Err(error) = commits.write(&self.store.dir) {
            tracing::warn!(volume = %self.store.name, %error, "cannot save the change times of delayed files");
        }
    }

    /// Takes up the late commits of the previous process, and dates the changes of the holds that have ended with that
    /// process. The worker must not run yet.
    pub(crate) fn load_late_commits(&self) {
        let stamps = stored::list_released_stamps(self).unwrap_or_else(|error| {
            tracing::warn!(volume = %self.store.name, %error, "cannot give delayed files a new change time");
            BTreeSet::new()
        });
        let mut table = self.table.lock();
        table.late_commits = LateCommits::read(&self.store.dir);
        if table.note_shown_stamps(stamps) {
            let commits = table.late_commits.clone();
            drop(table);
            self.save_late_commits(&commits);
        }
    }

    /// Takes up the holds of the previous process. The worker must not run yet.
    pub(crate) fn load(&self, start: VolumeStart) {
        match stored::load(self, start) {
            Ok(shown) => drop(self.table.lock().show(shown)),
            Err(error) => {
                tracing::warn!(volume = %self.store.name, %error, "cannot restore the earlier versions that the folder showed");
            }
        }
    }
}

fn is_offered(holds: &HoldTable, id: FileId) -> bool {
    let fallback = holds.fallbacks.get(&id);
    fallback.is_some_and(|fallback| fallback.offered.is_some()) && !holds.records.contains_key(&id)
}

/// Returns whether all content of a version is on this node. An unreadable manifest counts as absent.
fn is_complete(owner: &FolderHolds, kind: FileKind, blob: &Oid) -> bool {
    let large = &owner.large;
    kind != FileKind::Large
        || large.is_retained(blob)
        || large
            .missing_chunks(blob, 1)
            .is_ok_and(|missing| missing.is_empty())
}

impl VolumeWorker<'_> {
    /// Returns what the folders are to show when the view without holds becomes `target`.
    pub(crate) fn hold_back(&self, target: &View, cause: HoldCause<'_>) -> ShownView {
        unsettled::prepare_view(self.volume, target);
        let before = self.volume.lock().shown_view();
        plan_shown_view(&self.volume.holds, &before, target, cause)
    }

    /// Follows each change of the view. Call without the lock.
    pub(crate) fn note_holds(&self) {
        let volume = self.volume;
        let holds = volume.holds.current();
        stored::save_groups(&volume.holds, &holds);
        if !holds.is_empty()
            && let Some(request_review) = volume.holds.request_review.get()
        {
            request_review();
        }
    }

    /// Writes the holds for the next process.
    pub(super) fn save_holds(&self) {
        stored::save(&self.volume.holds);
    }

    /// Ends the holds in directories that have become ordered.
    pub(crate) fn recheck_holds(&self) -> VolumeResult<()> {
        let table = self.volume.lock();
        let is_unaffected = table.holds.unheld.is_none() || table.ordered.directories.is_empty();
        drop(table);
        if is_unaffected {
            return Ok(());
        }
        self.revise_holds(Vec::new(), HoldCause::Resume)
    }

    fn revise_holds(&self, updates: Vec<FallbackUpdate>, cause: HoldCause<'_>) -> VolumeResult<()> {
        let volume = self.volume;
        let mut current = volume.lock().shown_view();
        for update in updates {
            update.apply(Arc::make_mut(&mut current.holds.fallbacks));
        }
        let next = plan_shown_view(&volume.holds, &current, current.unheld(), cause);

        let table = volume.lock();
        let has_news = table.view.state != next.view.state;
        let change = ViewChange {
            origin: has_news.then_some(ChangeOrigin::Elsewhere),
            ..ViewChange::from_elsewhere(NextView::Shown(next))
        };
        self.change_view(table, change)
    }
}
