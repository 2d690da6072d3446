//! Wrong clocks and outdated policies on real nodes.

use std::fs;
use std::time::Duration;

use cellfs_base::{calendar, clock};
use cellfs_history::reports::LogEntry;
use cellfs_retention::reports::{PurgeReport, PurgeState};
use harness::git::{self, git};
use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, wait_converged, wait_until};
use testkit::fresh_noise;

use super::history::{clone, stores};
use super::{
    ATTRIBUTES, EXPIRED, commit, days_later, failure, file_log, gc, json_field, kept, remove,
    retention,
};

const FIVE_YEARS: u32 = 1825;

fn with_right_clock(setup: TestNodeBuilder) -> RunningNode {
    setup.under([""; 0]).start()
}

fn now_s() -> i64 {
    clock::now_ns() / 1_000_000_000
}

/// Returns a time that is after all earlier commits and before all later ones.
fn moment() -> String {
    let second = now_s();
    wait_until(SOON, || now_s() > second, String::new);
    calendar::format_utc(second).replace(' ', "T")
}

fn volume_log(node: &RunningNode) -> Vec<LogEntry> {
    json_field(node, &["log", "--json", "--volume", "cell"], "log")
}

fn restore<'a>(path: &'a str, when: &'a str) -> [&'a str; 6] {
    ["restore", "--volume", "cell", path, "--at", when]
}

fn clock_warnings(node: &RunningNode) -> String {
    let all = node.status().warnings.into_iter();
    all.filter(|warning| warning.contains("clock")).collect()
}

#[needs::fuse]
#[test]
fn node_that_is_alone_with_a_wrong_clock_removes_nothing_and_says_why() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.prune_history("30d");
    commit(&a, ".gitattributes", ATTRIBUTES);
    commit(&a, "film.bin", fresh_noise(100_000));
    commit(&a, "notes", "first version");
    remove(&a, "film.bin");
    commit(&a, "notes", "second version");
    wait_converged(&[&a, &b], "cell", SOON);
    gc(&a);
    let name = b.name().to_owned();
    b.stop();

    let a = days_later(a.stop(), 100);
    let report = gc(&a);
    let why = report.blocked.expect("a reason");
    assert!(why.contains(&format!("cellfs node forget {name}")), "{why}");
    assert_eq!((report.freed.versions, kept(&a, "absent-member")), (0, 1));
    let a = days_later(a.stop(), FIVE_YEARS);
    assert!(gc(&a).blocked.expect("a reason").contains("clock"));
    assert!(clock_warnings(&a).contains("this node") && stores(&a, "first version"));

    a.cli(&["node", "forget", &name]);
    assert_eq!(gc(&a).freed.versions, 1);
    assert!(!stores(&a, "first version"));
}

#[slow]
#[needs::fuse]
#[test]
fn node_keeps_what_others_have_cut_too_early_until_its_own_period_ends() {
    let lab = TestCluster::with_timeout(Duration::from_secs(300));
    let [a, b, c] = lab.cell(3).try_into().expect("three nodes");
    a.prune_history("30d");
    a.write("secret", "old password");
    commit(&a, "notes", "first version");
    let first = file_log(&a, "notes").remove(0).id;
    let then = moment();
    a.write("secret", "new password");
    commit(&a, "notes", "second version");
    wait_converged(&[&a, &b, &c], "cell", SOON);
    let [a, b, c] = [a, b, c].map(RunningNode::stop);

    // The cut is at a commit whose parent never reaches node a.
    let [b, c] = [b, c].map(TestNodeBuilder::start);
    commit(&b, "notes", "third version");
    commit(&b, "notes", "fourth version");
    wait_converged(&[&b, &c], "cell", SOON);
    let [b, c] = [b.stop(), c.stop()].map(|setup| days_later(setup, FIVE_YEARS));
    for node in [&b, &c] {
        let is_cut = || gc(node).blocked.is_none() && !stores(node, "third version");
        wait_until(SOON, is_cut, || node.log());
    }
    let [b, c] = [b.stop(), c.stop()].map(with_right_clock);
    let a = a.start();
    a.wait_for("notes", "fourth version");
    wait_until(SOON, || a.log().contains("pruned"), || a.log());
    gc(&a);

    assert!(volume_log(&a).iter().any(|entry| entry.id == first));
    assert!(file_log(&a, "notes").iter().any(|entry| entry.id == first));
    for when in [&first, &then] {
        assert_eq!(a.read(&format!(".cellfs/at/{when}/notes")), "first version");
    }
    git::fsck(&a.repo("cell"));
    let [ours, theirs] =
        [&a, &b].map(|node| git(&clone(&lab, node, node.name()), &["rev-list", "HEAD"]));
    assert_eq!(ours, theirs);

    // A purge on another node cannot list the old password.
    let purge = ["volume", "purge", "--volume", "cell", "secret", "--yes"];
    let is_done = |node: &RunningNode| {
        let listing = node.cli(&["volume", "purge", "--json"]);
        let report: PurgeReport = serde_json::from_str(&listing).expect("JSON");
        let mut nodes = report.purges.iter().flat_map(|purge| &purge.nodes);
        nodes.all(|node| node.state == PurgeState::Done)
    };
    b.try_cli(&purge);
    let is_told = || {
        a.cli(&["status"])
            .contains("cellfs volume purge on this node")
    };
    wait_until(SOON, is_told, || a.cli(&["status"]));
    assert!(!is_done(&a) && stores(&a, "old password"));
    a.cli(&purge);
    wait_until(SOON, || is_done(&a), || a.cli(&["volume", "purge"]));
    assert!(!stores(&a, "old password"));
    a.cli(&restore("notes", &then));
    c.wait_for("notes", "first version");
    git::fsck(&a.repo("cell"));

    wait_converged(&[&a, &b, &c], "cell", SOON);
    let nodes = [a, b, c].map(RunningNode::stop);
    let [a, _b, _c] = nodes.map(|setup| days_later(setup, 40));
    let is_released = || gc(&a).blocked.is_none() && !stores(&a, "second version");
    wait_until(SOON, is_released, || a.log());
    assert!(failure(&a, &restore("notes", &then)).1.contains(EXPIRED));
    git::fsck(&a.repo("cell"));
}

#[needs::fuse]
#[test]
fn times_stay_right_after_a_commit_from_the_future() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "config", "first password");
    wait_converged(&[&a, &b], "cell", SOON);
    let b = days_later(b.stop(), FIVE_YEARS);
    commit(&b, "note", "from the future");
    a.wait_for("note", "from the future");
    let warning = clock_warnings(&a);
    assert!(warning.contains(b.name()) && warning.contains("5 years ahead"));
    let (code, messages) = failure(&a, &restore("config", "0s"));
    assert!(code == Some(0) && messages.contains("times may be wrong"));

    let b = b.stop();
    commit(&a, "config", "second password");
    let then = moment();
    commit(&a, "config", "no password");
    let b = with_right_clock(b);
    b.wait_for("config", "no password");
    wait_until(
        SOON,
        || clock_warnings(&a).is_empty(),
        || clock_warnings(&a),
    );
    for node in [&a, &b] {
        let log = [volume_log(node), file_log(node, "note")].concat();
        let is_recent = |entry: &LogEntry| (0..600).contains(&(now_s() - entry.time));
        assert!(log.iter().all(is_recent), "{log:?}");
        let path = format!(".cellfs/at/{then}/config");
        assert_eq!(node.read(&path), "second password");
    }
    let date = git(&clone(&lab, &a, "clone"), &["log", "-1", "--format=%ct"]);
    assert!(date.parse::<i64>().expect("a number") <= now_s());
    b.cli(&[
        "volume", "purge", "--volume", "cell", "config", "--before", "0s", "--yes",
    ]);
    assert!(!stores(&b, "second password"));
}

#[needs::fuse]
#[test]
fn file_deleted_under_a_clock_that_is_behind_stays_for_the_period() {
    let lab = TestCluster::new();
    let a = lab.node("a").clock_ahead("-90d").start();
    a.keep_only("30d");
    commit(&a, ".gitattributes", ATTRIBUTES);
    let content = fresh_noise(100_000);
    commit(&a, "film.bin", &content);
    let written = file_log(&a, "film.bin").remove(0).id;
    let a = with_right_clock(a.stop());

    let a = a.stop().clock_ahead("-3000d").start();
    remove(&a, "film.bin");
    let meanwhile = moment();
    let a = with_right_clock(a.stop());
    assert_eq!((gc(&a).freed.versions, kept(&a, "within")), (0, 1));
    let (code, message) = failure(&a, &restore("film.bin", &meanwhile));
    assert!(code == Some(1) && message.contains("a clock was wrong"));

    a.cli(&restore("film.bin", &written));
    assert!(fs::read(a.at("film.bin")).expect("read") == content);
}

#[slow]
#[needs::fuse]
#[test]
fn lone_node_lets_nothing_expire_by_itself_in_the_hour_after_a_leap() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.prune_history("30d");
    commit(&a, ".gitattributes", ATTRIBUTES);
    commit(&a, "notes", "first version");
    commit(&a, "film.bin", fresh_noise(100_000));
    remove(&a, "film.bin");
    commit(&a, "notes", "second version");
    let count_expired = |node: &RunningNode| retention(node, &[]).expired.versions;

    // The hour outlasts a restart.
    let a = days_later(days_later(a.stop(), 200).stop(), 200);
    std::thread::sleep(Duration::from_secs(25));
    assert!(count_expired(&a) == 1 && stores(&a, "first version"));
    assert_eq!(clock_warnings(&a), "");

    let a = a.stop().clock_ahead(&format!("+{}h", 200 * 24 + 2)).start();
    wait_until(
        SOON,
        || count_expired(&a) == 0,
        || a.cli(&["volume", "retention"]),
    );
}
