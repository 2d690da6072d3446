//! Steps that order a directory. The steps of all other features then work in it as elsewhere.

use super::{Step, StepResult, files, violate};
use crate::whole_cell::cell::{Cell, items, name_of};
use crate::whole_cell::checks::find_missing;
use crate::whole_cell::ledger::Node;

/// Returns whether a node was restored, and has not got its vote back. A stopped node cannot be asked.
pub fn lacks_its_vote(cell: &Cell, node: Node) -> bool {
    let says_so = || {
        let report = cell.run(node, &["order", "--json"]).json();
        report.to_string().contains("restored or moved")
    };
    cell.machines[&node].was_restored && (!cell.is_running(node) || says_so())
}

/// Returns whether a node may take a directory for ordered. A node that does not answer may do so.
pub fn knows_ordered_directory(cell: &Cell, node: Node) -> bool {
    cell.has_ordered && {
        let report = cell.run(node, &["order", "--json"]).json();
        report["directories"]
            .as_array()
            .is_none_or(|directories| !directories.is_empty())
    }
}

/// Returns the voters before and after an unfinished change, as a node reports them. Each set needs a majority.
/// Without a change, both sets are equal.
pub fn list_voter_sets(cell: &Cell, node: Node) -> [Vec<Node>; 2] {
    let report = cell.run(node, &["order", "--json"]).json();
    ["joining", "leaving"].map(|mark| {
        let is_in_set = |machine: &Node| {
            items(&report["voters"])
                .iter()
                .any(|voter| voter["name"] == name_of(*machine) && voter[mark] != true)
        };
        cell.machines.keys().copied().filter(is_in_set).collect()
    })
}

/// Lists the voters that have left or lack their vote, if the others are no majority.
pub fn list_lost_majority(cell: &Cell, node: Node) -> Vec<Node> {
    if !cell.has_ordered {
        return Vec::new();
    }
    let is_lost =
        |machine: &Node| !cell.members().contains(machine) || lacks_its_vote(cell, *machine);
    for voters in list_voter_sets(cell, node) {
        let lost = Vec::from_iter(voters.iter().copied().filter(is_lost));
        if 2 * lost.len() >= voters.len() {
            return lost;
        }
    }
    Vec::new()
}

/// Follows the manual if a majority of the voters is lost for good. Returns whether the voters are recovered.
pub fn recover_voters(cell: &Cell, node: Node) -> bool {
    let lost = list_lost_majority(cell, node);
    for voter in lost.iter().filter(|voter| !cell.members().contains(voter)) {
        let _it_may_be_forgotten = cell.run(
            node,
            &["node", "forget", "--yes", "--force", &name_of(*voter)],
        );
    }
    !lost.is_empty() && cell.run(node, &["order", "--recover"]).is_ok()
}

pub(super) fn order(cell: &mut Cell, step: &Step) -> StepResult {
    let directory = cell.argument(step.node(0), step.word(1));
    cell.has_ordered = true;
    let mut args = vec!["order", &directory];
    args.extend((step.word(2) == "off").then_some("--off"));
    cell.run(step.node(0), &args).accept().map(drop)
}

pub(super) fn set_voters(cell: &mut Cell, step: &Step) -> StepResult {
    let voters = match step.word(1) {
        "all" => cell.running().into_iter().map(name_of).collect(),
        _ => vec![name_of(step.node(0))],
    };
    cell.run(step.node(0), &["order", "--voters", &voters.join(",")])
        .accept()
        .map(drop)
}

/// Writes a large file. If its directory is ordered, a majority of the voters must have it at once.
pub(super) fn write_voted(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let report = cell.run(node, &["order", "--json"]).json();
    let list = |key: &str, field: &str| -> Vec<String> {
        items(&report[key])
            .iter()
            .filter_map(|item| item[field].as_str())
            .map(str::to_owned)
            .collect()
    };
    super::require(
        list("directories", "path")
            .iter()
            .any(|directory| path.starts_with(&format!("{directory}/"))),
    )?;
    let voters: Vec<Node> = list("voters", "name")
        .iter()
        .filter_map(|name| name[1..].parse().ok())
        .collect();
    let content = files::create_content(cell, "large");
    files::commit(cell, node, path, content)?;
    match find_missing(cell, &[content], &voters, voters.len() / 2 + 1) {
        Some(_) => violate(
            "an ordered write is not on a majority",
            format!("{path}: {report}"),
        ),
        None => Ok(()),
    }
}
