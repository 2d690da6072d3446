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

pub(crate) mod book;
pub mod machine;
pub(crate) mod wire;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::book::{CopyKey, PromiseBook};
use self::machine::{CopyInput, CopyOutput, DropRefusal};
use self::wire::{CopyAnswer, CopyRequest, CopyRequestKind, CopyStatus};
use super::keep::KeepService;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, Oid};
use crate::base::sync::lock;
use crate::base::{jobs, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::limit_silence;
use crate::network::request::RequestTable;
use crate::services::blocking::Blocking;
use crate::services::members::MemberService;
use crate::services::roles::RoleService;
use crate::services::volumes::VolumeService;
use crate::storage::chunk::manifest::{ManifestCursor, ManifestNodeKind};
use crate::storage::git::objects::{ObjectKind, ObjectStore};
use crate::volume::{Volume, VolumeResult};

const TICK: Duration = Duration::from_secs(1);

/// Asks for and gives the promises on which the drop of a copy relies.
pub(crate) struct PromiseService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) waiting: Mutex<PromiseWaiters>,
}

/// The user-facing reason why a local copy cannot be dropped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DropCopyError(pub(crate) String);

/// The promises that a drop needs, and the members to ask for them.
#[derive(Debug)]
pub(crate) struct DropTerms {
    pub(crate) promises: u32,
    pub(crate) peers: Vec<NodeId>,
    /// Whether the copy is one of those that the content's number of copies asks for.
    pub(crate) counts_for_number: bool,
}

/// Tasks waiting for an output of the state machine.
#[derive(Debug, Default)]
pub(crate) struct PromiseWaiters {
    /// Peer requests for a promise or for the status of an attempt.
    peers: HashMap<(NodeId, CopyKey, u64), oneshot::Sender<bool>>,
    /// Local attempts to drop a copy.
    own: HashMap<u64, oneshot::Sender<Result<(), DropRefusal>>>,
}

/// Returns whether the local copy is complete, durable and intact. Reads the whole file. Blocking.
pub(crate) fn verify_copy(v: &Volume, head: &Oid) -> VolumeResult<bool> {
    let chunks = v.chunks()?;
    let list = v.manifest_head(head)?;
    chunks.flush()?;
    let mut cursor = ManifestCursor::new(&list, 0);
    let repo = v.repo();
    let mut get = |id: &Oid, kind| {
        repo.get(
            id,
            match kind {
                ManifestNodeKind::Blob => ObjectKind::Blob,
                ManifestNodeKind::Tree => ObjectKind::Tree,
            },
        )
    };
    while let Some(p) = cursor.next(&mut get)? {
        match chunks.read(&p.chunk.id) {
            Ok(Some(bytes)) if bytes.len() == p.chunk.len as usize => {}
            Ok(_) | Err(crate::storage::chunk::store::ChunkError::Damaged(_)) => return Ok(false),
            Err(e) => return Err(e.into()),
        }
    }
    Ok(true)
}

/// Drives the state machine's timers and ends promises to former members, until the node stops.
pub(crate) async fn run(service: Arc<PromiseService>) {
    loop {
        tokio::time::sleep(TICK).await;
        jobs::note_run();
        let gone: Vec<NodeId> = {
            let Some(peers) = service.members.peers() else {
                continue;
            };
            let machine = lock(&service.promise_book.machine);
            if machine.is_idle() {
                continue;
            }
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
            Ok(out) => self.execute_copy_outputs(out),
            Err(e) => tracing::debug!(error = %e, "promise event dropped during shutdown"),
        }
    }

    fn execute_copy_outputs(self: &Arc<Self>, out: Vec<CopyOutput<CopyKey>>) {
        for o in out {
            self.execute_copy_output(o);
        }
    }

    fn execute_copy_output(self: &Arc<Self>, output: CopyOutput<CopyKey>) {
        let me = self.clone();
        match output {
            // `handle_locked` has already saved the promises.
            CopyOutput::Persist => {}
            CopyOutput::Ask {
                peer,
                file,
                attempt,
            } => drop(tokio::spawn(me.ask_for_promise(peer, file, attempt))),
            CopyOutput::Check {
                peer,
                file,
                attempt,
            } => drop(tokio::spawn(me.check_for_promise(peer, file, attempt))),
            CopyOutput::Answer {
                peer,
                file,
                attempt,
                promised: yes,
            }
            | CopyOutput::ReportAttempt {
                peer,
                file,
                attempt,
                on: yes,
            } => {
                let waiter = lock(&self.waiting).peers.remove(&(peer, file, attempt));
                if let Some(waiter) = waiter {
                    // The requesting task may have timed out.
                    let _ = waiter.send(yes);
                }
            }
            CopyOutput::Proceed { file, attempt } => {
                drop(tokio::spawn(me.complete_drop(file, attempt)));
            }
            CopyOutput::Release {
                peer,
                file,
                attempt,
            } => drop(tokio::spawn(me.release_promise(peer, file, attempt))),
            CopyOutput::Inquire {
                peer,
                file,
                attempt,
            } => drop(tokio::spawn(me.inquire_about_attempt(peer, file, attempt))),
            CopyOutput::Kept { attempt, why, .. } => {
                let waiter = lock(&self.waiting).own.remove(&attempt);
                if let Some(waiter) = waiter {
                    let _ = waiter.send(Err(why));
                }
            }
        }
    }

    async fn ask_for_promise(self: Arc<Self>, peer: NodeId, file: CopyKey, attempt: u64) {
        let request = CopyRequest::new(&file, attempt, CopyRequestKind::Promise);
        let promised = self.members.call(peer, &request).await.unwrap_or(false);
        let input = CopyInput::Answered {
            peer,
            file,
            attempt,
            promised,
        };
        self.handle_copy_input(input).await;
    }

    async fn check_for_promise(self: Arc<Self>, peer: NodeId, file: CopyKey, attempt: u64) {
        let work = self.blocking(move |this| Ok(this.verify_for_promise(peer, file, attempt)));
        if let Ok(outputs) = work.await {
            self.execute_copy_outputs(outputs);
        }
    }

    async fn complete_drop(self: Arc<Self>, file: CopyKey, attempt: u64) {
        let (volume, head) = file.clone();
        let work = self.blocking(move |this| {
            if let Some(Err(error)) = this.volumes.get(&volume).map(|v| v.mark_cached(&[head])) {
                tracing::warn!(%volume, %head, %error, "cannot save the drop; the copy is retained again after a restart");
            }
            Ok(())
        });
        let done = work.await;
        let waiter = lock(&self.waiting).own.remove(&attempt);
        // Release the peers' promises only after the local copy is marked as cached.
        self.handle_copy_input(CopyInput::Done { file, attempt })
            .await;
        if let (Some(waiter), Ok(())) = (waiter, done) {
            let _ = waiter.send(Ok(()));
        }
    }

    async fn release_promise(self: Arc<Self>, peer: NodeId, file: CopyKey, attempt: u64) {
        let reply = self.ask_briefly::<bool>(
            peer,
            CopyRequest::new(&file, attempt, CopyRequestKind::Release),
        );
        if reply.await.is_none() {
            tracing::debug!(peer = %peer.short(), "release not delivered; the peer will inquire later");
        }
    }

    async fn inquire_about_attempt(self: Arc<Self>, peer: NodeId, file: CopyKey, attempt: u64) {
        let reply = self.ask_briefly::<bool>(
            peer,
            CopyRequest::new(&file, attempt, CopyRequestKind::Inquire),
        );
        if let Some(on) = reply.await {
            let input = CopyInput::AttemptStatus {
                peer,
                file,
                attempt,
                on,
            };
            self.handle_copy_input(input).await;
        }
    }

    /// Verifies a file for a peer's promise request and passes the result to the state machine.
    /// Blocking.
    fn verify_for_promise(
        &self,
        peer: NodeId,
        file: CopyKey,
        attempt: u64,
    ) -> Vec<CopyOutput<CopyKey>> {
        let v = self.volumes.get(&file.0);
        let is_retained = |v: &Volume| !v.is_cached_only(&file.1);
        let mut sound = v.as_deref().is_some_and(is_retained) && !self.roles.is_going();
        // A draining node's disk may be thrown away next.
        let is_verified = self.promise_book.is_verified(&file) && !self.roles.is_draining(peer);
        if let Some(v) = v.as_deref().filter(|_| sound && !is_verified) {
            let checked = verify_copy(v, &file.1);
            sound = *checked.as_ref().unwrap_or(&false);
            match checked {
                Ok(true) => self.promise_book.mark_verified(&file),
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
            let lacks = v.missing_chunks(&file.1, 1);
            is_retained(v) && lacks.is_ok_and(|l| l.is_empty())
        };
        let noted = |v: &Volume| v.mark_retained_unless_cached(&[file.1]).is_ok();
        // The mark comes first: a handover that begins after the last check then finds the copy.
        let sound =
            sound && v.as_deref().is_some_and(|v| is_here(v) && noted(v)) && !self.roles.is_going();
        let input = CopyInput::Checked {
            peer,
            file,
            attempt,
            sound,
        };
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
    /// promised. Never settles for fewer promises than `--copies` and the file's current number of
    /// copies ask for. Without `terms`, all connected members are asked.
    pub(crate) async fn drop_copy(
        self: &Arc<Self>,
        v: &Arc<Volume>,
        head: Oid,
        terms: Option<DropTerms>,
    ) -> Result<(), DropCopyError> {
        let stays = |why: &str| DropCopyError(why.to_owned());
        let peers = self
            .members
            .peers()
            .ok_or_else(|| stays("the node is starting"))?;
        let DropTerms {
            promises,
            peers,
            counts_for_number,
        } = terms.unwrap_or_else(|| DropTerms {
            promises: self.options.copies,
            peers: peers.connected().into_iter().map(|(n, _)| n).collect(),
            counts_for_number: true,
        });
        let volume = v.clone();
        let item = self.blocking(move |n| {
            let item = n
                .keep
                .scan_now(&volume)
                .and_then(|()| n.keep.item_by_head(&volume, &head));
            item.map_err(CommandError::failed)
        });
        let item = item.await.map_err(|error| stays(&error.what))?;
        let number = item.and_then(|it| it.copies).filter(|_| counts_for_number);
        let wanted = promises.max(number.map_or(0, u32::from));
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|_| stays("cannot get random bytes"))?;
        let attempt = u64::from_le_bytes(random);
        let (tell, reply) = oneshot::channel();
        lock(&self.waiting).own.insert(attempt, tell);
        let until =
            self.promise_book.now() + u64::try_from(timeouts::PROMISE.as_millis()).unwrap_or(0);
        self.handle_copy_input(CopyInput::StartDrop {
            file: (v.name().clone(), head),
            attempt,
            wanted,
            peers,
            until,
        })
        .await;
        match reply.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(why)) => Err(self.explain_refusal(&why)),
            Err(_) => Err(stays("the node is shutting down")),
        }
    }

    fn explain_refusal(&self, why: &DropRefusal) -> DropCopyError {
        DropCopyError(match why {
            DropRefusal::Promised(node) => {
                let name = self.members.name_of(*node);
                format!("node {name} is dropping its copy and relies on this one")
            }
            DropRefusal::TooFewPromises(promised, wanted) => {
                let nodes = if *promised == 1 {
                    "node has"
                } else {
                    "nodes have"
                };
                format!("{promised} other {nodes} promised to keep a copy; {wanted} must")
            }
            DropRefusal::Busy => "the file is already being dropped".to_owned(),
            DropRefusal::TooMany => {
                "too many files are being dropped; the node will retry".to_owned()
            }
        })
    }

    /// Asks a peer how much of a file the peer holds.
    pub(crate) async fn peer_copy_status(
        &self,
        peer: NodeId,
        file: &CopyKey,
    ) -> Option<CopyStatus> {
        let request = CopyRequest::<CopyStatus>::new(file, 0, CopyRequestKind::Status);
        let status = self.ask_briefly(peer, request).await;
        status.filter(|it| it.stored <= it.len)
    }

    /// Returns how much of a file is stored locally. Blocking.
    pub(crate) fn local_copy_status(&self, file: &CopyKey) -> Option<CopyStatus> {
        let v = self.volumes.get(&file.0)?;
        let len = v.manifest_head(&file.1).ok()?.len;
        let lacks = v.missing_chunks(&file.1, usize::MAX).ok()?;
        let missing: u64 = lacks.iter().map(|p| u64::from(p.chunk.len)).sum();
        Some(CopyStatus {
            retained: missing == 0 && !v.is_cached_only(&file.1),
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
        let (file, attempt) = ((request.volume, Oid::from(request.head)), request.attempt);
        let key = (peer, file.clone(), attempt);
        let input = match request.kind {
            CopyRequestKind::Status => {
                let status = self.blocking(move |this| Ok(this.local_copy_status(&file)));
                let mut status = status.await?.unwrap_or_default();
                // A node of an earlier release leaves on the strength of this answer alone.
                status.retained &=
                    !(self.roles.is_going() && self.members.predates_inventory(peer));
                return Ok(CopyAnswer::Status(status));
            }
            CopyRequestKind::Release => {
                let input = CopyInput::Released {
                    peer,
                    file,
                    attempt,
                };
                self.handle_copy_input(input).await;
                return Ok(CopyAnswer::Flag(true));
            }
            CopyRequestKind::Promise => CopyInput::Asked {
                peer,
                file,
                attempt,
            },
            CopyRequestKind::Inquire => CopyInput::Inquired {
                peer,
                file,
                attempt,
            },
        };
        let (tell, told) = oneshot::channel();
        lock(&self.waiting).peers.insert(key.clone(), tell);
        self.handle_copy_input(input).await;
        let yes = timeout(timeouts::PROMISE, told).await;
        lock(&self.waiting).peers.remove(&key);
        Ok(CopyAnswer::Flag(matches!(yes, Ok(Ok(true)))))
    }
}
