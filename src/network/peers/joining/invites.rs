//! The issuer's ledger of tickets and redemptions.
//!
//! Invariants: a redemption is durable before the certificate is sent, so a crash can waste a use
//! but never grant a use twice. Redeeming is idempotent per node. Uses at other members count
//! through the membership log.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::ticket::{InviteToken, TokenName};
use super::verifier::TicketTerms;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::membership::cell::{checked_bytes, read_checked};
use crate::peers::membership::files;

/// Maximum number of stored tickets. The tickets expiring earliest are dropped first.
const INVITES_MAX: usize = 1024;
/// Maximum number of uses per ticket.
const USES_MAX: u32 = 10_000;
/// How long expired tickets are kept, to report expiry instead of a wrong token.
const REMEMBER_S: u64 = 30 * 24 * 3600;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct IssuedInvite {
    token: InviteToken,
    expires_s: u64,
    uses: u32,
    redeemed_by: Vec<NodeId>,
}

/// The tickets issued by the local node.
#[derive(Debug)]
pub(crate) struct InviteLedger {
    path: PathBuf,
    by_name: BTreeMap<TokenName, IssuedInvite>,
}

impl InviteLedger {
    /// Reads the ledger.
    pub(crate) fn load(path: PathBuf) -> Result<Self, PeersError> {
        let list: Vec<IssuedInvite> = read_checked(&path)?.unwrap_or_default();
        let by_name = list.into_iter().map(|i| (i.token.public(), i)).collect();
        Ok(Self { path, by_name })
    }

    /// Writes a new ticket into the ledger.
    pub(crate) async fn issue(
        &mut self,
        token: InviteToken,
        uses: u32,
        expires_s: u64,
        now_s: u64,
    ) -> Result<(), PeersError> {
        let invite = IssuedInvite {
            token,
            expires_s,
            uses: uses.clamp(1, USES_MAX),
            redeemed_by: Vec::new(),
        };
        self.by_name
            .retain(|_, i| i.expires_s.saturating_add(REMEMBER_S) > now_s);
        while self.by_name.len() >= INVITES_MAX
            && let Some((&oldest, _)) = self
                .by_name
                .iter()
                .min_by_key(|(_, invite)| invite.expires_s)
        {
            self.by_name.remove(&oldest);
        }
        self.by_name.insert(token.public(), invite);
        self.store().await
    }

    /// Looks up a token by public name. The caller must still verify the joiner's proof.
    pub(crate) fn token(&self, name: &TokenName) -> Option<InviteToken> {
        self.by_name.get(name).map(|i| i.token)
    }

    /// The terms of a ticket in the ledger; `issuer` is this node.
    pub(crate) fn terms(&self, name: &TokenName, issuer: NodeId) -> Option<TicketTerms> {
        let invite = self.by_name.get(name)?;
        Some(TicketTerms::new(
            issuer,
            &invite.token,
            invite.uses,
            invite.expires_s,
        ))
    }

    /// The terms of all valid tickets that no node has used here.
    pub(crate) fn unused_terms(&self, issuer: NodeId, now_s: u64) -> Vec<TicketTerms> {
        let all = self.by_name.values();
        let unused = all.filter(|invite| invite.redeemed_by.is_empty() && invite.expires_s > now_s);
        let terms = unused
            .map(|invite| TicketTerms::new(issuer, &invite.token, invite.uses, invite.expires_s));
        terms.collect()
    }

    /// Records a use by a node with a valid token proof.
    pub(crate) async fn spend(
        &mut self,
        name: &TokenName,
        by: NodeId,
        now_s: u64,
    ) -> Result<(), PeerRefusal> {
        let invite = self.by_name.get_mut(name).ok_or(PeerRefusal::TokenWrong)?;
        if invite.redeemed_by.contains(&by) {
            return Ok(());
        }
        if now_s >= invite.expires_s {
            return Err(PeerRefusal::TicketExpired);
        }
        if invite.redeemed_by.len() >= usize::try_from(invite.uses).unwrap_or(0) {
            return Err(PeerRefusal::TicketUsedUp);
        }
        invite.redeemed_by.push(by);
        if let Err(error) = self.store().await {
            tracing::error!(%error, "could not store the use of a ticket");
            if let Some(invite) = self.by_name.get_mut(name) {
                invite.redeemed_by.retain(|n| *n != by);
            }
            return Err(PeerRefusal::Internal);
        }
        Ok(())
    }

    async fn store(&self) -> Result<(), PeersError> {
        let list: Vec<&IssuedInvite> = self.by_name.values().collect();
        files::replace_async(self.path.clone(), checked_bytes(&list)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn uses_are_counted_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("invites");
        let token =
            InviteToken::generate(NodeId([1; 32]), crate::peers::MemberRole::Admin).unwrap();
        let name = token.public();
        let a = NodeId([2; 32]);
        let b = NodeId([3; 32]);
        let c = NodeId([4; 32]);
        let mut ledger = InviteLedger::load(path.clone()).unwrap();
        ledger.issue(token, 2, 100, 10).await.unwrap();
        ledger.spend(&name, a, 20).await.unwrap();
        ledger.spend(&name, a, 200).await.unwrap();
        let mut ledger = InviteLedger::load(path).unwrap();
        assert_eq!(
            ledger.spend(&name, b, 100).await,
            Err(PeerRefusal::TicketExpired)
        );
        ledger.spend(&name, b, 99).await.unwrap();
        assert_eq!(
            ledger.spend(&name, c, 99).await,
            Err(PeerRefusal::TicketUsedUp)
        );
        assert_eq!(ledger.token(&name), Some(token));
        let other = InviteToken::generate(NodeId([1; 32]), crate::peers::MemberRole::Admin)
            .unwrap()
            .public();
        assert_eq!(
            ledger.spend(&other, c, 1).await,
            Err(PeerRefusal::TokenWrong)
        );
    }
}
