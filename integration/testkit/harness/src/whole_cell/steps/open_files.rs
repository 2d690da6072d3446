//! Steps with a file that stays open: a log that is rotated, and a file that keeps changing.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::files::{create_content, refuse, store};
use super::purges::purge;
use super::{Interruption, Step, StepResult, require, violate};
use crate::cleanup::StopOnDrop;
use crate::whole_cell::cell::{Cell, Reply, items};
use crate::whole_cell::checks::describe;
use crate::whole_cell::content::ContentId;
use crate::whole_cell::lab::FileWriter;
use crate::whole_cell::ledger::{Duty, Node, Place};

/// The first pause between two writes of a busy file. The pauses grow, so that a long wait costs few writes.
const BUSY_PAUSE: Duration = Duration::from_millis(1);

/// Like [`store`], through a descriptor. The content must be longer than the file.
fn store_through(
    cell: &mut Cell,
    node: Node,
    file: &dyn FileWriter,
    path: &str,
    content: ContentId,
) -> StepResult<usize> {
    let version = cell
        .ledger
        .attempt(node, Place::Folder(path.to_owned()), content);
    file.overwrite(&cell.ledger.contents.bytes(content))
        .map_err(refuse)?;
    file.sync().map_err(refuse)?;
    cell.ledger.acknowledge(version);
    cell.ledger.versions[version].lacks_commit = true;
    Ok(version)
}

fn sync_locally(cell: &Cell, node: Node, path: &str) -> Reply {
    let path = cell.argument(node, path);
    cell.run(node, &["sync", &path, "--level", "1", "--timeout", "60s"])
}

/// Checks that a head has a version that `sync` has confirmed.
fn check_committed(cell: &mut Cell, node: Node, version: usize) -> StepResult {
    cell.apply_expiry();
    let version = &cell.ledger.versions[version];
    let path = version.place.path().expect("a path");
    let volume = cell.status(node).1;
    let mut heads = items(&volume["heads"])
        .iter()
        .filter_map(|head| head["id"].as_str());
    let has_version = |id| cell.list_commit(node, id).1.get(path) == Some(&version.content);
    if version.duty != Duty::Keep || heads.any(has_version) {
        return Ok(());
    }
    violate(
        "sync confirms a change that no head has",
        format!("{}: {volume}", describe(version)),
    )
}

/// Renames an open file, writes on, and creates a file at the old name. A sync or a kill comes before the close.
pub(super) fn rotate(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let directory = step.word(1);
    let [first, last, next] =
        [step.word(2), step.word(2), "small"].map(|size| create_content(cell, size));
    let path = format!("{directory}/log{first}");
    let rotated = format!("{path}.1");

    let file = cell.folder(node).create(&path).map_err(refuse)?;
    let version = store_through(cell, node, &*file, &path, first)?;
    if step.word(3) == "committed" {
        sync_locally(cell, node, &path).accept()?;
        check_committed(cell, node, version)?;
        cell.ledger.versions[version].lacks_commit = false;
    }

    cell.ledger.replace(node, &path);
    cell.folder(node).rename(&path, &rotated).map_err(refuse)?;
    let versions = [
        store_through(cell, node, &*file, &rotated, last)?,
        store(cell, node, &path, next)?,
    ];

    if step.word(4) == "kill" {
        cell.kill(node);
        for version in versions {
            cell.ledger.versions[version].has_true_time = false;
        }
        return Ok(());
    }
    sync_locally(cell, node, directory).accept()?;
    for version in versions {
        check_committed(cell, node, version)?;
    }
    drop(file);
    cell.wait_committed(node)
}

fn keep_changing(file: &dyn FileWriter, is_stopped: &AtomicBool) -> io::Result<()> {
    let mut round = 0_u32;
    while !is_stopped.load(Ordering::Relaxed) {
        round += 1;
        file.overwrite(&round.to_le_bytes())?;
        std::thread::sleep(BUSY_PAUSE * (1 + round / 10));
    }
    Ok(())
}

fn sync_and_purge(cell: &mut Cell, step: &Step, busy_path: &str) -> StepResult {
    let node = step.node(0);
    let content = create_content(cell, "small");
    let version = store(cell, node, step.word(1), content)?;
    let synced = sync_locally(cell, node, step.word(1));
    cell.ledger.versions[version].lacks_commit = !synced.is_ok();
    if !synced.is_ok() && !cell.has_ordered {
        return violate("sync fails beside a busy file", synced.text());
    }
    synced.accept()?;

    cell.apply_expiry();
    match purge(cell, step) {
        Err(Interruption::Refused(why))
            if why.contains(busy_path) || why.starts_with("given up") =>
        {
            violate("a purge waits for a busy file", why)
        }
        result => result,
    }
}

/// Writes, syncs and purges a file while a large file keeps changing. The cell then owes the large file's last state.
pub(super) fn purge_beside_busy_file(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(!cell.lab.is_impaired(node))?;
    let content = create_content(cell, "large");
    let path = format!("busy{content}");
    let file = cell.folder(node).create(&path).map_err(refuse)?;
    // No content has this length, so listings leave the passing states out.
    file.overwrite(&vec![1; cell.ledger.contents.length(content) - 1])
        .map_err(refuse)?;

    let is_stopped = AtomicBool::new(false);
    let (purged, changed) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| keep_changing(&*file, &is_stopped));
        let stop = StopOnDrop(&is_stopped);
        let purged = sync_and_purge(cell, step, &path);
        drop(stop);
        (purged, writer.join().expect("no panic"))
    });
    if let Err(Interruption::Violated(_)) = purged {
        return purged;
    }

    changed.map_err(refuse)?;
    store_through(cell, node, &*file, &path, content)?;
    drop(file);
    cell.wait_committed(node).and(purged)
}
