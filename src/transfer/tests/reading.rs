//! Read-ahead tests.

use super::*;

/// Waits until the read-ahead has finished.
async fn wait_idle(n: &TransferTestNode, survey: &ChunkedFile) {
    let mut lacks = usize::MAX;
    loop {
        let now = n.missing_chunks(survey);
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
    let survey = survey_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &survey, |_| true);
    a.add_manifest(&survey);
    let head = b.add_manifest(&survey);
    // Like a mount, fetch only the missing chunks.
    let (mut stops, mut at) = (0, 0);
    for piece in &survey.chunks {
        let end = at + u64::from(piece.len);
        if !b.storage.chunks.has(&piece.id) {
            b.fetch(head, at..end, DEADLINE).await.unwrap();
            let arrived = || (survey.chunks.len() - b.missing_chunks(&survey)) as u64;
            until("every requested chunk", || {
                arrived() >= a.asked.load(Ordering::Relaxed)
            })
            .await;
            wait_idle(&b, &survey).await;
            stops += 1;
        }
        at = end;
    }
    assert!(stops <= 8, "{stops} times it waited");
    // Random reads trigger little read-ahead.
    let other = noise(131, 48 << 20);
    let survey = survey_of(a.dir.path(), &other);
    a.add_chunks(&other, &survey, |_| true);
    a.add_manifest(&survey);
    let head = b.add_manifest(&survey);
    for at in [30_u64 << 20, 3 << 20, 40 << 20, 12 << 20] {
        b.fetch(head, at..at + 10, DEADLINE).await.unwrap();
        wait_idle(&b, &survey).await;
    }
    let lacks = b.missing_chunks(&survey);
    let all = survey.chunks.len();
    assert!(lacks > all / 2, "{lacks} of {all} lack");
}
