//! Promises between nodes to retain large files: network, disk and clock for the state machine in
//! [`crate::copies`].
//!
//! Invariants:
//! - A promise is durable before a peer receives the promise.
//! - The node promises only a retained file whose chunks were verified within [`VERIFIED_TTL`].
//! - The file stays retained from the final check until the promise is durable
//!   ([`PromiseService::lock_promises`]).
//! - [`NodeInner::drop_copy`] marks a file as cached only while enough peers promise to retain the
//!   file.
//!
//! Tasks: a ticker, and a task per outgoing or incoming request. Disk access runs on blocking
//! threads.
//!
//! The `promises` file holds a version byte followed by the postcard-encoded promises.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::NodeInner;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::{durable, format};
use crate::chunk::manifest::{Cursor, NodeKind};
use crate::copies::wire::{self, Ask, Told, What};
use crate::copies::{Copies, Input, Output, Why};
use crate::peers::{Peers, RecvStream, SendStream};
use crate::store::objects::{ObjectKind, Objects};
use crate::volume::{Volume, VolumeResult};

const TICK: Duration = Duration::from_secs(1);
/// Timeout for a promise. The peer may have to hash the whole file first.
const ANSWER: Duration = Duration::from_secs(600);
/// Timeout for requests that need no hashing.
const WORD: Duration = Duration::from_secs(10);
/// How long a successful verification of a file stays valid.
const SOUND_FOR: Duration = Duration::from_secs(6 * 3600);
/// Maximum number of cached verification results.
const SOUND_MAX: usize = 4096;

/// Identifies a large file by volume and manifest head.
type File = (VolumeName, Oid);
type Kept = BTreeMap<File, BTreeMap<NodeId, u64>>;

/// The user-facing reason why a local copy cannot be dropped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct Stays(pub(super) String);

/// Tasks waiting for an output of the state machine.
#[derive(Debug, Default)]
struct Waiting {
    /// Peer requests for a promise or for the status of an attempt.
    peers: HashMap<(NodeId, File, u64), oneshot::Sender<bool>>,
    /// Local attempts to drop a copy.
    own: HashMap<u64, oneshot::Sender<Result<(), Why>>>,
}

/// The promise state machine with persistence and a verification cache.
#[derive(Debug)]
pub(super) struct Promises {
    path: PathBuf,
    machine: Mutex<Copies<File>>,
    waiting: Mutex<Waiting>,
    sound: Mutex<HashMap<File, Instant>>,
    began: Instant,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

/// While the guard is held, no promise is made and no drop attempt starts.
pub(super) struct Still<'a>(MutexGuard<'a, Copies<File>>);

impl Still<'_> {
    /// Returns whether a peer relies on the local copy, or a drop attempt is running.
    pub(super) fn is_bound(&self, volume: &VolumeName, head: &Oid) -> bool {
        let file = (volume.clone(), *head);
        self.0.is_on(&file) || !self.0.promised_to(&file).is_empty()
    }
}

fn read(path: &Path) -> io::Result<Kept> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Kept::new()),
        Err(e) => return Err(e),
    };
    let parsed = match bytes.split_first() {
        Some((&format::PROMISES, body)) => postcard::from_bytes::<Vec<Line>>(body).ok(),
        _ => None,
    };
    let Some(lines) = parsed else {
        let why = format!("{} is damaged or has an unsupported version", path.display());
        return Err(io::Error::other(why));
    };
    let mut out = Kept::new();
    for (volume, head, node, attempt) in lines {
        let of = out.entry((volume, Oid::from(head))).or_default();
        of.insert(NodeId(node), attempt);
    }
    Ok(out)
}

type Line = (VolumeName, [u8; 20], [u8; 32], u64);

fn raw(head: &Oid) -> [u8; 20] {
    <[u8; 20]>::try_from(head.as_slice()).unwrap_or([0; 20])
}

fn write(path: &Path, promises: &Kept) -> io::Result<()> {
    let mut lines: Vec<Line> = Vec::new();
    for ((volume, head), all) in promises {
        lines.extend(
            all.iter()
                .map(|(node, attempt)| (volume.clone(), raw(head), node.0, *attempt)),
        );
    }
    let bytes = postcard::to_extend(&lines, vec![format::PROMISES]).map_err(io::Error::other)?;
    durable::replace(path, &bytes, 0o600)
}

impl Promises {
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let kept = read(&path)?;
        Ok(Self {
            path,
            machine: Mutex::new(Copies::new(kept)),
            waiting: Mutex::default(),
            sound: Mutex::default(),
            began: Instant::now(),
        })
    }

    pub(super) fn still(&self) -> Still<'_> {
        Still(lock(&self.machine))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX / 2)
    }

    /// Feeds an input to the state machine. New promises are durable on return. Blocking.
    fn handle(&self, input: Input<File>) -> Vec<Output<File>> {
        let mut machine = lock(&self.machine);
        self.handle_in(&mut machine, input)
    }

    fn handle_in(&self, machine: &mut Copies<File>, input: Input<File>) -> Vec<Output<File>> {
        let mut out = machine.handle(input, self.now());
        if out.iter().any(|o| matches!(o, Output::Note))
            && let Err(e) = write(&self.path, machine.promises())
        {
            tracing::warn!(error = %e, "cannot save promises; refusing the request");
            // Refuse, so no peer relies on the unsaved promise. A release or a later inquiry clears
            // the promise from memory.
            for o in &mut out {
                if let Output::Answer { promised, .. } = o {
                    *promised = false;
                }
            }
        }
        out
    }

    fn is_sound(&self, file: &File) -> bool {
        let at = lock(&self.sound).get(file).copied();
        at.is_some_and(|at| at.elapsed() < SOUND_FOR)
    }

    fn found_sound(&self, file: &File) {
        let mut all = lock(&self.sound);
        if all.len() >= SOUND_MAX {
            all.retain(|_, at| at.elapsed() < SOUND_FOR);
            if all.len() >= SOUND_MAX {
                all.clear();
            }
        }
        all.insert(file.clone(), Instant::now());
    }
}

/// Returns whether the local copy is complete, durable and intact. Reads the whole file. Blocking.
fn check(v: &Volume, head: &Oid) -> VolumeResult<bool> {
    let chunks = v.chunks()?;
    let list = v.large_head(head)?;
    chunks.flush()?;
    let mut cursor = Cursor::new(&list, 0);
    let repo = v.repo();
    let mut get = |id: &Oid, kind| {
        repo.get(
            id,
            match kind {
                NodeKind::Blob => ObjectKind::Blob,
                NodeKind::Tree => ObjectKind::Tree,
            },
        )
    };
    while let Some(p) = cursor.next(&mut get)? {
        match chunks.read(&p.piece.id) {
            Ok(Some(bytes)) if bytes.len() == p.piece.len as usize => {}
            Ok(_) | Err(crate::chunk::store::ChunkError::Damaged(_)) => return Ok(false),
            Err(e) => return Err(e.into()),
        }
    }
    Ok(true)
}

/// Sends a request to a peer and reads up to `max_bytes` of the reply.
async fn question(peers: &Peers, peer: NodeId, ask: &Ask, most: usize) -> io::Result<Vec<u8>> {
    let (mut to, mut from) = peers.request(peer).await.map_err(io::Error::other)?;
    to.write_all(&ask.encode()).await?;
    to.finish();
    from.read_all(most).await
}

/// Drives the state machine's timers and ends promises to former members, until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(TICK) => {}
        }
        let gone: Vec<NodeId> = {
            let Some(peers) = node.peers() else { continue };
            let machine = lock(&node.copies.machine);
            if machine.is_idle() {
                continue;
            }
            let all = machine.promises().values().flat_map(|p| p.keys().copied());
            all.filter(|n| !peers.is_member(*n)).collect()
        };
        for peer in gone {
            node.tell(Input::Gone(peer)).await;
        }
        node.tell(Input::Tick).await;
    }
}

impl NodeInner {
    /// Feeds an input to the state machine and executes the outputs.
    async fn tell(&self, input: Input<File>) {
        let work = self.blocking(move |n| Ok(n.copies.handle(input)));
        match work.await {
            Ok(out) => self.carry_out(out),
            Err(e) => tracing::debug!(error = %e, "promise event dropped during shutdown"),
        }
    }

    fn carry_out(&self, out: Vec<Output<File>>) {
        for o in out {
            self.carry_out_one(o);
        }
    }

    fn carry_out_one(&self, output: Output<File>) {
        let Some(me) = self.me.upgrade() else { return };
        match output {
            // `handle_locked` has already saved the promises.
            Output::Note => {}
            Output::Ask {
                peer,
                file,
                attempt,
            } => {
                tokio::spawn(async move {
                    let promised = me
                        .ask_one(peer, &file, attempt, What::Promise, ANSWER)
                        .await;
                    let promised = promised.unwrap_or(false);
                    me.tell(Input::Answered {
                        peer,
                        file,
                        attempt,
                        promised,
                    })
                    .await;
                });
            }
            Output::Check {
                peer,
                file,
                attempt,
            } => {
                tokio::spawn(async move {
                    let work = me.blocking(move |n| Ok(n.check_and_tell(peer, file, attempt)));
                    if let Ok(out) = work.await {
                        me.carry_out(out);
                    }
                });
            }
            Output::Answer {
                peer,
                file,
                attempt,
                promised: yes,
            }
            | Output::On {
                peer,
                file,
                attempt,
                on: yes,
            } => {
                let waits = lock(&self.copies.waiting)
                    .peers
                    .remove(&(peer, file, attempt));
                if let Some(waits) = waits {
                    // The requesting task may have timed out.
                    let _ = waits.send(yes);
                }
            }
            Output::Go { file, attempt } => {
                tokio::spawn(async move {
                    let f = file.clone();
                    let work = me.blocking(move |n| {
                        let v = n.volume(&f.0);
                        if let Some(Err(e)) = v.map(|v| v.give_away(&[f.1])) {
                            tracing::warn!(volume = %f.0, head = %f.1, error = %e, "cannot save the drop; the copy is retained again after a restart");
                        }
                        Ok(())
                    });
                    let done = work.await;
                    let waits = lock(&me.copies.waiting).own.remove(&attempt);
                    // Release the peers' promises only after the local copy is marked as cached.
                    me.tell(Input::Done { file, attempt }).await;
                    if let (Some(waits), Ok(())) = (waits, done) {
                        let _ = waits.send(Ok(()));
                    }
                });
            }
            Output::Release {
                peer,
                file,
                attempt,
            } => {
                tokio::spawn(async move {
                    let told = me.ask_one(peer, &file, attempt, What::Release, WORD).await;
                    if told.is_none() {
                        tracing::debug!(peer = %peer.short(), "release not delivered; the peer will inquire later");
                    }
                });
            }
            Output::Inquire {
                peer,
                file,
                attempt,
            } => {
                tokio::spawn(async move {
                    let on = me.ask_one(peer, &file, attempt, What::Inquire, WORD).await;
                    if let Some(on) = on {
                        me.tell(Input::IsOn {
                            peer,
                            file,
                            attempt,
                            on,
                        })
                        .await;
                    }
                });
            }
            Output::Kept { attempt, why, .. } => {
                let waits = lock(&self.copies.waiting).own.remove(&attempt);
                if let Some(waits) = waits {
                    let _ = waits.send(Err(why));
                }
            }
        }
    }

    /// Verifies a file for a peer's promise request and passes the result to the state machine.
    /// Blocking.
    fn check_and_tell(&self, peer: NodeId, file: File, attempt: u64) -> Vec<Output<File>> {
        let v = self.volume(&file.0);
        let counts = |v: &Volume| !v.is_away(&file.1);
        let mut sound = v.as_deref().is_some_and(counts);
        if let Some(v) = v
            .as_deref()
            .filter(|_| sound && !self.copies.is_sound(&file))
        {
            let checked = check(v, &file.1);
            sound = *checked.as_ref().unwrap_or(&false);
            match checked {
                Ok(true) => self.copies.found_sound(&file),
                Ok(false) => {}
                Err(e) => {
                    tracing::info!(volume = %file.0, head = %file.1, error = %e, "promise refused: cannot verify the file");
                }
            }
        }
        // The file may have been dropped during verification. Check again under the lock, where no
        // drop can start.
        let mut machine = lock(&self.copies.machine);
        let is_here = |v: &Volume| {
            let lacks = v.lacks(&file.1, 1);
            counts(v) && lacks.is_ok_and(|l| l.is_empty())
        };
        let noted = |v: &Volume| v.count_in(&[file.1]).is_ok();
        let sound = sound && v.as_deref().is_some_and(|v| is_here(v) && noted(v));
        let input = Input::Checked {
            peer,
            file,
            attempt,
            sound,
        };
        self.copies.handle_in(&mut machine, input)
    }

    /// Asks a peer a yes/no question. Returns `None` without a valid reply.
    async fn ask_one(
        &self,
        peer: NodeId,
        file: &File,
        attempt: u64,
        what: What,
        patience: Duration,
    ) -> Option<bool> {
        let ask = Ask {
            volume: file.0.clone(),
            head: raw(&file.1),
            attempt,
            what,
        };
        let asked = question(self.peers()?, peer, &ask, 1);
        let bytes = timeout(patience, asked).await.ok()?.ok()?;
        wire::decode_answer(&bytes).ok()
    }

    /// Asks members to retain a file, and marks the local copy as cached once enough members have
    /// promised.
    pub(super) async fn let_go(&self, v: &Arc<Volume>, head: Oid) -> Result<(), Stays> {
        let stays = |why: &str| Stays(why.to_owned());
        let peers = self.peers().ok_or_else(|| stays("the node is starting"))?;
        let peers: Vec<NodeId> = peers.connected().into_iter().map(|(n, _)| n).collect();
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|_| stays("cannot get random bytes"))?;
        let attempt = u64::from_le_bytes(random);
        let (tell, told) = oneshot::channel();
        lock(&self.copies.waiting).own.insert(attempt, tell);
        let until = self.copies.now() + u64::try_from(ANSWER.as_millis()).unwrap_or(0);
        self.tell(Input::LetGo {
            file: (v.name().clone(), head),
            attempt,
            wanted: self.options.copies,
            peers,
            until,
        })
        .await;
        match told.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(why)) => Err(self.said(&why)),
            Err(_) => Err(stays("the node is shutting down")),
        }
    }

    fn said(&self, why: &Why) -> Stays {
        Stays(match why {
            Why::Promised(node) => {
                let name = self.name_of(*node);
                format!("node {name} is dropping its copy and relies on this one")
            }
            Why::Under(promised, wanted) => {
                let nodes = if *promised == 1 {
                    "node has"
                } else {
                    "nodes have"
                };
                format!("{promised} other {nodes} promised to keep a copy; {wanted} must")
            }
            Why::Busy => "the file is already being dropped".to_owned(),
            Why::TooMany => "too many files are being dropped; the node will retry".to_owned(),
        })
    }

    /// Returns a member's name, or the short id of an unknown node.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let found = self.peers().and_then(|p| {
            let all = p.members().into_iter();
            all.into_iter().find(|m| m.node == node).map(|m| m.name)
        });
        found.unwrap_or_else(|| node.short())
    }

    /// Asks a peer how much of a file the peer holds.
    pub(super) async fn told_by(&self, peer: NodeId, file: &File) -> Option<Told> {
        let ask = Ask {
            volume: file.0.clone(),
            head: raw(&file.1),
            attempt: 0,
            what: What::Tell,
        };
        let asked = question(self.peers()?, peer, &ask, wire::TOLD_BYTES_MAX);
        let bytes = timeout(WORD, asked).await.ok()?.ok()?;
        Told::decode(&bytes).ok()
    }

    /// Returns how much of a file is stored locally. Blocking.
    pub(super) fn told(&self, file: &File) -> Option<Told> {
        let v = self.volume(&file.0)?;
        let len = v.large_head(&file.1).ok()?.len;
        let lacks = v.lacks(&file.1, usize::MAX).ok()?;
        let lacking: u64 = lacks.iter().map(|p| u64::from(p.piece.len)).sum();
        Some(Told {
            keeps: lacking == 0 && !v.is_away(&file.1),
            len,
            here: len.saturating_sub(lacking),
        })
    }
}

/// Serves a member's request. The caller has already read the length and the kind.
pub(super) async fn serve(
    node: Arc<NodeInner>,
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
    timeout(WORD, request.read_exact(rest)).await??;
    let ask = Ask::decode(&bytes).map_err(io::Error::other)?;
    let file = (ask.volume, Oid::from(ask.head));
    let attempt = ask.attempt;
    let input = match ask.what {
        What::Tell => {
            let told = node.blocking(move |n| Ok(n.told(&file))).await;
            let told = told.map_err(|f| io::Error::other(f.what))?;
            let told = told.unwrap_or(Told {
                keeps: false,
                len: 0,
                here: 0,
            });
            timeout(WORD, reply.write_all(&told.encode())).await??;
            reply.finish();
            return Ok(());
        }
        What::Release => {
            node.tell(Input::Released {
                peer,
                file,
                attempt,
            })
            .await;
            timeout(WORD, reply.write_all(&wire::encode_answer(true))).await??;
            reply.finish();
            return Ok(());
        }
        What::Promise => Input::Asked {
            peer,
            file: file.clone(),
            attempt,
        },
        What::Inquire => Input::Inquired {
            peer,
            file: file.clone(),
            attempt,
        },
    };
    let (tell, told) = oneshot::channel();
    let key = (peer, file, attempt);
    lock(&node.copies.waiting).peers.insert(key.clone(), tell);
    node.tell(input).await;
    let yes = timeout(ANSWER, told).await;
    lock(&node.copies.waiting).peers.remove(&key);
    let yes = matches!(yes, Ok(Ok(true)));
    timeout(WORD, reply.write_all(&wire::encode_answer(yes))).await??;
    reply.finish();
    Ok(())
}
