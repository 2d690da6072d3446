//! Derives the key of a secret, serves `cellfs node secret replace`, and tells of a secret that is outdated.

use std::sync::Arc;

use cellfs_base::cell_secret::CellSecret;
use cellfs_base::id::NodeId;
use cellfs_base::secret_text::SecretText;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use cellfs_network::peers::NodeKey;
use serde::{Deserialize, Serialize};

use super::MemberService;

/// The key of a secret, and the cell that the secret is for.
#[derive(Debug)]
pub struct SecretKey {
    /// The id of the cell.
    pub cell: NodeId,
    /// The key that follows from the secret.
    pub key: NodeKey,
}

impl SecretKey {
    /// Derives the key, which takes some 50 ms for a chosen secret.
    #[must_use]
    pub fn derive(secret: &CellSecret) -> Self {
        let key = NodeKey::from_seed(secret.derive_seed());
        let cell = match secret {
            CellSecret::Chosen(_) => key.node(),
            CellSecret::Issued { cell, .. } => *cell,
        };
        Self { cell, key }
    }

    /// Whether the secret is the cell's own key, whose holder admits itself.
    #[must_use]
    pub fn is_chosen(&self) -> bool {
        self.cell == self.key.node()
    }
}

/// Voids the cell's secrets and issues a new one.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReplaceSecretCommand;
command!(ReplaceSecretCommand, "secret replace" => SecretReplacement);

/// A new secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct SecretReplacement {
    /// The secret.
    pub secret: SecretText,
    /// The names of the members without a connection, which learn of the change later.
    pub unreached: Vec<String>,
}

/// Asks whether a node can join the cell with a secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct HasSecretCommand;
command!(HasSecretCommand, "secret exists" => bool);

impl MemberService {
    pub(super) fn serve_secret_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, ReplaceSecretCommand| async move {
            this.require_administrator()?;
            this.refuse_if_named()?;
            let secret = this.require_peers()?.replace_secret().await?;
            let unreached = this.others().into_iter().filter(|other| !other.connected);
            let unreached = unreached.map(|member| member.name).collect();
            Ok(SecretReplacement { secret, unreached })
        });
        table.add(self, |this, HasSecretCommand| async move {
            Ok(!this.require_peers()?.secret_keys().is_empty())
        });
    }

    /// Returns a warning for `cellfs status` if the secret in the node's settings admits no node.
    pub fn describe_replaced_secret(&self) -> Option<String> {
        let is_valid = self.peers()?.secret_keys().contains(&self.secret_key?);
        let warning = "the secret in this node's settings has been replaced, so a new node cannot join \
                       with it; use the one that `cellfs node secret replace` printed last";
        (!is_valid).then(|| warning.to_owned())
    }
}
