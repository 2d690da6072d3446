//! Leaves the cell without losing data. The [`handover`] moves the
//! content; this file puts the steps in order.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::NodeInner;
use super::inventory::handover;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::LAST_MEMBER;
use crate::services::inventory::handover::rules::HandoverGoal;

const FORCE_HINT: &str = "`cellfs leave --force` lists what is lost, and leaves anyway";
/// How long all members may stay silent about the settings, as in a short outage.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(15);

/// Makes the node give its content away. Unless the node has left, dropping it undoes that.
struct LeaveAttempt {
    node: Arc<NodeInner>,
    /// Whether this attempt has started a drain.
    has_drained: bool,
}

impl LeaveAttempt {
    async fn begin(node: &Arc<NodeInner>) -> CommandResult<Self> {
        if node.inventory.handover.set_leaving(true) {
            return Err(CommandError::failed("this node is already leaving")
                .hint("wait for the other command, or interrupt it"));
        }
        let mut attempt = Self {
            node: node.clone(),
            has_drained: false,
        };
        // Only a drain makes other nodes the owners of copies with a number.
        if node.placement.is_active() && !node.is_read_only && !node.is_draining(node.id()) {
            attempt.has_drained = true;
            node.set_own_drain(true).await.map_err(|error| {
                let hint = error.hint.clone().unwrap_or_default();
                error.hint(format!("{hint}; {FORCE_HINT}"))
            })?;
        }
        Ok(attempt)
    }
}

impl Drop for LeaveAttempt {
    fn drop(&mut self) {
        let (node, has_drained) = (self.node.clone(), self.has_drained);
        if node.stop.is_cancelled() {
            return;
        }
        self.node.runtime.spawn(async move {
            if has_drained
                && node.is_draining(node.id())
                && let Err(error) = node.set_own_drain(false).await
            {
                tracing::warn!(%error, "cannot end the drain of a node that stays");
            }
            node.inventory.handover.set_leaving(false);
        });
    }
}

/// Leaves the cell once other members have promised to keep everything. `force` skips the wait.
/// Dropping the future before the folders are unmounted keeps the node in the cell.
///
/// # Errors
/// Fails if the handover gets stuck. The node then remains a member.
pub(super) async fn leave(node: &Arc<NodeInner>, force: bool) -> CommandResult<()> {
    let mut attempt = None;
    if !force && node.require_peers()?.is_member(node.id()) {
        require_successor(node)?;
        attempt = Some(LeaveAttempt::begin(node).await?);
        // Wait once before unmounting, so the folders stay mounted if the handover fails.
        hand_over(node, HandoverGoal::ContentSoFar).await?;
        hand_over_settings(node).await?;
    }
    let node = node.clone();
    let finish = tokio::spawn(async move {
        // Refuse new writes from here on.
        node.leaving.store(true, Ordering::SeqCst);
        let done = unmount_and_leave(&node, attempt.is_some()).await;
        match done {
            Ok(()) => node.stop.cancel(),
            Err(_) => {
                node.all_volumes()
                    .iter()
                    .for_each(|it| it.set_sealed(false));
                node.leaving.store(false, Ordering::SeqCst);
            }
        }
        drop(attempt);
        done
    });
    finish.await.map_err(CommandError::bug)?
}

async fn unmount_and_leave(node: &NodeInner, hands_over: bool) -> CommandResult<()> {
    node.blocking(move |n| {
        n.unmount_all();
        for volume in n.all_volumes() {
            let name = volume.name();
            volume.set_sealed(true);
            (volume.flush_all())
                .map_err(|e| CommandError::failed(format!("volume {name}: {e}")))?;
        }
        Ok(())
    })
    .await?;
    if hands_over {
        hand_over(node, HandoverGoal::NothingLeft).await?;
        require_successor(node)?;
        hand_over_settings(node).await?;
    }
    Ok(node.require_peers()?.leave().await?)
}

async fn hand_over(node: &NodeInner, goal: HandoverGoal) -> CommandResult<()> {
    handover::wait(node, node.id(), goal).await.map_err(|why| {
        CommandError::failed(format!("data would be lost, so this node stays: {why}"))
            .hint(format!("try again once that is fixed; {FORCE_HINT}"))
    })
}

/// Fails unless a member remains that can carry the cell on.
fn require_successor(node: &NodeInner) -> CommandResult<()> {
    let members = node.other_members();
    if members.is_empty() {
        return Err(CommandError::failed(LAST_MEMBER)
            .hint("`cellfs leave --force` confirms; `cellfs umount --all` only stops the node"));
    }
    if !node.is_read_only && members.iter().all(|it| it.read_only) {
        let why = "only read-only members would remain, and they cannot invite anyone";
        return Err(
            CommandError::failed(why).hint(format!("invite a member that may write; {FORCE_HINT}"))
        );
    }
    Ok(())
}

/// Waits until a member that may write has the settings that this node changed.
async fn hand_over_settings(node: &NodeInner) -> CommandResult<()> {
    let began = Instant::now();
    while !node.is_read_only && node.settings().entries("").any(|it| it.author == node.id()) {
        let unconfirmed = node.spread_settings().await?;
        let mut writers = node.other_members();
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
