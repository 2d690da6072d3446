//! Membership by a shared secret, and the replacement of that secret.
//!
//! A chosen secret is the cell's own key, so its holder signs a certificate without asking anybody.
//! A replacement is a `Forget` of the old secret's key. Its note names
//! the next secret, which is no key of the certificate chain: its holder asks a member for admission.
//!
//! Invariant: neither the log nor any message contains a secret.

use std::sync::Arc;

use cellfs_base::cell_secret::CellSecret;
use cellfs_base::id::NodeId;
use cellfs_base::secret_text::SecretText;
use serde::{Deserialize, Serialize};

use super::cell::{self, AddressBook, CellMembership, CellPaths};
use super::key::{self, NodeKey};
use super::membership_log::{MemberStatus, MembershipLog};
use crate::peers::config::PeerConfig;
use crate::peers::connections::transport::QuicConnection;
use crate::peers::core::PeerContext;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::grant::{
    EXPORTER_LABEL, JoinGrant, JoinRequest, JoinResponse, session_challenge,
};
use crate::peers::joining::redemption;
use crate::peers::{PeerNetwork, wire};

/// The start of a note that names a secret. A note on heads cannot start like this.
const NOTE_PREFIX: &[u8] = b"\0next secret\0";

/// What the members know of an issued secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretVerifier {
    /// The public half of the secret's key.
    pub(crate) key: NodeId,
    /// Lets a member prove itself to a joiner. The holder of an earlier secret could forge a log.
    answer_key: [u8; 32],
}

impl SecretVerifier {
    pub(crate) fn of(key: &NodeKey) -> Self {
        Self {
            key: key.node(),
            answer_key: answer_key(key),
        }
    }

    pub(super) fn to_note(&self) -> Vec<u8> {
        [NOTE_PREFIX, &wire::encode(self)].concat()
    }

    pub(super) fn from_note(note: &[u8]) -> Option<Self> {
        wire::decode(note.strip_prefix(NOTE_PREFIX)?).ok()
    }
}

pub(crate) fn answer_key(key: &NodeKey) -> [u8; 32] {
    key.derive_seed("cellfs 2026 answer to a secret v1")
}

impl CellMembership {
    /// Becomes a member of the cell whose own key is `root`, without asking another node.
    ///
    /// # Errors
    /// Fails if this node knows that the secret was replaced, or cannot write its membership.
    pub fn admit_self(config: &PeerConfig, root: &NodeKey) -> Result<Self, PeersError> {
        let me = config.key.node();
        let id = root.node();
        // A node that has left keeps its log, which has the certificate that the departure ended.
        let earlier = Self::read(&config.key, &config.state_dir)?.filter(|key| key.id() == id);
        let mut cell = earlier.unwrap_or_else(|| Self {
            me,
            log: MembershipLog::new(id),
            book: AddressBook::new(),
            paths: CellPaths::new(&config.state_dir),
        });
        cell.log
            .add(vec![cell::certificate(root, id, me, &config.name)?])?;
        if !cell.log.is_member(me) {
            return Err(PeersError::WrongSecret);
        }
        cell.store().map(|()| cell)
    }
}

/// Admits a joiner that has signed the session with the key of an issued secret.
pub(crate) async fn redeem(
    core: &Arc<PeerContext>,
    conn: &QuicConnection,
    request: &JoinRequest,
    signature: &[u8],
) -> JoinResponse {
    let Ok(exporter) = conn.exporter(EXPORTER_LABEL) else {
        return JoinResponse::refuse(PeerRefusal::Internal);
    };
    let joiner = conn.node();
    let challenge = session_challenge(&exporter, joiner, core.me);
    let mut secrets = core
        .with_log(|log| log.issued_secrets().to_vec())
        .into_iter();
    let Some(secret) = secrets.find(|secret| key::verify(secret.key, &challenge, signature)) else {
        return JoinResponse::refuse(PeerRefusal::TokenWrong);
    };
    let outcome = admit(core, joiner, request).await;
    JoinResponse::proved(outcome, &secret.answer_key, &exporter, joiner)
}

async fn admit(
    core: &Arc<PeerContext>,
    joiner: NodeId,
    request: &JoinRequest,
) -> Result<JoinGrant, PeerRefusal> {
    match core.with_log(|log| log.status(joiner).cloned()) {
        Some(MemberStatus::Forgotten { .. }) => return Err(PeerRefusal::Forgotten),
        Some(MemberStatus::Member { .. }) => {}
        // The joiner then tries the other hosts.
        _ if !core.may_administer(core.me) => return Err(PeerRefusal::Busy),
        Some(MemberStatus::Left { .. }) | None => {
            core.check_chain_length()?;
            let statement = cell::certificate(core.key(), core.cell, joiner, &request.name);
            let recorded = async { core.record(statement?).await };
            recorded.await.map_err(|error| {
                tracing::error!(%error, "could not admit a node");
                PeerRefusal::Internal
            })?;
        }
    }
    core.record_addrs(joiner, None, &request.addrs);
    Ok(redemption::grant(core))
}

impl PeerNetwork {
    /// Returns the public keys of the secrets with which a node can join.
    #[must_use]
    pub fn secret_keys(&self) -> Vec<NodeId> {
        self.core.with_log(MembershipLog::secret_keys)
    }

    /// Voids all secrets of the cell, and returns a new one. The members stay.
    ///
    /// # Errors
    /// Fails unless this node is an administrator, or if the log cannot be written.
    pub async fn replace_secret(&self) -> Result<SecretText, PeersError> {
        self.require_administrator()?;
        let core = &self.core;
        let next = NodeKey::generate()?;
        let mut subjects = self.secret_keys();
        if subjects.is_empty() {
            // The note needs a statement, whose subject then is a key that nobody has.
            subjects.push(NodeKey::generate()?.node());
        }
        for subject in subjects {
            let keep = self.bounded_keep(core.with_log(|log| log.signed_by(subject)));
            self.revoke(subject, SecretVerifier::of(&next).to_note(), keep)
                .await?;
        }
        Ok(CellSecret::format_issued(core.cell, &next.seed()))
    }
}
