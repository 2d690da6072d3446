//! The node's side of read-only membership: refusing commands, warnings, and commits for clones.
//!
//! These checks only give clear errors. The other members enforce the restriction: they accept no
//! head, setting or membership statement that a read-only member signs.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::VolumeService;
use crate::base::id::{NodeId, VolumeName};
use crate::base::stamp::Dot;
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::limit_silence;
use crate::network::request::{
    LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestError, RequestKind, RequestTable,
};
use crate::services::blocking::Blocking;
use crate::volume::Volume;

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

impl VolumeService {
    /// Points the default branch at the view, for a git client. A read-only member gets the commit
    /// that this may need from a writing member, or else serves the newest commit that it has.
    pub(crate) async fn publish_main(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        let publish = || {
            let volume = volume.clone();
            self.blocking(move |node| {
                let is_final = match node.members.is_read_only {
                    true => volume.publish_without_commit(),
                    false => volume.publish_main().map(|_| true),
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
        while !volume.view().contains(&heads) {
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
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
    use super::*;
    use crate::base::id::BranchId;
    use crate::network::request::{assert_answer_bytes, assert_request_bytes};

    #[test]
    fn released_requests_keep_their_bytes() {
        assert_request_bytes(&PublishRequest("cell".parse().unwrap()), &[b"\x0a\x04cell"]);
        assert_answer_bytes::<PublishRequest>(
            vec![Dot {
                branch: BranchId(5),
                seq: 6,
            }],
            &[b"\x03\0\0\0\x01\x05\x06"],
        );
    }
}
