//! Leaves the cell without losing data. The handover moves the content; this file puts the steps in
//! order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::tasks;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_content::pass_trigger::PassTrigger;
use cellfs_content::placement::PlacementService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_ordering::{IdleLeases, OrderingService};
use tokio_util::sync::CancellationToken;

use super::pass::ContentGiver;
use super::rules::HandoverGoal;

/// Explains why the last member must confirm `cellfs node leave`.
pub const LAST_MEMBER: &str = "this node is the last member: leaving ends the cell, and its folder cannot be mounted afterwards";

const FORCE_HINT: &str = "`cellfs node leave --force` lists what is lost, and leaves anyway";
/// How long all members may stay silent about the settings, as in a short outage.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(15);

/// Takes this node out of the cell.
pub(crate) struct LeaveService {
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) ordering: Arc<OrderingService>,
    pub(crate) giver: Arc<ContentGiver>,
}

/// Makes the node give its content away. Unless the node has left, dropping it undoes that.
struct LeaveAttempt {
    service: Arc<LeaveService>,
    /// Whether this attempt has started a drain.
    has_drained: bool,
}

impl LeaveAttempt {
    async fn begin(service: &Arc<LeaveService>) -> CommandResult<Self> {
        if service.giver.set_leaving(true) {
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
        let node = self.service.clone();
        let has_drained = self.has_drained;
        if node.stop.is_cancelled() {
            return;
        }
        tasks::spawn(async move {
            if has_drained
                && node.roles.is_draining(node.members.id())
                && let Err(error) = node.placement.set_own_drain(false).await
            {
                tracing::warn!(%error, "cannot end the drain of a node that stays");
            }
            node.giver.set_leaving(false);
        });
    }
}

impl LeaveService {
    /// Leaves the cell once other members have promised to keep everything. `force` skips the wait.
    /// Dropping the future before the folders are unmounted keeps the node in the cell.
    ///
    /// # Errors
    /// Fails if the handover gets stuck. The node then remains a member.
    pub(crate) async fn leave(self: &Arc<Self>, force: bool) -> CommandResult<()> {
        // A full disk is a reason to leave.
        self.volumes.make_room().await?;
        let mut attempt = None;
        if !force && self.members.require_peers()?.is_member(self.members.id()) {
            self.require_successor()?;
            self.ordering.replace_voter(self.members.id()).await?;
            attempt = Some(LeaveAttempt::begin(self).await?);
            // Wait once before unmounting, so the folders stay mounted if the handover fails.
            self.hand_over(HandoverGoal::ContentSoFar).await?;
            // An empty seat may have gone to this node during a long handover.
            self.ordering.replace_voter(self.members.id()).await?;
            self.hand_over_settings().await?;
        }

        let this = self.clone();
        let finish = tasks::spawn(async move {
            // Refuse new writes from here on.
            this.members.set_leaving(true);
            let done = this.unmount_and_leave(attempt.is_some()).await;
            match done {
                Ok(()) => this.stop.cancel(),
                Err(_) => {
                    this.volumes
                        .all()
                        .iter()
                        .for_each(|volume| volume.write_stops.set_sealed(false));
                    this.members.set_leaving(false);
                }
            }
            drop(attempt);
            done
        });
        finish.await.map_err(CommandError::bug)?
    }

    async fn unmount_and_leave(self: &Arc<Self>, hands_over: bool) -> CommandResult<()> {
        self.blocking(move |this| {
            this.folders.unmount_all();
            for volume in this.volumes.all() {
                let name = volume.name();
                volume.write_stops.set_sealed(true);
                volume
                    .flush_all()
                    .map_err(|e| CommandError::failed(format!("volume {name}: {e}")))?;
            }
            Ok(())
        })
        .await?;
        if hands_over {
            self.ordering
                .step_down(IdleLeases::Release)
                .await
                .map_err(|error| error.hint(format!("try again when they do; {FORCE_HINT}")))?;
            self.hand_over(HandoverGoal::NothingLeft).await?;
            self.require_successor()?;
            self.hand_over_settings().await?;
        }
        self.members.require_peers()?.leave().await?;

        // Nothing more will arrive, and an export must still give out the node's own files.
        let cleared = self.blocking(|this| Ok(this.volumes.awaited.clear()?));
        if let Err(error) = cleared.await {
            tracing::warn!(%error, "cannot end the wait for the cell's volumes");
        }
        Ok(())
    }

    async fn hand_over(&self, goal: HandoverGoal) -> CommandResult<()> {
        self.giver
            .wait(self.members.id(), goal)
            .await
            .map_err(|why| {
                CommandError::failed(format!("data would be lost, so this node stays: {why}"))
                    .hint(format!("try again once that is fixed; {FORCE_HINT}"))
            })
    }

    /// Fails unless a member remains that can carry the cell on.
    fn require_successor(&self) -> CommandResult<()> {
        let members = self.members.others();
        if members.is_empty() {
            return Err(CommandError::failed(LAST_MEMBER).hint(
                "`cellfs node leave --force` confirms; `cellfs umount --all` only stops the node",
            ));
        }
        let is_administrator = |node| self.members.may_administer(node);
        let has_writers = members.iter().any(|member| !member.read_only);
        if has_writers
            && is_administrator(self.members.id())
            && !members.iter().any(|member| is_administrator(member.node))
        {
            let why = "no administrator would remain, and writers cannot invite or forget anyone";
            return Err(
                CommandError::failed(why).hint(format!("invite an administrator; {FORCE_HINT}"))
            );
        }
        if !self.members.is_read_only && !has_writers {
            let why = "only read-only members would remain, and they cannot invite anyone";
            return Err(CommandError::failed(why)
                .hint(format!("invite a member that may write; {FORCE_HINT}")));
        }
        Ok(())
    }

    /// Waits until another member has the settings that this node changed.
    async fn hand_over_settings(&self) -> CommandResult<()> {
        let began = Instant::now();
        while !self.members.is_read_only
            && self
                .settings
                .current()
                .entries("")
                .any(|entry| entry.author == self.members.id())
        {
            let unconfirmed = self.settings.spread().await?;
            let mut writers = self.members.others();
            // Only a member with the same role can pass on the settings of a former member.
            let own = self
                .members
                .current()
                .into_iter()
                .find(|member| member.node == self.members.id());
            writers.retain(|writer| writer.role >= own.as_ref().and_then(|own| own.role));
            if writers
                .iter()
                .any(|writer| unconfirmed.iter().all(|other| other.node != writer.node))
            {
                break;
            }
            if began.elapsed() > SETTINGS_TIMEOUT {
                let names: Vec<_> = writers.into_iter().map(|writer| writer.name).collect();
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
}
