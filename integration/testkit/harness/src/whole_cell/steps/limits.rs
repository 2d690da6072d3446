//! Steps that limit the volume, and that give a node a second disk. Other steps may then be refused.

use std::fs;

use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::Cell;

/// What the test knows of a limit that lets nodes refuse changes.
#[derive(Debug, Default)]
pub struct LimitHistory {
    /// Whether a step has ever tried to set the limit, so that a backup or a former member may have it.
    was_attempted: bool,
    /// Whether the last settled cell had the limit, or a step has tried to set it since.
    is_recent: bool,
}

impl LimitHistory {
    fn note_attempt(&mut self, sets_limit: bool) {
        self.was_attempted |= sets_limit;
        self.is_recent |= sets_limit;
    }

    fn may_hold(&self, cell: &Cell) -> bool {
        self.is_recent || self.was_attempted && !cell.ledger.newcomers.is_empty()
    }
}

impl Cell {
    pub fn may_be_protected(&self) -> bool {
        self.protection.may_hold(self)
    }

    /// Returns whether a node may have a quota that leaves no room.
    pub fn may_have_full_quota(&self) -> bool {
        self.full_quota.may_hold(self)
    }
}

/// Ends the excuses of the limits that no member of a settled cell has any longer.
pub fn review_limits(cell: &mut Cell) {
    if !cell.protection.was_attempted && !cell.full_quota.was_attempted {
        return;
    }
    let volumes = Vec::from_iter(
        cell.members()
            .into_iter()
            .map(|member| cell.status(member).1),
    );
    let limits = || volumes.iter().map(|volume| &volume["limits"]);
    cell.protection.is_recent =
        cell.protection.was_attempted && limits().any(|limits| limits["protected"] == true);
    cell.full_quota.is_recent =
        cell.full_quota.was_attempted && limits().any(|limits| limits["quota"] == 1);
}

/// Sets a quota. If it leaves no room, a file must not grow on that node.
pub(super) fn set_quota(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let is_full = step.word(1) == "full";
    cell.full_quota.note_attempt(is_full);
    let size = if is_full { "1B" } else { step.word(1) };
    cell.run(node, &["volume", "quota", size]).accept()?;
    if is_full && cell.folder(node).set_len(".cellfsignore", 1000).is_ok() {
        violate("a file grows past the quota", format!("n{node}"))
    } else {
        Ok(())
    }
}

/// Sets or lifts the protection. Under it, a file must stay on that node.
pub(super) fn protect(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let is_on = step.word(1) == "on";
    cell.protection.note_attempt(is_on);
    let mut args = vec!["volume", "protect"];
    args.extend((!is_on).then_some("--off"));
    cell.run(node, &args).accept()?;
    if is_on && cell.folder(node).remove(".cellfsignore").is_ok() {
        violate("a protected file is deleted", format!("n{node}"))
    } else {
        Ok(())
    }
}

/// Restarts a node with a second disk. That lies in the state directory, so that a backup or a loss
/// takes both.
pub(super) fn add_second_disk(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    // The move needs room, and the node refuses to start without it.
    require(!cell.lab.is_impaired(node))?;
    let disk = cell.state(node).join("second-disk");
    require(!disk.exists())?;
    cell.stop(node)?;
    fs::create_dir(&disk).expect("created");
    let started = cell.try_start(node, &["--content-dir", &disk.display().to_string()]);
    started.or_else(|why| violate("a node does not start", format!("n{node}: {why}")))?;
    if cell.state(node).join("volumes/cell/chunks").exists() {
        violate("content stays on the first disk", format!("n{node}"))
    } else {
        cell.wait_committed(node)
    }
}
