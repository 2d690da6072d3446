//! Binds the links that lack a target, and stores the end of a link whose target is gone.
//!
//! A link shows nothing from the commit on that removes its target, without this job. The stored end keeps it so if a
//! concurrent save brings the target back, and tells the nodes that lack the volume.
//!
//! Invariant: a node that is behind, or lacks the volume, stores nothing. Tasks: one job.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::access::LinkTarget;
use cellfs_base::jobs;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::tokens::bindings::{LinkFinding, TargetPresence};
use cellfs_cell::tokens::named::{NamedToken, TokenHash};
use cellfs_control::failure::CommandResult;
use cellfs_replication::ReplicationService;

const PAUSE: Duration = Duration::from_secs(2);
/// A member that has just connected gets this long to announce its heads.
const SETTLING: Duration = Duration::from_secs(2);
/// A target must stay away for longer than any save takes.
const ABSENCE: Duration = Duration::from_secs(15);

/// See the module documentation.
pub struct LinkTargetService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) replication: Arc<ReplicationService>,
}

cellfs_base::opaque_debug!(LinkTargetService);

/// Returns what a node with the volume's current state should store about a link, and for how long that must have been so.
fn propose(
    stored: Option<LinkTarget>,
    presence: TargetPresence,
    is_administrator: bool,
) -> Option<(LinkFinding, Duration)> {
    match (stored, presence) {
        (_, TargetPresence::Unknown)
        | (Some(LinkTarget::Tenures(_)), TargetPresence::Present(_)) => None,
        (Some(LinkTarget::Tenures(_)), TargetPresence::Gone) => Some((LinkFinding::Ended, ABSENCE)),
        // Only an administrator may choose what a link shows.
        _ if !is_administrator => None,
        (Some(_), TargetPresence::Gone) => Some((LinkFinding::Ended, ABSENCE)),
        // Until then, the link would show any new file of that name.
        (None, TargetPresence::Gone) => Some((LinkFinding::Ended, SETTLING)),
        (stored, TargetPresence::Present(finding)) => {
            let is_news =
                !matches!(finding, LinkFinding::Target { target, .. } if Some(target) == stored);
            is_news.then_some((finding, SETTLING))
        }
    }
}

impl LinkTargetService {
    /// Runs the job until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut settings = self.settings.watch();
        let mut waiting = HashMap::new();
        loop {
            settings.mark_unchanged();
            if self.tokens.list_open_links().is_empty() && settings.changed().await.is_err() {
                return;
            }
            jobs::try_round(
                "cannot check the targets of links",
                self.review(&mut waiting),
            )
            .await;
            tokio::time::sleep(PAUSE + self.members.gathering_time()).await;
        }
    }

    /// Stores the findings that have held for long enough. `waiting` says since when each link has had a finding, and
    /// whether that is its end.
    async fn review(
        self: &Arc<Self>,
        waiting: &mut HashMap<(TokenHash, bool), Instant>,
    ) -> CommandResult<()> {
        let earlier = std::mem::take(waiting);
        let proposals = self.blocking(|this| this.list_proposals()).await?;
        let now = Instant::now();
        for (link, (finding, delay)) in proposals {
            let key = (link, finding == LinkFinding::Ended);
            let since = earlier.get(&key).copied().unwrap_or(now);
            if now < since + delay {
                waiting.insert(key, since);
            } else {
                self.tokens.store_finding(&link, &finding).await?;
            }
        }
        Ok(())
    }

    /// Blocking.
    fn list_proposals(&self) -> CommandResult<HashMap<TokenHash, (LinkFinding, Duration)>> {
        let mut proposals = HashMap::new();
        if self.members.require_writer().is_err() {
            return Ok(proposals);
        }
        let is_administrator = self.members.require_administrator().is_ok();
        for link in self.tokens.list_open_links() {
            if self.is_current(&link) {
                let presence = self.tokens.look_for_target(&link)?;
                let proposal = propose(link.binding.target, presence, is_administrator);
                proposals.extend(proposal.map(|proposal| (link.record.hash, proposal)));
            }
        }
        Ok(proposals)
    }

    /// Returns whether this node has all commits that it knows of. Without a target, nothing says which commits came before
    /// the link, so the node must also be in touch with the member that has made it.
    fn is_current(&self, link: &NamedToken) -> bool {
        let mut others = self.members.others().into_iter();
        let is_creator_away = others.any(|member| member.node == link.creator)
            && !self.members.connected().contains(&link.creator);
        let mut volume = link.grant.volume.iter();
        volume.all(|volume| self.replication.behind(volume) == 0)
            && (link.binding.target.is_some() || !is_creator_away)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_administrator_binds_and_a_node_without_the_commits_stores_nothing() {
        let ids = LinkTarget::FileIds([1; 16]);
        let tenures = LinkTarget::Tenures([2; 16]);
        let bind = |target| LinkFinding::Target {
            target,
            heads: Vec::new(),
        };
        let present = |target| TargetPresence::Present(bind(target));
        let end = |delay| Some((LinkFinding::Ended, delay));
        for (stored, presence, by_administrator, by_writer) in [
            (None, present(ids), Some((bind(ids), SETTLING)), None),
            (None, TargetPresence::Gone, end(SETTLING), None),
            (Some(ids), present(ids), None, None),
            (
                Some(ids),
                present(tenures),
                Some((bind(tenures), SETTLING)),
                None,
            ),
            (Some(ids), TargetPresence::Gone, end(ABSENCE), None),
            (Some(tenures), present(tenures), None, None),
            (
                Some(tenures),
                TargetPresence::Gone,
                end(ABSENCE),
                end(ABSENCE),
            ),
        ] {
            for (is_administrator, expected) in [(true, by_administrator), (false, by_writer)] {
                assert_eq!(
                    propose(stored, presence.clone(), is_administrator),
                    expected
                );
                assert_eq!(
                    propose(stored, TargetPresence::Unknown, is_administrator),
                    None
                );
            }
        }
    }
}
