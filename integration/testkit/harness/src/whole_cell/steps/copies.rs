//! Steps that decide or report where content is: levels, numbers of copies, health and volumes.

use std::time::Duration;

use serde_json::Value;

use super::files::{create_content, upload};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::{
    Cell, LOCAL_FILE, MACHINES, RESTRICTED_VOLUME, eventually, items, name_of,
};
use crate::whole_cell::checks::{describe, find_missing};
use crate::whole_cell::content::ContentId;
use crate::whole_cell::ledger::{Node, Place, Version};

/// How long a node may take to notice that content is out of reach.
const DETECTION_TIME: Duration = Duration::from_secs(90);
/// The exit code of `status --check` for a red node.
const RED: i32 = 7;

/// Checks that a content is on as many disks as the report of a reached level says.
pub(super) fn check_level(cell: &mut Cell, by: &str, id: ContentId, report: &Value) -> StepResult {
    cell.apply_expiry();
    let is_owed = cell
        .ledger
        .kept()
        .any(|version| version.content == id && !version.is_replaced);
    // A lower number that is still spreading lets nodes drop the copies that they just confirmed.
    if !is_owed || cell.has_new_number && cell.ledger.contents.is_large(id) {
        return Ok(());
    }
    // On a full disk, a received commit stays in the journal, where a scan cannot read it.
    let is_impaired = |member: Node| cell.lab.is_impaired(member);
    if !cell.ledger.contents.is_large(id) && cell.members().into_iter().any(is_impaired) {
        return Ok(());
    }
    let required = report["required"].as_u64().expect("a count");
    let required = usize::try_from(required).expect("small");
    let machines: Vec<_> = (1..=MACHINES).collect();
    match find_missing(cell, &[id], &machines, required) {
        Some(_) => violate(
            &format!("{by} reports copies that do not exist"),
            format!("content {id}: {report}"),
        ),
        None => Ok(()),
    }
}

pub(super) fn sync(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let argument = cell.argument(node, path);
    let level = step.word(2);
    let timeout = cell.format_timeout(4);
    let args = ["sync", &argument, "--level", level, "--timeout", &timeout];
    if path == LOCAL_FILE || path == "never" {
        let said = cell.run(node, &args).accept()?;
        if said.contains("durable on") {
            return violate("sync calls a local or unknown path durable", said);
        }
        return Ok(());
    }
    let shown = cell.list_folder(node).get(path).copied();
    let reply = cell.run(node, &[&args[..], &["--json"]].concat());
    reply.accept()?;
    match shown.filter(|shown| cell.list_folder(node).get(path) == Some(shown)) {
        Some(content) => check_level(cell, "sync", content, &reply.json()),
        None => Ok(()),
    }
}

pub(super) fn set_number(cell: &mut Cell, step: &Step) -> StepResult {
    cell.has_layout = true;
    cell.has_new_number = true;
    let reply = cell.run(step.node(0), &["copies", step.word(1)]);
    reply.accept().map(drop)
}

/// Restarts a node with another `--keep`.
pub(super) fn set_keep(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(cell.machines[&node].keep != step.word(1))?;
    cell.stop(node)?;
    step.word(1).clone_into(&mut cell.machine(node).keep);
    cell.has_new_number = true;
    cell.start(node)
}

pub(super) fn drop_file(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    require(cell.folder(node).exists(path))?;
    cell.has_layout = true;
    cell.has_new_number = true;
    let reply = cell.run_briefly(node, &["copies", "drop", &cell.argument(node, path)]);
    reply.accept().map(drop)
}

/// Returns the current files and objects that `node` knows and that no disk of `holders` has.
pub fn list_out_of_reach(cell: &Cell, node: Node, holders: &[Node]) -> Vec<Version> {
    // A copy that moves between two disks can escape one round of scans.
    let scans = holders
        .iter()
        .chain(holders)
        .map(|holder| cell.scan(*holder));
    let scans: Vec<_> = scans.collect();
    let is_out_of_reach = |version: &&Version| {
        matches!(version.place, Place::Folder(_) | Place::Object(_))
            && !version.is_replaced
            && version.known_by.contains(&node)
            && cell.ledger.travels_apart(version)
            && !scans.iter().any(|scan| scan.has_part_of(version.content))
    };
    cell.ledger
        .kept()
        .filter(is_out_of_reach)
        .cloned()
        .collect()
}

/// Checks that a node turns red while current content is on no node that it can reach.
pub(super) fn check_health(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let missing = list_out_of_reach(cell, node, &cell.reachable_from(node));
    require(!missing.is_empty())?;
    let check = || cell.run(node, &["status", "--check"]);
    if eventually(DETECTION_TIME, || check().code == Some(RED)) {
        return Ok(());
    }
    violate(
        &format!(
            "health hides the absence of {}",
            cell.ledger.classify(&missing[0])
        ),
        format!("{}: {}", describe(&missing[0]), check().text()),
    )
}

/// Creates the restricted volume on one node, or moves it there.
pub(super) fn restrict(cell: &mut Cell, step: &Step) -> StepResult {
    let args = [
        "volume",
        "create",
        RESTRICTED_VOLUME,
        "--nodes",
        step.word(1),
    ];
    cell.run(step.node(0), &args).accept().map(drop)
}

pub(super) fn put_restricted(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(
        cell.state(node)
            .join("volumes")
            .join(RESTRICTED_VOLUME)
            .exists(),
    )?;
    let content = create_content(cell, step.word(1));
    let path = format!("file{content}");
    let route = format!("/v1/files/{RESTRICTED_VOLUME}/{path}");
    let version = cell.ledger.attempt(node, Place::Restricted(path), content);
    upload(cell, node, &route, content)?.accept()?;
    cell.ledger.acknowledge(version);
    Ok(())
}

/// Fills a new volume, renames it and removes it. Each node that confirms the removal must delete its copy.
pub(super) fn remove_volume(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let content = create_content(cell, step.word(1));
    let id = format!("brief{content}");
    let name = format!("renamed{content}");
    cell.run(node, &["volume", "create", &id]).accept()?;
    cell.run(node, &["volume", "rename", &id, &name]).accept()?;
    upload(cell, node, &format!("/v1/files/{name}/file"), content)?.accept()?;
    let reply = cell.run(node, &["volume", "remove", &name, "--yes", "--json"]);
    reply.accept()?;
    let report = reply.json();
    let newcomers = &cell.ledger.newcomers;
    let is_unsettled = |member| newcomers.contains(&member) || newcomers.contains(&node);
    let has_confirmed = |member: &Node| {
        let is_listed = |list: &str| items(&report[list]).contains(&name_of(*member).into());
        is_listed("nodes") && !is_listed("unconfirmed")
    };
    for node in cell.running().into_iter().filter(has_confirmed) {
        let dir = cell.state(node).join("volumes").join(&id);
        // A node keeps its copy, and warns, if the news of its restore has not reached the removing node.
        let may_be_unheard = cell.machines[&node].was_restored && is_unsettled(node);
        let warning = format!("volume {name} was removed");
        let warns = || {
            cell.status(node).0["warnings"]
                .to_string()
                .contains(&warning)
        };
        let has_decided = || !dir.exists() || may_be_unheard && warns();
        if !eventually(DETECTION_TIME, has_decided) {
            return violate("a removed volume stays", format!("n{node} has {id}"));
        }
    }
    Ok(())
}
