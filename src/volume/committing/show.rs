//! Moves the folders to a new view: swaps the view, reconciles the inode table, announces the commit
//! and invalidates the mounts.
//!
//! Invariant: once a commit is durable, no error keeps it from being announced, and the table follows
//! it at the latest with the next view. Threads: the volume's.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use cellfs_base::id::LeaseId;
use cellfs_commits::chain::DurableCommit;
use cellfs_commits::journal::ProposalTerms;
use cellfs_commits::view::{HeadInfo, View};

use super::worker::VolumeWorker;
use crate::VolumeResult;
use crate::inodes::hold_table::ShownView;
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::ordering::proposal::ViewPair;
use crate::receiving::reconcile::ChangeOrigin;

const TOPIC: &str = "folder behind";

/// The view that the folders are to show.
#[derive(Debug)]
pub(crate) enum NextView {
    /// The shared view has moved.
    Shared(ViewPair),
    /// A commit was added to the proposal for ordered directories.
    Proposed {
        commit: Box<DurableCommit>,
        shown: ShownView,
        terms: ProposalTerms,
        leases: BTreeSet<LeaseId>,
    },
    /// Only what the folders show has changed.
    Shown(ShownView),
    /// A recovery that the folders showed from memory has become durable, and has installed its state.
    Recovered { before: View },
}

/// A commit to tell the peers of.
#[derive(Debug)]
pub(crate) struct CommitAnnouncement {
    pub(crate) head: HeadInfo,
    /// The new objects of a small commit.
    pub(crate) pack: Option<Vec<u8>>,
}

/// One step of the folders.
#[derive(Debug)]
pub(crate) struct ViewChange {
    pub(crate) next: NextView,
    /// `None` if the table shows the new view already, as after a commit without a conflict.
    pub(crate) origin: Option<ChangeOrigin>,
    pub(crate) announcement: Option<CommitAnnouncement>,
    /// What the caller has already made stale.
    pub(crate) stale: Vec<CacheInvalidation>,
}

impl ViewChange {
    /// Returns a change that did not come through the mounts.
    pub(crate) fn from_elsewhere(next: NextView) -> Self {
        Self {
            next,
            origin: Some(ChangeOrigin::Elsewhere),
            announcement: None,
            stale: Vec::new(),
        }
    }
}

impl VolumeWorker<'_> {
    /// Changes the view. The caller passes the locked table, so that its own updates take effect in
    /// the same instant.
    ///
    /// # Errors
    /// Fails if the table cannot be reconciled. The view has changed even then.
    pub(crate) fn change_view(
        &self,
        mut table: MutexGuard<'_, InodeTable>,
        change: ViewChange,
    ) -> VolumeResult<()> {
        let volume = self.volume;
        let was_held = table.holds.unheld.is_some();
        let before = match change.next {
            NextView::Shared(views) => table.swap_views(views),
            NextView::Proposed {
                commit,
                shown,
                terms,
                leases,
            } => table.extend_proposal(*commit, shown, terms, leases),
            NextView::Shown(shown) => table.show(shown),
            NextView::Recovered { before } => before,
        };

        let late_commits = was_held.then(|| volume.holds.note_release(&mut table, &before));

        let (from, origin) = match table.unreconciled_since.take() {
            Some(earlier) => (earlier, Some(ChangeOrigin::Elsewhere)),
            None => (before, change.origin),
        };
        let mut stale = change.stale;
        let mut reconciled = Ok(());
        if let Some(origin) = origin {
            let to = table.view.clone();
            let deferred = table.stale.clone();
            reconciled = volume.reconcile_views(&mut table, &from, &to, origin, &mut stale);
            if reconciled.is_err() {
                table.stale.extend(deferred);
                table.unreconciled_since = Some(from);
            }
        }
        drop(table);

        if let Some(announcement) = change.announcement {
            self.announce(announcement);
        }
        volume.mounts.invalidate(None, &stale);
        self.note_holds();
        if let Some(late_commits) = late_commits.flatten() {
            volume.holds.save_late_commits(&late_commits);
        }
        let warning = reconciled.as_ref().err().map(|error| {
            format!("the folder does not show the latest changes yet, and the node keeps trying: {error}")
        });
        volume.warnings().set(TOPIC, warning);
        reconciled
    }

    pub(super) fn announce(&self, announcement: CommitAnnouncement) {
        let CommitAnnouncement { head, pack } = announcement;
        let volume = self.volume;
        volume.listener.committed(volume.name(), &head, pack);
    }

    /// Makes a durable commit the view, and announces the commit.
    pub(super) fn show_commit(&self, new: DurableCommit) -> VolumeResult<()> {
        let views = self.pair_views(&new.view);
        let mut table = self.volume.lock();
        table.last_committed = Some(new.record);
        let has_news = table.view.state != views.shown.state;
        let change = ViewChange {
            next: NextView::Shared(views),
            origin: has_news.then_some(ChangeOrigin::Elsewhere),
            announcement: Some(CommitAnnouncement {
                head: new.head,
                pack: new.pack,
            }),
            stale: Vec::new(),
        };
        self.change_view(table, change)
    }

    /// Brings the table up to date with the view, if an earlier attempt has failed.
    pub(super) fn retry_reconciliation(&self) -> VolumeResult<()> {
        let table = self.volume.lock();
        if table.unreconciled_since.is_none() {
            return Ok(());
        }
        let next = NextView::Shown(table.shown_view());
        self.change_view(table, ViewChange::from_elsewhere(next))
    }
}
