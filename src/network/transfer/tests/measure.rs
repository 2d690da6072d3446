//! Benchmarks of transfers over loopback. They assert nothing about speed.
//!
//! `cargo test --release -p cellfs-network --features benchmarks transfer::tests::measure -- --nocapture`

use testkit::noise;
use tokio::io::AsyncReadExt;

use super::*;
use crate::transfer::delta_bases::DeltaBases;
use crate::transfer::entry::read_head;

/// Measures throughput against two baselines: a file copy and plain TCP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_file_over_loopback() {
    let len = 256 << 20;
    let bytes = noise(7, len);
    let rate = |took: Duration| len as f64 / took.as_secs_f64() / 1e6;
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    let path = a.dir.path().join("file");
    std::fs::write(&path, &bytes).unwrap();
    a.storage.chunks.adopt(&path, &chunked_file, true).unwrap();
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    a.wait_connected(&b).await;
    let began = Instant::now();
    b.keep(head).await;
    until("all of it", || b.container(&chunked_file).is_some()).await;
    let took = began.elapsed();
    assert!(b.container(&chunked_file) == Some(bytes.clone()));
    let pieces = chunked_file.chunks.len();
    eprintln!("transfer{:7.0} MB/s, {pieces} pieces", rate(took));
    eprintln!("        asked {} times", a.asked.load(Ordering::Relaxed));
    // Baseline: copy and sync the file.
    let from = a.dir.path().join("from");
    let to = b.dir.path().join("to");
    std::fs::write(&from, &bytes).unwrap();
    let began = Instant::now();
    let mut out = File::create(&to).unwrap();
    std::io::copy(&mut File::open(&from).unwrap(), &mut out).unwrap();
    out.sync_all().unwrap();
    eprintln!("copy    {:7.0} MB/s, synced", rate(began.elapsed()));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let began = Instant::now();
    let gives = std::thread::spawn(move || {
        let (mut s, _) = listener.accept().unwrap();
        std::io::copy(&mut File::open(&from).unwrap(), &mut s).unwrap();
    });
    let mut out = File::create(&to).unwrap();
    std::io::copy(&mut std::net::TcpStream::connect(at).unwrap(), &mut out).unwrap();
    out.sync_all().unwrap();
    gives.join().unwrap();
    eprintln!("tcp     {:7.0} MB/s, synced", rate(began.elapsed()));
    // Baseline: a single QUIC stream, without disk access or hashing.
    let began = Instant::now();
    let mut streams = b.peers.open(a.id(), &EndlessRequest).await.unwrap();
    let mut step = vec![0; 256 << 10];
    let mut came = 0;
    while came < len {
        came += streams.from.read(&mut step).await.unwrap();
    }
    eprintln!(
        "stream  {:7.0} MB/s, memory to memory",
        rate(began.elapsed())
    );
}

/// Measures delta sizes for overwriting, inserting or deleting 4 KiB at random offsets of a 16 MiB
/// file.
#[test]
fn small_changes_anywhere() {
    let dir = TempDir::new().unwrap();
    let objects = MemoryStore::default();
    let list = |bytes: &[u8]| {
        let chunked_file = chunked_file_of(dir.path(), bytes);
        let mut put = |kind, bytes| {
            let kind = match kind {
                ManifestNodeKind::Blob => ObjectKind::Blob,
                ManifestNodeKind::Tree => ObjectKind::Tree,
            };
            objects.put(kind, bytes)
        };
        let head = manifest::write(&chunked_file, &mut put).unwrap().head;
        (chunked_file, read_head(&objects, &head).unwrap())
    };
    let parts = |bytes: &[u8], chunked_file: &ChunkedFile| -> BTreeMap<ChunkId, Vec<u8>> {
        let mut rest = bytes;
        let part = |p: &cellfs_storage::chunk::ChunkRef| {
            let (part, behind) = rest.split_at(p.len as usize);
            rest = behind;
            (p.id, part.to_vec())
        };
        chunked_file.chunks.iter().map(part).collect()
    };
    let old = noise(40, 16 << 20);
    let (was, from) = list(&old);
    let here = parts(&old, &was);
    for kind in ["overwritten", "put in", "taken out"] {
        let mut all = Vec::new();
        let mut pieces = 0;
        let mut whole = 0;
        for n in 0..200_u64 {
            let place = noise(50 + n, 8).try_into().map(u64::from_le_bytes).unwrap();
            let at = usize::try_from(place % ((16 << 20) - 5000)).unwrap();
            let mut new = old.clone();
            match kind {
                "overwritten" => new[at..at + 4096].copy_from_slice(&noise(n, 4096)),
                "put in" => drop(new.splice(at..at, noise(n, 4096))),
                _ => drop(new.drain(at..at + 4096)),
            }
            let (is, to) = list(&new);
            let likes = DeltaBases::find(&objects, &from, &to).unwrap();
            let mut sent = 0;
            let mut at = 0;
            let there = parts(&new, &is);
            for p in &is.chunks {
                let range = at..at + u64::from(p.len);
                at = range.end;
                if here.contains_key(&p.id) {
                    continue;
                }
                let like = likes.select(&range, |id| here.contains_key(id));
                let like: Vec<u8> = like.iter().flat_map(|l| here[&l.id].clone()).collect();
                let piece = &there[&p.id];
                let spliced = splice::encode(&like, piece, splice::bytes_max(piece.len()));
                whole += u32::from(spliced.is_none());
                sent += spliced.map_or(piece.len(), |s| s.len());
                pieces += 1;
            }
            all.push(sent);
        }
        all.sort_unstable();
        let mean = all.iter().sum::<usize>() / all.len();
        let max = all[all.len() - 1];
        let count = all.len();
        eprintln!(
            "{count} times 4 KiB {kind}: {pieces} pieces, {whole} whole; {mean} bytes in the mean, {max} at most"
        );
    }
}
