//! Tests with files that claim the SHA-256 of a different file.

use testkit::noise;

use super::*;

/// Returns a manifest for `bytes` that claims the SHA-256 of `of`.
fn forged(dir: &Path, of: &ChunkedFile, bytes: &[u8]) -> ChunkedFile {
    ChunkedFile {
        sha256: of.sha256,
        ..chunked_file_of(dir, bytes)
    }
}

/// Downloads the genuine file onto a node holding the selected chunks of a forged file.
async fn download_over_forged(fill: impl Fn(usize) -> bool) {
    let a = TransferTestNode::found("a").await;
    let c = TransferTestNode::join("c", &a, ServerBehavior::Honest).await;
    let bytes = noise(90, 5 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let other = noise(91, 5 << 20);
    let lie = forged(a.dir.path(), &chunked_file, &other);
    c.add_manifest(&lie);
    let chunks = &c.storage.chunks;
    chunks.create_container(lie.sha256, &lie.chunks).unwrap();
    let mut at = 0;
    for (n, p) in lie.chunks.iter().enumerate() {
        let piece = &other[at..at + p.len as usize];
        if fill(n) {
            let index = u32::try_from(n).unwrap();
            chunks.fill(&lie.sha256, index, piece).unwrap();
        }
        at += piece.len();
    }
    chunks.flush().unwrap();
    let had = lie.chunks.len() - c.missing_chunks(&lie);
    a.wait_connected(&c).await;
    let head = c.add_manifest(&chunked_file);
    c.keep(head).await;
    until("all of it", || c.missing_chunks(&chunked_file) == 0).await;
    until("the end", || c.transfers.status().files == 0).await;
    let status = c.transfers.status();
    assert_eq!(status.bytes_done, chunked_file.len, "each piece came once");
    assert_eq!((status.waiting, status.bytes_left), (0, 0));
    // The verified file takes over the container name.
    assert!(c.container(&chunked_file) == Some(bytes));
    assert_eq!(
        lie.chunks.len() - c.missing_chunks(&lie),
        had,
        "what was here is"
    );
    let c = c.kill_and_start().await;
    assert_eq!(c.missing_chunks(&chunked_file), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn genuine_file_replaces_a_complete_forged_container() {
    download_over_forged(|_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn genuine_file_replaces_a_partial_forged_container() {
    download_over_forged(|n| n % 3 == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_file_does_not_replace_the_genuine_container() {
    let a = TransferTestNode::found("a").await;
    let c = TransferTestNode::join("c", &a, ServerBehavior::Honest).await;
    let bytes = noise(92, 5 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    let path = c.dir.path().join("true");
    std::fs::write(&path, &bytes).unwrap();
    c.storage.chunks.adopt(&path, &chunked_file, true).unwrap();
    let other = noise(93, 5 << 20);
    let lie = forged(a.dir.path(), &chunked_file, &other);
    a.add_chunks(&other, &lie, |_| true);
    a.add_manifest(&lie);
    a.wait_connected(&c).await;
    let head = c.add_manifest(&lie);
    c.keep(head).await;
    until("all of it", || c.missing_chunks(&lie) == 0).await;
    until("the end", || c.transfers.status().files == 0).await;
    assert_eq!(c.transfers.status().waiting, 0);
    assert!(c.container(&chunked_file) == Some(bytes));
    assert_eq!(c.missing_chunks(&chunked_file), 0);
}

/// The container is replaced while chunks are in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_go_to_packs_when_the_container_is_replaced() {
    let a = TransferTestNode::found("a").await;
    let c = TransferTestNode::join("c", &a, ServerBehavior::Slow).await;
    let d = TransferTestNode::join("d", &a, ServerBehavior::Honest).await;
    let bytes = noise(94, 5 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    c.add_chunks(&bytes, &chunked_file, |_| true);
    c.add_manifest(&chunked_file);
    c.wait_connected(&d).await;
    let head = d.add_manifest(&chunked_file);
    d.keep(head).await;
    let chunks = &d.storage.chunks;
    let begun = || chunks.container(&chunked_file.sha256).unwrap().is_some();
    until("it begins", begun).await;
    chunks.evict(&chunked_file.sha256, &mut |_| true).unwrap();
    let other = noise(95, 5 << 20);
    let lie = forged(a.dir.path(), &chunked_file, &other);
    let path = d.dir.path().join("false");
    std::fs::write(&path, &other).unwrap();
    chunks.adopt(&path, &lie, true).unwrap();
    until("all of it", || d.missing_chunks(&chunked_file) == 0).await;
    until("the end", || d.transfers.status().files == 0).await;
    let status = d.transfers.status();
    assert_eq!(status.bytes_done, chunked_file.len, "each piece came once");
    assert!(d.container(&chunked_file) == Some(bytes));
    assert_eq!(d.missing_chunks(&lie), 0);
}
