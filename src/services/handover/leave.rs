//! Leaves the cell without losing data. The [`handover`] moves the
//! content; this file puts the steps in order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::HandoverService;
use super::commands::LAST_MEMBER;
use super::rules::HandoverGoal;
use crate::control::failure::{CommandError, CommandResult};
use crate::services::blocking::Blocking;
use crate::services::handover;

const FORCE_HINT: &str = "`cellfs leave --force` lists what is lost, and leaves anyway";
/// How long all members may stay silent about the settings, as in a short outage.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(15);

/// Makes the node give its content away. Unless the node has left, dropping it undoes that.
struct LeaveAttempt {
    service: Arc<HandoverService>,
    /// Whether this attempt has started a drain.
    has_drained: bool,
}

impl LeaveAttempt {
    async fn begin(service: &Arc<HandoverService>) -> CommandResult<Self> {
        if service.set_leaving(true) {
            return Err(CommandError::failed("this node is already leaving")
                .hint("wait for the other command, or interrupt it"));
        }
        let mut attempt = Self {
            service: service.clone(),
            has_drained: false,
        };
        // Only a drain makes other nodes the owners of copies with a number.
        if service.passes.is_active()
            && !service.members.is_read_only
            && !service.roles.is_draining(service.members.id())
        {
            attempt.has_drained = true;
            service
                .placement
                .set_own_drain(true)
                .await
                .map_err(|error| {
                    let hint = error.hint.clone().unwrap_or_default();
                    error.hint(format!("{hint}; {FORCE_HINT}"))
                })?;
        }
        Ok(attempt)
    }
}

impl Drop for LeaveAttempt {
    fn drop(&mut self) {
        let (node, has_drained) = (self.service.clone(), self.has_drained);
        if node.stop.is_cancelled() {
            return;
        }
        tokio::spawn(async move {
            if has_drained
                && node.roles.is_draining(node.members.id())
                && let Err(error) = node.placement.set_own_drain(false).await
            {
                tracing::warn!(%error, "cannot end the drain of a node that stays");
            }
            node.set_leaving(false);
        });
    }
}

/// Leaves the cell once other members have promised to keep everything. `force` skips the wait.
/// Dropping the future before the folders are unmounted keeps the node in the cell.
///
/// # Errors
/// Fails if the handover gets stuck. The node then remains a member.
pub(crate) async fn leave(service: &Arc<HandoverService>, force: bool) -> CommandResult<()> {
    let mut attempt = None;
    if !force
        && service
            .members
            .require_peers()?
            .is_member(service.members.id())
    {
        require_successor(service)?;
        attempt = Some(LeaveAttempt::begin(service).await?);
        // Wait once before unmounting, so the folders stay mounted if the handover fails.
        hand_over(service, HandoverGoal::ContentSoFar).await?;
        hand_over_settings(service).await?;
    }
    let service = service.clone();
    let finish = tokio::spawn(async move {
        // Refuse new writes from here on.
        service.members.set_leaving(true);
        let done = unmount_and_leave(&service, attempt.is_some()).await;
        match done {
            Ok(()) => service.stop.cancel(),
            Err(_) => {
                service
                    .volumes
                    .all()
                    .iter()
                    .for_each(|it| it.set_sealed(false));
                service.members.set_leaving(false);
            }
        }
        drop(attempt);
        done
    });
    finish.await.map_err(CommandError::bug)?
}

async fn unmount_and_leave(service: &Arc<HandoverService>, hands_over: bool) -> CommandResult<()> {
    service
        .blocking(move |service| {
            service.folders.unmount_all();
            for volume in service.volumes.all() {
                let name = volume.name();
                volume.set_sealed(true);
                (volume.flush_all())
                    .map_err(|e| CommandError::failed(format!("volume {name}: {e}")))?;
            }
            Ok(())
        })
        .await?;
    if hands_over {
        hand_over(service, HandoverGoal::NothingLeft).await?;
        require_successor(service)?;
        hand_over_settings(service).await?;
    }
    Ok(service.members.require_peers()?.leave().await?)
}

async fn hand_over(service: &HandoverService, goal: HandoverGoal) -> CommandResult<()> {
    handover::wait(service, service.members.id(), goal)
        .await
        .map_err(|why| {
            CommandError::failed(format!("data would be lost, so this node stays: {why}"))
                .hint(format!("try again once that is fixed; {FORCE_HINT}"))
        })
}

/// Fails unless a member remains that can carry the cell on.
fn require_successor(service: &HandoverService) -> CommandResult<()> {
    let members = service.members.others();
    if members.is_empty() {
        return Err(CommandError::failed(LAST_MEMBER)
            .hint("`cellfs leave --force` confirms; `cellfs umount --all` only stops the node"));
    }
    if !service.members.is_read_only && members.iter().all(|it| it.read_only) {
        let why = "only read-only members would remain, and they cannot invite anyone";
        return Err(
            CommandError::failed(why).hint(format!("invite a member that may write; {FORCE_HINT}"))
        );
    }
    Ok(())
}

/// Waits until a member that may write has the settings that this node changed.
async fn hand_over_settings(service: &HandoverService) -> CommandResult<()> {
    let began = Instant::now();
    while !service.members.is_read_only
        && service
            .settings
            .current()
            .entries("")
            .any(|it| it.author == service.members.id())
    {
        let unconfirmed = service.settings.spread().await?;
        let mut writers = service.members.others();
        writers.retain(|it| !it.read_only);
        if (writers.iter()).any(|it| unconfirmed.iter().all(|other| other.node != it.node)) {
            break;
        }
        if began.elapsed() > SETTINGS_TIMEOUT {
            let names: Vec<_> = writers.into_iter().map(|it| it.name).collect();
            let what = format!(
                "no other member confirms this node's changes to tokens and other settings: no answer from {}",
                names.join(", ")
            );
            return Err(CommandError::failed(what).hint(format!(
                "try again when one of them is connected; {FORCE_HINT}"
            )));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
