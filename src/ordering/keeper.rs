//! Gets, renews and passes on one lease, by the rules of [`cellfs_model::lease::tenure`].
//!
//! Invariants: a lease opens only once the view has the accepted commit. It leaves only once the voters have all
//! changes, unless this node cannot store them while another node waits. Tasks: one for each ordered directory.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, LeaseState};
use cellfs_model::lease::tenure::{
    AcquisitionStep, LeaseTenure, TenureDuty, WISH_TIME, plan_acquisition,
};
use cellfs_model::lease::{LeaseRefusal, OrderedDirectory};
use cellfs_volume::Volume;
use cellfs_volume::ordered::FlushScope;
use cellfs_volume::ordered::board::LeaseBoard;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::commits::CommitCourier;
use super::group::{GroupResult, MALFORMED, VoterGroup};
use super::wire::{RecallAnswer, RecallRequest};
use super::{IdleLeases, OrderingService};

/// The keeper checks the lease at least this often.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a holder lets a recall wait for locks to end. A non-blocking lock request fails after this time.
const RECALL_PATIENCE: Duration = Duration::from_millis(250);
/// How long a recall waits while no lock is held. Stays below the timeout of the request.
const HANDOVER_PATIENCE: Duration = Duration::from_millis(1200);
/// How long the voters may lack a directory that a command is just ordering.
const SETUP_PATIENCE: Duration = Duration::from_secs(5);

/// A node that has asked for the lease.
struct LeaseClaimant {
    fence: u64,
    waits_since: Duration,
    asked_at: Duration,
    reply: oneshot::Sender<RecallAnswer>,
}

#[derive(Default)]
struct KeeperMemory {
    claimants: BTreeMap<NodeId, LeaseClaimant>,
    /// The latest known holder with its fencing number.
    holder: Option<(NodeId, u64)>,
    /// The holder has failed a forwarded write, perhaps because its disk is full.
    is_holder_failing: bool,
}

/// What has come of asking the holder for the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecallOutcome {
    /// The lease has moved, or the holder wants to be asked again.
    Answered,
    /// The holder's programs have locks.
    InUse,
    /// The holder has not answered.
    Silent,
}

/// What a holder does if the voters cannot get its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnacceptedChanges {
    /// It keeps the lease.
    KeepLease,
    /// It gives the lease up, and sets the changes aside later.
    SetAside,
}

/// See the module documentation.
pub(super) struct LeaseKeeper {
    pub(super) volume: Arc<Volume>,
    pub(super) directory: OrderedDirectory,
    members: Arc<MemberService>,
    group: Arc<VoterGroup>,
    courier: Arc<CommitCourier>,
    memory: Mutex<KeeperMemory>,
    /// Held while the lease is acquired or given up.
    moving: tokio::sync::Mutex<()>,
}

impl LeaseKeeper {
    pub(super) fn new(
        service: &OrderingService,
        volume: Arc<Volume>,
        directory: OrderedDirectory,
    ) -> Self {
        let members = service.members.clone();
        let group = service.group.clone();
        let courier = service.courier.clone();
        Self {
            volume,
            directory,
            members,
            group,
            courier,
            memory: Mutex::default(),
            moving: Default::default(),
        }
    }

    fn board(&self) -> &LeaseBoard {
        self.volume.ordered.board()
    }

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&LeaseTenure, Duration) -> T) -> Option<T> {
        self.board().inspect(self.directory.lease, read)
    }

    fn update<T>(&self, change: impl FnOnce(&mut LeaseTenure, Duration) -> T) -> Option<T> {
        self.board().update(self.directory.lease, change)
    }

    fn has_changes(&self) -> bool {
        self.volume.ordered.has_changes(self.directory.lease)
    }

    /// Returns the latest holder of the lease that this node knows of.
    pub(super) fn known_holder(&self) -> Option<NodeId> {
        lock(&self.memory).holder.map(|(holder, _)| holder)
    }

    pub(super) fn note_holder(&self, state: &LeaseState) {
        let mut memory = lock(&self.memory);
        if memory.holder.is_none_or(|(_, fence)| fence <= state.fence) {
            memory.holder = state.holder.map(|holder| (holder, state.fence));
        }
    }

    pub(super) fn doubt_holder(&self) {
        lock(&self.memory).is_holder_failing = true;
    }

    /// Returns `true` once after each [`Self::doubt_holder`].
    pub(super) fn take_doubt(&self) -> bool {
        std::mem::take(&mut lock(&self.memory).is_holder_failing)
    }

    pub(super) async fn run(self: Arc<Self>) {
        tokio::join!(self.keep(), self.keep_renewing());
    }

    async fn keep(self: &Arc<Self>) {
        let mut wanted_since = None;
        loop {
            let mut stirred = pin!(self.board().stirred.notified());
            stirred.as_mut().enable();
            let moving = self.moving.lock().await;
            let has_changes = self.inspect(|tenure, _| tenure.fence().is_none()) == Some(true)
                && self.has_changes();
            let duty = self.update(|tenure, now| {
                let duty = tenure.next_duty(has_changes, now);
                if matches!(duty, TenureDuty::HandOver(_)) {
                    tenure.close();
                }
                duty
            });
            let done = match duty.unwrap_or(TenureDuty::Wait(None)) {
                TenureDuty::Acquire => {
                    let is_first = wanted_since.is_none();
                    self.acquire(
                        *wanted_since.get_or_insert_with(clock::since_boot),
                        is_first,
                    )
                    .await
                }
                TenureDuty::HandOver(fence) => {
                    wanted_since = None;
                    self.hand_over(fence).await
                }
                TenureDuty::Wait(until) => {
                    drop(moving);
                    wanted_since = None;
                    let left = until.map_or(IDLE_INTERVAL, |until| {
                        until.saturating_sub(clock::since_boot())
                    });
                    let _looked_at_again = timeout(left, stirred).await;
                    continue;
                }
            };
            drop(moving);
            if let Err(why) = done {
                self.refuse(why);
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn refuse(&self, why: String) {
        if self.inspect(|tenure, _| tenure.fence().is_none()) == Some(true) && self.has_changes() {
            self.board().report_unconfirmed(why.clone());
        }
        self.board()
            .refuse(self.directory.lease, LeaseRefusal::Unavailable(why));
    }

    async fn keep_renewing(&self) {
        loop {
            let mut stirred = pin!(self.board().stirred.notified());
            stirred.as_mut().enable();
            let next = self.inspect(LeaseTenure::next_renewal).flatten();
            let now = clock::since_boot();
            let Some((fence, _)) = next.filter(|(_, due)| *due <= now) else {
                // The timer of the runtime stands still while the machine sleeps.
                let left = next.map_or(IDLE_INTERVAL, |(_, due)| (due - now).min(IDLE_INTERVAL));
                let _looked_at_again = timeout(left, stirred).await;
                continue;
            };
            let leases = vec![(self.directory.lease, fence)];
            let answers = Vec::new();
            match self
                .group
                .write(LeaseCommand::Accept {
                    leases,
                    commit: None,
                    answers,
                })
                .await
            {
                Ok(LeaseOutcome::Done) => drop(self.update(|tenure, _| tenure.renew(fence, now))),
                Ok(_) => drop(self.update(|tenure, _| tenure.lose(fence))),
                Err(why) => {
                    self.refuse(why);
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Makes one step towards holding the lease. The first step trusts the known holder, to save a round trip.
    async fn acquire(self: &Arc<Self>, wanted_since: Duration, is_first: bool) -> GroupResult<()> {
        let me = self.members.id();
        let lease = self.directory.lease;
        if !self.members.may_write(me) || self.volume.is_waiting_for_space() {
            self.update(|tenure, _| tenure.end_recall());
            return Err(if self.volume.is_waiting_for_space() {
                "the disk of this node is full".to_owned()
            } else {
                "this node is read-only, or no member".to_owned()
            });
        }

        let has_state =
            self.has_changes() || self.inspect(|tenure, _| tenure.locks > 0) == Some(true);
        let is_wanted = self.inspect(LeaseTenure::is_wanted) == Some(true);
        let known = lock(&self.memory)
            .holder
            .filter(|(holder, _)| *holder != me);
        if let Some((holder, fence)) = known.filter(|_| is_first && is_wanted && !has_state) {
            if self.ask(holder, fence, wanted_since).await? == RecallOutcome::InUse {
                self.report_in_use(holder);
            }
            return Ok(());
        }

        let Some((state, age)) = self.group.read(vec![lease]).await?.pop().flatten() else {
            sleep(RETRY_PAUSE).await;
            return if clock::since_boot() < wanted_since + SETUP_PATIENCE {
                Ok(())
            } else {
                Err("a `cellfs order` has not finished; run that command again".to_owned())
            };
        };
        self.note_holder(&state);
        match plan_acquisition(me, &state, age, has_state) {
            AcquisitionStep::SetAside => self.catch_up_and_set_aside(&state).await,
            _ if !is_wanted && state.holder != Some(me) => {
                self.update(|tenure, _| tenure.end_recall());
                Ok(())
            }
            AcquisitionStep::Ask(holder) => {
                let outcome = self.ask(holder, state.fence, wanted_since).await?;
                // A silent holder's programs may still have locks, until the lease runs out.
                if outcome != RecallOutcome::Answered {
                    // A request that would change nothing can be judged by the accepted state.
                    self.catch_up(&state).await?;
                    self.report_in_use(holder);
                }
                if outcome == RecallOutcome::Silent {
                    sleep(RETRY_PAUSE).await;
                }
                Ok(())
            }
            AcquisitionStep::Take => {
                let asked_at = clock::since_boot();
                match self
                    .group
                    .write(LeaseCommand::Take {
                        lease,
                        node: me,
                        renewal: state.renewal,
                    })
                    .await?
                {
                    LeaseOutcome::Granted(state) => self.adopt(&state, asked_at).await,
                    _ => Ok(()),
                }
            }
        }
    }

    /// Obtains the accepted commit, which may be this node's own.
    async fn catch_up(self: &Arc<Self>, state: &LeaseState) -> GroupResult<()> {
        self.courier
            .obtain(&self.volume, &state.accepted)
            .await
            .map_err(|error| error.what)?;
        Ok(())
    }

    /// Obtains the accepted commit, and then sets the unaccepted changes aside.
    async fn catch_up_and_set_aside(self: &Arc<Self>, state: &LeaseState) -> GroupResult<()> {
        self.catch_up(state).await?;

        let done = self.blocking(|this| Ok(this.volume.ordered.set_aside(this.directory.lease)?));
        done.await.map_err(|error| {
            format!("the unaccepted changes cannot be set aside: {}", error.what)
        })?;
        Ok(())
    }

    fn report_in_use(&self, holder: NodeId) {
        let refusal = LeaseRefusal::InUse(self.members.name_of(holder));
        self.board().refuse(self.directory.lease, refusal);
    }

    async fn ask(
        self: &Arc<Self>,
        holder: NodeId,
        fence: u64,
        since: Duration,
    ) -> GroupResult<RecallOutcome> {
        let asked_at = clock::since_boot();
        let request = RecallRequest {
            lease: (self.directory.lease, fence),
            waited: asked_at.saturating_sub(since),
        };
        match self.members.call(holder, &request).await {
            Ok(RecallAnswer::Passed(state)) if state.holder == Some(self.members.id()) => {
                self.adopt(&state, asked_at).await?;
            }
            Ok(RecallAnswer::Passed(state)) => self.note_holder(&state),
            Ok(RecallAnswer::Later) => {}
            Ok(RecallAnswer::InUse) => return Ok(RecallOutcome::InUse),
            Err(_) => return Ok(RecallOutcome::Silent),
        }
        Ok(RecallOutcome::Answered)
    }

    async fn adopt(self: &Arc<Self>, state: &LeaseState, asked_at: Duration) -> GroupResult<()> {
        self.note_holder(state);
        self.update(|tenure, _| tenure.grant(state.fence, asked_at));
        let granted_at = clock::since_boot();
        let mut done = self.catch_up(state).await;
        if done.is_ok() && self.volume.ordered.has_lost_answers() {
            done = self.catch_up_and_set_aside(state).await;
        }
        // Waiting for the previous holder's locks does not count as a cost of the handover.
        let asking = (granted_at - asked_at).min(Duration::from_millis(10));
        self.update(|tenure, now| match done {
            Ok(()) => tenure.open(asking + (now - granted_at), now),
            Err(_) => tenure.lose(state.fence),
        });
        // Each further attempt would renew a lease that this node cannot use.
        let keeps_others_out =
            |tenure: &LeaseTenure, now| tenure.locks == 0 && tenure.recalled_since(now).is_some();
        if done.is_err() && self.inspect(keeps_others_out) == Some(true) {
            self.update(|tenure, _| tenure.end_recall());
            let release = LeaseCommand::HandOver((self.directory.lease, state.fence), None);
            self.group.write(release).await?;
        }
        done
    }

    pub(super) async fn serve_recall(&self, from: NodeId, request: RecallRequest) -> RecallAnswer {
        let fence = request.lease.1;
        let (reply, mut answer) = oneshot::channel();
        if self
            .inspect(|tenure, _| tenure.fence())
            .flatten()
            .is_some_and(|held| held != fence)
        {
            return RecallAnswer::Later;
        }

        let asked_at = clock::since_boot();
        let waits_since = asked_at.saturating_sub(request.waited);
        lock(&self.memory).claimants.insert(
            from,
            LeaseClaimant {
                fence,
                waits_since,
                asked_at,
                reply,
            },
        );
        // Without the lease, the keeper finds out whether the voters still name this node, as after a restart.
        let is_holder = self.update(|tenure, now| {
            tenure.recall(now);
            tenure.fence().is_some()
        });
        if is_holder != Some(true) {
            sleep(Duration::from_millis(5)).await;
            return RecallAnswer::Later;
        }
        loop {
            if let Ok(answer) = timeout(RECALL_PATIENCE, &mut answer).await {
                return answer.unwrap_or(RecallAnswer::Later);
            }
            let has_locks = self.update(|tenure, now| {
                tenure.recall(now);
                tenure.locks + tenure.lost_locks > 0
            });
            if has_locks == Some(true) {
                return RecallAnswer::InUse;
            } else if clock::since_boot() >= asked_at + HANDOVER_PATIENCE {
                return RecallAnswer::Later;
            }
        }
    }

    /// Waits until the voters have all changes of the directory.
    async fn flush(self: &Arc<Self>) -> CommandResult<()> {
        if !self.has_changes() && !self.volume.ordered.has_proposal() {
            return Ok(());
        }
        self.blocking(|this| {
            let withdrawals = this.board().withdrawal_count();
            Ok(this
                .volume
                .ordered
                .flush(withdrawals, FlushScope::AllFiles)?)
        })
        .await
    }

    /// Gives up a closed lease by `command`, once the voters have all changes. Without a command, reopens the lease.
    async fn give_up(
        self: &Arc<Self>,
        fence: u64,
        unaccepted: UnacceptedChanges,
        command: impl FnOnce() -> Option<LeaseCommand>,
    ) -> GroupResult<Option<LeaseOutcome>> {
        let flushed = self.flush().await.map_err(|error| error.what);
        let may_go = flushed.is_ok() || unaccepted == UnacceptedChanges::SetAside;
        let Some(command) = may_go.then(command).flatten() else {
            self.update(|tenure, now| tenure.open(Duration::ZERO, now));
            return flushed.map(|()| None);
        };
        if let Err(why) = flushed {
            let path = &self.directory.path;
            tracing::warn!("another node gets /{path} without this node's latest changes: {why}");
        }
        // If the answer gets lost, the voters name the holder later.
        self.update(|tenure, _| tenure.lose(fence));
        self.group.write(command).await.map(Some)
    }

    async fn hand_over(self: &Arc<Self>, fence: u64) -> GroupResult<()> {
        let choose = || {
            let memory = lock(&self.memory);
            let now = clock::since_boot();
            let is_waiting = |waiter: &LeaseClaimant| {
                !waiter.reply.is_closed() || now < waiter.asked_at + WISH_TIME + RECALL_PATIENCE
            };
            let waiting = memory
                .claimants
                .iter()
                .filter(|(_, claimant)| claimant.fence == fence && is_waiting(claimant));
            let (next, _) = waiting
                .min_by_key(|(_, claimant)| (claimant.reply.is_closed(), claimant.waits_since))?;
            Some(LeaseCommand::HandOver(
                (self.directory.lease, fence),
                Some(*next),
            ))
        };
        let outcome = self
            .give_up(fence, UnacceptedChanges::SetAside, choose)
            .await;
        self.update(|tenure, _| tenure.end_recall());
        let claimants = std::mem::take(&mut lock(&self.memory).claimants);
        if let Some(LeaseOutcome::Granted(state)) = outcome? {
            self.note_holder(&state);
            for claimant in claimants.into_values() {
                let _it_asks_the_voters_otherwise =
                    claimant.reply.send(RecallAnswer::Passed(state.clone()));
            }
        }
        Ok(())
    }

    /// Closes the lease if this node holds the lease and nothing uses it. Returns the fencing number.
    fn close_if_idle(&self) -> Option<u64> {
        self.update(|tenure, _| {
            let fence = tenure.fence().filter(|_| tenure.uses + tenure.locks == 0)?;
            tenure.close();
            Some(fence)
        })?
    }

    pub(super) async fn step_down(self: &Arc<Self>, leases: IdleLeases) -> CommandResult<()> {
        self.flush().await?;
        if leases == IdleLeases::Release
            && self.inspect(|tenure, _| tenure.fence()).flatten().is_some()
        {
            let _moving = self.moving.lock().await;
            if let Some(fence) = self.close_if_idle() {
                let release = || Some(LeaseCommand::HandOver((self.directory.lease, fence), None));
                self.give_up(fence, UnacceptedChanges::KeepLease, release)
                    .await
                    .map_err(CommandError::failed)?;
            }
        }
        Ok(())
    }

    /// Removes the directory's register. Afterwards no node can get the lease.
    pub(super) async fn retire(self: &Arc<Self>) -> CommandResult<()> {
        let lease = self.directory.lease;
        let began = clock::since_boot();
        loop {
            let enter =
                move |this: &Arc<Self>| Ok(this.volume.ordered.board().enter(lease, WISH_TIME)?);
            let guard = self.blocking(enter).await?;
            let _moving = self.moving.lock().await;
            drop(guard);
            let Some(fence) = self.close_if_idle() else {
                if clock::since_boot() >= began + 2 * WISH_TIME {
                    return Err(CommandError::failed(LeaseRefusal::InUse(
                        "this node".to_owned(),
                    )));
                }
                sleep(RETRY_PAUSE / 10).await;
                continue;
            };
            let removed = self
                .give_up(fence, UnacceptedChanges::KeepLease, || {
                    Some(LeaseCommand::Remove((lease, fence)))
                })
                .await;
            return match removed.map_err(CommandError::failed)? {
                Some(LeaseOutcome::TooManyLocks) => Err(CommandError::failed(
                    "files in the directory have git-lfs locks",
                )
                .hint("list them with git lfs locks, and release them with git lfs unlock")),
                Some(LeaseOutcome::Done) => Ok(()),
                // A repetition of the command finds the register gone.
                Some(LeaseOutcome::Stale(_)) => match self
                    .group
                    .read(vec![lease])
                    .await
                    .map_err(CommandError::failed)?[0]
                {
                    Some(_) => continue,
                    None => Ok(()),
                },
                _ => Err(CommandError::failed(MALFORMED)),
            };
        }
    }
}
