//! What `cellfs volume retention` asks and prints before a new policy expires content.

use harness::{RunningNode, SOON, TestCluster, wait_until};
use testkit::fresh_noise;

use super::{ATTRIBUTES, commit, days_later, gc, retention};

const QUESTION: &str = "Set the policy? [y/N]";

fn assert_asks(node: &RunningNode, flags: &str, keys: &str, loss: &str, code: i32) {
    let (status, screen) = node.cli_on_terminal(&format!("volume retention {flags}"), keys);
    let (before, _) = screen.split_once(QUESTION).unwrap_or_default();
    assert!(status == Some(code) && before.contains(loss), "{screen}");
}

fn assert_goes_ahead(node: &RunningNode, flags: &str) {
    let (status, screen) = node.cli_on_terminal(&format!("volume retention {flags}"), "");
    assert!(status == Some(0) && !screen.contains(QUESTION), "{screen}");
}

#[needs::fuse]
#[test]
fn a_shorter_period_needs_a_yes_even_if_nothing_expires_yet() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, ".gitattributes", ATTRIBUTES);
    commit(&node, "film.bin", fresh_noise(5000));
    commit(&node, "film.bin", fresh_noise(6000));
    let policy = || retention(&node, &[]).policy;
    let initial = policy();
    let loss = "1 old version of large files";
    for keys in ["n\n", "\n", "\x04"] {
        assert_asks(&node, "--keep-within 0", keys, loss, 1);
    }
    assert_asks(
        &node,
        "--keep-daily 7",
        "n\n",
        "--keep-daily from 60 to 7",
        1,
    );
    for flag in ["--keep-within=29d", "--keep-monthly=0", "--history"] {
        let refused = node.try_cli(&["volume", "retention", flag]);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(
            refused.status.code() == Some(1) && said.contains("add --yes"),
            "{said}"
        );
    }
    assert_goes_ahead(&node, "--keep-daily 7 --dry-run");
    assert_eq!(policy(), initial);

    assert_goes_ahead(&node, "--keep-daily 90");
    assert_asks(&node, "--keep-within 0 --json", "y\n", loss, 0);
    assert_eq!(
        policy().map(|policy| (policy.keep_within, policy.keep_daily)),
        Some((0, 90))
    );
    assert_goes_ahead(&node, "--keep-all");
    assert_asks(&node, "--keep-within 9y", "n\n", "replaces --keep-all", 1);
    let printed = node.cli(&[
        "volume",
        "retention",
        "--keep-within=0",
        "--keep-daily=4",
        "--yes",
    ]);
    assert!(printed.contains("previous policy kept"), "{printed}");
}

#[needs::fuse]
#[test]
fn terminal_is_asked_before_commits_or_snapshots_expire() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "notes", "morning");
    commit(&node, "notes", "evening");
    let node = days_later(node.stop(), 2);
    commit(&node, "notes", "third day");
    let node = days_later(node.stop(), 4);
    node.keep_only("1d");
    let daily = "--keep-within 1d --keep-daily 4 --history";
    assert_asks(&node, daily, "y\n", " commits", 0);
    let is_cut = || {
        gc(&node);
        retention(&node, &[])
            .history
            .is_some_and(|history| history.complete_from.is_some())
    };
    wait_until(SOON, is_cut, || node.cli(&["node", "gc"]));
    assert_goes_ahead(&node, daily);
    assert_asks(&node, "--keep-daily 0", "n\n", "1 snapshot", 1);
}

#[needs::fuse]
#[test]
fn only_the_named_parts_of_a_policy_change() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "notes", "morning");
    let whole = "--keep-within 2d --keep-monthly 3 --history --history-of nightly-* --yes";
    retention(&node, &Vec::from_iter(whole.split(' ')));

    let report = retention(&node, &["--keep-daily", "70"]);
    let policy = report.policy.expect("a policy");
    assert_eq!(policy.keep_within, 2 * 86_400);
    assert_eq!((policy.keep_daily, policy.keep_monthly), (70, 3));
    assert_eq!(report.history.expect("a rule").refs, ["nightly-*"]);

    let report = retention(&node, &["--no-history"]);
    assert!(report.policy == Some(policy) && report.history.is_none());

    retention(&node, &["--keep-all"]);
    let refused = node.try_cli(&["volume", "retention", "--keep-daily", "7", "--yes"]);
    assert_eq!(refused.status.code(), Some(2));
    assert_eq!(retention(&node, &[]).policy, None);
}
