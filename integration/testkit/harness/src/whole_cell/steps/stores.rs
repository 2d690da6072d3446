//! Steps of a made-up program whose store cellfs takes for a LevelDB database, and of the person who settles it.
//!
//! The store is sound if the manifest that `CURRENT` names exists. Each part of a run leaves it sound, so a lost
//! commit is no excuse.

use serde_json::Value;

use super::files::{self, refuse};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, PATIENCE, eventually, items};
use crate::whole_cell::ledger::Node;

/// Listings leave out names that begin with a dot.
const STORE: &str = ".store";

/// Returns the paths of the store's sides, or `None` if the node lists no conflict for the store.
fn list_sides(cell: &Cell, node: Node) -> StepResult<Option<Vec<String>>> {
    let reply = cell.run(node, &["conflicts", "--json", "--volume", "cell"]);
    reply.accept()?;
    let listed = reply.json();
    let mut conflicts = items(&listed["conflicts"]).iter();
    let is_inside = |conflict: &&Value| {
        conflict["path"]
            .as_str()
            .is_some_and(|path| path.starts_with(STORE))
    };
    let Some(conflict) = conflicts.find(is_inside) else {
        return Ok(None);
    };
    if conflict["path"] != STORE {
        return violate("a file of a store is listed alone", listed.to_string());
    }
    let paths = items(&conflict["copies"])
        .iter()
        .filter_map(|side| side["path"].as_str());
    Ok(Some(paths.map(str::to_owned).collect()))
}

/// Returns the name of the manifest of the store at `top`, if that store has its `CURRENT`.
fn read_current(cell: &Cell, node: Node, top: &str) -> Option<String> {
    let reply = cell.folder(node).read(&format!("{top}/CURRENT"), PATIENCE);
    reply
        .is_ok()
        .then(|| String::from_utf8_lossy(&reply.stdout).into_owned())
}

/// Runs the program, unless its store is unsettled.
pub(super) fn run_program(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(list_sides(cell, node)?.is_none())?;
    let manifest = format!("MANIFEST-{}", files::create_content(cell, "small"));
    let previous = read_current(cell, node, STORE);

    let folder = cell.folder(node);
    let temporary = format!("{STORE}/000001.dbtmp");
    folder
        .write_durably(&format!("{STORE}/{manifest}"), manifest.as_bytes())
        .map_err(refuse)?;
    folder
        .write_durably(&temporary, manifest.as_bytes())
        .map_err(refuse)?;
    folder
        .rename(&temporary, &format!("{STORE}/CURRENT"))
        .map_err(refuse)?;
    let previous = previous.map(|name| format!("{STORE}/{name}"));
    if let Some(previous) = previous.filter(|path| folder.exists(path)) {
        folder.remove(&previous).map_err(refuse)?;
    }
    cell.wait_committed(node)
}

/// Takes the first side of the unsettled store.
pub(super) fn take_side(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let sides = list_sides(cell, node)?.unwrap_or_default();
    require(!sides.is_empty())?;
    let take = ["resolve", "--volume", "cell", STORE, "--take", &sides[0]];
    cell.run(node, &take).accept()?;

    let [wanted, shown] = [&sides[0], STORE].map(|top| read_current(cell, node, top));
    if cell.reachable_from(node) == [node] && (shown != wanted || list_sides(cell, node)?.is_some())
    {
        return violate(
            "a settled store is not the chosen side",
            format!("n{node}: {shown:?}, not {wanted:?}"),
        );
    }
    Ok(())
}

/// Checks that all members of a settled cell list the same sides, and that each side, or else the store, is sound.
pub fn check_store(cell: &Cell) -> StepResult {
    let members = cell.members();
    if !cell.folder(members[0]).exists(STORE) {
        return Ok(());
    }
    let find_fault = || {
        let expected = list_sides(cell, members[0])?;
        for node in members.iter().copied() {
            let sides = list_sides(cell, node)?;
            if sides != expected {
                return violate(
                    "the nodes list different sides of a store",
                    format!("{sides:?}, {expected:?}"),
                );
            }
            for top in sides.unwrap_or_else(|| vec![STORE.to_owned()]) {
                let folder = cell.folder(node);
                let manifest = read_current(cell, node, &top);
                if !folder.exists(&top)
                    || manifest.is_some_and(|name| !folder.exists(&format!("{top}/{name}")))
                {
                    return violate(
                        "a store or one of its sides is not sound",
                        format!("n{node}: {top}"),
                    );
                }
            }
        }
        Ok(())
    };
    // A cut of the history may be on its way.
    let mut outcome = Ok(());
    eventually(PATIENCE, || {
        outcome = find_fault();
        outcome.is_ok()
    });
    outcome
}
