//! Tests of uploads before the commit.

use cellfs_storage::chunk::manifest::PositionedChunk;

use super::*;
use crate::request::assert_request_bytes;
use crate::transfer::early::{EarlyChunks, send};

async fn connect_pair() -> (TransferTestNode, TransferTestNode) {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    a.wait_connected(&b).await;
    (a, b)
}

async fn upload(from: &TransferTestNode, bytes: &[u8]) {
    upload_after(from, bytes, || {}).await;
}

/// Calls `meanwhile` once the upload has begun, and before it has any chunk.
async fn upload_after(from: &TransferTestNode, bytes: &[u8], meanwhile: impl FnOnce()) {
    let path = from.dir.path().join("written");
    let mut at = 0;
    std::fs::write(&path, bytes).unwrap();
    let chunks = (0..).zip(chunked_file_of(from.dir.path(), bytes).chunks);
    let place = |(index, chunk): (u32, cellfs_storage::chunk::ChunkRef)| {
        let end = at + u64::from(chunk.len);
        let at = std::mem::replace(&mut at, end);
        PositionedChunk { index, at, chunk }
    };
    let (steps, hashed) = mpsc::channel(1);
    let file = Arc::new(File::open(path).unwrap());
    let transfers = from.transfers.clone();
    let mut uploading = std::pin::pin!(transfers.upload_early(volume(), file, hashed));
    assert!(futures::poll!(&mut uploading).is_pending());
    meanwhile();
    steps.try_send(chunks.map(place).collect()).unwrap();
    drop(steps);
    uploading.await;
}

fn count_nameless_files(node: &TransferTestNode) -> usize {
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    let open = open.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    let containers = node.dir.path().join("chunks/containers");
    open.filter(|path| path.starts_with(&containers)).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_download_brings_only_what_the_upload_has_not() {
    let (a, b) = connect_pair().await;
    let mut bytes = noise(1, 12 << 20);
    let mut written = bytes[..8 << 20].to_vec();
    // The writer fills in a header at last.
    written[..6].fill(0);
    bytes[..6].copy_from_slice(b"header");
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    let head = b.add_manifest(&chunked_file);
    a.add_manifest(&chunked_file);
    upload(&a, &written).await;
    assert_eq!(b.missing_chunks(&chunked_file), chunked_file.chunks.len());
    b.keep(head).await;
    let rest = chunked_file.chunks.len() - 15;
    until("the early chunks", || {
        b.missing_chunks(&chunked_file) < rest
    })
    .await;
    a.add_chunks(&bytes, &chunked_file, |_| true);
    until("all of it", || b.container(&chunked_file).is_some()).await;
    assert!(b.container(&chunked_file) == Some(bytes));
    assert!(a.asked.load(Ordering::Relaxed) < rest as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn content_without_a_commit_disappears() {
    let (a, b) = connect_pair().await;
    upload(&a, &noise(2, 1 << 20)).await;
    assert_eq!(
        b.transfers.shared.received_bytes.load(Ordering::Relaxed),
        1 << 20
    );
    until("the deletion", || count_nameless_files(&b) == 0).await;
    assert_eq!(b.storage.chunks.stats().chunks, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_stored_content_is_not_uploaded() {
    let (a, b) = connect_pair().await;
    let bytes = noise(3, 4 << 20);
    a.add_chunks(&bytes, &chunked_file_of(a.dir.path(), &bytes), |n| n == 5);
    upload(&a, &bytes).await;
    assert_eq!(b.transfers.shared.received_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_ends_the_upload() {
    let (a, b) = connect_pair().await;
    let bytes = noise(4, 1 << 20);
    upload_after(&a, &bytes, || a.transfers.note_commit()).await;
    assert_eq!(b.transfers.shared.received_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_requests_are_refused() {
    let (a, b) = connect_pair().await;
    let ask = async |name: &str, upload, at, chunks: &[([u8; 32], u32)], bytes: &[u8]| {
        let volume = name.parse().unwrap();
        let chunks = chunks.to_vec();
        let request = EarlyChunks {
            volume,
            upload,
            at,
            chunks,
        };
        send(&a.peers, b.id(), &request, bytes).await.ok()
    };
    let right = [(ChunkId::of(b"abc").0, 3)];
    assert_eq!(ask("other", 1, 0, &[], b"").await, Some(false));
    assert_eq!(ask("cell", 1, 0, &right, b"abc").await, Some(false));
    assert_eq!(ask("cell", 1, 0, &[], b"").await, Some(true));
    assert_eq!(ask("cell", 1, 0, &right, b"abd").await, Some(false));
    assert_eq!(ask("cell", 1, 0, &right, b"ab").await, None);
    assert_eq!(ask("cell", 1, u64::MAX, &right, b"abc").await, None);
    assert_eq!(ask("cell", 1, 0, &[([0; 32], u32::MAX)], b"").await, None);
    b.transfers.discard_early_files(&volume());
    assert_eq!(ask("cell", 1, 0, &right, b"abc").await, Some(false));
    until("the deletion", || count_nameless_files(&b) == 0).await;
}

#[test]
fn the_request_keeps_its_bytes() {
    let request = EarlyChunks {
        volume: volume(),
        upload: 1,
        at: 2,
        chunks: vec![([7; 32], 300)],
    };
    assert_request_bytes(
        &request,
        &[b"\x25\x04cell\x01\x02\x01", &[7; 32], b"\xac\x02"],
    );
}
