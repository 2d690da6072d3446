//! Runs a link: sends its queues and dispatches the messages and requests that arrive.
//!
//! Tasks per link: one writer and one reader of control frames, one writer of messages, one
//! acceptor of messages, one of requests, and one reader of datagrams;
//! all end with the connection. A panic in one of them
//! ends the connection too, so that a dialler makes a sound link.

use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::demand;
use super::hello::LinkControlStream;
use super::link::{LinkControlFrame, LinkMessageKind, LinkQueues, PeerLink};
use crate::frame;
use crate::peers::connections::silence::limit_silence;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::{CloseReason, ConnectionEnd};
use crate::peers::core::PeerContext;
use crate::peers::joining::{redemption, verifier_sync};
use crate::peers::routing::{forwarding, observed};
use crate::peers::spreading::flood::ANNOUNCE_BYTES_MAX;
use crate::peers::spreading::{gossip_tasks, large_cell};
use crate::peers::wire::{read_frame, write_frame};

/// Maximum number of messages read concurrently per peer.
const MESSAGES_AT_ONCE: usize = 16;
/// Largest control frame.
pub(crate) const CONTROL_BYTES_MAX: usize = 4 << 20;
/// Largest message: an announcement with its frame, or chitchat's largest.
const MESSAGE_BYTES_MAX: usize = ANNOUNCE_BYTES_MAX + 4096;

/// Runs a link until the connection ends, and returns the reason.
pub(crate) async fn run(
    core: Arc<PeerContext>,
    link: Arc<PeerLink>,
    queues: LinkQueues,
    control: LinkControlStream,
) -> ConnectionEnd {
    let mut tasks = JoinSet::new();
    tasks.spawn(write_control(control.send, queues.control).boxed());
    tasks.spawn(read_control(core.clone(), link.clone(), control.recv).boxed());
    tasks.spawn(write_messages(link.clone(), queues.gossip, queues.announce).boxed());
    tasks.spawn(accept_messages(core.clone(), link.clone()).boxed());
    tasks.spawn(accept_requests(core.clone(), link.clone()).boxed());
    tasks.spawn(forwarding::read_datagrams(core.clone(), link.clone()).boxed());
    observed::report(&link);
    let close_after_a_panic = async {
        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(peer = ?link.node, %error, "a task of a link has failed");
                link.conn.close(CloseReason::Protocol);
            }
        }
        std::future::pending().await
    };
    let ended = tokio::select! {
        ended = link.conn.ended() => ended,
        never = close_after_a_panic => never,
        () = core.stopped() => {
            link.conn.close(CloseReason::Shutdown);
            ConnectionEnd::Closed(CloseReason::Shutdown)
        }
    };
    link.bulk.close();
    ended
}

async fn write_control(mut send: SendStream, mut queue: mpsc::Receiver<LinkControlFrame>) {
    while let Some(next) = queue.recv().await {
        if write_frame(&mut send, &next).await.is_err() {
            return;
        }
    }
}

async fn read_control(core: Arc<PeerContext>, link: Arc<PeerLink>, mut recv: RecvStream) {
    loop {
        match read_frame::<LinkControlFrame>(&mut recv, CONTROL_BYTES_MAX).await {
            Ok(LinkControlFrame::Statements(statements)) => {
                core.add_statements(statements, Some(link.node));
            }
            Ok(LinkControlFrame::Have { ids, ask }) => core.answer_listing(&link, ids, ask),
            Err(error) => {
                tracing::debug!(peer = ?link.node, %error, "control stream ended");
                link.conn.close(CloseReason::Protocol);
                return;
            }
        }
    }
}

async fn write_messages(
    link: Arc<PeerLink>,
    mut gossip: mpsc::Receiver<(LinkMessageKind, Bytes)>,
    mut announce: mpsc::Receiver<Bytes>,
) {
    loop {
        let (kind, message) = tokio::select! {
            biased;
            Some(m) = announce.recv() => (LinkMessageKind::Announce, m),
            Some(kind_and_message) = gossip.recv() => kind_and_message,
            else => return,
        };
        let written = async {
            let mut send = link.conn.open_uni().await?.throttled(&link.throttle);
            send.write_all(&[kind as u8]).await?;
            send.write_all(&message).await?;
            send.finish();
            std::io::Result::Ok(())
        };
        if let Err(error) = written.await {
            tracing::debug!(peer = ?link.node, %error, "could not send a message");
            return;
        }
    }
}

async fn accept_messages(core: Arc<PeerContext>, link: Arc<PeerLink>) {
    let slots = Arc::new(Semaphore::new(MESSAGES_AT_ONCE));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok(recv) = link.conn.accept_uni().await else {
            return;
        };
        let mut recv = recv.throttled(&link.throttle);
        let core = Arc::clone(&core);
        let from = Arc::clone(&link);
        let task = async move {
            let read = frame::read_rest(&mut recv, MESSAGE_BYTES_MAX);
            if let Ok(Ok(bytes)) = limit_silence(timeouts::REQUEST, read).await {
                dispatch_message(&core, &from, &bytes);
            }
            drop(slot);
        };
        Arc::clone(&link).spawn_on(task);
    }
}

fn dispatch_message(core: &Arc<PeerContext>, link: &Arc<PeerLink>, bytes: &[u8]) {
    let from = link.node;
    match bytes.split_first() {
        Some((1, body)) => gossip_tasks::receive(core, from, body),
        Some((2, body)) => core.receive_announcement(body, Some(from)),
        Some((3, body)) => large_cell::receive(core, from, body),
        Some((4, body)) => observed::receive(core, from, body),
        Some((5, _)) => demand::finish_link(core, link),
        _ => tracing::debug!(peer = ?from, "a message of unknown kind"),
    }
}

async fn accept_requests(core: Arc<PeerContext>, link: Arc<PeerLink>) {
    // QUIC bounds the number of requests open at a time.
    while let Ok((send, recv)) = link.conn.accept_bi().await {
        let (send, mut recv) = link.throttled(send, recv);
        let core = Arc::clone(&core);
        let node = link.node;
        let task = async move {
            let kind = limit_silence(timeouts::REQUEST, recv.read_u8()).await;
            match kind {
                // The connection may have been set aside, and then no change of the log closes it.
                _ if !core.is_member(node) || core.is_blocked(node) => {}
                Ok(Ok(1)) => core.handler.serve(node, recv, send).await,
                Ok(Ok(2)) => redemption::serve_forwarded_join(&core, node, recv, send).await,
                Ok(Ok(3)) => {
                    if let Err(error) = verifier_sync::receive(&core, node, send, recv).await {
                        tracing::debug!(peer = ?node, %error, "ticket verifiers did not arrive");
                    }
                }
                _ => tracing::debug!(peer = ?node, "a request of unknown kind"),
            }
        };
        Arc::clone(&link).spawn_on(task);
    }
}

impl PeerLink {
    /// Runs a task that ends with the connection.
    pub(super) fn spawn_on(self: Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = self.conn.ended() => {}
            }
        });
    }
}
