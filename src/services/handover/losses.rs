//! Lists what the cell loses if a node goes without a handover, for `cellfs forget` and
//! `cellfs leave --force`. Moves nothing. Threads: the runtime, with disk access on blocking threads.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;

use super::reports::LossReport;
use super::survivors::{describe_local_history, list_survivors};
use super::wire::{ContentName, LossesRequest};
use super::{HandoverService, holdings};
use crate::base::id::{FileId, NodeId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::base::readable::format_count;
use crate::base::stamp::Dot;
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::limit_silence;
use crate::network::replicator::HeadAnnouncement;
use crate::services::blocking::Blocking;
use crate::services::inventory::InventoryItem;
use crate::services::inventory::kinds::CopyHolding;
use crate::services::levels::counting::ReplicaState;
use crate::services::levels::wire::{ReplicaClaim, ReplicaItem};
use crate::services::replication::{GOSSIP_KEY, decode_gossiped_heads};
use crate::volume::Volume;

/// Lists what only `subject` has, in all volumes of the cell.
pub(crate) async fn list(
    service: &Arc<HandoverService>,
    subject: NodeId,
) -> CommandResult<LossReport> {
    let own_list = match subject == service.members.id() {
        true => Some(list_in_own_volumes(service, subject, None).await?),
        false => ask(service, subject, LossesRequest(subject, None)).await,
    };
    let name = service.members.name_of(subject);
    let mut report = match own_list {
        Some(report) => report,
        None => {
            let mut report = list_in_own_volumes(service, subject, None).await?;
            add_foreign_volumes(service, subject, &mut report).await;
            add_unsent_commits(service, subject, &mut report);
            (report.doubts).push(format!(
                "{name} cannot be asked for changes that it has not sent"
            ));
            report
        }
    };
    let mut away = service.members.others();
    away.retain(|it| !it.connected && it.node != subject);
    if !away.is_empty() && !report.lost.is_empty() {
        let names: Vec<_> = away.into_iter().map(|it| it.name).collect();
        (report.doubts).push(format!(
            "these unreachable members may have copies: {}",
            names.join(", ")
        ));
    }
    (report.node, report.name) = (subject.to_string(), name);
    Ok(report)
}

async fn ask(service: &HandoverService, peer: NodeId, query: LossesRequest) -> Option<LossReport> {
    Some(service.members.call(peer, &query).await.ok()?.0)
}

/// Names the volumes in which the last gossip of `subject` has commits that this node lacks.
fn add_unsent_commits(service: &HandoverService, subject: NodeId, report: &mut LossReport) {
    let gossip = service
        .members
        .peers()
        .and_then(|it| it.states().remove(&subject));
    for (key, text) in gossip.unwrap_or_default() {
        let heads = key
            .starts_with(GOSSIP_KEY)
            .then(|| decode_gossiped_heads(&text));
        let is_lacking = |head: &&HeadAnnouncement| match service.volumes.get(&head.volume) {
            Some(volume) => !volume.view().contains(&[Dot {
                branch: head.branch,
                seq: head.seq,
            }]),
            None => service
                .roles
                .hosts_volume(service.members.id(), &head.volume),
        };
        if let Some(head) = heads.iter().flatten().find(is_lacking) {
            report.add(|| format!("volume {}: commits that have not arrived here", head.volume));
        }
    }
}

/// Asks the hosts of the volumes that this node does not store.
async fn add_foreign_volumes(service: &HandoverService, subject: NodeId, report: &mut LossReport) {
    for name in service.roles.restricted_volumes() {
        if service.volumes.get(&name).is_some() || !service.roles.hosts_volume(subject, &name) {
            continue;
        }
        let mut found = None;
        for host in service
            .roles
            .hosts_of(&name)
            .iter()
            .filter(|it| it.node != subject)
        {
            if found.is_none() && host.connected {
                let query = LossesRequest(subject, Some(name.clone()));
                found = ask(service, host.node, query).await;
            }
        }
        let Some(found) = found else {
            report.add(|| format!("volume {name}: all of it"));
            continue;
        };
        found.lost.into_iter().for_each(|line| report.add(|| line));
        report.more = report.more.saturating_add(found.more);
    }
}

/// Lists what only `subject` can have, in one or all of this node's volumes.
pub(crate) async fn list_in_own_volumes(
    service: &Arc<HandoverService>,
    subject: NodeId,
    only: Option<VolumeName>,
) -> CommandResult<LossReport> {
    let (mut report, is_own) = (LossReport::default(), subject == service.members.id());
    let mut others = service.members.connected();
    others.retain(|it| *it != subject);
    let volumes = match only {
        Some(name) => vec![service.volumes.require(Some(name))?],
        None => service.volumes.all(),
    };
    report
        .doubts
        .extend(service.volumes.open_failures().values().cloned());
    for volume in volumes {
        let own = volume.clone();
        let listed = service.blocking(move |service| {
            if is_own {
                own.flush_path(&VolumePath::default())
                    .map_err(CommandError::failed)?;
            }
            let mut items = list_survivors(service, &own)?;
            items.retain(|it| (it.own_holding(&own) != CopyHolding::Incomplete) == is_own);
            items.sort_by_key(|it| it.kind);
            Ok(items)
        });
        // A broken volume must not keep anybody from removing a node.
        let items = listed.await.unwrap_or_else(|error| {
            report
                .doubts
                .push(format!("volume {}: {}", volume.name(), error.what));
            Vec::new()
        });
        if is_own && !are_commits_safe(service, &volume, &others).await {
            report.add(|| format!("volume {}: commits and small files", volume.name()));
        }
        let names: Vec<_> = items.iter().map(ContentName::of).collect();
        let answers = holdings::ask_members(service, &volume, (&names, false), &others).await;
        let lost = items
            .into_iter()
            .zip(answers)
            .filter(|it| !holdings::is_held(&it.1));
        let lost: Vec<InventoryItem> = lost.map(|it| it.0).collect();
        let describe = move |service: &Arc<HandoverService>| {
            if let Some(line) = describe_local_history(service, &volume).filter(|_| is_own) {
                report.add(|| line);
            }
            for item in with_equal_files(service, &volume, lost) {
                report.add(|| item.describe(&volume));
            }
            report
                .doubts
                .extend(describe_local_paths(&volume).filter(|_| is_own));
            Ok(report)
        };
        report = service.blocking(describe).await?;
    }
    Ok(report)
}

/// Adds an item for each further file of the folder that has the content of an item. Blocking.
fn with_equal_files(
    service: &HandoverService,
    volume: &Volume,
    items: Vec<InventoryItem>,
) -> Vec<InventoryItem> {
    let mut files: HashMap<Oid, Vec<FileId>> = HashMap::new();
    for (id, head) in service
        .inventory
        .state
        .current_files(volume)
        .unwrap_or_default()
    {
        files.entry(head).or_default().push(id);
    }
    let mut all = Vec::new();
    for item in items {
        match item.head.and_then(|head| files.remove(&head)) {
            Some(ids) => all.extend(ids.into_iter().map(|id| InventoryItem {
                file: Some((id, None)),
                ..item.clone()
            })),
            None => all.push(item),
        }
    }
    all
}

/// Returns whether a member that may write has the commits of the view on its disk.
async fn are_commits_safe(
    service: &HandoverService,
    volume: &Arc<Volume>,
    members: &[NodeId],
) -> bool {
    let heads = volume.view().head_dots();
    if heads.is_empty() {
        return true;
    }
    let query = &ReplicaClaim {
        volume: volume.name().clone(),
        heads,
        items: vec![ReplicaItem::Commits],
    };
    let writers = members.iter().filter(|it| service.members.may_write(**it));
    let asks = writers.map(|peer| async move {
        let answer = service.members.call(*peer, query);
        limit_silence(timeouts::REQUEST, answer).await == Ok(Ok(vec![ReplicaState::Durable]))
    });
    join_all(asks.collect::<Vec<_>>()).await.contains(&true)
}

/// Names what never leaves a node. Blocking.
fn describe_local_paths(volume: &Volume) -> Option<String> {
    let local = volume.local_entries().map_or(0, |it| it.len());
    let count = local + volume.kept_aside().map_or(0, |it| it.1);
    (count > 0).then(|| {
        let (name, paths) = (
            volume.name(),
            format_count(count as u64, "local path", "local paths"),
        );
        format!("volume {name}: no other member gets its {paths}; `cellfs export` copies them out")
    })
}
