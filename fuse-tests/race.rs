//! Concurrent edits of a file through two mounts, using common save and write patterns.
//!
//! Edits to the same record or the same last line cannot merge. Every such version that no later
//! writer has seen becomes a conflict copy. Appending to a log while a peer edits earlier lines
//! creates almost no copies.
//!
//! `CELLFS_TEST_RACE_ROUNDS` sets the number of rounds.
//!
//! Commits happen at arbitrary points. The writers pause periodically and the nodes must converge.
//! Every acknowledged line must then be in the file or in a listed conflict copy, unless a writer
//! read and deleted the line. At the end, every line must be in the history of both nodes.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use harness::account::{
    LossDetector, assert_none, failures, format_counts, history, missing_from_history, scan_mount,
};
use harness::edits::{ALL, EditLedger, LINE, LedgerWriter, LineToken, SaveStyle, files};
use harness::tree::same_soon;
use harness::{RunningNode, SOON, TestCluster, git, rounds, wait_converged, wait_until};
use testkit::read_seed;

/// The number of rounds between checks.
const STEP: usize = 10;

fn all_rounds(default: usize) -> usize {
    rounds("CELLFS_TEST_RACE_ROUNDS", default)
}

/// Two nodes and the ledger of acknowledged writes.
struct EditRace<'a> {
    nodes: &'a [RunningNode],
    ledger: &'a EditLedger,
    most_copies: usize,
    max_invalidation_delay: Duration,
    losses: LossDetector,
}

impl<'a> EditRace<'a> {
    fn new(nodes: &'a [RunningNode], ledger: &'a EditLedger) -> Self {
        Self {
            nodes,
            ledger,
            most_copies: 0,
            max_invalidation_delay: Duration::ZERO,
            losses: LossDetector::default(),
        }
    }

    fn writer(&self, id: u16) -> LedgerWriter<'a> {
        let mut w = LedgerWriter::new(self.ledger, id, 0, read_seed("CELLFS_TEST_RACE_SEED"));
        w.pauses = true;
        w
    }

    /// Checks the invariants while the writers are paused. Returns the conflict copies.
    fn check(&mut self, about: &str) -> Vec<PathBuf> {
        let both = [&self.nodes[0], &self.nodes[1]];
        wait_converged(&both, "cell", SOON);
        let delay = same_soon(both[0].dir(), both[1].dir());
        self.max_invalidation_delay = self.max_invalidation_delay.max(delay);
        let shown = scan_mount(both[0].dir());
        assert_none(&format!("lines that nobody wrote, {about}"), &shown.wrong);
        let book = self.ledger.contents();
        let repo = both[0].repo("cell");
        let lost = self.losses.check(&book, &shown.tokens, &repo);
        assert_none(&format!("lines are lost, {about}"), &lost);
        assert_none("programs met errors", &failures(&book));
        let all = files(both[0].dir()).into_iter();
        let copies: Vec<PathBuf> = all.filter(|p| is_copy(p)).collect();
        let listed = both[1].cli(&["conflicts", "--json"]);
        for c in &copies {
            let name = c.file_name().unwrap_or_default().to_string_lossy();
            assert!(listed.contains(&*name), "{name} is not in {listed}");
        }
        self.most_copies = self.most_copies.max(copies.len());
        copies
    }
}

/// Stops the nodes and asserts that both histories contain every acknowledged line.
fn check_histories(nodes: Vec<RunningNode>, ledger: &EditLedger, most_copies: usize) {
    let book = ledger.contents();
    eprintln!(
        "{}; {} lines, {} taken away, at most {most_copies} copies at once",
        format_counts(&book.counts),
        book.written.len(),
        book.removed.len(),
    );
    for n in nodes {
        let repo = n.repo("cell");
        n.stop();
        git::fsck(&repo);
        // The third writer uses the first node.
        let forgotten = missing_from_history(&book, &history(&repo), |who| who % 2);
        assert_none("lines are in no commit", &forgotten);
    }
}

fn is_copy(path: &Path) -> bool {
    path.to_string_lossy().contains(".conflict-")
}

/// Runs `STEP` rounds, starting the two actions simultaneously in every round.
fn run_rounds<A: Send, B: Send>(
    a: &mut A,
    b: &mut B,
    here: impl Fn(&mut A) + Send,
    there: impl Fn(&mut B) + Send,
) {
    // Unlike a barrier, a channel releases one writer when the other panics.
    let (start, started) = sync_channel(0);
    std::thread::scope(|s| {
        s.spawn(move || {
            for _ in 0..STEP {
                start.send(()).expect("the other writer is running");
                here(a);
            }
        });
        s.spawn(move || {
            for _ in 0..STEP {
                started.recv().expect("the other writer is running");
                there(b);
            }
        });
    });
}

fn lab(count: usize) -> TestCluster {
    TestCluster::with_timeout(Duration::from_secs(240 + count as u64))
}

#[slow]
#[needs::fuse]
#[test]
fn concurrent_editors_lose_no_lines() {
    let count = all_rounds(ALL.len() * ALL.len() * STEP);
    let lab = lab(count);
    let nodes = lab.cell(2);
    let ledger = EditLedger::default();
    let mut race = EditRace::new(&nodes, &ledger);
    let mut a = race.writer(1);
    let mut b = race.writer(2);
    let at_a = nodes[0].at("f");
    let at_b = nodes[1].at("f");
    a.fill(&at_a, 30, false).expect("written");
    race.check("at first");
    for step in 0..count.div_ceil(STEP) {
        let ha = ALL[step % 4];
        let hb = ALL[step / 4 % 4];
        run_rounds(
            &mut a,
            &mut b,
            |w| w.edit(&at_a, ha).expect("saved"),
            |w| w.edit(&at_b, hb).expect("saved"),
        );
        for copy in race.check(&format!("{ha:?} against {hb:?}")) {
            a.remove(&copy).expect("removed");
        }
    }
    let most = race.most_copies;
    check_histories(nodes, &ledger, most);
}

/// Appends to an open log while the peer, and optionally a local writer, edits the log. Returns the
/// peak number of conflict copies and the number of edits that replaced unread lines.
fn race_log_with_edits(how: &[SaveStyle], tail: usize, also_here: bool) -> (usize, usize) {
    let count = all_rounds(ALL.len() * STEP);
    let lab = lab(count);
    let nodes = lab.cell(2);
    let ledger = EditLedger::default();
    let mut race = EditRace::new(&nodes, &ledger);
    let [mut a, mut b, mut c] = [1, 2, 3].map(|id| race.writer(id));
    for w in [&mut b, &mut c] {
        w.tail = tail;
        w.lines_max = usize::MAX;
        w.replace_percent = 10;
    }
    // The local editor only replaces lines, so that the append offset does not move.
    c.replace_percent = 100;
    let at_a = nodes[0].at("log");
    let at_b = nodes[1].at("log");
    a.fill(&at_a, 100, false).expect("written");
    race.check("at first");
    let held = OpenOptions::new().append(true).open(&at_a).expect("opened");
    for step in 0..count.div_ceil(STEP) {
        let how = how[step % how.len()];
        let log = |a: &mut LedgerWriter<'_>| {
            a.log(&at_a, &held).expect("logged");
        };
        if also_here {
            std::thread::scope(|s| {
                s.spawn(|| {
                    for _ in 0..STEP {
                        c.edit(&at_a, SaveStyle::InPlace).expect("saved");
                    }
                });
                run_rounds(&mut a, &mut b, log, |w| {
                    w.edit(&at_b, how).expect("saved");
                });
            });
        } else {
            run_rounds(&mut a, &mut b, log, |w| {
                w.edit(&at_b, how).expect("saved");
            });
        }
        race.check(&format!("a log against {how:?}"));
    }
    // Writes through the descriptor must reach the main file, not a conflict copy.
    let last = a.log(&at_a, &held).expect("logged");
    held.sync_all().expect("synced");
    let among = |path: &Path| fs::read(path).is_ok_and(|t| has(&t, last));
    if tail > 0 {
        for at in [&at_a, &at_b] {
            wait_until(
                SOON,
                || among(at),
                || format!("{last:?} is not in {}", at.display()),
            );
        }
    }
    race.check("at last");
    let most = race.most_copies;
    drop(held);
    check_histories(nodes, &ledger, most);
    (most, ledger.contents().blind.len())
}

fn has(text: &[u8], token: LineToken) -> bool {
    let line = token.line();
    text.split(|b| *b == b'\n').any(|l| *l == line[..LINE - 1])
}

/// The number of temporary conflict copies allowed.
const COPIES_MAX: usize = 3;

#[slow]
#[needs::fuse]
#[test]
fn open_log_merges_with_remote_edits() {
    let edits = [SaveStyle::InPlace, SaveStyle::Renamed, SaveStyle::Truncated];
    let (most, blind) = race_log_with_edits(&edits, 30, false);
    // An edit that replaces unread lines while the log grows may add a conflict copy.
    let allowed = COPIES_MAX + blind;
    assert!(most <= allowed, "{most} copies, {blind} blind edits");
}

#[slow]
#[needs::fuse]
#[test]
fn open_log_survives_remote_appends() {
    race_log_with_edits(&ALL, 0, false);
}

#[slow]
#[needs::fuse]
#[test]
fn open_log_survives_local_and_remote_edits() {
    let edits = [SaveStyle::InPlace, SaveStyle::Renamed, SaveStyle::Truncated];
    race_log_with_edits(&edits, 30, true);
}

const RECORDS: usize = 64;

#[slow]
#[needs::fuse]
#[test]
fn open_record_file_never_mixes_versions() {
    let count = all_rounds(ALL.len() * STEP);
    let lab = lab(count);
    let nodes = lab.cell(2);
    let ledger = EditLedger::default();
    let mut race = EditRace::new(&nodes, &ledger);
    let mut a = race.writer(1);
    let mut b = race.writer(2);
    let paths = [nodes[0].at("db"), nodes[1].at("db")];
    a.fill(&paths[0], RECORDS, true).expect("written");
    race.check("at first");
    let open = |p: &PathBuf| {
        let f = OpenOptions::new().read(true).write(true).open(p);
        f.expect("opened")
    };
    let held = open(&paths[0]);
    let mut mine = vec![0; (RECORDS + 1) * LINE];
    held.read_exact_at(&mut mine, 0).expect("read");
    for step in 0..count.div_ceil(STEP) {
        let mut here = (&mut a, &mut mine);
        run_rounds(
            &mut here,
            &mut b,
            |(a, mine)| {
                let at = 1 + a.rng.below(RECORDS);
                let [_, new] = a.record(&paths[0], &held, at).expect("written");
                mine[at * LINE..][..LINE].copy_from_slice(&new.line());
                // The descriptor never shows remote writes.
                let mut now = vec![0; mine.len()];
                held.read_exact_at(&mut now, 0).expect("read");
                assert!(now == **mine, "a mix of versions");
            },
            |b| {
                let at = 1 + b.rng.below(RECORDS);
                let f: File = open(&paths[1]);
                b.record(&paths[1], &f, at).expect("written");
            },
        );
        race.check(&format!("records, step {step}"));
    }
    race.check("at last");
    let most = race.most_copies;
    drop(held);
    check_histories(nodes, &ledger, most);
}
