//! Finds out when a node has received a volume for the first time, and then lets clients in.
//!
//! The replicator fetches the commits. This job only asks members what they have, and `verdict` decides. A node that
//! has joined first awaits the list of volumes, and then each volume.
//!
//! Invariant: the journal has the admitted heads durably before a volume's mark goes. Tasks: one job, which sleeps
//! while nothing is awaited.

mod verdict;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, limit_silence};
use cellfs_volume::Volume;
use futures::StreamExt;
use tokio::time::{Instant, timeout};

use self::verdict::{
    ListVerdict, MemberEvidence, MemberWord, ReceiptEvidence, has_received, judge_list,
};
use crate::ReplicationService;
use crate::levels::wire::{PathVersion, VersionRequest};

/// The time after which a member is asked again.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The most members that are asked about a volume at once.
const ASKED_MAX: usize = 8;
/// The most volumes that are asked about at once.
const VOLUMES_AT_ONCE: usize = 16;
/// The pause between two looks while no member is connected.
const OFFLINE_PAUSE: Duration = Duration::from_secs(1);

/// Ends the wait for the list of volumes and for each volume.
pub struct ReceiptService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) answers: Mutex<BTreeMap<VolumeName, MemberAnswers>>,
}

cellfs_base::opaque_debug!(ReceiptService);

type MemberAnswers = BTreeMap<NodeId, MemberAnswer>;

/// A member's latest answer about the root of a volume.
#[derive(Clone, Debug)]
pub(crate) struct MemberAnswer {
    version: PathVersion,
    /// The first heads that the member has vouched for. A node on a slow link may never catch up with the latest.
    first_heads: Vec<Dot>,
    time: Instant,
}

impl MemberAnswer {
    /// `has_chosen_hosts` says that only some nodes store the volume, so a member counts only if it has opened the volume.
    fn to_word(&self, volume: Option<&Volume>, has_chosen_hosts: bool) -> MemberWord {
        let has_all = |heads: &[Dot]| {
            heads.is_empty() || volume.is_some_and(|volume| volume.view().contains(heads))
        };
        let heads = &self.version.heads;
        if self.version.is_awaited() {
            MemberWord::Awaits {
                are_here: has_all(heads),
            }
        } else if !heads.is_empty() {
            MemberWord::HasCommits {
                are_here: has_all(heads) || has_all(&self.first_heads),
            }
        } else if has_chosen_hosts && self.version.tag.is_none() {
            MemberWord::CannotTell
        } else {
            MemberWord::HasNone
        }
    }
}

impl ReceiptService {
    /// Starts the job. The node must have tried the hosts of `--join`, or it would take itself for the only member.
    pub async fn start(self: &Arc<Self>, jobs: &Jobs) {
        // The start reports what is incomplete, so a node that is alone must know its verdict by then.
        self.judge_all().await;
        jobs.spawn_for("first-receipt", self, Self::run);
    }

    async fn run(self: Arc<Self>) {
        let awaited = &self.volumes.awaited;
        let has_work = || awaited.lacks_list() || !self.list_marked().is_empty();
        loop {
            awaited.until(has_work).await;
            if awaited.lacks_list() {
                self.ask_about_list().await;
            } else {
                let ask = |volume: Arc<Volume>| self.ask_about_volume(volume);
                let volumes = futures::stream::iter(self.list_marked());
                volumes.for_each_concurrent(VOLUMES_AT_ONCE, ask).await;
            }
            let lacked_list = awaited.lacks_list();
            self.judge_all().await;

            if awaited.lacks_list() != lacked_list {
                continue;
            }
            if self.members.has_connected_peers() {
                let is_done = async { (!has_work()).then_some(()) };
                self.volumes.check_or_wait(is_done).await;
            } else {
                let connection = self.members.until(|| self.members.has_connected_peers());
                let _looked_at_again = timeout(OFFLINE_PAUSE, connection).await;
            }
        }
    }

    fn list_marked(&self) -> Vec<Arc<Volume>> {
        let mut volumes = self.volumes.all();
        volumes.retain(|volume| self.volumes.awaited.is_marked(volume.name()));
        volumes
    }

    fn answers_about(&self, id: &VolumeName) -> MemberAnswers {
        lock(&self.answers).get(id).cloned().unwrap_or_default()
    }

    /// Asks the members among `candidates` whose answers are missing or old.
    async fn ask(
        &self,
        id: &VolumeName,
        mut candidates: Vec<NodeId>,
    ) -> Vec<(NodeId, PathVersion)> {
        let known = self.answers_about(id);
        let asked_at = |member: &NodeId| known.get(member).map(|answer| answer.time);
        candidates.retain(|member| asked_at(member).is_none_or(|time| time.elapsed() >= ASK_EVERY));
        candidates.sort_by_key(asked_at);
        candidates.truncate(ASKED_MAX);

        let request = &VersionRequest {
            volume: id.clone(),
            path: Vec::new(),
        };
        let call =
            |member| limit_silence(timeouts::PROMPT_ANSWER, self.members.call(member, request));
        let outcomes = FanOut::new(candidates, call).all().await.into_iter();
        let answers = outcomes.filter_map(|(member, outcome)| Some((member, outcome.ok()?.ok()?)));
        answers.collect()
    }

    /// Returns the heads of a volume that some of the connected members have now.
    pub async fn ask_for_heads(&self, id: &VolumeName) -> Vec<Dot> {
        let versions = self.ask(id, self.members.connected()).await.into_iter();
        versions.flat_map(|(_, version)| version.heads).collect()
    }

    fn note_answers(&self, id: &VolumeName, versions: Vec<(NodeId, PathVersion)>) {
        let mut all = lock(&self.answers);
        let answers = all.entry(id.clone()).or_default();
        for (member, version) in versions {
            let earlier = answers
                .remove(&member)
                .filter(|earlier| !earlier.version.is_awaited() && !earlier.first_heads.is_empty());
            let first_heads =
                earlier.map_or_else(|| version.heads.clone(), |earlier| earlier.first_heads);
            let answer = MemberAnswer {
                version,
                first_heads,
                time: Instant::now(),
            };
            answers.insert(member, answer);
        }
    }

    async fn ask_about_volume(&self, volume: Arc<Volume>) {
        let id = volume.name();
        let known = self.answers_about(id);
        let has_commits = |member: &NodeId| {
            let version = known.get(member).map(|answer| &answer.version);
            version.is_some_and(|version| !version.is_awaited() && !version.heads.is_empty())
        };
        let mut candidates = self.members.connected();
        // One member that has the volume is enough, and a large cell has many.
        if candidates.iter().any(has_commits) {
            candidates.retain(has_commits);
        }
        let versions = self.ask(id, candidates).await;
        self.note_answers(id, versions);
    }

    /// A member that has received any volume knows the list, so the question is about this node's own volume.
    async fn ask_about_list(&self) {
        let id = &self.volumes.options.volume;
        let mut candidates = self.members.connected();
        candidates.retain(|member| self.settings.has_arrived_from(*member));
        let versions = self.ask(id, candidates).await;

        let informed = versions.iter().filter(|(_, version)| !version.is_awaited());
        let mut sources = Vec::from_iter(informed.map(|(member, _)| *member));
        // A read-only member has only entries that it got from others.
        sources.retain(|member| self.members.may_write(*member));
        if sources.is_empty() || self.copy_any_catalog(&sources).await {
            self.note_answers(id, versions);
        }
    }

    /// Returns whether the whole list of objects has come from one of the members.
    async fn copy_any_catalog(&self, members: &[NodeId]) -> bool {
        for member in members {
            match self.objects.copy_catalog(*member).await {
                Ok(()) => return true,
                Err(error) => tracing::debug!(%error, "cannot copy the list of objects"),
            }
        }
        false
    }

    fn gather_members(&self, id: &VolumeName, volume: Option<&Volume>) -> Vec<MemberEvidence> {
        let answers = self.answers_about(id);
        let connected = self.members.connected();
        let heads = volume.map(|volume| volume.view().heads.to_vec());
        let has_chosen_hosts = volume.is_some()
            && !self.volumes.was_just_created(id)
            && self.roles.volume_hosts(id).is_some();
        let describe = |member: MemberInfo| {
            let node = member.node;
            MemberEvidence {
                word: answers
                    .get(&node)
                    .map(|answer| answer.to_word(volume, has_chosen_hosts)),
                is_connected: connected.contains(&node),
                is_host: self.roles.hosts_volume(node, id),
                has_head_here: heads.iter().flatten().any(|head| head.node == node),
            }
        };
        self.members.others().into_iter().map(describe).collect()
    }

    async fn judge_all(self: &Arc<Self>) {
        let judged = self.blocking(|this| {
            if this.volumes.awaited.lacks_list() && !this.judge_list()? {
                return Ok(());
            }
            let marked = this.list_marked();
            marked
                .iter()
                .try_for_each(|volume| this.judge_volume(volume))
        });
        jobs::try_round("cannot note that a volume has been received", judged).await;
    }

    /// Returns whether the list has been received. Blocking.
    fn judge_list(&self) -> CommandResult<bool> {
        let options = &self.volumes.options;
        let members = self.gather_members(&options.volume, None);
        let is_seeking = self.members.may_be_in_larger_cell()
            || options.secret.is_some() && options.reach.discovers && members.is_empty();
        // Several nodes that have begun to write are a cell of their own, and must not depend on a host that never comes.
        let volumes = self.volumes.all();
        let is_unused = volumes.iter().all(|volume| volume.view().heads.is_empty());

        let awaited = &self.volumes.awaited;
        match judge_list(&members, is_seeking && (is_unused || members.is_empty())) {
            ListVerdict::Wait => awaited.set_suspended(false),
            ListVerdict::ServeForNow => awaited.set_suspended(true),
            // Clients have used these volumes already, and need not wait for a member that has gone since.
            ListVerdict::NobodyKnowsMore if awaited.is_suspended() => awaited.clear()?,
            ListVerdict::NobodyKnowsMore | ListVerdict::Received => awaited.note_list()?,
        }
        Ok(!awaited.lacks_list())
    }

    /// Blocking.
    fn judge_volume(&self, volume: &Volume) -> CommandResult<()> {
        let id = volume.name();
        let evidence = ReceiptEvidence {
            members: self.gather_members(id, Some(volume)),
            is_lost: self.volumes.awaited.is_lost(id),
            has_commits: !volume.view().heads.is_empty(),
            lacks_announced_head: self.replication.lacks_announced_head(volume),
        };
        if !has_received(&evidence) {
            return Ok(());
        }

        // A power loss must not leave an empty volume without its mark.
        let journal = &volume.journal;
        journal.sync(journal.last()).map_err(CommandError::failed)?;
        self.volumes.note_receipt(volume)?;
        lock(&self.answers).remove(id);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use cellfs_network::feed::{FeedCursor, FeedPage};
    use cellfs_network::replicated_set::ReplicatedSet;
    use cellfs_network::request::{PeerRequest, RequestKind, RequestTable};
    use cellfs_network::test_kit::{TestMember, wait_until};
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::test_kit::TestReplicaServices;

    /// The request for a page of the catalog, as a member without objects serves it.
    #[derive(Serialize, Deserialize)]
    struct EmptyCatalogRequest(FeedCursor);

    impl PeerRequest for EmptyCatalogRequest {
        type Answer = FeedPage<()>;
        const KIND: RequestKind = RequestKind::Catalog;
        const BYTES_MAX: usize = FeedCursor::BYTES_MAX;
        const TIMEOUT: Duration = timeouts::REQUEST;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_list_is_not_received_from_a_member_that_cannot_read_its_catalog() {
        let services = TestReplicaServices::new().await;
        let is_failing = Arc::new(AtomicBool::new(true));
        let mut table = RequestTable::default();
        table.serve(&is_failing, |_, _, _: VersionRequest| async {
            Ok::<_, &str>(PathVersion::default())
        });
        table.serve(
            &is_failing,
            |is_failing, _, EmptyCatalogRequest(next)| async move {
                if is_failing.load(Ordering::SeqCst) {
                    return Err("the disk fails");
                }
                Ok(FeedPage {
                    entries: Vec::new(),
                    next,
                    has_more: false,
                })
            },
        );
        let member = TestMember::join(services.cell.members.peers().unwrap(), table).await;
        let settings = &services.cell.settings;
        member
            .peers
            .set_state("settings", &settings.current().gossiped_digest())
            .unwrap();
        wait_until("settings", || settings.has_arrived_from(member.id())).await;

        let receipt = &services.replicas.receipt;
        let has_answer = || {
            !receipt
                .answers_about(&services.cell.options.volume)
                .is_empty()
        };
        receipt.ask_about_list().await;
        assert!(!has_answer());

        is_failing.store(false, Ordering::SeqCst);
        while !has_answer() {
            receipt.ask_about_list().await;
        }
    }
}
