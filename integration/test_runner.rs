//! Checks that the runner of the test programs counts no test as passed that has not run.

use std::process::Command;

const SLOW: &str = "test_runner::sample_slow_test";
const UNMET: &str = "test_runner::sample_test_with_a_need";

/// Fails when the checks below start it, so that they can tell whether it has run.
fn fail_on_request() {
    assert!(
        std::env::var_os("CELLFS_TEST_SAMPLE_FAILS").is_none(),
        "the sample has run"
    );
}

#[slow]
#[test]
fn sample_slow_test() {
    fail_on_request();
}

#[needs::user_mounts]
#[test]
fn sample_test_with_a_need() {
    fail_on_request();
}

/// Starts this program as the everyday suite would, but without FUSE. Returns its success and its output.
fn run_samples(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(std::env::current_exe().expect("the test program"))
        .args(arguments)
        .env_remove("CELLFS_TEST_FULL")
        .env_remove("CELLFS_TEST_SLOW")
        .env("CELLFS_NO_FUSE", "1")
        .env("CELLFS_TEST_SAMPLE_FAILS", "1")
        .output()
        .expect("it starts");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

#[test]
fn tests_that_are_left_out_show_as_ignored_with_the_reason() {
    let (has_passed, output) = run_samples(&[SLOW, UNMET]);
    assert!(has_passed, "{output}");
    for text in [
        "0 passed; 0 failed; 2 ignored",
        "--full runs it",
        "CELLFS_NO_FUSE=1",
    ] {
        assert!(output.contains(text), "{output}");
    }

    // This is how nextest learns what to skip.
    let (_, listed) = run_samples(&["--list", "--format", "terse", "--ignored", "test_runner::"]);
    assert_eq!(listed, format!("{SLOW}: test\n{UNMET}: test\n"));

    let (_, unmet) = run_samples(&["--unmet", "test_runner::"]);
    assert_eq!(
        unmet,
        format!("{UNMET}: is switched off by CELLFS_NO_FUSE=1\n")
    );
}

#[test]
fn a_requested_test_runs_or_fails() {
    let requests: [&[&str]; 4] = [
        &["--ignored"],
        &["--include-ignored"],
        &["--exact", "--nocapture"],
        &["--exact", "--no-capture"],
    ];
    for options in requests {
        for (name, cause) in [(SLOW, "the sample has run"), (UNMET, "CELLFS_NO_FUSE=1")] {
            let (has_passed, output) = run_samples(&[options, &[name]].concat());
            assert!(
                !has_passed && output.contains(cause),
                "{options:?}: {output}"
            );
        }
    }
}
