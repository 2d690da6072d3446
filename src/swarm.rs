//! Schedules chunk downloads from many peers. A deterministic state machine without I/O:
//! `handle(input, now) -> outputs`.
//!
//! Chunks that block a reader are requested first, from the peer expected to deliver soonest, and
//! from a second peer when late. Read-ahead comes next, then the rarest chunks of background
//! downloads. Every peer has a request window (`peer.rs`). A silent, failing or lying peer is
//! suspended for a while, and its requests are reassigned.
//!
//! Invariants: a chunk is requested from a single peer at a time, or from two peers if urgent and
//! late. Bytes in flight, per peer and in total, and memory are bounded. A wanted chunk eventually
//! arrives if an honest holder stays connected. The scheduler has no persistent state: after a
//! restart, the caller reports the missing chunks.
//!
//! A chunk may arrive as a smaller delta. Bytes in flight, windows and rates count the full chunk
//! length, so a window holds as many chunks as arrive in the window's time. Per-peer totals count
//! the transmitted bytes.
//!
//! A single task owns the scheduler, supplies monotonic time in milliseconds, and sends
//! [`SchedulerInput::Tick`] about every 50 ms. [`wire`] defines the messages, and [`upload_queue`]
//! orders uploads.

mod file;
mod peer;
pub mod pieces;
mod plan;
#[cfg(test)]
mod tests;
pub mod turns;
pub mod wire;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::base::id::NodeId;
use file::Wanted;
use peer::Peer;
use pieces::{Holding, Pieces};

/// A caller-assigned file number. Lower numbers are downloaded first.
pub type File = u64;
/// A caller-assigned number for a reader waiting for part of a file.
pub type Reader = u64;

/// Maximum number of open files. The caller queues further files.
pub const FILES_MAX: usize = 64;
/// Maximum number of waiting readers.
pub const READERS_MAX: usize = 256;
/// Maximum bytes in flight across peers.
pub const UNDER_WAY_BYTES_MAX: u64 = 32 << 20;
/// Additional bytes in flight allowed for urgent chunks.
pub const URGENT_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of files per availability query.
pub const ASK_FILES_MAX: usize = 64;
/// Maximum number of tracked peers.
const PEERS_MAX: usize = 4096;

/// The priority of a chunk request, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A reader is blocked on the chunk.
    Urgent,
    /// Read-ahead.
    Ahead,
    /// Part of a background download.
    Background,
}

/// Why a chunk request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The peer does not have the chunk.
    Absent,
    /// The peer's upload queue is full.
    Busy,
    /// The response was malformed or failed the hash check.
    Lie,
    /// The connection or the response broke off.
    Cut,
    /// Writing the chunk to the local disk failed.
    Disk,
}

/// An event for the scheduler.
#[derive(Debug, Clone)]
pub enum Input {
    /// Registers a file. Without `keep`, only chunks needed by readers are downloaded.
    Open {
        /// The file.
        file: File,
        /// The chunk lengths.
        lens: Arc<[u32]>,
        /// The chunks missing locally.
        lacking: Pieces,
        /// Whether to download the whole file.
        keep: bool,
    },
    /// Turns the background download of a file on or off.
    Keep(File, bool),
    /// Removes a file and its readers.
    Drop(File),
    /// A reader waits.
    Need {
        /// The reader.
        reader: Reader,
        /// The file being read.
        file: File,
        /// The required chunks.
        pieces: Range<u32>,
        /// The chunks to read ahead.
        ahead: Range<u32>,
        /// The time at which the reader gives up.
        deadline: u64,
    },
    /// Removes a reader and its read-ahead.
    Unneed(Reader),
    /// A connection to a peer is up.
    Up(NodeId),
    /// A peer disconnected. Its outstanding requests are lost.
    Down(NodeId),
    /// A peer answered an availability query.
    Holds {
        /// The responding peer.
        peer: NodeId,
        /// The file.
        file: File,
        /// The peer's chunks.
        what: Holding,
    },
    /// An availability query failed.
    Silent {
        /// The queried peer.
        peer: NodeId,
        /// The queried files.
        files: Vec<File>,
    },
    /// A peer is sending bytes.
    Alive(NodeId),
    /// A chunk was received, verified and stored.
    Came {
        /// The sending peer.
        peer: NodeId,
        /// The file.
        file: File,
        /// The chunk index.
        piece: u32,
        /// The transmitted bytes. A delta is shorter than the chunk.
        bytes: u32,
    },
    /// A chunk was found in the local store.
    Here {
        /// The file.
        file: File,
        /// The chunk index.
        piece: u32,
    },
    /// A chunk request failed.
    Failed {
        /// The requested peer.
        peer: NodeId,
        /// The file.
        file: File,
        /// The chunk index.
        piece: u32,
        /// The cause.
        why: Failure,
    },
    /// Time passed.
    Tick,
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Ask a peer for its chunks of the files.
    AskHolds {
        /// The peer to query.
        peer: NodeId,
        /// The files to query.
        files: Vec<File>,
    },
    /// Request a chunk from a peer.
    Ask {
        /// The peer to ask.
        peer: NodeId,
        /// The file.
        file: File,
        /// The chunk index.
        piece: u32,
        /// The request's priority.
        class: Class,
    },
    /// Cancel a request. A chunk arriving anyway is still accepted.
    Cancel {
        /// The requested peer.
        peer: NodeId,
        /// The file.
        file: File,
        /// The chunk index.
        piece: u32,
    },
    /// A reader's chunks are stored. Read-ahead continues until the reader's deadline.
    Ready(Reader),
    /// A file is complete.
    Done(File),
    /// No peer can supply a file's missing chunks. Reported once per stall.
    Stuck(File, Why),
}

/// Why a download is stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// No peer is connected.
    NoPeer,
    /// No connected peer has the missing chunks.
    NobodyHolds,
    /// The peers with the missing chunks are suspended after failures.
    PutAside,
    /// Writes to the local disk fail.
    Disk,
}

/// The download progress of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Bytes missing when the file was opened.
    pub total: u64,
    /// Bytes still missing.
    pub left: u64,
    /// Recent rate in chunk bytes per second.
    pub rate: u64,
    /// Bytes received per peer.
    pub from: Vec<(NodeId, u64)>,
    /// The reason, if the download is stalled.
    pub stuck: Option<Why>,
}

/// Download statistics for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pace {
    /// The peer.
    pub peer: NodeId,
    /// Recent rate in chunk bytes per second.
    pub rate: u64,
    /// Total bytes received.
    pub bytes: u64,
    /// Bytes requested and not yet received.
    pub under_way: u64,
    /// The current limit on bytes in flight.
    pub window: u64,
    /// Whether the peer is suspended for sending corrupt data.
    pub lied: bool,
}

#[derive(Debug)]
struct Need {
    file: File,
    pieces: Range<u32>,
    ahead: Range<u32>,
    deadline: u64,
    /// The reader was notified. Only the read-ahead remains.
    is_ready: bool,
}

/// Decides when to request a chunk and from which peer.
#[derive(Debug)]
pub struct Swarm {
    files: BTreeMap<File, Wanted>,
    peers: BTreeMap<NodeId, Peer>,
    needs: BTreeMap<Reader, Need>,
    /// The peers with an outstanding request, per chunk.
    asked_of: BTreeMap<(File, u32), Vec<NodeId>>,
    under_way: u64,
    /// Remaining byte budget for duplicate requests to a second peer.
    spare: u64,
    /// Set when availability queries may be due.
    asks_holds: bool,
    chance: u64,
}

impl Swarm {
    /// Creates a scheduler whose random choices follow from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            files: BTreeMap::new(),
            peers: BTreeMap::new(),
            needs: BTreeMap::new(),
            asked_of: BTreeMap::new(),
            under_way: 0,
            spare: SPARE_BYTES_MAX,
            asks_holds: false,
            chance: seed | 1,
        }
    }

    /// Handles an input at time `now`, in milliseconds, and returns the actions to execute.
    pub fn handle(&mut self, input: Input, now: u64) -> Vec<Output> {
        let mut out = Vec::new();
        match input {
            Input::Open {
                file,
                lens,
                lacking,
                keep,
            } => self.open(file, lens, lacking, keep, now, &mut out),
            Input::Keep(file, keep) => {
                if let Some(f) = self.files.get_mut(&file) {
                    f.keep = keep;
                    self.no_peer_is_dry();
                }
            }
            Input::Drop(file) => self.drop_file(file, &mut out),
            Input::Need {
                reader,
                file,
                pieces,
                ahead,
                deadline,
            } => {
                let need = Need {
                    file,
                    pieces,
                    ahead,
                    deadline,
                    is_ready: false,
                };
                self.need(reader, need, &mut out);
            }
            Input::Unneed(reader) => {
                self.needs.remove(&reader);
            }
            Input::Up(peer) => self.up(peer, now),
            Input::Down(peer) => self.down(peer),
            Input::Holds { peer, file, what } => self.holds(peer, file, what, now),
            Input::Silent { peer, files } => {
                for file in files {
                    if let Some(f) = self.files.get_mut(&file) {
                        f.silent(peer, now);
                    }
                }
            }
            Input::Alive(peer) => {
                if let Some(p) = self.peers.get_mut(&peer) {
                    p.heard = now;
                }
            }
            Input::Came {
                peer,
                file,
                piece,
                bytes,
            } => self.came(file, piece, Some((peer, bytes)), now, &mut out),
            Input::Here { file, piece } => self.came(file, piece, None, now, &mut out),
            Input::Failed {
                peer,
                file,
                piece,
                why,
            } => self.failed(peer, file, piece, why, now, &mut out),
            Input::Tick => self.tick(now, &mut out),
        }
        self.plan(now, &mut out);
        out
    }

    fn open(
        &mut self,
        file: File,
        lens: Arc<[u32]>,
        lacking: Pieces,
        keep: bool,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        let is_room = self.files.len() < FILES_MAX && !self.files.contains_key(&file);
        if lacking.len() as usize != lens.len() || !is_room {
            return;
        }
        if lacking.is_empty() {
            out.push(Output::Done(file));
        }
        let wanted = Wanted::new(lens, lacking, keep, now);
        self.files.insert(file, wanted);
        self.asks_holds = true;
    }

    fn drop_file(&mut self, file: File, out: &mut Vec<Output>) {
        self.files.remove(&file);
        self.needs.retain(|_, n| n.file != file);
        let all = (file, 0)..=(file, u32::MAX);
        let asked: Vec<u32> = self.asked_of.range(all).map(|((_, n), _)| *n).collect();
        for piece in asked {
            self.cancel_all(file, piece, out);
        }
    }

    fn need(&mut self, reader: Reader, need: Need, out: &mut Vec<Output>) {
        if !self.files.contains_key(&need.file) {
            return;
        }
        if self.needs.len() < READERS_MAX || self.needs.contains_key(&reader) {
            self.needs.insert(reader, need);
            self.look_at_readers(out);
            self.asks_holds = true;
        }
    }

    /// Notifies satisfied readers, and removes readers whose read-ahead is complete.
    fn look_at_readers(&mut self, out: &mut Vec<Output>) {
        let files = &self.files;
        self.needs.retain(|reader, n| {
            let Some(f) = files.get(&n.file) else {
                return false;
            };
            let lacks = |r: &Range<u32>| f.lacking.next(r.start).is_some_and(|l| l < r.end);
            if !n.is_ready && !lacks(&n.pieces) {
                n.is_ready = true;
                out.push(Output::Ready(*reader));
            }
            !n.is_ready || lacks(&n.ahead)
        });
    }

    fn up(&mut self, peer: NodeId, now: u64) {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&peer) {
            self.peers.retain(|_, p| p.up);
            if self.peers.len() >= PEERS_MAX {
                return;
            }
        }
        // Requests on a previous connection are lost.
        self.down(peer);
        let p = self.peers.entry(peer).or_insert_with(|| Peer::new(now));
        p.comes_up(now);
        self.asks_holds = true;
    }

    fn down(&mut self, peer: NodeId) {
        self.take_back(peer);
        if let Some(p) = self.peers.get_mut(&peer) {
            p.up = false;
        }
        for f in self.files.values_mut() {
            f.forget_peer(peer);
        }
    }

    fn holds(&mut self, peer: NodeId, file: File, what: Holding, now: u64) {
        let Some(p) = self.peers.get_mut(&peer).filter(|p| p.up) else {
            return;
        };
        p.is_dry = false;
        let Some(f) = self.files.get_mut(&file) else {
            return;
        };
        if let Some(took) = f.told(peer, what, now) {
            p.answered(took);
        }
    }

    fn came(
        &mut self,
        file: File,
        piece: u32,
        from: Option<(NodeId, u32)>,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        if let Some((peer, bytes)) = from {
            let len = self.files.get(&file).map_or(0, |f| f.len_of(piece));
            self.forget_ask(peer, file, piece);
            if let Some(p) = self.peers.get_mut(&peer) {
                p.came(len, bytes, now);
            }
            self.spare = (self.spare + u64::from(bytes) / SPARE).min(SPARE_BYTES_MAX);
        }
        self.cancel_all(file, piece, out);
        let Some(f) = self.files.get_mut(&file) else {
            return;
        };
        if !f.came(piece, from, now) {
            return;
        }
        if f.lacking.is_empty() {
            out.push(Output::Done(file));
        }
        if !self.needs.is_empty() {
            self.look_at_readers(out);
        }
    }

    fn failed(
        &mut self,
        peer: NodeId,
        file: File,
        piece: u32,
        why: Failure,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        let was_asked = self.forget_ask(peer, file, piece);
        let (Some(p), Some(f)) = (self.peers.get_mut(&peer), self.files.get_mut(&file)) else {
            return;
        };
        match why {
            Failure::Absent => {
                f.has_not(peer, piece);
                p.has_not(now);
            }
            Failure::Busy => p.rests(now, BUSY_MS),
            // Do not blame the peer for a request cancelled locally.
            Failure::Cut if was_asked => p.fails(now),
            Failure::Cut => {}
            Failure::Disk => f.disk_failed(now),
            Failure::Lie => {
                p.lies(now);
                self.take_back_telling(peer, out);
            }
        }
    }

    /// Forgets a peer's outstanding requests.
    fn take_back(&mut self, peer: NodeId) {
        let asked = self.peers.get(&peer).map(|p| p.asked.keys().copied());
        let asked: Vec<_> = asked.into_iter().flatten().collect();
        for (file, piece) in asked {
            self.forget_ask(peer, file, piece);
        }
    }

    fn take_back_telling(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let asked = self.peers.get(&peer).map(|p| p.asked.keys().copied());
        let asked: Vec<_> = asked.into_iter().flatten().collect();
        for (file, piece) in asked {
            self.forget_ask(peer, file, piece);
            out.push(Output::Cancel { peer, file, piece });
        }
    }

    /// Forgets a request. Returns whether the request was outstanding.
    fn forget_ask(&mut self, peer: NodeId, file: File, piece: u32) -> bool {
        let p = self.peers.get_mut(&peer);
        let Some(asked) = p.and_then(|p| p.forget(file, piece)) else {
            return false;
        };
        self.under_way -= u64::from(asked.len);
        let of = self.asked_of.entry((file, piece)).or_default();
        of.retain(|p| *p != peer);
        if of.is_empty() {
            self.asked_of.remove(&(file, piece));
            if let Some(f) = self.files.get_mut(&file) {
                f.asked.remove(piece);
            }
            self.no_peer_is_dry();
        }
        true
    }

    fn cancel_all(&mut self, file: File, piece: u32, out: &mut Vec<Output>) {
        let of = self.asked_of.get(&(file, piece)).cloned();
        for peer in of.unwrap_or_default() {
            self.forget_ask(peer, file, piece);
            out.push(Output::Cancel { peer, file, piece });
        }
    }

    fn no_peer_is_dry(&mut self) {
        for p in self.peers.values_mut() {
            p.is_dry = false;
        }
    }

    fn chance(&mut self) -> u32 {
        // xorshift64*: enough to spread load, and the same in every run of a seed.
        self.chance ^= self.chance >> 12;
        self.chance ^= self.chance << 25;
        self.chance ^= self.chance >> 27;
        let n = self.chance.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32;
        u32::try_from(n).unwrap_or(0)
    }

    /// Returns a file's download progress.
    #[must_use]
    pub fn progress(&self, file: File, now: u64) -> Option<Progress> {
        let f = self.files.get(&file)?;
        Some(Progress {
            total: f.total,
            left: f.left,
            rate: f.rate,
            from: f.from.iter().map(|(p, n)| (*p, *n)).collect(),
            stuck: f.stuck_since.and_then(|_| self.why_stuck(f, now)),
        })
    }

    /// Returns statistics for the connected peers.
    #[must_use]
    pub fn paces(&self, now: u64) -> Vec<Pace> {
        let up = self.peers.iter().filter(|(_, p)| p.up);
        up.map(|(peer, p)| Pace {
            peer: *peer,
            rate: p.measured_rate(),
            bytes: p.bytes,
            under_way: p.under_way,
            window: p.window(),
            lied: p.is_put_aside(now),
        })
        .collect()
    }

    /// Returns the total bytes in flight.
    #[must_use]
    pub fn under_way(&self) -> u64 {
        self.under_way
    }
}

/// The budget for duplicate requests grows by the received bytes divided by this ratio. The budget
/// starts at its maximum.
const SPARE: u64 = 20;
const SPARE_BYTES_MAX: u64 = 8 << 20;
/// Backoff for a peer reporting a full queue.
const BUSY_MS: u64 = 200;
