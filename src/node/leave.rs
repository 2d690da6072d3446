//! Leaving the cell without losing data. Peers must first hold every local commit and every large
//! file in the current view.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::NodeInner;
use super::replicate::{GOSSIP_KEY, decode_gossiped_heads};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::LAST_MEMBER;
use crate::peers::{MemberState, PeerNetwork};
use crate::replicator::GOSSIPED_HEADS_MAX;

/// How long to wait for peers to fetch data held only by the local node.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to wait if no peer is connected.
const NO_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between replication checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time a member takes to make received commits durable.
const PEER_SYNC_DELAY: Duration = Duration::from_millis(1200);

/// Leaves the cell once peers hold the local data. `force` skips the wait.
///
/// # Errors
/// Fails if replication times out. The node then remains a member.
pub(super) async fn leave(node: &Arc<NodeInner>, force: bool) -> CommandResult<()> {
    let p = node.require_peers()?;
    if !force {
        // Wait once before unmounting, so the folders stay mounted if replication fails.
        wait_until_replicated(node).await?;
    }
    // Refuse new writes from here on.
    node.leaving.store(true, Ordering::SeqCst);
    let done = unmount_and_leave(node, p, force).await;
    if done.is_ok() {
        node.stop.cancel();
    } else {
        node.leaving.store(false, Ordering::SeqCst);
    }
    done
}

async fn unmount_and_leave(
    node: &Arc<NodeInner>,
    p: &PeerNetwork,
    force: bool,
) -> CommandResult<()> {
    node.blocking(|n| {
        n.unmount_all();
        flush(n)
    })
    .await?;
    if !force {
        wait_until_replicated(node).await?;
        tokio::time::sleep(PEER_SYNC_DELAY).await;
    }
    Ok(p.leave().await?)
}

fn flush(node: &NodeInner) -> CommandResult<()> {
    for v in node.all_volumes() {
        v.flush_all()
            .map_err(|e| CommandError::failed(format!("volume {}: {e}", v.name())))?;
    }
    Ok(())
}

/// Waits until connected members hold every local head and every retained large file of the view.
async fn wait_until_replicated(node: &Arc<NodeInner>) -> CommandResult<()> {
    let p = node.require_peers()?;
    if !p.is_member(node.id()) {
        return Ok(());
    }
    let others = p
        .members()
        .iter()
        .any(|m| matches!(m.state, MemberState::Alive | MemberState::Unreachable));
    if !others {
        return Err(CommandError::failed(LAST_MEMBER)
            .hint("`cellfs leave --force` confirms; `cellfs umount --all` only stops the node"));
    }
    require_writing_successor(node, p).await?;
    hand_over_copies(node).await?;
    let began = Instant::now();
    let mut kept = BTreeSet::new();
    loop {
        let missing = node.blocking(|n| {
            flush(n)?;
            find_unreplicated_volume(n)
        });
        let missing = match missing.await? {
            Some(volume) => Some((volume, None)),
            None => find_unreplicated_large_file(node, p, &mut kept).await?,
        };
        let Some((volume, file)) = missing else {
            return Ok(());
        };
        let alone = p.connected().is_empty();
        if began.elapsed() > REPLICATION_TIMEOUT || (alone && began.elapsed() > NO_PEER_TIMEOUT) {
            let why = if alone {
                "no other member is connected"
            } else {
                "no other member has it yet"
            };
            let file = file.map(|f| format!(", for example {f},"));
            return Err(CommandError::failed(format!(
                "data in volume {volume}{} would be lost: {why}",
                file.unwrap_or_default()
            ))
            .hint("try again later; `cellfs leave --force` leaves anyway"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Drains the node until it retains no content with a number of copies. Each of its copies has then
/// gone through the promise protocol, so nodes that leave together cannot rely on each other.
async fn hand_over_copies(node: &NodeInner) -> CommandResult<()> {
    if node.is_read_only {
        return Ok(());
    }
    let (began, mut is_draining) = (Instant::now(), false);
    loop {
        let count = node.blocking(|n| {
            flush(n)?;
            n.count_placed_copies().map_err(CommandError::failed)
        });
        let count = count.await?;
        if count == 0 {
            break;
        }
        if !std::mem::replace(&mut is_draining, true) {
            node.drain_self().await?;
        }
        if began.elapsed() > REPLICATION_TIMEOUT {
            return Err(CommandError::failed(format!("this node is draining; copies that the cell still needs from it: {count}"))
                .hint("try again later; `cellfs layout` shows the progress; `cellfs leave --force` leaves anyway"));
        }
        tokio::time::sleep(POLL_INTERVAL * 10).await;
    }
    Ok(())
}

/// Fails unless a member that may write remains, and has the settings that this node changed.
async fn require_writing_successor(node: &NodeInner, p: &PeerNetwork) -> CommandResult<()> {
    if node.is_read_only {
        return Ok(());
    }
    let mut writers = p.members();
    writers.retain(|m| m.node != node.id() && p.may_write(m.node));
    let mut why = "only read-only members would remain, and they cannot invite anyone";
    if !writers.is_empty() && node.settings().entries("").any(|e| e.author == node.id()) {
        let unconfirmed = node.spread_settings().await?;
        writers.retain(|m| unconfirmed.iter().all(|other| other.node != m.node));
        why = "no other member confirms this node's changes to tokens and other settings";
    }
    if writers.is_empty() {
        return Err(CommandError::failed(why).hint("`cellfs leave --force` leaves anyway"));
    }
    Ok(())
}

/// Finds a volume with a head that no connected member gossips.
fn find_unreplicated_volume(node: &NodeInner) -> CommandResult<Option<VolumeName>> {
    let p = node.require_peers()?;
    let states = p.states();
    let mut connected: Vec<NodeId> = p.connected().into_iter().map(|(n, _)| n).collect();
    // Only a member that may write can cover the heads of a former member.
    connected.retain(|n| node.is_read_only || p.may_write(*n));
    for v in node.all_volumes() {
        let key = format!("{GOSSIP_KEY}{}", v.name());
        let theirs = connected.iter().filter_map(|n| states.get(n)?.get(&key));
        let theirs: Vec<Oid> = theirs
            .flat_map(|t| decode_gossiped_heads(t))
            .map(|h| h.id)
            .collect();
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
async fn find_unreplicated_large_file(
    node: &Arc<NodeInner>,
    p: &PeerNetwork,
    kept: &mut BTreeSet<(VolumeName, Oid)>,
) -> CommandResult<Option<(VolumeName, Option<String>)>> {
    let files = node.blocking(|n| {
        let mut out = Vec::new();
        for v in n.all_volumes() {
            let files = v.large_files_below(&v.view(), b"");
            for f in files.map_err(CommandError::failed)? {
                let here = f.heads.iter().filter(|h| !v.is_cached_only(h));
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
        let asked = connected
            .iter()
            .map(|peer| node.peer_copy_status(*peer, &file));
        let statuses = futures::future::join_all(asked).await;
        if statuses.into_iter().flatten().any(|t| t.retained) {
            kept.insert(file);
            continue;
        }
        let path = VolumePath::new(&path).unwrap_or_default().to_string();
        return Ok(Some((file.0, Some(path))));
    }
    Ok(None)
}
