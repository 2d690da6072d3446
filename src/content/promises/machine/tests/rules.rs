//! A test per protocol rule.

use std::collections::BTreeSet;

use cellfs_base::id::NodeId;

use crate::promises::machine::{
    ATTEMPTS_MAX, CHECKS_MAX, CopyInput, CopyOutput, DropRefusal, INQUIRE_MS, INQUIRIES_MAX,
    PROMISES_MAX, PeerAttempt, PromiseMachine, PromiseTable,
};

type RuleTestFile = u32;
type RuleTestMachine = PromiseMachine<RuleTestFile>;
type RuleTestOutputs = Vec<CopyOutput<RuleTestFile>>;

const F: RuleTestFile = 7;
const UNTIL: u64 = 1000;

fn id(n: u32) -> NodeId {
    let mut bytes = [0; 32];
    bytes[..4].copy_from_slice(&n.to_be_bytes());
    NodeId(bytes)
}

fn new() -> RuleTestMachine {
    PromiseMachine::new(PromiseTable::new())
}

fn start_drop(
    m: &mut RuleTestMachine,
    file: RuleTestFile,
    attempt: u64,
    wanted: u32,
    peers: &[u32],
) -> RuleTestOutputs {
    let input = CopyInput::StartDrop {
        file,
        attempt,
        wanted,
        peers: peers.iter().map(|n| id(*n)).collect(),
        until: UNTIL,
    };
    m.handle(input, 0)
}

fn asked(
    m: &mut RuleTestMachine,
    peer: u32,
    file: RuleTestFile,
    attempt: u64,
    now: u64,
) -> RuleTestOutputs {
    let peer = id(peer);
    let input = CopyInput::Asked(PeerAttempt {
        peer,
        file,
        attempt,
    });
    m.handle(input, now)
}

fn checked(
    m: &mut RuleTestMachine,
    peer: u32,
    file: RuleTestFile,
    attempt: u64,
    sound: bool,
) -> RuleTestOutputs {
    let peer = id(peer);
    let input = CopyInput::Checked(
        PeerAttempt {
            peer,
            file,
            attempt,
        },
        sound,
    );
    m.handle(input, 0)
}

fn answered(
    m: &mut RuleTestMachine,
    peer: u32,
    attempt: u64,
    promised: bool,
    now: u64,
) -> RuleTestOutputs {
    let input = CopyInput::Answered(
        PeerAttempt {
            peer: id(peer),
            file: F,
            attempt,
        },
        promised,
    );
    m.handle(input, now)
}

fn done(m: &mut RuleTestMachine, file: RuleTestFile, attempt: u64) -> RuleTestOutputs {
    m.handle(CopyInput::Done { file, attempt }, 0)
}

fn released(m: &mut RuleTestMachine, peer: u32, attempt: u64) -> RuleTestOutputs {
    let input = CopyInput::Released(PeerAttempt {
        peer: id(peer),
        file: F,
        attempt,
    });
    m.handle(input, 0)
}

fn attempt_status(m: &mut RuleTestMachine, peer: u32, attempt: u64, on: bool) -> RuleTestOutputs {
    let input = CopyInput::AttemptStatus(
        PeerAttempt {
            peer: id(peer),
            file: F,
            attempt,
        },
        on,
    );
    m.handle(input, 0)
}

/// Runs a request and a successful check, and asserts a promise.
fn make_promise(m: &mut RuleTestMachine, peer: u32, file: RuleTestFile, attempt: u64) {
    assert_eq!(
        asked(m, peer, file, attempt, 0),
        [check(peer, file, attempt)]
    );
    let out = checked(m, peer, file, attempt, true);
    assert_eq!(
        out,
        [CopyOutput::Persist, answer(peer, file, attempt, true)]
    );
}

fn check(peer: u32, file: RuleTestFile, attempt: u64) -> CopyOutput<RuleTestFile> {
    CopyOutput::Check(PeerAttempt {
        peer: id(peer),
        file,
        attempt,
    })
}

fn answer(peer: u32, file: RuleTestFile, attempt: u64, promised: bool) -> CopyOutput<RuleTestFile> {
    CopyOutput::Answer(
        PeerAttempt {
            peer: id(peer),
            file,
            attempt,
        },
        promised,
    )
}

fn ask(peer: u32, attempt: u64) -> CopyOutput<RuleTestFile> {
    CopyOutput::Ask(PeerAttempt {
        peer: id(peer),
        file: F,
        attempt,
    })
}

fn release(peer: u32, attempt: u64) -> CopyOutput<RuleTestFile> {
    CopyOutput::Release(PeerAttempt {
        peer: id(peer),
        file: F,
        attempt,
    })
}

fn inquire(peer: u32, attempt: u64) -> CopyOutput<RuleTestFile> {
    CopyOutput::Inquire(PeerAttempt {
        peer: id(peer),
        file: F,
        attempt,
    })
}

fn kept(attempt: u64, why: DropRefusal) -> CopyOutput<RuleTestFile> {
    CopyOutput::Kept {
        file: F,
        attempt,
        why,
    }
}

fn proceed(attempt: u64) -> CopyOutput<RuleTestFile> {
    CopyOutput::Proceed { file: F, attempt }
}

#[test]
fn drop_proceeds_once_enough_peers_promise() {
    let mut m = new();
    let out = start_drop(&mut m, F, 1, 2, &[1, 2, 3]);
    assert_eq!(out, [ask(1, 1), ask(2, 1), ask(3, 1)]);
    assert!(m.has_attempt(&F) && !m.has_attempt(&8));
    assert_eq!(answered(&mut m, 1, 1, true, 0), []);
    // Duplicate and unsolicited promises do not count.
    assert_eq!(answered(&mut m, 1, 1, true, 0), []);
    assert_eq!(answered(&mut m, 9, 1, true, 0), [release(9, 1)]);
    assert_eq!(answered(&mut m, 3, 1, true, 0), [proceed(1)]);
    assert_eq!(answered(&mut m, 2, 1, true, 0), [], "once");
    assert!(m.has_attempt(&F));
}

#[test]
fn at_least_one_promise_is_required() {
    let mut m = new();
    assert_eq!(
        start_drop(&mut m, F, 1, 0, &[]),
        [kept(1, DropRefusal::TooFewPromises(0, 1))]
    );
    assert_eq!(start_drop(&mut m, F, 2, 0, &[1]), [ask(1, 2)]);
    assert_eq!(answered(&mut m, 1, 2, true, 0), [proceed(2)]);
}

#[test]
fn duplicate_peers_count_once() {
    let mut m = new();
    let out = start_drop(&mut m, F, 1, 2, &[1, 1, 1]);
    assert_eq!(
        out,
        [kept(1, DropRefusal::TooFewPromises(0, 2))],
        "nobody is asked in vain"
    );
    assert_eq!(start_drop(&mut m, F, 2, 1, &[1, 1, 1]), [ask(1, 2)]);
}

#[test]
fn a_node_promises_nothing_to_itself() {
    // The state machine does not need to know the local node's id.
    let mut m = new();
    assert_eq!(start_drop(&mut m, F, 1, 1, &[0, 1]), [ask(0, 1), ask(1, 1)]);
    assert_eq!(asked(&mut m, 0, F, 1, 0), [answer(0, F, 1, false)]);
    assert_eq!(answered(&mut m, 0, 1, false, 0), []);
    let out = answered(&mut m, 1, 1, false, 0);
    assert_eq!(
        out,
        [
            kept(1, DropRefusal::TooFewPromises(0, 1)),
            release(0, 1),
            release(1, 1)
        ]
    );
}

#[test]
fn refusal_is_final() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1, 2]);
    answered(&mut m, 1, 1, false, 0);
    assert_eq!(answered(&mut m, 1, 1, true, 0), []);
    let mut m = new();
    start_drop(&mut m, F, 1, 2, &[1, 2, 3]);
    answered(&mut m, 1, 1, true, 0);
    answered(&mut m, 1, 1, false, 0);
    assert_eq!(answered(&mut m, 2, 1, true, 0), []);
    assert_eq!(answered(&mut m, 3, 1, true, 0), [proceed(1)]);
}

#[test]
fn hopeless_attempt_ends_and_releases_every_peer() {
    let mut m = new();
    start_drop(&mut m, F, 1, 2, &[1, 2, 3]);
    answered(&mut m, 1, 1, true, 0);
    assert_eq!(answered(&mut m, 2, 1, false, 0), []);
    let over = [release(1, 1), release(2, 1), release(3, 1)];
    let mut out = answered(&mut m, 3, 1, false, 0);
    assert_eq!(out.remove(0), kept(1, DropRefusal::TooFewPromises(1, 2)));
    assert_eq!(out, over);
    assert!(!m.has_attempt(&F));
    // A new attempt can start.
    assert_eq!(start_drop(&mut m, F, 2, 1, &[1]), [ask(1, 2)]);
}

#[test]
fn attempt_fails_after_the_deadline() {
    let mut m = new();
    start_drop(&mut m, F, 1, 2, &[1, 2]);
    answered(&mut m, 1, 1, true, UNTIL);
    assert_eq!(m.handle(CopyInput::Tick, UNTIL), []);
    let out = m.handle(CopyInput::Tick, UNTIL + 1);
    let over = [
        kept(1, DropRefusal::TooFewPromises(1, 2)),
        release(1, 1),
        release(2, 1),
    ];
    assert_eq!(out, over);
    // A late promise fails the attempt even before the next tick.
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1]);
    let out = answered(&mut m, 1, 1, true, UNTIL + 1);
    assert_eq!(
        out,
        [kept(1, DropRefusal::TooFewPromises(1, 1)), release(1, 1)]
    );
    // An attempt starting after the deadline sends no requests.
    let input = CopyInput::StartDrop {
        file: F,
        attempt: 3,
        wanted: 1,
        peers: vec![id(1)],
        until: UNTIL,
    };
    let out = m.handle(input, UNTIL + 1);
    assert_eq!(out, [kept(3, DropRefusal::TooFewPromises(0, 1))]);
}

#[test]
fn approved_attempt_never_times_out() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1, 2]);
    answered(&mut m, 1, 1, true, 0);
    assert_eq!(m.handle(CopyInput::Tick, UNTIL * 1000), []);
    assert_eq!(answered(&mut m, 2, 1, false, UNTIL * 1000), []);
    assert_eq!(answered(&mut m, 1, 1, false, UNTIL * 1000), []);
    assert!(m.has_attempt(&F));
    assert_eq!(done(&mut m, F, 1), [release(1, 1), release(2, 1)]);
    assert!(!m.has_attempt(&F));
    assert_eq!(done(&mut m, F, 1), []);
}

#[test]
fn done_applies_only_to_the_approved_attempt() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1]);
    assert_eq!(done(&mut m, F, 1), [], "it may not yet");
    assert_eq!(answered(&mut m, 1, 1, true, 0), [proceed(1)]);
    assert_eq!(done(&mut m, F, 2), [], "another");
    assert_eq!(done(&mut m, 8, 1), [], "another file");
    assert_eq!(done(&mut m, F, 1), [release(1, 1)]);
}

#[test]
fn late_promise_is_released() {
    let mut m = new();
    assert_eq!(answered(&mut m, 1, 5, true, 0), [release(1, 5)]);
    assert_eq!(answered(&mut m, 1, 5, false, 0), []);
    start_drop(&mut m, F, 1, 1, &[1]);
    assert_eq!(answered(&mut m, 1, 5, true, 0), [release(1, 5)]);
    assert_eq!(answered(&mut m, 1, 1, true, 0), [proceed(1)]);
    done(&mut m, F, 1);
    assert_eq!(answered(&mut m, 1, 1, true, 0), [release(1, 1)]);
}

#[test]
fn attempts_are_limited_per_file_and_in_total() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1]);
    assert_eq!(
        start_drop(&mut m, F, 2, 1, &[1]),
        [kept(2, DropRefusal::Busy)]
    );
    for file in 1..ATTEMPTS_MAX {
        let file = 100 + RuleTestFile::try_from(file).unwrap();
        assert_eq!(start_drop(&mut m, file, 3, 1, &[1]).len(), 1);
        assert!(m.has_attempt(&file));
    }

    let out = start_drop(&mut m, 99, 4, 1, &[1]);
    let why = DropRefusal::TooMany;
    let too_many = CopyOutput::Kept {
        file: 99,
        attempt: 4,
        why,
    };
    assert_eq!(out, [too_many]);
    answered(&mut m, 1, 1, false, 0);
    assert_eq!(start_drop(&mut m, 99, 5, 1, &[1]).len(), 1);
    assert!(m.has_attempt(&99));
}

#[test]
fn promise_needs_a_verified_copy_and_is_persisted_first() {
    let mut m = new();
    make_promise(&mut m, 1, F, 5);
    make_promise(&mut m, 2, F, 6);
    assert_eq!(m.promises()[&F], [(id(1), 5), (id(2), 6)].into());
    assert_eq!(m.promised_to(&F), [id(1), id(2)]);
    assert_eq!(m.promised_to(&8), []);
    asked(&mut m, 3, F, 7, 0);
    assert_eq!(checked(&mut m, 3, F, 7, false), [answer(3, F, 7, false)]);
    // An unrequested check yields no promise.
    assert_eq!(checked(&mut m, 4, F, 8, true), [answer(4, F, 8, false)]);
    assert_eq!(m.promised_to(&F), [id(1), id(2)]);
}

#[test]
fn duplicate_requests_share_a_running_check() {
    let mut m = new();
    assert_eq!(asked(&mut m, 1, F, 5, 0), [check(1, F, 5)]);
    assert_eq!(asked(&mut m, 1, F, 5, 0), []);
    checked(&mut m, 1, F, 5, true);
    make_promise(&mut m, 1, F, 5);
    asked(&mut m, 1, F, 5, 0);
    assert_eq!(checked(&mut m, 1, F, 5, false), [answer(1, F, 5, false)]);
    assert_eq!(m.promised_to(&F), [id(1)], "it may count on it");
}

#[test]
fn promised_copy_cannot_be_dropped() {
    let mut m = new();
    make_promise(&mut m, 4, F, 5);
    let stays = [kept(1, DropRefusal::Promised(id(4)))];
    assert_eq!(start_drop(&mut m, F, 1, 1, &[1, 2, 3]), stays);
    assert_eq!(start_drop(&mut m, F, 1, 1, &[4]), stays);
    assert!(!m.has_attempt(&F));
    // The promise survives a restart.
    let mut m = PromiseMachine::new(m.promises().clone());
    assert_eq!(start_drop(&mut m, F, 1, 1, &[1]), stays);
}

#[test]
fn active_attempt_blocks_promises() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1]);
    assert_eq!(asked(&mut m, 2, F, 5, 0), [answer(2, F, 5, false)]);
    answered(&mut m, 1, 1, true, 0);
    assert_eq!(asked(&mut m, 2, F, 5, 0), [answer(2, F, 5, false)]);
    make_promise(&mut m, 2, 8, 5);
    done(&mut m, F, 1);
    make_promise(&mut m, 2, F, 5);
}

#[test]
fn attempt_invalidates_running_checks() {
    let mut m = new();
    asked(&mut m, 2, F, 5, 0);
    asked(&mut m, 2, 8, 5, 0);
    start_drop(&mut m, F, 1, 1, &[1]);
    assert_eq!(checked(&mut m, 2, F, 5, true), [answer(2, F, 5, false)]);
    let out = checked(&mut m, 2, 8, 5, true);
    assert_eq!(
        out,
        [CopyOutput::Persist, answer(2, 8, 5, true)],
        "another file"
    );
    // The check stays invalid after the attempt has ended.
    let mut m = new();
    asked(&mut m, 2, F, 5, 0);
    start_drop(&mut m, F, 1, 1, &[1]);
    answered(&mut m, 1, 1, true, 0);
    done(&mut m, F, 1);
    // A repeated request is refused, because two checks for an attempt would be indistinguishable.
    assert_eq!(asked(&mut m, 2, F, 5, 0), [answer(2, F, 5, false)]);
    assert_eq!(checked(&mut m, 2, F, 5, true), [answer(2, F, 5, false)]);
    assert_eq!(m.promised_to(&F), []);
    make_promise(&mut m, 2, F, 5);
}

#[test]
fn an_attempt_that_does_not_begin_voids_no_check() {
    let mut m = new();
    asked(&mut m, 2, F, 5, 0);
    assert_eq!(
        start_drop(&mut m, F, 1, 1, &[]),
        [kept(1, DropRefusal::TooFewPromises(0, 1))]
    );
    let out = checked(&mut m, 2, F, 5, true);
    assert_eq!(out, [CopyOutput::Persist, answer(2, F, 5, true)]);
}

#[test]
fn release_ends_the_matching_promise() {
    let mut m = new();
    make_promise(&mut m, 1, F, 5);
    make_promise(&mut m, 2, F, 6);
    assert_eq!(released(&mut m, 1, 4), [], "another attempt");
    assert_eq!(released(&mut m, 1, 6), [], "another's attempt");
    assert_eq!(m.promised_to(&F), [id(1), id(2)]);
    assert_eq!(released(&mut m, 1, 5), [CopyOutput::Persist]);
    assert_eq!(m.promised_to(&F), [id(2)]);
    assert_eq!(released(&mut m, 1, 5), []);
    assert_eq!(released(&mut m, 2, 6), [CopyOutput::Persist]);
    assert!(m.promises().is_empty());
    assert_eq!(start_drop(&mut m, F, 1, 1, &[1]), [ask(1, 1)]);
}

#[test]
fn release_invalidates_a_running_check() {
    let mut m = new();
    asked(&mut m, 1, F, 5, 0);
    asked(&mut m, 1, F, 6, 0);
    assert_eq!(released(&mut m, 1, 5), []);
    assert_eq!(checked(&mut m, 1, F, 5, true), [answer(1, F, 5, false)]);
    let out = checked(&mut m, 1, F, 6, true);
    assert_eq!(out, [CopyOutput::Persist, answer(1, F, 6, true)]);
}

#[test]
fn promise_never_expires_and_triggers_inquiries() {
    let mut m = new();
    m.handle(CopyInput::Tick, 0);
    make_promise(&mut m, 1, F, 5);
    assert_eq!(m.handle(CopyInput::Tick, INQUIRE_MS - 1), []);
    assert_eq!(m.handle(CopyInput::Tick, INQUIRE_MS), [inquire(1, 5)]);
    assert_eq!(m.handle(CopyInput::Tick, INQUIRE_MS + 1), []);
    assert_eq!(attempt_status(&mut m, 1, 5, true), []);
    let again = INQUIRE_MS * 2;
    assert_eq!(m.handle(CopyInput::Tick, again - 1), []);
    assert_eq!(m.handle(CopyInput::Tick, again), [inquire(1, 5)]);
    assert_eq!(m.handle(CopyInput::Tick, u64::MAX), [inquire(1, 5)]);
    assert_eq!(m.promised_to(&F), [id(1)]);
    assert_eq!(attempt_status(&mut m, 1, 4, false), [], "another");
    assert_eq!(attempt_status(&mut m, 1, 5, false), [CopyOutput::Persist]);
    assert_eq!(m.promised_to(&F), []);
}

#[test]
fn inquiries_resume_after_a_restart() {
    let mut m = new();
    make_promise(&mut m, 1, F, 5);
    let mut m = PromiseMachine::new(m.promises().clone());
    let start = 50_000;
    assert_eq!(m.handle(CopyInput::Tick, start), []);
    assert_eq!(m.handle(CopyInput::Tick, start + INQUIRE_MS - 1), []);
    let out = m.handle(CopyInput::Tick, start + INQUIRE_MS);
    assert_eq!(out, [inquire(1, 5)]);
    assert_eq!(m.promised_to(&F), [id(1)]);
}

#[test]
fn stale_request_does_not_displace_an_active_promise() {
    let mut m = new();
    make_promise(&mut m, 1, F, 6);
    let now = 60_000;
    let out = asked(&mut m, 1, F, 5, now);
    assert_eq!(out, [inquire(1, 6), check(1, F, 5)]);
    assert_eq!(attempt_status(&mut m, 1, 6, true), []);
    assert_eq!(checked(&mut m, 1, F, 5, true), [answer(1, F, 5, false)]);
    assert_eq!(m.promises()[&F], [(id(1), 6)].into());
    // A slow check for the old attempt does not displace the promise either.
    let mut m = new();
    asked(&mut m, 1, F, 5, 0);
    make_promise(&mut m, 1, F, 6);
    assert_eq!(checked(&mut m, 1, F, 5, true), [answer(1, F, 5, false)]);
    assert_eq!(m.promises()[&F], [(id(1), 6)].into());
}

#[test]
fn new_promise_replaces_an_ended_promise() {
    let mut m = new();
    make_promise(&mut m, 1, F, 5);
    let now = 60_000;
    let out = asked(&mut m, 1, F, 6, now);
    assert_eq!(out, [inquire(1, 5), check(1, F, 6)]);
    // Inquiries are rate-limited.
    assert_eq!(asked(&mut m, 1, F, 7, now + 1), [check(1, F, 7)]);
    assert_eq!(m.handle(CopyInput::Tick, now + INQUIRE_MS - 1), []);
    assert_eq!(attempt_status(&mut m, 1, 5, false), [CopyOutput::Persist]);
    let out = checked(&mut m, 1, F, 6, true);
    assert_eq!(out, [CopyOutput::Persist, answer(1, F, 6, true)]);
    assert_eq!(m.promises()[&F], [(id(1), 6)].into());
}

#[test]
fn inquiry_reports_whether_an_attempt_is_active() {
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1]);
    let inquired = |m: &mut RuleTestMachine, file, attempt| {
        let peer = id(1);
        let input = CopyInput::Inquired(PeerAttempt {
            peer,
            file,
            attempt,
        });
        match m.handle(input, 0)[..] {
            [CopyOutput::ReportAttempt(_, on)] => on,
            ref other => panic!("{other:?}"),
        }
    };
    assert!(inquired(&mut m, F, 1));
    assert!(!inquired(&mut m, F, 2) && !inquired(&mut m, 8, 1));
    answered(&mut m, 1, 1, true, 0);
    assert!(inquired(&mut m, F, 1), "it may go and has not gone");
    done(&mut m, F, 1);
    assert!(!inquired(&mut m, F, 1));
}

#[test]
fn removing_a_member_voids_its_promises() {
    let mut m = new();
    make_promise(&mut m, 1, F, 5);
    make_promise(&mut m, 1, 8, 6);
    make_promise(&mut m, 2, 8, 7);
    asked(&mut m, 1, 9, 8, 0);
    assert_eq!(m.handle(CopyInput::Gone(id(1)), 0), [CopyOutput::Persist]);
    assert_eq!(m.promised_to(&F), []);
    assert_eq!(m.promised_to(&8), [id(2)]);
    assert_eq!(checked(&mut m, 1, 9, 8, true), [answer(1, 9, 8, false)]);
    assert_eq!(m.handle(CopyInput::Gone(id(1)), 0), []);

    let mut m = new();
    start_drop(&mut m, F, 1, 2, &[1, 2, 3]);
    answered(&mut m, 1, 1, true, 0);
    assert_eq!(m.handle(CopyInput::Gone(id(1)), 0), []);
    assert_eq!(answered(&mut m, 2, 1, true, 0), []);
    assert_eq!(answered(&mut m, 1, 1, true, 0), [release(1, 1)]);
    let out = m.handle(CopyInput::Gone(id(3)), 0);
    assert_eq!(
        out,
        [kept(1, DropRefusal::TooFewPromises(1, 2)), release(2, 1)]
    );

    // An approved attempt stays approved.
    let mut m = new();
    start_drop(&mut m, F, 1, 1, &[1, 2]);
    answered(&mut m, 1, 1, true, 0);
    assert_eq!(m.handle(CopyInput::Gone(id(1)), 0), []);
    assert!(m.has_attempt(&F));
    assert_eq!(done(&mut m, F, 1), [release(2, 1)]);
}

#[test]
fn running_checks_are_bounded() {
    let mut m = new();
    for n in 0..u32::try_from(CHECKS_MAX).unwrap() {
        assert_eq!(asked(&mut m, n, F, 5, 0), [check(n, F, 5)]);
    }
    assert_eq!(asked(&mut m, 99, 8, 5, 0), [answer(99, 8, 5, false)]);
    // Invalidated checks count against the limit.
    released(&mut m, 3, 5);
    assert_eq!(asked(&mut m, 99, 8, 5, 0), [answer(99, 8, 5, false)]);
    checked(&mut m, 3, F, 5, true);
    assert_eq!(asked(&mut m, 99, 8, 5, 0), [check(99, 8, 5)]);
}

#[test]
fn promises_are_bounded_and_inquiries_cover_the_table() {
    let most = u32::try_from(PROMISES_MAX).unwrap();
    let all = (0..most - 1).map(|file| (file, [(id(1), 5)].into()));
    let mut m = PromiseMachine::new(all.collect());
    m.handle(CopyInput::Tick, 0);
    assert_eq!(asked(&mut m, 2, most, 5, 0), [check(2, most, 5)]);
    assert_eq!(asked(&mut m, 3, most, 5, 0), [check(3, most, 5)]);
    checked(&mut m, 2, most, 5, true);
    let no = [answer(3, most, 5, false)];
    assert_eq!(checked(&mut m, 3, most, 5, true), no, "the last is taken");
    assert_eq!(asked(&mut m, 3, most, 5, 0), no);
    // A peer holding a promise may repeat the request.
    assert_eq!(asked(&mut m, 2, most, 5, 0), [check(2, most, 5)]);
    checked(&mut m, 2, most, 5, true);
    let mut met = BTreeSet::new();
    for second in 30..60 {
        let out = m.handle(CopyInput::Tick, second * 1000);
        assert!(out.len() <= INQUIRIES_MAX);
        met.extend(out.into_iter().map(|o| match o {
            CopyOutput::Inquire(PeerAttempt { peer, file, .. }) => (peer, file),
            other => panic!("{other:?}"),
        }));
    }
    assert_eq!(met.len(), PROMISES_MAX);
    // A release frees capacity.
    released(&mut m, 1, 5);
    make_promise(&mut m, 3, most, 5);
}
