//! Snapshot tests of what the commands print.
//!
//! `texts/commands.txt` is a shell session on a cell of two nodes. A line that starts with `$` runs, and is followed
//! by its output. A line that starts with `%` runs silently. `CELLFS_TEST_UPDATE_TEXTS=1` rewrites the snapshots.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use harness::shell::shell_command;
use harness::{TestCluster, program, run};

use crate::docs::reference::leaf_commands;

/// `laptop COMMAND` runs cellfs there, and `soon TEST` waits until a test holds.
const SHELL_FUNCTIONS: &str = r#"
exec 2>&1
cellfs() { "$PROGRAM" "$@"; }
laptop() (cd "$HOME/laptop.mnt" && CELLFS_STATE=$HOME/laptop.state "$PROGRAM" "$@")
soon() { until eval "$1"; do [ $SECONDS -lt 90 ] || return 1; sleep 0.2; done; }
"#;

fn snapshot_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuse-tests/texts")
        .join(name)
}

fn assert_snapshot(name: &str, actual: &str) {
    let path = snapshot_path(name);
    if std::env::var_os("CELLFS_TEST_UPDATE_TEXTS").is_some() {
        return std::fs::write(path, actual).expect("a new snapshot");
    }
    let copy = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&copy, actual).expect("written");
    let diff = Command::new("diff")
        .arg("-u")
        .args([&path, copy.path()])
        .output()
        .expect("diff runs");
    assert!(
        diff.status.success(),
        "{}",
        String::from_utf8_lossy(&diff.stdout)
    );
}

/// Hides what differs from run to run, and sorts the rows of tables.
fn mask(text: &str, home: &Path) -> String {
    let copy = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&copy, text.replace(home.to_str().expect("text"), "~")).expect("written");
    let masked = run(Command::new("sed")
        .arg("-Ef")
        .args([&snapshot_path("masks.sed"), copy.path()]));
    let mut lines: Vec<&str> = masked.lines().collect();
    for block in lines.split_mut(|line| line.is_empty()) {
        if block.first().is_some_and(|line| line.starts_with("NODE ")) {
            let rows = block.iter().take_while(|line| line.contains("  ")).count();
            block[1..rows].sort_unstable();
        }
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn commands_print_their_texts() {
    let lab = TestCluster::new();
    let desktop = lab.first("desktop");
    let _laptop = lab.node("laptop").join(&desktop.invite(1)).start();
    lab.mount_point("second");
    let home = lab.path("").canonicalize().expect("a directory");
    let session = std::fs::read_to_string(snapshot_path("commands.txt")).expect("the session");
    let mut actual = String::new();
    for line in session.lines().filter(|line| line.starts_with(['$', '%'])) {
        // The snapshot shows a failure in the pipe of a `$` line, whose `head` may also end a writer.
        let options = if line.starts_with('$') {
            "set +o pipefail"
        } else {
            ""
        };
        let mut shell = shell_command(&format!("{options}{SHELL_FUNCTIONS}{}", &line[1..]));
        shell.current_dir(if desktop.at(".cellfs").exists() {
            desktop.dir()
        } else {
            &home
        });
        shell.envs([
            ("PROGRAM", &*program()),
            ("HOME", &home),
            ("CELLFS_STATE", desktop.state()),
        ]);
        let done = shell
            .env("TZ", "CET-1")
            .stdin(Stdio::null())
            .output()
            .expect("bash runs");
        let printed = String::from_utf8_lossy(&done.stdout);
        actual += &format!("{line}\n");
        if line.starts_with('%') {
            assert!(done.status.success(), "{line}: {printed}");
            continue;
        }
        actual += &mask(&printed, &home);
        if !done.status.success() {
            actual += &format!("[{}]\n", done.status);
        }
    }
    assert_snapshot("commands.txt", &actual);
}

#[test]
fn the_session_runs_every_command() {
    let session = std::fs::read_to_string(snapshot_path("commands.txt")).expect("the session");
    let lines: Vec<_> = session
        .lines()
        .filter(|line| line.starts_with('$'))
        .collect();
    let mut missing: Vec<_> = leaf_commands().into_keys().collect();
    missing.retain(|command| {
        let on_laptop = command.replace("cellfs", "laptop");
        !lines
            .iter()
            .any(|line| line.contains(command.as_str()) || line.contains(&on_laptop))
    });
    assert_eq!(missing, [""; 0]);
}

#[test]
fn the_help_page_fits_a_screen() {
    let page = run(Command::new(program()).env_clear().arg("--help"));
    assert!(
        page.lines().count() <= 38 && page.lines().all(|line| line.len() <= 80),
        "{page}"
    );
    assert_snapshot("help.txt", &format!("{}\n", page.trim_end()));
}
