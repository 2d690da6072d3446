//! Checks that all work finishes once the faults have ended.

use std::collections::BTreeSet;
use std::time::Duration;

use harness::whole_cell::cell::{Cell, eventually, items, name_of};
use harness::whole_cell::content::ContentId;
use harness::whole_cell::ledger::{Duty, Node};
use harness::whole_cell::steps::{StepResult, violate};
use serde_json::Value;

use super::joining::check_receipt;
use super::ordered::check_locks;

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
    let mut evidence = format!("n{node}: {last_line}");
    for member in cell.members() {
        evidence += &format!("\nn{member}: {}", cell.status(member).0);
    }
    violate("a transfer never ends", evidence)
}

/// Checks that each member has finished each purge, unless the purge waits for a person.
fn check_purges_end(cell: &Cell, node: Node) -> StepResult {
    let mut report = Value::Null;
    let have_ended = eventually(WORK_TIME, || {
        report = cell.run(node, &["volume", "purge", "--json"]).json();
        let purges = items(&report["purges"]).iter();
        let mut nodes = purges.flat_map(|purge| items(&purge["nodes"]));
        // The others do not know of a node that has left behind a cut.
        let is_member = |name: &Value| {
            cell.members()
                .into_iter()
                .any(|member| *name == name_of(member))
        };
        // Only a person gives up commits before a cut that one node keeps, or changes that were set aside.
        let asks_person = |name: &Value| {
            let mut members = cell.members().into_iter();
            let member = members.find(|member| *name == name_of(*member));
            let warnings = member.map(|member| cell.status(member).0["warnings"].to_string());
            warnings.is_some_and(|warnings| {
                warnings.contains("Run the same cellfs volume purge")
                    || warnings.contains("were set aside")
            })
        };
        // To forget a node revokes those of its purges that the forgetting node has not seen.
        let is_revoked = |state: &Value| state == "void" && cell.ledger.has_lost_disk;
        nodes.all(|node| {
            let name = &node["name"];
            node["state"] == "done"
                || node["state"] == "held"
                || is_revoked(&node["state"])
                || !is_member(name)
                || asks_person(name)
        })
    });
    if have_ended {
        return Ok(());
    }
    violate("a purge never ends", format!("n{node}: {report}"))
}

/// Lists the contents that a node's heads still have, if a lost disk may have taken the commits that replaced them.
fn list_possibly_revived(cell: &Cell, node: Node) -> BTreeSet<ContentId> {
    if !cell.ledger.has_lost_disk {
        return BTreeSet::new();
    }
    let volume = cell.status(node).1;
    let heads = items(&volume["heads"]).iter();
    let ids = heads.filter_map(|head| head["id"].as_str());
    ids.flat_map(|id| cell.list_commit(node, id).1.into_values())
        .collect()
}

/// Checks a settled cell.
pub(super) fn check_own_work(cell: &mut Cell) -> StepResult {
    check_locks(cell)?;
    let members = cell.members();
    for node in &members {
        check_receipt(cell, *node)?;
    }
    if !cell.ledger.purges.is_empty() {
        check_purges_end(cell, members[0])?;
    }

    // A node waits by right for a current file whose last copy has gone with a disk. So may the commit that replaced it.
    let revived = list_possibly_revived(cell, members[0]);
    let mut versions = cell.ledger.versions.iter();
    let may_lack_content = versions.any(|version| {
        let may_be_current = !version.is_replaced || revived.contains(&version.content);
        cell.ledger.travels_apart(version) && may_be_current && version.duty != Duty::Keep
    });
    if !may_lack_content {
        for node in members {
            check_transfers(cell, node)?;
        }
    }
    Ok(())
}
