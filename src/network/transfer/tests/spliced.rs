//! Tests for the traffic caused by small changes to a large file.

use testkit::noise;

use super::*;

const LEN: usize = 16 << 20;

/// Node `a` has the old and the new version. Node `b` has the old version and the new manifest.
struct DeltaFixture {
    a: TransferTestNode,
    b: TransferTestNode,
    old: ChunkedFile,
    new: ChunkedFile,
    bytes: Vec<u8>,
    heads: (Oid, Oid),
}

async fn setup(
    manner: ServerBehavior,
    change: impl Fn(&mut Vec<u8>, &ChunkedFile),
) -> DeltaFixture {
    let b = TransferTestNode::found("b").await;
    let a = TransferTestNode::join("a", &b, manner).await;
    let mut bytes = noise(21, LEN);
    let old = chunked_file_of(a.dir.path(), &bytes);
    let was = b.add_manifest(&old);
    a.add_chunks(&bytes, &old, |_| true);
    b.add_chunks(&bytes, &old, |_| true);
    change(&mut bytes, &old);
    let new = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &new, |_| true);
    let heads = (was, b.add_manifest(&new));
    for n in [&a, &b] {
        n.add_manifest(&old);
        n.add_manifest(&new);
    }
    a.wait_connected(&b).await;
    DeltaFixture {
        a,
        b,
        old,
        new,
        bytes,
        heads,
    }
}

impl DeltaFixture {
    /// Downloads the new version and returns the number of bytes sent by `a`.
    async fn download_cost(&self) -> u64 {
        let before = self.a.peers.sent(self.b.id());
        self.b.keep_over(self.heads.1, Some(self.heads.0)).await;
        until("all of it", || self.b.container(&self.new).is_some()).await;
        assert!(self.b.container(&self.new) == Some(self.bytes.clone()));
        until("the end", || self.b.transfers.status().files == 0).await;
        let came = self.b.transfers.status().bytes_done;
        let sent = self.a.peers.sent(self.b.id()) - before;
        let pieces = self.b.missing_chunks(&self.new);
        assert_eq!(pieces, 0);
        assert!(came <= sent, "{came} came of {sent}");
        sent
    }

    /// Returns the total size of the chunks unique to the new version.
    fn changed(&self) -> u64 {
        let old: BTreeSet<ChunkId> = self.old.chunks.iter().map(|p| p.id).collect();
        let new = self.new.chunks.iter().filter(|p| !old.contains(&p.id));
        new.map(|p| u64::from(p.len)).sum()
    }
}

/// Returns the offset of the middle of chunk `n`.
fn middle(chunked_file: &ChunkedFile, n: usize) -> usize {
    let before = chunked_file.chunks[..n].iter().map(|p| p.len as usize);
    before.sum::<usize>() + chunked_file.chunks[n].len as usize / 2
}

fn overwrite(bytes: &mut [u8], at: usize, seed: u64) {
    bytes[at..at + 4096].copy_from_slice(&noise(seed, 4096));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_change_sends_few_bytes() {
    let t = setup(ServerBehavior::Honest, |bytes, old| {
        overwrite(bytes, middle(old, 20), 1);
    });
    let t = t.await;
    assert!(t.changed() > 64 << 10);
    let sent = t.download_cost().await;
    eprintln!("{sent} bytes sent for 4 KiB of {LEN}");
    assert!(sent < 64 << 10, "{sent}");
    assert!(t.b.transfers.status().bytes_done < 5000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scattered_changes_send_few_bytes() {
    let t = setup(ServerBehavior::Honest, |bytes, old| {
        let at = |n: usize| {
            old.chunks[..n]
                .iter()
                .map(|p| p.len as usize)
                .sum::<usize>()
        };
        // Two changes within a chunk, a change across a boundary, an insertion, a deletion, and
        // changes at the ends.
        overwrite(bytes, at(10) + 2000, 1);
        overwrite(bytes, at(11) - 8000, 2);
        overwrite(bytes, at(20) - 2048, 3);
        overwrite(bytes, 0, 4);
        bytes.drain(at(45)..at(45) + 300);
        bytes.splice(at(30) + 5..at(30) + 5, noise(5, 4096));
        bytes.extend(noise(6, 4096));
    });
    let t = t.await;
    assert!(t.changed() > 1 << 20);
    let sent = t.download_cost().await;
    eprintln!(
        "{sent} bytes sent for 6 changes, in pieces of {}",
        t.changed()
    );
    assert!(sent < 64 << 10, "{sent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_of_a_retained_file_use_deltas() {
    let t = setup(ServerBehavior::Honest, |bytes, old| {
        overwrite(bytes, middle(old, 9), 1);
    });
    let t = t.await;
    let before = t.a.peers.sent(t.b.id());
    t.b.keep_over(t.heads.1, Some(t.heads.0)).await;
    let at = middle(&t.old, 9) as u64;
    t.b.fetch(t.heads.1, at..at + 4096, DEADLINE).await.unwrap();
    let sent = t.a.peers.sent(t.b.id()) - before;
    assert!(sent < 64 << 10, "{sent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delta_base_skips_an_unavailable_version() {
    let t = setup(ServerBehavior::Honest, |bytes, old| {
        overwrite(bytes, middle(old, 9), 1);
    });
    let t = t.await;
    // No node has the intermediate version.
    let mut between = noise(21, LEN);
    overwrite(&mut between, middle(&t.old, 9), 7);
    let between = chunked_file_of(t.a.dir.path(), &between);
    let lost = t.b.add_manifest(&between);
    let before = t.a.peers.sent(t.b.id());
    t.b.keep_over(lost, Some(t.heads.0)).await;
    t.b.keep_over(t.heads.1, Some(lost)).await;
    until("all of it", || t.b.container(&t.new).is_some()).await;
    let sent = t.a.peers.sent(t.b.id()) - before;
    assert!(sent < 64 << 10, "{sent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_without_the_base_sends_the_whole_chunk() {
    let t = setup(ServerBehavior::Honest, |bytes, old| {
        overwrite(bytes, middle(old, 20), 1);
    });
    let t = t.await;
    let new: BTreeSet<ChunkId> = t.new.chunks.iter().map(|p| p.id).collect();
    let gone = t.old.chunks.iter().filter(|p| !new.contains(&p.id));
    let gone: Vec<ChunkId> = gone.map(|p| p.id).collect();
    t.a.storage.chunks.remove(&gone).unwrap();
    let sent = t.download_cost().await;
    assert!(sent > t.changed(), "{sent}");
    assert_eq!(t.b.transfers.status().bytes_done, t.changed());
    assert_eq!(t.a.asked.load(Ordering::Relaxed), 1, "in one round trip");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_is_refetched_when_the_base_disappears() {
    let t = setup(ServerBehavior::Slow, |bytes, old| {
        overwrite(bytes, middle(old, 20), 1);
    });
    let t = t.await;
    let gone = async {
        until("a question", || t.a.asked.load(Ordering::Relaxed) == 1).await;
        let new: BTreeSet<ChunkId> = t.new.chunks.iter().map(|p| p.id).collect();
        let gone = t.old.chunks.iter().filter(|p| !new.contains(&p.id));
        let gone: Vec<ChunkId> = gone.map(|p| p.id).collect();
        assert_eq!(t.b.storage.chunks.remove(&gone).unwrap(), 1);
    };
    let (_sent, ()) = futures::join!(t.download_cost(), gone);
    assert_eq!(t.a.asked.load(Ordering::Relaxed), 2);
    let useless_delta = t.b.transfers.status().bytes_done - t.changed();
    assert!((1..10_000).contains(&useless_delta), "{useless_delta}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_delta_is_refetched_from_another_peer() {
    let t = setup(ServerBehavior::CorruptsDeltas, |bytes, old| {
        overwrite(bytes, middle(old, 20), 1);
    });
    let t = t.await;
    t.b.keep_over(t.heads.1, Some(t.heads.0)).await;
    until("a question", || t.a.asked.load(Ordering::Relaxed) == 1).await;
    // The peer is suspended and the corrupt chunk is not stored.
    until("said", || {
        let stuck = t.b.transfers.status().stuck;
        stuck.iter().any(|s| s.contains("do not answer"))
    })
    .await;
    assert_eq!(t.b.missing_chunks(&t.new), 1);
    let c = TransferTestNode::join("c", &t.b, ServerBehavior::Honest).await;
    c.add_chunks(&t.bytes, &t.new, |_| true);
    c.add_manifest(&t.new);
    until("all of it", || t.b.container(&t.new).is_some()).await;
    assert!(t.b.container(&t.new) == Some(t.bytes.clone()));
    assert_eq!(t.a.asked.load(Ordering::Relaxed), 1);
}
