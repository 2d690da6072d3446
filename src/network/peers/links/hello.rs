//! The membership handshake: certificates are exchanged before any further data.
//!
//! Invariants: the acceptor sends nothing but a refusal before checking the dialler's certificate
//! against the local log. The dialler sends nothing further before checking the acceptor's
//! certificate. The handshake takes at most [`QuicConnection::hello_timeout`].

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::{CloseReason, ConnectionEnd, QuicConnection};
use crate::peers::error::PeerRefusal;
use crate::peers::joining::ticket::ADDRS_MAX;
use crate::peers::membership::membership_log::{MemberStatus, MembershipLog};
use crate::peers::membership::statement::{CHAIN_MAX, SignedStatement};
use crate::peers::wire::{read_frame, write_frame};

/// Version of the peer protocol. Nodes with different versions refuse to connect.
pub const PROTOCOL_VERSION: u16 = cellfs_base::format::PEER_PROTOCOL;
/// Maximum size of a hello: a certificate chain and a few addresses.
pub(crate) const HELLO_BYTES_MAX: usize = 64 << 10;
/// Start of every first frame.
const MAGIC: [u8; 6] = *b"cellfs";

/// The first frame on a connection. This frame and [`PeerRefusal::Version`] are all that nodes of different protocols
/// exchange, so their formats must never change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProtocolPreamble {
    magic: [u8; 6],
    version: u16,
}

/// The sender's identity and proof of membership.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HelloMessage {
    pub(crate) cell: NodeId,
    /// The certificate chain from the sender up to the founder.
    pub(crate) chain: Vec<SignedStatement>,
    /// The sender's advertised addresses.
    pub(crate) addrs: Vec<SocketAddr>,
    /// The sender's generation. A connection from a newer generation replaces an existing link.
    pub(crate) boot: u64,
    /// Digest of the sender's membership log.
    pub(crate) digest: [u8; 32],
    /// The sender's release, for display.
    pub(crate) release: String,
    /// The sender's wall clock.
    pub(crate) wall_ms: u64,
}

/// The dialler's final message, accepting the acceptor's certificate.
#[derive(Debug, Serialize, Deserialize)]
struct HelloAck {
    wall_ms: u64,
}

/// The stream that carries the handshake, and then the control frames of the link.
#[derive(Debug)]
pub(crate) struct LinkControlStream {
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
}

/// The result of a successful handshake.
#[derive(Debug)]
pub(crate) struct CompletedHandshake {
    pub(crate) hello: HelloMessage,
    /// The remote clock minus the local clock.
    pub(crate) skew_ms: i64,
    pub(crate) control: LinkControlStream,
}

/// Why a handshake failed.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    /// The peer refused the local node.
    Refused(PeerRefusal),
    /// The local node refused the peer.
    Refusing(PeerRefusal),
    /// An existing connection to the peer takes precedence.
    Duplicate,
    /// The connection failed.
    Failed(String),
}

/// The local side of the handshake.
pub(crate) struct PeerHandshake<'a> {
    pub(crate) version: u16,
    pub(crate) hello: HelloMessage,
    pub(crate) authorize:
        &'a (dyn Fn(NodeId, &HelloMessage) -> Result<(), PeerRefusal> + Send + Sync),
}

impl PeerHandshake<'_> {
    /// Runs the handshake on a new connection.
    pub(crate) async fn run(
        self,
        conn: &QuicConnection,
    ) -> Result<CompletedHandshake, HandshakeError> {
        let done = timeout(conn.hello_timeout(), async {
            if conn.is_dialler() {
                self.run_as_dialler(conn).await
            } else {
                self.run_as_acceptor(conn).await
            }
        });
        let failed = match done.await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(HandshakeAbort::Refuse(why))) => {
                conn.refuse(&why);
                return Err(HandshakeError::Refusing(why));
            }
            Ok(Err(HandshakeAbort::Lost(why))) => why,
            Err(_) => "the handshake timed out".to_owned(),
        };
        Err(diagnose_failure(conn, failed).await)
    }

    async fn run_as_dialler(
        &self,
        conn: &QuicConnection,
    ) -> Result<CompletedHandshake, HandshakeAbort> {
        let (mut send, mut recv) = conn.open_bi().await?;
        let asked = Instant::now();
        write_preamble(&mut send, self.version).await?;
        write_frame(&mut send, &self.hello).await?;
        let hello: HelloMessage = read_frame(&mut recv, HELLO_BYTES_MAX).await?;
        let skew_ms = skew(hello.wall_ms, asked);
        (self.authorize)(conn.node(), &hello).map_err(HandshakeAbort::Refuse)?;
        let wall_ms = clock::now_ms();
        write_frame(&mut send, &HelloAck { wall_ms }).await?;
        Ok(complete_handshake(
            hello,
            skew_ms,
            LinkControlStream { send, recv },
        ))
    }

    async fn run_as_acceptor(
        &self,
        conn: &QuicConnection,
    ) -> Result<CompletedHandshake, HandshakeAbort> {
        let (mut send, mut recv) = conn.accept_bi().await?;
        read_preamble(&mut recv, self.version).await?;
        let hello: HelloMessage = read_frame(&mut recv, HELLO_BYTES_MAX)
            .await
            .map_err(|_| HandshakeAbort::Refuse(PeerRefusal::Malformed))?;
        (self.authorize)(conn.node(), &hello).map_err(HandshakeAbort::Refuse)?;
        let asked = Instant::now();
        let mine = HelloMessage {
            wall_ms: clock::now_ms(),
            ..self.hello.clone()
        };
        write_frame(&mut send, &mine).await?;
        let ready: HelloAck = read_frame(&mut recv, HELLO_BYTES_MAX).await?;
        let skew_ms = skew(ready.wall_ms, asked);
        Ok(complete_handshake(
            hello,
            skew_ms,
            LinkControlStream { send, recv },
        ))
    }
}

/// Why the local side aborts a handshake.
pub(crate) enum HandshakeAbort {
    Refuse(PeerRefusal),
    Lost(String),
}

impl From<std::io::Error> for HandshakeAbort {
    fn from(error: std::io::Error) -> Self {
        Self::Lost(error.to_string())
    }
}

pub(crate) async fn write_preamble(send: &mut SendStream, version: u16) -> std::io::Result<()> {
    let magic = MAGIC;
    write_frame(send, &ProtocolPreamble { magic, version }).await
}

/// Reads the first frame and compares versions.
pub(crate) async fn read_preamble(recv: &mut RecvStream, ours: u16) -> Result<(), HandshakeAbort> {
    let first = read_frame::<ProtocolPreamble>(recv, 64).await.ok();
    let first = first.filter(|hello| hello.magic == MAGIC);
    let first = first.ok_or(HandshakeAbort::Refuse(PeerRefusal::Malformed))?;
    if first.version != ours {
        // The fields are named from the receiver's point of view.
        return Err(HandshakeAbort::Refuse(PeerRefusal::Version {
            theirs: ours,
            ours: first.version,
        }));
    }
    Ok(())
}

/// Explains a failed connection by the peer's close reason, or else by the local error `seen`.
pub(crate) async fn diagnose_failure(conn: &QuicConnection, seen: String) -> HandshakeError {
    let grace = Duration::from_millis(300);
    match timeout(grace, conn.ended()).await {
        Ok(ConnectionEnd::Refused(why)) => HandshakeError::Refused(why),
        Ok(ConnectionEnd::Closed(CloseReason::Duplicate)) => HandshakeError::Duplicate,
        Ok(ConnectionEnd::Closed(why)) => HandshakeError::Failed(format!("{seen} ({why:?})")),
        Ok(ConnectionEnd::Failed(why)) => HandshakeError::Failed(why),
        Err(_) => {
            conn.close(CloseReason::Protocol);
            HandshakeError::Failed(seen)
        }
    }
}

fn complete_handshake(
    mut hello: HelloMessage,
    skew_ms: i64,
    control: LinkControlStream,
) -> CompletedHandshake {
    hello.addrs.truncate(ADDRS_MAX);
    let printable = hello.release.chars().filter(|c| !c.is_control());
    hello.release = printable.take(40).collect();
    CompletedHandshake {
        hello,
        skew_ms,
        control,
    }
}

/// Returns the remote clock minus the local clock, corrected by half a round trip.
fn skew(theirs_ms: u64, asked: Instant) -> i64 {
    let half = u64::try_from(asked.elapsed().as_millis() / 2).unwrap_or(0);
    let ours = clock::now_ms().saturating_sub(half);
    let [theirs, ours] = [theirs_ms, ours].map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
    theirs.saturating_sub(ours)
}

/// Checks the sender's membership against the local log.
pub(crate) fn check_membership(
    log: &MembershipLog,
    node: NodeId,
    hello: &HelloMessage,
) -> Result<(), PeerRefusal> {
    if hello.cell != log.cell() {
        return Err(PeerRefusal::OtherCell);
    }
    // Check the length first, to bound the signature checks caused by an unauthenticated node.
    if hello.chain.len() > CHAIN_MAX + 1 {
        return Err(PeerRefusal::NotMember);
    }

    // The holder of a replaced secret could otherwise show a `Forget` of the node that replaced it.
    let is_certificate = |statement: &SignedStatement| {
        statement
            .body()
            .is_some_and(|body| body.certificate().is_some())
    };
    if !hello.chain.iter().all(is_certificate) {
        return Err(PeerRefusal::NotMember);
    }
    match log.status_with(node, &hello.chain) {
        Some(MemberStatus::Member { .. }) => Ok(()),
        Some(MemberStatus::Forgotten { .. }) => Err(PeerRefusal::Forgotten),
        Some(MemberStatus::Left { .. }) => Err(PeerRefusal::Left),
        None if log.is_signed_chain(node, &hello.chain) => Err(PeerRefusal::VoidCertificate),
        None => Err(PeerRefusal::NotMember),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skewed_clock_is_measured_with_its_sign() {
        for (off, want) in [(400_000_i64, 400_000_i64), (-400_000, -400_000), (0, 0)] {
            let theirs = clock::now_ms().saturating_add_signed(off);
            let got = skew(theirs, Instant::now());
            assert!((got - want).abs() < 60_000, "{got}");
        }
        assert!(skew(u64::MAX, Instant::now()) > 0);
        assert!(skew(0, Instant::now()) < 0);
    }
}
