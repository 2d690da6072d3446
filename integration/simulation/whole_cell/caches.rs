//! Steps with content that a node has only in its cache.

use std::time::Duration;

use harness::whole_cell::cell::Cell;
use harness::whole_cell::steps::{Step, StepResult, require};

use super::faults::take_text;
use super::lab::SimulatedCell;

/// Longer than the pause between two evictions.
const EVICTION_TIME: Duration = Duration::from_secs(70);
/// Longer than a node needs to connect again after a cut.
const NEWS_TIME: Duration = Duration::from_secs(20);
const READ_TIME: Duration = Duration::from_secs(40);

pub(super) fn read(cell: &mut Cell, step: &Step) -> StepResult {
    let folder = cell.folder(step.node(0));
    require(folder.exists(step.word(1)))?;
    folder.read(step.word(1), READ_TIME).accept().map(drop)
}

/// Leaves a node so little room that it evicts its whole cache.
pub(super) fn empty(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(!cell.simulation().is_full(node))?;
    cell.simulation_mut().fill_disk(node, 32 << 20);
    std::thread::sleep(EVICTION_TIME);
    cell.simulation_mut().make_room(node);
    Ok(())
}

/// Lets the first node forget the second while the third is cut off, and kills the third while it takes the news in.
pub(super) fn forget_and_crash(cell: &mut Cell, step: &Step) -> StepResult {
    let victim = step.node(2);
    // A voter that is cut off can keep another from being forgotten.
    require(victim != step.node(0) && victim != step.node(1) && !cell.has_ordered)?;
    let toggle_cut = format!("cut-off {}", step.word(2));
    take_text(cell, &toggle_cut)?;
    let result = take_text(cell, &format!("forget {} {}", step.word(0), step.word(1)));
    let process = cell.simulation().node(victim).process;
    process.kill_after_disk_calls_in("/state/cell", cell.rng().u64(1..4));
    take_text(cell, &toggle_cut)?;
    process.wait(NEWS_TIME);
    cell.kill(victim);
    result
}
