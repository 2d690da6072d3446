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

use super::survivors::list_survivors;
use super::wire::ContentName;
use super::{HandoverService, holdings};
use crate::base::{durable, jobs, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::MemberState;
use crate::services::blocking::Blocking;
use crate::services::inventory::InventoryItem;
use crate::services::inventory::kinds::CopyHolding;
use crate::volume::Volume;

/// The pause before an incomplete search is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs until the node stops.
pub(crate) async fn run(service: Arc<HandoverService>) {
    // Right after a start no member is connected, and every cached copy would seem the last.
    let changed = || service.state.members_changed.notified();
    let _either = tokio::time::timeout(timeouts::PROMPT_ANSWER, changed()).await;
    loop {
        let search = search_after_departures(&service);
        match jobs::try_round("cannot look for last copies", search).await {
            Some(true) => changed().await,
            _ => drop(tokio::time::timeout(RETRY_DELAY, changed()).await),
        }
    }
}

fn file_of(service: &HandoverService) -> PathBuf {
    service.options.state.join("departed-members")
}

/// Searches if a member has gone since the last complete search. Returns whether nothing is left to do.
async fn search_after_departures(service: &Arc<HandoverService>) -> CommandResult<bool> {
    let members = service.members.require_peers()?.members().into_iter();
    let departed =
        members.filter(|it| matches!(it.state, MemberState::Left | MemberState::Forgotten));
    let departed: BTreeSet<String> = departed.map(|it| it.node.to_string()).collect();
    // An unreadable file only costs a search.
    let load = |service: &Arc<HandoverService>| {
        Ok(std::fs::read_to_string(file_of(service)).unwrap_or_default())
    };
    let text: String = service.blocking(load).await?;
    let searched: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    if departed == searched {
        return Ok(true);
    }
    if !departed.is_subset(&searched) {
        // The handover of a node that goes asks for new promises itself.
        if service.roles.is_going() {
            return Ok(false);
        }
        let mut outcome = Ok(service.volumes.open_failures().is_empty());
        for volume in service.volumes.all() {
            if let Err(error) = retain_last_copies(service, &volume).await {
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
    let store = move |service: &Arc<HandoverService>| {
        durable::replace(&file_of(service), text.as_bytes(), 0o600).map_err(CommandError::failed)
    };
    service.blocking(store).await.map(|()| true)
}

async fn retain_last_copies(
    service: &Arc<HandoverService>,
    volume: &Arc<Volume>,
) -> CommandResult<()> {
    let own = volume.clone();
    let list = move |service: &Arc<HandoverService>| -> CommandResult<Vec<InventoryItem>> {
        if own.cached_only_files().is_empty() {
            return Ok(Vec::new());
        }
        let mut items = list_survivors(service, &own)?;
        items.retain(|it| it.own_holding(&own) == CopyHolding::Cached);
        Ok(items)
    };
    let cached = service.blocking(list).await?;
    // The link of the member that has gone may still be open.
    let members = service
        .members
        .others()
        .into_iter()
        .filter(|it| it.connected);
    let members: Vec<_> = members.map(|it| it.node).collect();
    let names: Vec<_> = cached.iter().map(ContentName::of).collect();
    let answers = holdings::ask_members(service, volume, (&names, false), &members).await;
    let is_kept = |answers: &holdings::MemberHoldings| {
        answers.iter().any(|it| it.1 == Some(CopyHolding::Retained))
    };
    let last = names.iter().zip(&answers).filter(|it| !is_kept(it.1));
    let (heads, own): (Vec<_>, _) = (last.filter_map(|it| it.0.head()).collect(), volume.clone());
    service
        .blocking(move |_| {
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
