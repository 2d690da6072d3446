//! Serves the git objects that a member lacks. Threads: any that may block.

use std::io;
use std::io::Write;
use std::sync::Arc;

use cellfs_base::compression::CompressionEffort;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::tasks;
use cellfs_network::peers::{PeerNetwork, SendStream};
use cellfs_network::request::{JsonText, RequestStreams, RequestTable};
use cellfs_network::transfer::PRIORITY_BELOW_READERS;
use cellfs_storage::git::incoming::IncomingError;
use cellfs_volume::Volume;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;

use super::ReplicationService;
use super::fetch_handle::FetchHandle;
use super::plans::ResponsePlanner;
use super::segments::{SegmentHeader, SegmentSender};
use super::traffic::full_backlog;
use super::wire::{BacklogRequest, SliceRequest, write_ids};

/// A longer response yields to the chunks for which a program waits.
const PROMPT_BYTES_MAX: usize = 256 << 10;

/// Writes a response, and lowers its priority once it is long.
struct ResponseWriter<'a> {
    stream: SendStream,
    written: usize,
    segments: Option<(SegmentSender, &'a PeerNetwork)>,
}

impl ResponseWriter<'_> {
    async fn write_some(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some((segments, peers)) = &mut self.segments else {
            return self.stream.write(bytes).await;
        };
        segments
            .advance(peers, &mut self.stream, PRIORITY_BELOW_READERS)
            .await?;
        let len = self
            .stream
            .write(&bytes[..bytes.len().min(segments.room())])
            .await?;
        segments.count_written(len);
        Ok(len)
    }
}

impl Write for ResponseWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = Handle::current().block_on(self.write_some(bytes))?;
        let before = self.written;
        self.written = before.saturating_add(len);
        if before <= PROMPT_BYTES_MAX && self.written > PROMPT_BYTES_MAX {
            self.stream.set_priority(PRIORITY_BELOW_READERS);
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Handle::current().block_on(self.stream.flush())
    }
}

impl ReplicationService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve_streams(self, Self::serve_objects);
        table.serve_streams(
            self,
            |this, peer, header: SegmentHeader, streams| async move {
                FetchHandle::deliver_segment(
                    this.fetches().values(),
                    peer,
                    header,
                    streams.from,
                    streams.to,
                );
                io::Result::Ok(())
            },
        );
        table.serve(self, |this, _, BacklogRequest| async move {
            io::Result::Ok(JsonText(full_backlog(&this).await))
        });
    }

    async fn serve_objects(
        self: Arc<Self>,
        peer: NodeId,
        request: SliceRequest,
        streams: RequestStreams,
    ) -> io::Result<()> {
        let work = move || serve(&self, peer, &request, streams.to);
        let objects = tasks::spawn_blocking(work).await??;
        tracing::debug!(peer = %peer.short(), objects, "served");
        Ok(())
    }
}

/// Writes the response. Returns the number of objects.
fn serve(
    service: &ReplicationService,
    peer: NodeId,
    request: &SliceRequest,
    reply: SendStream,
) -> io::Result<u32> {
    let token = request.terms.segments;
    let segments = token.map(|token| SegmentSender::new(peer, token));
    let writer = ResponseWriter {
        stream: reply,
        written: 0,
        segments: segments.zip(service.members.peers().map(|peers| &**peers)),
    };
    let mut to = io::BufWriter::with_capacity(64 << 10, writer);
    let want: Vec<Oid> = request.want.iter().map(|id| Oid::from(*id)).collect();
    let volume = service.volumes.get(&request.volume);
    let want = volume.as_ref().map_or_else(Vec::new, |volume| {
        // Only a voter asks for a proposal, which can predate a cut or a purge.
        let (proposed, others): (Vec<Oid>, Vec<Oid>) =
            want.iter().partition(|id| volume.ordered.is_proposed(id));
        [proposed, volume.remover.servable_heads(&others)].concat()
    });
    write_ids(&mut to, &want)?;
    // Flush now to show liveness: enumerating the missing objects can be slow.
    to.flush()?;
    let mut sent = 0;
    if let Some(volume) = volume.filter(|_| !want.is_empty()) {
        let prunes = volume.repo.prune_count();
        let outcome = send_objects(service, peer, &volume, &want, request, &mut to);
        let warning = match &outcome {
            // After a prune during the request, the peer asks again.
            Err(IncomingError::Objects(cause)) if prunes == volume.repo.prune_count() => {
                Some(format!("cannot send changes to other nodes: {cause}"))
            }
            _ => None,
        };
        volume.warnings().set("send", warning);
        sent = outcome.map_err(io::Error::other)?;
    }
    let mut writer = to.into_inner().map_err(io::IntoInnerError::into_error)?;
    writer.stream.finish();
    Ok(sent)
}

fn send_objects(
    service: &ReplicationService,
    peer: NodeId,
    volume: &Volume,
    want: &[Oid],
    request: &SliceRequest,
    to: &mut dyn Write,
) -> Result<u32, IncomingError> {
    let repo = &*volume.repo;
    let planner = ResponsePlanner::new(service.members.id(), volume, want, &request.have)?;
    let terms = request.terms;
    let received = Vec::from_iter(request.received.iter().copied().map(Oid::from));
    let planned = planner.plan(&received, terms.uses_held_bases)?;
    let effort = || {
        service
            .members
            .peers()
            .map_or(CompressionEffort::Low, |peers| {
                peers.object_compression_effort(peer)
            })
    };
    planned.slice.write(to)?;
    let sent = planned.plan.send(repo, terms.resume, &effort, to);
    if !matches!(sent, Err(IncomingError::Io(_))) {
        planned.release();
    }
    sent
}
