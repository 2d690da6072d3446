//! Steps that purge a path, and that accept what a purge has left.

use std::collections::BTreeSet;

use super::restores::{doubts_times, list_earlier};
use super::retention::MOMENT;
use super::{Interruption, Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, items};
use crate::whole_cell::checks::{check_purges, describe};
use crate::whole_cell::ledger::{Node, Place, Version, is_below};

/// Returns the owed versions that a purge of a whole path, or of all before now, must list.
fn list_due(cell: &Cell, node: Node, path: &str, is_whole: bool) -> Vec<Version> {
    let ledger = &cell.ledger;
    let folder = cell.list_folder(node);
    let is_due = |version: &&Version| {
        let twins = ledger
            .versions
            .iter()
            .filter(|other| other.content == version.content);
        let is_past = version.is_replaced
            && version.has_true_time
            && ledger.clock_error(node) == 0
            && !folder.values().any(|content| *content == version.content);
        matches!(&version.place, Place::Folder(written) if is_below(written, path))
            && version.known_by.contains(&node)
            && twins.count() == 1
            && (is_whole || is_past)
    };
    ledger.kept().filter(is_due).cloned().collect()
}

/// Returns whether a version is current but for a change that still waits for the voters.
/// The folder shows such a change, although it may never take effect.
fn is_last_accepted(cell: &Cell, node: Node, version: &Version) -> bool {
    if !cell.has_ordered {
        return false;
    }
    let volume = cell.status(node).1;
    let mut heads = items(&volume["heads"]).iter();
    let shows_version = |id| {
        let (_, files) = cell.list_commit(node, id);
        files.values().any(|content| *content == version.content)
    };
    volume["dirty"] != 0 && heads.any(|head| head["id"].as_str().is_some_and(shows_version))
}

pub(super) fn purge(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let mode = step.word(2);
    let is_at_path = |version: &Version| {
        version
            .place
            .path()
            .is_some_and(|known| is_below(known, path))
    };
    require(cell.ledger.versions.iter().any(is_at_path))?;
    let argument = cell.argument(node, path);
    let mut args = vec!["volume", "purge", &argument, "--yes", "--json"];
    let revision = list_earlier(cell, node, path).pop();
    let mut due = Vec::new();
    match mode {
        "at" => args.extend(["--at", &revision.as_ref().ok_or(Interruption::Skipped)?.0]),
        "before" => {
            due = list_due(cell, node, path, false);
            std::thread::sleep(MOMENT);
            args.extend(["--before", "0s"]);
        }
        _ => due = list_due(cell, node, path, true),
    }
    let reply = cell.run(node, &args);
    let said = reply.text();
    let report = reply.json();
    let finds_nothing = said.contains("nothing to purge");
    let refusals = ["nothing was purged", "has a mirror"];
    if !reply.is_ok() && refusals.iter().any(|refusal| said.contains(refusal)) {
        return reply.accept().map(drop);
    }
    // After any other error the purge may have been recorded, with an unknown list.
    let lengths = items(&report["versions"])
        .iter()
        .filter_map(|version| version["bytes"].as_u64());
    let contents = &cell.ledger.contents;
    let listed: BTreeSet<_> = lengths
        .filter_map(|length| contents.find_by_length(length))
        .collect();
    let unlisted = due
        .iter()
        .filter(|version| !listed.contains(&version.content))
        .find(|version| mode != "before" || !is_last_accepted(cell, node, version));
    let claims_all = (reply.is_ok() || finds_nothing) && !doubts_times(&reply);
    if let Some(version) = unlisted.filter(|_| claims_all) {
        let kind = format!("purge {mode} misses a version");
        return violate(&kind, format!("{}. {said}", describe(version)));
    }
    if finds_nothing {
        return reply.accept().map(drop);
    }
    // The node may have seen whatever it can reach.
    let scan = cell.scan(node);
    let folder = cell.list_folder(node);
    let others = cell.reachable_from(node);
    let scans: Vec<_> = others
        .iter()
        .filter(|other| **other != node)
        .map(|other| cell.scan(*other))
        .collect();
    let may_have_seen = |content| {
        folder.values().any(|shown| *shown == content)
            || scans
                .iter()
                .chain([&scan])
                .any(|scan| scan.has_part_of(content))
    };
    let is_named = |other: &str| said.contains(&format!("{other}\""));
    let is_whole = mode == "whole" || !report.is_object();
    cell.ledger
        .record_purge(node, path, is_whole, listed, is_named, may_have_seen);
    if let Some(server) = &mut cell.mirror {
        server.must_follow = false;
    }
    reply.accept()?;
    check_purges(cell, node).map(drop)
}

/// Agrees that content which a purge did not list stays.
pub(super) fn accept(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    require(
        cell.ledger
            .purges
            .iter()
            .any(|purge| is_below(&purge.path, path)),
    )?;
    let reply = cell.run(
        node,
        &["volume", "purge", &cell.argument(node, path), "--accept"],
    );
    reply.accept()?;
    for purge in cell
        .ledger
        .purges
        .iter_mut()
        .filter(|purge| is_below(&purge.path, path))
    {
        purge.must_vanish.clear();
    }
    Ok(())
}
