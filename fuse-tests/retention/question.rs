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
fn terminal_is_asked_before_versions_expire_and_a_script_is_told() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, ".gitattributes", ATTRIBUTES);
    commit(&node, "film.bin", fresh_noise(5000));
    commit(&node, "film.bin", fresh_noise(6000));
    let policy = || retention(&node, &[]).policy;
    let initial = policy();
    let loss = "1 old version of large files";
    for keys in ["n\n", "\n", "\x04"] {
        assert_asks(&node, "--keep-daily 7", keys, loss, 1);
    }
    assert_goes_ahead(&node, "--keep-daily 7 --dry-run");
    assert_eq!(policy(), initial);
    assert_goes_ahead(&node, "--keep-within 1d");

    assert_asks(&node, "--keep-daily 7 --json", "y\n", loss, 0);
    assert_eq!(policy().map(|policy| policy.keep_daily), Some(7));
    // The version has expired already.
    assert_goes_ahead(&node, "--keep-daily 6");
    assert_goes_ahead(&node, "--keep-all");
    assert_goes_ahead(&node, "--keep-daily 5 --yes");
    assert_eq!(policy().map(|policy| policy.keep_daily), Some(5));

    node.cli(&["volume", "retention", "--keep-all"]);
    commit(&node, "other.bin", fresh_noise(7000));
    commit(&node, "other.bin", fresh_noise(8000));
    let printed = node.cli(&["volume", "retention", "--keep-daily", "4"]);
    assert!(printed.contains("previous policy kept"), "{printed}");
    assert_eq!(policy().map(|policy| policy.keep_daily), Some(4));
    let help = node.cli(&["volume", "retention", "--help"]);
    assert!(help.contains("omitted flags keep nothing"), "{help}");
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
    assert_goes_ahead(&node, "--keep-within 1d");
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
    assert_asks(&node, "--keep-within 1d --history", "n\n", "1 snapshot", 1);
}

#[needs::fuse]
#[test]
fn amend_changes_only_the_named_flag() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "notes", "morning");
    let whole = "--keep-within 2d --keep-monthly 3 --history --history-of nightly-*";
    retention(&node, &Vec::from_iter(whole.split(' ')));

    let report = retention(&node, &["--keep-daily", "7", "--amend"]);
    let policy = report.policy.expect("a policy");
    assert_eq!(policy.keep_within, 2 * 86_400);
    assert_eq!((policy.keep_daily, policy.keep_monthly), (7, 3));
    assert_eq!(report.history.expect("a rule").refs, ["nightly-*"]);

    retention(&node, &["--keep-all"]);
    let refused = node.try_cli(&["volume", "retention", "--keep-daily", "7", "--amend"]);
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(retention(&node, &[]).policy, None);
}
