//! Where the operations of one volume wait for leases and for the voters, and where the node's
//! keepers report. The rules are those of [`LeaseTenure`].
//!
//! Invariant: every wait ends when a keeper reports a failure. The lock is a leaf. Threads: any.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use cellfs_base::id::LeaseId;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::{clock, interrupt};
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::lease::registers::StoredAnswer;
use cellfs_model::lease::tenure::{LeasePurpose, LeaseTenure};
use tokio::sync::Notify;

use crate::VolumeResult;
use crate::error::VolumeError;

/// How often a waiting thread checks the clock and the requesting program's signals.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The latest failure of a keeper, numbered so that a waiter can tell news from the past.
#[derive(Debug, Default)]
struct LatestRefusal {
    number: u64,
    refusal: Option<LeaseRefusal>,
}

impl LatestRefusal {
    fn report(&mut self, refusal: LeaseRefusal) {
        self.number += 1;
        self.refusal = Some(refusal);
    }

    fn take_news(&self, seen: &mut u64) -> Option<LeaseRefusal> {
        let is_news = std::mem::replace(seen, self.number) != self.number;
        self.refusal.clone().filter(|_| is_news)
    }
}

#[derive(Debug, Default)]
struct LeaseSlot {
    tenure: LeaseTenure,
    /// How often the locks were lost.
    generation: u64,
    latest: LatestRefusal,
    /// The waiting requests for locks, by ticket.
    lockers: BTreeMap<u64, WaitingLocker>,
}

/// A program that waits for a lease in order to lock a file.
#[derive(Clone, Copy, Debug)]
pub struct WaitingLocker {
    /// The lease.
    pub lease: LeaseId,
    /// The process, or 0 if the node cannot see the process.
    pub pid: u32,
    /// When the wait began, counted from the start of the machine.
    pub since: Duration,
    ticket: u64,
    is_deadlocked: bool,
}

#[derive(Debug, Default)]
struct BoardState {
    slots: BTreeMap<LeaseId, LeaseSlot>,
    tickets: u64,
    /// Counts the changes that may let a waiting lock go on.
    changes: u64,
    /// The commits that wait for the voters, oldest first.
    proposed: Vec<Dot>,
    /// The folders do not show the proposal, so changes in the folders must not build on the shared view either.
    is_proposal_hidden: bool,
    /// A client has the ordered directories to itself.
    is_reserved: bool,
    /// How often changes were set aside.
    withdrawals: u64,
    proposal_failure: LatestRefusal,
    /// The answers that wait for the voters.
    answers: Vec<StoredAnswer>,
    /// The keys of the requests that are being served.
    requests: Vec<[u8; 16]>,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct LeaseBoard {
    state: Mutex<BoardState>,
    changed: Condvar,
    /// Wakes the keepers.
    pub stirred: Notify,
    /// Read-locked from before a request's commit until the answer is on the board, so that the voters get the commit
    /// and the answer together.
    pub answering: RwLock<()>,
    is_in_use: AtomicBool,
    /// This node votes, and so must keep the current content of the directories.
    pub is_voter: AtomicBool,
}

/// A place in the queue for a lease.
#[derive(Debug)]
pub struct LeaseTicket {
    board: Arc<LeaseBoard>,
    lease: LeaseId,
    number: u64,
    seen_refusals: u64,
    is_served: bool,
}

impl LeaseTicket {
    /// Records that a process waits for a lock. Returns whether [`LeaseBoard::end_deadlock`] has chosen the wait.
    pub(crate) fn wait_as_locker(&self, pid: u32) -> bool {
        let mut state = self.board.lock();
        let Some(slot) = state.slots.get_mut(&self.lease) else {
            return false;
        };
        let locker = slot
            .lockers
            .entry(self.number)
            .or_insert_with(|| WaitingLocker {
                lease: self.lease,
                pid,
                since: clock::since_boot(),
                ticket: self.number,
                is_deadlocked: false,
            });
        locker.is_deadlocked
    }
}

impl Drop for LeaseTicket {
    fn drop(&mut self) {
        if let Some(slot) = self.board.lock().slots.get_mut(&self.lease) {
            slot.lockers.remove(&self.number);
        }
        self.board.update(self.lease, |tenure, now| {
            tenure.waiting.remove(&self.number);
            if !self.is_served {
                tenure.keep_wish(now);
            }
        });
    }
}

/// Keeps a lease on this node during an operation, or while a file has locks.
#[derive(Debug)]
pub struct LeaseGuard {
    board: Arc<LeaseBoard>,
    lease: LeaseId,
    /// For a guard of locks, the generation in which the locks count.
    lock_generation: Option<u64>,
}

impl LeaseGuard {
    /// Returns whether the guarded locks still count, or will once the lease is renewed.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let state = self.board.lock();
        let slot = state.slots.get(&self.lease);
        slot.is_none_or(|slot| Some(slot.generation) == self.lock_generation)
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let mut state = self.board.lock();
        let is_reserved = state.is_reserved;
        let Some(LeaseSlot {
            tenure, generation, ..
        }) = state.slots.get_mut(&self.lease)
        else {
            return;
        };
        let is_lost = self
            .lock_generation
            .is_some_and(|current| current != *generation);
        match self.lock_generation {
            None => tenure.uses -= 1,
            Some(_) if is_lost => tenure.lost_locks -= 1,
            Some(_) => tenure.locks -= 1,
        }

        // The common case, an uncontended lease, wakes nobody.
        let is_awaited =
            tenure.fence().is_none() || tenure.recalled_since(clock::since_boot()).is_some();
        if is_awaited || is_reserved || is_lost {
            self.board.announce(state);
        }
    }
}

/// Keeps all other operations out of the volume's ordered directories.
#[derive(Debug)]
pub(crate) struct BoardReservation(Arc<LeaseBoard>);

impl Drop for BoardReservation {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_reserved = false;
        self.0.announce(state);
    }
}

/// Makes repetitions of a request wait until the first request has ended.
#[derive(Debug)]
pub struct RequestClaim(Arc<LeaseBoard>, [u8; 16]);

impl Drop for RequestClaim {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.requests.retain(|request| *request != self.1);
        self.0.announce(state);
    }
}

impl LeaseBoard {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        lock(&self.state)
    }

    fn announce(&self, mut state: MutexGuard<'_, BoardState>) {
        state.changes += 1;
        drop(state);
        self.changed.notify_all();
        self.stirred.notify_waiters();
    }

    /// Returns whether the volume has had an ordered directory since it was opened.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Acquire)
    }

    pub(crate) fn set_leases(&self, leases: &[LeaseId]) {
        let mut state = self.lock();
        self.is_in_use
            .fetch_or(!leases.is_empty(), Ordering::AcqRel);
        state.slots.retain(|lease, _| leases.contains(lease));
        state
            .answers
            .retain(|answer| leases.contains(&answer.lease));
        for lease in leases {
            state.slots.entry(*lease).or_default();
        }
        self.announce(state);
    }

    /// Reads the tenure of a lease. Returns `None` if the lease's directory is not ordered.
    pub fn inspect<T>(
        &self,
        lease: LeaseId,
        read: impl FnOnce(&LeaseTenure, Duration) -> T,
    ) -> Option<T> {
        Some(read(
            &self.lock().slots.get(&lease)?.tenure,
            clock::since_boot(),
        ))
    }

    /// Changes a lease, and wakes all waiters.
    pub fn update<T>(
        &self,
        lease: LeaseId,
        change: impl FnOnce(&mut LeaseTenure, Duration) -> T,
    ) -> Option<T> {
        let mut state = self.lock();
        let tenure = &mut state.slots.get_mut(&lease)?.tenure;
        let before = tenure.clone();
        let output = change(tenure, clock::since_boot());
        if *tenure != before {
            self.announce(state);
        }
        Some(output)
    }

    /// Tells the waiting requests why the lease has not come.
    pub fn refuse(&self, lease: LeaseId, refusal: LeaseRefusal) {
        let mut state = self.lock();
        if let Some(slot) = state.slots.get_mut(&lease) {
            slot.latest.report(refusal);
        }
        self.announce(state);
    }

    /// Lists the programs that wait for a lease in order to lock a file.
    #[must_use]
    pub fn list_waiting_lockers(&self) -> Vec<WaitingLocker> {
        let state = self.lock();
        let lockers = state.slots.values().flat_map(|slot| slot.lockers.values());
        lockers.copied().collect()
    }

    /// Makes a wait for a lock fail, unless the wait has ended.
    pub fn end_deadlock(&self, locker: &WaitingLocker) {
        let mut state = self.lock();
        let slot = state.slots.get_mut(&locker.lease);
        if let Some(waiting) = slot.and_then(|slot| slot.lockers.get_mut(&locker.ticket)) {
            waiting.is_deadlocked = true;
        }
        self.announce(state);
    }

    /// Returns a guard if the lease can be used now. Otherwise the request keeps `ticket`, and calls again.
    ///
    /// # Errors
    /// Returns each refusal once. The request may go on waiting after one.
    pub fn try_enter(
        self: &Arc<Self>,
        lease: LeaseId,
        purpose: LeasePurpose,
        ticket: &mut Option<LeaseTicket>,
    ) -> Result<Option<LeaseGuard>, LeaseRefusal> {
        let mut guard = self.lock();
        let now = clock::since_boot();
        let state = &mut *guard;
        let board = self.clone();
        let Some(slot) = state.slots.get_mut(&lease) else {
            return Err(LeaseRefusal::Unavailable(
                "its ordering has just ended".to_owned(),
            ));
        };
        if slot.tenure.lost_locks > 0 {
            return Err(LeaseRefusal::LockLost);
        }

        let is_open = !state.is_reserved && !state.is_proposal_hidden;
        if is_open
            && slot
                .tenure
                .admits(purpose, ticket.as_ref().map(|ticket| ticket.number), now)
        {
            slot.tenure.begin_use(now);
            drop(guard);
            if let Some(mut served) = ticket.take() {
                served.is_served = true;
            }
            return Ok(Some(LeaseGuard {
                board,
                lease,
                lock_generation: None,
            }));
        }
        if let Some(ticket) = ticket {
            return slot
                .latest
                .take_news(&mut ticket.seen_refusals)
                .map_or(Ok(None), Err);
        }
        state.tickets += 1;
        slot.tenure.waiting.insert(state.tickets);
        let number = state.tickets;
        let seen_refusals = slot.latest.number;
        *ticket = Some(LeaseTicket {
            board,
            lease,
            number,
            seen_refusals,
            is_served: false,
        });
        self.announce(guard);
        Ok(None)
    }

    /// Waits for a lease. One failed attempt ends the wait, unless locks on another node are the cause. The wait for
    /// such locks lasts up to `patience`.
    ///
    /// # Errors
    /// Fails with the keeper's refusal, or if the program is interrupted.
    pub fn enter(self: &Arc<Self>, lease: LeaseId, patience: Duration) -> VolumeResult<LeaseGuard> {
        let deadline = clock::since_boot() + patience;
        self.enter_while(lease, || clock::since_boot() < deadline)
    }

    /// Like [`Self::enter`], and waits for the locks of another node as long as `is_patient` says.
    pub(crate) fn enter_while(
        self: &Arc<Self>,
        lease: LeaseId,
        mut is_patient: impl FnMut() -> bool,
    ) -> VolumeResult<LeaseGuard> {
        let mut ticket = None;
        self.poll(
            || match self.try_enter(lease, LeasePurpose::Work, &mut ticket) {
                Err(LeaseRefusal::InUse(_)) if is_patient() => Ok(None),
                entered => entered,
            },
        )
    }

    /// Calls `attempt` after each change until `attempt` returns a result.
    fn poll<T>(
        &self,
        mut attempt: impl FnMut() -> Result<Option<T>, LeaseRefusal>,
    ) -> VolumeResult<T> {
        let mut checked_at = clock::since_boot();
        loop {
            let seen = self.change_count();
            if let Some(output) = attempt()? {
                return Ok(output);
            }
            self.await_change(seen, POLL_INTERVAL);
            if clock::since_boot() >= checked_at + POLL_INTERVAL {
                checked_at = clock::since_boot();
                if interrupt::is_requested() {
                    return Err(VolumeError::Interrupted);
                }
            }
        }
    }

    /// Returns a guard for the locks of one file. The caller uses the lease, or restores locks after a restart.
    pub(crate) fn guard_locks(self: &Arc<Self>, lease: LeaseId) -> Option<LeaseGuard> {
        let mut state = self.lock();
        let slot = state.slots.get_mut(&lease)?;
        slot.tenure.locks += 1;
        let board = self.clone();
        let lock_generation = Some(slot.generation);
        Some(LeaseGuard {
            board,
            lease,
            lock_generation,
        })
    }

    /// Makes the locks under a lease stop counting.
    pub(crate) fn lose_locks(&self, lease: LeaseId) {
        let mut state = self.lock();
        // The voters may never get these answers, so the answered requests must not succeed.
        if state
            .answers
            .extract_if(.., |answer| answer.lease == lease)
            .count()
            > 0
        {
            state.withdrawals += 1;
        }
        if let Some(slot) = state.slots.get_mut(&lease) {
            slot.generation += 1;
            slot.tenure.lose_locks();
            slot.tenure
                .fence()
                .into_iter()
                .for_each(|fence| slot.tenure.lose(fence));
        }
        self.announce(state);
    }

    /// Keeps new operations out, and waits until only the caller's `own_uses` remain.
    pub(crate) fn reserve(self: &Arc<Self>, own_uses: u32) -> Option<BoardReservation> {
        if std::mem::replace(&mut self.lock().is_reserved, true) {
            return None;
        }
        let reservation = BoardReservation(self.clone());
        let uses = || {
            self.lock()
                .slots
                .values()
                .map(|slot| slot.tenure.uses)
                .sum::<u32>()
        };
        self.poll(|| Ok((uses() <= own_uses).then_some(()))).ok()?;
        Some(reservation)
    }

    /// Returns a number for [`Self::await_change`].
    #[must_use]
    pub fn change_count(&self) -> u64 {
        self.lock().changes
    }

    /// Sleeps until a lease or a lock has changed since `seen`, at most for `limit`.
    pub fn await_change(&self, seen: u64, limit: Duration) {
        let waited = self
            .changed
            .wait_timeout_while(self.lock(), limit, |state| state.changes == seen);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Wakes the waiting locks and the keepers.
    pub fn note_change(&self) {
        self.announce(self.lock());
    }

    /// Wakes the waiting locks alone.
    pub fn wake_locks(&self) {
        self.lock().changes += 1;
        self.changed.notify_all();
    }

    pub(crate) fn has_proposal(&self) -> bool {
        let state = self.lock();
        !state.proposed.is_empty() || !state.answers.is_empty()
    }

    pub(crate) fn add_proposed(&self, commit: Dot, is_hidden: bool) {
        let mut state = self.lock();
        state.proposed.push(commit);
        state.is_proposal_hidden = is_hidden;
        self.announce(state);
    }

    /// Ends the waits for the commits that are no longer proposed.
    pub(crate) fn retain_proposed(&self, is_proposed: impl Fn(&Dot) -> bool) {
        let mut state = self.lock();
        state.proposed.retain(is_proposed);
        state.is_proposal_hidden &= !state.proposed.is_empty();
        self.announce(state);
    }

    pub(crate) fn withdraw(&self) {
        let mut state = self.lock();
        (state.proposed, state.answers) = Default::default();
        state.withdrawals += 1;
        state.is_proposal_hidden = false;
        self.announce(state);
    }

    /// Returns how often changes were set aside, for [`Self::await_voters`].
    #[must_use]
    pub fn withdrawal_count(&self) -> u64 {
        self.lock().withdrawals
    }

    /// Returns the fencing numbers under which to propose. Returns `None` if a lease is missing, or if changes were set
    /// aside since the count was `withdrawals`: such changes must not get a later fencing number.
    #[must_use]
    pub fn fences_for(
        &self,
        leases: &std::collections::BTreeSet<LeaseId>,
        withdrawals: u64,
    ) -> Option<Vec<(LeaseId, u64)>> {
        let state = self.lock();
        let fenced = leases
            .iter()
            .map(|lease| Some((*lease, state.slots.get(lease)?.tenure.fence()?)));
        fenced
            .collect::<Option<_>>()
            .filter(|_| state.withdrawals == withdrawals)
    }

    /// Tells the operations that wait for the voters why the last attempt has failed.
    pub fn report_unconfirmed(&self, why: String) {
        let mut state = self.lock();
        state
            .proposal_failure
            .report(LeaseRefusal::Unconfirmed(why));
        self.announce(state);
    }

    /// Waits until the voters have the commits and answers so far.
    ///
    /// # Errors
    /// Fails if an attempt fails, or if changes were set aside since the count was `withdrawals`.
    pub fn await_voters(&self, withdrawals: u64) -> VolumeResult<()> {
        let (commit, key, mut seen) = {
            let state = self.lock();
            let key = state.answers.last().map(|answer| answer.key);
            (
                state.proposed.last().copied(),
                key,
                state.proposal_failure.number,
            )
        };
        self.poll(|| {
            let state = self.lock();
            if state.withdrawals != withdrawals {
                return Err(LeaseRefusal::SetAside);
            }
            let is_waiting = commit.is_some_and(|commit| state.proposed.contains(&commit))
                || state.answers.iter().any(|answer| Some(answer.key) == key);
            if is_waiting {
                state
                    .proposal_failure
                    .take_news(&mut seen)
                    .map_or(Ok(None), Err)
            } else {
                Ok(Some(()))
            }
        })
    }

    /// Waits until no other request with this key is being served.
    ///
    /// # Errors
    /// Fails if the caller is interrupted.
    pub fn claim_request(self: &Arc<Self>, key: [u8; 16]) -> VolumeResult<RequestClaim> {
        self.poll(|| {
            let mut state = self.lock();
            let is_free = !state.requests.contains(&key);
            state.requests.extend(is_free.then_some(key));
            Ok(is_free.then(|| RequestClaim(self.clone(), key)))
        })
    }

    /// Returns whether a commit made now may hold a request whose answer a crash would lose.
    pub(crate) fn has_open_requests(&self) -> bool {
        let state = self.lock();
        !state.requests.is_empty() || !state.answers.is_empty()
    }

    /// Returns the answers that wait for the voters.
    #[must_use]
    pub fn answers(&self) -> Vec<StoredAnswer> {
        self.lock().answers.clone()
    }

    /// Sends an answer to the voters with the next proposal.
    pub fn add_answer(&self, answer: StoredAnswer) {
        let mut state = self.lock();
        state.answers.push(answer);
        self.announce(state);
    }

    /// Records that the voters have some answers.
    pub fn remove_answers(&self, stored: &[StoredAnswer]) {
        let mut state = self.lock();
        state.answers.retain(|answer| !stored.contains(answer));
        self.announce(state);
    }
}
