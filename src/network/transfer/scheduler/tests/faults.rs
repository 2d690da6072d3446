//! Tests for faulty peers, disk failures and limits.

use super::world::{UploadBehavior, id};
use super::*;
use crate::transfer::scheduler::chunk_set::{ChunkAvailability, ChunkSet};
use crate::transfer::scheduler::{
    ChunkScheduler, ChunkTask, QUERY_FILES_MAX, READERS_MAX, SchedulerInput, SchedulerOutput,
    StallReason,
};

const RATE: u64 = 10_000;

#[test]
fn corrupt_peer_is_suspended_immediately() {
    let (mut w, n) = single_downloader(3, 200, RATE, 5 * MS);
    w.nodes[0].behavior = UploadBehavior::Lies(1);
    w.begin();
    assert!(w.run(100 * SECOND));
    let seen = &w.nodes[n].stats;
    // The peer is retried later, since the corruption may be transient.
    assert!((1..=3).contains(&seen.lies), "{} lies", seen.lies);
    assert!(
        w.now < w.total(0) / (2 * RATE) * MS * 3 / 2 + SECOND,
        "{}",
        w.now
    );
}

#[test]
fn peer_advertising_absent_chunks_is_backed_off() {
    let (mut w, n) = single_downloader(2, 200, 2_000, 5 * MS);
    w.nodes[0].behavior = UploadBehavior::AdvertisesAll;
    w.nodes[0].store.clear();
    w.begin();
    assert!(w.run(100 * SECOND));
    let seen = &w.nodes[n].stats;
    assert!(seen.asks < 200 * 3, "{} asks for 200 pieces", seen.asks);
    assert!(
        w.now < w.total(0) / 2_000 * MS * 5 / 4 + SECOND,
        "{}",
        w.now
    );
}

#[test]
fn requests_to_a_silent_peer_are_reassigned() {
    let (mut w, n) = single_downloader(3, 400, RATE, 5 * MS);
    w.nodes[0].behavior = UploadBehavior::Silent(SECOND);
    w.begin();
    assert!(w.run(100 * SECOND));
    let least = w.total(0) / (2 * RATE) * MS;
    assert!(w.now < least * 3 / 2 + 10 * SECOND, "{} of {least}", w.now);
    assert_eq!(w.nodes[n].stats.twice, 0);
}

#[test]
fn a_reader_does_not_wait_for_a_peer_that_fell_silent() {
    let (mut w, n) = single_downloader(2, 400, RATE, 5 * MS);
    w.nodes[0].behavior = UploadBehavior::Silent(SECOND);
    for k in 0..10 {
        let chunk = 5 + u32::try_from(k).unwrap() * 30;
        w.need_at(1100 * MS + k * 400 * MS, n, 0, chunk..chunk + 1, 0);
    }
    w.begin();
    assert!(w.run(100 * SECOND));
    let waited = &w.nodes[n].stats.waited;
    assert_eq!(waited.len(), 10);
    let most = waited.iter().max().copied().unwrap_or(0);
    assert!(most < SECOND, "{most} us: {waited:?}");
}

#[test]
fn only_in_flight_chunks_are_resent_after_a_fault() {
    let (mut w, n) = single_downloader(4, 400, RATE, 5 * MS);
    for k in 0..20 {
        w.cut_at(SECOND / 3 + k * 100 * MS, n, (k % 4) as usize);
        w.link_at(SECOND / 3 + k * 100 * MS + 70 * MS, n, (k % 4) as usize);
    }
    w.crash_at(2600 * MS, n);
    w.start_at(2800 * MS, n);
    for p in 0..4 {
        w.link_at(2900 * MS, n, p);
    }
    w.begin();
    assert!(w.run(100 * SECOND));
    let seen = &w.nodes[n].stats;
    assert_eq!(seen.twice, 0);
    let again = seen.received - w.total(0) - seen.lost;
    let most = (seen.cuts + seen.cancels) * u64::from(CHUNK_MAX);
    assert!(
        again <= most,
        "{again} sent again, {} cuts, {} cancels",
        seen.cuts,
        seen.cancels
    );
    assert!(seen.cancels <= 8, "{} cancels", seen.cancels);
}

#[test]
fn download_survives_transient_disk_failures() {
    let (mut w, n) = single_downloader(2, 100, RATE, 5 * MS);
    w.nodes[n].disk_fails = 10;
    w.begin();
    assert!(w.run(200 * SECOND));
    assert!(w.nodes[n].stats.disk_faults > 0);
}

#[test]
fn stall_is_reported_once() {
    let (mut w, n) = single_downloader(2, 100, RATE, 5 * MS);
    for h in 0..2 {
        let mut some = ChunkSet::all(100);
        some.remove(42);
        w.seed_chunks(h, 0, some);
    }
    w.begin();
    assert!(!w.run(60 * SECOND));
    w.cut_at(w.now + 1, n, 0);
    w.cut_at(w.now + 1, n, 1);
    w.run(90 * SECOND);
    let whys: Vec<StallReason> = w.nodes[n].stats.stuck.iter().map(|s| s.2).collect();
    assert_eq!(whys, [StallReason::NoHolder]);
    assert_eq!(
        w.nodes[n].scheduler.progress(0, 90_000).unwrap().stuck,
        Some(StallReason::NoPeer)
    );
    // A peer with the missing chunk connects.
    w.seed_file(0, 0);
    w.link_at(w.now + 1, n, 0);
    assert!(w.run(120 * SECOND));
}

#[test]
fn state_and_requests_are_bounded() {
    let mut s = ChunkScheduler::new(1);
    let lens: std::sync::Arc<[u32]> = vec![100_000; 64].into();
    for file in 0..300 {
        let lens = lens.clone();
        let missing = ChunkSet::all(64);
        s.handle(
            SchedulerInput::Open {
                file,
                lens,
                missing,
                keep: true,
            },
            0,
        );
    }

    let mut asked = 0;
    let mut question = |out: Vec<SchedulerOutput>| {
        for o in out {
            match o {
                SchedulerOutput::QueryAvailability { files, .. } => {
                    assert!(files.len() <= QUERY_FILES_MAX);
                }
                SchedulerOutput::Request(..) => asked += 1,
                _ => {}
            }
        }
    };
    for peer in 0..20 {
        question(s.handle(SchedulerInput::Up(id(peer)), 1));
        for file in 0..64 {
            let held = ChunkAvailability::Whole;
            question(s.handle(
                SchedulerInput::Availability {
                    peer: id(peer),
                    file,
                    held,
                },
                2,
            ));
        }
    }
    for reader in 0..READERS_MAX as u64 + 20 {
        let chunks = 0..64;
        let ahead = 0..0;
        let need = SchedulerInput::Need {
            reader,
            file: reader % 64,
            chunks,
            ahead,
            deadline: 9,
        };
        question(s.handle(need, 3));
    }

    let most = crate::transfer::scheduler::IN_FLIGHT_BYTES_MAX
        + crate::transfer::scheduler::URGENT_BYTES_MAX;
    assert!(s.in_flight <= most && asked > 0);
    // Dropping the files clears the requests.
    for file in 0..300 {
        s.handle(SchedulerInput::Drop(file), 4);
    }
    assert_eq!(s.in_flight, 0);
}

#[test]
#[expect(clippy::reversed_empty_ranges, reason = "that is what is strange")]
fn invalid_inputs_are_ignored() {
    let mut s = ChunkScheduler::new(1);
    let peer = id(1);
    let file = 5;
    for input in [
        SchedulerInput::Ended(
            ChunkTask {
                peer,
                file,
                chunk: 9,
            },
            Ok(1),
        ),
        SchedulerInput::Availability {
            peer,
            file,
            held: ChunkAvailability::Whole,
        },
        SchedulerInput::Down(peer),
        SchedulerInput::Up(peer),
        SchedulerInput::Up(peer),
        SchedulerInput::Open {
            file,
            lens: vec![1; 3].into(),
            missing: ChunkSet::all(4),
            keep: true,
        },
        SchedulerInput::Open {
            file,
            lens: vec![1; 3].into(),
            missing: ChunkSet::all(3),
            keep: true,
        },
        SchedulerInput::Availability {
            peer,
            file,
            held: ChunkAvailability::Some(ChunkSet::all(70)),
        },
        SchedulerInput::Ended(
            ChunkTask {
                peer,
                file,
                chunk: u32::MAX,
            },
            Ok(u32::MAX),
        ),
        SchedulerInput::FoundLocally { file, chunk: 3 },
        SchedulerInput::Need {
            reader: 1,
            file,
            chunks: 7..2,
            ahead: 9..u32::MAX,
            deadline: 0,
        },
        SchedulerInput::Need {
            reader: 2,
            file,
            chunks: 0..u32::MAX,
            ahead: 9..1,
            deadline: 0,
        },
        SchedulerInput::QueryFailed {
            peer,
            files: vec![1, 5],
        },
        SchedulerInput::CancelReader(77),
        SchedulerInput::Drop(4),
        SchedulerInput::Tick,
    ] {
        s.handle(input, 1000);
    }

    let all = s.handle(
        SchedulerInput::Availability {
            peer,
            file,
            held: ChunkAvailability::Whole,
        },
        1001,
    );
    assert_eq!(
        all.iter()
            .filter(|o| matches!(o, SchedulerOutput::Request(..)))
            .count(),
        3
    );
}

#[test]
fn progress_distinguishes_wire_bytes_from_chunk_bytes() {
    let mut s = ChunkScheduler::new(1);
    let peer = id(1);
    let file = 5;
    let lens = vec![300_000; 3].into();
    let missing = ChunkSet::all(3);
    s.handle(SchedulerInput::Up(peer), 0);
    s.handle(
        SchedulerInput::Open {
            file,
            lens,
            missing,
            keep: true,
        },
        0,
    );
    let held = ChunkAvailability::Whole;
    let out = s.handle(SchedulerInput::Availability { peer, file, held }, 10);
    let asked = out.iter().find_map(|o| match o {
        SchedulerOutput::Request(ChunkTask { chunk, .. }, _) => Some(*chunk),
        _ => None,
    });
    let chunk = asked.unwrap();
    let under_way = s.in_flight;
    let bytes = 4120;
    let came = SchedulerInput::Ended(ChunkTask { peer, file, chunk }, Ok(bytes));
    s.handle(came, 2000);
    let p = s.progress(file, 2000).unwrap();
    assert_eq!((p.total, p.left), (900_000, 600_000));
    assert_eq!(s.peer_stats()[0].bytes, 4120);
    // Rates and windows count full chunk lengths.
    assert_eq!(p.rate, 150_000);
    assert!(under_way.is_multiple_of(300_000) && s.in_flight.is_multiple_of(300_000));
}

/// Lets a slow peer, the only holder, finish a chunk every 20 s for five minutes. `pick` selects
/// the position among the outstanding requests. Returns the first request and the cancelled ones.
fn cancelled_by_slow_peer(pick: impl Fn(u64) -> usize) -> (u32, Vec<u32>) {
    let mut s = ChunkScheduler::new(1);
    let peer = id(1);
    let file = 5;
    let open = SchedulerInput::Open {
        file,
        lens: vec![250_000; 40].into(),
        missing: ChunkSet::all(40),
        keep: true,
    };
    s.handle(SchedulerInput::Up(peer), 0);
    s.handle(open, 0);
    let held = ChunkAvailability::Whole;
    let mut out = s.handle(SchedulerInput::Availability { peer, file, held }, 10);
    let mut first = None;
    let mut outstanding = Vec::new();
    let mut cancelled = Vec::new();
    for second in 1..=300 {
        for output in out.drain(..) {
            match output {
                SchedulerOutput::Request(ChunkTask { chunk, .. }, _) => outstanding.push(chunk),
                SchedulerOutput::Cancel(ChunkTask { chunk, .. }) => {
                    outstanding.retain(|other| *other != chunk);
                    cancelled.push(chunk);
                }
                _ => {}
            }
        }
        first = first.or_else(|| outstanding.first().copied());
        let now = second * 1000;
        out.extend(s.handle(SchedulerInput::Alive(peer), now));
        if second % 20 == 0 {
            let received = SchedulerInput::Ended(
                ChunkTask {
                    peer,
                    file,
                    chunk: outstanding.remove(pick(second / 20)),
                },
                Ok(250_000),
            );
            out.extend(s.handle(received, now));
        }
        out.extend(s.handle(SchedulerInput::Tick, now));
    }
    (first.unwrap(), cancelled)
}

#[test]
fn slow_peer_may_answer_simultaneous_requests_in_any_order() {
    let (_, cancelled) = cancelled_by_slow_peer(|turn| usize::from(turn == 1));
    assert!(cancelled.is_empty(), "{cancelled:?}");
}

#[test]
fn request_that_a_busy_peer_never_answers_is_cancelled() {
    let (first, cancelled) = cancelled_by_slow_peer(|_| 1);
    assert_eq!(cancelled.first(), Some(&first));
}
