//! Helpers for querying and changing where large files are stored.

use std::fs;
use std::time::Duration;

use cellfs::control::wire::{FileAt, Pinned, Whereabouts};

use super::{Node, wait_until};

/// Timeout for evicting unwanted content, allowing for concurrent tests.
pub(crate) const LONG: Duration = Duration::from_secs(90);

pub(crate) fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    super::seeds::fill_seeded(&mut bytes);
    bytes
}

pub(crate) fn all(node: &Node, path: &str) -> Whereabouts {
    let at = node.at(path);
    let told = node.ask(&["where", "--json", at.to_str().expect("UTF-8")]);
    serde_json::from_str(&told).unwrap_or_else(|e| panic!("{e}: {told}"))
}

/// Returns the `cellfs where` report for a single file.
pub(crate) fn told(node: &Node, path: &str) -> FileAt {
    let mut all = all(node, path);
    assert_eq!(all.files.len(), 1, "{all:?}");
    all.files.remove(0)
}

/// Returns whether a node retains the file, and how many bytes the node has, according to a report.
pub(crate) fn copy(file: &FileAt, of: &Node) -> (bool, u64) {
    let found = file.nodes.iter().find(|h| h.node == of.id);
    found.map_or((false, 0), |h| (h.keeps, h.bytes))
}

pub(crate) fn say(node: &Node, what: &str, path: &str) -> Result<Pinned, String> {
    let at = node.at(path);
    let out = node.try_ask(&[what, "--json", at.to_str().expect("UTF-8")]);
    if !out.status.success() {
        return Err(String::from_utf8_lossy(&out.stderr).into_owned());
    }
    Ok(serde_json::from_slice(&out.stdout).expect("JSON"))
}

pub(crate) fn wait_for_file(node: &Node, path: &str, len: usize) {
    let is_there = || fs::metadata(node.at(path)).is_ok_and(|m| m.len() == len as u64);
    wait_until(LONG, is_there, || format!("{path} on {}", node.name()));
}

/// Waits until `by` reports the retention state `keeps` for node `of`.
pub(crate) fn wait_for_copy(by: &Node, path: &str, of: &Node, keeps: bool) {
    let is_so = || copy(&told(by, path), of).0 == keeps;
    wait_until(LONG, is_so, || format!("{:?}", told(by, path)));
}

/// Retries `cellfs drop` until enough peers are connected.
pub(crate) fn wait_for_drop(node: &Node, path: &str) -> Pinned {
    let mut last = say(node, "drop", path);
    wait_until(
        LONG,
        || {
            if last.is_err() {
                std::thread::sleep(Duration::from_millis(300));
                last = say(node, "drop", path);
            }
            last.is_ok()
        },
        || format!("{path} stays on {}", node.name()),
    );
    last.expect("dropped")
}

/// Counts the nodes that retain a complete copy of a file.
pub(crate) fn keepers(nodes: &[Node], path: &str, len: usize) -> usize {
    let all = nodes.iter().map(|n| copy(&told(n, path), n));
    all.filter(|(keeps, here)| *keeps && *here == len as u64)
        .count()
}

/// Waits until every node reads `bytes` at `path`.
pub(crate) fn wait_for_same(nodes: &[Node], path: &str, bytes: &[u8]) {
    for n in nodes {
        let is_same = || fs::read(n.at(path)).is_ok_and(|b| b == bytes);
        wait_until(LONG, is_same, || format!("{path} on {}", n.name()));
    }
}
