//! Gives a starting node its membership: loads it from disk, joins a cell, founds a cell, or
//! admits itself with a secret.
//!
//! A node that was told to join never founds a cell. The node retries while no member answers,
//! until `--join-timeout`. A refusal ends the wait once the other targets have been tried.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_backups::rescue::refuse_former_secret;
use cellfs_base::config::NodeOptions;
use cellfs_base::sync::lock;
use cellfs_base::{named_cells, tasks, timeouts};
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_cell::members::secret::SecretKey;
use cellfs_cell::members::secret_lookalikes;
use cellfs_cell::volumes::awaited::AwaitedMarks;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadinessReporter;
use cellfs_network::peers::{CellMembership, PeerConfig, PeerRefusal, PeersError};

use super::lone_join;

/// The pause after no target answered.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// After an outage, a member may answer before it has reconnected to the ticket's issuer.
const ISSUER_PATIENCE: Duration = Duration::from_secs(20);
/// The time between two progress lines.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// How a starting node got its membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MembershipOrigin {
    Loaded,
    Joined,
    Founded,
    /// The node has signed its own certificate with a chosen secret. The cell may be new or old.
    SelfAdmitted,
}

/// Loads, joins or founds the cell.
pub(super) async fn load_or_join_cell(
    options: &NodeOptions,
    config: &PeerConfig,
    readiness: &ReadinessReporter,
) -> CommandResult<(CellMembership, MembershipOrigin)> {
    let mut secret = options.secret.as_ref().map(SecretKey::derive);
    if let Some(cell) = lone_join::switch_to_staged(config, readiness)? {
        return Ok((cell, MembershipOrigin::Joined));
    }
    if let Some(secret) = &secret {
        lone_join::drop_unused_cell(secret.cell, config)?;
    }
    let loaded = CellMembership::load(&config.key, &config.state_dir);
    let marks = AwaitedMarks(&config.state_dir);
    // After `cellfs node restart` programs are waiting for the folders, and a join can take minutes.
    if let Ok(cell) = &loaded
        && cell.is_alone()
        && !cellfs_control::restart::takes_over()
        && lone_join::stage_membership(cell.id(), options, config, readiness).await?
        && let Some(cell) = lone_join::switch_to_staged(config, readiness)?
    {
        return Ok((cell, MembershipOrigin::Joined));
    }
    match (&secret, &loaded) {
        (Some(secret), Ok(cell)) if secret.cell != cell.id() => {
            let state = options.state.display();
            let what = format!("the secret is for another cell than the one in {state}");
            let what = secret_lookalikes::explain(&what, options);
            return Err(CommandError::usage(what).hint(format!(
                "only `cellfs node secret replace` changes the secret of a cell. To move this node and its \
                 files to the other cell, remove {state}/cell"
            )));
        }
        // The command line of a machine that was given away must not bring it back.
        (Some(_), Err(PeersError::CellEnded(_) | PeersError::Refused(PeerRefusal::Left))) => {
            if JoinTarget::list_tickets(options).is_empty() {
                return Err(refuse_secret_after_leaving());
            }
            secret = None;
        }
        (Some(secret), Err(PeersError::NoCell)) if secret.is_chosen() => {
            refuse_former_secret(&options.state, secret.cell)?;
            marks.begin_join()?;
            // No refusal, because the node cannot know whether a cell with exactly this secret exists.
            if let Some(cause) = secret_lookalikes::describe(options) {
                readiness.note(format!(
                    "Warning: {cause}. Give every node the same bytes, or start again with a secret of plain letters and digits."
                ));
            }
            let cell = CellMembership::admit_self(config, &secret.key)?;
            return Ok((cell, MembershipOrigin::SelfAdmitted));
        }
        _ => {}
    }
    match loaded {
        Ok(cell) => return Ok((cell, MembershipOrigin::Loaded)),
        Err(
            PeersError::NoCell | PeersError::CellEnded(_) | PeersError::Refused(PeerRefusal::Left),
        ) if options.reach.discovers => {
            let targets = super::discovery::find_targets(options, readiness).await?;
            marks.begin_join()?;
            let cell = join_with_retries(&targets, None, options, config, readiness).await?;
            return Ok((cell, MembershipOrigin::Joined));
        }
        Err(PeersError::NoCell) if options.join.is_empty() && secret.is_some() => {
            let what = "a secret of `cellfs node secret replace` needs a running member";
            return Err(CommandError::usage(what).hint("name one with --join HOST"));
        }
        Err(PeersError::NoCell) if options.join.is_empty() => {
            // An earlier join has failed, or the state is that of a backup.
            marks.give_up()?;
            return Ok((
                CellMembership::found(&config.key, &config.state_dir, &config.name)?,
                MembershipOrigin::Founded,
            ));
        }
        Err(PeersError::NoCell) => {}
        Err(e) if options.join.is_empty() => return Err(e.into()),
        Err(e) => tracing::info!(error = %e, "joining again"),
    }

    let (targets, failures) = JoinTarget::parse_all(&options.join);
    for failure in failures {
        if targets.is_empty() {
            return Err(failure);
        }
        readiness.note(failure.what);
    }
    marks.begin_join()?;
    Ok((
        join_with_retries(&targets, secret.as_ref(), options, config, readiness).await?,
        MembershipOrigin::Joined,
    ))
}

fn refuse_secret_after_leaving() -> CommandError {
    CommandError::refused("this node has left the cell, so the secret does not admit it again").hint(
        "to come back, add --new-identity and --join HOST once, or join with a ticket of `cellfs invite`",
    )
}

/// Asks the targets for admission, and stores the membership in the state directory of `config`.
pub(super) async fn join_with_retries(
    targets: &[JoinTarget],
    secret: Option<&SecretKey>,
    options: &NodeOptions,
    config: &PeerConfig,
    readiness: &ReadinessReporter,
) -> CommandResult<CellMembership> {
    // A host beside a ticket is one more address at which to redeem that ticket.
    let ticket = targets.iter().find_map(JoinTarget::ticket);
    let token = options
        .token
        .clone()
        .or_else(|| ticket.map(|t| t.token.to_string()));
    let started = Instant::now();
    let limit_s = options.join_timeout.as_secs();
    let mut next_progress = started;
    let mut attempt = 0;
    let mut issuer_missed_at = None;
    loop {
        let time_left = options.join_timeout.saturating_sub(started.elapsed());
        let config = &PeerConfig {
            join_dial_timeout: timeouts::join_dial(attempt).min(time_left.max(timeouts::DIAL)),
            ..config.clone()
        };
        attempt += 1;
        let mut refusal = None;
        let mut silent = Vec::new();
        for target in targets {
            let outcome = match (target, &token, secret) {
                (JoinTarget::Host(host), _, Some(secret)) => {
                    CellMembership::join_with_secret(config, host, secret.cell, &secret.key).await
                }
                (JoinTarget::Ticket(ticket), ..) => {
                    CellMembership::join_with_ticket(config, &ticket.to_string()).await
                }
                (JoinTarget::Host(host), Some(token), None) => {
                    CellMembership::join_with_token(config, host, token).await
                }
                (JoinTarget::Host(host), None, None) => {
                    match join_by_code(host, config, readiness).await {
                        Ok(outcome) => outcome,
                        // The code depends on the host, so `--yes` may still match another target.
                        Err(unconfirmed) => {
                            refusal = Some(unconfirmed);
                            continue;
                        }
                    }
                }
            };
            match outcome {
                Ok(cell) => {
                    let tickets = JoinTarget::list_tickets(options);
                    if tickets.iter().any(|ticket| ticket.is_of_named_cell) {
                        named_cells::mark_as_named(&config.state_dir)?;
                    }
                    return Ok(cell);
                }
                Err(error) if error.is_temporary() => silent.push(error.to_string()),
                Err(error @ PeersError::Refused(PeerRefusal::IssuerUnreachable))
                    if started.elapsed() + 2 * RETRY_PAUSE < options.join_timeout
                        && issuer_missed_at.get_or_insert_with(Instant::now).elapsed()
                            < ISSUER_PATIENCE =>
                {
                    silent.push(error.to_string());
                }
                Err(error) => refusal = Some(error.into()),
            }
        }
        if let Some(failure) = refusal {
            return Err(failure);
        }
        let waited_s = started.elapsed().as_secs();
        let why = silent.join("; ");
        if waited_s >= limit_s {
            return Err(CommandError::failed(format!("no member answered in {waited_s} s: {why}"))
                .hint("add the address of another member with --join HOST, or wait longer with --join-timeout 1h"));
        }
        if Instant::now() >= next_progress {
            next_progress = Instant::now() + PROGRESS_EVERY;
            readiness.note(format!(
                "waiting for a member, retrying ({waited_s} of {limit_s} s): {why}"
            ));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Joins by comparing a pairing code. The outer error means that the user did not confirm.
async fn join_by_code(
    host: &str,
    config: &PeerConfig,
    readiness: &ReadinessReporter,
) -> CommandResult<Result<CellMembership, PeersError>> {
    let r = readiness.clone();
    let refused = Arc::new(Mutex::new(None));
    let why = refused.clone();
    let confirm: cellfs_network::peers::ConfirmPairing = Box::new(move |code| {
        Box::pin(async move {
            let asked = tasks::spawn_blocking(move || r.confirm(&code)).await;
            match asked {
                Ok(Ok(())) => true,
                Ok(Err(f)) => {
                    *lock(&why) = Some(f);
                    false
                }
                Err(_) => false,
            }
        })
    });
    let done = CellMembership::join_with_code(config, host, confirm).await;
    let said = lock(&refused).take();
    said.map_or(Ok(done), Err)
}
