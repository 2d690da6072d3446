//! Downloads of many files of one chunk each.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tiny_files_are_completed_once_each_and_in_batches() {
    const FILES: usize = 400;
    let holder = TransferTestNode::found("a").await;
    let node = TransferTestNode::join("b", &holder, ServerBehavior::Honest).await;
    let mut heads = Vec::new();
    for seed in 0..FILES {
        let bytes = noise(seed as u64, 1000);
        let file = chunked_file_of(holder.dir.path(), &bytes);
        let chunks = &holder.storage.chunks;
        chunks.put(&file.chunks[0].id, &bytes).unwrap();
        holder.add_manifest(&file);
        heads.push(node.add_manifest(&file));
    }
    holder.storage.chunks.flush().unwrap();
    node.wait_connected(&holder).await;

    let transfers = node.transfers.clone();
    let wanted = heads.iter().map(|head| (*head, None)).collect();
    let keep = move || transfers.keep(&volume(), wanted);
    tokio::task::spawn_blocking(keep).await.unwrap();
    let batches = || node.storage.completed.lock().unwrap().clone();
    until("all files", || batches().concat().len() >= FILES).await;
    until("the end", || node.transfers.status().files == 0).await;

    let mut completed = batches().concat();
    completed.sort_unstable();
    heads.sort_unstable();
    assert_eq!(completed, heads);
    assert!(batches().len() <= FILES / 4, "{} batches", batches().len());
}
