//! Steps that happen to machines: kills, network cuts, wrong clocks and backups.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Interruption, Step, StepResult, require};
use crate::whole_cell::cell::Cell;
use crate::whole_cell::ledger::{Node, Policy};

/// The error of a wrong clock: five years.
const CLOCK_ERROR_DAYS: i64 = 1825;

/// A copy of a stopped node's state directory.
#[derive(Clone, Debug)]
pub struct Backup {
    directory: PathBuf,
    /// The indexes of the versions whose commit and content the copy has.
    versions: BTreeSet<usize>,
    beliefs: BTreeSet<Policy>,
}

pub(super) fn kill(cell: &mut Cell, step: &Step) -> StepResult {
    cell.kill(step.node(0));
    Ok(())
}

/// Stops all other members, and then starts this one.
pub(super) fn run_only(cell: &mut Cell, step: &Step) -> StepResult {
    let mut others = cell
        .running()
        .into_iter()
        .filter(|other| *other != step.node(0));
    others.try_for_each(|other| cell.stop(other))?;
    cell.start(step.node(0))
}

/// Moves a machine to the other side of the network cut.
pub fn cut_off(cell: &mut Cell, step: &Step) -> StepResult {
    cell.machine(step.node(0)).is_cut_off ^= true;
    cell.apply_network_cut();
    Ok(())
}

/// Slows the transfers of a node, so that later steps meet unfinished ones.
pub(super) fn limit_rate(cell: &mut Cell, step: &Step) -> StepResult {
    let rate = step.word(1);
    let args = [
        "node",
        "rate",
        "--upload",
        rate,
        "--download",
        rate,
        "--limit-local",
    ];
    cell.run(step.node(0), &args).accept().map(drop)
}

/// Restarts a node with another clock.
pub(super) fn set_clock(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let days = match step.word(1) {
        "ahead" => CLOCK_ERROR_DAYS,
        "behind" => -CLOCK_ERROR_DAYS,
        _ => 0,
    };
    require(cell.ledger.clock_error(node) != days)?;
    cell.stop(node)?;
    cell.ledger.set_clock_error(node, days);
    cell.start(node)
}

pub fn replace_directory(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("removed");
    }
    crate::run(Command::new("cp").arg("-a").args([from, to]));
}

pub(super) fn back_up(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    cell.stop(node)?;
    let directory = cell.lab.path(&format!("{}.backup", step.word(0)));
    replace_directory(cell.state(node), &directory);
    let scan = cell.scan(node);
    let ledger = &cell.ledger;
    let is_inside = |index: &usize| {
        let version = &ledger.versions[*index];
        version.known_by.contains(&node) && scan.has_all_of(version.content, &ledger.contents)
    };
    let backup = Backup {
        directory,
        versions: (0..ledger.versions.len()).filter(is_inside).collect(),
        beliefs: ledger.beliefs_of(node),
    };
    cell.machine(node).backup = Some(backup);
    cell.start(node)
}

/// Records the loss of a stopped node's disk, except for the versions that `survive` in a backup.
pub fn lose_disk(cell: &mut Cell, node: Node, survive: impl Fn(usize) -> bool) {
    let scan = cell.scan(node);
    cell.ledger
        .lose_disk(node, |content| scan.has_part_of(content), survive);
    cell.has_new_number = true;
    if let Some(server) = &mut cell.mirror {
        // The server may have commits that only this disk had.
        server.must_follow = false;
    }
}

/// Replaces a node's state directory by its backup.
pub(super) fn restore_backup(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let backup = cell.machines[&node].backup.clone();
    let backup = backup.ok_or(Interruption::Skipped)?;
    require(!cell.lab.is_impaired(node))?;
    cell.kill(node);
    // A scan also finds dropped chunks that await compaction, so a backup vouches only for small files.
    let ledger = &cell.ledger;
    let mut survivors = backup.versions;
    survivors.retain(|index| !ledger.travels_apart(&ledger.versions[*index]));
    lose_disk(cell, node, |index| survivors.contains(&index));
    replace_directory(&backup.directory, cell.state(node));
    cell.machine(node).was_restored = true;
    cell.ledger.admit(node, backup.beliefs);
    cell.start(node)
}
