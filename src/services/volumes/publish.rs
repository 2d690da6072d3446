//! The node's side of read-only membership: refusing commands, warnings, and commits for clones.
//!
//! These checks only give clear errors. The other members enforce the restriction: they accept no
//! head, setting or membership statement that a read-only member signs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::VolumeService;
use crate::base::id::{BranchId, NodeId, VolumeName};
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{PeerNetwork, RecvStream, SendStream, limit_silence};
use crate::services::blocking::Blocking;
use crate::services::settings::{read_body, read_frame, write_frame};
use crate::volume::Volume;

/// The kind byte of the request to publish a volume.
pub(crate) const KIND_PUBLISH: u8 = 10;
/// The number of members that are asked in turn.
const PUBLISHERS_MAX: usize = 3;
/// Pause before asking again. A member makes at most one checkpoint commit in 200 ms.
const PUBLISH_PAUSE: Duration = Duration::from_millis(200);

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
            let asked = limit_silence(
                timeouts::CONFIRMATION,
                request_publish(peers, *writer, volume),
            )
            .await;
            tracing::debug!(?writer, ?asked, "asked for a commit for git clients");
            if publish().await? {
                break;
            }
        }
        Ok(())
    }
}

/// Asks `writer` to publish the volume, and waits until the local view has the writer's heads.
async fn request_publish(peers: &PeerNetwork, writer: NodeId, volume: &Volume) -> io::Result<()> {
    let (mut send, mut receive) = peers.request(writer).await.map_err(io::Error::other)?;
    write_frame(&mut send, &(KIND_PUBLISH, volume.name())).await?;
    send.finish();
    let heads: Vec<(BranchId, u64)> = read_frame(&mut receive).await?;
    loop {
        let seen = volume.view().seen();
        let is_seen =
            |(branch, seq): &(BranchId, u64)| seen.iter().any(|(b, s)| b == branch && s >= seq);
        if heads.iter().all(is_seen) {
            return Ok(());
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Serves the other end of [`request_publish`]. The effect equals that of a clone from this node.
pub(crate) async fn serve_publish(
    service: Arc<VolumeService>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let body = read_body(&mut request, len.saturating_sub(1).min(256));
    let name: VolumeName = limit_silence(timeouts::CONFIRMATION, body).await??;
    let volume = service.get(&name);
    let volume = volume.ok_or_else(|| io::Error::other("no such volume"))?;
    let publish = move || volume.publish_main().map(|_| volume.view());
    let view = tokio::task::spawn_blocking(publish).await?;
    let view = view.map_err(io::Error::other)?;
    let heads = view.heads.iter().map(|h| (h.stamp.branch, h.stamp.seq));
    limit_silence(
        timeouts::CONFIRMATION,
        write_frame(&mut reply, &heads.collect::<Vec<_>>()),
    )
    .await??;
    reply.finish();
    Ok(())
}
