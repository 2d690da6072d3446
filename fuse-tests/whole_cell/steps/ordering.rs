//! Steps that order a directory. The steps of all other features then work in it as elsewhere.

use super::{Step, StepResult, files, violate};
use crate::whole_cell::cell::{Cell, name_of};
use crate::whole_cell::checks::find_missing;
use crate::whole_cell::ledger::Node;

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
        let items = crate::whole_cell::cell::items(&report[key]).iter();
        items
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
