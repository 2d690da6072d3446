//! Steps that add and remove members.

use super::copies::list_out_of_reach;
use super::machines::lose_disk;
use super::ordering::list_voter_sets;
use super::{Interruption, Step, StepResult, require, violate};
use crate::SOON;
use crate::whole_cell::cell::{Cell, PATIENCE, Reply, eventually, items, name_of};
use crate::whole_cell::checks::{check_disks, describe};
use crate::whole_cell::ledger::{Node, Place, Version};

/// Joins with a new machine, or again with the disk of a node that has left.
pub(super) fn join(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let mut hosts = cell.running().into_iter();
    // A ticket expires by its issuer's clock.
    let host = hosts.find(|host| cell.ledger.clock_error(*host) == 0);
    let host = host.ok_or(Interruption::Skipped)?;
    let returns = cell.machines[&node].has_left
        && Cell::list_peers(&cell.status(host).0, &["left"]).contains(&name_of(node));
    require(returns || !cell.state(node).exists())?;
    let ticket = cell.run(host, &["invite"]).accept()?;
    let is_cut_off = cell.machines[&host].is_cut_off;
    let machine = cell.machine(node);
    step.word(1).clone_into(&mut machine.keep);
    machine.has_left = false;
    if std::mem::replace(&mut machine.is_cut_off, is_cut_off) != is_cut_off {
        cell.apply_network_cut();
    }
    let beliefs = cell.ledger.beliefs_of(node);
    cell.ledger.set_clock_error(node, 0);
    cell.ledger.admit(node, beliefs);
    cell.has_new_number = true;
    if let Err(why) = cell.try_start(node, &["--join", &ticket]) {
        return violate("a node cannot join", format!("n{node}: {why}"));
    }
    // Later steps rely on the rule for the local file, which the first commit has.
    eventually(SOON, || cell.folder(node).exists(".cellfsignore"));
    Ok(())
}

fn list_others(cell: &Cell, node: Node) -> Vec<Node> {
    cell.members()
        .into_iter()
        .filter(|member| *member != node)
        .collect()
}

pub(super) fn drain(cell: &mut Cell, step: &Step) -> StepResult {
    cell.has_layout = true;
    cell.has_new_number = true;
    let reply = cell.run_briefly(step.node(0), &["node", "drain", step.word(1)]);
    reply.accept()?;
    let others = list_others(cell, step.node(1));
    check_disks(
        cell,
        &others,
        "drain succeeds without moving",
        &reply.text(),
    )
}

pub(super) fn cancel_drain(cell: &mut Cell, step: &Step) -> StepResult {
    require(cell.has_layout)?;
    let reply = cell.run(step.node(0), &["node", "drain", step.word(1), "--cancel"]);
    reply.accept().map(drop)
}

/// Lets the nodes of the step leave at the same time.
pub(super) fn leave(cell: &mut Cell, step: &Step) -> StepResult {
    let mut nodes: Vec<_> = (0..step.arguments.len())
        .map(|index| step.node(index))
        .collect();
    nodes.dedup();
    require(cell.members().len() > nodes.len())?;
    let replies = cell
        .lab
        .run_on_all(&nodes, &["node", "leave"], cell.add_link_time(PATIENCE));
    finish_leave(cell, nodes, &replies)
}

/// Records which nodes have left, given the reply of each to `leave`, and checks that they have taken nothing along.
pub(super) fn finish_leave(cell: &mut Cell, nodes: Vec<Node>, replies: &[Reply]) -> StepResult {
    let mut departures = 0;
    for (node, reply) in nodes.into_iter().zip(replies) {
        // A node may go on leaving after its command, or may have given up its folder.
        let is_intact = reply.code.is_some() && cell.folder(node).exists(".cellfsignore");
        if reply.is_ok() || !is_intact {
            cell.kill(node);
        }
        if reply.is_ok() || !is_intact && has_left_unnoticed(cell, node)? {
            cell.ledger.dismiss(node);
            let machine = cell.machine(node);
            machine.has_left = reply.is_ok();
            machine.backup = None;
            departures += 1;
        } else {
            cell.has_layout = true;
            cell.has_new_number = true;
        }
    }
    if departures > 0 {
        let kind = match departures {
            1 => "leave takes along",
            _ => "two nodes that leave at once take along",
        };
        let said: Vec<_> = replies.iter().map(Reply::text).collect();
        check_disks(cell, &cell.members(), kind, &said.join(" / "))?;
    }
    replies
        .iter()
        .try_for_each(|reply| reply.accept().map(drop))
}

/// Restarts a node that was killed while it tried to leave. Returns whether it had left by then.
fn has_left_unnoticed(cell: &mut Cell, node: Node) -> StepResult<bool> {
    let logged = cell.log(node).len();
    match cell.start(node) {
        Err(_) if cell.log(node)[logged..].contains("left") => Ok(true),
        started => started.map(|()| false),
    }
}

/// Lists the current content that goes with `node`, if `witness` can ask all other members.
fn list_sole_copies(cell: &Cell, witness: Node, node: Node) -> Vec<Version> {
    let others = list_others(cell, node);
    let reachable = cell.reachable_from(witness);
    if others.iter().all(|other| reachable.contains(other)) {
        list_out_of_reach(cell, witness, &others)
    } else {
        Vec::new()
    }
}

/// Checks that a command has named all content that was lost, and records the loss.
fn finish_removal(
    cell: &mut Cell,
    node: Node,
    lost: &[Version],
    by: &str,
    said: &str,
) -> StepResult {
    let is_named = |version: &&Version| match &version.place {
        Place::Folder(name) | Place::Object(name) => said.contains(name),
        _ => true,
    };
    let others = list_others(cell, node);
    let is_gone = |version: &&Version| {
        !others
            .iter()
            .any(|other| cell.scan(*other).has_part_of(version.content))
    };
    if let Some(version) = lost
        .iter()
        .filter(|version| !is_named(version))
        .find(is_gone)
    {
        let kind = format!(
            "{by} is silent about losing {}",
            cell.ledger.classify(version)
        );
        return violate(&kind, format!("{}. {said}", describe(version)));
    }
    lose_disk(cell, node, |_| false);
    let announced = find_announced_losses(said);
    cell.ledger
        .release_lost_files(|name| announced.contains(&format!(": file {name} (")));
    cell.ledger.dismiss(node);
    Ok(())
}

/// Returns the part of a command's output that lists the content that is lost with a node.
fn find_announced_losses(said: &str) -> &str {
    let mut warnings = said.split("Warning: ");
    let found = warnings.find(|warning| warning.starts_with("this content is lost"));
    found.unwrap_or_default()
}

/// Returns whether ordered directories would need `cellfs order --recover` without a node.
fn is_needed_voter(cell: &Cell, node: Node) -> bool {
    list_voter_sets(cell, node).iter().any(|voters| {
        let others = list_others(cell, node).into_iter();
        voters.contains(&node)
            && 2 * others.filter(|other| voters.contains(other)).count() <= voters.len()
    })
}

pub(super) fn force_leave(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(cell.members().len() > 1 && !is_needed_voter(cell, node))?;
    let mut lost = list_sole_copies(cell, node, node);
    let scan = cell.scan(node);
    lost.retain(|version| scan.has_all_of(version.content, &cell.ledger.contents));
    let has_reserve = cell.state(node).join("reserve").exists();
    let reply = cell.run(node, &["node", "leave", "--force"]);
    // A node whose reserve is used up cannot store that it has left.
    if !reply.is_ok() && cell.lab.is_impaired(node) && !has_reserve {
        return reply.accept().map(drop);
    } else if !reply.is_ok() {
        return violate("leave --force fails", reply.text());
    }
    cell.kill(node);
    finish_removal(cell, node, &lost, "leave --force", &reply.text())
}

/// Destroys a machine, and forgets its node.
pub(super) fn forget(cell: &mut Cell, step: &Step) -> StepResult {
    destroy_and_forget(cell, step, &[])
}

/// Like [`forget`], for a machine that was stolen. The command waits for no voter.
pub(super) fn forget_stolen(cell: &mut Cell, step: &Step) -> StepResult {
    let voters = cell.run(step.node(0), &["order", "--json"]).json();
    require(items(&voters["voters"]).is_empty())?;
    destroy_and_forget(cell, step, &["--stolen"])
}

fn destroy_and_forget(cell: &mut Cell, step: &Step, flags: &[&str]) -> StepResult {
    let host = step.node(0);
    let node = step.node(1);
    // Forgetting a node also revokes the nodes that it admitted without the host's knowledge.
    let known = Cell::list_peers(&cell.status(host).0, &["connected", "alive", "unreachable"]);
    let knows_all = list_others(cell, host)
        .iter()
        .all(|other| known.contains(&name_of(*other)));
    require(host != node && knows_all)?;
    cell.kill(node);
    let lost = list_sole_copies(cell, host, node);
    let has_reserve = cell.lab.state(host).join("reserve").exists();
    let reply = cell.run(
        host,
        &[&["node", "forget", "--yes", step.word(1)], flags].concat(),
    );
    let lacks_room = !has_reserve && reply.text().contains("No space left on device");
    if lacks_room
        || reply
            .text()
            .contains("is a voter, and cannot be replaced now")
    {
        return reply.accept().map(drop);
    } else if !reply.is_ok() {
        return violate("forget fails", reply.text());
    }
    finish_removal(cell, node, &lost, "forget", &reply.text())
}
