//! The interface through which pushes and removals commit. The worker implements it, so a holder
//! runs on the worker's thread, and the view changes only by the holder's own calls.

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::MemoryStore;

use super::chain::PreparedCommit;
use super::view::View;
use crate::VolumeResult;

/// Makes commits on the local branch.
pub trait CommitWriter {
    /// Commits the closed files, as far as they need not wait.
    fn commit_closed(&mut self) -> VolumeResult<()>;

    /// Commits the open files too, once git commands and transactions have ended. New files that may
    /// yet become local stay, and so do the files that cannot be committed.
    fn commit_all(&mut self) -> VolumeResult<()>;

    /// Commits the removals of files at once, for a call that needs their room.
    fn commit_removals(&mut self) -> VolumeResult<()>;

    /// Returns whether this node may commit. A read-only member may not.
    fn may_commit(&self) -> bool;

    /// Returns whether some write of the mounts is in no commit yet.
    fn has_uncommitted_writes(&self) -> bool;

    /// Takes the next stamp, and returns a commit on `base` that has no changes yet.
    fn next_commit(&self, base: &View) -> PreparedCommit;

    /// Makes a commit on `base` the new head and notifies the node. `base` must contain the view.
    /// The commit covers no new journal entries.
    fn install(
        &mut self,
        base: &View,
        stage: &MemoryStore,
        new: PreparedCommit,
    ) -> VolumeResult<()>;

    /// If `blob` is a git-lfs pointer whose content this node has, stages the content's manifest and
    /// returns the manifest head.
    fn resolve_lfs_pointer(&self, stage: &MemoryStore, blob: &Oid) -> VolumeResult<Option<Oid>>;

    /// Syncs admitted heads, writes journal-only objects to a pack, and updates the git refs.
    fn flush_held(&mut self) -> VolumeResult<()>;

    /// Runs [`Self::flush_held`] and returns whether the flush succeeded. A failed flush is retried
    /// later.
    fn flush_held_or_warn(&mut self) -> bool;

    /// Creates a checkpoint commit: a record commit without changes whose content is the view's
    /// derived commit. The derived commit is identical on every node, so later views descend from
    /// the commit given to a client.
    fn checkpoint(&mut self, view: &View) -> VolumeResult<()> {
        let next = self.next_commit(view);
        self.install(view, &view.new_stage(), next)
    }
}
