//! Read-ahead tests.

use testkit::noise;

use super::*;

/// Waits until the read-ahead has finished.
async fn wait_idle(n: &TransferTestNode, chunked_file: &ChunkedFile) {
    let mut lacks = usize::MAX;
    loop {
        let now = n.missing_chunks(chunked_file);
        if now == lacks {
            return;
        }
        lacks = now;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_ahead_grows_for_sequential_reads() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let bytes = noise(130, 48 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    // Like a mount, fetch only the missing chunks.
    let mut stops = 0;
    let mut at = 0;
    for piece in &chunked_file.chunks {
        let end = at + u64::from(piece.len);
        if !b.storage.chunks.has(&piece.id) {
            b.fetch(head, at..end, DEADLINE).await.unwrap();
            let arrived = || (chunked_file.chunks.len() - b.missing_chunks(&chunked_file)) as u64;
            until("every requested chunk", || {
                arrived() >= a.asked.load(Ordering::Relaxed)
            })
            .await;
            wait_idle(&b, &chunked_file).await;
            stops += 1;
        }
        at = end;
    }
    assert!(stops <= 8, "{stops} times it waited");
    // Random reads trigger little read-ahead.
    let other = noise(131, 48 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &other);
    a.add_chunks(&other, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    for at in [30_u64 << 20, 3 << 20, 40 << 20, 12 << 20] {
        b.fetch(head, at..at + 10, DEADLINE).await.unwrap();
        wait_idle(&b, &chunked_file).await;
    }
    let lacks = b.missing_chunks(&chunked_file);
    let all = chunked_file.chunks.len();
    assert!(lacks > all / 2, "{lacks} of {all} lack");
}
