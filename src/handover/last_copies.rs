//! Retains the cached copies that have become the last ones, because a member has gone.
//!
//! A node caches a copy on the strength of promises. `cellfs node forget` and `cellfs node leave --force` void
//! those, and do not list content as lost that a cache still has.
//!
//! Invariant: a departure enters the file `departed-members`, one id a line, only after a complete
//! search. A search that a crash or an error cuts short is therefore repeated. The cache is not evicted
//! between a departure and the end of a search. Tasks: one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{jobs, state_text, timeouts};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::PeerEvent;
use cellfs_volume::Volume;
use tokio::sync::Notify;

use super::holdings::{self, HoldingCheck, HoldingFinder};
use super::survivors::{FileSelection, SurvivorFinder};
use super::wire::ContentName;

/// The pauses before an incomplete search is repeated.
const RETRIES: Backoff = Backoff::from_secs(2, 30);

/// Retains cached copies after a member has gone.
pub struct LastCopyGuard {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) holdings: Arc<HoldingFinder>,
    pub(crate) survivors: Arc<SurvivorFinder>,
    /// Signalled when a member has left, is forgotten, or has joined.
    pub(crate) members_changed: Notify,
}

cellfs_base::opaque_debug!(LastCopyGuard);

impl LastCopyGuard {
    /// Runs until the node stops.
    pub(crate) async fn guard(self: Arc<Self>) {
        // Right after a start no member is connected, and every cached copy would seem the last.
        let changed = || self.members_changed.notified();
        let _either = tokio::time::timeout(timeouts::PROMPT_ANSWER, changed()).await;
        let mut pause = Duration::ZERO;
        loop {
            let departed = self.members.departed();
            let search = self.search_after_departures(&departed);
            let outcome = jobs::try_round("cannot look for last copies", search).await;
            // A search that keeps failing must not keep a disk full.
            *lock(&self.roles.searched_departures) = Some(departed.len());
            if outcome == Some(true) {
                pause = Duration::ZERO;
                changed().await;
            } else {
                pause = RETRIES.next(pause);
                let _either = tokio::time::timeout(pause, changed()).await;
            }
        }
    }

    fn departures_file(&self) -> PathBuf {
        self.options.state.join("departed-members")
    }

    /// Searches if a member has gone since the last complete search. Returns whether nothing is left to do.
    async fn search_after_departures(self: &Arc<Self>, departed: &[NodeId]) -> CommandResult<bool> {
        let departed: BTreeSet<String> = departed.iter().map(NodeId::to_string).collect();
        // An unreadable file only costs a search.
        let load = |this: &Arc<Self>| Ok(state_text::read_or_empty(&this.departures_file()));
        let text: String = self.blocking(load).await?;
        let searched: BTreeSet<String> = text.lines().map(str::to_owned).collect();
        if departed == searched {
            return Ok(true);
        }
        if !departed.is_subset(&searched) {
            // A node that leaves asks for new promises itself. One that drains may stay for long, and evicts its cache.
            if self.roles.is_handing_over.load(Ordering::SeqCst) {
                return Ok(false);
            }
            let mut outcome = Ok(self.volumes.open_failures().is_empty());
            for volume in self.volumes.all() {
                if let Err(error) = self.retain_last_copies(&volume).await {
                    outcome = Err(CommandError::failed(format!(
                        "volume {}: {error}",
                        volume.name()
                    )));
                }
            }
            if !outcome? {
                return Ok(false);
            }
        }

        let text: String = departed.iter().map(|id| format!("{id}\n")).collect();
        let store = move |this: &Arc<Self>| {
            state_text::write(&this.departures_file(), &text).map_err(CommandError::failed)
        };
        self.blocking(store).await.map(|()| true)
    }

    async fn retain_last_copies(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        let cached = self.blocking_with(volume, |this, own| {
            if own.large.cached_only_files().is_empty() {
                return Ok(Vec::new());
            }
            let mut items = this.survivors.list_survivors(own, FileSelection::With)?;
            items.retain(|item| item.own_holding(own) == CopyHolding::Cached);
            Ok(items)
        });
        let cached = cached.await?;
        // The link of the member that has gone may still be open.
        let members = self
            .members
            .others()
            .into_iter()
            .filter(|other| other.connected);
        let members: Vec<_> = members.map(|member| member.node).collect();
        let names: Vec<_> = cached.iter().map(ContentName::of).collect();
        let answers = self
            .holdings
            .ask_members(volume, &names, HoldingCheck::LookUp, &members)
            .await;
        let last = names
            .iter()
            .zip(&answers)
            .filter(|(_, answers)| holdings::count_keepers(answers) == 0);
        let heads: Vec<_> = last.filter_map(|(name, _)| name.head()).collect();
        let own = volume.clone();
        self.blocking(move |_| {
            for head in heads
                .iter()
                .filter(|head| !holdings::retain_if_intact(&own, head))
            {
                tracing::warn!(volume = %own.name(), %head, "the last copy of a file is damaged");
            }
            Ok(())
        })
        .await
    }

    /// Wakes the search if an event may mean that a member has gone or is back.
    pub fn observe(&self, event: &PeerEvent) {
        if matches!(
            event,
            PeerEvent::Left { .. } | PeerEvent::Joined { .. } | PeerEvent::Lagged { .. }
        ) {
            self.members_changed.notify_one();
        }
    }
}
