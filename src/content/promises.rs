//! Promises between nodes to retain large files: network, disk and clock for the state machine in
//! `machine`.
//!
//! Invariants:
//! - The node promises only a retained file whose chunks were verified within `VERIFIED_TTL`, and
//!   nothing while it drains or leaves.
//! - The file stays retained from the final check until the promise is durable
//!   (`PromiseBook::lock_promises`).
//! - `PromiseService::drop_copy` marks a file as cached only while enough peers promise to retain the
//!   file.
//!
//! Tasks: a ticker, and a task per outgoing or incoming request. Disk access runs on blocking
//! threads.

pub mod book;
pub mod machine;
mod sources;
pub(crate) mod wire;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::readable::format_count;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::{jobs, timeouts};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::limit_silence;
use cellfs_network::request::RequestTable;
use cellfs_storage::chunk::manifest::{ManifestCursor, ManifestNodeKind};
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::{Volume, VolumeResult};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::book::{CopyKey, PromiseBook};
use self::machine::{CopyInput, CopyOutput, DropRefusal, PeerAttempt};
use self::wire::{CopyAnswer, CopyRequest, CopyRequestKind, CopyStatus};
use super::keep::KeepService;

const TICK: Duration = Duration::from_secs(1);
/// How long a new promise waits for others, so that one write of the file serves them all.
const PROMISE_PATIENCE: Duration = Duration::from_millis(20);
/// The same for the end of a promise, for which nobody waits.
const RELEASE_PATIENCE: Duration = Duration::from_millis(200);

/// Asks for and gives the promises on which the drop of a copy relies.
pub struct PromiseService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) waiting: Mutex<PromiseWaiters>,
}

cellfs_base::opaque_debug!(PromiseService);

/// The user-facing reason why a local copy cannot be dropped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DropCopyError(pub String);

/// The promises that a drop needs, and the members to ask for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DropTerms {
    /// The number of promises that the drop needs.
    pub promises: u32,
    /// The members to ask.
    pub peers: Vec<NodeId>,
    /// Whether the copy is one of those that the content's number of copies asks for.
    pub counts_for_number: bool,
}

type DropOutcome = Result<(), DropRefusal>;

/// Tasks waiting for an output of the state machine.
#[derive(Debug, Default)]
pub(crate) struct PromiseWaiters {
    /// Peer requests for a promise or for the status of an attempt.
    peers: HashMap<PeerAttempt<CopyKey>, oneshot::Sender<bool>>,
    /// The callers of each local attempt. An entry exists from before the attempt until after it.
    own: HashMap<CopyKey, Vec<oneshot::Sender<DropOutcome>>>,
}

/// Returns whether the local copy is complete, durable and intact. Reads the whole file. Blocking.
pub fn verify_copy(v: &Volume, head: &Oid) -> VolumeResult<bool> {
    let chunks = v.chunks()?;
    let list = v.large.manifest_head(head)?;
    v.large.make_durable(head)?;
    let mut cursor = ManifestCursor::new(&list, 0);
    let repo = &v.repo;
    let mut get = |id: &Oid, kind| match kind {
        ManifestNodeKind::Blob => repo.get(id, ObjectKind::Blob),
        ManifestNodeKind::Tree => repo.get(id, ObjectKind::Tree),
    };
    while let Some(p) = cursor.next(&mut get)? {
        match chunks.read(&p.chunk.id) {
            Ok(Some(bytes)) if bytes.len() == p.chunk.len as usize => {}
            Ok(_) | Err(ChunkError::Damaged(_)) => return Ok(false),
            Err(e) => return Err(e.into()),
        }
    }
    Ok(true)
}

/// Drives the state machine's timers and ends promises to former members, until the node stops.
pub(crate) async fn run(service: Arc<PromiseService>) {
    loop {
        jobs::note_run();
        while lock(&service.promise_book.machine).is_idle() {
            service.promise_book.handled.notified().await;
        }
        tokio::time::sleep(TICK).await;
        let gone: Vec<NodeId> = {
            let Some(peers) = service.members.peers() else {
                continue;
            };
            let machine = lock(&service.promise_book.machine);
            let all = machine.promises().values().flat_map(|p| p.keys().copied());
            all.filter(|n| !peers.is_member(*n)).collect()
        };
        for peer in gone {
            service.handle_copy_input(CopyInput::Gone(peer)).await;
        }
        service.handle_copy_input(CopyInput::Tick).await;
    }
}

impl PromiseService {
    /// Feeds an input to the state machine and executes the outputs.
    async fn handle_copy_input(self: &Arc<Self>, input: CopyInput<CopyKey>) {
        let work = self.blocking(move |this| Ok(this.promise_book.handle(input)));
        match work.await {
            Ok(outputs) => self.execute_all(outputs).await,
            Err(e) => tracing::debug!(error = %e, "promise event dropped during shutdown"),
        }
    }

    async fn execute_all(self: &Arc<Self>, mut outputs: Vec<CopyOutput<CopyKey>>) {
        let is_promise = |output: &_| matches!(output, CopyOutput::Answer(_, true));
        let patience = if outputs.iter().any(is_promise) {
            PROMISE_PATIENCE
        } else {
            RELEASE_PATIENCE
        };
        if outputs.contains(&CopyOutput::Persist)
            && let Err(error) = self.save_promises(patience).await
        {
            tracing::warn!(%error, "cannot save promises; refusing the request");
            // Refuse, so no peer relies on the unsaved promise. A release or a later inquiry clears
            // the promise from memory.
            for output in &mut outputs {
                if let CopyOutput::Answer(_, promised) = output {
                    *promised = false;
                }
            }
        }
        outputs.into_iter().for_each(|output| self.execute(output));
    }

    /// Makes the changes so far durable. For `patience`, it waits for other changes to share the write.
    async fn save_promises(self: &Arc<Self>, patience: Duration) -> CommandResult<()> {
        let changes = self.promise_book.count_changes();
        let saved_by_another = timeout(patience, self.promise_book.await_saved(changes));
        if saved_by_another.await.is_ok() {
            return Ok(());
        }
        let save = self.blocking(move |this| Ok(this.promise_book.save(changes)));
        save.await?.map_err(CommandError::failed)
    }

    fn execute(self: &Arc<Self>, output: CopyOutput<CopyKey>) {
        let this = self.clone();
        match output {
            // `execute_all` has already saved the promises.
            CopyOutput::Persist => {}
            CopyOutput::Ask(of) => drop(tasks::spawn(this.ask_for_promise(of))),
            CopyOutput::Check(of) => drop(tasks::spawn(this.check_for_promise(of))),
            CopyOutput::Release(of) => drop(tasks::spawn(this.release_promise(of))),
            CopyOutput::Inquire(of) => drop(tasks::spawn(this.inquire_about_attempt(of))),
            CopyOutput::Answer(of, yes) | CopyOutput::ReportAttempt(of, yes) => {
                let waiter = lock(&self.waiting).peers.remove(&of);
                // The requesting task may have timed out.
                let _ = waiter.map(|waiter| waiter.send(yes));
            }
            CopyOutput::Proceed { file, attempt } => {
                drop(tasks::spawn(this.complete_drop(file, attempt)));
            }
            CopyOutput::Kept { file, why, .. } => self.report_drop(&file, Some(Err(why))),
        }
    }

    /// Gives all callers of an attempt its outcome. `None` tells them that the node shuts down.
    fn report_drop(&self, file: &CopyKey, outcome: Option<DropOutcome>) {
        let waiters = lock(&self.waiting).own.remove(file);
        for waiter in waiters.into_iter().flatten() {
            let _ = outcome.map(|outcome| waiter.send(outcome));
        }
    }

    async fn ask_for_promise(self: Arc<Self>, of: PeerAttempt<CopyKey>) {
        let request = CopyRequest::new(&of.file, of.attempt, CopyRequestKind::Promise);
        let promised = self.members.call(of.peer, &request).await.unwrap_or(false);
        self.handle_copy_input(CopyInput::Answered(of, promised))
            .await;
    }

    async fn check_for_promise(self: Arc<Self>, of: PeerAttempt<CopyKey>) {
        let work = self.blocking(move |this| Ok(this.verify_for_promise(of)));
        self.execute_all(work.await.unwrap_or_default()).await;
    }

    async fn complete_drop(self: Arc<Self>, file: CopyKey, attempt: u64) {
        let (volume, head) = file.clone();
        let work = self.blocking(move |this| {
            if let Some(Err(error)) = this.volumes.get(&volume).map(|v| v.large.mark_cached(&[head])) {
                tracing::warn!(%volume, %head, %error, "cannot save the drop; the copy is retained again after a restart");
            }
            Ok(())
        });
        let outcome = work.await.ok().map(Ok);
        // Release the peers' promises only after the local copy is marked as cached.
        let key = file.clone();
        self.handle_copy_input(CopyInput::Done { file, attempt })
            .await;
        self.report_drop(&key, outcome);
    }

    async fn release_promise(self: Arc<Self>, of: PeerAttempt<CopyKey>) {
        let request = CopyRequest::<bool>::new(&of.file, of.attempt, CopyRequestKind::Release);
        if self.ask_briefly(of.peer, request).await.is_none() {
            tracing::debug!(peer = %of.peer.short(), "release not delivered; the peer will inquire later");
        }
    }

    async fn inquire_about_attempt(self: Arc<Self>, of: PeerAttempt<CopyKey>) {
        let request = CopyRequest::new(&of.file, of.attempt, CopyRequestKind::Inquire);
        // Silence ends no promise: the peer may still act on it.
        if let Some(is_active) = self.ask_briefly(of.peer, request).await {
            let input = CopyInput::AttemptStatus(of, is_active);
            self.handle_copy_input(input).await;
        }
    }

    /// Verifies a file for a peer's promise request and passes the result to the state machine.
    /// Blocking.
    fn verify_for_promise(&self, of: PeerAttempt<CopyKey>) -> Vec<CopyOutput<CopyKey>> {
        let peer = of.peer;
        let file = &of.file;
        let v = self.volumes.get(&file.0);
        let is_retained = |v: &Volume| !v.large.is_cached_only(&file.1);
        let mut sound = v.as_deref().is_some_and(is_retained) && !self.roles.is_going();
        // A draining node's disk may be thrown away next.
        let is_verified = self.promise_book.is_verified(file) && !self.roles.is_draining(peer);
        if let Some(v) = v.as_deref().filter(|_| sound && is_verified) {
            // A whole file may have disappeared since the last reading.
            sound = v
                .chunks()
                .is_ok_and(|chunks| chunks.mend_lost_files().is_ok());
        }
        if let Some(v) = v.as_deref().filter(|_| sound && !is_verified) {
            let checked = verify_copy(v, &file.1);
            sound = *checked.as_ref().unwrap_or(&false);
            match checked {
                Ok(true) => self.promise_book.mark_verified(file),
                Ok(false) => {}
                Err(e) => {
                    tracing::info!(volume = %file.0, head = %file.1, error = %e, "promise refused: cannot verify the file");
                }
            }
        }

        // The file may have been dropped during verification. Check again under the lock, where no
        // drop can start.
        let mut machine = lock(&self.promise_book.machine);
        let is_here = |v: &Volume| {
            let lacks = v.large.missing_chunks(&file.1, 1);
            is_retained(v) && lacks.is_ok_and(|l| l.is_empty())
        };
        let noted = |v: &Volume| v.large.mark_retained_unless_cached(&[file.1]).is_ok();
        // The mark comes first: a handover that begins after the last check then finds the copy.
        let sound =
            sound && v.as_deref().is_some_and(|v| is_here(v) && noted(v)) && !self.roles.is_going();
        let input = CopyInput::Checked(of, sound);
        self.promise_book.handle_locked(&mut machine, input)
    }

    /// Sends a request for which the peer need not read the file. Returns `None` without a valid answer.
    async fn ask_briefly<A>(&self, peer: NodeId, request: CopyRequest<A>) -> Option<A>
    where
        A: DeserializeOwned + Send + Sync + 'static,
    {
        let answer = limit_silence(timeouts::REQUEST, self.members.call(peer, &request));
        answer.await.ok()?.ok()
    }

    /// Asks members to retain a file, and marks the local copy as cached once enough members have
    /// promised. Never settles for fewer promises than `--copies-before-drop` and the file's current number of
    /// copies ask for. Without `terms`, all connected members are asked, unless a drop of the file
    /// is running: then the result is that drop's outcome.
    pub async fn drop_copy(
        self: &Arc<Self>,
        v: &Arc<Volume>,
        head: Oid,
        terms: Option<DropTerms>,
    ) -> Result<(), DropCopyError> {
        if self.members.peers().is_none() {
            return Err(DropCopyError("the node is starting".to_owned()));
        }
        // A caller with terms relies on the promises of its own peers, so no other drop will do.
        let may_join = terms.is_none();
        let mut terms = terms.unwrap_or_else(|| DropTerms {
            promises: self.options.copies,
            peers: self.members.connected(),
            counts_for_number: true,
        });
        // The number may have risen since the caller decided on the drop.
        let volume = v.clone();
        let item = self.blocking(move |this| {
            this.keep.scan_now(&volume)?;
            Ok(this.keep.item_by_head(&volume, &head)?)
        });
        let item = item.await.map_err(|error| DropCopyError(error.what))?;
        if let Some(number) = item.and_then(|item| item.copies)
            && terms.counts_for_number
        {
            terms.promises = terms.promises.max(number.into());
        }

        let file = (v.name().clone(), head);
        match self.attempt_drop(file, terms, may_join).await {
            // Another drop has ended during the scan, and peers refuse until its release arrives.
            Err(_) if may_join && v.large.is_cached_only(&head) => Ok(()),
            outcome => outcome,
        }
    }

    /// Starts an attempt, or with `may_join` finds the running one, and waits for its outcome.
    async fn attempt_drop(
        self: &Arc<Self>,
        file: CopyKey,
        terms: DropTerms,
        may_join: bool,
    ) -> Result<(), DropCopyError> {
        let stays = |why: &str| DropCopyError(why.to_owned());
        let attempt = getrandom::u64().map_err(|_| stays("cannot get random bytes"))?;
        let timeout_ms = u64::try_from(timeouts::PROMISE.as_millis()).unwrap_or(0);
        let (tell, reply) = oneshot::channel();
        match lock(&self.waiting).own.entry(file.clone()) {
            Entry::Occupied(running) if may_join => running.into_mut().push(tell),
            Entry::Occupied(_) => return Err(self.explain_refusal(DropRefusal::Busy)),
            Entry::Vacant(entry) => {
                entry.insert(vec![tell]);
                let input = CopyInput::StartDrop {
                    file,
                    attempt,
                    wanted: terms.promises,
                    peers: terms.peers,
                    until: self.promise_book.now() + timeout_ms,
                };
                // Other callers wait for the attempt even if this one is cancelled.
                let this = self.clone();
                tasks::spawn(async move { this.handle_copy_input(input).await });
            }
        }
        let outcome = reply
            .await
            .map_err(|_| stays("the node is shutting down"))?;
        outcome.map_err(|why| self.explain_refusal(why))
    }

    fn explain_refusal(&self, why: DropRefusal) -> DropCopyError {
        DropCopyError(match why {
            DropRefusal::Promised(node) => {
                let name = self.members.name_of(node);
                format!("node {name} is dropping its copy and relies on this one")
            }
            DropRefusal::TooFewPromises(promised, wanted) => {
                let nodes = format_count(promised.into(), "other node has", "other nodes have");
                format!("{nodes} promised to keep a copy; {wanted} must")
            }
            DropRefusal::Busy => "the file is already being dropped".to_owned(),
            DropRefusal::TooMany => {
                "too many files are being dropped; the node will retry".to_owned()
            }
        })
    }

    /// Asks a peer how much of a file the peer holds.
    pub async fn peer_copy_status(&self, peer: NodeId, file: &CopyKey) -> Option<CopyStatus> {
        let request = CopyRequest::<CopyStatus>::new(file, 0, CopyRequestKind::Status);
        let status = self.ask_briefly(peer, request).await;
        status.filter(|status| status.stored <= status.len)
    }

    /// Returns how much of a file is stored locally. Blocking.
    pub(crate) fn local_copy_status(&self, file: &CopyKey) -> Option<CopyStatus> {
        let v = self.volumes.get(&file.0)?;
        let len = v.large.manifest_head(&file.1).ok()?.len;
        let lacks = v.large.missing_chunks(&file.1, usize::MAX).ok()?;
        let missing: u64 = lacks.iter().map(|p| u64::from(p.chunk.len)).sum();
        Some(CopyStatus {
            retained: missing == 0 && !v.large.is_cached_only(&file.1),
            len,
            stored: len.saturating_sub(missing),
        })
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, Self::answer);
    }

    async fn answer(
        self: Arc<Self>,
        peer: NodeId,
        request: CopyRequest<CopyAnswer>,
    ) -> CommandResult<CopyAnswer> {
        let file = (request.volume, Oid::from(request.head));
        let attempt = request.attempt;
        let of = PeerAttempt {
            peer,
            file,
            attempt,
        };
        let input = match request.kind {
            CopyRequestKind::Status => {
                let status = self.blocking(move |this| Ok(this.local_copy_status(&of.file)));
                return Ok(CopyAnswer::Status(status.await?.unwrap_or_default()));
            }
            CopyRequestKind::Release => {
                self.handle_copy_input(CopyInput::Released(of)).await;
                return Ok(CopyAnswer::Flag(true));
            }
            CopyRequestKind::Promise => CopyInput::Asked(of.clone()),
            CopyRequestKind::Inquire => CopyInput::Inquired(of.clone()),
        };
        let (tell, told) = oneshot::channel();
        lock(&self.waiting).peers.insert(of.clone(), tell);
        self.handle_copy_input(input).await;
        let yes = timeout(timeouts::PROMISE, told).await;
        lock(&self.waiting).peers.remove(&of);
        Ok(CopyAnswer::Flag(matches!(yes, Ok(Ok(true)))))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;
    use crate::test_kit::TestContentServices;

    fn file() -> CopyKey {
        ("cell".parse().unwrap(), Oid::from([7; 20]))
    }

    /// Terms that fail, because there is no peer to ask.
    fn terms(promises: u32) -> DropTerms {
        DropTerms {
            promises,
            peers: Vec::new(),
            counts_for_number: true,
        }
    }

    #[tokio::test]
    async fn a_second_drop_gets_the_refusal_of_the_running_one() {
        let services = TestContentServices::new().await;
        let attempt = |promises, may_join| {
            services
                .content
                .promises
                .attempt_drop(file(), terms(promises), may_join)
        };
        // The runtime has one thread, so the attempt cannot end before all three have begun.
        let (first, joined, with_terms) =
            futures::future::join3(attempt(2, true), attempt(3, true), attempt(4, false)).await;
        let why = "0 other nodes have promised to keep a copy; 2 must";
        assert_eq!(first, Err(DropCopyError(why.to_owned())));
        assert_eq!(joined, first);
        assert_eq!(
            with_terms.unwrap_err().0,
            "the file is already being dropped"
        );
        assert!(attempt(5, true).await.unwrap_err().0.ends_with("5 must"));
    }

    #[tokio::test]
    async fn a_second_drop_waits_for_the_success_of_the_running_one() {
        let services = TestContentServices::new().await;
        let promises = &services.content.promises;
        lock(&promises.waiting).own.insert(file(), Vec::new());
        let mut joined = pin!(promises.attempt_drop(file(), terms(1), true));
        assert_eq!(joined.as_mut().now_or_never(), None);
        promises.clone().complete_drop(file(), 1).await;
        assert_eq!(joined.await, Ok(()));
    }

    #[tokio::test]
    async fn a_cancelled_drop_leaves_no_other_one_waiting() {
        let services = TestContentServices::new().await;
        let attempt = || {
            services
                .content
                .promises
                .attempt_drop(file(), terms(1), true)
        };
        assert_eq!(attempt().now_or_never(), None);
        assert!(attempt().await.unwrap_err().0.ends_with("1 must"));
    }
}
