//! Tests with killed, lying and silent nodes, and with malformed requests.

use testkit::{SeededRng, noise};

use super::*;
use crate::frame;
use crate::request::encode_request;
use crate::test_kit::TestMember;
use crate::transfer::scheduler::RequestClass;
use crate::transfer::wire::AvailabilityQuery;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_resumes_after_either_side_is_killed() {
    let mut a = TransferTestNode::found("a").await;
    let mut b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let bytes = noise(5, 96 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    let mut rng = SeededRng::new(12_345);
    let mut came = 0;
    let mut of_a = 0;
    let mut of_b = 0;
    let mut unflushed = 0;
    b.keep(head).await;
    for _ in 0..12 {
        // Kill after a random number of further chunks.
        let lacks = b.missing_chunks(&chunked_file);
        let less = rng.below(20);
        until("some more", || {
            b.missing_chunks(&chunked_file) <= lacks.saturating_sub(less)
        })
        .await;
        if b.missing_chunks(&chunked_file) == 0 {
            break;
        }
        if rng.one_in(2) {
            of_a += 1;
            a = a.kill_and_start().await;
        } else {
            of_b += 1;
            came += b.transfers.status().bytes_done;
            let before = b.missing_chunks(&chunked_file);
            b = b.kill_and_start().await;
            unflushed += b.missing_chunks(&chunked_file).saturating_sub(before);
            b.keep(head).await;
        }
        a.wait_connected(&b).await;
    }
    assert!(of_a > 2 && of_b > 2, "killed {of_a} and {of_b} times");
    until("all of it", || b.container(&chunked_file).is_some()).await;
    assert!(b.container(&chunked_file) == Some(bytes));
    until("the end", || b.transfers.status().files == 0).await;
    came += b.transfers.status().bytes_done;
    // Only unflushed chunks and an in-flight chunk per kill are downloaded twice.
    let again = came.saturating_sub(chunked_file.len);
    let most = (unflushed as u64 + of_a + of_b) << 20;
    assert!(
        again <= most,
        "{again} again; killed {of_a} and {of_b} times, {unflushed} lost"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_survives_broken_bulk_connections() {
    let a = TransferTestNode::found("a").await.with_tcp().await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let b = b.with_tcp().await;
    let bytes = noise(15, 64 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    a.wait_connected(&b).await;
    b.keep(head).await;
    let mut over_tcp = 0;
    let mut breaks = 0;
    while b.container(&chunked_file).is_none() {
        let lacks = b.missing_chunks(&chunked_file);
        until("some more", || {
            b.missing_chunks(&chunked_file) < lacks.max(1)
        })
        .await;
        over_tcp = b.peers.break_bulk_connections();
        breaks += 1;
    }
    assert!(b.container(&chunked_file) == Some(bytes));
    assert!(over_tcp > 0 && breaks > 1, "{over_tcp}, {breaks}");
    // Interrupted requests are retried immediately, without penalizing the member.
    until("the end", || b.transfers.status().files == 0).await;
    assert_eq!(b.transfers.status().bytes_done, chunked_file.len);
    let asked = a.asked.load(Ordering::Relaxed);
    let pieces = chunked_file.chunks.len() as u64;
    assert!((pieces..2 * pieces).contains(&asked), "{asked} of {pieces}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_shutdown_keeps_downloaded_chunks() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let bytes = noise(8, 48 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    a.add_chunks(&bytes, &chunked_file, |_| true);
    a.add_manifest(&chunked_file);
    let head = b.add_manifest(&chunked_file);
    b.keep(head).await;
    let all = chunked_file.chunks.len();
    until("some", || b.missing_chunks(&chunked_file) < all * 3 / 4).await;
    let before = b.missing_chunks(&chunked_file);
    let b = b.stop_and_start().await;
    assert!(
        b.missing_chunks(&chunked_file) <= before,
        "{} of {before}",
        b.missing_chunks(&chunked_file)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_fails_over_from_lying_or_silent_peer() {
    for manner in [ServerBehavior::Lies, ServerBehavior::Silent] {
        let a = TransferTestNode::found("a").await;
        let b = TransferTestNode::join("b", &a, manner).await;
        let c = TransferTestNode::join("c", &a, ServerBehavior::Honest).await;
        let bytes = noise(6, 12 << 20);
        let chunked_file = chunked_file_of(a.dir.path(), &bytes);
        for n in [&a, &b] {
            n.add_chunks(&bytes, &chunked_file, |_| true);
            n.add_manifest(&chunked_file);
            n.wait_connected(&c).await;
        }
        let head = c.add_manifest(&chunked_file);
        // Urgent chunks fail over quickly.
        c.fetch(head, 0..2 << 20, Duration::from_secs(20))
            .await
            .unwrap();
        c.keep(head).await;
        until("all of it", || c.container(&chunked_file).is_some()).await;
        assert!(c.container(&chunked_file) == Some(bytes));
        let asked = b.asked.load(Ordering::Relaxed);
        assert!(
            (1..40).contains(&asked),
            "{manner:?} was asked {asked} times"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_that_starts_lying_is_suspended() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let c = TransferTestNode::join("c", &a, ServerBehavior::Honest).await;
    let liar = TransferTestNode::join("liar", &a, ServerBehavior::LiesLater).await;
    let d = TransferTestNode::join("d", &a, ServerBehavior::Honest).await;
    let bytes = noise(9, 64 << 20);
    let chunked_file = chunked_file_of(a.dir.path(), &bytes);
    for n in [&a, &b, &c, &liar] {
        n.add_chunks(&bytes, &chunked_file, |_| true);
        n.add_manifest(&chunked_file);
        n.wait_connected(&d).await;
    }

    let head = d.add_manifest(&chunked_file);
    d.keep(head).await;
    // Urgent requests can reach the lying peer too.
    d.fetch(head, 40 << 20..44 << 20, DEADLINE).await.unwrap();
    until("all of it", || d.container(&chunked_file).is_some()).await;
    assert!(d.container(&chunked_file) == Some(bytes));
    until("the end", || d.transfers.status().files == 0).await;
    let status = d.transfers.status();
    let from = |n: &TransferTestNode| {
        status
            .from
            .iter()
            .find(|f| f.0 == n.id())
            .map_or(0, |f| f.1)
    };
    // The peer gets no new requests after the first corrupt chunk, and no corrupt chunk is stored.
    let asked = liar.asked.load(Ordering::Relaxed);
    let all = chunked_file.chunks.len() as u64;
    assert!(
        LIES_AFTER < asked && asked < all / 3,
        "asked {asked} of {all} times"
    );
    assert!(from(&liar) <= LIES_AFTER << 20, "{status:?}");
    let honest = [&a, &b, &c].map(from);
    assert!(honest.iter().all(|n| *n > 4 << 20), "{honest:?}");
    let rest: u64 = honest.iter().sum();
    // The total includes the corrupt chunks.
    assert!(rest + from(&liar) < status.bytes_done);
    // An urgent chunk may be downloaded twice.
    assert!((chunked_file.len..chunked_file.len + (8 << 20)).contains(&status.bytes_done));
    assert_eq!(d.missing_chunks(&chunked_file), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_under_way_is_not_stored_after_a_discard() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Slow).await;
    let bytes = noise(5, 50_000);
    let file = chunked_file_of(b.dir.path(), &bytes);
    b.add_chunks(&bytes, &file, |_| true);
    b.add_manifest(&file);
    let head = a.add_manifest(&file);
    let transfers = a.transfers.clone();
    a.keep(head).await;
    until("a request", || b.asked.load(Ordering::Relaxed) == 1).await;
    let discard = move || transfers.discard(&volume(), vec![head]);
    tokio::task::spawn_blocking(discard).await.unwrap();
    // On a stalled machine, the chunk may have come first.
    let missing = a.missing_chunks(&file);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(a.missing_chunks(&file), missing);
    a.fetch(head, 0..file.len, DEADLINE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_requests_are_ignored() {
    let node = TransferTestNode::found("a").await;
    let mut table = RequestTable::default();
    node.transfers.serve_requests(&mut table);
    let a = TestMember::found(table).await;
    let b = a.admit(RequestTable::default()).await;
    let other: VolumeName = "other".parse().unwrap();
    let held = AvailabilityQuery {
        volume: other.clone(),
        heads: vec![[7; 20]; 3],
    };
    let piece = ChunkRequest::new(other, RequestClass::Urgent, ChunkId([5; 32]), &[]);
    let long = u32::MAX.to_le_bytes().to_vec();
    for (bytes, answer) in [
        (encode_request(&held).unwrap(), Some(vec![0; 3])),
        (encode_request(&piece).unwrap(), Some(vec![0])),
        (b"\x05\0\0\0\x03xxxx".to_vec(), None),
        (b"\0\0\0\0\x21".to_vec(), None),
        (b"\x09\0\0\0\x21".to_vec(), None),
        ([long, vec![4; 100]].concat(), None),
    ] {
        let (mut to, mut from) = b.peers.open_stream(a.id()).await.unwrap();
        to.write_all(&bytes).await.unwrap();
        to.finish();
        assert_eq!(
            frame::read_rest(&mut from, 100).await.ok(),
            answer,
            "{bytes:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_chunk_survives_interruptions_and_a_restart_while_its_reader_waits() {
    let mut a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Trickles).await;
    let bytes = noise(5, 3 * TRICKLE_BYTES);
    let file = chunked_file_of(b.dir.path(), &bytes);
    b.add_chunks(&bytes, &file, |_| true);
    b.add_manifest(&file);
    let head = a.add_manifest(&file);
    let chunk = file.chunks[0].id;
    a.keep(head).await;
    until("a beginning", || a.storage.chunks.partial.has(&chunk)).await;
    a = a.kill_and_start().await;
    a.wait_connected(&b).await;
    assert!(!a.storage.chunks.partial.read(&chunk).is_empty());
    // The rest takes over four seconds.
    let silence_max = Duration::from_secs(3);
    a.fetch(head, 0..file.len, silence_max).await.unwrap();
    assert!(a.storage.chunks.read(&chunk).unwrap() == Some(bytes));
    assert!(a.transfers.status().bytes_done < file.len);
    assert!(!a.storage.chunks.partial.has(&chunk));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_beginning_of_a_chunk_is_not_held_against_the_peer() {
    let a = TransferTestNode::found("a").await;
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    let text: String = (0..5000).map(|n| format!("line {n}\n")).collect();
    let file = chunked_file_of(b.dir.path(), text.as_bytes());
    b.add_chunks(text.as_bytes(), &file, |_| true);
    b.add_manifest(&file);
    let head = a.add_manifest(&file);
    let chunk = file.chunks[0].id;
    a.storage.chunks.partial.save(&chunk, b"rot").unwrap();
    a.wait_connected(&b).await;
    // A peer that sends wrong bytes is not asked again for 30 s.
    a.fetch(head, 0..file.len, Duration::from_secs(20))
        .await
        .unwrap();
    assert_eq!(b.asked.load(Ordering::Relaxed), 2);
    assert!(
        a.transfers.status().bytes_done < file.len,
        "text is compressed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_coordinator_goes_on_with_the_wanted_files() {
    let mut a = TransferTestNode::found("a").await;
    let bytes = noise(9, 2 << 20);
    let file = chunked_file_of(a.dir.path(), &bytes);
    a.keep(a.add_manifest(&file)).await;
    until("a download", || a.transfers.status().files == 1).await;
    // An abort drops the coordinator just as a panic does.
    a.running.abort();
    assert!((&mut a.running).await.is_err());
    a.running = tokio::spawn(a.transfers.clone().run(a.peers.clone(), a.stop.clone()));
    let b = TransferTestNode::join("b", &a, ServerBehavior::Honest).await;
    b.add_chunks(&bytes, &file, |_| true);
    b.add_manifest(&file);
    until("all of it", || a.container(&file).is_some()).await;
}
