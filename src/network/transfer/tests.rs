//! Transfer tests with several nodes in a process, connected over loopback.
//!
//! The only timing assertions are generous deadlines.

mod early_uploads;
mod faults;
mod forged;
#[cfg(feature = "benchmarks")]
mod measure;
mod reading;
mod spliced;
mod tiny_files;
mod versions;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::ManifestNodeKind;
use cellfs_storage::chunk::{ChunkedFile, cut};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind};
use cellfs_storage::splice;
use tempfile::TempDir;
use testkit::noise;
use tokio::io::AsyncWriteExt;

use super::*;
use crate::peers::{CellMembership, PeerConfig};
use crate::request::{RequestKind, RequestStreams, RequestTable};
use crate::test_kit::loopback_config as config;
use crate::transfer::wire::{ChunkRequest, DeltaHeader, GIVEN, SPLICED};

const DEADLINE: Duration = Duration::from_secs(180);
const HOUR: Duration = Duration::from_secs(3600);

fn volume() -> VolumeName {
    "cell".parse().unwrap()
}

/// The chunk store and git objects of a test volume.
struct TestStorage {
    chunks: Arc<ChunkStore>,
    objects: Arc<MemoryStore>,
    /// The files of each call of `on_complete`.
    completed: Mutex<Vec<Vec<Oid>>>,
}

impl TransferStorage for TestStorage {
    fn chunks(&self, name: &VolumeName) -> Option<Arc<ChunkStore>> {
        (*name == volume()).then(|| self.chunks.clone())
    }

    fn objects(&self, name: &VolumeName) -> Option<Arc<dyn ObjectStore>> {
        let objects: Arc<dyn ObjectStore> = self.objects.clone();
        (*name == volume()).then_some(objects)
    }

    fn on_complete(&self, _: &VolumeName, heads: &[Oid]) {
        self.completed.lock().unwrap().push(heads.to_vec());
    }

    fn unless_container_is_open(&self, _: &VolumeName, _: &Sha256, work: &mut dyn FnMut()) {
        work();
    }

    fn claim_room(&self, _: RoomUse, _: u64) -> bool {
        true
    }

    fn is_cached(&self, _: &VolumeName, _: &Oid) -> bool {
        false
    }

    fn on_superseded(&self, _: &VolumeName, old: &Oid, _: &Oid) {
        let list = self.objects.get(old, ObjectKind::Blob).unwrap();
        let _may_be_none = self
            .chunks
            .evict(&manifest::parse_head(&list).unwrap().sha256, &mut |_| true);
    }
}

/// How a node answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServerBehavior {
    Honest,
    /// Sends wrong bytes of the right length.
    Lies,
    /// Starts sending wrong bytes after some correct chunks.
    LiesLater,
    /// Accepts chunk requests and never responds.
    Silent,
    /// Sends corrupt deltas.
    CorruptsDeltas,
    /// Sends chunks after half a second.
    Slow,
    /// Sends [`TRICKLE_BYTES`] of what the requester lacks, in small steps, and breaks off.
    Trickles,
}

const TRICKLE_BYTES: usize = 20_000;

/// Number of correct chunks sent by `LiesLater`.
const LIES_AFTER: u64 = 8;

struct TestChunkServer {
    transfers: TransferService,
    storage: Arc<TestStorage>,
    behavior: ServerBehavior,
    /// Number of chunk requests received.
    asked: Arc<AtomicU64>,
}

/// Asks for an endless stream, to measure throughput.
#[derive(serde::Serialize, serde::Deserialize)]
struct EndlessRequest;

impl crate::request::PeerRequest for EndlessRequest {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::Segment;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = DEADLINE;
}

impl TestChunkServer {
    fn table(self: &Arc<Self>) -> RequestTable {
        let mut table = RequestTable::default();
        table.serve_streams(&self.transfers.shared, upload::serve_availability);
        table.serve_streams(self, Self::serve_chunk);
        table.serve_streams(self, Self::send_endlessly);
        self.transfers
            .serve_early_uploads(&mut table, Box::new(|name| *name == volume()));
        table
    }

    async fn send_endlessly(
        self: Arc<Self>,
        _: NodeId,
        _: EndlessRequest,
        mut streams: RequestStreams,
    ) -> std::io::Result<()> {
        loop {
            streams.to.write_all(&[7; 256 << 10]).await?;
        }
    }

    async fn serve_chunk(
        self: Arc<Self>,
        peer: NodeId,
        ask: ChunkRequest,
        mut streams: RequestStreams,
    ) -> std::io::Result<()> {
        let reply = &mut streams.to;
        let before = self.asked.fetch_add(1, Ordering::Relaxed);
        match self.behavior {
            ServerBehavior::Honest => {}
            ServerBehavior::LiesLater if before < LIES_AFTER => {}
            ServerBehavior::Slow => tokio::time::sleep(Duration::from_millis(500)).await,
            ServerBehavior::CorruptsDeltas => {
                let piece = self.storage.chunks.read(&ask.chunk()).unwrap().unwrap();
                let like = ask.bases()[0];
                let like = self.storage.chunks.read(&like).unwrap().unwrap();
                let mut splice = splice::encode(&like, &piece, piece.len()).unwrap();
                // Corrupt a literal byte.
                splice[12 + 100] ^= 1;
                let len = u32::try_from(splice.len()).unwrap();
                let head = DeltaHeader { used: 1, len }.encode();
                let answer = [&[SPLICED], &head[..], &splice].concat();
                let _ = reply.write_all(&answer).await;
                reply.finish();
                return Ok(());
            }
            ServerBehavior::Lies | ServerBehavior::LiesLater => {
                let bytes = self.storage.chunks.read(&ask.chunk()).unwrap().unwrap();
                let turned: Vec<u8> = bytes.iter().map(|b| !b).collect();
                let _ = reply.write_all(&[GIVEN]).await;
                let _ = reply.write_all(&turned).await;
                reply.finish();
                return Ok(());
            }
            ServerBehavior::Trickles => {
                let bytes = self.storage.chunks.read(&ask.chunk()).unwrap().unwrap();
                let rest = &bytes[ask.offset as usize..];
                let _ = reply.write_all(&[GIVEN]).await;
                for step in rest[..rest.len().min(TRICKLE_BYTES)].chunks(1000) {
                    let _ = reply.write_all(step).await;
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                reply.finish();
                return Ok(());
            }
            ServerBehavior::Silent => {
                tokio::time::sleep(HOUR).await;
                return Ok(());
            }
        }
        let shared = self.transfers.shared.clone();
        upload::serve_chunk(shared, peer, ask, streams).await
    }
}

struct TransferTestNode {
    dir: TempDir,
    config: PeerConfig,
    storage: Arc<TestStorage>,
    peers: Arc<PeerNetwork>,
    transfers: TransferService,
    stop: CancellationToken,
    running: tokio::task::JoinHandle<()>,
    has_tcp: bool,
    asked: Arc<AtomicU64>,
    server: Arc<TestChunkServer>,
}

impl TransferTestNode {
    async fn found(name: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let config = config(&dir, name);
        let cell = CellMembership::found(&config.key, dir.path(), name).unwrap();
        Self::start(dir, config, cell, Arc::default(), ServerBehavior::Honest).await
    }

    async fn join(name: &str, to: &Self, behavior: ServerBehavior) -> Self {
        let dir = TempDir::new().unwrap();
        let config = config(&dir, name);
        let ticket = to.peers.invite(1, HOUR).await.unwrap().to_string();
        let cell = CellMembership::join_with_ticket(&config, &ticket)
            .await
            .unwrap();
        Self::start(dir, config, cell, Arc::default(), behavior).await
    }

    async fn start(
        dir: TempDir,
        config: PeerConfig,
        cell: CellMembership,
        objects: Arc<MemoryStore>,
        behavior: ServerBehavior,
    ) -> Self {
        let chunks = Arc::new(ChunkStore::open(&dir.path().join("chunks")).unwrap());
        let storage = Arc::new(TestStorage {
            chunks,
            objects,
            completed: Mutex::default(),
        });
        let transfers = TransferService::new(storage.clone());
        let asked = Arc::new(AtomicU64::new(0));
        let server = Arc::new(TestChunkServer {
            transfers: transfers.clone(),
            storage: storage.clone(),
            behavior,
            asked: asked.clone(),
        });
        let (peers, mut events) =
            PeerNetwork::start(config.clone(), cell, Arc::new(server.table()))
                .await
                .unwrap();
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        // If the TCP port is taken, transfers fall back to QUIC.
        let has_tcp = peers.open_tcp().await;
        let stop = CancellationToken::new();
        let running = tokio::spawn(transfers.clone().run(peers.clone(), stop.clone()));
        Self {
            dir,
            config,
            storage,
            peers,
            transfers,
            stop,
            running,
            has_tcp,
            asked,
            server,
        }
    }

    /// Restarts without flushing, as after `kill -9`, and reopens the store from disk.
    async fn kill_and_start(self) -> Self {
        self.running.abort();
        self.end_and_start().await
    }

    /// Restarts after a clean shutdown.
    async fn stop_and_start(self) -> Self {
        self.stop.cancel();
        self.end_and_start().await
    }

    /// Restarts until the node's port number is free for TCP too.
    async fn with_tcp(mut self) -> Self {
        while !self.has_tcp {
            self = self.stop_and_start().await;
        }
        self
    }

    async fn end_and_start(self) -> Self {
        let _ = self.running.await;
        self.peers.shutdown().await;
        let cell = CellMembership::load(&self.config.key, self.dir.path()).unwrap();
        let objects = self.storage.objects.clone();
        Self::start(self.dir, self.config, cell, objects, self.server.behavior).await
    }

    fn id(&self) -> NodeId {
        self.peers.node()
    }

    /// Stores a file's manifest.
    fn add_manifest(&self, chunked_file: &ChunkedFile) -> Oid {
        let mut put = |kind, bytes| {
            let kind = match kind {
                ManifestNodeKind::Blob => ObjectKind::Blob,
                ManifestNodeKind::Tree => ObjectKind::Tree,
            };
            self.storage.objects.put(kind, bytes)
        };
        manifest::write(chunked_file, &mut put).unwrap().head
    }

    /// Durably stores the selected chunks of a file.
    fn add_chunks(&self, bytes: &[u8], chunked_file: &ChunkedFile, which: impl Fn(usize) -> bool) {
        let mut at = 0;
        for (n, p) in chunked_file.chunks.iter().enumerate() {
            let end = at + p.len as usize;
            if which(n) {
                self.storage.chunks.put(&p.id, &bytes[at..end]).unwrap();
            }
            at = end;
        }
        self.storage.chunks.flush().unwrap();
    }

    fn missing_chunks(&self, chunked_file: &ChunkedFile) -> usize {
        self.storage
            .chunks
            .missing_chunks(&chunked_file.chunks, usize::MAX)
            .len()
    }

    /// Requests a background download, from a blocking thread.
    async fn keep(&self, head: Oid) {
        self.keep_over(head, None).await;
    }

    async fn keep_over(&self, head: Oid, over: Option<Oid>) {
        let t = self.transfers.clone();
        let work = move || t.keep(&volume(), vec![(head, over)]);
        tokio::task::spawn_blocking(work).await.unwrap();
    }

    async fn fetch(
        &self,
        head: Oid,
        range: Range<u64>,
        within: Duration,
    ) -> Result<(), TransferError> {
        let t = self.transfers.clone();
        let work = move || t.download_range(&volume(), head, range, within);
        tokio::task::spawn_blocking(work).await.unwrap()
    }

    /// Returns the content of the file's container, if complete.
    fn container(&self, chunked_file: &ChunkedFile) -> Option<Vec<u8>> {
        let found = self.storage.chunks.container(&chunked_file.sha256).unwrap();
        let file = found?.into_complete()?;
        let mut bytes = vec![0; usize::try_from(chunked_file.len).unwrap()];
        file.read_exact_at(&mut bytes, 0).unwrap();
        Some(bytes)
    }

    async fn wait_connected(&self, to: &Self) {
        let linked = |a: &Self, b: &Self| a.peers.connected().iter().any(|(n, _)| *n == b.id());
        until("a link", || linked(self, to) && linked(to, self)).await;
    }
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let met = tokio::time::timeout(DEADLINE, met).await;
    assert!(met.is_ok(), "not within the deadline: {what}");
}

fn chunked_file_of(dir: &Path, bytes: &[u8]) -> ChunkedFile {
    let path = dir.join("surveyed");
    std::fs::write(&path, bytes).unwrap();
    let chunked_file = cut::chunk_file(&File::open(&path).unwrap()).unwrap();
    std::fs::remove_file(path).unwrap();
    chunked_file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_downloads_from_several_partial_holders() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let c = TransferTestNode::join("c", &a, ServerBehavior::Honest).await;
    let bytes = noise(1, 20 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |n| n % 2 == 0);
    b.add_chunks(&bytes, &chunked_file, |n| n % 2 == 1);
    // The middle chunk is already in a local pack.
    c.add_chunks(&bytes, &chunked_file, |n| {
        n == chunked_file.chunks.len() / 2
    });
    for n in [&a, &b, &c] {
        n.add_manifest(&chunked_file);
    }

    let head = c.add_manifest(&chunked_file);
    c.keep(head).await;
    until("all of it", || c.container(&chunked_file).is_some()).await;
    assert!(c.container(&chunked_file) == Some(bytes));
    until("the end", || c.transfers.status().files == 0).await;
    let status = c.transfers.status();
    let from = |n: &TransferTestNode| {
        status
            .from
            .iter()
            .find(|f| f.0 == n.id())
            .map_or(0, |f| f.1)
    };
    assert!(from(&a) > 4 << 20 && from(&b) > 4 << 20, "{status:?}");
    let here: u64 = chunked_file.chunks[chunked_file.chunks.len() / 2]
        .len
        .into();
    assert_eq!(
        status.bytes_done,
        chunked_file.len - here,
        "each piece came once"
    );
    assert_eq!((status.waiting, status.bytes_left), (0, 0));
    // Requesting the file again causes no traffic.
    let asked = || [&a, &b].map(|n| n.asked.load(Ordering::Relaxed));
    let before = asked();
    c.keep(head).await;
    c.fetch(head, 0..chunked_file.len, DEADLINE).await.unwrap();
    assert_eq!(asked(), before);
    // The byte count includes peers that have disconnected. The coordinator goes to rest after its last flush.
    let is_flushed = || {
        let unflushed = lock(&c.transfers.shared.unflushed);
        unflushed.values().all(|chunks| chunks.since.is_none())
    };
    until("the flush", is_flushed).await;
    b.peers.shutdown().await;
    until("b has gone", || c.transfers.status().from.len() < 2).await;
    assert_eq!(c.transfers.status().bytes_done, chunked_file.len - here);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_fetch_and_keep_download_the_whole_file() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    for n in 0..6 {
        let bytes = noise(100 + n, 3 << 20);
        let chunked_file = chunked_file_of(a.dir.path(), &bytes);
        a.add_chunks(&bytes, &chunked_file, |_| true);
        a.add_manifest(&chunked_file);
        let head = b.add_manifest(&chunked_file);
        let (read, ()) = tokio::join!(b.fetch(head, 0..10, DEADLINE), b.keep(head));
        read.unwrap();
        until("all of it", || b.container(&chunked_file).is_some()).await;
        until("the end", || b.transfers.status().files == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_waits_only_for_its_range() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let bytes = noise(2, 24 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    let range = (9 << 20)..(9 << 20) + 100_000;
    b.fetch(head, range.clone(), DEADLINE).await.unwrap();
    let read = {
        let place = manifest::chunk_at(
            &manifest::parse_head(&b.storage.objects.get(&head, ObjectKind::Blob).unwrap())
                .unwrap(),
            range.start,
            &mut |id: &Oid, kind| {
                let kind = match kind {
                    ManifestNodeKind::Blob => ObjectKind::Blob,
                    ManifestNodeKind::Tree => ObjectKind::Tree,
                };
                b.storage.objects.get(id, kind)
            },
        );
        place.unwrap().unwrap()
    };
    let here = b.storage.chunks.read(&read.chunk.id).unwrap().unwrap();
    let at = usize::try_from(read.at).unwrap();
    assert!(bytes[at..at + here.len()] == here);
    let lacks = b.missing_chunks(&chunked_file);
    assert!(
        lacks > chunked_file.chunks.len() / 2,
        "{lacks} of {}",
        chunked_file.chunks.len()
    );
    // A sequential reader benefits from read-ahead.
    let mut at = 0;
    while at < chunked_file.len {
        b.fetch(head, at..at + (256 << 10), DEADLINE).await.unwrap();
        at += 256 << 10;
    }
    assert_eq!(b.missing_chunks(&chunked_file), 0);
    assert_eq!(b.transfers.status().waiting, 0);
    assert!(b.container(&chunked_file).is_none(), "it is not kept");
    // Ranges past the end and empty ranges succeed.
    b.fetch(head, chunked_file.len..chunked_file.len + 10, DEADLINE)
        .await
        .unwrap();
    b.fetch(head, 5..5, DEADLINE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_chunks_are_downloaded_once() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let part = noise(3, 3 << 20);
    let bytes = part.repeat(6);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    let distinct: BTreeSet<ChunkId> = chunked_file.chunks.iter().map(|p| p.id).collect();
    assert!(
        distinct.len() * 2 < chunked_file.chunks.len(),
        "nothing repeats"
    );
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    // The end of the file repeats earlier content.
    b.fetch(head, chunked_file.len - 10..chunked_file.len, DEADLINE)
        .await
        .unwrap();
    b.keep(head).await;
    until("all of it", || b.container(&chunked_file).is_some()).await;
    assert!(b.container(&chunked_file) == Some(bytes));
    assert_eq!(a.asked.load(Ordering::Relaxed), distinct.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_content_is_reported_and_fetched_later() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let bytes = noise(4, 5 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    a.wait_connected(&b).await;
    let unknown = Oid::from([9; 20]);
    let why = b.fetch(unknown, 0..1, DEADLINE).await.unwrap_err();
    assert!(why.to_string().contains("manifest"), "{why}");
    let short = Duration::from_secs(3);
    let why = b.fetch(head, 0..1, short).await.unwrap_err();
    assert!(
        why.to_string()
            .contains("no node that is connected has the content"),
        "{why}"
    );
    let comes = async {
        let said = || b.transfers.status().stuck;
        until("said", || said().iter().any(|s| s.contains("no node"))).await;
        a.add_chunks(&bytes, &chunked_file, |_| true);
    };
    let waits = b.fetch(head, 0..chunked_file.len, DEADLINE);
    let (done, ()) = futures::join!(waits, comes);
    done.unwrap();
    assert_eq!(b.missing_chunks(&chunked_file), 0);
}
