//! Helpers for running git as a client.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use super::run;

/// Returns a `git` command that ignores the user's configuration.
pub fn command(dir: &Path, args: &[&str]) -> Command {
    let mut c = Command::new("git");
    c.arg("-C")
        .arg(dir)
        .args(args)
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CONFIG_SYSTEM", "/dev/null")
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("GIT_AUTHOR_NAME", "A U Thor")
        .env("GIT_AUTHOR_EMAIL", "author@example.invalid")
        .env("GIT_COMMITTER_NAME", "C O Mitter")
        .env("GIT_COMMITTER_EMAIL", "committer@example.invalid")
        .stdin(Stdio::null());
    c
}

/// Runs git, asserts success, and returns the trimmed output.
pub fn git(dir: &Path, args: &[&str]) -> String {
    run(&mut command(dir, args)).trim_end().to_owned()
}

/// Runs git without checking the exit status.
pub fn try_git(dir: &Path, args: &[&str]) -> Output {
    command(dir, args).output().expect("git starts")
}

/// A new repository with branch `main`.
pub fn init(dir: PathBuf) -> PathBuf {
    std::fs::create_dir_all(&dir).expect("made");
    git(&dir, &["init", "-q", "-b", "main"]);
    dir
}

/// Commits the whole working tree and returns the commit id.
pub fn commit_all(dir: &Path, message: &str) -> String {
    git(dir, &["add", "-A"]);
    git(dir, &["commit", "-q", "-m", message]);
    git(dir, &["rev-parse", "HEAD"])
}

/// Asserts that a repository passes `git fsck --strict`.
pub fn fsck(repo: &Path) {
    let out = try_git(repo, &["fsck", "--strict", "--full", "--no-dangling"]);
    let said = String::from_utf8_lossy(&out.stderr);
    let told = String::from_utf8_lossy(&out.stdout);
    let bad = said
        .lines()
        .chain(told.lines())
        .any(|l| l.starts_with("error") || l.starts_with("missing") || l.starts_with("broken"));
    assert!(
        out.status.success() && !bad,
        "{}: {}\n{told}{said}",
        repo.display(),
        out.status
    );
}

/// Resolves a revision, or returns `None` if unknown.
pub fn rev(repo: &Path, name: &str) -> Option<String> {
    let out = try_git(repo, &["rev-parse", "--verify", "--quiet", name]);
    out.status
        .success()
        .then(|| String::from_utf8_lossy(&out.stdout).trim().to_owned())
}
