//! Promises between nodes to retain large files: network, disk and clock for the state machine in
//! [`crate::services::copies::promises::machine`].
//!
//! Invariants:
//! - The node promises only a retained file whose chunks were verified within [`VERIFIED_TTL`], and
//!   nothing while it drains or leaves.
//! - The file stays retained from the final check until the promise is durable
//!   ([`PromiseBook::lock_promises`]).
//! - [`PromiseService::drop_copy`] marks a file as cached only while enough peers promise to retain the
//!   file.
//!
//! Tasks: a ticker, and a task per outgoing or incoming request. Disk access runs on blocking
//! threads.

pub(crate) mod book;
pub mod machine;
pub mod wire;

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::book::{CopyKey, PromiseBook, raw};
use self::machine::{CopyInput, CopyOutput, DropRefusal};
use self::wire::{CopyRequest, CopyRequestKind, CopyStatus};
use super::keep::KeepService;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, Oid};
use crate::base::sync::lock;
use crate::base::{jobs, timeouts};
use crate::control::failure::CommandError;
use crate::network::peers::{PeerNetwork, RecvStream, SendStream, limit_silence};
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

/// Sends a request to a peer and reads up to `max_bytes` of the reply.
async fn send_request(
    peers: &PeerNetwork,
    peer: NodeId,
    ask: &CopyRequest,
    max_bytes: usize,
) -> io::Result<Vec<u8>> {
    let (mut to, mut from) = peers.request(peer).await.map_err(io::Error::other)?;
    to.write_all(&ask.encode()).await?;
    to.finish();
    from.read_all(max_bytes).await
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
        let kind = CopyRequestKind::Promise;
        let reply = self.ask_about_copy(peer, &file, attempt, kind, timeouts::PROMISE);
        let promised = reply.await.unwrap_or(false);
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
        let kind = CopyRequestKind::Release;
        let reply = self.ask_about_copy(peer, &file, attempt, kind, timeouts::REQUEST);
        if reply.await.is_none() {
            tracing::debug!(peer = %peer.short(), "release not delivered; the peer will inquire later");
        }
    }

    async fn inquire_about_attempt(self: Arc<Self>, peer: NodeId, file: CopyKey, attempt: u64) {
        let kind = CopyRequestKind::Inquire;
        let reply = self.ask_about_copy(peer, &file, attempt, kind, timeouts::REQUEST);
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

    /// Asks a peer a yes/no question. Returns `None` without a valid reply.
    async fn ask_about_copy(
        &self,
        peer: NodeId,
        file: &CopyKey,
        attempt: u64,
        kind: CopyRequestKind,
        time_limit: Duration,
    ) -> Option<bool> {
        let ask = CopyRequest {
            volume: file.0.clone(),
            head: raw(&file.1),
            attempt,
            kind,
        };
        let asked = send_request(self.members.peers()?, peer, &ask, 1);
        let bytes = limit_silence(time_limit, asked).await.ok()?.ok()?;
        wire::decode_answer(&bytes).ok()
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
        let ask = CopyRequest {
            volume: file.0.clone(),
            head: raw(&file.1),
            attempt: 0,
            kind: CopyRequestKind::Status,
        };
        let asked = send_request(self.members.peers()?, peer, &ask, wire::STATUS_BYTES_MAX);
        let bytes = limit_silence(timeouts::REQUEST, asked).await.ok()?.ok()?;
        CopyStatus::decode(&bytes).ok()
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
}

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<PromiseService>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let len = len as usize;
    if !(1..=wire::REQUEST_BYTES_MAX).contains(&len) {
        return Err(io::Error::other("invalid request length"));
    }
    let mut bytes = vec![wire::KIND_COPY; len];
    let rest = bytes.get_mut(1..).unwrap_or_default();
    limit_silence(timeouts::REQUEST, request.read_exact(rest)).await??;
    let ask = CopyRequest::decode(&bytes).map_err(io::Error::other)?;
    let file = (ask.volume, Oid::from(ask.head));
    let attempt = ask.attempt;
    let input = match ask.kind {
        CopyRequestKind::Status => {
            let told = service
                .blocking(move |service| Ok(service.local_copy_status(&file)))
                .await;
            let told = told.map_err(|f| io::Error::other(f.what))?;
            let mut told = told.unwrap_or(CopyStatus {
                retained: false,
                len: 0,
                stored: 0,
            });
            // A node of an earlier release leaves on the strength of this answer alone.
            told.retained &=
                !(service.roles.is_going() && service.members.predates_inventory(peer));
            limit_silence(timeouts::REQUEST, reply.write_all(&told.encode())).await??;
            reply.finish();
            return Ok(());
        }
        CopyRequestKind::Release => {
            service
                .handle_copy_input(CopyInput::Released {
                    peer,
                    file,
                    attempt,
                })
                .await;
            limit_silence(
                timeouts::REQUEST,
                reply.write_all(&wire::encode_answer(true)),
            )
            .await??;
            reply.finish();
            return Ok(());
        }
        CopyRequestKind::Promise => CopyInput::Asked {
            peer,
            file: file.clone(),
            attempt,
        },
        CopyRequestKind::Inquire => CopyInput::Inquired {
            peer,
            file: file.clone(),
            attempt,
        },
    };
    let (tell, told) = oneshot::channel();
    let key = (peer, file, attempt);
    lock(&service.waiting).peers.insert(key.clone(), tell);
    service.handle_copy_input(input).await;
    let yes = timeout(timeouts::PROMISE, told).await;
    lock(&service.waiting).peers.remove(&key);
    let yes = matches!(yes, Ok(Ok(true)));
    limit_silence(
        timeouts::REQUEST,
        reply.write_all(&wire::encode_answer(yes)),
    )
    .await??;
    reply.finish();
    Ok(())
}
