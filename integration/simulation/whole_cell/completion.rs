//! Checks that all work finishes once the faults have ended.

use std::time::Duration;

use serde_json::Value;

use super::cell::{Cell, eventually, items, name_of};
use super::ledger::{Duty, Node};
use super::ordered::check_locks;
use super::steps::{StepResult, violate};

/// Longer than every pause between two attempts.
const WORK_TIME: Duration = Duration::from_secs(600);

/// Checks that a node has nothing left to send, to receive or to commit.
fn check_transfers(cell: &Cell, node: Node) -> StepResult {
    let reply = cell.run_within(node, &["status", "--follow"], WORK_TIME);
    if reply.code.is_some() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&reply.stdout);
    let last_line = said.lines().next_back().unwrap_or_default();
    violate("a transfer never ends", format!("n{node}: {last_line}"))
}

/// Checks that each member has finished each purge, unless the purge waits for a person.
fn check_purges_end(cell: &Cell, node: Node) -> StepResult {
    let mut report = Value::Null;
    let have_ended = eventually(WORK_TIME, || {
        report = cell.run(node, &["purge", "--json"]).json();
        let purges = items(&report["purges"]).iter();
        let mut nodes = purges.flat_map(|purge| items(&purge["nodes"]));
        // The others do not know of a node that has left behind a cut.
        let is_member = |name: &Value| {
            cell.members()
                .into_iter()
                .any(|member| *name == name_of(member))
        };
        nodes.all(|node| {
            node["state"] == "done" || node["state"] == "held" || !is_member(&node["name"])
        })
    });
    if have_ended {
        return Ok(());
    }
    violate("a purge never ends", format!("n{node}: {report}"))
}

/// Checks a settled cell.
pub(super) fn check_own_work(cell: &mut Cell) -> StepResult {
    check_locks(cell)?;
    let members = cell.members();
    if !cell.ledger.purges.is_empty() {
        check_purges_end(cell, members[0])?;
    }

    // A node waits by right for a current file whose last copy has gone with a disk.
    let mut versions = cell.ledger.versions.iter();
    let may_lack_content = versions.any(|version| {
        cell.ledger.travels_apart(version) && !version.is_replaced && version.duty != Duty::Keep
    });
    if !may_lack_content {
        for node in members {
            check_transfers(cell, node)?;
        }
    }
    Ok(())
}
