//! Helpers for querying and changing where large files are stored.

use std::fs;
use std::time::Duration;

use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_content::commands::WhereCommand;
use cellfs_content::reports::{FilePlacement, PinReport, PlacementReport};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::CommandResult;

use super::{RunningNode, wait_until};

/// Timeout for evicting unwanted content, allowing for concurrent tests.
pub const LONG: Duration = Duration::from_secs(90);

/// Asks a node for the large files at a path, like `cellfs info`, but without that command's other questions.
fn ask_for_placement(node: &RunningNode, path: &str) -> CommandResult<PlacementReport> {
    let path = VolumePath::new(path.as_bytes()).expect("a path");
    let request = PathRequest { volume: None, path };
    ControlClient::connect(node.state())?.call(&WhereCommand(request))
}

pub fn where_report(node: &RunningNode, path: &str) -> PlacementReport {
    ask_for_placement(node, path).expect("large files")
}

/// Returns the placement of a single file.
pub fn where_file(node: &RunningNode, path: &str) -> FilePlacement {
    let mut all = where_report(node, path);
    assert_eq!(all.files.len(), 1, "{all:?}");
    all.files.remove(0)
}

/// Returns whether a node retains the file, and how many bytes the node has, according to a report.
pub fn copy_on_node(file: &FilePlacement, of: &RunningNode) -> (bool, u64) {
    let found = file.nodes.iter().find(|h| h.node == of.id);
    found.map_or((false, 0), |h| (h.keeps, h.bytes))
}

pub fn run_pin_command(node: &RunningNode, what: &str, path: &str) -> Result<PinReport, String> {
    let at = node.at(path);
    let out = node.try_cli(&["copies", what, "--json", at.to_str().expect("UTF-8")]);
    if !out.status.success() {
        return Err(String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned());
    }
    Ok(serde_json::from_slice(&out.stdout).expect("JSON"))
}

pub fn wait_for_file(node: &RunningNode, path: &str, len: usize) {
    let is_there = || fs::metadata(node.at(path)).is_ok_and(|m| m.len() == len as u64);
    wait_until(LONG, is_there, || format!("{path} on {}", node.name()));
}

/// Waits until `by` reports the retention state `keeps` for node `of`.
pub fn wait_for_copy(by: &RunningNode, path: &str, of: &RunningNode, keeps: bool) {
    let ask = || ask_for_placement(by, path);
    wait_until(LONG, || ask().is_ok(), || format!("{:?}", ask()));
    let is_so = || copy_on_node(&where_file(by, path), of).0 == keeps;
    wait_until(LONG, is_so, || format!("{:?}", where_file(by, path)));
}

/// Retries `cellfs copies drop` until enough peers are connected.
pub fn wait_for_drop(node: &RunningNode, path: &str) -> PinReport {
    let mut last = run_pin_command(node, "drop", path);
    wait_until(
        LONG,
        || {
            if last.is_err() {
                std::thread::sleep(Duration::from_millis(300));
                last = run_pin_command(node, "drop", path);
            }
            last.is_ok()
        },
        || format!("{path} stays on {}", node.name()),
    );
    last.expect("dropped")
}

/// Counts the nodes that retain a complete copy of a file.
pub fn keepers(nodes: &[RunningNode], path: &str, len: usize) -> usize {
    let all = nodes.iter().map(|n| copy_on_node(&where_file(n, path), n));
    all.filter(|(keeps, here)| *keeps && *here == len as u64)
        .count()
}

/// Waits until every node reads `bytes` at `path`.
pub fn wait_for_same(nodes: &[RunningNode], path: &str, bytes: &[u8]) {
    for n in nodes {
        let is_same = || fs::read(n.at(path)).is_ok_and(|b| b == bytes);
        wait_until(LONG, is_same, || format!("{path} on {}", n.name()));
    }
}
