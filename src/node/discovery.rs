//! `--discover`: chooses the members on the local network through which a new node joins.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::fan_out::FanOut;
use cellfs_base::timeouts;
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadinessReporter;
use cellfs_network::peers::{NearbyCell, fetch_node_info, find_nearby_cells};

/// Covers the queries after 0, 1 and 3 s. A node skips one if it has just answered somebody else.
const SEARCH_TIME: Duration = Duration::from_millis(3500);
/// The members of one cell that a line names.
const SHOWN_MAX: usize = 3;
/// The members whose addresses are compared. Each silent one costs a timeout.
const PROBED_MAX: usize = 8;

/// Searches until a cell answers, lists the cells, and returns the members to ask.
pub(super) async fn find_targets(
    options: &NodeOptions,
    readiness: &ReadinessReporter,
) -> CommandResult<Vec<JoinTarget>> {
    let started = Instant::now();
    let mut cells = loop {
        let is_first = started.elapsed() < SEARCH_TIME;
        let cells = find_nearby_cells(options.listen.ip(), SEARCH_TIME).await;
        let cells = cells.map_err(|why| {
            CommandError::failed(format!("cannot search the local network: {why}"))
        })?;
        if !cells.is_empty() {
            break cells;
        }
        if started.elapsed() >= options.join_timeout {
            return Err(CommandError::failed("no cell on the local network accepts discovery").hint(
                "start a member with --discoverable, or name one with --join HOST. Routers and the bridges of \
                 containers pass no multicast",
            ));
        }
        if is_first {
            let limit_s = options.join_timeout.as_secs();
            readiness.note(format!(
                "no cell nearby yet; waiting up to {limit_s} s for a member with --discoverable"
            ));
        }
    };
    let members = cells.iter_mut().flat_map(|cell| &mut cell.members);
    for (_, addrs) in members.take(PROBED_MAX) {
        move_answering_address_first(addrs).await;
    }
    for cell in &cells {
        readiness.note(describe(cell));
    }

    // A token fits only one cell, and tells the others nothing. A pairing code is made with a single member.
    let members = match &cells[..] {
        _ if options.token.is_some() => cells.iter().flat_map(|cell| &cell.members).collect(),
        [cell] => Vec::from_iter(cell.members.first()),
        _ => {
            let what = format!("{} cells nearby accept discovery", cells.len());
            return Err(CommandError::usage(what)
                .hint("choose one with --join ADDRESS instead of --discover, or add --token"));
        }
    };
    Ok(members
        .into_iter()
        .map(|(_, addrs)| JoinTarget::Host(addrs[0].to_string()))
        .collect())
}

/// A member announces all addresses of its network card, and this machine may reach only some.
async fn move_answering_address_first(addrs: &mut [SocketAddr]) {
    if addrs.len() < 2 {
        return;
    }
    let ask = |addr: SocketAddr| async move {
        let found = fetch_node_info(&addr.to_string(), None, timeouts::DIAL).await;
        found.is_ok()
    };
    let mut answers = FanOut::new(addrs.to_vec(), ask);
    while let Some((addr, has_answered)) = answers.next().await {
        if has_answered {
            return addrs.sort_by_key(|other| *other != addr);
        }
    }
}

fn describe(cell: &NearbyCell) -> String {
    let members = cell.members.iter().take(SHOWN_MAX);
    let members: Vec<_> = members
        .map(|(name, addrs)| format!("{name} at {}", addrs[0]))
        .collect();
    format!("found cell {}: {}", cell.id, members.join(", "))
}
