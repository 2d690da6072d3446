//! Steps whose outcome depends on a moment: a question right after a write, an outage, or a kill.

use std::path::Path;
use std::time::Duration;

use harness::SOON;
use harness::whole_cell::cell::{Cell, name_of};
use harness::whole_cell::checks::{describe, settle};
use harness::whole_cell::lab::Folder;
use harness::whole_cell::ledger::Place;
use harness::whole_cell::steps::copies::list_out_of_reach;
use harness::whole_cell::steps::files::{create_content, refuse, store};
use harness::whole_cell::steps::{Interruption, Step, StepResult, require, violate};
use sha2::{Digest, Sha256};

use super::faults::take_text;
use super::lab::SimulatedCell;

/// Longer than one attempt to reach a member, and shorter than the patience of `leave`.
const SHORT_OUTAGE: Duration = Duration::from_secs(8);
/// Longer than a busy node needs to notice a new large file.
const SCAN_TIME: Duration = Duration::from_secs(1);
/// Longer than a write and a question take on a busy machine.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// Long enough for the first bytes of a file to pass a low rate limit.
const TRANSFER_START: Duration = Duration::from_millis(1500);
const QUESTIONS: usize = 3;
/// Listings leave this name out, and no other step changes it.
const LINK_DIRECTORY: &str = ".links";

/// Writes a large file, and asks for its content or its owners before the commit.
pub(super) fn write_and_ask(cell: &mut Cell, step: &Step) -> StepResult {
    require(!cell.has_ordered)?;
    settle(cell)?;
    // A restore can bring back the rule with which `write-blob` keeps a file in git.
    let attributes = Path::new(step.word(1)).with_file_name(".gitattributes");
    let rules = cell
        .folder(step.node(0))
        .read(&attributes.to_string_lossy(), BUSY_TIME);
    require(!String::from_utf8_lossy(&rules.stdout).contains("large="))?;
    (0..QUESTIONS).try_for_each(|_| write_and_ask_once(cell, step))
}

fn write_and_ask_once(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let content = create_content(cell, "large");
    // Hashing takes no virtual time, so the work in the background would never come late.
    cell.simulation().node(node).process.keep_busy(BUSY_TIME);
    store(cell, node, path, content)?;

    if step.word(2) == "get" {
        let bytes = cell.ledger.contents.bytes(content);
        let id = data_encoding::HEXLOWER.encode(&Sha256::digest(&bytes));
        let reply = cell.run(node, &["object", "get", &id, "-"]);
        if reply.stdout != bytes {
            let said = String::from_utf8_lossy(&reply.stderr).into_owned();
            return violate("a new file is not found by its id", said);
        }
    } else {
        let locate = || cell.run(node, &["info", path, "--json"]).json()["locate"].take();
        let at_once = locate();
        std::thread::sleep(SCAN_TIME);
        if at_once["placement"].is_null() && !locate()["placement"].is_null() {
            return violate("a new file has no owners", at_once.to_string());
        }
    }
    cell.wait_committed(node)
}

/// Purges a large file while another node receives it slowly.
pub(super) fn purge_in_transit(cell: &mut Cell, step: &Step) -> StepResult {
    let receiver = step.node(1);
    require(receiver != step.node(0))?;
    settle(cell)?;
    let limit = |cell: &Cell, rate| {
        let words = ["node", "rate", "--download", rate, "--limit-local"];
        cell.run(receiver, &words).accept()
    };
    limit(cell, "32K")?;
    let target = format!("{} {}", step.word(0), step.word(2));
    let result = take_text(cell, &format!("write {target} large")).and_then(|()| {
        std::thread::sleep(TRANSFER_START);
        take_text(cell, &format!("purge {target} whole"))
    });
    let lifted = limit(cell, "none").map(drop);
    result.and(lifted)
}

/// Reads a file that no reachable node has. The error must name that cause.
pub(super) fn read_absent(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(!cell.lab.has_slow_links())?;
    let mut absent = list_out_of_reach(cell, node, &cell.reachable_from(node));
    let version = absent.pop().ok_or(Interruption::Skipped)?;
    let Place::Folder(path) = &version.place else {
        return Err(Interruption::Skipped);
    };
    let reply = cell.folder(node).read(path, SOON);
    if !reply.is_ok() && !reply.text().contains("node") {
        let evidence = format!("{}: {}", describe(&version), reply.text());
        return violate("a failed read names no cause", evidence);
    }
    Ok(())
}

/// Lets a node with a setting of its own leave while all other nodes stand still for a moment.
pub(super) fn leave_in_outage(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(cell.members().len() > 2)?;
    settle(cell)?;
    let token = format!("token{}", cell.rng().u32(..));
    cell.run(node, &["token", "create", &token]).accept()?;
    for other in cell.running().into_iter().filter(|other| *other != node) {
        cell.simulation().node(other).process.stall(SHORT_OUTAGE);
    }
    match take_text(cell, &format!("leave {}", name_of(node))) {
        Err(Interruption::Refused(why)) if why.contains("no other member confirms") => {
            violate("a short outage ends a leave", why)
        }
        result => result,
    }
}

/// Kills a node while a rename replaces the last link of a file that is being written.
pub(super) fn relink_and_crash(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let directory = format!("{LINK_DIRECTORY}/{}", cell.rng().u32(..));
    let [first, link, other] = ["first", "link", "other"].map(|name| format!("{directory}/{name}"));
    let folder = cell.simulated_folder(node);
    folder.write_durably(&first, b"first").map_err(refuse)?;
    folder.write_durably(&other, b"other").map_err(refuse)?;
    folder.link(&first, &link).map_err(refuse)?;
    cell.wait_committed(node)?;
    folder.remove(&first).map_err(refuse)?;
    cell.wait_committed(node)?;

    let process = cell.simulation().node(node).process;
    process.kill_after_disk_calls(cell.rng().u64(..6));
    let _the_node_may_die_first = folder.call(Duration::from_secs(1), move |user| {
        let file = user.open_or_create(&link)?;
        file.write_all(b"written")?;
        user.rename(&other, &link)
    });
    cell.kill(node);
    cell.start(node)?;

    let files = cell.folder(node).list_lengths(&directory);
    if files.iter().any(|(name, _)| name.contains("conflict")) {
        return violate("a crash makes a conflict", format!("{files:?}"));
    }
    Ok(())
}
