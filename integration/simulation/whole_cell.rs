//! Takes the steps of the whole-cell test on simulated machines, and adds faults that real ones cannot have.

mod caches;
mod completion;
mod damage;
mod faults;
mod folder;
mod http;
mod isolation;
mod joining;
mod lab;
mod ordered;
mod path_locks;
mod scenarios;
mod timing;

use harness::whole_cell::catalog::StepCatalog;
use harness::whole_cell::generate::{assert_seeds_cover, generate};
use harness::whole_cell::sequence::{
    RunReport, SeedRange, read_seconds, report_sequence, run_seed_range,
};
use harness::whole_cell::steps::Parameter::{Machine, Member, Running, Word};
use harness::whole_cell::steps::{FILE, SIZE, Step, StepKind, kind};
use testkit::{read_seed, sized};

use isolation::IsolatedRun;

const CATALOG: &StepCatalog = &StepCatalog {
    own_kinds: OWN_STEP_KINDS,
    own_motifs: OWN_MOTIFS,
    own_check: completion::check_own_work,
};

#[rustfmt::skip]
const OWN_STEP_KINDS: &[StepKind] = &[
    kind("faults", "cut-one-way", &[Member], faults::cut_one_way),
    kind("faults", "link", &[Word(&["slow", "lossy", "fast"])], faults::change_links),
    kind("faults", "stall", &[Running, Word(&["process", "threads", "busy"])], faults::stall),
    kind("faults", "crash", &[Running, Word(&["write", "receive", "gc", "purge", "convert"]), FILE, SIZE], faults::crash_between_disk_calls),
    kind("faults", "restart", &[Running], faults::restart),
    kind("timing", "write-and-ask", &[Running, FILE, Word(&["get", "locate"])], timing::write_and_ask),
    kind("timing", "purge-in-transit", &[Running, Running, FILE], timing::purge_in_transit),
    kind("timing", "read-absent", &[Running], timing::read_absent),
    kind("timing", "leave-in-outage", &[Running], timing::leave_in_outage),
    kind("timing", "relink-and-crash", &[Running], timing::relink_and_crash),
    kind("timing", "join-and-read", &[Machine, Word(&["share", "none", "all"]), Word(&["plain", "outage"])], joining::join_and_read),
    kind("caches", "read", &[Running, FILE], caches::read),
    kind("caches", "empty-cache", &[Running], caches::empty),
    kind("caches", "forget-and-crash", &[Running, Member, Running], caches::forget_and_crash),
    kind("disks", "fill-disk", &[Running], faults::fill_disk),
    kind("disks", "free-room", &[Running, Word(&["delete", "purge", "gc", "policy"]), FILE], damage::free_room),
    kind("disks", "write-until-full", &[Running, Word(&["run", "stop", "kill"])], damage::write_until_full),
    kind("disks", "flip-bit", &[Member], damage::flip_bit),
    kind("disks", "remove-file", &[Member, Word(&["stop", "kill"])], damage::remove_file),
    kind("disks", "clone", &[Member], faults::run_clone),
    kind("locks", "count", &[Running], ordered::count),
    kind("locks", "write-until-refused", &[Running], ordered::write_until_refused),
    kind("locks", "race", &[Running, Word(&ordered::RACE_FAULTS)], ordered::race),
    kind("locks", "race-to-create", &[Running], ordered::race_to_create),
    kind("locks", "lock-crosswise", &[Running, Running], ordered::lock_crosswise),
    kind("locks", "lock-paths", &[Running, Word(&ordered::RACE_FAULTS)], path_locks::lock_paths),
];

/// See [`harness::whole_cell::generate::MOTIFS`].
const OWN_MOTIFS: &[&str] = &[
    // Clients of an ordered directory meet one fault after another.
    "race A ?; race B ?; | race C ?",
    "count A; race A restart; race B restart; race C restart",
    "count A; lock-crosswise A B; lock-paths A restart; lock-paths B restart; lock-paths C ?",
    // A voter goes back to a backup, and meets a voter that has missed a change.
    "count A; back-up B; count B; cut-off C; count A; stop A; restore-backup B; cut-off C; count C; count B",
    // The holder of a lease cannot write.
    "count A; fill-disk A; write-until-refused A; count B; | count C",
    // A voter is lost, and a new member comes.
    "count A; forget A B | leave B | drain A B; join N share; settle; stop A | cut-off A; count C",
    // Nodes die, stall or fill up in the middle of their work.
    "write A F ?; crash A write F ?; | export A; start A; crash B receive E ?; write C G ?",
    "policy A second+history; write A F ?; write A F ?; write B E ?; settle; crash A gc F ?; crash B gc E ?",
    "write A F large; stall B ?; delete A F; write C E ?; purge A F whole | leave A | drain C A",
    "write A F large; write A E ?; fill-disk A; write B G ?; write A E ?; delete A F; | purge A F whole; gc A",
    "write A F ?; write B E ?; add A ? ?; free-room A ? F; flip-bit B; flip-bit C; free-room C ? E",
    "write A F large; write A F large; settle; crash B purge F ?; | crash C purge E ?; settle; | purge-in-transit A B G",
    "write-blob A F; write-blob A E; settle; crash B convert F ?; | settle; convert A D ?; crash C purge F ? | crash A gc F ?",
    // Nodes lose files of their state directories.
    "write A F ?; add B ? ?; count A | purge A F whole | policy A second+history; write C E ?; | gc A;
     remove-file A ?; remove-file B ?; write B G ?; remove-file C ?",
    // A node fills its disk with its own writes.
    "write A F ?; write-until-full A ?; | write-until-full B ?; free-room A ? F",
    // A cached copy becomes the last one.
    "keep B none; keep C none; write A F large; settle; read B F; | drain C B; link slow;
     forget-and-crash C A B; settle; empty-cache B",
    // A client reads from a node that is still joining.
    "write A F ?; write B E ?; | link slow | link lossy; | stop A; join-and-read N ? ?; kill N; start N",
    // An answer depends on the moment of the question.
    "replicas A 1 | replicas A 2; write-and-ask A F locate; write-and-ask B E get; relink-and-crash C; leave-in-outage A",
    "keep B none; keep C none; write A F large; settle; stop A | run-only B; read-absent B; relink-and-crash B",
    "link slow | link lossy; write A F large; cut-one-way B; write B F ?; restart A; clone C",
];

/// Runs and reports one sequence. Fails with the kind of its violation.
fn run_sequence(seed: u64, job: usize, steps: &[Step]) -> Result<RunReport, String> {
    report_sequence(&format!("seed {seed}"), steps, |steps, shows_logs| {
        IsolatedRun::take(seed, job, steps, shows_logs).report
    })
}

#[test]
fn random_steps_and_faults_break_no_property() {
    isolation::serve_if_child();
    let first = read_seed("CELLFS_TEST_CELL_SEED");
    if let Ok(text) = std::env::var("CELLFS_TEST_CELL_STEPS") {
        let steps = CATALOG
            .parse(&text)
            .unwrap_or_else(|why| panic!("CELLFS_TEST_CELL_STEPS: {why}"));
        run_sequence(first, 0, &steps).expect("no violation");
        return;
    }
    let seeds = SeedRange {
        first,
        count: sized("CELLFS_TEST_SIMULATED_SEQUENCES", 3, 12),
        time: read_seconds("CELLFS_TEST_CELL_S", 0),
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
    };
    run_seed_range(seeds, |seed, job| {
        run_sequence(seed, job, &generate(CATALOG, seed))
    });
}

#[test]
fn seeds_reach_every_kind_of_step_and_can_be_replayed() {
    assert_seeds_cover(CATALOG);
}

/// Lists of steps that once broke a property, each with a seed whose thresholds and schedule showed it.
const FORMER_VIOLATIONS: &[(u64, &str)] = &[
    // An undo goes back to content that blocks a purge, because a node that was cut off has saved it again.
    (
        43_088,
        "join n2 share; join n3 share; settle; keep n3 none; keep n1 none; write n2 a/2 large; settle; \
         run-only n3; read-absent n3; relink-and-crash n3; use-store n3; race n3 cut; settle; write n1 a/2 small; \
         write n1 a/1 large; settle; cut-off n2; write n3 a/2 small; save-unchanged n2 a/2; purge n3 a/2 before; \
         settle; lock-paths n1 cut; undo n1 a/2 latest",
    ),
    // The log failed after a purge had removed the inputs of an earlier merge.
    (
        42_174,
        "join n2 share; write n1 b/2 small; run-only n2; append n2 b/2; run-only n1; write n1 b/2 small; \
         settle; purge-beside-busy n2 b/2 before; write n1 a/1 small; settle; undo n2 a/1 edit",
    ),
    // The last proposal for an ordered directory kept the history before a cut, so a purge missed a version.
    (
        32_972,
        "join n2 share; join n3 share; write-blob n3 b/2; write-blob n3 b/1; convert n3 b force; \
         crash n2 purge b/2 large; write n2 b/2 large; race-to-create n1; write n2 b/2 large; settle; \
         policy n2 second+history; gc n2; purge-in-transit n2 n1 b/1",
    ),
    // A node whose clock was ahead believed the dates of a clock that was behind, once its own was right again.
    (
        32_654,
        "join n2 share; join n3 none; join n4 none; clock n4 ahead; settle; write n3 b/2 small; \
         write-and-kill n3 a/2 large; export n3; write n1 a/2 small; write n4 b/1 large; use-store n4; \
         policy n1 month+history; settle; write n1 b/2 small; write n1 b/2 small; write n1 b/1 small; \
         write n1 b/1 small; clock n3 behind; write n3 a/2 small; write-and-ask n3 b/2 get",
    ),
    // A fallback that a cut has removed from the history meets the purge of another file.
    (
        3_000_115,
        "join n2 share; join n3 none; replicas n3 2; settle; write-blob n2 b/1; settle; convert n1 b force; \
         policy n3 second+history; gc n3; gc n1; settle; write n1 a/1 large; purge n1 a/1 whole",
    ),
    // An edit meets the first half of a save through a backup, and then the second.
    (
        3_000_124,
        "join n2 share; join n3 share; settle; write n1 b/1 large; write n1 b/2 large; settle; cut-off n2; \
         save n1 b/1 large removal; save n3 b/2 small backup; write n2 b/1 large; write n2 b/2 large; settle",
    ),
    // A name is used again after a cut has removed its earlier file from the history.
    (
        13,
        "write n1 top small; settle; delete n1 top; policy n1 second+history; gc n1; write n1 top small",
    ),
    // A volume is created and removed while a disk is full.
    (
        158,
        "join n2 share; settle; fill-disk n2; remove-volume n1 small; settle",
    ),
    // A restored node is to become the only voter.
    (
        1072,
        "join n2 share; join n3 share; settle; count n1; voters n1 self; back-up n3; count n1; restore-backup n3; \
         voters n3 self; count n2",
    ),
    // The default branch stays at a commit that a cut keeps without a purged file.
    (
        5092,
        "join n3 none; write n1 a/2 small; settle; run-only n3; write n3 a/1 large; copy n3 a/2 b/2; run-only n1; \
         purge n1 a whole; settle; put n3 b/2 small 1; policy n1 second+history; gc n1",
    ),
    // A node cannot store that it has left.
    (
        5052,
        "join n2 share; settle; fill-disk n2; force-leave n2; settle",
    ),
    // The cache of a draining node has the last copy.
    (
        10059,
        "join n2 share; join n3 none; keep n1 none; write n2 a/1 large; settle; read n1 a/1; drain n3 n1; \
         forget n1 n2; settle; empty-cache n1",
    ),
    // A member that lacks the manifest of an expired version seems to have all of its zero bytes.
    (
        10091,
        "join n2 share; write n1 b/2 large; write n1 b/2 large; settle; policy n1 second+history; gc n1; gc n2; \
         policy n1 all; settle; join n4 share; settle; stop n2",
    ),
    // A rewritten commit is as far from its original as from the deletion that follows in the same second.
    (
        10303,
        "write n1 b/2 small; write n1 b/1 small; purge n1 b/2 whole; delete n1 b/1; restore n1 b/1 directory first",
    ),
    // A purge rewrites two commits of one second that have the same message.
    (
        3060,
        "write n1 a/1 small; write n1 a/2 small; write n1 a/2 small; purge n1 a/1 whole; restore n1 a/2 directory first",
    ),
    // A later edit of the same second differs from a rewritten commit in as many files as the original does.
    (
        151217,
        "write n1 b/1 large; write n1 b/2 small; purge n1 b/1 whole; append n1 b/2; delete n1 b/2; \
         restore n1 b/2 directory first",
    ),
    // A late head brings a commit back from behind a cut, and a purge erases a file of that commit.
    (
        152151,
        "join n2 share; join n3 share; join n4 all; settle; write n3 b/2 large; settle; cut-off n3; \
         write n3 a/1 large; write n3 b/2 large; delete n2 b/2; put n3 a/2 small 1; policy n2 second+history; gc n2; \
         settle; policy n1 month+history; settle; write n1 b/1 small; purge n1 b whole",
    ),
    // A node whose clock is behind makes a cut.
    (
        155346,
        "join n2 share; join n3 share; write n1 a/2 small; write n1 b/2 small; pass-month; delete n1 a/2; \
         write n1 b/2 small; pass-month; policy n1 month+history; gc n1; settle; clock n1 behind; gc n1",
    ),
    // The only member makes a cut while its clock is behind.
    (
        155346,
        "write n1 a/2 small; write n1 b/2 small; pass-month; delete n1 a/2; write n1 b/2 small; pass-month; \
         policy n1 month+history; gc n1; clock n1 behind; gc n1; clock n1 right",
    ),
    // A node starts twice within a second, the second time from a backup.
    (
        156262,
        "join n2 share; join n3 share; write n3 b/2 small; settle; back-up n1; write n3 b/2 small; \
         write n3 b/2 small; write n3 b/2 small; settle; restore-backup n1; write n3 b/2 small",
    ),
    // The only download of an old version stalls once.
    (
        156550,
        "join n2 share; join n3 share; join n4 none; settle; write n1 a/1 large; back-up n1; write n1 a/2 small; \
         fill-disk n1; write n2 b/1 large; write n1 a/2 small; delete n1 a/1; gc n1; batch n4 a/1 b/1 small",
    ),
    // A purge takes the content of a change that waits for the voters: new content, and then a copy.
    (
        157566,
        "join n2 share; join n3 share; settle; order n1 a on; write n3 b/1 large; settle; write n1 a/2 small; \
         run-only n1; write n1 a/1 large; copy n1 a/1 b/2; run-only n3; purge n3 b whole; settle",
    ),
    (
        157566,
        "join n2 share; join n3 share; settle; order n1 a on; write n3 b/1 large; settle; write n1 a/2 small; \
         run-only n1; copy n1 b/1 a/1; run-only n3; purge n3 b whole; settle",
    ),
    // The voters accept such a change after the prune, while two members are still away.
    (
        3,
        "join n2 share; join n3 share; join n4 all; settle; order n3 a on; write n3 b/1 large; settle; \
         write n1 a/2 small; run-only n1; write n1 a/1 large; copy n1 a/1 b/2; run-only n3; purge n3 b whole; \
         start n1; settle",
    ),
    // A second purge removes the version that holds the first one, and is held itself.
    (
        60089,
        "join n2 share; join n3 none; settle; write n3 a/2 small; settle; run-only n2; append n2 a/2; \
         write n2 top small; run-only n3; write n3 a/2 small; purge n3 a/2 at; batch n3 b/2 b/1 small; settle; \
         run-only n2; write n2 b/2 large; copy n2 b/2 a/1; batch n2 top b/2 small; run-only n1; \
         ask-leader n1 top large lazy; purge n1 a whole; settle",
    ),
    // A purge of a directory meets a generated `.gitattributes`, which a later large file needs again.
    (
        1,
        "join n2 share; join n3 share; settle; write n1 b/1 large; crash n3 purge b/1 large; purge n2 b whole; \
         write n2 b/1 large; write n2 b/1 small; purge n2 b/1 before",
    ),
    // A path is written again after its purge, and a purge on another node takes a copy of the new content.
    (
        80041,
        "join n2 share; join n3 share; write n3 a/1 large; write n2 b/1 small; settle; run-only n3; \
         purge n3 a whole; write n3 a/1 small; copy n3 a/1 b/2; run-only n2; purge n2 b whole",
    ),
    // The inode of a converted file's blob outlasts a cut, so that no purge can list the blob.
    (
        170177,
        "write-blob n1 a/1; convert n1 a plain; policy n1 second+history; gc n1; purge n1 a/1 whole",
    ),
    // A node dies after it has stored the chunks of a conversion, and before the commit.
    (
        171045,
        "join n2 share; join n3 share; replicas n1 1; settle; write-blob n3 b/1; remove-volume n2 small; \
         write-blob n3 b/2; settle; crash n2 convert b/1 large; convert n3 b plain; crash n1 purge b/1 large; settle",
    ),
    // A purge rewrites the merge at a cut, which is the only commit with a version of a large file.
    (
        171520,
        "join n2 share; join n3 share; replicas n1 all; settle; write-blob n1 a/2; write-blob n3 a/1; settle; \
         convert n2 a plain; write-blob n1 a/1; settle; purge n1 a/2 before; policy n1 second+history; gc n1; gc n2; \
         drain n1 n2; restart n1; policy n1 month+history; settle; order n3 a on; write n3 a/2 large; \
         write n1 a/1 small; delete n1 a/2; settle; write n1 b/2 large; settle; purge n1 b/2 whole",
    ),
    // A disk has no room at all when its node is to forget a member.
    (
        9300796,
        "join n2 share; join n3 share; forget-stolen n2 n1; count n2; fill-disk n2; write-until-refused n2; forget n2 n3",
    ),
    // A lost pack had the manifest of an object of which the node has no copy.
    (
        65,
        "join n2 share; join n3 none; write n1 a/1 large; write n2 b/1 small; count n2; count n3; remove-file n1 \
         kill; write n2 b/2 small; remove-file n1 kill; add n2 large command; remove-file n1 stop; add n2 large \
         command; remove-file n1 kill; order n3 a on; remove-file n2 stop; add n2 large command; remove-file n1 stop",
    ),
    // A disk has no room at all when a purge is to rewrite a pack that has the chunks of other files.
    (
        37004,
        "join n2 share; join n3 share; replicas n1 2; settle; write n2 b/1 large; remove-volume n1 large; \
         write n3 b/2 large; add n2 small command; free-room n3 policy b/2; free-room n2 policy b/1; \
         forget-stolen n1 n2; free-room n1 purge b/2; write-until-full n1 stop; protect n1 off; settle; \
         write n1 b/1 large; write-until-full n1 run; write-until-full n3 stop; free-room n1 purge b/1",
    ),
    // The list of expected files seemed older than the node's start, so a clean stop counted as a crash.
    (
        39576,
        "join n2 share; join n3 share; settle; write n2 a/2 large; write n3 b/2 small; stop n1; count n2; \
         write n2 a/1 small; settle; stop n2; settle; write n2 b/1 large; stall n1 threads; delete n2 b/1; \
         write n3 b/2 large; purge n2 b/1 whole; pass-month; remove-volume n3 large; settle; \
         policy n3 second+history; write n3 b/1 large; remove-file n2 stop",
    ),
    // A damaged list of copies made a purged file count as a replica, which no scrub could repair.
    (
        41164,
        "join n2 share; join n3 share; settle; write n2 b/1 small; write n1 b/2 large; \
         join-and-read n4 none plain; kill n4; start n4; cut-one-way n3; crash n3 convert a/1 small; \
         ask-leader n1 a/1 large lazy; settle; write n1 b/1 large; write n2 b/2 small; add n1 small command; \
         free-room n1 purge b/1; flip-bit n2",
    ),
    // A voter with a small cache evicted the large file of a proposal before it had admitted the commit.
    (
        41232,
        "join n2 share; join n3 none; settle; forget n1 n3; write n1 a/1 large; settle; replicas n1 2; settle; \
         order n1 a on; write-voted n1 a/1; write n1 a/1 large; put n2 a/2 small 1; link slow; \
         purge n1 a/1 before; sync n1 never 1; gc n1; gc n1; voters n1 self; write-voted n2 a/2",
    ),
];

#[test]
fn former_violations_stay_away() {
    for (seed, text) in FORMER_VIOLATIONS {
        let steps = CATALOG.parse(text).expect("valid steps");
        let report = run_sequence(*seed, 0, &steps).expect("no violation");
        assert!(2 * report.accepted > steps.len(), "{report:?}");
    }
}

/// The test takes this list and no seeded one, because the simulation has a source of chance that is still unknown. Some
/// seeded sequences have two schedules, and take the rarer one in about one run of four. The limits in
/// `docs/dev/simulation.md` say what has been ruled out.
const REPLAYED_STEPS: &str = "join n2 share; join n3 none; write n1 a/1 large; count n2; cut-off n3; \
    write n3 a/1 small; put n2 b/1 small 2; settle; purge n1 a/1 before; kill n2";

#[test]
fn a_short_sequence_replays_exactly() {
    let steps = CATALOG.parse(REPLAYED_STEPS).expect("valid steps");
    let first = read_seed("CELLFS_TEST_CELL_SEED");
    let mut digests = Vec::new();
    for seed in (first..).take(sized("CELLFS_TEST_SIMULATED_REPLAYS", 1, 2)) {
        let [once, again] = [0, 1].map(|job| IsolatedRun::take(seed, job, &steps, false));
        assert!(once.report.accepted > 0, "{:?}", once.report);
        assert_eq!(
            once.digests, again.digests,
            "seed {seed}: {:#?}",
            once.report.trace
        );
        assert!(
            !digests.contains(&once.digests),
            "seed {seed} repeats another"
        );
        digests.push(once.digests);
    }
}
