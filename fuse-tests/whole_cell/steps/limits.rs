//! Steps that limit the volume, and that give a node a second disk. Other steps may then be refused.

use std::fs;

use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::Cell;

/// Sets a quota. If it leaves no room, a file must not grow on that node.
pub(super) fn set_quota(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let is_full = step.word(1) == "full";
    cell.has_full_quota |= is_full;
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
    cell.programs.was_protected |= is_on;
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
