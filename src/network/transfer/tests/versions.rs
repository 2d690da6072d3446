//! Tests with successive versions of a file.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;

use testkit::noise;

use super::*;

/// Returns the disk usage of a directory.
fn disk_usage(dir: &Path) -> u64 {
    let all = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    let each = all.map(|p| {
        if p.is_dir() {
            disk_usage(&p)
        } else {
            p.metadata().map_or(0, |m| m.blocks() * 512)
        }
    });
    each.sum()
}

/// Grows a file on `a` and downloads every version to `b`. Returns the manifests.
async fn grow_file(
    a: &TransferTestNode,
    b: &TransferTestNode,
    bytes: &[u8],
    from: usize,
    by: usize,
) -> Vec<(ChunkedFile, Oid)> {
    let mut all: Vec<(ChunkedFile, Oid)> = Vec::new();
    for len in (from..=bytes.len()).step_by(by) {
        let chunked_file = chunked_file_of(a.dir.path(), &bytes[..len]);
        a.add_chunks(&bytes[..len], &chunked_file, |_| true);
        a.add_manifest(&chunked_file);
        let head = b.add_manifest(&chunked_file);
        all.push((chunked_file, head));
    }

    // Chunking happens first: a pause between versions would turn the earlier one into a container.
    let mut previous = None;
    for (chunked_file, head) in &all {
        b.keep_over(*head, previous.replace(*head)).await;
        until("a version", || b.missing_chunks(chunked_file) == 0).await;
        until("its end", || b.transfers.status().files == 0).await;
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successive_versions_store_only_changes() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    a.wait_connected(&b).await;
    let bytes = noise(120, 20 << 20);
    let all = grow_file(&a, &b, &bytes, 8 << 20, 1 << 20).await;
    let first = &all[0].0;
    let last = &all[all.len() - 1].0;
    // Every version is complete and adds up to two unique chunks at the end.
    let most = (20 + 2 * all.len() as u64 + 8) << 20;
    let chunks = b.dir.path().join("chunks");
    let is = disk_usage(&chunks);
    assert!(is < most, "{is} bytes for {} versions", all.len());
    // After the delay, the last version becomes a container and replaces the first version's
    // container.
    until("it is ripe", || b.container(last).is_some()).await;
    assert!(b.container(last) == Some(bytes));
    until("the first goes", || b.container(first).is_none()).await;
    until("packs go", || disk_usage(&chunks) < most).await;
    for (chunked_file, _) in &all {
        assert_eq!(b.missing_chunks(chunked_file), 0);
    }
    let b = b.kill_and_start().await;
    assert!(all.iter().all(|(s, _)| b.missing_chunks(s) == 0));
    assert!(b.container(last).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_versions_share_downloaded_chunks() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    a.wait_connected(&b).await;
    let bytes = noise(122, 48 << 20);
    let mut all: Vec<(ChunkedFile, Oid)> = Vec::new();
    for mib in [24, 36, 48] {
        let chunked_file = chunked_file_of(a.dir.path(), &bytes[..mib << 20]);
        a.add_chunks(&bytes[..mib << 20], &chunked_file, |_| true);
        a.add_manifest(&chunked_file);
        let head = b.add_manifest(&chunked_file);
        all.push((chunked_file, head));
    }

    let mut over = None;
    for (_, head) in &all {
        b.keep_over(*head, over.replace(*head)).await;
    }
    let is_all_here = || all.iter().all(|(s, _)| b.missing_chunks(s) == 0);
    until("all of them", || {
        is_all_here() && b.transfers.status().files == 0
    })
    .await;
    let came = b.transfers.status().bytes_done;
    let chunks = all.iter().flat_map(|(file, _)| &file.chunks);
    let distinct: HashMap<_, _> = chunks.map(|chunk| (chunk.id, chunk.len)).collect();
    let most: u64 = distinct.into_values().map(u64::from).sum();
    assert!(came <= most, "{came} bytes came for {most}");
    until("it is ripe", || b.container(&all[2].0).is_some()).await;
    assert!(b.container(&all[2].0) == Some(bytes));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwanted_version_does_not_become_a_container() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    a.wait_connected(&b).await;
    let bytes = noise(121, 10 << 20);
    // A further link keeps the later versions from taking over the first container.
    let first = grow_file(&a, &b, &bytes[..8 << 20], 8 << 20, 1).await;
    let container = format!("chunks/containers/{}.data", first[0].0.sha256);
    std::fs::hard_link(b.dir.path().join(container), b.dir.path().join("link")).unwrap();
    let all = grow_file(&a, &b, &bytes, 8 << 20, 1 << 20).await;
    let (last, head) = &all[all.len() - 1];
    let t = b.transfers.clone();
    let head = *head;
    let work = move || t.unkeep(&volume(), vec![head]);
    tokio::task::spawn_blocking(work).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(b.container(last).is_none());
    assert_eq!(b.missing_chunks(last), 0, "what is here stays");
}
