//! Retains the cached copies that have become the last ones, because a member has gone.
//!
//! A node caches a copy on the strength of promises. `cellfs forget` and `cellfs leave --force` void
//! those, and do not list content as lost that a cache still has. Tasks: one, which sleeps until then.

use std::sync::Arc;

use super::wire::ContentName;
use super::{InventoryItem, handover, holdings, list_survivors};
use crate::control::failure::CommandResult;
use crate::inventory::CopyHolding;
use crate::node::NodeInner;
use crate::volume::Volume;

/// Runs until the node stops.
pub(in crate::node) async fn run(node: Arc<NodeInner>) {
    let work = async {
        loop {
            node.inventory.member_gone.notified().await;
            // The handover of a node that goes asks for new promises itself.
            for volume in node
                .all_volumes()
                .iter()
                .filter(|_| !handover::is_going(&node))
            {
                if let Err(error) = retain_last_copies(&node, volume).await {
                    tracing::warn!(volume = %volume.name(), %error, "cannot look for last copies");
                }
            }
        }
    };
    node.stop.run_until_cancelled(work).await;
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
