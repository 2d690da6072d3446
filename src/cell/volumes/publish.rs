//! The node's side of read-only membership: refusing commands, warnings, and commits for clones.
//!
//! These checks only give clear errors. The other members enforce the restriction: they accept no
//! head, setting or membership statement that a read-only member signs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_export::ServedCommits;
use cellfs_network::peers::limit_silence;
use cellfs_network::request::{
    LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestError, RequestKind, RequestTable,
};
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::VolumeService;
use crate::blocking::Blocking;

/// The number of members that are asked in turn.
const PUBLISHERS_MAX: usize = 3;
/// Pause before asking again. A member makes at most one checkpoint commit in 200 ms.
const PUBLISH_PAUSE: Duration = Duration::from_millis(200);

/// Asks a member to publish a volume, with the same effect as a clone. The answer has the member's heads.
#[derive(Debug, Serialize, Deserialize)]
struct PublishRequest(VolumeName);

impl PeerRequest for PublishRequest {
    type Answer = Vec<Dot>;
    const KIND: RequestKind = RequestKind::Publish;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::CONFIRMATION;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
    const SERVED_MAX: usize = 8;
}

/// Asks a member which of some exported commits its git clients may have.
#[derive(Debug, Serialize, Deserialize)]
struct ServedCommitsRequest(VolumeName, Vec<[u8; 20]>);

impl ServedCommitsRequest {
    const COMMITS_MAX: usize = 50_000;
}

impl PeerRequest for ServedCommitsRequest {
    type Answer = Vec<[u8; 20]>;
    const KIND: RequestKind = RequestKind::ServedCommits;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
    const SERVED_MAX: usize = 8;
}

fn encode_commits(commits: &[Oid]) -> Vec<[u8; 20]> {
    let ids = commits.iter();
    ids.filter_map(|id| id.as_slice().try_into().ok()).collect()
}

/// Asks the connected members that store a volume what they have served of it.
#[derive(Debug)]
struct ServedCommitsSurvey {
    volumes: Weak<VolumeService>,
    volume: VolumeName,
    runtime: Handle,
}

impl ServedCommits for ServedCommitsSurvey {
    fn among(&self, commits: &[Oid]) -> Vec<Oid> {
        let Some(node) = self.volumes.upgrade() else {
            return Vec::new();
        };
        let peers = node.members.peers().map(|peers| peers.connected());
        let peers = peers.into_iter().flatten().map(|(peer, _)| peer);
        let hosts = peers.filter(|peer| node.roles.hosts_volume(*peer, &self.volume));
        let asked = &commits[commits
            .len()
            .saturating_sub(ServedCommitsRequest::COMMITS_MAX)..];
        let request = ServedCommitsRequest(self.volume.clone(), encode_commits(asked));
        let calls = FanOut::new(hosts, |peer| node.members.call(peer, &request));
        // A member that is absent or fails brings its served commits back into the history later.
        let answers = self.runtime.block_on(calls.all()).into_iter();
        let served = answers.filter_map(|(_, answer)| answer.ok()).flatten();
        served.map(Oid::from).collect()
    }
}

impl VolumeService {
    /// Lets a volume ask the other members which commits their git clients have.
    pub fn connect_export(self: &Arc<Self>, volume: &Volume, runtime: Handle) {
        volume
            .export
            .set_served_commits(Arc::new(ServedCommitsSurvey {
                volumes: Arc::downgrade(self),
                volume: volume.name().clone(),
                runtime,
            }));
    }

    /// Points the default branch at the view, for a git client. A read-only member gets the commit
    /// that this may need from a writing member, or else serves the newest commit that it has.
    pub async fn publish_main(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        let publish = || {
            let volume = volume.clone();
            self.blocking(move |node| {
                let is_final = if node.members.is_read_only {
                    volume.publish_without_commit()
                } else {
                    volume.publish_main().map(|_| true)
                };
                is_final.map_err(CommandError::failed)
            })
        };
        if publish().await? {
            return Ok(());
        }

        let peers = self.members.require_peers()?;
        let mut writers = peers.connected();
        writers.retain(|(node, _)| peers.may_write(*node));
        for (attempt, (writer, _)) in writers.iter().cycle().take(PUBLISHERS_MAX).enumerate() {
            if attempt > 0 {
                sleep(PUBLISH_PAUSE).await;
            }
            let asked = self.await_published(*writer, volume);
            let asked = limit_silence(PublishRequest::TIMEOUT, asked).await;
            tracing::debug!(?writer, ?asked, "asked for a commit for git clients");
            if publish().await? {
                break;
            }
        }
        Ok(())
    }

    /// Asks `writer` to publish the volume, and waits until the local view has the writer's heads.
    async fn await_published(&self, writer: NodeId, volume: &Volume) -> Result<(), RequestError> {
        let request = PublishRequest(volume.name().clone());
        let heads = self.members.call(writer, &request).await?;
        let has_arrived = || async { volume.view().contains(&heads).then_some(()) };
        while self.check_or_wait(has_arrived()).await.is_none() {}
        Ok(())
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(
            self,
            |this, _, ServedCommitsRequest(name, ids)| async move {
                let Some(volume) = this.get(&name) else {
                    return Ok(Vec::new());
                };
                let commits = ids.into_iter().map(Oid::from).collect();
                this.blocking(move |_| Ok(encode_commits(&volume.export.served_among(commits)?)))
                    .await
            },
        );
        table.serve(self, |this, _, PublishRequest(name)| async move {
            let volume = this
                .get(&name)
                .ok_or_else(|| CommandError::failed("no such volume"))?;
            let publish = move || volume.publish_main().map(|_| volume.view().head_dots());
            this.blocking(move |_| publish().map_err(CommandError::failed))
                .await
        });
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};
    use cellfs_network::test_kit::TestMember;

    use super::*;
    use crate::test_kit::TestCellServices;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_failure_of_a_member_publishes_no_commit() {
        let services = TestCellServices::new().await;
        let peers = services.members.peers().unwrap();
        let unit = Arc::new(());
        let mut failing = RequestTable::default();
        failing.serve(&unit, |_, _, _: ServedCommitsRequest| async {
            Err("the disk fails")
        });
        let mut serving = RequestTable::default();
        serving.serve(&unit, |_, _, _: ServedCommitsRequest| async {
            Ok::<_, &str>(vec![[7; 20]])
        });
        let _members = [
            TestMember::join(peers, failing).await,
            TestMember::join(peers, serving).await,
        ];

        let survey = ServedCommitsSurvey {
            volumes: Arc::downgrade(&services.volumes),
            volume: services.options.volume.clone(),
            runtime: Handle::current(),
        };
        let commits = [Oid::from([7; 20]), Oid::from([8; 20])];
        let served = tokio::task::block_in_place(|| survey.among(&commits));
        assert_eq!(served, commits[..1]);
    }

    #[test]
    fn the_question_for_served_commits_keeps_its_bytes() {
        let request = ServedCommitsRequest("cell".parse().unwrap(), vec![[7; 20]]);
        assert_request_bytes(&request, &[b"\x30\x04cell\x01", &[7; 20]]);
        assert_answer_bytes::<ServedCommitsRequest>(vec![[7; 20]], &[b"\x01", &[7; 20]]);
    }

    #[test]
    fn released_requests_keep_their_bytes() {
        assert_request_bytes(&PublishRequest("cell".parse().unwrap()), &[b"\x0a\x04cell"]);
        assert_answer_bytes::<PublishRequest>(
            vec![Dot {
                branch: BranchId(5),
                seq: 6,
            }],
            &[b"\x01\x05\x06"],
        );
    }
}
