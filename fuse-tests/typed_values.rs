//! Times and paths that a user types: each has one meaning, and comes back as plain text.

use harness::TestCluster;

use crate::history::commit_each;

#[needs::fuse]
#[test]
fn every_command_reads_a_time_as_the_log_prints_it_or_refuses_it() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    commit_each(&node, &["echo 1 >a; echo 1 >gone"]);
    // Both pauses put a whole second between a commit and the time that is named.
    let script = r#"
        export TZ=WEST+9; cellfs() { "$PROGRAM" "$@" --state "$STATE"; }
        refuses() { if cellfs "$@" 2>"$OUT.error"; then exit 1; fi; grep -q "$reason" "$OUT.error"; }
        sleep 1.1; then=$(date +%FT%T); sleep 1.1; echo 2 >a; rm gone; cellfs sync >/dev/null

        cellfs diff "$then" a | grep -x -- -1
        cellfs volume export "$OUT" --at "$then" >/dev/null; cat "$OUT/a"
        cellfs deleted --since "$(date -d '1 hour' +%FT%T)"
        cellfs deleted --since "$then" | grep -c ' gone$'

        reason='no time zone'
        refuses volume purge a --yes --at "$then"; refuses volume purge a --yes --before "$then"
        reason='minutes or months'
        refuses volume purge a --yes --before 1M; refuses volume purge a --yes --at 1M
        refuses restore a --at 1M; refuses diff 1m a; refuses deleted --since 1M
        refuses volume export "$OUT.2" --at 1M
        refuses invite --expires 1M; refuses share a --expires 1M
        cellfs restore a --at "$then" >/dev/null; cat a"#;
    let variables = format!(
        "set -e; PROGRAM={}; STATE={}; OUT={}",
        harness::program().display(),
        node.state().display(),
        lab.path("out").display()
    );
    let printed = harness::shell::sh(node.dir(), &format!("{variables}{script}"));
    assert_eq!(printed, "-1\n1\n1\n1\n");
}

#[needs::fuse]
#[test]
fn an_error_shows_no_control_characters() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    for command in [
        "restore",
        "resolve",
        "log",
        "diff",
        "no-such\x1b]0;title\x07",
    ] {
        let path = node.at("a\x1b]0;title\x07").display().to_string();
        let out = harness::cellfs(node.state(), &[command, &path]);
        assert!(!out.stderr.contains(&0x1b), "{command}: {out:?}");
    }
}

#[needs::fuse]
#[test]
fn a_time_of_day_is_a_local_time() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    commit_each(&node, &["echo 1 >a"]);
    // Both pauses put a whole second between a commit and the time that is named.
    let script = format!(
        "export TZ=EAST-5:30; sleep 1.1; then=$(date +%T); sleep 1.1; echo 2 >a; {} restore a --at $then --state {}",
        harness::program().display(),
        node.state().display()
    );
    harness::shell::sh(node.dir(), &script);
    assert_eq!(node.read("a"), "1\n");
}

#[needs::fuse]
#[test]
fn a_path_with_a_dot_starts_at_the_working_directory_also_if_the_volume_is_named() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    commit_each(
        &node,
        &["mkdir sub; echo top >notes; echo below >sub/notes"],
    );
    let script = r#"
        cellfs() { "$PROGRAM" "$@" --state "$STATE" >/dev/null; }
        cellfs token create plain --path .
        cellfs token create named --path ./ --volume cell
        cellfs share . --name link --volume cell
        cellfs volume purge ./notes --volume cell --yes"#;
    let mut shell = harness::shell::shell_command(script);
    shell.current_dir(node.at("sub"));
    harness::run(
        shell
            .env("PROGRAM", harness::program())
            .env("STATE", node.state()),
    );

    assert_eq!(node.read("notes"), "top\n");
    assert!(!node.at("sub/notes").exists());
    let tokens = node.cli(&["token", "list"]);
    assert_eq!(tokens.matches(" /sub ").count(), 3, "{tokens}");
}

#[needs::fuse]
#[test]
fn an_empty_list_of_conflicts_names_its_volume_if_there_are_others() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.cli(&["volume", "create", "photos"]);
    let said = harness::cellfs(node.state(), &["conflicts"]).stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains("no conflicts in volume cell"), "{said}");
}
