//! Asks members for their version of a path: before a read, and for `cellfs info`.
//!
//! A member's version needs no comparison with others. Once this node's view contains the member's
//! heads, the ordinary merge shows the newest version.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_network::peers::{MemberInfo, limit_silence};
use cellfs_network::request::RequestError;
use tokio::time::{Instant, sleep, timeout_at};

use super::counting::rank_owners;
use super::reports::{LocateReport, LocatedVersion, ReplicaReport};
use super::wire::{PathVersion, VersionRequest};
use super::{LevelService, REASON_SILENT, RETRY_DELAY, describe_failure, name_lacking};

impl LevelService {
    /// Brings the versions that `level` members have of a path into this node's view. If the level is reached,
    /// the report counts as durable only the members that have all bytes of the resulting version.
    pub async fn catch_up(
        self: &Arc<Self>,
        volume: &VolumeName,
        path: &VolumePath,
        level: ConsistencyLevel,
        deadline: Instant,
    ) -> CommandResult<ReplicaReport> {
        let own = &self.path_version(volume.clone(), path.clone()).await?;
        let query = &VersionRequest {
            volume: volume.clone(),
            path: path.as_bytes().to_vec(),
        };
        let versions = &Mutex::new(BTreeMap::new());
        let catch_up_with = |peer| async move {
            let theirs = self.members.call(peer, query).await?;
            lock(versions).insert(peer, theirs.clone());
            // With equal versions, the member's other commits do not concern this read.
            if theirs.tag == own.tag && !own.is_directory || theirs.heads.is_empty() {
                return Ok(());
            }
            let has_arrived = || async {
                let view = self.volumes.get(volume)?.view();
                view.contains(&theirs.heads).then_some(())
            };
            while self.volumes.check_or_wait(has_arrived()).await.is_none() {}
            Ok(())
        };
        let hosts = self.roles.hosts_of(volume);
        let asking = self.with_enough_members(hosts, level, deadline, catch_up_with);
        let mut report = asking.await;
        if !report.reached {
            return Ok(report);
        }

        let mut versions: Vec<PathVersion> = lock(versions).values().cloned().collect();
        let newest = if versions.iter().all(|version| version.tag == own.tag) {
            own.clone()
        } else {
            self.path_version(volume.clone(), path.clone()).await?
        };
        versions.push(newest.clone());
        versions.retain(|version| {
            version.tag == newest.tag && (version.is_complete || newest.tag.is_none())
        });
        report.durable = versions.len();
        Ok(report)
    }

    /// Runs `attempt` for the other `members` until enough attempts have succeeded. This node, if
    /// listed, counts as the first success.
    pub async fn with_enough_members<F: Future<Output = Result<(), RequestError>>>(
        &self,
        members: Vec<MemberInfo>,
        level: ConsistencyLevel,
        deadline: Instant,
        attempt: impl Fn(NodeId) -> F,
    ) -> ReplicaReport {
        let ids = members.iter().map(|member| member.node);
        let others = ids.filter(|member| *member != self.members.id());
        let open: BTreeMap<_, _> = others
            .clone()
            .map(|node| (node, REASON_SILENT.to_owned()))
            .collect();
        let nodes = members.len().max(1);
        let open = &Mutex::new(open);
        let attempt = &attempt;
        let repeat = |node| async move {
            while let Err(failure) = attempt(node).await {
                lock(open).insert(node, describe_failure(&failure));
                sleep(RETRY_DELAY).await;
            }
            lock(open).remove(&node);
        };
        let required = level.required(nodes);
        let answered = || nodes - lock(open).len();
        let waiting = FanOut::new(others, repeat).until(|| answered() >= required);
        let _reported = timeout_at(deadline, waiting).await;
        let reached = answered() >= required;
        let reason = |node| lock(open).get(&node).cloned().filter(|_| !reached);
        ReplicaReport {
            level,
            reached,
            durable: answered(),
            nodes,
            required,
            lacking: name_lacking(&members, reason),
            has_sole_old_version: false,
        }
    }

    /// Returns the owner of a path, and the version on each member.
    pub async fn locate(
        self: &Arc<Self>,
        volume: &VolumeName,
        path: &VolumePath,
    ) -> CommandResult<LocateReport> {
        let members = self.roles.hosts_of(volume).into_iter();
        let mut names: BTreeMap<_, _> = members.map(|member| (member.node, member.name)).collect();
        let ranked = rank_owners(volume, path.as_bytes(), names.keys().copied().collect());
        let own = &self.path_version(volume.clone(), path.clone()).await?;
        let query = &VersionRequest {
            volume: volume.clone(),
            path: path.as_bytes().to_vec(),
        };
        let ask = |node: NodeId| async move {
            if node == self.members.id() {
                return Some(own.clone());
            }
            let answer = limit_silence(timeouts::PROMPT_ANSWER, self.members.call(node, query));
            answer.await.ok()?.ok()
        };
        let answers = futures::future::join_all(ranked.iter().copied().map(ask)).await;
        self.placement.refresh_claims().await;
        let name = volume.clone();
        let file = path.clone();
        let placement = self.blocking(move |this| {
            let volume = this.volumes.get(&name);
            let found = volume
                .and_then(|volume| Some((this.placement.large_file_at(&volume, &file)?, volume)));
            found.map_or(Ok(None), |(head, volume)| {
                // The file may be newer than the last scan.
                this.keep.scan_now(&volume)?;
                this.placement.placement_of(&volume, &head)
            })
        });
        let mut report = LocateReport {
            placement: placement.await?,
            path: path.clone(),
            ..LocateReport::default()
        };
        for (node, answer) in ranked.into_iter().zip(answers) {
            let id = node.to_string();
            if answer.as_ref().is_some_and(|answer| answer.takes_writes) {
                report.owner.get_or_insert_with(|| id.clone());
            }
            if answer.as_ref().is_some_and(|answer| answer.is_complete) {
                report.holders.push(id.clone());
            }
            report.nodes.push(LocatedVersion {
                node: id,
                name: names.remove(&node).unwrap_or_default(),
                reachable: answer.is_some(),
                version: answer.and_then(|answer| answer.tag),
            });
        }
        Ok(report)
    }
}
