//! Tests of tokens, read-only members and `--before-accept`, with curl and git as clients.

mod before_accept;
mod costly_files;
mod link_ends;
mod link_terms;
mod links;
mod matrix;
mod path_levels;
mod read_only;
mod scope;
mod tokens;

use std::path::Path;
use std::process::{Command, Output};

use harness::git::try_git;
use harness::{RunningNode, SOON, run, wait_until};

/// Returns the status and the body of a request with a Bearer token. `options` go to curl.
fn request(node: &RunningNode, token: &str, target: &str, options: &[&str]) -> (u16, String) {
    let url = format!("http://{}{target}", node.status().listen);
    let output = run(Command::new("curl")
        .args([
            "-sS",
            "--path-as-is",
            "--noproxy",
            "*",
            "-w",
            "%{http_code}",
        ])
        .args(["--oauth2-bearer", token])
        .args(options)
        .arg(url));
    let (body, status) = output.split_at(output.len() - 3);
    (status.parse().expect("a status"), body.to_owned())
}

/// Returns the status with which a node answers the first request of a clone.
fn clone_status(node: &RunningNode, token: &str) -> u16 {
    request(
        node,
        token,
        "/cell.git/info/refs?service=git-upload-pack",
        &[],
    )
    .0
}

fn wait_for_clone_status(node: &RunningNode, token: &str, status: u16) {
    wait_until(
        SOON,
        || clone_status(node, token) == status,
        || format!("{} does not answer with {status}", node.name()),
    );
}

/// Runs `cellfs token create` with the given words and returns the token.
fn create_token(node: &RunningNode, words: &str) -> String {
    let words: Vec<&str> = ["token", "create"]
        .into_iter()
        .chain(words.split(' '))
        .collect();
    node.cli(&words)
}

fn git_url(node: &RunningNode, token: &str) -> String {
    format!("http://anyone:{token}@{}/cell.git", node.status().listen)
}

fn assert_refused(output: &Output, cause: &str) {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && errors.contains(cause),
        "not {cause:?}: {output:?}"
    );
}

fn assert_git_refused(dir: &Path, words: &[&str], cause: &str) {
    assert_refused(&try_git(dir, words), cause);
}
