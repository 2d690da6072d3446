//! Serves the gateways in ordered directories: current reads, the holder, answers and git-lfs locks.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::{LeaseId, NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, PathLock, StoredAnswer};
use cellfs_volume::Volume;
use cellfs_volume::ordered::{CommitMode, FlushScope};

use super::OrderingService;
use super::config::random_number;
use super::group::MALFORMED;
use super::wire::{GroupCall, GroupReply, ListedPathLock};

type ClientResult<T> = Result<T, LeaseRefusal>;

fn malformed<T>() -> ClientResult<T> {
    Err(LeaseRefusal::Unavailable(MALFORMED.to_owned()))
}

/// The result of a request for a git-lfs lock.
#[derive(Debug)]
pub enum PathLockOutcome {
    /// The caller now holds the lock with this id.
    Taken(u64, PathLock),
    /// The path already has the lock with this id.
    HeldBy(u64, PathLock),
    /// The limit on the number of locks is reached.
    TooMany,
}

impl OrderingService {
    /// Returns the lease of the ordered directory at or above a path.
    pub fn lease_at(&self, volume: &VolumeName, path: &VolumePath) -> Option<LeaseId> {
        let directories = self.config()?.directories.into_iter();
        let found = { directories }
            .find(|(name, directory)| *name == *volume && path.starts_with(&directory.path));
        found.map(|(_, directory)| directory.lease)
    }

    /// Returns whether a volume has an ordered directory.
    pub fn has_directories(&self, volume: &VolumeName) -> bool {
        self.config()
            .is_some_and(|config| config.directories.iter().any(|(name, _)| *name == *volume))
    }

    /// Returns the mode of a commit that changes `paths`, or copies from `paths`.
    pub fn mode_for<'a>(
        &self,
        volume: &VolumeName,
        paths: impl Iterator<Item = &'a VolumePath>,
    ) -> CommitMode {
        let Some(directories) = self.config().map(|config| config.directories_of(volume)) else {
            return CommitMode::Ordinary;
        };
        let lease_at = |path: &VolumePath| {
            directories
                .iter()
                .find(|directory| path.starts_with(&directory.path))
                .map(|directory| directory.lease)
        };
        let leases = BTreeSet::from_iter(paths.map(lease_at));
        match Vec::from_iter(leases.iter().copied())[..] {
            [] | [None] => CommitMode::Ordinary,
            [Some(lease)] => CommitMode::Within(lease),
            _ => CommitMode::Across(leases.into_iter().flatten().collect()),
        }
    }

    /// Makes the view contain every change that was accepted in the directories before this call.
    pub(crate) async fn catch_up(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        leases: Vec<LeaseId>,
    ) -> ClientResult<()> {
        let states = self
            .group
            .read(leases.clone())
            .await
            .map_err(LeaseRefusal::Unavailable)?;
        for (lease, state) in leases.into_iter().zip(states) {
            let unfinished =
                || LeaseRefusal::Unavailable("a `cellfs order` has not finished".to_owned());
            let (state, _) = state.ok_or_else(unfinished)?;
            self.keeper(lease)
                .inspect(|tenure| tenure.note_holder(&state));
            let obtained = self.courier.obtain(volume, &state.accepted).await;
            obtained.map_err(|error| LeaseRefusal::Unavailable(error.what))?;
        }
        Ok(())
    }

    /// Like `Self::catch_up`, and includes the files that programs on this node have written and closed.
    pub async fn prepare_read(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        lease: LeaseId,
    ) -> ClientResult<()> {
        if volume.ordered.has_changes(lease) && self.holds(lease) {
            let flush = |_: &Arc<Self>, volume: &Arc<Volume>| {
                let withdrawals = volume.ordered.board().withdrawal_count();
                Ok(volume.ordered.flush(withdrawals, FlushScope::ClosedFiles)?)
            };
            let _the_voters_decide = self.blocking_with(volume, flush).await;
        }
        self.catch_up(volume, vec![lease]).await
    }

    /// Fails unless the voters still name this node as the holder.
    pub async fn confirm_holding(&self, leases: Vec<LeaseId>) -> ClientResult<()> {
        let states = self
            .group
            .read(leases)
            .await
            .map_err(LeaseRefusal::Unavailable)?;
        if states.iter().all(|answer| {
            answer
                .as_ref()
                .is_some_and(|(state, _)| state.holder == Some(self.members.id()))
        }) {
            Ok(())
        } else {
            Err(LeaseRefusal::Unavailable(
                "another node has just taken its lease".to_owned(),
            ))
        }
    }

    fn holds(&self, lease: LeaseId) -> bool {
        self.keeper(lease)
            .and_then(|keeper| keeper.inspect(|keeper, _| keeper.fence()))
            .flatten()
            .is_some()
    }

    /// Returns the other node that should serve a write, so that the lease need not move. A wrong answer only costs
    /// time, because the serving node always gets the lease first.
    pub async fn find_holder(&self, lease: LeaseId) -> ClientResult<Option<NodeId>> {
        let keeper = self.keeper(lease);
        if keeper.as_ref().is_some_and(|keeper| keeper.take_doubt()) || self.holds(lease) {
            return Ok(None);
        }
        let mut holder = keeper.as_ref().and_then(|keeper| keeper.known_holder());
        if holder.is_none() {
            let state = self
                .group
                .read(vec![lease])
                .await
                .map_err(LeaseRefusal::Unavailable)?
                .pop()
                .flatten();
            keeper
                .iter()
                .zip(&state)
                .for_each(|(keeper, (state, _))| keeper.note_holder(state));
            holder = state.and_then(|(state, _)| state.holder);
        }
        Ok(holder.filter(|holder| self.members.connected().contains(holder)))
    }

    /// Makes this node serve the next write itself, which moves the lease here.
    pub fn doubt_holder(&self, lease: LeaseId) {
        self.keeper(lease).inspect(|tenure| tenure.doubt_holder());
    }

    /// Returns the answer that the voters have for a request.
    pub async fn find_answer(
        &self,
        lease: LeaseId,
        key: [u8; 16],
    ) -> ClientResult<Option<StoredAnswer>> {
        match self.ask(GroupCall::FindAnswer(lease, key)).await? {
            GroupReply::Answer(answer) => Ok(answer),
            _ => malformed(),
        }
    }

    async fn ask(&self, call: GroupCall) -> ClientResult<GroupReply> {
        self.group
            .call(call)
            .await
            .map_err(LeaseRefusal::Unavailable)
    }

    /// Lists the git-lfs locks in a volume's ordered directories.
    pub async fn list_path_locks(&self, volume: &VolumeName) -> ClientResult<Vec<ListedPathLock>> {
        let directories = self
            .config()
            .map(|config| config.directories_of(volume))
            .unwrap_or_default();
        if directories.is_empty() {
            return Ok(Vec::new());
        }
        match self
            .ask(GroupCall::ListPathLocks(
                directories
                    .iter()
                    .map(|directory| directory.lease)
                    .collect(),
            ))
            .await?
        {
            GroupReply::PathLocks(locks) => Ok(locks),
            _ => malformed(),
        }
    }

    /// Asks the voters for a git-lfs lock in an ordered directory.
    pub async fn lock_path(
        &self,
        lease: LeaseId,
        mut lock: PathLock,
    ) -> ClientResult<PathLockOutcome> {
        lock.nonce = random_number().map_err(|error| LeaseRefusal::Unavailable(error.what))?;
        match self
            .group
            .write(LeaseCommand::LockPath(lease, lock.clone()))
            .await
        {
            Ok(LeaseOutcome::Locked(id, held)) if held == lock => {
                Ok(PathLockOutcome::Taken(id, held))
            }
            Ok(LeaseOutcome::Locked(id, held)) => Ok(PathLockOutcome::HeldBy(id, held)),
            Ok(LeaseOutcome::TooManyLocks) => Ok(PathLockOutcome::TooMany),
            Ok(_) => Err(LeaseRefusal::Unavailable(
                "a `cellfs order` has not finished".to_owned(),
            )),
            Err(why) => Err(LeaseRefusal::Unconfirmed(why)),
        }
    }

    /// Releases a git-lfs lock in an ordered directory.
    pub async fn unlock_path(&self, lease: LeaseId, id: u64) -> ClientResult<()> {
        let written = self.group.write(LeaseCommand::UnlockPath(lease, id)).await;
        written.map(drop).map_err(LeaseRefusal::Unconfirmed)
    }
}
