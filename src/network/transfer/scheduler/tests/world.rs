//! Simulates several schedulers in virtual time on a single thread. Models latency, bandwidth,
//! broken connections, crashes losing unflushed chunks, and lying, silent or slow peers.

mod outputs;
mod uplink;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

use cellfs_base::id::NodeId;
use testkit::SeededRng;

use crate::transfer::scheduler::chunk_set::{ChunkAvailability, ChunkSet};
use crate::transfer::scheduler::upload_queue::UploadTicket;
use crate::transfer::scheduler::{
    ChunkFailure, ChunkScheduler, ChunkTask, DownloadId, READERS_MAX, ReaderId, RequestClass,
    SchedulerInput, StallReason,
};

const TICK_US: u64 = 50_000;
const FLUSH_US: u64 = 500_000;
/// Maximum chunk length.
pub(super) const CHUNK_MAX: u32 = 1 << 20;

/// How a node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadBehavior {
    Honest,
    /// Corrupts one in `n` chunks.
    Lies(u64),
    /// Advertises every chunk, even absent chunks.
    AdvertisesAll,
    /// Ignores requests and queries from the given time on.
    Silent(u64),
}

/// A client's queued requests: file, chunk and bytes already sent.
type SimUploadQueue = BTreeMap<RequestClass, VecDeque<(DownloadId, u32, u32)>>;

struct SimUpload {
    client: usize,
    class: RequestClass,
    file: DownloadId,
    chunk: u32,
    sent: u32,
}

pub(super) struct SchedulerSimNode {
    pub(super) scheduler: ChunkScheduler,
    /// The stored chunks. Only `durable` survives a crash.
    pub(super) store: BTreeMap<DownloadId, ChunkSet>,
    durable: BTreeMap<DownloadId, ChunkSet>,
    /// The files to download.
    pub(super) wants: BTreeSet<DownloadId>,
    pub(super) behavior: UploadBehavior,
    /// Bandwidth in bytes per millisecond.
    pub(super) up: u64,
    pub(super) down: u64,
    /// Delay before serving a request, in microseconds.
    pub(super) serve_delay: u64,
    /// One in `n` chunk writes fails. Zero disables failures.
    pub(super) disk_fails: u64,
    alive: bool,
    life: u32,
    queue: BTreeMap<usize, SimUploadQueue>,
    sending: Option<SimUpload>,
    last_client: usize,
    down_free: u64,
    /// The peers with an outstanding request, per chunk.
    asked: BTreeMap<(DownloadId, u32), BTreeSet<usize>>,
    readers: BTreeMap<ReaderId, (u64, DownloadId, u32)>,
    pub(super) stats: SchedulerSimStats,
}

/// Counters for a simulated node.
#[derive(Debug, Default, Clone)]
pub(super) struct SchedulerSimStats {
    /// Bytes received, including partial chunks.
    pub(super) received: u64,
    /// Bytes sent.
    pub(super) sent: u64,
    /// Bytes of duplicate chunks.
    pub(super) twice: u64,
    pub(super) asks: u64,
    pub(super) cancels: u64,
    /// Disconnections, including by the node's own crashes.
    pub(super) cuts: u64,
    /// Bytes lost in crashes.
    pub(super) lost: u64,
    pub(super) lies: u64,
    pub(super) disk_faults: u64,
    pub(super) done_at: BTreeMap<DownloadId, u64>,
    /// How long readers waited, in microseconds.
    pub(super) waited: Vec<u64>,
    pub(super) stuck: Vec<(u64, DownloadId, StallReason)>,
    pub(super) under_way_max: u64,
    pub(super) window_max: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SchedulerSimEventKind {
    Tick,
    Flush,
    Question(Vec<DownloadId>),
    Answer(Vec<DownloadId>),
    AskFor(DownloadId, u32, u8),
    DelayElapsed(DownloadId, u32, u8),
    Cancel(DownloadId, u32),
    Quantum,
    Bytes(u32),
    Chunk(DownloadId, u32, bool, u32),
    Refused(DownloadId, u32),
    /// The remaining variants are scheduled by the test.
    Cut,
    Link,
    Crash,
    Start,
    Need(UploadTicket, DownloadId, u32, u32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SchedulerSimEvent {
    at: u64,
    order: u64,
    to: usize,
    from: usize,
    /// The connection number or the node's incarnation, for discarding stale events.
    conn: u32,
    kind: SchedulerSimEventKind,
}

pub(super) struct SchedulerSim {
    pub(super) nodes: Vec<SchedulerSimNode>,
    pub(super) files: BTreeMap<DownloadId, Arc<[u32]>>,
    /// One-way latency in microseconds.
    pub(super) latency: u64,
    pub(super) rng: SeededRng,
    conns: BTreeMap<(usize, usize), (u32, bool)>,
    events: BinaryHeap<Reverse<SchedulerSimEvent>>,
    order: u64,
    pub(super) now: u64,
    pub(super) steps: u64,
    pub(super) trace: blake3::Hasher,
    pub(super) watch: bool,
}

pub(super) fn id(n: usize) -> NodeId {
    let mut bytes = [0; 32];
    bytes[0] = u8::try_from(n).unwrap();
    NodeId(bytes)
}

fn index(node: NodeId) -> usize {
    node.0[0].into()
}

impl SchedulerSim {
    pub(super) fn new(seed: u64, latency: u64) -> Self {
        Self {
            nodes: Vec::new(),
            files: BTreeMap::new(),
            latency,
            rng: SeededRng::new(seed),
            conns: BTreeMap::new(),
            events: BinaryHeap::new(),
            order: 0,
            now: 0,
            steps: 0,
            trace: blake3::Hasher::new(),
            watch: false,
        }
    }

    /// Adds a file with the given chunk lengths.
    pub(super) fn file(&mut self, lens: Vec<u32>) -> DownloadId {
        let n = self.files.len() as u64;
        self.files.insert(n, lens.into());
        n
    }

    /// Adds a node with the given bandwidths, in bytes per millisecond.
    pub(super) fn node(&mut self, up: u64, down: u64) -> usize {
        let n = self.nodes.len();
        let seed = self.rng.below(u64::MAX);
        self.nodes.push(SchedulerSimNode {
            scheduler: ChunkScheduler::new(seed),
            store: BTreeMap::new(),
            durable: BTreeMap::new(),
            wants: BTreeSet::new(),
            behavior: UploadBehavior::Honest,
            up,
            down,
            serve_delay: 0,
            disk_fails: 0,
            alive: true,
            life: 0,
            queue: BTreeMap::new(),
            sending: None,
            last_client: 0,
            down_free: 0,
            asked: BTreeMap::new(),
            readers: BTreeMap::new(),
            stats: SchedulerSimStats::default(),
        });
        n
    }

    pub(super) fn seed_chunks(&mut self, n: usize, file: DownloadId, chunks: ChunkSet) {
        self.nodes[n].store.insert(file, chunks.clone());
        self.nodes[n].durable.insert(file, chunks);
    }

    pub(super) fn seed_file(&mut self, n: usize, file: DownloadId) {
        let len = u32::try_from(self.files[&file].len()).unwrap();
        self.seed_chunks(n, file, ChunkSet::all(len));
    }

    pub(super) fn total(&self, file: DownloadId) -> u64 {
        self.files[&file].iter().map(|l| u64::from(*l)).sum()
    }

    fn push(&mut self, at: u64, to: usize, from: usize, conn: u32, what: SchedulerSimEventKind) {
        self.order += 1;
        let order = self.order;
        self.events.push(Reverse(SchedulerSimEvent {
            at,
            order,
            to,
            from,
            conn,
            kind: what,
        }));
    }

    pub(super) fn cut_at(&mut self, at: u64, a: usize, b: usize) {
        self.push(at, a, b, 0, SchedulerSimEventKind::Cut);
    }

    pub(super) fn link_at(&mut self, at: u64, a: usize, b: usize) {
        self.push(at, a, b, 0, SchedulerSimEventKind::Link);
    }

    pub(super) fn crash_at(&mut self, at: u64, n: usize) {
        self.push(at, n, n, 0, SchedulerSimEventKind::Crash);
    }

    pub(super) fn start_at(&mut self, at: u64, n: usize) {
        self.push(at, n, n, 0, SchedulerSimEventKind::Start);
    }

    /// Schedules a reader for a chunk range, with `ahead` chunks of read-ahead.
    pub(super) fn need_at(
        &mut self,
        at: u64,
        n: usize,
        file: DownloadId,
        chunks: std::ops::Range<u32>,
        ahead: u32,
    ) {
        self.order += 1;
        let reader = self.order;
        self.push(
            at,
            n,
            n,
            0,
            SchedulerSimEventKind::Need(reader, file, chunks.start, chunks.end, ahead),
        );
    }

    /// Starts and connects every node.
    pub(super) fn begin(&mut self) {
        for n in 0..self.nodes.len() {
            self.start(n);
        }
        for a in 0..self.nodes.len() {
            for b in 0..a {
                self.link(a, b);
            }
        }
    }

    fn start(&mut self, n: usize) {
        self.nodes[n].alive = true;
        self.nodes[n].life += 1;
        let life = self.nodes[n].life;
        let seed = self.rng.below(u64::MAX);
        self.nodes[n].scheduler = ChunkScheduler::new(seed);
        self.nodes[n].store = self.nodes[n].durable.clone();
        for file in self.nodes[n].wants.clone() {
            let lens = self.files[&file].clone();
            let mut missing = ChunkSet::all(u32::try_from(lens.len()).unwrap());
            let here = self.nodes[n].store.get(&file).cloned().unwrap_or_default();
            for p in here.iter_from(0) {
                missing.remove(p);
            }
            let keep = true;
            self.dispatch(
                n,
                SchedulerInput::Open {
                    file,
                    lens,
                    missing,
                    keep,
                },
            );
        }

        let at = self.now + self.rng.below(TICK_US);
        self.push(at, n, n, life, SchedulerSimEventKind::Tick);
        self.push(
            self.now + FLUSH_US,
            n,
            n,
            life,
            SchedulerSimEventKind::Flush,
        );
    }

    fn crash(&mut self, n: usize) {
        for other in 0..self.nodes.len() {
            if other != n {
                self.cut(n, other);
            }
        }
        let node = &mut self.nodes[n];
        node.alive = false;
        node.life += 1;
        node.readers.clear();
        for (file, chunks) in &node.store {
            let kept = node.durable.get(file).cloned().unwrap_or_default();
            let lost = chunks.iter_from(0).filter(|p| !kept.has(*p));
            let lens = &self.files[file];
            node.stats.lost += lost.map(|p| u64::from(lens[p as usize])).sum::<u64>();
        }
    }

    fn conn(&self, a: usize, b: usize) -> (u32, bool) {
        self.conns
            .get(&(a.min(b), a.max(b)))
            .copied()
            .unwrap_or_default()
    }

    fn link(&mut self, a: usize, b: usize) {
        let (n, up) = self.conn(a, b);
        if up || !self.nodes[a].alive || !self.nodes[b].alive {
            return;
        }
        self.conns.insert((a.min(b), a.max(b)), (n + 1, true));
        self.dispatch(a, SchedulerInput::Up(id(b)));
        self.dispatch(b, SchedulerInput::Up(id(a)));
    }

    fn cut(&mut self, a: usize, b: usize) {
        let (n, up) = self.conn(a, b);
        if !up {
            return;
        }
        self.conns.insert((a.min(b), a.max(b)), (n + 1, false));
        for (x, y) in [(a, b), (b, a)] {
            self.nodes[x].queue.remove(&y);
            if self.nodes[x]
                .sending
                .as_ref()
                .is_some_and(|s| s.client == y)
            {
                self.nodes[x].sending = None;
            }
            for of in self.nodes[x].asked.values_mut() {
                of.remove(&y);
            }
            self.nodes[x].stats.cuts += 1;
            if self.nodes[x].alive {
                self.dispatch(x, SchedulerInput::Down(id(y)));
            }
        }
        self.pump(a);
        self.pump(b);
    }

    fn handle_event(&mut self, e: SchedulerSimEvent) {
        let over_conn = matches!(
            e.kind,
            SchedulerSimEventKind::Question(_)
                | SchedulerSimEventKind::Answer(_)
                | SchedulerSimEventKind::AskFor(..)
                | SchedulerSimEventKind::DelayElapsed(..)
                | SchedulerSimEventKind::Cancel(..)
                | SchedulerSimEventKind::Bytes(_)
                | SchedulerSimEventKind::Chunk(..)
                | SchedulerSimEventKind::Refused(..)
        );
        if over_conn && self.conn(e.to, e.from) != (e.conn, true) {
            return;
        }

        let own = matches!(
            e.kind,
            SchedulerSimEventKind::Tick
                | SchedulerSimEventKind::Flush
                | SchedulerSimEventKind::Quantum
        );
        if own && self.nodes[e.to].life != e.conn {
            return;
        }

        let n = e.to;
        let from = e.from;
        let late = self.now + self.latency;
        match e.kind {
            SchedulerSimEventKind::Tick => {
                self.dispatch(n, SchedulerInput::Tick);
                let up = self.nodes[n].scheduler.peers.values().filter(|p| p.up);
                let most = up.map(|p| p.window()).max().unwrap_or(0);
                self.nodes[n].stats.window_max = self.nodes[n].stats.window_max.max(most);
                self.push(
                    self.now + TICK_US,
                    n,
                    n,
                    e.conn,
                    SchedulerSimEventKind::Tick,
                );
            }
            SchedulerSimEventKind::Flush => {
                self.nodes[n].durable = self.nodes[n].store.clone();
                self.push(
                    self.now + FLUSH_US,
                    n,
                    n,
                    e.conn,
                    SchedulerSimEventKind::Flush,
                );
            }
            SchedulerSimEventKind::Question(files) => {
                if !self.is_silent(n) {
                    self.push(late, from, n, e.conn, SchedulerSimEventKind::Answer(files));
                }
            }
            SchedulerSimEventKind::Answer(files) => {
                for file in files {
                    let boasts = self.nodes[from].behavior == UploadBehavior::AdvertisesAll;
                    let held = self.nodes[from].durable.get(&file).cloned();
                    let what = if boasts {
                        ChunkAvailability::Whole
                    } else {
                        held.map_or(ChunkAvailability::Nothing, ChunkAvailability::from_set)
                    };
                    self.dispatch(
                        n,
                        SchedulerInput::Availability {
                            peer: id(from),
                            file,
                            held: what,
                        },
                    );
                }
            }
            SchedulerSimEventKind::AskFor(file, chunk, class) => {
                let has = self.nodes[n].store.get(&file).is_some_and(|s| s.has(chunk));
                if self.is_silent(n) {
                } else if has && self.nodes[n].serve_delay > 0 {
                    let at = self.now + self.nodes[n].serve_delay;
                    self.push(
                        at,
                        n,
                        from,
                        e.conn,
                        SchedulerSimEventKind::DelayElapsed(file, chunk, class),
                    );
                } else if has {
                    self.queue(n, from, file, chunk, class);
                } else {
                    self.push(
                        late,
                        from,
                        n,
                        e.conn,
                        SchedulerSimEventKind::Refused(file, chunk),
                    );
                }
            }
            SchedulerSimEventKind::DelayElapsed(file, chunk, class) => {
                self.queue(n, from, file, chunk, class);
            }
            SchedulerSimEventKind::Cancel(file, chunk) => {
                if let Some(line) = self.nodes[n].queue.get_mut(&from) {
                    for q in line.values_mut() {
                        q.retain(|w| (w.0, w.1) != (file, chunk));
                    }
                }
                let is_it = |s: &SimUpload| (s.client, s.file, s.chunk) == (from, file, chunk);
                if self.nodes[n].sending.as_ref().is_some_and(is_it) {
                    // The pending `Quantum` event starts the next upload.
                    self.nodes[n].sending = None;
                }
            }
            SchedulerSimEventKind::Quantum => self.quantum(n),
            SchedulerSimEventKind::Bytes(len) => {
                let r = &mut self.nodes[n].stats.received;
                *r += u64::from(len);
                self.dispatch(n, SchedulerInput::Alive(id(from)));
            }
            SchedulerSimEventKind::Chunk(file, chunk, good, len) => {
                let r = &mut self.nodes[n].stats.received;
                *r += u64::from(len);
                self.arrive(n, from, file, chunk, good);
            }
            SchedulerSimEventKind::Refused(file, chunk) => {
                self.fail(n, from, file, chunk, ChunkFailure::Absent);
            }
            SchedulerSimEventKind::Cut => self.cut(n, from),
            SchedulerSimEventKind::Link => self.link(n, from),
            SchedulerSimEventKind::Crash => {
                if self.nodes[n].alive {
                    self.crash(n);
                }
            }
            SchedulerSimEventKind::Start => {
                if !self.nodes[n].alive {
                    self.start(n);
                }
            }
            SchedulerSimEventKind::Need(reader, file, first, end, ahead) => {
                if self.nodes[n].alive && self.nodes[n].wants.contains(&file) {
                    self.nodes[n]
                        .readers
                        .insert(reader, (self.now, file, first));
                    assert!(self.nodes[n].readers.len() < READERS_MAX);
                    let chunks = first..end;
                    let ahead = end..end + ahead;
                    let deadline = self.now / 1000 + 30_000;
                    self.dispatch(
                        n,
                        SchedulerInput::Need {
                            reader,
                            file,
                            chunks,
                            ahead,
                            deadline,
                        },
                    );
                }
            }
        }
    }

    fn is_silent(&self, n: usize) -> bool {
        matches!(self.nodes[n].behavior, UploadBehavior::Silent(since) if since <= self.now)
    }

    fn fail(&mut self, n: usize, from: usize, file: DownloadId, chunk: u32, why: ChunkFailure) {
        if let Some(of) = self.nodes[n].asked.get_mut(&(file, chunk)) {
            of.remove(&from);
        }
        let peer = id(from);
        self.dispatch(
            n,
            SchedulerInput::Ended(ChunkTask { peer, file, chunk }, Err(why)),
        );
    }

    fn arrive(&mut self, n: usize, from: usize, file: DownloadId, chunk: u32, good: bool) {
        let fails = self.nodes[n].disk_fails;
        if !good {
            self.nodes[n].stats.lies += 1;
            self.fail(n, from, file, chunk, ChunkFailure::Corrupt);
            return;
        }
        if fails > 0 && self.rng.one_in(fails) {
            self.nodes[n].stats.disk_faults += 1;
            self.fail(n, from, file, chunk, ChunkFailure::Disk);
            return;
        }

        let len = u64::from(self.files[&file][chunk as usize]);
        let count = u32::try_from(self.files[&file].len()).unwrap();
        let node = &mut self.nodes[n];
        let here = node
            .store
            .entry(file)
            .or_insert_with(|| ChunkSet::none(count));
        if !here.insert(chunk) {
            node.stats.twice += len;
        }
        if let Some(of) = node.asked.get_mut(&(file, chunk)) {
            of.remove(&from);
        }
        self.dispatch(
            n,
            SchedulerInput::Ended(
                ChunkTask {
                    peer: id(from),
                    file,
                    chunk,
                },
                Ok(u32::try_from(len).unwrap()),
            ),
        );
    }

    /// Opens a file for readers only, without a background download.
    pub(super) fn reads_only(&mut self, n: usize, file: DownloadId) {
        let lens = self.files[&file].clone();
        let missing = ChunkSet::all(u32::try_from(lens.len()).unwrap());
        self.nodes[n].wants.insert(file);
        let keep = false;
        self.dispatch(
            n,
            SchedulerInput::Open {
                file,
                lens,
                missing,
                keep,
            },
        );
    }

    /// Returns whether every running node has its wanted files.
    pub(super) fn is_quiet(&self) -> bool {
        self.nodes.iter().filter(|n| n.alive).all(|n| {
            let has = |f: &DownloadId| n.store.get(f).is_some_and(ChunkSet::is_all);
            n.wants.iter().all(has)
        })
    }

    /// Runs until the downloads complete or until time `until`. Returns whether the downloads
    /// completed.
    pub(super) fn run(&mut self, until: u64) -> bool {
        while let Some(Reverse(e)) = self.events.pop() {
            if e.at > until {
                self.events.push(Reverse(e));
                break;
            }
            self.now = e.at;
            self.steps += 1;
            for n in [e.at, e.order, e.to as u64, e.from as u64] {
                self.trace.update(&n.to_le_bytes());
            }
            let may_end = matches!(
                e.kind,
                SchedulerSimEventKind::Chunk(..)
                    | SchedulerSimEventKind::Cut
                    | SchedulerSimEventKind::Crash
                    | SchedulerSimEventKind::Start
            );
            let is_planned = |e: &Reverse<SchedulerSimEvent>| {
                matches!(
                    e.0.kind,
                    SchedulerSimEventKind::Cut
                        | SchedulerSimEventKind::Link
                        | SchedulerSimEventKind::Crash
                        | SchedulerSimEventKind::Start
                        | SchedulerSimEventKind::Need(..)
                )
            };
            self.handle_event(e);
            if may_end && self.is_quiet() && !self.events.iter().any(is_planned) {
                return true;
            }
        }
        self.is_quiet()
    }

    pub(super) fn has_all(&self, n: usize, file: DownloadId) -> bool {
        self.nodes[n].store.get(&file).is_some_and(ChunkSet::is_all)
    }
}
