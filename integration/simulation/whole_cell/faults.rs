//! The faults that only simulated machines can have. Those that last end when the cell settles.

use std::time::Duration;

use cellfs_cell::lifecycle::RestartCommand;
use cellfs_control::client::ControlClient;
use harness::whole_cell::cell::{Cell, name_of};
use harness::whole_cell::ledger::{Node, Place};
use harness::whole_cell::steps::files::{commit, create_content, refuse, store};
use harness::whole_cell::steps::machines::{cut_off, replace_directory};
use harness::whole_cell::steps::{Interruption, Step, StepResult, require, violate};
use scheduler::LinkQuality;

use super::lab::{FAST_LINK, SPARE_MACHINE, SimulatedCell};

/// Like link b of the benchmark.
const SLOW_LINK: LinkQuality = LinkQuality {
    delay: Duration::from_millis(300),
    bytes_per_second: 625_000,
    loss: 0.02,
};
const LOSSY_LINK: LinkQuality = LinkQuality {
    delay: Duration::from_millis(20),
    bytes_per_second: 2_500_000,
    loss: 0.1,
};
/// Half of the stalls outlast a lease, but none the patience of a command.
const STALL_MS: [u64; 4] = [200, 3_000, 10_500, 13_000];
const BUSY_TIME: Duration = Duration::from_secs(5);
const CRASH_PLACES: [&str; 5] = ["", "", "/chunks/", "/chunks/", "/git/"];

/// Cuts a machine off, but lets its own packets through.
pub(super) fn cut_one_way(cell: &mut Cell, step: &Step) -> StepResult {
    cut_off(cell, step)?;
    cell.simulation_mut().let_send(step.node(0));
    Ok(())
}

/// Takes another step as a part of a step.
pub(super) fn take_text(cell: &mut Cell, text: &str) -> StepResult {
    cell.catalog.parse(text).expect("a step")[0].take(cell)
}

pub(super) fn change_links(cell: &mut Cell, step: &Step) -> StepResult {
    cell.simulation_mut().set_links(match step.word(0) {
        "slow" => SLOW_LINK,
        "lossy" => LOSSY_LINK,
        _ => FAST_LINK,
    });
    Ok(())
}

/// Keeps a node, or some of its threads, from running while the next steps are taken.
pub(super) fn stall(cell: &mut Cell, step: &Step) -> StepResult {
    match step.word(1) {
        "busy" => cell
            .simulation()
            .node(step.node(0))
            .process
            .keep_busy(BUSY_TIME),
        extent => stall_node(cell, step.node(0), extent == "process"),
    }
    Ok(())
}

pub(super) fn stall_node(cell: &mut Cell, node: Node, is_whole: bool) {
    let time = Duration::from_millis(STALL_MS[cell.rng().usize(..STALL_MS.len())]);
    let process = cell.simulation().node(node).process;
    if is_whole {
        process.stall(time);
    } else {
        process.stall_some_threads(time);
    }
}

/// Kills a node at one of the disk calls that a write, `gc`, a conversion, or the arrival of a write or a purge causes.
pub(super) fn crash_between_disk_calls(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(2);
    let peer = cell
        .reachable_from(node)
        .into_iter()
        .find(|other| *other != node);
    require(peer.is_some() || matches!(step.word(1), "write" | "gc" | "convert"))?;
    let process = cell.simulation().node(node).process;
    let most = cell
        .rng()
        .u64(2..if step.word(1) == "purge" { 120 } else { 40 });
    // Among all calls, the few on one kind of file would seldom be hit.
    match CRASH_PLACES[cell.rng().usize(..CRASH_PLACES.len())] {
        "" => process.kill_after_disk_calls(cell.rng().u64(..most)),
        place => process.kill_after_disk_calls_in(place, cell.rng().u64(..6)),
    }

    let content = create_content(cell, step.word(3));
    let result = match (step.word(1), peer) {
        ("gc", _) => cell.run(node, &["node", "gc"]).accept().map(drop),
        ("convert", _) => take_text(cell, &format!("convert {} {path} force", name_of(node))),
        ("purge", Some(peer)) => take_text(cell, &format!("purge {} {path} whole", name_of(peer))),
        ("receive", Some(peer)) => store(cell, peer, path, content).map(drop),
        _ => store(cell, node, path, content)
            .map(|version| cell.ledger.versions[version].has_true_time = false),
    };
    process.wait(Duration::from_secs(3));
    cell.kill(node);
    // The node may die first, so only a violation counts.
    if let Err(Interruption::Violated(_)) = result {
        return result;
    }
    peer.map_or(Ok(()), |peer| cell.wait_committed(peer))
}

pub(super) fn restart(cell: &mut Cell, step: &Step) -> StepResult {
    restart_node(cell, step.node(0))
}

/// Replaces a node's program in place, as an upgrade does.
pub(super) fn restart_node(cell: &mut Cell, node: Node) -> StepResult {
    let access = cell.simulation().node(node).clone();
    let _paused = access.gate.write();
    // The command would name the program of the simulation.
    let command = RestartCommand {
        program: harness::program(),
    };
    let answer =
        ControlClient::connect(cell.state(node)).and_then(|mut client| client.call(&command));
    answer.map_err(|failure| Interruption::Refused(failure.what))?;
    access.expect_new_start();
    let started = cell.simulation_mut().await_start(node);
    started.or_else(|why| {
        violate(
            "a node does not survive a restart",
            format!("n{node}: {why}"),
        )
    })
}

pub(super) fn fill_disk(cell: &mut Cell, step: &Step) -> StepResult {
    let free_bytes = [0, 0, 8 << 10, 100 << 10][cell.rng().usize(..4)];
    cell.simulation_mut().fill_disk(step.node(0), free_bytes);
    Ok(())
}

/// Runs a copy of a node beside the original for a while, as after cloning a virtual machine. Both write.
pub(super) fn run_clone(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    // The copy's link would bridge a cut.
    require(cell.reachable_from(node) == cell.members())?;
    // The copy would share the original's second disk.
    require(!cell.state(node).join("content").exists())?;
    cell.stop(node)?;
    replace_directory(cell.state(node), cell.state(SPARE_MACHINE));
    let days = cell.days_passed + cell.ledger.clock_error(node);
    let started = cell.simulation_mut().start_as(SPARE_MACHINE, &[], days);
    let written = cell.start(node).and_then(|()| {
        started.map_err(Interruption::Refused)?;
        write_on_both(cell, node)
    });
    cell.lab.kill(SPARE_MACHINE);
    written
}

fn write_on_both(cell: &mut Cell, node: Node) -> StepResult {
    let content = create_content(cell, "small");
    let path = format!("cloned{content}");
    let version = cell
        .ledger
        .attempt(node, Place::Folder(path.clone()), content);
    cell.ledger.versions[version].known_by.clear();
    let bytes = cell.ledger.contents.bytes(content);
    cell.folder(SPARE_MACHINE)
        .write_durably(&path, &bytes)
        .map_err(refuse)?;

    let own = create_content(cell, "small");
    commit(cell, node, &format!("cloned{own}"), own)?;
    cell.run(SPARE_MACHINE, &["sync", &path, "--level", "2"])
        .accept()?;
    cell.ledger.acknowledge(version);
    Ok(())
}
