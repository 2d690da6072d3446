//! Declares and serves `cellfs node secret replace`, and tells of a secret that is outdated.

use std::sync::Arc;

use cellfs_base::secret_text::SecretText;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::MemberService;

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
