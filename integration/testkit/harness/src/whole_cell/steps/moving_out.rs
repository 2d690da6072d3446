//! Steps that turn a folder into plain files: `umount --export` and `leave --export`. They need a kernel mount.

use std::fs;
use std::path::Path;

use cellfs_base::mount_table;

use super::members::finish_leave;
use super::restores::{ExportClaim, check_export};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, Reply};
use crate::whole_cell::ledger::Node;

/// The words with which both commands report an export.
const SUCCESS_MESSAGE: &str = "is a plain directory now";

/// Runs a command with `--export`, and judges its reply by the disk. Then empties the directory for the next mount.
fn run_export(cell: &Cell, node: Node, dir: &Path, args: &[&str]) -> StepResult<Reply> {
    // Another build can be older than the flag.
    require(
        cell.run(node, &["umount", "--help"])
            .text()
            .contains("--export"),
    )?;
    let reply = cell.run_briefly(node, args);
    let is_claimed = reply.text().contains(SUCCESS_MESSAGE);
    let is_mounted = mount_table::folder_on(dir).is_some();
    if reply.is_ok() && !is_claimed || is_claimed && is_mounted {
        return violate("--export succeeds without plain files", reply.text());
    }
    if reply.code.is_some() && !is_claimed && !is_mounted {
        return violate("a failed --export takes the folder away", reply.text());
    }
    if is_claimed {
        let claim = ExportClaim {
            is_complete: true,
            has_local_paths: true,
        };
        check_export(cell, node, dir, &reply, claim)?;
    }

    // After a kill of the command, the node may be about to unmount. The directory is empty then.
    if !is_mounted {
        fs::remove_dir_all(dir).expect("removed");
        fs::create_dir(dir).expect("created");
    }
    Ok(reply)
}

/// Exports a folder in its place, and then mounts it again.
pub(super) fn unmount_with_export(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let dir = cell.mounted_path(node, "")?;
    let args = ["umount", "--export", &cell.argument(node, "")];
    let reply = run_export(cell, node, &dir, &args)?;
    if reply.is_ok() || reply.code.is_none() {
        cell.stop(node)?;
        cell.start(node)?;
    }
    reply.accept().map(drop)
}

pub(super) fn leave_with_export(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let dir = cell.mounted_path(node, "")?;
    require(cell.members().len() > 1)?;
    let reply = run_export(cell, node, &dir, &["node", "leave", "--export", "--yes"])?;
    finish_leave(cell, vec![node], &[reply])
}
