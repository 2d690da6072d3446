//! Runs the demo script and checks that the manual shows the same script.

use std::fs;
use std::path::Path;
use std::process::Command;

const PAGE: &str = "docs/operators/one-machine.md";

fn project_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn the_manual_prints_the_demonstration() {
    let page = fs::read_to_string(project_root().join(PAGE)).expect("a page");
    let script = fs::read_to_string(project_root().join("packaging/demo.sh")).expect("a script");
    let (_, shown) = script.split_once("\n\n").expect("a head and the rest");
    let block = format!("```sh\n{shown}```\n");
    assert!(page.contains(&block), "{PAGE} does not print:\n{block}");
}

#[needs::fuse]
#[test]
fn the_demonstration_runs() {
    let home = tempfile::tempdir().expect("a folder");
    let built = crate::harness::program();
    let path = std::env::var("PATH").expect("a PATH");
    let out = Command::new("timeout")
        .arg("--kill-after=10")
        .arg("300")
        .arg(project_root().join("packaging/demo.sh"))
        .env_clear()
        .env(
            "PATH",
            format!("{}:{path}", built.parent().expect("a folder").display()),
        )
        .env("HOME", home.path())
        .env("TMPDIR", home.path())
        .output()
        .expect("runs");
    let said = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.success(), "{out:?}");
    for line in [
        "written in folder 1\n",
        "pushed by git\n",
        "connected",
        "a line from git\n",
    ] {
        assert!(said.contains(line), "{line:?} is not in\n{said}");
    }
}
