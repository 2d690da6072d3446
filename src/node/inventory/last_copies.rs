//! Retains the cached copies that have become the last ones, because a member has gone.
//!
//! A node caches a copy on the strength of promises. `cellfs forget` and `cellfs leave --force` void
//! those, and do not list content as lost that a cache still has.
//!
//! Invariant: a departure enters the file `departed-members`, one id a line, only after a complete
//! search. A search that a crash or an error cuts short is therefore repeated. Tasks: one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::wire::ContentName;
use super::{InventoryItem, handover, holdings, list_survivors};
use crate::base::{durable, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::MemberState;
use crate::node::NodeInner;
use crate::services::inventory::kinds::CopyHolding;
use crate::volume::Volume;

/// The pause before an incomplete search is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs until the node stops.
pub(in crate::node) async fn run(node: Arc<NodeInner>) {
    let work = async {
        // Right after a start no member is connected, and every cached copy would seem the last.
        let changed = || node.inventory.members_changed.notified();
        let _either = tokio::time::timeout(timeouts::PROMPT_ANSWER, changed()).await;
        loop {
            match search_after_departures(&node).await {
                Ok(true) => changed().await,
                outcome => {
                    if let Err(error) = outcome {
                        tracing::warn!(%error, "cannot look for last copies");
                    }
                    let _either = tokio::time::timeout(RETRY_DELAY, changed()).await;
                }
            }
        }
    };
    node.stop.run_until_cancelled(work).await;
}

fn file_of(node: &NodeInner) -> PathBuf {
    node.state_dir().join("departed-members")
}

/// Searches if a member has gone since the last complete search. Returns whether nothing is left to do.
async fn search_after_departures(node: &NodeInner) -> CommandResult<bool> {
    let members = node.require_peers()?.members().into_iter();
    let departed =
        members.filter(|it| matches!(it.state, MemberState::Left | MemberState::Forgotten));
    let departed: BTreeSet<String> = departed.map(|it| it.node.to_string()).collect();
    // An unreadable file only costs a search.
    let load = |n: &NodeInner| Ok(std::fs::read_to_string(file_of(n)).unwrap_or_default());
    let text: String = node.blocking(load).await?;
    let searched: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    if departed == searched {
        return Ok(true);
    }
    if !departed.is_subset(&searched) {
        // The handover of a node that goes asks for new promises itself.
        if handover::is_going(node) {
            return Ok(false);
        }
        let mut outcome = Ok(node.open_failures().is_empty());
        for volume in node.all_volumes() {
            if let Err(error) = retain_last_copies(node, &volume).await {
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
    let store = move |n: &NodeInner| {
        durable::replace(&file_of(n), text.as_bytes(), 0o600).map_err(CommandError::failed)
    };
    node.blocking(store).await.map(|()| true)
}

async fn retain_last_copies(node: &NodeInner, volume: &Arc<Volume>) -> CommandResult<()> {
    let own = volume.clone();
    let list = move |n: &NodeInner| -> CommandResult<Vec<InventoryItem>> {
        if own.cached_only_files().is_empty() {
            return Ok(Vec::new());
        }
        let mut items = list_survivors(n, &own)?;
        items.retain(|it| it.own_holding(&own) == CopyHolding::Cached);
        Ok(items)
    };
    let cached = node.blocking(list).await?;
    // The link of the member that has gone may still be open.
    let members = node.other_members().into_iter().filter(|it| it.connected);
    let members: Vec<_> = members.map(|it| it.node).collect();
    let names: Vec<_> = cached.iter().map(ContentName::of).collect();
    let answers = holdings::ask_members(node, volume, (&names, false), &members).await;
    let is_kept = |answers: &holdings::MemberHoldings| {
        answers.iter().any(|it| it.1 == Some(CopyHolding::Retained))
    };
    let last = names.iter().zip(&answers).filter(|it| !is_kept(it.1));
    let (heads, own): (Vec<_>, _) = (last.filter_map(|it| it.0.head()).collect(), volume.clone());
    node.blocking(move |_| {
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
