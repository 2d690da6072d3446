//! The joiner's side: turns a ticket, token, secret or pairing code into a stored membership.
//!
//! Invariant: nothing is stored until the remote side has proved the token, or a user has compared
//! the code, and the received log has a certificate chain from the cell's key to the joiner.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::grant::{
    EXPORTER_LABEL, JoinGrant, JoinMethod, JoinRequest, JoinResponse, PairingConfirmation,
    PairingOffer, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, constant_time_eq, issuer_proof,
    joiner_proof, session_challenge,
};
use super::nodeinfo::fetch_node_info;
use super::pending::{self, PENDING_TIME};
use super::ticket::{InviteTicket, InviteToken, NodeAddr};
use crate::peers::config::PeerConfig;
use crate::peers::connections::silence::limit_silence;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::{ALPN_JOIN, CloseReason, QuicConnection, QuicTransport};
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::links::hello::{self, HandshakeError};
use crate::peers::membership::cell::{AddressBook, CellMembership, CellPaths};
use crate::peers::membership::key::NodeKey;
use crate::peers::membership::membership_log::MembershipLog;
use crate::peers::wire::{read_frame, write_frame};

/// A dial failing within this window is retried after `DIAL_PAUSE`.
const DIAL_RETRY_WINDOW: Duration = Duration::from_secs(2);
const DIAL_PAUSE: Duration = Duration::from_millis(300);

/// Asks the joiner's user whether the pairing code matches the code shown by the member.
pub type ConfirmPairing = Box<dyn FnOnce(String) -> BoxFuture<'static, bool> + Send>;

impl CellMembership {
    /// Joins with a full ticket, trying the ticket's nodes in order.
    ///
    /// # Errors
    /// Fails if the ticket is malformed, no node responds, or the join is refused.
    pub async fn join_with_ticket(config: &PeerConfig, ticket: &str) -> Result<Self, PeersError> {
        let ticket: InviteTicket = ticket.parse()?;
        Self::ensure_not_member(&config.key, &config.state_dir)?;
        let client = JoinClient::open(config).await?;
        let mut last = PeersError::BadTicket("it names no node");
        for node in &ticket.nodes {
            let asked = client.by_token(node, &ticket.token, Some(ticket.cell));
            match asked.await {
                // A member that answered explains more than one that is down.
                Err(PeersError::Unreachable { .. }) if matches!(last, PeersError::Refused(_)) => {}
                // Another node may still reach the issuer.
                Err(
                    e @ (PeersError::Unreachable { .. }
                    | PeersError::Refused(PeerRefusal::IssuerUnreachable | PeerRefusal::Busy)),
                ) => last = e,
                outcome => return client.finish(outcome).await,
            }
        }
        client.finish(Err(last)).await
    }

    /// Joins at `host:port` with the token part of a ticket.
    ///
    /// # Errors
    /// As [`Self::join_with_ticket`].
    pub async fn join_with_token(
        config: &PeerConfig,
        host: &str,
        token: &str,
    ) -> Result<Self, PeersError> {
        let token: InviteToken = token.parse()?;
        Self::ensure_not_member(&config.key, &config.state_dir)?;
        let node = discover_node(config, host).await?;
        let client = JoinClient::open(config).await?;
        let outcome = client.by_token(&node, &token, None).await;
        client.finish(outcome).await
    }

    /// Joins the cell `cell` at `host:port` with the key of an issued secret.
    ///
    /// # Errors
    /// As [`Self::join_with_ticket`].
    pub async fn join_with_secret(
        config: &PeerConfig,
        host: &str,
        cell: NodeId,
        key: &NodeKey,
    ) -> Result<Self, PeersError> {
        Self::ensure_not_member(&config.key, &config.state_dir)?;
        let node = discover_node(config, host).await?;
        let client = JoinClient::open(config).await?;
        let prove = |exporter: &[u8; 32]| {
            let challenge = session_challenge(exporter, config.key.node(), node.node);
            let signature = key.sign(&challenge).to_vec();
            (
                JoinMethod::Secret { signature },
                crate::peers::membership::secret::answer_key(key),
            )
        };
        let outcome = match client.exchange_proofs(&node, Some(cell), prove).await {
            Err(PeersError::Refused(PeerRefusal::TokenWrong)) => Err(PeersError::WrongSecret),
            outcome => outcome,
        };
        client.finish(outcome).await
    }

    /// Joins at `host:port` without a token: `confirm` is shown the code, and a member must
    /// admit the same code.
    ///
    /// # Errors
    /// As [`Self::join_with_ticket`]; also when the code is not confirmed or not admitted.
    pub async fn join_with_code(
        config: &PeerConfig,
        host: &str,
        confirm: ConfirmPairing,
    ) -> Result<Self, PeersError> {
        Self::ensure_not_member(&config.key, &config.state_dir)?;
        let node = discover_node(config, host).await?;
        let client = JoinClient::open(config).await?;
        let outcome = client.by_code(&node, confirm).await;
        client.finish(outcome).await
    }
}

/// Identifies the node at a host. Fails on a protocol mismatch before any secret is used.
async fn discover_node(config: &PeerConfig, host: &str) -> Result<NodeAddr, PeersError> {
    let found = fetch_node_info(
        host,
        config.reach.tcp_proxy.as_ref(),
        config.join_dial_timeout,
    )
    .await?;
    let theirs = found.protocol;
    let ours = config.protocol;
    if theirs != ours {
        return Err(PeerRefusal::Version { theirs, ours }.into());
    }
    let node = found.node;
    let addrs = found.addrs;
    Ok(NodeAddr { node, addrs })
}

/// Which node can check the proof of a token.
#[derive(Clone, Copy)]
enum TokenProof {
    ForIssuer,
    ForAnyMember,
}

/// The grant, and the member that has sent it.
type JoinOutcome = Result<(JoinGrant, NodeAddr), PeersError>;

/// A temporary endpoint for joining, closed before the node starts.
struct JoinClient<'a> {
    config: &'a PeerConfig,
    transport: QuicTransport,
}

impl<'a> JoinClient<'a> {
    async fn open(config: &'a PeerConfig) -> Result<Self, PeersError> {
        let ip = match config.listen.ip() {
            ip if ip.is_loopback() => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let transport = QuicTransport::bind(&config.key, SocketAddr::new(ip, 0)).await?;
        let transport = transport.with_proxy(config.reach.tcp_proxy.clone());
        Ok(Self { config, transport })
    }

    /// Closes the endpoint. If the outcome is a grant that makes the joiner and the contacted node
    /// members, stores the membership.
    async fn finish(self, outcome: JoinOutcome) -> Result<CellMembership, PeersError> {
        self.transport.close().await;
        let (grant, from) = outcome?;
        let me = self.config.key.node();
        let mut log = MembershipLog::new(grant.cell);
        log.add(grant.log)?;
        if !log.is_member(me) || !log.is_member(from.node) {
            return Err(PeerRefusal::NotMember.into());
        }

        let nodes = grant.nodes.into_iter().map(NodeAddr::bounded);
        let mut book: AddressBook = nodes.map(|known| (known.node, known.addrs)).collect();
        // Put the address known to work first.
        let known = book.entry(from.node).or_default();
        known.retain(|a| !from.addrs.contains(a));
        *known = [&from.addrs[..], known].concat();
        book.remove(&me);
        let paths = CellPaths::new(&self.config.state_dir);
        let cell = CellMembership {
            me,
            log,
            book,
            paths,
        };
        let stored = tasks::spawn_blocking(move || cell.store().map(|()| cell));
        stored.await.map_err(|_| PeersError::Stopping)?
    }

    /// Dials a member, retrying early failures. A slow or busy member may abandon the handshake
    /// first. Retrying is safe, since no request was sent yet.
    async fn dial(&self, to: &NodeAddr) -> Result<(QuicConnection, NodeAddr), PeersError> {
        let begin = Instant::now();
        let conn = loop {
            let limit = self.config.join_dial_timeout;
            let dialled = self.transport.dial(to.node, &to.addrs, ALPN_JOIN, limit);
            match dialled.await {
                Ok(conn) => break conn,
                Err(why) if begin.elapsed() >= DIAL_RETRY_WINDOW => {
                    return Err(unreachable(to, why.to_string()));
                }
                Err(why) => tracing::debug!(%why, "dialled again"),
            }
            sleep(DIAL_PAUSE).await;
        };
        let addrs = conn.addr().map_or_else(|| to.addrs.clone(), |a| vec![a]);
        let node = to.node;
        Ok((conn, NodeAddr { node, addrs }))
    }

    /// Sends the join request, and reads the member's first answer.
    async fn ask<T: DeserializeOwned>(
        &self,
        conn: &QuicConnection,
        to: &NodeAddr,
        method: JoinMethod,
        answer_bytes_max: usize,
    ) -> Result<(T, SendStream, RecvStream), PeersError> {
        let request = JoinRequest {
            method,
            name: self.config.name.clone(),
            addrs: self.config.reach.advertise.clone(),
        };
        let exchange = async {
            let (mut send, mut recv) = conn.open_bi().await?;
            hello::write_preamble(&mut send, self.config.protocol).await?;
            write_frame(&mut send, &request).await?;
            std::io::Result::Ok((read_frame(&mut recv, answer_bytes_max).await?, send, recv))
        };
        match limit_silence(timeouts::JOIN_ANSWER, exchange).await {
            Ok(Ok(asked)) => Ok(asked),
            Ok(Err(error)) => Err(connection_error(conn, to, error.to_string()).await),
            Err(_) => Err(unreachable(to, "it does not answer".to_owned())),
        }
    }

    async fn by_token(
        &self,
        to: &NodeAddr,
        token: &InviteToken,
        cell: Option<NodeId>,
    ) -> JoinOutcome {
        let prove = |kind| self.prove_token(to, token, cell, kind);
        match prove(TokenProof::ForIssuer).await {
            Err(PeersError::Refused(PeerRefusal::IssuerUnreachable)) => {
                prove(TokenProof::ForAnyMember).await
            }
            outcome => outcome,
        }
    }

    async fn prove_token(
        &self,
        to: &NodeAddr,
        token: &InviteToken,
        cell: Option<NodeId>,
        kind: TokenProof,
    ) -> JoinOutcome {
        let me = self.config.key.node();
        let name = token.public();
        let prove = |exporter: &[u8; 32]| match kind {
            TokenProof::ForIssuer => {
                let proof = joiner_proof(token, exporter, me, to.node);
                (JoinMethod::Token { name, proof, cell }, token.proof_key())
            }
            TokenProof::ForAnyMember => {
                let challenge = session_challenge(exporter, me, to.node);
                let signature = token.signing_key().sign(&challenge).to_vec();
                (JoinMethod::Signed { name, signature }, token.answer_key())
            }
        };
        self.exchange_proofs(to, cell, prove).await
    }

    /// Sends the joiner's proof and checks the member's. `prove` gets the secret of the session, and
    /// returns the joiner's proof and the key of the member's.
    async fn exchange_proofs(
        &self,
        to: &NodeAddr,
        cell: Option<NodeId>,
        prove: impl FnOnce(&[u8; 32]) -> (JoinMethod, [u8; 32]),
    ) -> JoinOutcome {
        let (conn, from) = self.dial(to).await?;
        let me = self.config.key.node();
        let exporter = conn
            .exporter(EXPORTER_LABEL)
            .map_err(|why| unreachable(to, why))?;
        let (method, answer_key) = prove(&exporter);
        let (answer, ..): (JoinResponse, _, _) =
            self.ask(&conn, to, method, RESPONSE_BYTES_MAX).await?;
        conn.close(CloseReason::Done);
        let expected = issuer_proof(&answer_key, &exporter, me, &answer.outcome);
        let grant = answer.outcome?;
        let proof = answer.proof;
        if !proof.is_some_and(|proof| constant_time_eq(&proof, &expected)) {
            return Err(PeersError::ImpostorOrWrongNode(to.node.short()));
        }
        if cell.is_some_and(|c| c != grant.cell) {
            return Err(PeerRefusal::OtherCell.into());
        }
        Ok((grant, from))
    }

    async fn by_code(&self, to: &NodeAddr, confirm: ConfirmPairing) -> JoinOutcome {
        let (conn, from) = self.dial(to).await?;
        let (offer, mut send, mut recv): (Result<PairingOffer, PeerRefusal>, _, _) = self
            .ask(&conn, to, JoinMethod::Code, REQUEST_BYTES_MAX)
            .await?;
        let tag = offer
            .inspect_err(|_| conn.close(CloseReason::Done))?
            .cell_tag;
        let code = pending::code(self.config.key.node(), to.node, &tag);
        if !confirm(code).await {
            conn.close(CloseReason::Done);
            return Err(PeersError::NotConfirmed);
        }
        if let Err(e) = write_frame(&mut send, &PairingConfirmation).await {
            return Err(connection_error(&conn, to, e.to_string()).await);
        }

        let answer = read_frame::<JoinResponse>(&mut recv, RESPONSE_BYTES_MAX);
        let answer = match timeout(PENDING_TIME, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(e)) => return Err(connection_error(&conn, to, e.to_string()).await),
            Err(_) => return Err(PeerRefusal::NotAdmitted.into()),
        };
        conn.close(CloseReason::Done);
        let grant = answer.outcome?;
        // The compared code commits to the cell id.
        if pending::cell_tag(grant.cell) != tag {
            return Err(PeerRefusal::OtherCell.into());
        }
        Ok((grant, from))
    }
}

pub(crate) fn unreachable(to: &NodeAddr, why: String) -> PeersError {
    let addrs: Vec<String> = to.addrs.iter().map(ToString::to_string).collect();
    PeersError::Unreachable {
        what: format!("node {} at {}", to.node.short(), addrs.join(", ")),
        why,
    }
}

/// Builds the error for a broken connection, preferring the peer's close reason.
async fn connection_error(conn: &QuicConnection, to: &NodeAddr, why: String) -> PeersError {
    match hello::diagnose_failure(conn, why).await {
        HandshakeError::Refused(why) => why.into(),
        HandshakeError::Failed(why) => unreachable(to, why),
        _ => unreachable(to, "it closed".to_owned()),
    }
}
