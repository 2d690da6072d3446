//! The step that reads at the level `leader`.

use super::{Step, StepResult, files, violate};
use crate::whole_cell::cell::Cell;

/// Replaces a file on one node without waiting for others. The leader must not show the old version.
pub(super) fn put_and_ask_leader(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let read_tag = |cell: &Cell, level: &str| {
        let timeout = cell.format_timeout(3);
        let route = format!("/v1/files/cell/{path}?consistency={level}&timeout={timeout}");
        cell.call_http(node, "HEAD", &route, b"")?.accept()
    };
    let replaced = read_tag(cell, "lazy").ok();
    files::put(cell, step)?;
    let tag = read_tag(cell, "leader")?;
    if replaced == Some(tag.clone()) {
        violate(
            "the leader shows a replaced version",
            format!("{path} has the replaced tag {tag}"),
        )
    } else {
        Ok(())
    }
}
