//! Moves the only member of a cell, with its files, into the cell that `--join` names.
//!
//! The node first obtains the new membership in `STATE/joining`, and exchanges it for the old one only while it
//! starts. A running node therefore restarts in place afterwards.
//!
//! Invariant: a join that fails or is interrupted leaves the node in its own cell.

use std::fs;
use std::io;
use std::sync::{Arc, Mutex};

use cellfs_base::config::NodeOptions;
use cellfs_base::durable;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::lifecycle::{ChangeCellCommand, ChangeCellOutcome, FORMER_CELL_NOTE};
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_cell::members::standing::list_used_volumes;
use cellfs_cell::volumes::awaited::AwaitedMarks;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::{ReadinessReporter, StartupEvent, StartupListener};
use cellfs_control::table::ProgressSender;
use cellfs_network::peers::{CellMembership, PeerConfig, fetch_node_info};

use super::NodeInner;
use super::join::join_with_retries;
use super::start::peer_config;

/// Takes the place of the state directory during the join.
pub(super) const STAGING_DIR: &str = "joining";

/// Returns whether `targets` certainly lead to another cell than `cell`, whose only member this node is.
async fn leads_elsewhere(targets: &[JoinTarget], cell: NodeId, config: &PeerConfig) -> bool {
    let tickets: Vec<_> = targets.iter().filter_map(JoinTarget::ticket).collect();
    if !tickets.is_empty() {
        return tickets.iter().all(|ticket| ticket.cell != cell);
    }
    // A silent host may be an old address of this cell, which must not keep the node from starting.
    for target in targets {
        let proxy = config.reach.tcp_proxy.as_ref();
        if let JoinTarget::Host(host) = target
            && let Ok(found) = fetch_node_info(host, proxy, timeouts::DIAL).await
            && found.node != config.key.node()
        {
            return true;
        }
    }
    false
}

/// Obtains a membership for the only member of `cell`, if `--join` names another cell. Returns whether it has.
pub(super) async fn stage_membership(
    cell: NodeId,
    options: &NodeOptions,
    config: &PeerConfig,
    readiness: &ReadinessReporter,
) -> CommandResult<bool> {
    let (targets, _reported_later) = JoinTarget::parse_all(&options.join);
    let tickets = JoinTarget::list_tickets(options);
    // A secret and a checkout are both bound to one cell.
    if !options.may_change_cell
        || tickets.iter().any(|ticket| ticket.is_of_named_cell)
        || options.secret.is_some()
        || options.checkout.is_some()
        || !leads_elsewhere(&targets, cell, config).await
    {
        return Ok(false);
    }

    let state_dir = config.state_dir.join(STAGING_DIR);
    let mut tickets = targets.iter().filter_map(JoinTarget::ticket);
    let staged = CellMembership::load(&config.key, &state_dir);
    // An earlier attempt has spent the ticket.
    if staged.is_ok_and(|staged| tickets.all(|ticket| ticket.cell == staged.id())) {
        return Ok(true);
    }
    discard_staged(config)?;
    durable::create_dirs_with_mode(&state_dir, 0o700)?;
    let staging = PeerConfig {
        state_dir,
        ..config.clone()
    };
    join_with_retries(&targets, None, options, &staging, readiness).await?;
    Ok(true)
}

/// Ends the membership of a node without files or peers in another cell than `wanted`, as after a mistyped secret.
pub(super) fn drop_unused_cell(wanted: NodeId, config: &PeerConfig) -> io::Result<()> {
    let state = &config.state_dir;
    let loaded = CellMembership::load(&config.key, state);
    let is_unused = loaded.is_ok_and(|cell| cell.id() != wanted && cell.is_alone())
        && !cellfs_control::restart::takes_over()
        && list_used_volumes(state).is_empty();
    if !is_unused {
        return Ok(());
    }
    // Half a membership would count as damage.
    discard_staged(config)?;
    let staging = state.join(STAGING_DIR);
    durable::create_dirs_with_mode(&staging, 0o700)?;
    fs::rename(state.join("cell"), staging.join("former"))?;
    discard_staged(config)
}

pub(super) fn discard_staged(config: &PeerConfig) -> io::Result<()> {
    match fs::remove_dir_all(config.state_dir.join(STAGING_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Makes a staged membership the node's own, and returns it. The peer network must not be running.
pub(super) fn switch_to_staged(
    config: &PeerConfig,
    readiness: &ReadinessReporter,
) -> CommandResult<Option<CellMembership>> {
    let state = &config.state_dir;
    let staging = state.join(STAGING_DIR);
    if !staging.exists() {
        return Ok(None);
    }
    let has_company = CellMembership::load(&config.key, state).is_ok_and(|cell| !cell.is_alone());
    if has_company || CellMembership::load(&config.key, &staging).is_err() {
        discard_staged(config)?;
        return Ok(None);
    }

    AwaitedMarks(state).begin_join()?;
    exchange_membership(config)?;
    readiness.note(FORMER_CELL_NOTE);
    Ok(Some(CellMembership::load(&config.key, state)?))
}

/// Puts the staged membership in the place of the node's own.
pub(super) fn exchange_membership(config: &PeerConfig) -> io::Result<()> {
    let state = &config.state_dir;
    let staging = state.join(STAGING_DIR);
    // After a crash between the renames, the next start does the second one.
    if state.join("cell").exists() {
        fs::rename(state.join("cell"), staging.join("former"))?;
    }
    fs::rename(staging.join("cell"), state.join("cell"))?;
    durable::sync_dir(state)?;
    discard_staged(config)
}

/// Passes the notes of a join to the waiting command, and keeps the pairing code for its user.
struct CommandListener {
    progress: ProgressSender<String>,
    code: Mutex<Option<String>>,
}

impl StartupListener for CommandListener {
    fn notify(&self, event: &StartupEvent) {
        if let StartupEvent::Note { text } = event {
            self.progress.send_replace(Some(text.clone()));
        }
    }

    fn confirm_code(&self, code: &str) -> Option<bool> {
        *lock(&self.code) = Some(code.to_owned());
        None
    }
}

/// Serves [`ChangeCellCommand`].
pub(super) async fn change_cell(
    node: Arc<NodeInner>,
    command: ChangeCellCommand,
    progress: ProgressSender<String>,
) -> CommandResult<ChangeCellOutcome> {
    let members = &node.cell.members;
    if !members.others().is_empty() {
        return Ok(ChangeCellOutcome::Stays);
    }
    let Ok(_only_attempt) = node.changing_cell.try_lock() else {
        return Err(CommandError::failed("this node is already joining a cell"));
    };

    let options = NodeOptions {
        join: command.join,
        token: command.token,
        join_timeout: command.timeout,
        may_change_cell: true,
        ..NodeOptions::clone(&node.cell.options)
    };
    let config = peer_config(&options, &members.key);
    let listener = Arc::new(CommandListener {
        progress,
        code: Mutex::default(),
    });
    let readiness = ReadinessReporter::new(listener.clone(), command.yes);
    let cell = members.require_peers()?.cell();
    let staged = stage_membership(cell, &options, &config, &readiness).await;
    let code = lock(&listener.code).take();
    match (staged, code) {
        (Ok(true), _) => Ok(ChangeCellOutcome::Admitted),
        (Ok(false), _) => Ok(ChangeCellOutcome::Stays),
        (Err(failure), Some(code)) => Ok(ChangeCellOutcome::Unconfirmed { code, failure }),
        (Err(failure), None) => Err(failure),
    }
}
