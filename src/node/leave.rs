//! Leaving the cell without losing data. Peers must first hold every local commit and every large
//! file in the current view.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::NodeInner;
use super::replicate::{GOSSIP_KEY, gossiped};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::control::failure::{Answer, Failure};
use crate::control::wire::LAST_MEMBER;
use crate::peers::{MemberState, Peers};
use crate::replicator::GOSSIPED_HEADS_MAX;

/// How long to wait for peers to fetch data held only by the local node.
const PATIENCE: Duration = Duration::from_secs(45);
/// How long to wait if no peer is connected.
const ALONE: Duration = Duration::from_secs(5);
/// Interval between replication checks.
const LOOK: Duration = Duration::from_millis(50);
/// Maximum time a member takes to make received commits durable.
const DURABLE: Duration = Duration::from_millis(1200);

/// Leaves the cell once peers hold the local data. `force` skips the wait.
///
/// # Errors
/// Fails if replication times out. The node then remains a member.
pub(super) async fn leave(node: &Arc<NodeInner>, force: bool) -> Answer<()> {
    let p = node.the_peers()?;
    if !force {
        // Wait once before unmounting, so the folders stay mounted if replication fails.
        handed_over(node).await?;
    }
    // Refuse new writes from here on.
    node.leaving.store(true, Ordering::SeqCst);
    let done = end(node, p, force).await;
    if done.is_ok() {
        node.stop.cancel();
    } else {
        node.leaving.store(false, Ordering::SeqCst);
    }
    done
}

async fn end(node: &Arc<NodeInner>, p: &Peers, force: bool) -> Answer<()> {
    node.blocking(|n| {
        n.unmount_all();
        flush(n)
    })
    .await?;
    if !force {
        handed_over(node).await?;
        tokio::time::sleep(DURABLE).await;
    }
    Ok(p.leave().await?)
}

fn flush(node: &NodeInner) -> Answer<()> {
    for v in node.all_volumes() {
        v.flush_all()
            .map_err(|e| Failure::failed(format!("volume {}: {e}", v.name())))?;
    }
    Ok(())
}

/// Waits until connected members hold every local head and every retained large file of the view.
async fn handed_over(node: &Arc<NodeInner>) -> Answer<()> {
    let p = node.the_peers()?;
    if !p.is_member(node.id()) {
        return Ok(());
    }
    let others = p
        .members()
        .iter()
        .any(|m| matches!(m.state, MemberState::Alive | MemberState::Unreachable));
    if !others {
        return Err(Failure::failed(LAST_MEMBER)
            .hint("`cellfs leave --force` confirms; `cellfs umount --all` only stops the node"));
    }
    let began = Instant::now();
    let mut kept = BTreeSet::new();
    loop {
        let missing = node.blocking(|n| {
            flush(n)?;
            only_here(n)
        });
        let missing = match missing.await? {
            Some(volume) => Some((volume, None)),
            None => large_only_here(node, p, &mut kept).await?,
        };
        let Some((volume, file)) = missing else {
            return Ok(());
        };
        let alone = p.connected().is_empty();
        if began.elapsed() > PATIENCE || (alone && began.elapsed() > ALONE) {
            let why = if alone {
                "no other member is connected"
            } else {
                "no other member has it yet"
            };
            let file = file.map(|f| format!(", for example {f},"));
            return Err(Failure::failed(format!(
                "data in volume {volume}{} would be lost: {why}",
                file.unwrap_or_default()
            ))
            .hint("try again later; `cellfs leave --force` leaves anyway"));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Finds a volume with a head that no connected member gossips.
fn only_here(node: &NodeInner) -> Answer<Option<VolumeName>> {
    let p = node.the_peers()?;
    let states = p.states();
    let connected: Vec<NodeId> = p.connected().into_iter().map(|(n, _)| n).collect();
    for v in node.all_volumes() {
        let key = format!("{GOSSIP_KEY}{}", v.name());
        let theirs = connected.iter().filter_map(|n| states.get(n)?.get(&key));
        let theirs: Vec<Oid> = theirs.flat_map(|t| gossiped(t)).map(|h| h.id).collect();
        let heads = v.view().heads;
        if heads.iter().all(|h| theirs.contains(&h.id)) {
            continue;
        }
        // Gossip cannot carry so many heads. Replace the heads with a single cover commit.
        if heads.len() > GOSSIPED_HEADS_MAX / 2
            && let Err(e) = v.cover(heads.iter().map(|h| h.id).collect())
        {
            tracing::warn!(volume = %v.name(), error = %e, "cannot create a cover commit");
        }
        return Ok(Some(v.name().clone()));
    }
    Ok(None)
}

/// Finds a large file that no connected member retains. `kept` caches the files already confirmed.
async fn large_only_here(
    node: &Arc<NodeInner>,
    p: &Peers,
    kept: &mut BTreeSet<(VolumeName, Oid)>,
) -> Answer<Option<(VolumeName, Option<String>)>> {
    let files = node.blocking(|n| {
        let mut out = Vec::new();
        for v in n.all_volumes() {
            let files = v.large_below(&v.view(), b"");
            for f in files.map_err(Failure::failed)? {
                let here = f.heads.iter().filter(|h| !v.is_away(h));
                out.extend(here.map(|h| ((v.name().clone(), *h), f.path.clone())));
            }
        }
        Ok(out)
    });
    let connected: Vec<NodeId> = p.connected().into_iter().map(|(n, _)| n).collect();
    for (file, path) in files.await? {
        if kept.contains(&file) {
            continue;
        }
        let asked = connected.iter().map(|peer| node.told_by(*peer, &file));
        let told = futures::future::join_all(asked).await;
        if told.into_iter().flatten().any(|t| t.keeps) {
            kept.insert(file);
            continue;
        }
        let path = VolumePath::new(&path).unwrap_or_default().to_string();
        return Ok(Some((file.0, Some(path))));
    }
    Ok(None)
}
